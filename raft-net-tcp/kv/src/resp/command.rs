//! Translates Redis commands into operations and queries of the store, and their results into replies.
//!
//! A connection passes the *words* of each command, its name and its arguments, to [`RedisCommand::parse`]. That looks
//! up the name in `command_table.rs`, and calls the command's function in `strings.rs`, `keys.rs`, `expiry.rs` or
//! `lcs.rs`. These functions execute nothing. They return what to send to the store, and how to form the reply. So the
//! connection can execute commands together, or queue them in a transaction.
//!
//! The functions check the arguments in the order in which Redis does, so that a command with several mistakes gets the
//! same error.

use std::borrow::Cow;

use bytes::Bytes;
use raft_kv::literal::Literal;

use super::command_table::{self, CommandSpec};
use super::cursors::ScanCursors;
use super::parser::{SkippedCommand, copy_words};
use super::transaction::TransactionCommand;
use raft_kv::store::CanonicalKey;

pub(super) mod expiry;
pub(super) mod keys;
pub(super) mod lcs;
mod read;
pub(super) mod strings;
mod write;

pub(super) use read::ReadCommand;
pub(super) use write::WriteCommand;

/// A translated command, by the way in which the connection executes it.
#[derive(Debug)]
pub(super) enum RedisCommand {
    /// A command that uses no keys, such as `PING`, with its words.
    Server(&'static CommandSpec, Vec<Bytes>),
    Read(ReadCommand),
    Write(WriteCommand),
    Transaction(TransactionCommand),
    /// The command is unknown, has a wrong number of words, or exceeds a limit. Between `MULTI` and `EXEC`, it aborts
    /// the transaction.
    Refused(String),
    /// An argument is invalid. Between `MULTI` and `EXEC`, the command is queued, and only it fails.
    Invalid(ErrorText),
    /// A line of an HTTP request. A malicious web page could send commands in its body, so the connection closes.
    Http,
}

/// A known command with a valid number of words.
pub(super) struct Call<'a> {
    spec: &'static CommandSpec,
    /// The name of the command, and then its arguments.
    words: &'a [&'a [u8]],
    cursors: &'a ScanCursors,
}

/// The result of a command's function. The error becomes a [`RedisCommand::Invalid`].
pub(super) type Translation = Result<RedisCommand, ErrorText>;

/// An error reply, which begins with a code such as `ERR`.
pub(super) type ErrorText = Cow<'static, str>;

/// A list that needs no allocation for one item. Most commands have one key.
pub(super) type OneOrMore<T> = smallvec::SmallVec<T, 1>;

impl RedisCommand {
    /// Translates the words of a command. A mistake gives a command too, whose reply is the error.
    pub(super) fn parse(words: &[&[u8]], cursors: &ScanCursors) -> Self {
        let name = words.first().copied().unwrap_or_default();
        match command_table::find(name) {
            Some(spec) if spec.accepts_length(words.len()) => {
                (spec.translate)(&Call { spec, words, cursors }).unwrap_or_else(Self::Invalid)
            }
            Some(spec) => Self::refused(name, spec.length_error()),
            None => Self::refused(name, command_table::unsupported(name).unwrap_or_else(|| unknown_command(words))),
        }
    }

    /// Returns the refusal of a command that the parser has skipped because of its size.
    pub(super) fn skipped(command: &SkippedCommand) -> Self {
        Self::refused(&command.name, format!("ERR {}", command.limit))
    }

    /// Returns a command that fails with `error`. For some names, the refusal has a further effect: a failed `WATCH` or
    /// `EXEC` changes the transaction, and `POST` or `Host:` reveals an HTTP request.
    fn refused(name: &[u8], error: String) -> Self {
        let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
        if is("post") || is("host:") {
            Self::Http
        } else if is("watch") {
            Self::Transaction(TransactionCommand::RefusedWatch(error))
        } else if is("exec") {
            Self::Transaction(TransactionCommand::RefusedExec(error))
        } else {
            Self::Refused(error)
        }
    }
}

impl<'a> Call<'a> {
    /// Translates a command that uses no keys. It keeps its words for `server_commands.rs`.
    pub(super) fn for_server(&self) -> Translation {
        Ok(RedisCommand::Server(self.spec, copy_words(self.words)))
    }

    /// Returns a word, where 0 is the name. A missing word is empty.
    pub(super) fn word(&self, position: usize) -> &'a [u8] {
        self.words.get(position).copied().unwrap_or_default()
    }

    pub(super) fn words_from(&self, position: usize) -> &'a [&'a [u8]] {
        self.words.get(position..).unwrap_or_default()
    }
}

