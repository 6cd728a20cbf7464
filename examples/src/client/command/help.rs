//! The short form of `help`, and the error for an unknown command.

use super::{ClientCommand, NAMES, UsageError};

/// The extent of `help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HelpPage {
    /// `help`: the first commands to learn.
    Short,
    /// `help all`
    All,
}

/// The output of `help`, which fits 24 lines of 80 columns. `faults` describes the commands that make servers fail.
pub(crate) fn short_help(faults: &str) -> String {
    format!(
        "\
get <key>                   print the value of a key: get 'greeting'
put <key> <value>           set the value of a key: put 'greeting' 'hello'
{faults}

del <key>                   delete a key
scan                        list all keys and values
watch [key]                 print each change, until Ctrl-C
status                      show each server, and whether all is well
help all                    show all commands and their options
exit                        leave this prompt

Keys and values are Python literals: 1  'text'  [1, (2, 3), None]  {{'a': 1.5}}
Ctrl-C ends a command that waits."
    )
}

pub(super) fn help(text: &str) -> Result<ClientCommand, UsageError> {
    match text.trim() {
        "" => Ok(ClientCommand::Help(HelpPage::Short)),
        "all" => Ok(ClientCommand::Help(HelpPage::All)),
        _ => Err(UsageError::Syntax("usage: help, or help all for all commands and their options".into())),
    }
}

/// The error for a first word that this prompt does not accept. It may belong to another prompt, or to another store.
pub(crate) fn unknown_command(word: &str) -> UsageError {
    let lowercase = word.to_ascii_lowercase();
    let meant = match lowercase.as_str() {
        "set" => "put",
        "delete" | "rm" => "del",
        "keys" | "list" | "ls" => "scan",
        other => other,
    };
    UsageError::Syntax(match NAMES.into_iter().chain(SERVER_NAMES).find(|name| name.eq_ignore_ascii_case(meant)) {
        Some(name) if name != word => format!("unknown command: {word}; did you mean {name}?"),
        Some(name) if SERVER_NAMES.contains(&name) => {
            format!("{name} is a server's command: type it in the terminal of a server")
        }
        Some(name) => format!("{name} is a client's command: type it in the terminal of a client"),
        None => format!("unknown command: {word}; type help for a list of commands"),
    })
}

const SERVER_NAMES: [&str; 4] = ["failProcess", "failLink", "fixLink", "print"];
