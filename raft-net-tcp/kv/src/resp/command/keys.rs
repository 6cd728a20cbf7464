//! Translates the Redis commands about keys, whatever their values are: those that delete, rename or copy keys, and
//! those that list them.
//!
//! `command_table.rs` calls the function for a command, which returns the queries or the operations for the store. Word
//! 0 of a call is the name of the command. The functions `reply_with_*` run after the read, and form the replies of
//! `KEYS`, `SCAN` and `RANDOMKEY`.
//!
//! The store keeps its keys in order, and has no patterns. So a listing reads the range of keys that begin with the
//! literal start of its pattern, and this file filters the result.

use bytes::Bytes;
use raft_kv::store::{Condition, Key, KeyRange, KeyRecord, KvQuery, Operation, PAGE_ITEMS_MAX, RangePage, RangeQuery};
use rand::seq::IndexedRandom as _;

use super::read::{ReadReplyForm, read};
use super::write::{WriteReplyForm, only_if, write};
use super::{Call, RedisCommand, SYNTAX, Translation, canonical, check_database, integer, key_name, option};
use crate::resp::cursors::ScanCursors;
use crate::resp::glob::{self, Glob, PATTERN_BYTES_MAX};
use crate::resp::reply_buffer::ReplyBuffer;
use crate::resp::transaction::TransactionCommand;

pub(in crate::resp) fn del(call: &Call<'_>) -> Translation {
    write(WriteReplyForm::Count, call.words_from(1).iter().map(|name| Operation::Delete { key: Key::of_bytes(name) }))
}

pub(in crate::resp) fn exists(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Count, call.words_from(1).iter().copied().map(written))
}

pub(in crate::resp) fn type_of(call: &Call<'_>) -> Translation {
    read(ReadReplyForm::Type, [written(call.word(1))])
}

pub(in crate::resp) fn watch(call: &Call<'_>) -> Translation {
    Ok(RedisCommand::Transaction(TransactionCommand::Watch(call.words_from(1).iter().copied().map(written).collect())))
}

/// `RENAME source target`, or `RENAMENX` if it may not replace the target.
pub(in crate::resp) fn rename(call: &Call<'_>, may_replace: bool) -> Translation {
    let source = Key::of_bytes(call.word(1));
    let target = Key::of_bytes(call.word(2));
    let has_source = Condition::exists(&source.canonical, true);
    let lacks_target = Condition::exists(&target.canonical, false);
    // Copying a key onto itself and deleting it would lose it. The conditions still decide the reply.
    let operations = if source == target {
        Vec::new()
    } else {
        vec![Operation::Copy { key: target, source: source.canonical.clone() }, Operation::Delete { key: source }]
    };
    if may_replace {
        return write(WriteReplyForm::Rename, only_if([has_source], operations));
    }
    write(WriteReplyForm::RenameIfMissing, only_if([has_source], only_if([lacks_target], operations)))
}

/// `COPY source target [DB 0] [REPLACE]`.
pub(in crate::resp) fn copy(call: &Call<'_>) -> Translation {
    let mut options = call.words_from(3);
    let mut may_replace = false;
    while let Some(word) = options.split_off_first() {
        match &option(word)[..] {
            b"replace" => may_replace = true,
            b"db" => check_database(options.split_off_first().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX.into()),
        }
    }

    let source = canonical(call.word(1));
    let key = Key::of_bytes(call.word(2));
    if source == key.canonical {
        return Err(SAME_OBJECT.into());
    }
    let lacks_target = if may_replace { None } else { Some(Condition::exists(&key.canonical, false)) };
    let conditions = lacks_target.into_iter().chain([Condition::exists(&source, true)]);
    write(WriteReplyForm::Flag, only_if(conditions, [Operation::Copy { key, source }]))
}

/// `MOVE key database`. Always fails, because there is only one database.
pub(in crate::resp) fn move_to(call: &Call<'_>) -> Translation {
    Err(check_database(call.word(2)).err().unwrap_or(SAME_OBJECT).into())
}

/// `DBSIZE`. The status has the number of keys. The range returns none, but makes the store check the permission to
/// read all.
pub(in crate::resp) fn dbsize(_: &Call<'_>) -> Translation {
    read(ReadReplyForm::Size, [names_in(all(), 0), KvQuery::Status])
}

/// `FLUSHDB` and `FLUSHALL`. `SYNC` and `ASYNC` are accepted, and make no difference.
pub(in crate::resp) fn flush(call: &Call<'_>) -> Translation {
    match call.words_from(1) {
        [] => {}
        [mode] if matches!(&option(mode)[..], b"sync" | b"async") => {}
        _ => return Err(SYNTAX.into()),
    }
    write(WriteReplyForm::Flush, [Operation::DeleteRange { keys: all() }])
}

/// `KEYS pattern`. The query returns the first slice of the range, and `connection/pipelines.rs` reads the others.
pub(in crate::resp) fn keys(call: &Call<'_>) -> Translation {
    let pattern = pattern(call.word(1))?;
    let query = names_in(KeyRange::prefix(canonical(glob::prefix(&pattern))), u64::MAX);
    read(ReadReplyForm::Keys(pattern), [query])
}

