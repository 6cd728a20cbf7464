//! Parser for the commands of `client`: a name, then Python literals, with or without spaces between and inside them.

use raft_core::NodeId;
use raft_kv::literal::{Literal, LiteralError};

/// A command of `client`.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientCommand {
    /// `get <key>`
    Get(Literal),
    /// `put <key> <value>`
    Put(Literal, Literal),
    /// `del <key>`
    Del(Literal),
    /// `cas <key> <expected> <new>`
    Cas(Literal, Literal, Literal),
    /// `scan [prefix] [limit]`
    Scan {
        /// Only keys with this prefix: a string or bytes.
        prefix: Option<Literal>,
        /// Maximum number of pairs; `u32::MAX` without a limit.
        limit: u32,
    },
    /// `verify`
    Verify,
    /// `prove <key>`
    Prove(Literal),
    /// `status`
    Status,
    /// `members`
    Members,
    /// `add <id> <host:port>`
    Add(NodeId, String),
    /// `add <id> <host:port> learner`
    AddLearner(NodeId, String),
    /// `promote <id>`
    Promote(NodeId),
    /// `remove <id>`
    Remove(NodeId),
    /// `transfer <id>`
    Transfer(NodeId),
    /// `stoppable <id>`
    Stoppable(NodeId),
    /// `activate <version>`
    Activate(u32),
    /// `snapshot`
    Snapshot,
    /// `backup <file>`
    Backup(String),
    /// `help`
    Help,
    /// `exit`
    Exit,
}

/// Why a line is invalid, and the correct usage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);

/// The names of all commands, for tab completion.
pub const NAMES: [&str; 19] = [
    "get",
    "put",
    "del",
    "cas",
    "scan",
    "verify",
    "prove",
    "status",
    "members",
    "add",
    "promote",
    "remove",
    "transfer",
    "stoppable",
    "activate",
    "snapshot",
    "backup",
    "help",
    "exit",
];

/// Output of `help`.
pub const HELP: &str = "\
get <key>                   print the value of a key
put <key> <value>           set the value of a key
del <key>                   delete a key
cas <key> <expected> <new>  set the value to <new> if it is <expected>
scan [prefix] [limit]       list keys and values in order, up to the limit
verify                      check that the cluster still has the history that this client has seen
prove <key>                 print a proof of the block (log entry) that last wrote a key; `chain check` verifies it
status                      show the role, term and log of each server
members                     list the members of the cluster
add <id> <host:port>        add a server to the cluster; start it first with `server <id> --join`
                            with the word learner at the end, it receives all data but does not vote
promote <id>                make a learner a voter
remove <id>                 remove a server from the cluster; it stops by itself
transfer <id>               make a server the leader
stoppable <id>              check that the cluster continues if this server is stopped now
activate <version>          finish an upgrade of all servers; status shows the version
snapshot                    take a snapshot on every server, which shortens the logs
backup <file>               save all data in a new file; `server <id> --restore <file>` reads it
help                        show this help
exit                        leave this prompt
Keys and values are Python literals: 1  'text'  [1, (2, 3), None]  {'a': 1.5}";

