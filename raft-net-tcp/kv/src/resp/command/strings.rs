//! Translates the Redis commands that read or change values, such as `GET`, `SET` and `INCR`.
//!
//! `command_table.rs` calls the function for a command once it has checked the number of words. Word 0 is the name of
//! the command, and word 1 usually the key. Each function returns the queries or the operations for the store, and the
//! form of the reply. The operations of one command are applied atomically.

use bytes::Bytes;
use raft_kv::store::{Comparison, Condition, Edit, Expiry, Field, Key, KvQuery, Operation, Value};

use super::expiry::{TimeFormat, change_expiry, replace_expiry};
use super::keys::written;
use super::read::{ReadReplyForm, read};
use super::write::{WriteReplyForm, only_if, write};
use super::{Call, SYNTAX, Translation, canonical, integer, option};

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct SetOptions<'a> {
    /// Whether the key must exist (`XX`), or must be missing (`NX`).
    exists: Option<bool>,
    /// `GET`: the reply is the previous value.
    returns_old: bool,
    /// The option for the expiry with its argument, which is not parsed yet. It is empty if the option has none.
    expiry: Option<(ExpiryOption, &'a [u8])>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryOption {
    /// `KEEPTTL`.
    Keep,
    /// `PERSIST`.
    Persist,
    /// `EX`, `PX`, `EXAT` or `PXAT`.
    Time(TimeFormat),
}

pub(in crate::resp) fn get(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Value, [value_of(call.word(1))])
}

pub(in crate::resp) fn mget(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Values, call.words_from(1).iter().copied().map(value_of))
}

pub(in crate::resp) fn strlen(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Length, [value_of(call.word(1))])
}

/// `GETRANGE key first last`.
pub(in crate::resp) fn getrange(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Part(integer(call.word(2))?, integer(call.word(3))?), [value_of(call.word(1))])
}

/// `SET key value [NX | XX] [GET] [EX time | PX time | EXAT date | PXAT date | KEEPTTL]`.
pub(in crate::resp) fn set(call: &Call<'_>) -> Translation {
    let name = call.word(1);
    let value = call.word(2);
    if call.words_from(3).is_empty() {
        return write(WriteReplyForm::Ok, [put(name, value)]);
    }

    let options = SetOptions::parse(call.words_from(3), true)?;
    // Without an option for the expiry, `SET` removes the one that the key had.
    let put = put_until(name, value, options.expiry(call)?.unwrap_or(Expiry::Never));
    let operations = match options.exists {
        None => vec![put],
        Some(exists) => only_if([Condition::exists(canonical(name), exists)], [put]),
    };
    if options.returns_old {
        return with_old_value(name, operations);
    }
    write(if options.exists.is_some() { WriteReplyForm::OkOrNull } else { WriteReplyForm::Ok }, operations)
}

/// `SETEX key time value`, and `PSETEX`.
pub(in crate::resp) fn setex(call: &Call<'_>, format: TimeFormat) -> Translation {
    // As in Redis, the time must be at least 1.
    write(WriteReplyForm::Ok, [put_until(call.word(1), call.word(3), format.parse(call, call.word(2), 1)?)])
}

pub(in crate::resp) fn getset(call: &Call<'_>) -> Translation {
    with_old_value(call.word(1), vec![put(call.word(1), call.word(2))])
}

pub(in crate::resp) fn getdel(call: &Call<'_>) -> Translation {
    with_old_value(call.word(1), vec![Operation::Delete { key: Key::of_bytes(call.word(1)) }])
}

/// `GETEX key [EX time | PX time | EXAT date | PXAT date | PERSIST]`: returns the value, and changes its expiry.
pub(in crate::resp) fn getex(call: &Call<'_>) -> Translation {
    let name = call.word(1);
    let exists = vec![Condition::exists(canonical(name), true)];
    let operations = match SetOptions::parse(call.words_from(2), false)?.expiry(call) {
        Ok(None) => return get(call),
        // A key that has no expiry is not written, so a `WATCH` of it is not disturbed.
        Ok(Some(Expiry::Never)) => replace_expiry(name, exists, Expiry::Never),
        Ok(Some(expiry)) => change_expiry(name, exists, expiry),
        // Redis reports an invalid time only if the key exists, so that must be read first.
        Err(error) => return read(ReadReplyForm::ErrorOrNull(error), [written(name)]),
    };
    with_old_value(name, operations)
}

pub(in crate::resp) fn mset(call: &Call<'_>) -> Translation {
    write(WriteReplyForm::Ok, pairs(call)?.iter().map(|[name, value]| put(name, value)))
}

/// `MSETNX key value ...`, and `SETNX`: sets all keys, but only if none of them exists.
pub(in crate::resp) fn msetnx(call: &Call<'_>) -> Translation {
    let pairs = pairs(call)?;
    let are_missing = pairs.iter().map(|[name, _]| Condition::exists(canonical(name), false));
    write(WriteReplyForm::Flag, only_if(are_missing, pairs.iter().map(|[name, value]| put(name, value))))
}

/// `CAS key expected new`, a compare-and-swap that Redis does not have.
pub(in crate::resp) fn cas(call: &Call<'_>) -> Translation {
    let expected = Value::of_bytes(call.word(2));
    let new = Value::of_bytes(call.word(3));
    write(WriteReplyForm::Swap, [Operation::CompareAndSwap { key: Key::of_bytes(call.word(1)), expected, new }])
}

/// Adds to the integer in a key, for `INCR`, `DECR`, `INCRBY` and `DECRBY`.
pub(in crate::resp) fn add(call: &Call<'_>, amount: i64) -> Translation {
    write(WriteReplyForm::Number, [Operation::Add { key: Key::of_bytes(call.word(1)), amount }])
}

