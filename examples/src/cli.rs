//! The command line of `raftkv`. The programs `server` and `client` parse the same tree of commands, from their subcommand on.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Command, CommandFactory as _, FromArgMatches};
use clap_complete::Shell;

use crate::chain::{self, ChainArgs};
use crate::client::bench::{self, BenchArgs};
use crate::client::{self, ClientArgs, command, shell, watchdog};
use crate::common::terminal::{exit_code, finish, print_line};
use crate::demo::{self, DemoArgs, processes};
use crate::server::certs::{self, CertsArgs};
use crate::server::{self, ServerArgs};

pub(crate) mod environment;
mod etcd_options;
pub(crate) mod origins;
mod secrets;
mod settings;

use origins::Origins;

/// An executable of this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `raftkv`, with all subcommands.
    Raftkv,
    /// `server`, the same as `raftkv server`.
    Server,
    /// `client`, the same as `raftkv client`.
    Client,
}

/// Print a shell completion script
#[derive(clap::Parser)]
#[command(
    name = "completions",
    after_help = "For example, add this line to ~/.bashrc: source <(raftkv completions bash)"
)]
struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

impl Program {
    /// Runs the command in the arguments of this process.
    pub fn run(self) -> ExitCode {
        // These child processes are not subcommands, because the completion scripts would offer them even if they were hidden.
        let code = match std::env::args_os().nth(1) {
            Some(first) if first == watchdog::guard::ARGUMENT => watchdog::guard::main(std::env::args().skip(2)),
            Some(first) if first == watchdog::ARGUMENT => watchdog::main(std::env::args().skip(2)),
            Some(first) if first == watchdog::LAUNCH => watchdog::launch(std::env::args().skip(2)),
            Some(first) if first == processes::SERVE => processes::serve(std::env::args().skip(2)),
            _ => self.run_subcommand().unwrap_or_else(|error| error.exit()),
        };
        exit_code(code)
    }

    fn run_subcommand(self) -> Result<ExitCode, clap::Error> {
        let mut arguments: Vec<OsString> = vec![self.name().into()];
        arguments.extend(std::env::args_os().skip(1));
        let root = self.command();
        shell::move_options_forward(&root, &mut arguments);
        let (root, origins) = settings::resolve(root, &arguments).map_err(secrets::without_private_key)?;
        let matches = root.clone().try_get_matches_from(arguments).map_err(|error| for_user(error, &origins))?;
        let (path, matches) = innermost(&matches);
        let typed = self.typed(&path);
        Ok(match path.as_str() {
            "demo" => finish(&typed, demo::run(&parsed(matches)?)),
            "server" if matches.get_flag("print_config") && !matches.get_flag("check_config") => {
                settings::print(&root, matches)
            }
            "server" => server::main(&parsed(matches)?, &origins),
            "server certs" => finish(&typed, certs::run(&parsed(matches)?)),
            "client" => client::main(&typed, &parsed(matches)?, &origins),
            "client bench" => bench::main(&parsed(matches)?, &origins),
            "chain" => chain::main(&parsed(matches)?),
            "completions" => print_completions(root, &parsed(matches)?),
            _ => return Err(clap::Error::new(ErrorKind::MissingSubcommand)),
        })
    }

    /// Returns the tree of commands and options, from which a test generates `docs/reference/options.md`.
    #[must_use]
    pub fn command(self) -> Command {
        let server = settings::with_server_variables(ServerArgs::command()).subcommand(CertsArgs::command());
        let bench = settings::with_client_variables(BenchArgs::command());
        let client = settings::with_client_variables(ClientArgs::command()).subcommand(bench);
        let client = shell::with_examples(client, &self.typed("client"));
        let subcommands = [DemoArgs::command(), server, client, ChainArgs::command(), CompletionsArgs::command()];
        Command::new("raftkv")
            .about("A replicated key-value store built on Raft")
            .after_help("To get started, run: raftkv demo")
            .version(env!("CARGO_PKG_VERSION"))
            .subcommand_required(true)
            .arg_required_else_help(true)
            // The name of the program selects the subcommand, and usage lines begin with it.
            .multicall(self != Self::Raftkv)
            .subcommands(subcommands.map(settings::with_value_parsers))
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Raftkv => "raftkv",
            Self::Server => "server",
            Self::Client => "client",
        }
    }

    /// The words with which a user of this program runs a subcommand.
    fn typed(self, subcommand: &str) -> String {
        if self == Self::Raftkv { format!("raftkv {subcommand}") } else { subcommand.into() }
    }
}

