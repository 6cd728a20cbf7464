//! `client <id>`: runs one command, a script from a pipe, or a prompt.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use raft_kv::proof::ChainHead;
use raft_net_kv::KvClient;
use raft_net_tcp::ClientOptions;
use tokio::runtime::Runtime;

use crate::common::options::{CLIENT_MAX, SharedArgs, TlsArgs, UserArgs};
use crate::common::terminal::{CommandInput, print_client_log, print_error, print_line};
use command::{ClientCommand, UsageError, time};
use execute::{CommandOutput, CommandSource, Console, Exit, execute_in};

pub mod bench;
pub mod command;
pub mod execute;
pub mod load_generator;
pub mod watchdog;

/// Read and write keys: with a command on the command line, a script on standard input, or a prompt. To measure the
/// performance of a cluster, see client bench --help.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "client", version, args_override_self = true, after_help = AFTER_HELP)]
pub struct ClientArgs {
    /// Id of this client, 1 to 999. Each start opens a new session
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(CLIENT_MAX)))]
    id: u16,
    #[command(flatten)]
    shared: SharedArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    login: UserArgs,
    /// Print results as Python literals, or as one line of JSON per command
    #[arg(short, long, value_enum, default_value_t = ClientOutputFormat::Repr)]
    output: ClientOutputFormat,
    /// Maximum time per command, such as 10s or 500ms. Without a unit: seconds. The time in which large values are
    /// transferred does not count
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = time)]
    timeout: Duration,
    /// Detect a rewritten chain: store the newest verified head of the block chain in FILE, and check with each
    /// connection that the server's chain continues from there. The servers must still have every block
    #[arg(long, value_name = "FILE")]
    head: Option<PathBuf>,
    /// Continue a script after a command that fails
    #[arg(long)]
    keep_going: bool,
    /// Command to run, for example: put "'key'" "[1, 2]"
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ClientOutputFormat {
    Repr,
    Json,
}

const AFTER_HELP: &str = "\
Commands: get <key>, put <key> <value>, del <key>, cas <key> <expected> <new>, scan [prefix] [limit],
  txn if <conditions> then <commands>, watch [key], history [key], compact <revision>, lease ..., lock <name> -- <command>,
  verify, prove <key>, status, members, add <id> <host:port> [learner], promote <id>, remove <id>, transfer <id>,
  stoppable <id>, activate <version>, skip <step>, resume, snapshot, backup <file>, auth ..., user ..., role ...,
  help, exit
Their options, such as get <key> --at <revision> and put <key> <value> --ttl <time>: client 1 help
Keys and values are Python literals. The shell removes one level of quotes: client 1 put \"'key'\" 5
Exit codes: 0 success, 1 the command failed, 2 invalid usage, 3 no leader could be reached, 4 timed out with an unknown
  outcome: the command may have been executed. lock exits with the code of its program, or with 4 if it has stopped it";

/// Runs a client. Exits with the code of the first command that failed.
#[must_use]
pub fn main(args: &ClientArgs) -> ExitCode {
    match run(args) {
        Ok(exit) => exit.into(),
        Err(error) => {
            print_error(&format!("client {}: {error}", args.id));
            Exit::Usage.into()
        }
    }
}

fn run(args: &ClientArgs) -> Result<Exit, String> {
    let options = ClientOptions { deadline: args.timeout, tls: args.tls.load()?, ..ClientOptions::default() };
    let client = KvClient::new(args.shared.client(args.id, options)?);
    let mut client = if args.head.is_some() { client.verifying_head() } else { client };
    if let Some(head) = args.head.as_deref().map(load_head).transpose()?.flatten() {
        client.trust_head(head);
    }
    let runtime = crate::runtime()?;
    print_client_log();
    if let Err(error) = runtime.block_on(args.login.log_in(&mut client)) {
        let output = CommandOutput::error("login", &error.to_string(), (&error).into());
        print_output(args, &output);
        return Ok(output.exit);
    }
    if !args.command.is_empty() {
        let line = args.command.join(" ");
        let parsed = ClientCommand::parse_words(&args.command);
        let exit = run_line(args, &runtime, &mut client, CommandSource::Arguments, line.as_bytes(), parsed)?;
        return Ok(exit.unwrap_or(Exit::Ok));
    }
    let mut input = CommandInput::open(&format!("client {}> ", args.id), command::NAMES.to_vec())?;
    let mut first_failure = Exit::Ok;
    while let Some(line) = input.next_line()? {
        let parsed = ClientCommand::parse_bytes(&line);
        let Some(exit) = run_line(args, &runtime, &mut client, input.source(), &line, parsed)? else { break };
        if exit != Exit::Ok && !input.is_terminal() {
            first_failure = if first_failure == Exit::Ok { exit } else { first_failure };
            if !args.keep_going {
                break;
            }
        }
    }
    Ok(first_failure)
}

/// Returns `None` if the client is to end.
fn run_line(
    args: &ClientArgs,
    runtime: &Runtime,
    client: &mut KvClient,
    source: CommandSource,
    line: &[u8],
    parsed: Result<Option<ClientCommand>, UsageError>,
) -> Result<Option<Exit>, String> {
    let old_head = client.trusted_head();
    let console = Console { source, is_json: args.output == ClientOutputFormat::Json };
    let output = match parsed {
        Ok(None) => return Ok(Some(Exit::Ok)),
        Ok(Some(ClientCommand::Exit)) => return Ok(None),
        Ok(Some(ClientCommand::Help)) if args.output == ClientOutputFormat::Repr => {
            return Ok(print_line(command::HELP).then_some(Exit::Ok));
        }
        Ok(Some(command)) => runtime.block_on(execute_in(console, client, &command)),
        Err(error) => CommandOutput::usage_error(&String::from_utf8_lossy(line), &error),
    };
    let is_printed = print_output(args, &output);
    if let (Some(path), Some(head)) = (&args.head, client.trusted_head().filter(|head| old_head != Some(*head))) {
        store_head(path, &head)?;
    }
    Ok(is_printed.then_some(output.exit))
}

/// Returns whether standard output is still open.
fn print_output(args: &ClientArgs, output: &CommandOutput) -> bool {
    if let (Some(note), ClientOutputFormat::Repr) = (&output.note, args.output) {
        print_error(note);
    }
    match args.output {
        ClientOutputFormat::Json => print_line(&output.json.to_string()),
        ClientOutputFormat::Repr => output.text.is_empty() || print_line(&output.text),
    }
}

fn load_head(path: &Path) -> Result<Option<ChainHead>, String> {
    let failed = |error: &dyn std::fmt::Display| format!("--head {}: {error}", path.display());
    match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| failed(&error)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(&error)),
    }
}

/// Replaces the file atomically.
fn store_head(path: &Path, head: &ChainHead) -> Result<(), String> {
    let failed = |error: &dyn std::fmt::Display| format!("--head {}: {error}", path.display());
    let json = serde_json::to_string_pretty(head).map_err(|error| failed(&error))?;
    let new = path.with_added_extension("new");
    let written = std::fs::write(&new, format!("{json}\n")).and_then(|()| std::fs::rename(&new, path));
    written.map_err(|error| failed(&error))
}