/// Parses a decimal integer. Like Redis, refuses other forms of a number, such as `+1`, `01` and `-0`.
pub(super) fn integer(word: &[u8]) -> Result<i64, &'static str> {
    // The longest `i64` has a sign and 19 digits.
    let text = str::from_utf8(word).ok().filter(|text| text.len() <= 20).ok_or(NOT_INTEGER)?;
    let number: i64 = text.parse().map_err(|_| NOT_INTEGER)?;
    let is_plain = itoa::Buffer::new().format(number) == text;
    if is_plain { Ok(number) } else { Err(NOT_INTEGER) }
}

/// Checks the number of a database. This server has only database 0.
pub(super) fn check_database(word: &[u8]) -> Result<(), &'static str> {
    match i32::try_from(integer(word)?) {
        Ok(0) => Ok(()),
        Ok(_) => Err("ERR DB index is out of range"),
        Err(_) => Err("ERR value is out of range, value must between -2147483648 and 2147483647"),
    }
}

/// Returns the *canonical key* for the name of a Redis key: the bytes under which the store keeps it. The store has
/// keys of several types, and those of Redis are of type bytes.
pub(super) fn canonical(key: &[u8]) -> CanonicalKey {
    Literal::key_of_bytes(key)
}

/// Reverses [`canonical`], which puts a type tag in front.
pub(super) fn key_name(canonical: &CanonicalKey) -> &[u8] {
    canonical.as_raw().get(1..).unwrap_or_default()
}

/// Returns the name of an option in lower case, for a `match`. It is cut to 16 bytes, which need no allocation. All
/// options are shorter, so a word that was cut matches none.
fn option(word: &[u8]) -> smallvec::SmallVec<u8, 16> {
    word.iter().take(16).map(u8::to_ascii_lowercase).collect()
}

/// Returns the start of a word as printable text, for an error.
fn show(word: &[u8], bytes_max: usize) -> String {
    word.get(..bytes_max).unwrap_or(word).escape_ascii().to_string()
}

/// Returns Redis's error for an unknown command, which quotes the name and the start of the arguments.
fn unknown_command(words: &[&[u8]]) -> String {
    let mut arguments = String::new();
    for word in words.iter().skip(1) {
        let Some(room @ 1..) = SHOWN_BYTES_MAX.checked_sub(arguments.len()) else { break };
        arguments += &format!("'{}' ", show(word, room));
    }
    let name = show(words.first().copied().unwrap_or_default(), SHOWN_BYTES_MAX);
    format!("ERR unknown command '{name}', with args beginning with: {arguments}")
}

/// An error quotes this much of a name, and of the arguments together, as in Redis.
const SHOWN_BYTES_MAX: usize = 128;

const SYNTAX: &str = "ERR syntax error";
const NOT_INTEGER: &str = "ERR value is not an integer or out of range";
const WRONG_TYPE: &str =
    "WRONGTYPE the value is a Python literal other than bytes, str or a small int: read it with client get";
pub(super) const UNEXPECTED_REPLY: &str =
    "UNKNOWN unexpected reply of the state machine: check that all servers have the same version";

#[cfg(test)]
mod tests {
    use raft_kv::store::{
        Key, KeyRange, KeyRecord, KvQuery, Lifetime, Operation, QueryReply, RangePage, RecordMeta, Value,
    };

    use super::super::reply_buffer::ReplyBuffer;
    use super::*;

    fn parse(line: &str) -> RedisCommand {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        RedisCommand::parse(&words, &ScanCursors::new(0))
    }

    fn error(line: &str) -> String {
        match parse(line) {
            RedisCommand::Refused(error) => error,
            RedisCommand::Invalid(error) => error.into(),
            other => panic!("{other:?}"),
        }
    }

    fn reply(line: &str, replies: &[QueryReply]) -> String {
        let RedisCommand::Read(read) = parse(line) else { panic!("{line}") };
        let mut out = ReplyBuffer::default();
        read.reply(replies, &ScanCursors::new(0), &mut out);
        String::from_utf8(out.unwritten().to_vec()).unwrap()
    }

    fn page(keys: impl IntoIterator<Item = Key>, more: bool) -> QueryReply {
        let meta = RecordMeta { create_revision: 2, mod_revision: 2, version: 1, lifetime: Lifetime::Permanent };
        let records = keys.into_iter().map(|key| KeyRecord { key, value: Value(Bytes::new()), meta }).collect();
        QueryReply::Range(RangePage { records, more, ..RangePage::default() }.into())
    }

    fn value(literal: &str) -> QueryReply {
        QueryReply::Value { value: Some(Value::from(&Literal::parse(literal).unwrap())) }
    }

