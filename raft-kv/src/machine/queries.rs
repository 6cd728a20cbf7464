//! Answers queries.

use std::ops::Bound;

use bytes::Bytes;
use serde::Serialize;

use super::budget::Budget;
use super::canonical_key::CanonicalKey;
use super::store::Store;
use super::stored::{Slot, StoredValue};
use super::{KvMachine, count};
use crate::codec;
use crate::command::{
    LeaseId, LeasePage, QUERIES_MAX, Query, QueryReply, SCAN_BYTES_MAX, SCAN_PAIRS_MAX, SingleQuery, SingleReply,
    StoreStatus,
};

impl KvMachine {
    /// Answers a query without encoding it, for the closure of `Raft::read` or `Raft::watch`.
    #[must_use]
    pub fn read(&self, query: SingleQuery) -> SingleReply {
        let Ok(reply) = self.store.answer(query, count(self.sessions.count()), &mut Budget::of_query());
        reply
    }

    /// Returns an encoded [`QueryReply`].
    pub(super) fn answer(&self, query: Query) -> Vec<u8> {
        let reply = self.store.answer(query, count(self.sessions.count()), &mut Budget::of_query());
        reply.map_or_else(|queries| self.answer_several(queries), |reply: QueryReply| reply.encode())
    }

    #[inline]
    pub(super) fn answer_get(&self, key: &[u8]) -> BorrowedReply<'_> {
        BorrowedReply::Value { value: self.value(key).map(serde_bytes::Bytes::new) }
    }

    fn answer_several(&self, queries: Vec<SingleQuery>) -> Vec<u8> {
        if queries.len() > QUERIES_MAX {
            return QueryReply::Malformed { what: "too many queries: the limit is 1024".into() }.encode();
        }
        let (mut replies, mut bytes, mut pairs) = (Vec::with_capacity(queries.len()), 0_usize, 0_usize);
        let mut budget = Budget::of_query();
        for query in queries {
            let Ok(reply) = match query {
                Query::Get { key } => Ok(self.answer_get(&key)),
                // Many small pairs take far longer than one large value (fault P6).
                Query::Scan { .. } if count(pairs) >= SCAN_PAIRS_MAX.into() => break,
                Query::Range(_) | Query::Events { .. } | Query::Lease { .. } | Query::Leases { .. }
                    if budget.is_exceeded() =>
                {
                    break;
                }
                query => self.store.answer(query, count(self.sessions.count()), &mut budget).map(BorrowedReply::Other),
            };
            if bytes > 0 && reply.bytes() > 0 && bytes.saturating_add(reply.bytes()) > SCAN_BYTES_MAX {
                break;
            }
            bytes = bytes.saturating_add(reply.bytes());
            if let BorrowedReply::Other(QueryReply::Page { pairs: page, .. }) = &reply {
                pairs = pairs.saturating_add(page.len());
            }
            replies.push(reply);
        }
        codec::encode(&QueryReply::Several { replies })
    }
}

impl Store {
    /// Returns the list of a [`Query::Several`] as the error, for the caller to answer.
    pub(super) fn answer<List, Replies>(
        &self,
        query: Query<List>,
        sessions: u64,
        budget: &mut Budget,
    ) -> Result<QueryReply<Replies>, List> {
        Ok(match query {
            Query::Get { key } => QueryReply::Value { value: self.get(&key).map(StoredValue::owned_value) },
            Query::Scan { prefix, after, limit } => self.scan(&prefix.unwrap_or_default(), after.as_deref(), limit),
            Query::Written { key } => {
                let stored = self.get(&key);
                let checksum = stored.map_or(0, StoredValue::checksum);
                QueryReply::Written { height: stored.map(|stored| stored.written.0), checksum }
            }
            Query::Size => QueryReply::Size { keys: count(self.pairs.len()), sessions },
            Query::Several { queries } => return Err(queries),
            Query::Range(range) => {
                self.range(&range, budget).map_or_else(QueryReply::Failed, |page| QueryReply::Range(page.into()))
            }
            Query::Events { keys, from, skip, detail } => {
                let page = self.events(&keys, (from, skip), detail, budget);
                page.map_or_else(QueryReply::Failed, |page| QueryReply::Events(page.into()))
            }
            Query::Lease { id, keys_from } => {
                QueryReply::Lease(self.lease_page(id, keys_from.as_deref(), budget).into())
            }
            Query::Leases { after } => {
                let leases = self.timers.leases_after(Bound::Excluded(after)).zip(0..SCAN_PAIRS_MAX);
                QueryReply::Leases(leases.map(|(lease, _)| lease).inspect(|_| budget.reply_with(0)).collect())
            }
            Query::Status => QueryReply::Status(self.status().into()),
        })
    }

