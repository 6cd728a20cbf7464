//! Queries that are not answered yet.
//!
//! A query first waits until the node confirms that it is linearizable, and then for the state machine.

use alloc::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::replica::request::{QUERY_COST, RequestId};
use crate::types::ReadId;
use crate::types::action::ReadKind;

#[derive(Debug, Default)]
pub(super) struct Queries {
    unconfirmed: BTreeMap<ReadId, (RequestId, Bytes)>,
    /// Oldest first.
    confirmed: VecDeque<ConfirmedQuery>,
    /// Cost of all queries, with those of a running task.
    bytes: usize,
    last_read: ReadId,
}

#[derive(Debug)]
pub(super) struct ConfirmedQuery {
    pub(super) request: RequestId,
    pub(super) query: Bytes,
    pub(super) kind: ReadKind,
}

impl Queries {
    /// Returns the id under which the node must confirm the query, or `None` if all queries together would cost more
    /// than `max_bytes`. A single larger query is accepted.
    pub(super) fn push(&mut self, request: RequestId, query: Bytes, max_bytes: usize) -> Option<ReadId> {
        let bytes = self.bytes.saturating_add(query_cost(&query));
        if self.bytes > 0 && bytes > max_bytes {
            return None;
        }
        self.bytes = bytes;
        self.last_read = ReadId(self.last_read.0.saturating_add(1));
        self.unconfirmed.insert(self.last_read, (request, query));
        Some(self.last_read)
    }

    pub(super) fn confirm(&mut self, read: ReadId, kind: ReadKind) {
        let query = self.unconfirmed.remove(&read);
        self.confirmed.extend(query.map(|(request, query)| ConfirmedQuery { request, query, kind }));
    }

    /// Removes a query that the node could not confirm.
    pub(super) fn fail(&mut self, read: ReadId) -> Option<RequestId> {
        let (request, query) = self.unconfirmed.remove(&read)?;
        self.release(query_cost(&query));
        Some(request)
    }

    pub(super) fn has_confirmed(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Removes the oldest confirmed query.
    pub(super) fn pop_confirmed(&mut self) -> Option<ConfirmedQuery> {
        let query = self.confirmed.pop_front()?;
        self.release(query_cost(&query.query));
        Some(query)
    }

    /// Removes all confirmed queries, for a task. They count towards the limit until [`release`](Self::release).
    pub(super) fn take_confirmed(&mut self) -> VecDeque<ConfirmedQuery> {
        core::mem::take(&mut self.confirmed)
    }

    /// Puts back the queries that a task has not answered.
    pub(super) fn put_back(&mut self, queries: VecDeque<ConfirmedQuery>) {
        let later = core::mem::replace(&mut self.confirmed, queries);
        self.confirmed.extend(later);
    }

    /// Subtracts the cost of queries that a task has answered or dropped.
    pub(super) fn release(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

pub(super) const fn query_cost(query: &Bytes) -> usize {
    query.len().saturating_add(QUERY_COST)
}
