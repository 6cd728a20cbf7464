//! Redis commands that only read, and their replies.
//!
//! A [`ReadCommand`] has two halves: the queries that the connection sends to the store, and the *form* that turns
//! their results into the Redis reply. Several commands need the same query, and differ only in the form: `GET` and
//! `STRLEN`, for example. The functions in `strings.rs`, `keys.rs`, `expiry.rs` and `lcs.rs` choose both.

use std::borrow::Cow;

use bytes::Bytes;
use raft_kv::store::{KvQuery, LeaseId, QUERIES_MAX, QueryReply, Value};

use super::expiry::TimeFormat;
use super::lcs::LcsOptions;
use super::{ErrorText, OneOrMore, RedisCommand, Translation, UNEXPECTED_REPLY, WRONG_TYPE, keys};
use crate::resp::cursors::ScanCursors;
use crate::resp::reply_buffer::ReplyBuffer;

/// A translated command that changes nothing.
#[derive(Debug)]
pub(in crate::resp) struct ReadCommand {
    pub(in crate::resp) queries: OneOrMore<KvQuery>,
    form: ReadReplyForm,
}

/// How the results of the queries become the reply.
#[derive(Debug)]
pub(super) enum ReadReplyForm {
    /// `GET`.
    Value,
    /// `MGET`.
    Values,
    /// `STRLEN`.
    Length,
    /// `GETRANGE`, with the first and the last position.
    Part(i64, i64),
    /// `LCS`.
    Lcs(LcsOptions),
    /// `EXISTS`, `TOUCH`.
    Count,
    /// `TYPE`.
    Type,
    /// `GETEX` with an invalid time, which Redis checks only if the key exists.
    ErrorOrNull(ErrorText),
    /// `TTL`, `PTTL`, `EXPIRETIME`, `PEXPIRETIME`.
    Expiry(TimeFormat),
    /// `DBSIZE`.
    Size,
    /// `SCAN`. It returns no keys if another type than strings was requested.
    Page { pattern: Option<Bytes>, has_strings: bool },
    /// `KEYS`, with its pattern.
    Keys(Bytes),
    /// `RANDOMKEY`.
    RandomKey,
}

/// Returns a command with these queries, or a refusal if there are too many.
pub(super) fn read(form: ReadReplyForm, queries: impl IntoIterator<Item = KvQuery>) -> Translation {
    let queries: OneOrMore<KvQuery> = queries.into_iter().collect();
    // Only `MGET` can be read in several parts (`connection/pipelines.rs`).
    if queries.len() > QUERIES_MAX && !matches!(form, ReadReplyForm::Values) {
        return Ok(RedisCommand::Refused("ERR too many keys: a read can have at most 1024, split it".into()));
    }
    Ok(RedisCommand::Read(ReadCommand { queries, form }))
}

impl ReadCommand {
    /// Returns the part of [`QUERIES_MAX`] that this command takes in a pipeline.
    pub(in crate::resp) fn weight(&self) -> usize {
        match self.form {
            // These commands are short, but their query may contain a stored key of 64 KiB, at which they continue.
            ReadReplyForm::Page { .. } | ReadReplyForm::RandomKey => QUERIES_MAX / 16,
            // It may read all keys, so it has a pipeline of its own.
            ReadReplyForm::Keys(_) => QUERIES_MAX,
            _ => self.queries.len(),
        }
    }

    /// Whether this command may share a transaction with the pipelined writes around it. That's limited to lookups of
    /// the keys that it names, because every server repeats them.
    pub(in crate::resp) const fn can_be_grouped(&self) -> bool {
        use ReadReplyForm::{Count, Expiry, Length, Part, Type, Value, Values};
        matches!(self.form, Value | Values | Length | Part(..) | Count | Type | Expiry(_))
    }

    /// Whether forming the reply can take a few milliseconds. The connection then yields, so that other tasks can run.
    pub(in crate::resp) const fn is_slow(&self) -> bool {
        use ReadReplyForm::{Keys, Lcs, Page};
        matches!(self.form, Page { pattern: Some(_), .. } | Keys(_) | Lcs(_))
    }

    pub(in crate::resp) const fn is_mget(&self) -> bool {
        matches!(self.form, ReadReplyForm::Values)
    }

    /// Returns the lease of the key, if this is `TTL` or a variant of it and the replies show that the key has one.
    pub(in crate::resp) fn lease_in(&self, replies: &[QueryReply]) -> Option<LeaseId> {
        let (ReadReplyForm::Expiry(_), [QueryReply::Range(page), _]) = (&self.form, replies) else { return None };
        page.records.first()?.meta.lifetime.lease()
    }

