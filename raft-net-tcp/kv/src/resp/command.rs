//! Translates Redis commands into operations and queries, and their results into replies.

use std::borrow::Cow;

use bytes::Bytes;
use raft_kv::literal::Literal;
use raft_kv::{
    Key, Pair, QUERIES_MAX, SingleOperation as Operation, SingleOutcome as OperationOutcome, SingleQuery as Query,
    SingleReply as QueryReply, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, Value,
};
use smallvec::SmallVec;

use super::command_table::{self, CommandSpec};
use super::cursors::ScanCursors;
use super::glob::{self, Glob, PATTERN_BYTES_MAX};
use super::parser::copy_words;
use super::reply_buffer::ReplyBuffer;
use super::transaction::TransactionCommand;

#[derive(Debug)]
pub(super) enum RedisCommand {
    Server(&'static CommandSpec, Vec<Bytes>),
    Read(ReadCommand),
    Write(WriteCommand),
    Transaction(TransactionCommand),
    Refused(String),
    /// A malicious web page could send commands in the body of an HTTP request, so the connection closes.
    Http,
}

/// Most commands have one key, and then need no allocation for a list.
pub(super) type OneOrMore<T> = SmallVec<[T; 1]>;

#[derive(Debug)]
pub(super) struct ReadCommand {
    pub(super) queries: OneOrMore<Query>,
    form: ReadReplyForm,
}

#[derive(Debug)]
enum ReadReplyForm {
    /// `GET`.
    Value,
    /// `MGET`.
    Values,
    /// `EXISTS`.
    Count,
    /// `DBSIZE`.
    Size,
    /// `SCAN`, with an optional pattern.
    Page(Option<Bytes>),
}

#[derive(Debug)]
pub(super) struct WriteCommand {
    pub(super) operations: OneOrMore<Operation>,
    form: WriteReplyForm,
}

#[derive(Debug)]
enum WriteReplyForm {
    /// `SET`, `MSET`.
    Ok,
    /// `SET` with `NX` or `XX`.
    OkOrNull,
    /// `SET` with `GET`.
    OldValue,
    /// `DEL`.
    Count,
    /// `INCR`, `DECR`, `INCRBY`, `DECRBY`.
    Sum,
    /// `CAS`.
    Swap,
}

impl RedisCommand {
    pub(super) fn parse(words: &[&[u8]], cursors: &ScanCursors) -> Self {
        let name = words.first().copied().unwrap_or_default();
        if [&b"post"[..], b"host:"].iter().any(|http| name.eq_ignore_ascii_case(http)) {
            return Self::Http;
        }
        let Some(spec) = command_table::find(name) else { return Self::Refused(unknown_command(words)) };
        if !spec.accepts_length(words.len()) {
            let error = format!("ERR wrong number of arguments for '{}' command", spec.name);
            return match spec.name {
                "watch" => Self::Transaction(TransactionCommand::RefusedWatch(error)),
                _ => Self::Refused(error),
            };
        }
        let arguments = words.get(1..).unwrap_or_default();
        let command = match spec.name {
            "get" => read(ReadReplyForm::Value, arguments.iter().copied().map(get)),
            "mget" => read(ReadReplyForm::Values, arguments.iter().copied().map(get)),
            "exists" => read(ReadReplyForm::Count, arguments.iter().copied().map(written)),
            "dbsize" => read(ReadReplyForm::Size, [Query::Size]),
            "scan" => scan(arguments, cursors),
            "set" => set(arguments),
            "mset" => mset(arguments),
            "del" => {
                write(WriteReplyForm::Count, arguments.iter().map(|key| Operation::Delete { key: Key::of_bytes(key) }))
            }
            "incr" => add(arguments, 1),
            "decr" => add(arguments, -1),
            "incrby" => amount(arguments).and_then(|amount| add(arguments, amount)),
            "decrby" => amount(arguments).and_then(|amount| add(arguments, amount.checked_neg().ok_or(NOT_INTEGER)?)),
            "cas" => cas(arguments),
            "multi" => return Self::Transaction(TransactionCommand::Multi),
            "exec" => return Self::Transaction(TransactionCommand::Exec),
            "discard" => return Self::Transaction(TransactionCommand::Discard),
            "unwatch" => return Self::Transaction(TransactionCommand::Unwatch),
            "watch" => {
                return Self::Transaction(TransactionCommand::Watch(arguments.iter().copied().map(written).collect()));
            }
            _ => return Self::Server(spec, copy_words(words)),
        };
        command.unwrap_or_else(|error| Self::Refused(error.into()))
    }
}

impl ReadCommand {
    /// The part of [`QUERIES_MAX`] that it takes in a batch. A short cursor may stand for a key of 64 KiB (fault P6).
    pub(super) fn weight(&self) -> usize {
        if matches!(self.form, ReadReplyForm::Page(_)) { SCAN_WEIGHT } else { self.queries.len() }
    }