impl ClientCommand {
    /// Parses a line; `None` if it is empty or a comment (`#`).
    pub fn parse(line: &str) -> Result<Option<Self>, UsageError> {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            return Ok(None);
        }
        // A literal may follow the name without a space: put{'a': 1} [2].
        let end = line.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(line.len());
        let (name, rest) = line.split_at(end);
        let command = match name {
            "get" => literals(rest, "get <key>").map(|[key]| Self::Get(key)),
            "put" => literals(rest, "put <key> <value>").map(|[key, value]| Self::Put(key, value)),
            "del" => literals(rest, "del <key>").map(|[key]| Self::Del(key)),
            "cas" => {
                literals(rest, "cas <key> <expected> <new>").map(|[key, expected, new]| Self::Cas(key, expected, new))
            }
            "scan" => scan(rest),
            "verify" => without_arguments(rest, Self::Verify),
            "prove" => literals(rest, "prove <key>").map(|[key]| Self::Prove(key)),
            "status" => without_arguments(rest, Self::Status),
            "members" => without_arguments(rest, Self::Members),
            "add" => add(rest),
            "promote" => one_id(rest, "promote").map(Self::Promote),
            "remove" => one_id(rest, "remove").map(Self::Remove),
            "transfer" => one_id(rest, "transfer").map(Self::Transfer),
            "stoppable" => one_id(rest, "stoppable").map(Self::Stoppable),
            "activate" => rest
                .trim()
                .parse()
                .ok()
                .filter(|version| *version > 0)
                .map(Self::Activate)
                .ok_or_else(|| UsageError("usage: activate <version>, for example: activate 2".into())),
            "snapshot" => without_arguments(rest, Self::Snapshot),
            "backup" if rest.is_empty() => {
                Err(UsageError("usage: backup <file>, for example: backup monday.backup".into()))
            }
            "backup" => Ok(Self::Backup(rest.trim().into())),
            "help" => without_arguments(rest, Self::Help),
            "exit" | "quit" => without_arguments(rest, Self::Exit),
            _ => {
                let word = line.split(' ').next().unwrap_or(line);
                Err(UsageError(format!("unknown command: {word}; type help for a list of commands")))
            }
        };
        command.map(Some)
    }

    /// Like [`parse`](Self::parse), for a line that may not be UTF-8.
    pub fn parse_bytes(line: &[u8]) -> Result<Option<Self>, UsageError> {
        let not_utf8 = |_| UsageError(r"this line is not UTF-8. Write such bytes as in b'\xff'".into());
        Self::parse(std::str::from_utf8(line).map_err(not_utf8)?)
    }

    /// The name of the command.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "get",
            Self::Put(..) => "put",
            Self::Del(_) => "del",
            Self::Cas(..) => "cas",
            Self::Scan { .. } => "scan",
            Self::Verify => "verify",
            Self::Prove(_) => "prove",
            Self::Status => "status",
            Self::Members => "members",
            Self::Add(..) | Self::AddLearner(..) => "add",
            Self::Promote(_) => "promote",
            Self::Remove(_) => "remove",
            Self::Transfer(_) => "transfer",
            Self::Stoppable(_) => "stoppable",
            Self::Activate(_) => "activate",
            Self::Snapshot => "snapshot",
            Self::Backup(_) => "backup",
            Self::Help => "help",
            Self::Exit => "exit",
        }
    }
}

/// Parses exactly `N` literals.
fn literals<const N: usize>(text: &str, usage: &str) -> Result<[Literal; N], UsageError> {
    let mut rest = text.trim_start();
    let mut found = Vec::with_capacity(N);
    while !rest.is_empty() && found.len() <= N {
        let (literal, after) = Literal::parse_prefix(rest).map_err(|error| invalid_literal(&error, usage))?;
        found.push(literal);
        rest = after.trim_start();
    }
    found.try_into().map_err(|_| UsageError(format!("usage: {usage}")))
}

fn invalid_literal(error: &LiteralError, usage: &str) -> UsageError {
    UsageError(format!("{error} (usage: {usage})"))
}

fn scan(text: &str) -> Result<ClientCommand, UsageError> {
    const USAGE: &str = "scan [prefix] [limit], where the prefix is a string or bytes, and the limit a number from 1";
    let usage = || UsageError(format!("usage: {USAGE}"));
    let text = text.trim();
    let is_limit = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (prefix, rest) = if text.is_empty() || is_limit(text) {
        (None, text)
    } else {
        match Literal::parse_prefix(text).map_err(|error| invalid_literal(&error, USAGE))? {
            (prefix @ (Literal::Str(_) | Literal::Bytes(_)), rest) => (Some(prefix), rest.trim()),
            _ => return Err(usage()),
        }
    };
    let limit = if rest.is_empty() { Some(u32::MAX) } else { rest.parse().ok().filter(|n| is_limit(rest) && *n > 0) };
    Ok(ClientCommand::Scan { prefix, limit: limit.ok_or_else(usage)? })
}

fn add(text: &str) -> Result<ClientCommand, UsageError> {
    let usage = || UsageError("usage: add <id> <host:port> [learner], for example: add 4 127.0.0.1:8004".into());
    let words: Vec<&str> = text.split_whitespace().collect();
    let (id, address, command): (_, _, fn(_, _) -> _) = match words[..] {
        [id, address] => (id, address, ClientCommand::Add),
        [id, address, "learner"] => (id, address, ClientCommand::AddLearner),
        _ => return Err(usage()),
    };
    let (host, port) = address.rsplit_once(':').ok_or_else(usage)?;
    let is_address = !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0);
    let id = server_id(id).filter(|_| is_address).ok_or_else(usage)?;
    Ok(command(id, address.into()))
}

