//! The Redis commands that concern the server or the connection instead of keys, such as `PING`, `HELLO` and `INFO`.
//!
//! Client libraries and tools send many of them when they connect. The replies describe a standalone Redis 7.0, and
//! cover only what these clients need. Nothing here waits for the store: the connection checks a password, or collects
//! the data for `INFO`, before it calls this file.

use std::time::Duration;

use bytes::Bytes;
use raft_core::status::{Readiness, RoleName, Status};

use super::command::{RedisCommand, check_database};
use super::command_table::CommandSpec;
use super::glob::Glob;
use super::introspection;
use super::reply_buffer::ReplyBuffer;
use super::transaction::TransactionCommand;

/// The state of one connection that these commands read and change.
pub(super) struct ServerCommands {
    connection_id: u64,
    /// The name from `CLIENT SETNAME`. It is empty if there is none.
    client_name: Bytes,
    /// Whether the client has logged in, or did not need to.
    pub(super) is_authenticated: bool,
}

/// The arguments of `HELLO`.
#[derive(Default)]
pub(super) struct Hello<'a> {
    /// The requested version of the protocol. `None` keeps the present one.
    is_version_3: Option<bool>,
    client_name: Option<&'a Bytes>,
    /// The user and the password.
    pub(super) credentials: Option<(&'a [u8], &'a [u8])>,
}

/// The data for the reply to `INFO`.
#[derive(Debug)]
pub(super) struct ServerInfo {
    pub(super) status: Status,
    pub(super) keys: u64,
    pub(super) clients: usize,
}

impl ServerCommands {
    pub(super) const fn new(connection_id: u64) -> Self {
        Self { connection_id, client_name: Bytes::new(), is_authenticated: false }
    }

    /// Returns the command, or its refusal if the client must log in first. Until then, it may only log in or quit.
    pub(super) fn authorize(&self, command: RedisCommand) -> RedisCommand {
        match command {
            command if self.is_authenticated => command,
            RedisCommand::Server(spec, _) if matches!(spec.name, "auth" | "hello" | "quit") => command,
            // This closes the connection, which a refusal would prevent.
            RedisCommand::Http => command,
            // A plain refusal would not make a later `EXEC` fail, which would then run without the watch.
            RedisCommand::Transaction(TransactionCommand::Watch(_) | TransactionCommand::RefusedWatch(_)) => {
                RedisCommand::Transaction(TransactionCommand::RefusedWatch(NO_AUTH.into()))
            }
            _ => RedisCommand::Refused(NO_AUTH.into()),
        }
    }

    /// Executes any of these commands except `INFO`, and appends its reply. The connection has checked the password of
    /// `AUTH` or `HELLO` before. `now` is the time since 1970 by which keys expire.
    pub(super) fn execute(&mut self, spec: &CommandSpec, words: &[Bytes], now: Duration, out: &mut ReplyBuffer) {
        let arguments = words.get(1..).unwrap_or_default();
        match (spec.name, arguments) {
            ("ping", []) => out.simple("PONG"),
            ("ping" | "echo", [text]) => out.bulk(text),
            ("quit", _) | ("auth", [_] | [_, _]) => out.simple("OK"),
            ("command", _) => introspection::execute(arguments, out).unwrap_or_else(|error| out.error(&error)),
            ("config", _) => config(arguments, out),
            ("client", _) => self.client(arguments, out),
            ("hello", _) => self.hello(arguments, out).unwrap_or_else(|error| out.error(error)),
            ("select", [database]) => confirm(check_database(database), out),
            ("time", _) => {
                out.array(2);
                [now.as_secs(), now.subsec_micros().into()].iter().for_each(|it| out.bulk(it.to_string().as_bytes()));
            }
            // The command table has only a minimum for the arguments of `PING` and `AUTH`.
            _ => out.error(&spec.length_error()),
        }
    }

    /// Executes `CLIENT`.
    fn client(&mut self, arguments: &[Bytes], out: &mut ReplyBuffer) {
        match (&first_lowercase(arguments)[..], arguments.get(1..).unwrap_or_default()) {
            (b"id", []) => out.integer(self.connection_id),
            (b"setname", [name]) => confirm(self.set_name(name), out),
            (b"getname", []) if self.client_name.is_empty() => out.null(),
            (b"getname", []) => out.bulk(&self.client_name),
            // Libraries report their name and version with this. The server does not keep them.
            (b"setinfo", [_, _]) => out.simple("OK"),
            _ => out.error("ERR unknown CLIENT subcommand: use ID, SETNAME, GETNAME or SETINFO"),
        }
    }

