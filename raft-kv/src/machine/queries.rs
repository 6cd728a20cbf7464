//! Answers queries: the reads of the store, which do not enter the log.
//!
//! A request is a list of queries, which all see the same state. It arrives decoded (`read`) or encoded
//! (`query_at`). A get is one lookup in the pairs; `ranges.rs` answers the queries for ranges and events.
//! Transactions use `Store::answer` for their reads too.
//!
//! Other requests wait while a query runs, so a `WorkLimit` bounds the work of each request. A request that reaches a
//! limit gets only its first replies, and the client sends the remaining queries again.

use std::borrow::Borrow;
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::store::Store;
use super::stored::StoredValue;
use super::work_limit::WorkLimit;
use super::{KvMachine, count};
use crate::command::{
    CanonicalKey, EventPage, InlineList, KvQuery, LeaseId, LeasePage, PAGE_ITEMS_MAX, QUERIES_MAX, QueryReply,
    READ_BYTES_MAX, StoreError, StoreStatus, Value,
};
use crate::users::{Caller, UserQuery};
use crate::watch::{EventQuery, EventSource, GapProof, ProofOutcome};
use raft_typed::codec;

impl KvMachine {
    /// Answers queries from one state without encoding them, for the closure of `Raft::read` or `Raft::watch`. It does
    /// not check permissions.
    ///
    /// Returns the first replies, and at least one: up to [`READ_BYTES_MAX`] of values, and about a millisecond of
    /// other work (fault P6). More than [`QUERIES_MAX`] queries get one [`QueryReply::Malformed`].
    #[must_use]
    pub fn read(&self, queries: &[impl Borrow<KvQuery>]) -> InlineList<QueryReply> {
        self.store.answer_all(queries, |value| QueryReply::Value {
            value: value.map(|value| Value(Bytes::copy_from_slice(value))),
        })
    }

    /// Answers an encoded request at the date `unix`, after checking the permissions of its caller. Also returns
    /// whether the response [may show an overdue key](Self::reads_overdue_key). Unlike [`read`](Self::read), it copies
    /// each value directly into the response.
    #[must_use]
    #[doc(hidden)]
    pub fn query_at(&self, mut request: &[u8], unix: Duration) -> (Bytes, bool) {
        let caller = Caller::take_prefix(&mut request);
        let Ok(queries) = &codec::decode::<InlineList<KvQuery>>(request) else {
            return (codec::encode(&malformed::<QueryReply>("not a query")).into(), false);
        };
        if let Err(denial) = self.check_queries(&caller, queries) {
            return (codec::encode(&InlineList::from(QueryReply::Failed(denial.into()))).into(), false);
        }

        let mut replies = self.store.answer_all(queries, |value| BorrowedReply::Value { value: value.map(Into::into) });
        for reply in &mut replies[..] {
            if let BorrowedReply::Other(QueryReply::Status(status)) = reply {
                status.advance_to(unix);
            }
        }
        (codec::encode(&replies).into(), self.reads_overdue_key(queries, unix))
    }
}

impl EventSource for KvMachine {
    fn revision(&self) -> u64 {
        self.store.revision()
    }

    fn events(&self, EventQuery { keys, from, detail }: &EventQuery) -> Result<EventPage, StoreError> {
        self.store.events(keys, (from.revision, from.skip), *detail, &mut WorkLimit::of_query())
    }

    fn prove(&self, proof: GapProof) -> ProofOutcome {
        self.store.prove(proof, &mut WorkLimit::of_query())
    }
}

impl Store {
    /// Answers the queries in order, until a limit is reached. `found` creates the reply to a [`KvQuery::Get`], so the
    /// caller decides whether the value is copied or borrowed.
    fn answer_all<'a, R: From<QueryReply>>(
        &'a self,
        queries: &[impl Borrow<KvQuery>],
        found: impl Fn(Option<&'a [u8]>) -> R,
    ) -> InlineList<R> {
        if queries.len() > QUERIES_MAX {
            return malformed("too many queries: the limit is 1024");
        }

        // A single get is the usual request. It needs no limits and no `Vec`.
        if let [single] = queries
            && let KvQuery::Get { key } = single.borrow()
        {
            return found(self.get(key.as_raw()).map(StoredValue::value)).into();
        }

        let mut replies = Vec::with_capacity(queries.len());
        let mut work_limit = WorkLimit::of_query();
        let mut value_bytes = 0_usize;
        for query in queries {
            let reply = match query.borrow() {
                KvQuery::Get { key } => {
                    let value = self.get(key.as_raw()).map(StoredValue::value);
                    let bytes = value.map_or(0, <[u8]>::len);

                    // The first value is returned even if it exceeds the limit. Otherwise it could never be read.
                    if value_bytes > 0 && bytes > READ_BYTES_MAX.saturating_sub(value_bytes) {
                        break;
                    }
                    value_bytes = value_bytes.saturating_add(bytes);
                    found(value)
                }

                // These queries can be costly, so none begins once the work limit is exceeded.
                KvQuery::Range(_)
                | KvQuery::Events { .. }
                | KvQuery::Lease { .. }
                | KvQuery::Leases { .. }
                | KvQuery::Users(_)
                    if work_limit.is_exceeded() =>
                {
                    break;
                }
                query => self.answer(query, &mut work_limit).into(),
            };
            replies.push(reply);
        }
        replies.into()
    }