    /// Whether other tasks need a turn after the reply: to compare a pattern with long keys can take 1 ms (fault P4).
    pub(super) const fn is_slow(&self) -> bool {
        matches!(self.form, ReadReplyForm::Page(Some(_)))
    }

    pub(super) fn reply(&self, replies: &[QueryReply], cursors: &mut ScanCursors, out: &mut ReplyBuffer) {
        if let Some(what) = replies.iter().find_map(error_in) {
            return out.error(&format!("ERR {what}"));
        }
        match &self.form {
            ReadReplyForm::Value => match replies.first() {
                Some(QueryReply::Value { value }) => value_or_null(value.as_ref(), out),
                _ => out.error(UNEXPECTED_REPLY),
            },
            ReadReplyForm::Values => {
                out.array(replies.len());
                for found in replies {
                    match found {
                        QueryReply::Value { value: Some(value) } => match text(value) {
                            Some(text) => out.bulk(&text),
                            None => out.null(),
                        },
                        _ => out.null(),
                    }
                }
            }
            ReadReplyForm::Count => {
                out.integer(count(replies.iter(), |reply| {
                    matches!(reply, QueryReply::Written { height: Some(_), .. })
                }));
            }
            ReadReplyForm::Size => match replies.first() {
                Some(QueryReply::Size { keys, .. }) => out.integer(i64::try_from(*keys).unwrap_or(i64::MAX)),
                _ => out.error(UNEXPECTED_REPLY),
            },
            ReadReplyForm::Page(pattern) => match replies.first() {
                Some(QueryReply::Page { pairs, more }) => page(pairs, *more, pattern.as_deref(), cursors, out),
                _ => out.error(UNEXPECTED_REPLY),
            },
        }
    }
}

impl WriteCommand {
    /// `CAS` and queries cannot be grouped: if they fail, the whole transaction is undone.
    pub(super) const fn can_be_grouped(&self) -> bool {
        !matches!(self.form, WriteReplyForm::Swap | WriteReplyForm::OldValue)
    }

    pub(super) fn may_grow(&self) -> bool {
        self.operations.iter().any(Operation::may_grow)
    }