    #[test]
    fn invalid_commands_are_refused_with_the_errors_of_redis() {
        for (line, expected) in [
            ("nope a b", "ERR unknown command 'nope', with args beginning with: 'a' 'b' "),
            ("get", "ERR wrong number of arguments for 'get' command"),
            ("get a b", "ERR wrong number of arguments for 'get' command"),
            ("MSET a b c", "ERR wrong number of arguments for 'mset' command"),
            ("set a b EX 0", "ERR invalid expire time in 'set' command"),
            ("set a b NX XX", SYNTAX),
            ("incrby a x", NOT_INTEGER),
            ("incrby a +5", NOT_INTEGER),
            ("decrby a -9223372036854775808", "ERR decrement would overflow"),
            ("scan x", "ERR invalid cursor"),
            ("scan 0 COUNT 0", SYNTAX),
            ("scan 0 MATCH", SYNTAX),
            ("LPUSH a b", "ERR unknown command 'lpush': this server has only strings, and no lists"),
        ] {
            assert_eq!(error(line), expected, "{line}");
        }
        assert!(!error("ACL SETUSER ada >secret").contains("secret"));
        assert!(error("scan 7").starts_with("ERR unknown cursor"));
        assert!(error(&format!("del {}", "k ".repeat(4097).trim())).starts_with("ERR the command is too large"));
        assert!(error(&format!("incr {}", "k".repeat(64 << 10))).starts_with("ERR the key is too large"));
        assert!(error(&format!("set k {}", "v".repeat((3 << 19) + 1))).starts_with("ERR the value is too large"));
        assert!(error("\n\r").starts_with("ERR unknown command '\\n\\r'"));
        assert!(matches!(parse("POST / HTTP/1.1"), RedisCommand::Http));
    }

    #[test]
    fn redis_bytes_are_stored_as_bytes_literals() {
        let RedisCommand::Write(WriteCommand { operations, .. }) = parse("SET k 5") else { panic!() };
        let literal = |text| Literal::parse(text).unwrap();
        assert_eq!(operations[..], [Operation::put(Key::from(&literal("b'k'")), Value::from(&literal("b'5'")))]);
        for (stored, expected) in [("b'5'", "$1\r\n5\r\n"), ("'é'", "$2\r\né\r\n"), ("-12", "$3\r\n-12\r\n")] {
            assert_eq!(reply("get k", &[value(stored)]), expected);
        }
        assert_eq!(reply("get k", &[QueryReply::Value { value: None }]), "$-1\r\n");
        assert!(reply("get k", &[value("[1]")]).starts_with("-WRONGTYPE "));
        assert_eq!(reply("mget k l", &[value("[1]"), value("1")]), "*2\r\n$-1\r\n$1\r\n1\r\n");
    }

    #[test]
    fn p6_long_values_are_not_compared() {
        let text = |bytes| value(&format!("'{}'", "a".repeat(bytes)));
        assert_eq!(reply("lcs k l LEN", &[text(1000), text(1000)]), ":1000\r\n");
        assert!(reply("lcs k l", &[text(1000), text(1001)]).starts_with("-ERR the values are too long"));
    }

    #[test]
    fn p6_a_huge_int_is_not_printed() {
        assert!(reply("get k", &[value(&"9".repeat(148))]).starts_with("$148\r\n999"));
        assert!(reply("get k", &[value(&"9".repeat(4300))]).starts_with("-WRONGTYPE "));
    }

    #[test]
    fn p4_a_page_ends_early_if_the_comparisons_take_long() {
        let cursors = ScanCursors::new(0);
        let RedisCommand::Read(read) = parse(&format!("scan 0 match *[{}]", "b".repeat(250))) else { panic!() };
        let key = |last: u8| Key::of_bytes(&[&[b'a'; 60_000][..], &[last]].concat());
        let mut out = ReplyBuffer::default();
        read.reply(&[page((0..16).map(key), false)], &cursors, &mut out);
        assert_eq!(std::str::from_utf8(out.unwritten()).unwrap(), "*2\r\n$1\r\n1\r\n*0\r\n");
        assert_eq!(cursors.get(1), Some(key(0).canonical));
    }

    #[test]
    fn a_scan_continues_after_the_last_key_of_a_page() {
        let cursors = ScanCursors::new(0);
        let RedisCommand::Read(read) = parse("scan 0 match a[xy]* count 2") else { panic!() };
        let Some(KvQuery::Range(range)) = read.queries.first() else { panic!("{read:?}") };
        assert_eq!((&range.keys, range.limit), (&KeyRange::prefix("a"), 2));
        let mut out = ReplyBuffer::default();
        let page = page([Key::of_bytes(b"ax"), Key::of_bytes(b"az")], true);
        read.reply(&[page], &cursors, &mut out);
        assert_eq!(std::str::from_utf8(out.unwritten()).unwrap(), "*2\r\n$1\r\n1\r\n*1\r\n$2\r\nax\r\n");
        let next = RedisCommand::parse(&[b"scan", b"1"], &cursors);
        let RedisCommand::Read(next) = next else { panic!() };
        let Some(KvQuery::Range(range)) = next.queries.first() else { panic!("{next:?}") };
        assert_eq!(range.keys.start.as_raw(), b"\x21az\0");
    }
}
