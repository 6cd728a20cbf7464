//! The permissions that each operation and each query needs.
//!
//! A user has *rights*: ranges of keys that it may read or write (`users.rs`). The state machine checks them in the
//! state that executes the request, so this one check serves all ports.
//!
//! A request is checked as a whole before it begins, with both branches of its conditions. So a denial reveals no
//! value.

#![deny(clippy::wildcard_enum_match_arm, reason = "each new operation and query must be classified")]

use std::borrow::Borrow;
use std::ops::Bound;

use super::KvMachine;
use super::store::Store;
use crate::command::{Expiry, KvQuery, LeaseId, Operation};
use crate::literal::Literal;
use crate::users::Access::{self, Read, ReadWrite, Write};
use crate::users::{Caller, Rights, UserError, UserQuery};

impl KvMachine {
    /// Checks that the caller may send all of these queries.
    #[inline]
    #[doc(hidden)]
    pub fn check_queries(&self, caller: &Caller<'_>, queries: &[impl Borrow<KvQuery>]) -> Result<(), UserError> {
        let store = &self.store;
        let queries = || queries.iter().map(Borrow::borrow);
        let result = store.users.check(caller, |rights| queries().all(|query| store.allows_query(rights, query)));
        match result {
            // Anyone may ask for only the status of the users: a client learns from it whether it must log in.
            Err(_) if queries().eq([&KvQuery::from(UserQuery::Status)]) => Ok(()),
            result => result,
        }
    }

    /// Checks that the caller may send all of these operations.
    #[inline]
    pub(super) fn check_operations(
        &self,
        caller: &Caller<'_>,
        operations: &[Operation<&[u8]>],
    ) -> Result<(), UserError> {
        let store = &self.store;
        store.users.check(caller, |rights| operations.iter().all(|operation| store.allows(rights, operation)))
    }
}

impl Store {
    fn allows(&self, rights: &Rights<'_>, operation: &Operation<&[u8]>) -> bool {
        match operation {
            // Renewing a lease needs the permission for all its keys. So a user who could attach a key to the lease of
            // another user would keep that user from renewing it.
            Operation::Write { key, expiry: Expiry::Lease(id), .. } => {
                rights.cover_key(key.canonical.as_raw(), Write) && self.allows_lease(rights, *id, Write)
            }
            Operation::Write { key, .. } | Operation::Delete { key } => rights.cover_key(key.canonical.as_raw(), Write),
            // Their outcomes reveal the value, so they count as reads too.
            Operation::CompareAndSwap { key, .. } | Operation::Add { key, .. } | Operation::Edit { key, .. } => {
                rights.cover_key(key.canonical.as_raw(), ReadWrite)
            }
            Operation::Copy { key, source } => {
                // The copy gets the lifetime of its source, so it may attach a key to a lease.
                let lease = self.get(source.as_raw()).and_then(|stored| stored.lifetime().lease());
                rights.cover_key(key.canonical.as_raw(), Write)
                    && rights.cover_key(source.as_raw(), Read)
                    && lease.is_none_or(|id| self.allows_lease(rights, id, Write))
            }
            Operation::DeleteRange { keys } => rights.cover_range(keys, Write),
            Operation::Read { query, .. } => self.allows_query(rights, query),
            Operation::If { conditions, .. } => {
                conditions.iter().all(|condition| rights.cover_range(&condition.keys, Read))
            }
            Operation::GrantLease { .. } => true,
            // These decide when the keys of the lease are deleted.
            Operation::RenewLease { id } | Operation::RevokeLease { id } => self.allows_lease(rights, *id, Write),
            Operation::Compact { .. } => rights.cover_key(Literal::key_of_bytes(COMPACTION_KEY).as_raw(), Write),
            // Only operators and users with the role root may send these. `Users::check` accepts them without this
            // check.
            Operation::LimitHistory { .. } | Operation::ChangeUsers(_) | Operation::PublishUrls { .. } => false,
        }
    }

    fn allows_query(&self, rights: &Rights<'_>, query: &KvQuery) -> bool {
        match query {
            KvQuery::Get { key } | KvQuery::Written { key } => rights.cover_key(key.as_raw(), Read),
            KvQuery::Range(range) => rights.cover_range(&range.keys, Read),
            KvQuery::Events { keys, .. } => rights.cover_range(keys, Read),
            KvQuery::Lease { id, keys_from: Some(_) } => self.allows_lease(rights, *id, Read),
            KvQuery::Lease { keys_from: None, .. } | KvQuery::Leases { .. } | KvQuery::Status => true,
            KvQuery::Users(query) => rights.allows_query(query),
        }
    }

    /// Returns whether the rights cover all keys of a lease. A lease without keys is open to every user.
    fn allows_lease(&self, rights: &Rights<'_>, id: LeaseId, access: Access) -> bool {
        // Returns the first key of the lease at or after `start`. With it, `cover` skips all keys within one
        // permission.
        let next = |start: &[u8]| {
            let mut later = self.timers.keys_of(id)?.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
            later.next().map(|key| &**key)
        };
        // No key is below the empty one, so this begins with the first key of the lease.
        next(&[]).is_none_or(|first| rights.cover(first, next, access))
    }
}

/// A user may compact if it may write this key. A compaction erases the history of all users, so it needs some
/// permission. Kubernetes writes this key before each one, so its user already has this permission.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

#[cfg(test)]
mod tests;