/// The selected subcommand, such as `server certs`, and its arguments. [`ChainArgs`] includes its own subcommands.
fn innermost(root: &ArgMatches) -> (String, &ArgMatches) {
    let Some((name, matches)) = root.subcommand() else { return (String::new(), root) };
    match matches.subcommand() {
        Some((inner, matches)) if name != "chain" => (format!("{name} {inner}"), matches),
        _ => (name.into(), matches),
    }
}

fn parsed<A: FromArgMatches>(matches: &ArgMatches) -> Result<A, clap::Error> {
    A::from_arg_matches(matches)
}

/// Removes secrets from an error of the parser, and adds advice and the origin of the wrong value.
fn for_user(error: clap::Error, origins: &Origins) -> clap::Error {
    // The later steps replace the error, and with it the name of its option.
    let note = origins.note_for(&error);
    let error = secrets::without_private_key(origins::with_visible_value(error));
    origins::with_note(explain(error), &note)
}

/// Explains `raftkv get 1`, `raftkv --servers 5`, `server 1 certs`, `server 1 5` and the options of etcd. Keeps
/// passwords out of the message.
fn explain(error: clap::Error) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let is_first_argument = context(ContextKind::Usage).is_some_and(|usage| usage.ends_with("raftkv <COMMAND>"));
    // clap takes any word after the id of a server for a subcommand.
    let is_surplus = error.kind() == ErrorKind::ArgumentConflict;
    let message = match (context(ContextKind::InvalidSubcommand).as_deref(), context(ContextKind::InvalidArg)) {
        (Some(name @ ("verify" | "show" | "export")), _) if is_first_argument => {
            format!("{name} is a command for the files of a server: write raftkv chain {name}\n")
        }
        (Some(name), _) if command::NAMES.contains(&name) && is_first_argument => {
            format!("{name} is a command of the client: write raftkv client {name}\n")
        }
        (Some("certs"), _) if is_surplus => {
            "certs comes first, without an id: write certs DIR, and then the options\n".into()
        }
        (_, Some(_)) if is_first_argument => {
            "the command comes first: write demo, server, client or chain before the options\n".into()
        }
        (_, Some(option)) if let Some(advice) = etcd_advice(&error, &option) => advice + "\n",
        _ if let Some(message) = secrets::message_without_password(&error) => message + "\n",
        (Some(word), _) if is_surplus => {
            format!("unexpected argument {word}: a server takes one id, and options such as --servers 5\n")
        }
        _ => return error,
    };
    clap::Error::raw(error.kind(), message)
}

/// Returns the advice for an option that the subcommand lacks, but etcd or `etcdctl` has.
fn etcd_advice(error: &clap::Error, option: &str) -> Option<String> {
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let name = option.strip_prefix("--")?;
    let usage = error.get(ContextKind::Usage)?.to_string();
    match usage.split_whitespace().find(|word| matches!(*word, "server" | "client"))? {
        "server" => etcd_options::of_server(name),
        _ => etcd_options::of_client(name),
    }
}

fn print_completions(root: Command, args: &CompletionsArgs) -> ExitCode {
    let with_names = |client: Command| client.mut_arg("words", |words| words.value_parser(command::NAMES));
    // `generate` panics if it cannot write, so it gets a buffer.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root.mut_subcommand("client", with_names), "raftkv", &mut script);
    print_line(String::from_utf8_lossy(&script).trim_end());
    ExitCode::SUCCESS
}