    pub(super) fn reply(&self, outcomes: &[OperationOutcome], out: &mut ReplyBuffer) {
        match (&self.form, outcomes.first()) {
            (WriteReplyForm::Ok, _) | (WriteReplyForm::OkOrNull, Some(OperationOutcome::PutIf { stored: true })) => {
                out.simple("OK");
            }
            (WriteReplyForm::OkOrNull, Some(OperationOutcome::PutIf { stored: false })) => out.null(),
            (WriteReplyForm::OldValue, Some(OperationOutcome::Read { reply: QueryReply::Value { value }, .. })) => {
                value_or_null(value.as_ref(), out);
            }
            (WriteReplyForm::OldValue, Some(OperationOutcome::Read { reply: QueryReply::Malformed { what }, .. })) => {
                out.error(&format!("ERR the value was stored, but {what}"));
            }
            (WriteReplyForm::Count, _) => {
                out.integer(count(outcomes.iter(), |done| matches!(done, OperationOutcome::Deleted { existed: true })));
            }
            (WriteReplyForm::Sum, Some(OperationOutcome::Added { sum })) => out.integer(*sum),
            (WriteReplyForm::Sum, Some(OperationOutcome::NotAdded)) => out.error(NOT_INTEGER),
            (WriteReplyForm::Swap, Some(OperationOutcome::Swapped)) => out.integer(1),
            (WriteReplyForm::Swap, Some(OperationOutcome::NotSwapped { .. })) => out.integer(0),
            _ => out.error(UNEXPECTED_REPLY),
        }
    }
}

fn read(form: ReadReplyForm, queries: impl IntoIterator<Item = Query>) -> Result<RedisCommand, &'static str> {
    let queries: OneOrMore<Query> = queries.into_iter().collect();
    if queries.len() > QUERIES_MAX {
        return Err("ERR too many keys: a read can have at most 1024, split it");
    }
    Ok(RedisCommand::Read(ReadCommand { queries, form }))
}

fn write(form: WriteReplyForm, operations: impl IntoIterator<Item = Operation>) -> Result<RedisCommand, &'static str> {
    let operations: OneOrMore<Operation> = operations.into_iter().collect();
    // Otherwise the machine would refuse the whole transaction, with the commands of the same batch.
    let sizes = operations.iter().map(Operation::bytes);
    if operations.len() > TRANSACTION_OPERATIONS_MAX || sizes.fold(0, usize::saturating_add) > TRANSACTION_BYTES_MAX {
        return Err("ERR the command is too large: a write can have at most 1024 keys and 2 MiB, split it");
    }
    if operations.iter().any(|operation| operation.size_error().is_some()) {
        return Err("ERR the key or value is too large: a key must be smaller than 64 KiB, and a value than 1 MiB");
    }
    Ok(RedisCommand::Write(WriteCommand { operations, form }))
}

fn get(key: &[u8]) -> Query {
    Query::Get { key: canonical(key) }
}

fn written(key: &[u8]) -> Query {
    Query::Written { key: canonical(key) }
}

fn set(arguments: &[&[u8]]) -> Result<RedisCommand, &'static str> {
    let [key, value, options @ ..] = arguments else { return Err(SET_SYNTAX) };
    let (mut exists, mut returns_old) = (None, false);
    for option in options {
        match &option.to_ascii_lowercase()[..] {
            b"nx" if exists.is_none() => exists = Some(false),
            b"xx" if exists.is_none() => exists = Some(true),
            b"get" => returns_old = true,
            _ => return Err(SET_SYNTAX),
        }
    }
    let (form, operation) = match exists {
        None => (WriteReplyForm::Ok, put(key, value)),
        Some(exists) => {
            let (key, value) = (Key::of_bytes(key), Value::of_bytes(value));
            (WriteReplyForm::OkOrNull, Operation::PutIf { key, value, exists })
        }
    };
    if returns_old {
        return write(
            WriteReplyForm::OldValue,
            [Operation::Read { query: get(key).into(), expected: None }, operation],
        );
    }
    write(form, [operation])
}

fn mset(arguments: &[&[u8]]) -> Result<RedisCommand, &'static str> {
    let (pairs, rest) = arguments.as_chunks::<2>();
    if !rest.is_empty() {
        return Err("ERR wrong number of arguments for 'mset' command");
    }
    write(WriteReplyForm::Ok, pairs.iter().map(|[key, value]| put(key, value)))
}

fn put(key: &[u8], value: &[u8]) -> Operation {
    Operation::Put { key: Key::of_bytes(key), value: Value::of_bytes(value) }
}

fn cas(arguments: &[&[u8]]) -> Result<RedisCommand, &'static str> {
    let [key, expected, new] = arguments else { return Err("ERR syntax error: use CAS key expected new") };
    let (expected, new) = (Value::of_bytes(expected), Value::of_bytes(new));
    write(WriteReplyForm::Swap, [Operation::CompareAndSwap { key: Key::of_bytes(key), expected, new }])
}

