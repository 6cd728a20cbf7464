//! Finds out whether a read would show a key after its date.
//!
//! The store takes its time from the log, so a key expires with the first entry after its date, which may be a tick
//! away. Until then, the key is *overdue*. A server that finds one by its own estimate of the date writes an empty
//! command and reads again, so only the leader decides that a key has expired (fault K4).

use std::borrow::Borrow;
use std::time::Duration;

use super::KvMachine;
use super::store::Store;
use crate::command::{KeyRange, KvQuery, Lifetime};

impl KvMachine {
    /// Whether the replies to these queries may show a key whose date is not after `unix`.
    #[must_use]
    #[doc(hidden)]
    pub fn reads_overdue_key(&self, queries: &[impl Borrow<KvQuery>], unix: Duration) -> bool {
        let store = &self.store;
        if store.timers.next_date().is_none_or(|date| date > unix) {
            return false;
        }
        queries.iter().any(|query| match query.borrow() {
            KvQuery::Get { key } | KvQuery::Written { key } => store.is_overdue(key.as_raw(), unix),
            KvQuery::Range(range) => range.revision.is_none() && store.has_overdue_key(&range.keys, unix),
            KvQuery::Events { .. }
            | KvQuery::Lease { .. }
            | KvQuery::Leases { .. }
            | KvQuery::Status
            | KvQuery::Users(_) => false,
        })
    }
}

impl Store {
    fn is_overdue(&self, canonical: &[u8], unix: Duration) -> bool {
        self.get(canonical).is_some_and(|stored| matches!(stored.lifetime(), Lifetime::Until(date) if date <= unix))
    }

    fn has_overdue_key(&self, keys: &KeyRange, unix: Duration) -> bool {
        if let Some(key) = keys.single() {
            return self.is_overdue(key.as_raw(), unix);
        }
        let mut overdue = self.timers.due_keys(unix);
        overdue.by_ref().take(CHECKED_KEYS_MAX).any(|key| keys.contains_raw(key)) || overdue.next().is_some()
    }
}

/// With more overdue keys than this, a range is assumed to include one. That bounds the work of a read, and a wrong
/// guess only costs an empty write.
const CHECKED_KEYS_MAX: usize = 64;