    fn set_name(&mut self, name: &Bytes) -> Result<(), &'static str> {
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Err("ERR Client names cannot contain spaces, newlines or special characters.");
        }
        self.client_name = name.clone();
        Ok(())
    }

    /// Executes `HELLO`: selects the version of the protocol, and replies with a description of the server.
    fn hello(&mut self, arguments: &[Bytes], out: &mut ReplyBuffer) -> Result<(), &'static str> {
        let hello = Hello::parse(arguments)?;
        if !self.is_authenticated {
            return Err("NOAUTH Authentication required: use HELLO 3 AUTH user password");
        }
        if let Some(name) = hello.client_name {
            self.set_name(name)?;
        }
        out.is_version_3 = hello.is_version_3.unwrap_or(out.is_version_3);

        // The reply already uses the new version.
        out.map(7);
        for (name, value) in [("server", "raft-kv"), ("version", REDIS_VERSION)] {
            out.bulk(name.as_bytes());
            out.bulk(value.as_bytes());
        }
        out.bulk(b"proto");
        out.integer(if out.is_version_3 { 3 } else { 2 });
        out.bulk(b"id");
        out.integer(self.connection_id);
        for (name, value) in [("mode", "standalone"), ("role", "master")] {
            out.bulk(name.as_bytes());
            out.bulk(value.as_bytes());
        }
        out.bulk(b"modules");
        out.array(0);
        Ok(())
    }
}

impl<'a> Hello<'a> {
    /// Parses `[version [AUTH user password] [SETNAME name]]`.
    pub(super) fn parse(mut arguments: &'a [Bytes]) -> Result<Self, &'static str> {
        let is_version_3 = match arguments.split_off_first().map(|version| &version[..]) {
            None => None,
            Some(b"2") => Some(false),
            Some(b"3") => Some(true),
            Some(_) => return Err("NOPROTO unsupported protocol version: use HELLO 2 or HELLO 3"),
        };
        let mut hello = Self { is_version_3, ..Self::default() };
        while let [option, rest @ ..] = arguments {
            arguments = match (&option.to_ascii_lowercase()[..], rest) {
                (b"setname", [name, rest @ ..]) => {
                    hello.client_name = Some(name);
                    rest
                }
                (b"auth", [user, password, rest @ ..]) => {
                    hello.credentials = Some((user, password));
                    rest
                }
                _ => return Err("ERR syntax error: the options are AUTH user password and SETNAME name"),
            };
        }
        Ok(hello)
    }
}

impl ServerInfo {
    /// Returns the reply to `INFO`. `role` is always `master`, because clients can write to every server.
    pub(super) fn text(&self) -> String {
        let Self { status, keys, clients } = self;
        let leader = status.leader.map_or_else(|| "none".into(), |leader| leader.to_string());
        let followers = if status.role == RoleName::Leader { status.followers.len() } else { 0 };
        let lines = [
            "# Server".into(),
            format!("raft_kv_version:{}", env!("CARGO_PKG_VERSION")),
            format!("redis_version:{REDIS_VERSION}"),
            "redis_mode:standalone".into(),
            format!("server_id:{}", status.id),
            String::new(),
            "# Clients".into(),
            format!("connected_clients:{clients}"),
            String::new(),
            "# Persistence".into(),
            "loading:0".into(),
            String::new(),
            "# Replication".into(),
            "role:master".into(),
            format!("raft_role:{}", status.role),
            format!("raft_term:{}", status.term),
            format!("raft_leader:{leader}"),
            format!("raft_ready:{}", u8::from(status.readiness == Readiness::Ready)),
            format!("raft_followers:{followers}"),
            format!("raft_commit_index:{}", status.commit_index),
            format!("raft_last_applied:{}", status.last_applied),
            format!("raft_has_room:{}", u8::from(status.has_free_space)),
            format!("raft_halted:{}", u8::from(status.fault.is_some())),
            String::new(),
            "# Keyspace".into(),
            format!("db0:keys={keys},expires=0,avg_ttl=0"),
            String::new(),
        ];
        lines.join("\r\n")
    }
}

/// Executes `CONFIG GET`, which returns the fixed [`PARAMETERS`] that match a pattern.
fn config(arguments: &[Bytes], out: &mut ReplyBuffer) {
    let patterns = arguments.get(1..).unwrap_or_default();
    if &first_lowercase(arguments)[..] != b"get" || patterns.is_empty() {
        return out.error("ERR unsupported CONFIG command: use CONFIG GET pattern");
    }
    // Compiling a pattern is costly, so their number and their length are limited.
    if patterns.len() > PARAMETERS.len() || patterns.iter().any(|pattern| pattern.len() > NAME_BYTES_MAX) {
        return out.error("ERR the patterns are too long");
    }

    let patterns: Vec<Glob> = patterns.iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase())).collect();
    let matches = |name: &str| patterns.iter().any(|pattern| pattern.matches(name.as_bytes()));
    let found: Vec<_> = PARAMETERS.iter().filter(|(name, _)| matches(name)).collect();
    out.map(found.len());
    for (name, value) in found {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    }
}

