//! The pages of `help`, and the error for an unknown command.

use super::{ClientCommand, HELP, NAMES, UsageError};

/// The extent of `help`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelpPage {
    /// `help`: the first commands to learn.
    Short,
    /// `help all`
    All,
    /// `help <command>`
    Command(String),
}

impl HelpPage {
    /// Returns the text of this page. Each prompt has its own commands that make servers fail: `short_faults` describes
    /// the first ones to learn, and `all_faults` all of them.
    pub(crate) fn text(&self, short_faults: &str, all_faults: &str) -> Result<String, UsageError> {
        let all = format!("{HELP}\n{all_faults}");
        match self {
            Self::Short => Ok(short_help(short_faults)),
            Self::All => Ok(all),
            Self::Command(name) => command_help(&all, name),
        }
    }
}

/// Returns the lines of `all` that name this command, each with the indented lines that follow it.
fn command_help(all: &str, name: &str) -> Result<String, UsageError> {
    let mut lines = Vec::new();
    let mut is_in_command = false;
    for line in all.lines() {
        if !line.starts_with(' ') {
            is_in_command = line.split(' ').next() == Some(name) || line.ends_with(&format!("also: {name}"));
        }
        if is_in_command {
            lines.push(line);
        }
    }
    if lines.is_empty() { Err(unknown_command(name)) } else { Ok(lines.join("\n")) }
}

/// The output of `help`, which fits 24 lines of 80 columns. `faults` describes the commands that make servers fail.
fn short_help(faults: &str) -> String {
    format!(
        "\
get <key>                   print the value of a key: get 'greeting'
put <key> <value>           set the value of a key: put 'greeting' 'hello'
{faults}

del <key>                   delete a key
scan                        list all keys and values
watch [key]                 print changes as they happen, until Ctrl-C
status                      show each server and the cluster's health
help <command>, help all    show the options for one command or all of them
exit                        leave this prompt

Keys and values are Python literals: 1  'text'  [1, (2, 3), None]  {{'a': 1.5}}
Press Ctrl-C to interrupt a command that's waiting."
    )
}

pub(super) fn help(text: &str) -> ClientCommand {
    // Further words, as in `help lease grant`, are on the page of the first.
    ClientCommand::Help(match text.split_whitespace().next() {
        None => HelpPage::Short,
        Some("all") => HelpPage::All,
        Some(name) => HelpPage::Command(name.into()),
    })
}

/// The error for a first word that this prompt does not accept. It may belong to another prompt, or to another store.
/// Any other word isn't repeated, because it may be a password on a line or in an argument of its own.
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
        None => "unknown command; type help for a list of commands".into(),
    })
}

const SERVER_NAMES: [&str; 4] = ["failProcess", "failLink", "fixLink", "print"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_page_with_its_own_options() {
        let page = |name: &str| HelpPage::Command(name.into()).text("", "");
        for name in NAMES {
            assert!(page(name).unwrap().starts_with(name));
        }
        let put = page("put").unwrap();
        assert!(put.contains("--ttl") && !put.contains("--prefix"), "{put}");
        assert_eq!(page("quit"), page("exit"));
        assert_eq!(page("set"), Err(unknown_command("set")));
    }
}
