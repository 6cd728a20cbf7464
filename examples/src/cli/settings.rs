//! Options from three sources: the command line, then the environment, then the file of a server.
//!
//! The option `--data-dir` is also the environment variable `RAFT_DATA_DIR`, and `data-dir` in the TOML file of `--config`.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::{BoolishValueParser, PathBufValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _};
use raft_net_tcp::internals::check_tls_path;
use toml::Value;
use toml::de::{DeTable, DeValue};

use super::environment::is_from_kubernetes;
use super::origins::{FilePlaces, Origins};
use super::{etcd_options, innermost};
use crate::common::terminal::print_line;
use crate::common::values;
use crate::server::ServerArgs;

/// Parses the path of a certificate or a key. clap's own errors repeat the value, which may be the key itself.
#[derive(Clone)]
struct TlsPathParser;

/// Lets all options come from the environment.
pub(super) fn with_server_variables(server: Command) -> Command {
    server.mut_args(with_variable)
}

/// Lets the options for the cluster and for security come from the environment.
pub(super) fn with_client_variables(client: Command) -> Command {
    client.mut_args(|arg| match arg.get_id().as_str() {
        "config" | "peers" | "servers" | "base_port" | "cluster" | "group" | "tls" | "tls_key" | "tls_ca" | "user" => {
            with_variable(arg)
        }
        _ => arg,
    })
}

/// Checks every path in a command and its subcommands, and lets every flag take values such as `True`, `yes` or `1`.
pub(super) fn with_value_parsers(command: Command) -> Command {
    command.mut_subcommands(with_value_parsers).mut_args(|arg| match arg.get_value_parser().type_id() {
        id if id == TypeId::of::<PathBuf>() && is_for_tls(&arg) => arg.value_parser(TlsPathParser),
        id if id == TypeId::of::<PathBuf>() => arg.value_parser(PathBufValueParser::new().try_map(values::path)),
        id if id == TypeId::of::<bool>() => arg.value_parser(BoolishValueParser::new()),
        _ => arg,
    })
}

/// Prepares the commands for these arguments: reads the file that they name, and drops the peers that they replace.
/// Also returns the origins of the selected subcommand's options.
pub(super) fn resolve(mut root: Command, arguments: &[OsString]) -> Result<(Command, Origins), clap::Error> {
    // The id of a server may still be missing, because it is in the file.
    let Ok(found) = root.clone().ignore_errors(true).try_get_matches_from(arguments) else {
        return Ok((root, Origins::default()));
    };
    let (path, found) = innermost(&found);
    let has_variables = matches!(path.as_str(), "server" | "client" | "client bench");
    let command = match path.split(' ').try_fold(&mut root, Command::find_subcommand_mut) {
        Some(command) if has_variables => command,
        _ => return Ok((root, Origins::default())),
    };
    let mut places = FilePlaces::new();
    if path != "client bench"
        && let Some(file) = found.get_one::<PathBuf>("config")
    {
        let invalid = |message| clap::Error::raw(ErrorKind::InvalidValue, format!("{message}\n"));
        let source = std::fs::read_to_string(file).map_err(|error| {
            let origins = Origins::new(command, arguments, found, &places);
            invalid(origins.annotate(&format!("--config {}: {error}", file.display())))
        })?;
        (*command, places) = with_file(command.clone(), file, &source).map_err(invalid)?;
        // The key of the server does not fit a client's own certificate.
        if path == "client" && found.contains_id("tls") {
            *command = command.clone().mut_arg("tls_key", |key| key.default_value(None));
        }
    }
    if names_local_cluster(found) {
        *command = command.clone().mut_arg("peers", |peers| peers.env(None).default_value(None));
    }
    let origins = Origins::new(command, arguments, found, &places);
    Ok((root, origins))
}

/// Prints the options of a server, for `--print-config`.
pub(super) fn print(root: &Command, matches: &ArgMatches) -> ExitCode {
    if let Some(server) = root.find_subcommand("server") {
        print_line(&describe(server, matches).join("\n"));
    }
    ExitCode::SUCCESS
}

impl TypedValueParser for TlsPathParser {
    type Value = PathBuf;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<PathBuf, clap::Error> {
        if let Err(cause) = check_tls_path(value.as_ref()) {
            let option = format!("--{}", arg.and_then(Arg::get_long).unwrap_or_default());
            let mut error = clap::Error::raw(ErrorKind::ValueValidation, format!("{option}: {cause}\n"));
            error.insert(ContextKind::InvalidArg, ContextValue::String(option));
            return Err(error);
        }
        PathBufValueParser::new().try_map(values::path).parse_ref(command, arg, value)
    }
}