fn one_id(text: &str, name: &str) -> Result<NodeId, UsageError> {
    server_id(text.trim()).ok_or_else(|| UsageError(format!("usage: {name} <id>, for example: {name} 4")))
}

/// Ids of servers begin at 1.
fn server_id(word: &str) -> Option<NodeId> {
    word.parse().ok().filter(|id| *id > 0).map(NodeId)
}

fn without_arguments(rest: &str, command: ClientCommand) -> Result<ClientCommand, UsageError> {
    if rest.trim().is_empty() { Ok(command) } else { Err(UsageError(format!("{} takes no arguments", command.name()))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> ClientCommand {
        ClientCommand::parse(line).unwrap().unwrap()
    }

    fn literal(text: &str) -> Literal {
        Literal::parse(text).unwrap()
    }

    #[test]
    fn literals_may_contain_spaces() {
        let expected = ClientCommand::Put(literal("{'key1': 'val1'}"), literal("[1, (2, 3), None]"));
        assert_eq!(parse("put {'key1': 'val1'} [1, (2, 3), None]"), expected);
        assert_eq!(parse("  put {'key1': 'val1'}[1,(2,3),None]  "), expected);
        assert_eq!(parse("get \"a string\""), ClientCommand::Get(literal("'a string'")));
        assert_eq!(parse("prove (1, 2)"), ClientCommand::Prove(literal("(1, 2)")));
        assert_eq!(parse("cas 'a' 1 2"), ClientCommand::Cas(literal("'a'"), literal("1"), literal("2")));
    }

    #[test]
    fn scan_takes_an_optional_prefix_and_an_optional_limit() {
        let scan = |prefix: Option<&str>, limit| ClientCommand::Scan { prefix: prefix.map(literal), limit };
        assert_eq!(parse("scan"), scan(None, u32::MAX));
        assert_eq!(parse("scan 7"), scan(None, 7));
        assert_eq!(parse("scan 'us er'"), scan(Some("'us er'"), u32::MAX));
        assert_eq!(parse("scan b'a' 3"), scan(Some("b'a'"), 3));
        for wrong in ["scan 0", "scan [1]", "scan 'a' 'b'", "scan 'a' 0", "scan 99999999999"] {
            assert!(ClientCommand::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn add_takes_an_id_and_an_address_and_remove_takes_an_id() {
        assert_eq!(parse("add 4 127.0.0.1:8004"), ClientCommand::Add(NodeId(4), "127.0.0.1:8004".into()));
        assert_eq!(parse("add 4 [::1]:8004"), ClientCommand::Add(NodeId(4), "[::1]:8004".into()));
        assert_eq!(parse("add 4 a:1 learner"), ClientCommand::AddLearner(NodeId(4), "a:1".into()));
        assert_eq!(parse("remove 1"), ClientCommand::Remove(NodeId(1)));
        assert_eq!(parse("members"), ClientCommand::Members);
        for arguments in ["4 a:1 voter", "", "4", "4 8004", "0 a:1", "x a:1", "4 a:", "4 a:0", "4 :1"] {
            let wrong = &format!("add {arguments}");
            assert!(ClientCommand::parse(wrong).unwrap_err().0.starts_with("usage: add <id>"), "{wrong}");
        }
        for wrong in ["remove", "remove 0", "remove 1 2", "remove all"] {
            assert!(ClientCommand::parse(wrong).unwrap_err().0.starts_with("usage: remove <id>"), "{wrong}");
        }
    }

    #[test]
    fn an_invalid_line_gives_an_error_with_the_usage() {
        let error = |line: &str| ClientCommand::parse(line).unwrap_err().0;
        assert_eq!(error("put 'a'"), "usage: put <key> <value>");
        assert_eq!(error("put 1 2 3"), "usage: put <key> <value>");
        assert!(error("get abc").ends_with("(usage: get <key>)"), "{}", error("get abc"));
        assert_eq!(error("frobnicate 1"), "unknown command: frobnicate; type help for a list of commands");
        assert_eq!(error("status now"), "status takes no arguments");
        assert_eq!(error("verify 'a'"), "verify takes no arguments");
        assert_eq!(error("activate 0"), "usage: activate <version>, for example: activate 2");
        assert_eq!(error("prove"), "usage: prove <key>");
    }

    #[test]
    fn empty_lines_and_comments_are_skipped() {
        assert_eq!(ClientCommand::parse("   "), Ok(None));
        assert_eq!(ClientCommand::parse("# put 1 2"), Ok(None));
    }
}
