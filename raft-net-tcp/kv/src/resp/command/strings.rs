//! Commands that read or change values.

use bytes::Bytes;
use raft_kv::store::{Condition, Edit, Expiry, Key, KvQuery, Operation, Value};

use super::expiry::{TimeFormat, change_expiry, has_expiry};
use super::keys::written;
use super::read::{ReadReplyForm, read};
use super::write::{WriteReplyForm, only_if, write};
use super::{Call, SYNTAX, Translation, canonical, integer, option};

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct SetOptions<'a> {
    /// `XX` or `NX`.
    exists: Option<bool>,
    returns_old: bool,
    /// With the time, if the option has one.
    expiry: Option<(ExpiryOption, &'a [u8])>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryOption {
    Keep,
    Persist,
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

pub(in crate::resp) fn getrange(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Part(integer(call.word(2))?, integer(call.word(3))?), [value_of(call.word(1))])
}

pub(in crate::resp) fn set(call: &Call<'_>) -> Translation {
    let name = call.word(1);
    let value = call.word(2);
    if call.words_from(3).is_empty() {
        return write(WriteReplyForm::Ok, [put(name, value)]);
    }
    let options = SetOptions::parse(call.words_from(3), true)?;
    let put = put_until(name, value, options.expiry(call)?.unwrap_or(Expiry::Never));
    let operations = match options.exists {
        None => vec![put],
        Some(exists) => only_if([Condition::exists(&canonical(name), exists)], [put]),
    };
    if options.returns_old {
        return with_old_value(name, operations);
    }
    write(if options.exists.is_some() { WriteReplyForm::OkOrNull } else { WriteReplyForm::Ok }, operations)
}

pub(in crate::resp) fn setex(call: &Call<'_>, format: TimeFormat) -> Translation {
    write(WriteReplyForm::Ok, [put_until(call.word(1), call.word(3), format.parse(call, call.word(2), 1)?)])
}

pub(in crate::resp) fn getset(call: &Call<'_>) -> Translation {
    with_old_value(call.word(1), vec![put(call.word(1), call.word(2))])
}

pub(in crate::resp) fn getdel(call: &Call<'_>) -> Translation {
    with_old_value(call.word(1), vec![Operation::Delete { key: Key::of_bytes(call.word(1)) }])
}

pub(in crate::resp) fn getex(call: &Call<'_>) -> Translation {
    let name = call.word(1);
    let key = canonical(call.word(1));
    let (condition, expiry) = match SetOptions::parse(call.words_from(2), false)?.expiry(call) {
        Ok(None) => return get(call),
        Ok(Some(Expiry::Never)) => (has_expiry(&key), Expiry::Never),
        Ok(Some(expiry)) => (Condition::exists(&key, true), expiry),
        Err(error) => return read(ReadReplyForm::ErrorOrNull(error), [written(name)]),
    };
    with_old_value(name, change_expiry(name, [condition], expiry))
}

pub(in crate::resp) fn mset(call: &Call<'_>) -> Translation {
    write(WriteReplyForm::Ok, pairs(call)?.iter().map(|[name, value]| put(name, value)))
}

pub(in crate::resp) fn msetnx(call: &Call<'_>) -> Translation {
    let pairs = pairs(call)?;
    let are_missing = pairs.iter().map(|[name, _]| Condition::exists(&canonical(name), false));
    write(WriteReplyForm::Flag, only_if(are_missing, pairs.iter().map(|[name, value]| put(name, value))))
}

pub(in crate::resp) fn cas(call: &Call<'_>) -> Translation {
    let expected = Value::of_bytes(call.word(2));
    let new = Value::of_bytes(call.word(3));
    write(WriteReplyForm::Swap, [Operation::CompareAndSwap { key: Key::of_bytes(call.word(1)), expected, new }])
}

pub(in crate::resp) fn add(call: &Call<'_>, amount: i64) -> Translation {
    write(WriteReplyForm::Number, [Operation::Add { key: Key::of_bytes(call.word(1)), amount }])
}

pub(in crate::resp) fn incrby(call: &Call<'_>) -> Translation {
    add(call, integer(call.word(2))?)
}

pub(in crate::resp) fn decrby(call: &Call<'_>) -> Translation {
    add(call, integer(call.word(2))?.checked_neg().ok_or("ERR decrement would overflow")?)
}

pub(in crate::resp) fn incrbyfloat(call: &Call<'_>) -> Translation {
    let add = edit(call, Edit::AddFloat(Bytes::copy_from_slice(call.word(2))));
    write(WriteReplyForm::NewValue, [add, read_value(call.word(1))])
}

pub(in crate::resp) fn append(call: &Call<'_>) -> Translation {
    write(WriteReplyForm::Number, [edit(call, Edit::Append(Bytes::copy_from_slice(call.word(2))))])
}

pub(in crate::resp) fn setrange(call: &Call<'_>) -> Translation {
    let offset = u64::try_from(integer(call.word(2))?).map_err(|_| "ERR offset is out of range")?;
    if call.word(3).is_empty() {
        return strlen(call);
    }
    let bytes = Bytes::copy_from_slice(call.word(3));
    write(WriteReplyForm::Number, [edit(call, Edit::Overwrite { offset, bytes })])
}

impl<'a> SetOptions<'a> {
    /// An option may be repeated, and then its last time counts.
    fn parse(mut words: &[&'a [u8]], is_set: bool) -> Result<Self, &'static str> {
        let mut options = Self::default();
        while let Some(word) = words.split_off_first() {
            let expiry = match (&option(word)[..], is_set) {
                (name @ (b"nx" | b"xx"), true) => {
                    choose(&mut options.exists, name == b"xx")?;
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
            choose(&mut options.expiry.map(|(before, _)| before), expiry)?;
            let has_time = matches!(expiry, ExpiryOption::Time(_));
            options.expiry = Some((expiry, if has_time { *words.split_off_first().ok_or(SYNTAX)? } else { &[] }));
        }
        Ok(options)
    }

    fn expiry(&self, call: &Call<'_>) -> Result<Option<Expiry>, super::ErrorText> {
        let parse = |(option, time)| match option {
            ExpiryOption::Keep => Ok(Expiry::Keep),
            ExpiryOption::Persist => Ok(Expiry::Never),
            ExpiryOption::Time(format) => format.parse(call, time, 1),
        };
        self.expiry.map(parse).transpose()
    }
}

/// Fails if another one of the alternatives was chosen before.
fn choose<T: Copy + PartialEq>(chosen: &mut Option<T>, alternative: T) -> Result<(), &'static str> {
    if *chosen.get_or_insert(alternative) == alternative { Ok(()) } else { Err(SYNTAX) }
}

fn pairs<'a>(call: &Call<'a>) -> Result<&'a [[&'a [u8]; 2]], String> {
    let (pairs, rest) = call.words_from(1).as_chunks();
    if rest.is_empty() { Ok(pairs) } else { Err(call.spec.length_error()) }
}

fn with_old_value(name: &[u8], operations: Vec<Operation>) -> Translation {
    write(WriteReplyForm::OldValue, std::iter::once(read_value(name)).chain(operations))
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