fn add(arguments: &[&[u8]], amount: i64) -> Result<RedisCommand, &'static str> {
    let key = arguments.first().map(|key| Key::of_bytes(key)).ok_or("ERR syntax error")?;
    write(WriteReplyForm::Sum, [Operation::Add { key, amount }])
}

fn amount(arguments: &[&[u8]]) -> Result<i64, &'static str> {
    arguments.get(1).and_then(|word| number(word)).ok_or(NOT_INTEGER)
}

fn scan(arguments: &[&[u8]], cursors: &ScanCursors) -> Result<RedisCommand, &'static str> {
    let (mut pattern, mut limit) = (None, SCAN_COUNT);
    let (options, rest) = arguments.get(1..).unwrap_or_default().as_chunks::<2>();
    if !rest.is_empty() {
        return Err(SCAN_SYNTAX);
    }
    for [option, value] in options {
        match &option.to_ascii_lowercase()[..] {
            b"match" if value.len() <= PATTERN_BYTES_MAX => pattern = Some(Bytes::copy_from_slice(value)),
            b"match" => return Err("ERR the pattern is too long: at most 256 bytes"),
            b"count" => {
                let count = number(value).filter(|count: &i64| *count > 0).ok_or(NOT_INTEGER)?;
                limit = u32::try_from(count).unwrap_or(u32::MAX);
            }
            _ => return Err(SCAN_SYNTAX),
        }
    }
    let after = match arguments.first().and_then(|word| number::<u64>(word)) {
        Some(0) => None,
        Some(cursor) => Some(cursors.get(cursor).ok_or(UNKNOWN_CURSOR)?),
        None => return Err("ERR invalid cursor"),
    };
    let prefix = canonical(pattern.as_deref().map(glob::prefix).unwrap_or_default());
    read(ReadReplyForm::Page(pattern), [Query::Scan { prefix: Some(prefix), after, limit }])
}

fn error_in(reply: &QueryReply) -> Option<&str> {
    if let QueryReply::Malformed { what } = reply { Some(what) } else { None }
}

fn value_or_null(value: Option<&Value>, out: &mut ReplyBuffer) {
    match value.map(text) {
        Some(Some(text)) => out.bulk(&text),
        Some(None) => out.error(WRONG_TYPE),
        None => out.null(),
    }
}

/// Compares the pattern with at least one key. If the page would take too long, the next one continues it.
fn page(pairs: &[Pair], more: bool, pattern: Option<&[u8]>, cursors: &mut ScanCursors, out: &mut ReplyBuffer) {
    let mut bytes = 0_usize;
    let compared = pairs.iter().take_while(|pair| {
        let continues = pattern.is_none() || bytes < MATCHED_BYTES_MAX;
        bytes = bytes.saturating_add(pair.key.canonical.len());
        continues
    });
    let all = pairs.len();
    let pairs = pairs.get(..compared.count()).unwrap_or_default();
    let last = pairs.last().filter(|_| more || pairs.len() < all);
    let cursor = last.map_or(0, |pair| cursors.insert(pair.key.canonical.clone()));
    // The query returns only keys that are bytes, so skip the type tag.
    let keys = pairs.iter().filter_map(|pair| pair.key.canonical.get(1..));
    let glob = pattern.map(Glob::new);
    let keys: Vec<&[u8]> = keys.filter(|key| glob.as_ref().is_none_or(|glob| glob.matches(key))).collect();
    out.array(2);
    out.bulk(cursor.to_string().as_bytes());
    out.array(keys.len());
    keys.into_iter().for_each(|key| out.bulk(key));
}

fn canonical(key: &[u8]) -> Bytes {
    Literal::key_of_bytes(key).into()
}