pub(in crate::resp) fn incrby(call: &Call<'_>) -> Translation {
    add(call, integer(call.word(2))?)
}

pub(in crate::resp) fn decrby(call: &Call<'_>) -> Translation {
    add(call, integer(call.word(2))?.checked_neg().ok_or("ERR decrement would overflow")?)
}

/// `INCRBYFLOAT key amount`. The outcome of an edit is only the new length, so a read fetches the sum.
pub(in crate::resp) fn incrbyfloat(call: &Call<'_>) -> Translation {
    let add = edit(call, Edit::AddFloat(Bytes::copy_from_slice(call.word(2))));
    write(WriteReplyForm::NewValue, [add, read_value(call.word(1))])
}

pub(in crate::resp) fn append(call: &Call<'_>) -> Translation {
    write(WriteReplyForm::Number, [edit(call, Edit::Append(Bytes::copy_from_slice(call.word(2))))])
}

/// `SETRANGE key offset bytes`.
pub(in crate::resp) fn setrange(call: &Call<'_>) -> Translation {
    let offset = u64::try_from(integer(call.word(2))?).map_err(|_| "ERR offset is out of range")?;
    // Without bytes, Redis neither creates nor pads the value, and only returns its length.
    if call.word(3).is_empty() {
        return strlen(call);
    }
    let bytes = Bytes::copy_from_slice(call.word(3));
    write(WriteReplyForm::Number, [edit(call, Edit::Overwrite { offset, bytes })])
}

impl<'a> SetOptions<'a> {
    /// Parses the options of `SET`, or those of `GETEX` if `is_set` is false. An option may be repeated, and then its
    /// last time counts. Options that exclude each other are an error.
    fn parse(mut words: &[&'a [u8]], is_set: bool) -> Result<Self, &'static str> {
        let mut options = Self::default();
        while let Some(word) = words.split_off_first() {
            let expiry = match (&option(word)[..], is_set) {
                (name @ (b"nx" | b"xx"), true) => {
                    let must_exist = name == b"xx";
                    if options.exists.is_some_and(|before| before != must_exist) {
                        return Err(SYNTAX);
                    }
                    options.exists = Some(must_exist);
                    continue;
                }
                (b"get", true) => {
                    options.returns_old = true;
                    continue;
                }
                (b"keepttl", true) => ExpiryOption::Keep,
                (b"persist", false) => ExpiryOption::Persist,
                (b"ex", _) => ExpiryOption::Time(TimeFormat::Seconds),
                (b"px", _) => ExpiryOption::Time(TimeFormat::Millis),
                (b"exat", _) => ExpiryOption::Time(TimeFormat::UnixSeconds),
                (b"pxat", _) => ExpiryOption::Time(TimeFormat::UnixMillis),
                _ => return Err(SYNTAX),
            };

            let has_conflict = options.expiry.is_some_and(|(before, _)| before != expiry);
            if has_conflict {
                return Err(SYNTAX);
            }
            let has_time = matches!(expiry, ExpiryOption::Time(_));
            let time: &'a [u8] = if has_time { words.split_off_first().copied().ok_or(SYNTAX)? } else { &[] };
            options.expiry = Some((expiry, time));
        }
        Ok(options)
    }

    /// Returns the expiry that the options ask for, if any. The time is parsed only here, because Redis reports a
    /// syntax error in any option before an invalid time.
    fn expiry(&self, call: &Call<'_>) -> Result<Option<Expiry>, super::ErrorText> {
        let parse = |(option, time)| match option {
            ExpiryOption::Keep => Ok(Expiry::Keep),
            ExpiryOption::Persist => Ok(Expiry::Never),
            // As in Redis, the time must be at least 1.
            ExpiryOption::Time(format) => format.parse(call, time, 1),
        };
        self.expiry.map(parse).transpose()
    }
}

/// Returns the arguments as pairs of a key and a value.
fn pairs<'a>(call: &Call<'a>) -> Result<&'a [[&'a [u8]; 2]], String> {
    let (pairs, rest) = call.words_from(1).as_chunks();
    if rest.is_empty() { Ok(pairs) } else { Err(call.spec.length_error()) }
}

/// Returns a command that applies the operations, and replies with the value that the key had before. If that value
/// has no text, the reply is an error, so the operations are skipped (fault C9).
fn with_old_value(name: &[u8], operations: Vec<Operation>) -> Translation {
    // A value without a text is the only one that differs from the empty text, but is not greater. For a missing key
    // and for an empty text, the first check fails and skips only the second one, so the operations are applied. Nested
    // branches would need a copy of the operations for that case, which a large value has no room for.
    let key = canonical(name);
    let compared_with_empty = |comparison| Condition::new(&key, comparison, Field::Text(Bytes::new()));
    let if_not_empty =
        Operation::If { conditions: vec![compared_with_empty(Comparison::NotEqual)], then: 1, otherwise: 0 };
    let if_text = only_if([compared_with_empty(Comparison::Greater)], operations);
    write(WriteReplyForm::OldValue, [read_value(name), if_not_empty].into_iter().chain(if_text))
}

pub(super) fn value_of(name: &[u8]) -> KvQuery {
    KvQuery::Get { key: canonical(name) }
}

fn read_value(name: &[u8]) -> Operation {
    Operation::read(value_of(name))
}

fn put(name: &[u8], value: &[u8]) -> Operation {
    Operation::put(Key::of_bytes(name), Value::of_bytes(value))
}

fn put_until(name: &[u8], value: &[u8], expiry: Expiry) -> Operation {
    Operation::Write { key: Key::of_bytes(name), value: Some(Value::of_bytes(value)), expiry }
}

fn edit(call: &Call<'_>, edit: Edit) -> Operation {
    Operation::Edit { key: Key::of_bytes(call.word(1)), edit }
}