fn is_for_tls(arg: &Arg) -> bool {
    arg.get_id().as_str().contains("tls")
}

fn with_variable(arg: Arg) -> Arg {
    let variable = format!("RAFT_{}", arg.get_id().as_str().to_uppercase());
    // For a Service named `raft-etcd`, Kubernetes sets `RAFT_ETCD_PORT` to a URL.
    let is_foreign = std::env::var(&variable).is_ok_and(|value| is_from_kubernetes(&variable, &value));
    if is_foreign { arg } else { arg.env(variable).hide_env(true) }
}

/// `--servers` and `--base-port` on the command line replace the peers from another source.
fn names_local_cluster(matches: &ArgMatches) -> bool {
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    !is_typed("peers") && (is_typed("servers") || is_typed("base_port"))
}

/// Settings from a file become the defaults of the options. A client skips those that only a server has.
fn with_file(mut command: Command, file: &Path, source: &str) -> Result<(Command, FilePlaces), String> {
    let file = file.display();
    // An error doesn't quote its line, which may contain a key.
    let syntax_error = |error: toml::de::Error| match error.span() {
        Some(span) => format!("{file}: line {}: {}", line_at(source, span.start), error.message()),
        None => format!("{file}: {}", error.message()),
    };
    // Unlike a `Table`, this takes a server id from 2⁶³ up.
    let settings = DeTable::parse(source).map_err(syntax_error)?.into_inner();
    let server = ServerArgs::command();
    let mut places = FilePlaces::new();
    for (name, value) in settings {
        let line = line_at(source, name.span().start);
        let located = |error: String| format!("{file}: line {line}: {error}");
        let id = name.get_ref().replace('-', "_");
        if places.contains_key(&id) {
            return Err(located(format!("{name} is set twice, in different spellings")));
        }
        places.insert(id.clone(), format!("line {line} of {file}"));
        let Some(option) = server.get_arguments().find(|arg| arg.get_id() == id.as_str()) else {
            let unknown = || format!("there is no option {name}: `raftkv server --help` lists them");
            return Err(located(etcd_options::of_server(&id.replace('_', "-")).unwrap_or_else(unknown)));
        };
        if command.get_arguments().all(|arg| arg.get_id() != id.as_str()) {
            continue;
        }
        let values = texts(option, name.get_ref(), value.into_inner()).map_err(located)?;
        command = command.mut_arg(id, |arg| {
            // The help would show a key that stands in place of its path.
            let is_hidden = is_for_tls(&arg);
            arg.required(false).default_values(values).hide_default_value(is_hidden)
        });
    }
    Ok((command, places))
}

/// Returns the number of the line that has the byte at `offset`, from 1.
fn line_at(source: &str, offset: usize) -> usize {
    source.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Returns the values for an option from the setting `name`.
fn texts(option: &Arg, name: &str, value: DeValue<'_>) -> Result<Vec<String>, String> {
    let is_list = matches!(option.get_action(), ArgAction::Append);
    match value {
        DeValue::Table(_) => Err(format!("the file has no sections: remove [{name}]")),
        // TOML would turn 1.10 into 1.1.
        DeValue::Float(_) => Err(format!("{name} needs a whole number, or text in quotes")),
        DeValue::Array(values) if values.is_empty() => Err(format!("the list for {name} is empty")),
        DeValue::Array(values) if values.len() > 1 && !is_list => Err(format!("{name} takes one value, not a list")),
        DeValue::Array(values) => Ok(values.iter().map(|value| text(value.get_ref())).collect()),
        value => Ok(vec![text(&value)]),
    }
}

/// Returns a value as it would be typed on the command line.
fn text(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| number.to_string(), |number| number.to_string()),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(time) => time.to_string(),
        DeValue::Array(_) | DeValue::Table(_) => value.type_str().into(),
    }
}

/// One line per option, which can be used in a file.
fn describe(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let defaults = ServerArgs::command();
    let own = |id: &str| matches!(id, "config" | "print_config" | "check_config");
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
        Some(format!("{} = {}  # {source}", id.replace('_', "-"), Value::from(values.join(","))))
    };
    let mut lines: Vec<String> =
        command.get_arguments().filter(|arg| !own(arg.get_id().as_str())).filter_map(line).collect();
    lines.sort();
    lines
}