    /// Answers one query. Ranges, events and the keys of a lease end early once the work limit is exceeded.
    pub(super) fn answer(&self, query: &KvQuery, work_limit: &mut WorkLimit) -> QueryReply {
        match query {
            KvQuery::Get { key } => QueryReply::Value { value: self.get(key.as_raw()).map(StoredValue::owned_value) },
            KvQuery::Written { key } => {
                let stored = self.get(key.as_raw());
                let checksum = stored.map_or(0, StoredValue::checksum);
                QueryReply::Written { height: stored.map(|stored| stored.contents().written.0), checksum }
            }
            KvQuery::Range(range) => {
                self.range(range, work_limit).map_or_else(QueryReply::Failed, |page| QueryReply::Range(page.into()))
            }
            KvQuery::Events { keys, from, skip, detail } => {
                let page = self.events(keys, (*from, *skip), *detail, work_limit);
                page.map_or_else(QueryReply::Failed, |page| QueryReply::Events(page.into()))
            }
            KvQuery::Lease { id, keys_from } => {
                QueryReply::Lease(self.lease_page(*id, keys_from.as_ref().map(CanonicalKey::as_raw), work_limit).into())
            }
            KvQuery::Leases { after } => {
                let leases: Vec<_> =
                    self.timers.leases_after(Bound::Excluded(*after)).take(PAGE_ITEMS_MAX as usize).collect();
                // A lease has no key or value, so it costs only the fixed work of an item.
                for _ in &leases {
                    work_limit.reply_with(0);
                }
                QueryReply::Leases(leases)
            }
            KvQuery::Status => QueryReply::Status(self.status().into()),
            KvQuery::Users(query) => {
                // The size of all users is an upper bound for the reply.
                work_limit.reply_with(if **query == UserQuery::Status { 0 } else { self.users.bytes() });
                self.users
                    .answer(query)
                    .map_or_else(|error| QueryReply::Failed(error.into()), |reply| QueryReply::Users(reply.into()))
            }
        }
    }

    pub(super) fn status(&self) -> StoreStatus {
        StoreStatus {
            revision: self.revision(),
            keys: count(self.pairs.len()),
            compact_revision: self.revisions.compacted,
            history_bytes: count(self.history.bytes()),
            history_bytes_max: self.retention.limits.bytes_beside(self.size()),
            revisions_lost_early: self.retention.lost_early,
            now: self.time.now,
            unix: self.time.unix,
            next_expiry: self.timers.next_date(),
        }
    }

    /// Returns a lease, and its keys from `keys_from` on, as far as the work limit allows.
    fn lease_page(&self, id: LeaseId, keys_from: Option<&[u8]>, work_limit: &mut WorkLimit) -> LeasePage {
        let mut page = LeasePage { lease: self.timers.lease(id), keys: Vec::new(), more: false };
        // The lease has no keys, or the query does not ask for them.
        let Some((attached, first)) = self.timers.keys_of(id).zip(keys_from) else { return page };
        for canonical in attached.range::<[u8], _>((Bound::Included(first), Bound::Unbounded)) {
            if work_limit.is_exceeded() {
                page.more = true;
                break;
            }
            work_limit.reply_with(canonical.len());
            page.keys.push(CanonicalKey::copy_from_raw(canonical));
        }
        page
    }
}

/// Has the encoding of a [`QueryReply`], whose first variant is `Value`, but does not copy the value.
#[derive(Serialize)]
enum BorrowedReply<'a> {
    Value {
        value: Option<&'a serde_bytes::Bytes>,
    },
    #[serde(untagged)]
    Other(QueryReply),
}

impl From<QueryReply> for BorrowedReply<'_> {
    fn from(reply: QueryReply) -> Self {
        Self::Other(reply)
    }
}

fn malformed<R: From<QueryReply>>(what: &'static str) -> InlineList<R> {
    R::from(QueryReply::Malformed { what: what.into() }).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_borrowed_value_is_encoded_like_an_owned_one() {
        for value in [None, Some(Value(Vec::new().into())), Some(Value(vec![7; 300].into()))] {
            let borrowed = BorrowedReply::Value { value: value.as_ref().map(|value| value.as_ref().into()) };
            assert_eq!(codec::encode(&borrowed), codec::encode(&QueryReply::Value { value }));
        }
    }
}