    pub(super) fn status(&self) -> StoreStatus {
        StoreStatus {
            revision: self.revision(),
            compact_revision: self.revisions.compacted,
            history_bytes: count(self.history.bytes()),
            history_bytes_max: self.revisions.history_bytes_max,
            now: self.time.now,
            unix: self.time.unix,
            next_deadline: self.timers.next_deadline(),
        }
    }

    fn lease_page(&self, id: LeaseId, keys_from: Option<&[u8]>, budget: &mut Budget) -> LeasePage {
        let mut page = LeasePage { lease: self.timers.lease(id), keys: Vec::new(), more: false };
        let Some((attached, first)) = self.timers.keys_of(id).zip(keys_from) else { return page };
        for canonical in attached.range::<[u8], _>((Bound::Included(first), Bound::Unbounded)) {
            page.more = budget.is_exceeded();
            if page.more {
                break;
            }
            budget.reply_with(canonical.len());
            page.keys.push(Bytes::copy_from_slice(canonical));
        }
        page
    }

    pub(super) fn scan<List>(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> QueryReply<List> {
        let (pairs, more) = self.page(prefix, after, limit);
        QueryReply::Page { pairs: pairs.into_iter().map(|(canonical, stored)| stored.pair(canonical)).collect(), more }
    }

    /// The pairs of a scan, and whether more follow.
    fn page(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> (Vec<(&CanonicalKey, &StoredValue)>, bool) {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let pairs_max = usize::try_from(limit.clamp(1, SCAN_PAIRS_MAX)).unwrap_or(usize::MAX);
        let (mut pairs, mut bytes) = (Vec::new(), 0_usize);
        for (canonical, Slot { stored, .. }) in
            self.pairs.range(start).take_while(|(canonical, _)| canonical.starts_with(prefix))
        {
            bytes = bytes.saturating_add(stored.pair_bytes(canonical));
            if !pairs.is_empty() && (pairs.len() >= pairs_max || bytes > SCAN_BYTES_MAX) {
                return (pairs, true);
            }
            pairs.push((canonical, &**stored));
        }
        (pairs, false)
    }
}

/// Has the encoding of a [`SingleReply`], whose first variant is `Value`, but does not copy the value.
#[derive(Serialize)]
pub(super) enum BorrowedReply<'a> {
    Value {
        value: Option<&'a serde_bytes::Bytes>,
    },
    #[serde(untagged)]
    Other(SingleReply),
}

impl BorrowedReply<'_> {
    fn bytes(&self) -> usize {
        match self {
            Self::Value { value } => value.map_or(0, |value| value.len()),
            Self::Other(reply) => reply.bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Value;

    #[test]
    fn a_borrowed_value_is_encoded_like_an_owned_one() {
        for value in [None, Some(Value(Vec::new().into())), Some(Value(vec![7; 300].into()))] {
            let borrowed = BorrowedReply::Value { value: value.as_ref().map(|value| value.as_ref().into()) };
            assert_eq!(codec::encode(&borrowed), QueryReply::Value { value }.encode());
        }
    }
}
