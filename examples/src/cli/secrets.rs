//! Keeps private keys and passwords out of clap's errors, which quote the argument or the value that is wrong.

use clap::error::{ContextKind, ErrorKind};

/// Replaces an error that repeats a private key. On the command line, its leading hyphens make it an unknown option.
pub(super) fn without_private_key(error: clap::Error) -> clap::Error {
    if !error.to_string().contains("PRIVATE KEY") {
        return error;
    }
    let message = "an option contains a private key, which is not shown: give the path of a file, not its contents\n";
    clap::Error::raw(ErrorKind::InvalidValue, message)
}

/// Returns a message to use instead of the error's own, if that would quote something that may be a password.
pub(super) fn message_without_password(error: &clap::Error) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string).filter(|text| !text.is_empty());
    // A password that begins with a dash, or has a space and no quotes, arrives as an argument of its own.
    let has_password = std::env::args_os().any(|argument| precedes_password(&argument.to_string_lossy()));
    if let Some(value) = context(ContextKind::InvalidValue) {
        let option = context(ContextKind::InvalidArg)?;
        if value.rsplit_once('@').is_some_and(|(login, _)| login.contains(':')) {
            return Some(format!("invalid value for '{option}': an address has no user name or password. {OMITTED}"));
        }
        // The password -open looks like `-o pen`.
        let choices = context(ContextKind::ValidValue)?;
        let message = format!("invalid value for '{option}': expected one of {choices}. {OMITTED}");
        return if has_password { Some(message) } else { None };
    }
    let unknown = match error.kind() {
        ErrorKind::UnknownArgument => context(ContextKind::InvalidArg)?,
        _ => context(ContextKind::InvalidSubcommand)?,
    };
    // Quotes can join several arguments, as in "--user ann:secret".
    if !has_password && !unknown.contains(|c: char| c == ':' || c.is_whitespace()) {
        return None;
    }
    let advice = match context(ContextKind::SuggestedArg) {
        Some(similar) => format!("did you mean {similar}?"),
        None => "check the quotes, and see --help for the options.".into(),
    };
    Some(format!("unexpected argument: {advice} {OMITTED}"))
}

/// Whether this is an option or a command of the client that takes a password.
fn precedes_password(argument: &str) -> bool {
    argument.starts_with("--user") || matches!(argument.split(' ').next(), Some("user" | "auth"))
}

const OMITTED: &str = "It isn't shown here, because it may contain a password";