    /// Returns the pattern, if this is `KEYS`.
    pub(in crate::resp) const fn keys_pattern(&self) -> Option<&Bytes> {
        if let ReadReplyForm::Keys(pattern) = &self.form { Some(pattern) } else { None }
    }

    /// Appends the reply to this command. `replies` has the result of each of its queries.
    pub(in crate::resp) fn reply(&self, replies: &[QueryReply], cursors: &ScanCursors, out: &mut ReplyBuffer) {
        use QueryReply::{Range, Status, Written};
        use ReadReplyForm as Form;
        if let Some(what) = replies.iter().find_map(error_in) {
            return out.error(&format!("ERR {what}"));
        }

        let exists = |reply: &QueryReply| matches!(reply, Written { height: Some(_), .. });
        match (&self.form, replies) {
            (Form::Value, [reply]) => value_or_null(reply, out),
            (Form::Values, _) => {
                // As in Redis, a value of another type is null, and does not fail the whole `MGET`.
                out.array(replies.len());
                replies.iter().for_each(|reply| out.bulk_or_null(text(reply).ok().flatten().as_deref()));
            }
            (Form::Length, [reply]) => with_text(reply, out, |text, out| out.integer(text.len())),
            (Form::Part(first, last), [reply]) => {
                with_text(reply, out, |text, out| out.bulk(part(text, *first, *last)))
            }
            (Form::Lcs(options), [one, other]) => with_text(one, out, |one, out| {
                with_text(other, out, |other, out| options.reply(one, other, out));
            }),
            (Form::Count, _) => out.integer(replies.iter().filter(|reply| exists(reply)).count()),
            (Form::Type, [reply]) => out.simple(if exists(reply) { "string" } else { "none" }),
            (Form::ErrorOrNull(error), [reply]) if exists(reply) => out.error(error),
            (Form::ErrorOrNull(_), [_]) => out.null(),
            (Form::Expiry(format), [Range(page), Status(status)]) => {
                // Redis reports a missing key as -2.
                out.integer(page.records.first().map_or(-2, |record| format.show(record.meta.lifetime, status)));
            }
            // The range is only there for its permission check.
            (Form::Size, [Range(_), Status(status)]) => out.integer(status.keys),
            (Form::Page { pattern, has_strings }, [Range(page)]) => {
                let records = if *has_strings { &page.records[..] } else { &[] };
                let more = page.more || page.next_slice.is_some();
                keys::reply_with_page(records, more, pattern.as_deref(), cursors, out);
            }
            (Form::Keys(pattern), [Range(page)]) => keys::reply_with_all(page, pattern, out),
            (Form::RandomKey, [Range(first), Range(next)]) => keys::reply_with_random(first, next, cursors, out),
            _ => out.error(UNEXPECTED_REPLY),
        }
    }
}

/// Returns the reason if a query was not answered.
fn error_in(reply: &QueryReply) -> Option<&str> {
    if let QueryReply::Malformed { what } = reply { Some(what) } else { None }
}

/// Appends the value of a key, or null if the key is missing.
pub(super) fn value_or_null(reply: &QueryReply, out: &mut ReplyBuffer) {
    match text(reply) {
        Ok(text) => out.bulk_or_null(text.as_deref()),
        Err(error) => out.error(error),
    }
}

/// Calls `then` with the value of a key, or appends an error if it has the wrong type. A missing key counts as empty.
fn with_text(reply: &QueryReply, out: &mut ReplyBuffer, then: impl FnOnce(&[u8], &mut ReplyBuffer)) {
    match text(reply) {
        Ok(text) => then(text.as_deref().unwrap_or_default(), out),
        Err(error) => out.error(error),
    }
}

/// Returns a value as a Redis string, or `None` if the key is missing. Other clients can store values that have no such
/// form, such as lists.
fn text(reply: &QueryReply) -> Result<Option<Cow<'_, [u8]>>, &'static str> {
    let QueryReply::Value { value } = reply else { return Err(UNEXPECTED_REPLY) };
    value.as_ref().map(|value| Value::text(&value.0).ok_or(WRONG_TYPE)).transpose()
}

/// Returns the bytes from `first` to `last` inclusive, for `GETRANGE`. Negative positions count from the end.
fn part(text: &[u8], first: i64, last: i64) -> &[u8] {
    // Both positions may lie before the start. They would then both become 0, and select the first byte.
    if last < first && first < 0 {
        return &[];
    }
    let index = |position: i64| {
        let distance = usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX);
        if position < 0 { text.len().saturating_sub(distance) } else { distance }
    };
    text.get(index(first)..index(last).saturating_add(1).min(text.len())).unwrap_or_default()
}