/// Appends the reply to a `KEYS` in a transaction. It cannot read further slices, so all keys must be in the first one.
pub(super) fn reply_with_all(page: &RangePage, pattern: &[u8], out: &mut ReplyBuffer) {
    if page.next_slice.is_some() {
        return out.error("ERR too many keys for a transaction: send KEYS outside of MULTI");
    }
    reply_with_matches(page.records.iter().map(|record| &record.key), Some(pattern), out);
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`: reads the next page of keys. The cursor 0 begins a scan.
/// Any other stands for the last key of the previous page (`cursors.rs`).
pub(in crate::resp) fn scan(call: &Call<'_>) -> Translation {
    let cursor = str::from_utf8(call.word(1)).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    let cursor = cursor.ok_or("ERR invalid cursor")?;

    let mut matching = None;
    let mut limit = SCAN_COUNT;
    let mut has_strings = true;
    for words in call.words_from(2).chunks(2) {
        let [name, value] = words else { return Err(SYNTAX.into()) };
        match &option(name)[..] {
            b"match" => matching = Some(pattern(value)?),
            b"count" => match integer(value)? {
                ..1 => return Err(SYNTAX.into()),
                count => limit = count.unsigned_abs().min(PAGE_ITEMS_MAX.into()),
            },
            // All values are strings, so a scan for another type finds nothing.
            b"type" => has_strings = value.eq_ignore_ascii_case(b"string"),
            _ => return Err(SYNTAX.into()),
        }
    }

    let mut keys = KeyRange::prefix(canonical(matching.as_deref().map(glob::prefix).unwrap_or_default()));
    if cursor != 0 {
        keys = keys.after(call.cursors.get(cursor).ok_or(UNKNOWN_CURSOR)?);
    }
    read(ReadReplyForm::Page { pattern: matching, has_strings }, [names_in(keys, limit)])
}

/// Appends the reply to `SCAN`: the next cursor, and the keys that match. `more` tells whether the store has keys after
/// `records`.
pub(super) fn reply_with_page(
    records: &[KeyRecord],
    more: bool,
    pattern: Option<&[u8]>,
    cursors: &ScanCursors,
    out: &mut ReplyBuffer,
) {
    // Matching many long keys would delay other clients, so the page may end early. It covers at least one key, so that
    // the scan advances.
    let mut count = 0_usize;
    let mut bytes = 0_usize;
    for record in records {
        if pattern.is_some() && bytes >= MATCHED_BYTES_MAX {
            break;
        }
        count += 1;
        bytes = bytes.saturating_add(record.key.canonical.as_raw().len());
    }
    let page = records.get(..count).unwrap_or_default();

    // The cursor 0 tells the client that the scan is complete.
    let continues = more || page.len() < records.len();
    let cursor = match page.last() {
        Some(last) if continues => cursors.insert(last.key.canonical.clone()),
        _ => 0,
    };
    out.array(2);
    out.bulk(cursor.to_string().as_bytes());
    reply_with_matches(page.iter().map(|record| &record.key), pattern, out);
}

/// `RANDOMKEY`. The store cannot find the n-th key. So each call picks one of the keys that follow the previous pick,
/// or the first key if none follows.
pub(in crate::resp) fn randomkey(call: &Call<'_>) -> Translation {
    let following = call.cursors.after_random_key().map_or_else(all, |start| KeyRange { start, ..all() });
    read(ReadReplyForm::RandomKey, [names_in(all(), 1), names_in(following, RANDOM_CHOICES)])
}

/// Appends the reply to `RANDOMKEY`, and remembers the pick. `first` has the first key of the store, and `next` those
/// after the previous pick.
pub(super) fn reply_with_random(first: &RangePage, next: &RangePage, cursors: &ScanCursors, out: &mut ReplyBuffer) {
    let key = next.records.choose(&mut rand::rng()).or(first.records.first()).map(|record| &record.key.canonical);
    cursors.set_after_random_key(key.and_then(|key| KeyRange::key(key).end));
    out.bulk_or_null(key.map(key_name));
}

/// Returns the range of all keys that Redis clients can name: those of type bytes.
pub(in crate::resp) fn all() -> KeyRange {
    KeyRange::prefix(canonical(b""))
}

/// Returns a query for the first `limit` keys of a range, with their metadata but without their values.
pub(in crate::resp) fn names_in(keys: KeyRange, limit: u64) -> KvQuery {
    let mut query = RangeQuery::new(keys);
    query.keys_only = true;
    query.limit = limit;
    KvQuery::Range(query.into())
}

/// Returns a query for the last write of a key. It also shows whether the key exists, without copying its value.
pub(super) fn written(name: &[u8]) -> KvQuery {
    KvQuery::Written { key: canonical(name) }
}

/// Copies a pattern, unless it is too long for a [`Glob`].
fn pattern(word: &[u8]) -> Result<Bytes, &'static str> {
    if word.len() > PATTERN_BYTES_MAX {
        return Err("ERR the pattern is too long: at most 256 bytes");
    }
    Ok(Bytes::copy_from_slice(word))
}

/// Appends an array of the names that match the pattern, or of all names if there is none.
fn reply_with_matches<'a>(keys: impl Iterator<Item = &'a Key>, pattern: Option<&[u8]>, out: &mut ReplyBuffer) {
    let glob = pattern.map(Glob::new);
    let names = keys.map(|key| key_name(&key.canonical));
    let names: Vec<&[u8]> = names.filter(|name| glob.as_ref().is_none_or(|glob| glob.matches(name))).collect();
    out.array(names.len());
    names.into_iter().for_each(|name| out.bulk(name));
}

/// The size of a page without `COUNT`, as in Redis.
const SCAN_COUNT: u64 = 10;

/// The number of keys among which `RANDOMKEY` picks. More would be less predictable, but each call reads them all.
const RANDOM_CHOICES: u64 = 16;

/// A page of `SCAN` ends once keys of this total size were compared with its pattern. The time of a comparison depends
/// only on the length of the key, and these bytes take less than a millisecond.
const MATCHED_BYTES_MAX: usize = 48 << 10;

const SAME_OBJECT: &str = "ERR source and destination objects are the same";
const UNKNOWN_CURSOR: &str =
    "ERR unknown cursor: it has expired, or is from another server or before a restart: start again with 0";
