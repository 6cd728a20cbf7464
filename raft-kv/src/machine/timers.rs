//! The leases, and the keys that expire. `store.rs` keeps these indexes up to date, and deletes the keys that are due.
//!
//! A key can end in two ways. It expires at a date by the servers' wall clocks, as in Redis. Or it is attached to a
//! *lease*: a timer that a client renews, and that deletes its keys when it expires. Leases follow *log time*, the time
//! for which the cluster has had a leader, because a lock must not depend on a wall clock (fault K4).
//!
//! Unlike in etcd, a renewal is a log entry, and elections extend a lease only once per renewal. So a deposed leader
//! cannot renew a lease, and repeated elections cannot keep the lease of a failed holder alive.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use raft_core::machine::LogTime;

use super::compact_key::CompactKey;
use super::hash_sum::HashSum;
use crate::command::{ITEM_WORK, Lease, LeaseId, Lifetime};
use raft_typed::codec;

/// The leases, and the indexes of all deadlines. Only the leases are in a snapshot: the rest is derived from them and
/// from the pairs.
#[derive(Clone, Debug, Default)]
pub(super) struct Timers {
    leases: BTreeMap<LeaseId, Lease>,
    /// Invariant: the sum of the hashes of all `leases`.
    sum: HashSum,
    /// Invariant: one item per lease, with its deadline in log time.
    lease_deadlines: BTreeSet<(Duration, LeaseId)>,
    /// The keys of each lease. Invariant: no set is empty.
    attached: BTreeMap<LeaseId, BTreeSet<CompactKey>>,
    /// The keys that expire at a date, in Unix time.
    key_dates: BTreeSet<(Duration, CompactKey)>,
}

impl Timers {
    pub(super) fn lease(&self, id: LeaseId) -> Option<Lease> {
        self.leases.get(&id).copied()
    }

    pub(super) fn leases_after(&self, start: Bound<LeaseId>) -> impl Iterator<Item = Lease> {
        self.leases.range((start, Bound::Unbounded)).map(|(_, lease)| *lease)
    }

    pub(super) fn lease_count(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn sum(&self) -> [u8; 16] {
        self.sum.to_bytes()
    }

    /// Adds a lease, or replaces the one with the same id.
    pub(super) fn set_lease(&mut self, lease: Lease) {
        self.remove_lease(lease.id);
        self.leases.insert(lease.id, lease);
        self.lease_deadlines.insert((lease.deadline, lease.id));
        let hash = hash_lease(&mut self.sum, &lease);
        self.sum.add(hash);
    }

    /// Postpones the deadlines after an election, except those that were already postponed since their last renewal.
    ///
    /// The holders need time to find the new leader: a renewal may wait for the old one until it times out.
    pub(super) fn extend_leases(&mut self) {
        let renewed: Vec<Lease> = self.leases.values().filter(|lease| !lease.is_extended).copied().collect();
        for lease in renewed {
            let deadline = lease.deadline.saturating_add(lease.ttl.min(EXTENSION_MAX));
            self.set_lease(Lease { deadline, is_extended: true, ..lease });
        }
    }

    /// Removes a lease. Its keys stay attached, because a renewal also removes the lease, and then adds it again.
    pub(super) fn remove_lease(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        self.lease_deadlines.remove(&(lease.deadline, id));
        let hash = hash_lease(&mut self.sum, &lease);
        self.sum.remove(hash);
        Some(lease)
    }

    pub(super) fn keys_of(&self, id: LeaseId) -> Option<&BTreeSet<CompactKey>> {
        self.attached.get(&id)
    }

    /// Removes the keys of a lease from the index, and returns them.
    pub(super) fn detach_keys(&mut self, id: LeaseId) -> BTreeSet<CompactKey> {
        self.attached.remove(&id).unwrap_or_default()
    }

    pub(super) fn add_key(&mut self, canonical: &CompactKey, lifetime: Lifetime) {
        match lifetime {
            Lifetime::Permanent => {}
            Lifetime::Lease(id) => _ = self.attached.entry(id).or_default().insert(canonical.clone()),
            Lifetime::Until(date) => _ = self.key_dates.insert((date, canonical.clone())),
        }
    }

    pub(super) fn remove_key(&mut self, canonical: &CompactKey, lifetime: Lifetime) {
        match lifetime {
            Lifetime::Permanent => {}
            Lifetime::Lease(id) => {
                // While a lease is revoked, its keys are already detached.
                let Some(attached) = self.attached.get_mut(&id) else { return };
                attached.remove(canonical);
                if attached.is_empty() {
                    self.attached.remove(&id);
                }
            }
            Lifetime::Until(date) => _ = self.key_dates.remove(&(date, canonical.clone())),
        }
    }

    /// Returns the earliest date at which a key expires.
    pub(super) fn next_date(&self) -> Option<Duration> {
        self.key_dates.first().map(|(date, _)| *date)
    }

    pub(super) fn next_lease_deadline(&self) -> Option<Duration> {
        self.lease_deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the log time at which the next lease or key expires. For a key, it assumes that the wall clock continues
    /// evenly from `time`.
    pub(super) fn next_deadline(&self, time: LogTime) -> Option<Duration> {
        let key = self.next_date().map(|date| time.now.saturating_add(date.saturating_sub(time.unix)));
        self.next_lease_deadline().into_iter().chain(key).min()
    }

    /// Returns the lease with the earliest deadline, if that has passed.
    pub(super) fn due_lease(&self, now: Duration) -> Option<LeaseId> {
        self.lease_deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    /// Returns the keys whose dates have passed.
    pub(super) fn due_keys(&self, unix: Duration) -> impl Iterator<Item = &CompactKey> {
        self.key_dates.iter().take_while(move |(date, _)| *date <= unix).map(|(_, canonical)| canonical)
    }

    /// Removes the key with the earliest date from the index and returns it, if that date has passed.
    pub(super) fn pop_due_key(&mut self, unix: Duration) -> Option<CompactKey> {
        if self.next_date()? > unix {
            return None;
        }
        self.key_dates.pop_first().map(|(_, canonical)| canonical)
    }
}

/// Returns the work of deleting a key, where a short key counts as 1. A long key counts more, because it is copied and
/// hashed.
pub(super) fn weight(canonical: &CompactKey) -> usize {
    canonical.len() / ITEM_WORK + 1
}

pub(super) fn hash_lease(sum: &mut HashSum, lease: &Lease) -> u128 {
    sum.hash(|out| _ = codec::encode_into(lease, out))
}

/// The most by which an election extends a lease. It is longer than the timeouts after which clients switch to another
/// server.
const EXTENSION_MAX: Duration = Duration::from_secs(60);