/// Appends `OK`, or the error.
fn confirm(result: Result<(), &str>, out: &mut ReplyBuffer) {
    match result {
        Ok(()) => out.simple("OK"),
        Err(error) => out.error(error),
    }
}

/// Returns the name of a subcommand in lower case. It is empty if there is none.
fn first_lowercase(words: &[Bytes]) -> Vec<u8> {
    words.first().map(|word| word.to_ascii_lowercase()).unwrap_or_default()
}

/// The version of Redis that this server imitates. Client libraries choose their commands by it.
const REDIS_VERSION: &str = "7.0.0";

pub(super) const NO_AUTH: &str = "NOAUTH Authentication required.";

/// Limits the name of a client, and a pattern of `CONFIG GET`, which a `Glob` supports up to this length.
const NAME_BYTES_MAX: usize = 256;

/// The Redis settings that describe this server: each write is durable before the reply, and no key is ever evicted.
const PARAMETERS: [(&str, &str); 6] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "1"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("save", ""),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::command_table;

    fn execute(commands: &mut ServerCommands, line: &str) -> (String, bool) {
        let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let spec = command_table::find(&first_lowercase(&words)).unwrap();
        let mut out = ReplyBuffer::default();
        commands.execute(spec, &words, Duration::from_secs(1_800_000_000), &mut out);
        (String::from_utf8(out.unwritten().to_vec()).unwrap(), spec.is_quit())
    }

    #[test]
    fn commands_of_client_libraries_are_supported() {
        let mut commands = ServerCommands::new(7);
        commands.is_authenticated = true;
        for (line, expected) in [
            ("PING", "+PONG\r\n"),
            ("ping x", "$1\r\nx\r\n"),
            ("echo x", "$1\r\nx\r\n"),
            ("select 0", "+OK\r\n"),
            ("select 1", "-ERR DB index is out of range\r\n"),
            ("client id", ":7\r\n"),
            ("client getname", "$-1\r\n"),
            ("client setname me", "+OK\r\n"),
            ("client getname", "$2\r\nme\r\n"),
            ("client setinfo LIB-NAME x", "+OK\r\n"),
            ("config get SAVE", "*2\r\n$4\r\nsave\r\n$0\r\n\r\n"),
            ("config get nothing", "*0\r\n"),
            ("config set save x", "-ERR unsupported CONFIG command: use CONFIG GET pattern\r\n"),
            ("command docs get", "*0\r\n"),
            ("command info nope", "*1\r\n$-1\r\n"),
            ("hello 4", "-NOPROTO unsupported protocol version: use HELLO 2 or HELLO 3\r\n"),
        ] {
            assert_eq!(execute(&mut commands, line), (expected.into(), false), "{line}");
        }
        assert!(execute(&mut commands, "hello 2 SETNAME you").0.starts_with("*14\r\n$6\r\nserver\r\n"));
        assert_eq!(execute(&mut commands, "client getname").0, "$3\r\nyou\r\n");
        assert!(execute(&mut commands, "hello 3").0.starts_with("%7\r\n$6\r\nserver\r\n"));
        assert_eq!(execute(&mut commands, "quit"), ("+OK\r\n".into(), true));
    }
}