fn text(value: &Value) -> Option<Cow<'_, [u8]>> {
    if let Some(bytes) = Literal::decode_bytes(&value.0) {
        return Some(bytes.into());
    }
    if let Some(text) = Literal::decode_str(&value.0) {
        return Some(text.as_bytes().into());
    }
    match (value.0.len() <= DECODED_BYTES_MAX).then(|| Literal::decode(&value.0))? {
        Ok(Literal::Int(number)) => Some(number.to_string().into_bytes().into()),
        _ => None,
    }
}

fn number<N: std::str::FromStr>(word: &[u8]) -> Option<N> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

fn count<T>(all: impl Iterator<Item = T>, matches: impl Fn(&T) -> bool) -> i64 {
    i64::try_from(all.filter(matches).count()).unwrap_or(i64::MAX)
}

fn unknown_command(words: &[&[u8]]) -> String {
    let show = |word: &&[u8]| word.get(..word.len().min(128)).unwrap_or_default().escape_ascii().to_string();
    let name = words.first().map(show).unwrap_or_default();
    let arguments: Vec<String> = words.iter().skip(1).take(8).map(|word| format!("'{}'", show(word))).collect();
    format!("ERR unknown command '{name}', with args beginning with: {}", arguments.join(" "))
}

const SCAN_COUNT: u32 = 10;

const SCAN_WEIGHT: usize = QUERIES_MAX / 16;

/// The time of a comparison depends only on the length of the key. These bytes take less than a millisecond.
const MATCHED_BYTES_MAX: usize = 48 << 10;

/// Decoding a large container, or printing a large int, would block the event loop (fault P6).
const DECODED_BYTES_MAX: usize = 64;

const NOT_INTEGER: &str = "ERR value is not an integer or out of range";
const SET_SYNTAX: &str = "ERR syntax error: use SET key value [NX | XX] [GET], this server has no expiration";
const SCAN_SYNTAX: &str = "ERR syntax error: use SCAN cursor [MATCH pattern] [COUNT count]";
const WRONG_TYPE: &str =
    "WRONGTYPE the value is a Python literal other than bytes, str or a small int: read it with client get";
const UNKNOWN_CURSOR: &str =
    "ERR unknown cursor: it has expired, or is from another server or before a restart: start again with 0";
