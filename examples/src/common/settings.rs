//! Options from three sources: the command line, then the environment, then a file. Only `server` has the file.
//!
//! The option `--data-dir` is also the environment variable `RAFT_DATA_DIR`, and `data-dir` in the TOML file of `--config`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory as _, FromArgMatches as _, Parser};
use toml::{Table, Value};

use crate::common::terminal::{exit_code, print_line};
use crate::server::ServerArgs;

/// Parses the options of a server. Exits if they are invalid, or after `--help` and `--print-config`.
#[must_use]
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> ServerArgs {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let mut command = ServerArgs::command()
        .mut_args(|arg| with_variable(arg).hide_env(true))
        .after_help("Each option can also be set in the environment: RAFT_DATA_DIR is --data-dir");
    // The first pass only finds the file.
    let found = command.clone().ignore_errors(true).get_matches_from(&arguments);
    let file = found.get_one::<PathBuf>("config");
    if let Some(file) = file {
        command = match with_file(command.clone(), file) {
            Ok(command) => command,
            Err(error) => command.error(ErrorKind::InvalidValue, format!("{}: {error}", file.display())).exit(),
        };
    }
    let matches = command.clone().get_matches_from(arguments);
    if matches.get_flag("print_config") {
        print_line(&describe(&command, &matches).join("\n"));
        std::process::exit(i32::from(exit_code(ExitCode::SUCCESS) != ExitCode::SUCCESS));
    }
    let mut args = ServerArgs::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if names_local_cluster(&matches) {
        args.shared.peers.clear();
    }
    args
}

/// Parses the options of a client. Those that describe the cluster may come from the environment.
#[must_use]
pub fn parse_client<A: Parser>(arguments: impl IntoIterator<Item = OsString>) -> A {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let command = A::command().mut_args(|arg| match arg.get_id().as_str() {
        "peers" | "servers" | "base_port" | "moved" | "cluster" | "tls" | "tls_key" | "tls_ca" => with_variable(arg),
        "user" => with_variable(arg).hide_env_values(true),
        _ => arg,
    });
    let mut matches = command.clone().get_matches_from(&arguments);
    if names_local_cluster(&matches) {
        matches = command.mut_arg("peers", |arg| arg.env(None)).get_matches_from(arguments);
    }
    A::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

fn with_variable(arg: Arg) -> Arg {
    let variable = format!("RAFT_{}", arg.get_id().as_str().to_uppercase());
    arg.env(variable)
}

/// `--servers` and `--base-port` on the command line replace the peers from another source.
fn names_local_cluster(matches: &ArgMatches) -> bool {
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    !is_typed("peers") && (is_typed("servers") || is_typed("base_port"))
}

/// Settings from a file become the defaults of the options.
fn with_file(mut command: Command, file: &Path) -> Result<Command, String> {
    let settings: Table = std::fs::read_to_string(file)
        .map_err(|error| error.to_string())?
        .parse()
        .map_err(|error: toml::de::Error| error.to_string())?;
    for (name, value) in settings {
        let id = name.replace('-', "_");
        if !command.get_arguments().any(|arg| arg.get_id() == id.as_str()) {
            return Err(format!("there is no option {name}: see server --help"));
        }
        let values = match value {
            Value::Array(values) => values.iter().map(text).collect(),
            value => vec![text(&value)],
        };
        command = command.mut_arg(id, |arg| arg.required(false).default_values(values).hide_default_value(false));
    }
    Ok(command)
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// One line per option, which can be used in a file.
fn describe(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let defaults = ServerArgs::command();
    let own = |id: &str| matches!(id, "config" | "print_config");
    let line = |arg: &Arg| {
        let id = arg.get_id().as_str();
        let values = matches.get_raw(id)?.map(|value| value.to_string_lossy().into_owned()).collect::<Vec<_>>();
        let default = defaults.get_arguments().find(|own| own.get_id() == id).map(Arg::get_default_values);
        let source = match matches.value_source(id)? {
            ValueSource::CommandLine => "command line",
            ValueSource::EnvVariable => "environment",
            _ if default == Some(arg.get_default_values()) => "default",
            _ => "file",
        };
        Some(format!("{} = {:?}  # {source}", id.replace('_', "-"), values.join(",")))
    };
    let mut lines: Vec<String> =
        command.get_arguments().filter(|arg| !own(arg.get_id().as_str())).filter_map(line).collect();
    lines.sort();
    lines
}