pub(super) const UNEXPECTED_REPLY: &str =
    "ERR unexpected reply of the state machine: check that all servers have the same version";

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> RedisCommand {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        RedisCommand::parse(&words, &ScanCursors::new(0))
    }

    fn error(line: &str) -> String {
        match parse(line) {
            RedisCommand::Refused(error) => error,
            other => panic!("{other:?}"),
        }
    }

    fn reply(line: &str, replies: &[QueryReply]) -> String {
        let RedisCommand::Read(read) = parse(line) else { panic!("{line}") };
        let mut out = ReplyBuffer::default();
        read.reply(replies, &mut ScanCursors::new(0), &mut out);
        String::from_utf8(out.unwritten().to_vec()).unwrap()
    }

    fn value(literal: &str) -> QueryReply {
        QueryReply::Value { value: Some(Value::from(&Literal::parse(literal).unwrap())) }
    }

    #[test]
    fn invalid_commands_are_refused_with_the_errors_of_redis() {
        for (line, expected) in [
            ("nope a b", "ERR unknown command 'nope', with args beginning with: 'a' 'b'"),
            ("get", "ERR wrong number of arguments for 'get' command"),
            ("get a b", "ERR wrong number of arguments for 'get' command"),
            ("MSET a b c", "ERR wrong number of arguments for 'mset' command"),
            ("set a b EX 10", SET_SYNTAX),
            ("set a b NX XX", SET_SYNTAX),
            ("incrby a x", NOT_INTEGER),
            ("decrby a -9223372036854775808", NOT_INTEGER),
            ("scan x", "ERR invalid cursor"),
            ("scan 7", UNKNOWN_CURSOR),
            ("scan 0 COUNT 0", NOT_INTEGER),
            ("scan 0 MATCH", SCAN_SYNTAX),
        ] {
            assert_eq!(error(line), expected, "{line}");
        }
        assert!(error(&format!("del {}", "k ".repeat(1025).trim())).starts_with("ERR the command is too large"));
        assert!(error(&format!("incr {}", "k".repeat(64 << 10))).starts_with("ERR the key or value is too large"));
        assert!(error(&format!("set k {}", "v".repeat(1 << 20))).starts_with("ERR the key or value is too large"));
        assert!(error("\n\r").starts_with("ERR unknown command '\\n\\r'"));
        assert!(matches!(parse("POST / HTTP/1.1"), RedisCommand::Http));
    }

    #[test]
    fn redis_bytes_are_stored_as_bytes_literals() {
        let RedisCommand::Write(WriteCommand { operations, .. }) = parse("SET k 5") else { panic!() };
        let literal = |text| Literal::parse(text).unwrap();
        assert_eq!(
            operations[..],
            [Operation::Put { key: Key::from(&literal("b'k'")), value: Value::from(&literal("b'5'")) }]
        );
        for (stored, expected) in [("b'5'", "$1\r\n5\r\n"), ("'é'", "$2\r\né\r\n"), ("-12", "$3\r\n-12\r\n")] {
            assert_eq!(reply("get k", &[value(stored)]), expected);
        }
        assert_eq!(reply("get k", &[QueryReply::Value { value: None }]), "$-1\r\n");
        assert!(reply("get k", &[value("[1]")]).starts_with("-WRONGTYPE "));
        assert_eq!(reply("mget k l", &[value("[1]"), value("1")]), "*2\r\n$-1\r\n$1\r\n1\r\n");
    }

    #[test]
    fn p6_a_huge_int_is_not_printed() {
        assert!(reply("get k", &[value(&"9".repeat(148))]).starts_with("$148\r\n999"));
        assert!(reply("get k", &[value(&"9".repeat(4300))]).starts_with("-WRONGTYPE "));
    }

    #[test]
    fn p4_a_page_ends_early_if_the_comparisons_take_long() {
        let mut cursors = ScanCursors::new(0);
        let RedisCommand::Read(read) = parse(&format!("scan 0 match *[{}]", "b".repeat(250))) else { panic!() };
        let key = |last: u8| Key::of_bytes(&[&[b'a'; 60_000][..], &[last]].concat());
        let pairs = (0..16).map(|last| Pair { key: key(last), value: Value(Bytes::new()) }).collect();
        let mut out = ReplyBuffer::default();
        read.reply(&[QueryReply::Page { pairs, more: false }], &mut cursors, &mut out);
        assert_eq!(std::str::from_utf8(out.unwritten()).unwrap(), "*2\r\n$1\r\n1\r\n*0\r\n");
        assert_eq!(cursors.get(1), Some(key(0).canonical));
    }

    #[test]
    fn a_scan_continues_after_the_last_key_of_a_page() {
        let mut cursors = ScanCursors::new(0);
        let RedisCommand::Read(read) = parse("scan 0 match a[xy]* count 2") else { panic!() };
        let Some(Query::Scan { prefix, after: None, limit: 2 }) = read.queries.first() else { panic!("{read:?}") };
        assert_eq!(prefix.as_deref(), Some(&b"\x21a"[..]));
        let pair = |key: &'static str| Pair { key: Key::of_bytes(key.as_bytes()), value: Value(Bytes::new()) };
        let mut out = ReplyBuffer::default();
        let page = QueryReply::Page { pairs: vec![pair("ax"), pair("az")], more: true };
        read.reply(&[page], &mut cursors, &mut out);
        assert_eq!(std::str::from_utf8(out.unwritten()).unwrap(), "*2\r\n$1\r\n1\r\n*1\r\n$2\r\nax\r\n");
        let next = RedisCommand::parse(&[b"scan", b"1"], &cursors);
        let RedisCommand::Read(next) = next else { panic!() };
        let Some(Query::Scan { after: Some(after), .. }) = next.queries.first() else { panic!("{next:?}") };
        assert_eq!(&after[..], b"\x21az");
    }
}
