//! An ordered map from canonical keys to records, with its history and its timers.
//!
//! This file has the changes of single keys, and keeps all parts consistent. A command makes any number of them, and then ends with
//! [`commit`](Store::commit) or [`roll_back`](Store::roll_back). `operations.rs` has the commands, and `queries.rs` the reads.
//!
//! Watchers read the history after a batch of commands is applied. So a compaction and a burst of changes each get a grace period, in which
//! the history keeps its changes. Otherwise they would end all watches, also those that are up to date.

use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use raft_core::machine::LogTime;
use raft_core::{LogIndex, mark};
use serde::{Deserialize, Serialize};

use super::canonical_key::CanonicalKey;
use super::count;
use super::history::History;
use super::pair_map::PairMap;
use super::pair_sum::PairSum;
use super::stored::{STORED_OVERHEAD_BYTES, Slot, StoredValue};
use super::timers::{Timers, weight};
use crate::command::{HISTORY_BYTES_DEFAULT, HISTORY_BYTES_MAX, Key, Lease, LeaseId, Lifetime, RecordMeta, StoreError};

#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) pairs: PairMap,
    /// Invariant: the sum of all `pairs`.
    pub(super) sum: PairSum,
    /// Invariant: the sum of the sizes of all `pairs`.
    bytes: usize,
    pub(super) history: History,
    /// The number of changes that the current command has made.
    uncommitted: usize,
    /// The size of the history before these changes.
    committed_history_bytes: usize,
    pub(super) timers: Timers,
    pub(super) revisions: Revisions,
    pub(super) time: LogTime,
}

/// Invariant: `removed <= compacted <= committed`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Revisions {
    /// The revision of the last complete command that has changed a key.
    pub(super) committed: u64,
    /// The oldest revision that may be read.
    pub(super) compacted: u64,
    /// The history has all changes after this revision. Earlier ones are removed in steps, and are not read meanwhile.
    pub(super) removed: u64,
    pub(super) history_bytes_max: u64,
    /// The size of the changes in the current [`BURST_INTERVAL`], and the log time at which that ends.
    burst: (u64, Duration),
    /// The size of a recent large burst, and the log time until which the history may exceed its limit by that.
    allowance: Option<(u64, Duration)>,
    /// The log time at which the removal of the compacted changes begins.
    removal_at: Option<Duration>,
}

/// The part of a pair in the sum, the size and the timers of the store.
#[derive(Clone, Copy)]
struct Share {
    hash: u128,
    bytes: usize,
    lifetime: Lifetime,
}

impl Default for Revisions {
    fn default() -> Self {
        Self {
            committed: 1,
            compacted: 0,
            removed: 0,
            history_bytes_max: HISTORY_BYTES_DEFAULT,
            burst: (0, Duration::ZERO),
            allowance: None,
            removal_at: None,
        }
    }
}

impl Revisions {
    fn allowed_bytes(&self) -> u64 {
        self.allowance.map_or(0, |(bytes, _)| bytes)
    }

    /// `bytes` is the size of a revision. It is allowed in any case: its records were in memory before.
    fn add_to_burst(&mut self, bytes: u64, now: Duration) {
        if self.burst.1 <= now {
            self.burst = (0, now.saturating_add(BURST_INTERVAL));
        }
        self.burst.0 = self.burst.0.saturating_add(bytes);
        let needed = self.burst.0.min(self.history_bytes_max.saturating_mul(BURST_LIMITS_MAX)).max(bytes);
        if needed > self.history_bytes_max / 2 && needed >= self.allowed_bytes() {
            self.allowance = Some((needed, now.saturating_add(GRACE_PERIOD)));
        }
    }

    fn end_grace_periods(&mut self, now: Duration) {
        self.allowance.take_if(|(_, until)| *until <= now);
        if self.removal_at.take_if(|at| *at <= now).is_some() {
            self.removed = self.removed.max(self.compacted.saturating_sub(1));
        }
    }
}

impl Store {
    /// An estimate of the memory, which is also more than a snapshot needs.
    pub(super) fn size(&self) -> usize {
        let leases = self.timers.lease_count().saturating_mul(TIMER_BYTES * 2);
        self.bytes.saturating_add(self.history.bytes()).saturating_add(leases)
    }

    /// Includes the changes of the current command.
    pub(super) fn revision(&self) -> u64 {
        self.revisions.committed.saturating_add((self.uncommitted > 0).into())
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        self.pairs.get(canonical).map(|slot| &*slot.stored)
    }

    /// `lifetime` is `None` to keep that of the key.
    pub(super) fn put(&mut self, key: &Key<&[u8]>, value: &[u8], lifetime: Option<Lifetime>, at: LogIndex) {
        let (canonical, revision, last_change) =
            (CanonicalKey::from(key.canonical), self.open_revision(), self.history.end());
        let entry = self.pairs.entry(canonical.clone());
        let before = if let Entry::Occupied(entry) = &entry { Some(entry.get()) } else { None };
        let old = before.map(|slot| slot.stored.meta);
        let meta = RecordMeta {
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version.saturating_add(1)),
            lifetime: lifetime.or(old.map(|old| old.lifetime)).unwrap_or(Lifetime::Permanent),
        };
        let (removed, before) = (before.map(|slot| Share::of(&canonical, slot)), self.history.keep(before));
        let slot = entry
            .and_modify(|slot| {
                StoredValue::overwrite(&mut slot.stored, value, at, meta);
                slot.last_change = last_change;
            })
            .or_insert_with(|| Slot { stored: StoredValue::new(key.literal, value, at, meta).into(), last_change });
        let stored = Arc::make_mut(&mut slot.stored);
        stored.hash = self.sum.hash(key.canonical, stored);
        let added = Share::of(&canonical, slot);
        self.history.push(canonical.clone(), revision, before, Some(&slot.stored));
        self.account(&canonical, removed, Some(added));
    }

    /// Returns whether the key existed.
    pub(super) fn remove(&mut self, canonical: CanonicalKey) -> bool {
        let Some(before) = self.set(&canonical, None) else { return false };
        let (revision, before) = (self.open_revision(), self.history.keep(Some(&before)));
        self.history.push(canonical, revision, before, None);
        true
    }

    /// Replaces the state of a key without a change in the history. Returns the previous state.
    pub(super) fn set(&mut self, canonical: &CanonicalKey, slot: Option<Slot>) -> Option<Slot> {
        let added = slot.as_ref().map(|slot| Share::of(canonical, slot));
        let before = match slot {
            Some(slot) => self.pairs.insert(canonical.clone(), slot),
            None => self.pairs.remove(canonical),
        };
        self.account(canonical, before.as_ref().map(|slot| Share::of(canonical, slot)), added);
        before
    }

    fn account(&mut self, canonical: &CanonicalKey, removed: Option<Share>, added: Option<Share>) {
        if let Some(Share { hash, bytes, lifetime }) = removed {
            self.sum.remove(hash);
            self.bytes = self.bytes.saturating_sub(bytes);
            self.timers.remove_key(canonical, lifetime);
        }
        if let Some(Share { hash, bytes, lifetime }) = added {
            self.sum.add(hash);
            self.bytes = self.bytes.saturating_add(bytes);
            self.timers.add_key(canonical, lifetime);
        }
    }

    /// Counts a change of the current command, and returns its revision.
    fn open_revision(&mut self) -> u64 {
        if self.uncommitted == 0 {
            self.committed_history_bytes = self.history.bytes();
        }
        self.uncommitted = self.uncommitted.saturating_add(1);
        self.revision()
    }

    /// Removes at most as many excess changes as the command has made, and `extra` more. The next entries continue (fault P6).
    pub(super) fn commit(&mut self, extra: usize) {
        if self.revision() > self.revisions.committed {
            self.revisions.committed = self.revision();
            let bytes = count(self.history.bytes().saturating_sub(self.committed_history_bytes));
            self.revisions.add_to_burst(bytes, self.time.now);
        }
        for _ in 0..std::mem::take(&mut self.uncommitted).saturating_add(extra) {
            let Some(oldest) = self.has_excess_history().then(|| self.history.pop_oldest()).flatten() else { return };
            if oldest > self.revisions.removed {
                mark!(HistoryTrimmed);
                self.revisions.removed = oldest;
                self.revisions.compacted = self.revisions.compacted.max(oldest);
            }
        }
    }

    /// Whether the oldest change is compacted, or exceeds the limit.
    pub(super) fn has_excess_history(&self) -> bool {
        let bytes_max = self.revisions.history_bytes_max.saturating_add(self.revisions.allowed_bytes());
        self.history
            .oldest_revision()
            .is_some_and(|oldest| oldest <= self.revisions.removed || count(self.history.bytes()) > bytes_max)
    }

    /// The log time at which [`advance`](Self::advance) has work.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let Revisions { allowance, removal_at, .. } = self.revisions;
        let excess = self.has_excess_history().then_some(Duration::ZERO);
        [excess, allowance.map(|(_, until)| until), removal_at, self.timers.next_deadline()].into_iter().flatten().min()
    }

    pub(super) fn roll_back(&mut self) {
        for _ in 0..std::mem::take(&mut self.uncommitted) {
            if let Some((canonical, before)) = self.history.pop_newest() {
                mark!(ChangeUndone);
                self.set(&canonical, before);
            }
        }
    }

    pub(super) fn compact(&mut self, revision: u64) -> Result<(), StoreError> {
        let Revisions { committed, compacted, .. } = self.revisions;
        if revision <= compacted {
            return Err(StoreError::Compacted { oldest: compacted.saturating_add(1) });
        } else if revision > committed {
            return Err(StoreError::FutureRevision { newest: committed });
        }
        self.revisions.compacted = revision;
        self.revisions.removal_at = Some(self.time.now.saturating_add(GRACE_PERIOD));
        Ok(())
    }

    pub(super) fn limit_history(&mut self, bytes: u64) {
        self.revisions.history_bytes_max = bytes.min(HISTORY_BYTES_MAX);
    }

    pub(super) fn start_lease(&mut self, id: LeaseId, ttl: Duration) -> Lease {
        let lease = Lease { id, ttl, deadline: self.time.now.saturating_add(ttl) };
        self.timers.set_lease(lease);
        lease
    }

    /// Returns the [`weight`] of the deleted keys.
    pub(super) fn revoke_lease(&mut self, id: LeaseId) -> Result<usize, StoreError> {
        self.timers.remove_lease(id).ok_or(StoreError::LeaseNotFound(id))?;
        let keys = self.timers.keys_of(id).cloned().unwrap_or_default();
        let deleted = keys.iter().map(weight).sum();
        keys.into_iter().for_each(|canonical| _ = self.remove(canonical));
        Ok(deleted)
    }

    /// Fires the timers that are due. Each lease has a revision of its own, and the keys with deadlines share one. If there are too
    /// many, the next entries continue (fault P6).
    pub(super) fn advance(&mut self, time: LogTime) {
        self.time = time;
        self.revisions.end_grace_periods(time.now);
        let mut expired = 0_usize;
        while expired < EXPIRED_PER_ENTRY
            && let Some(id) = self.timers.due_lease(time.now)
        {
            mark!(LeaseExpired);
            expired = expired.saturating_add(self.revoke_lease(id).unwrap_or(0).max(1));
            self.commit(0);
        }
        while expired < EXPIRED_PER_ENTRY
            && let Some(canonical) = self.timers.due_key(time.now)
        {
            mark!(KeyExpired);
            expired = expired.saturating_add(weight(&canonical));
            self.remove(canonical);
        }
        self.commit(TRIMMED_PER_ENTRY);
    }
}

impl Share {
    fn of(canonical: &[u8], Slot { stored, .. }: &Slot) -> Self {
        let lifetime = stored.meta.lifetime;
        let timer = if lifetime == Lifetime::Permanent { 0 } else { canonical.len().saturating_add(TIMER_BYTES) };
        let bytes = stored.pair_bytes(canonical).saturating_add(SLOT_BYTES + STORED_OVERHEAD_BYTES);
        Self { hash: stored.hash, bytes: bytes.saturating_add(timer), lifetime }
    }
}

const GRACE_PERIOD: Duration = Duration::from_secs(1);
const BURST_INTERVAL: Duration = Duration::from_millis(100);

/// The allowance for a burst is at most this multiple of the limit.
const BURST_LIMITS_MAX: u64 = 3;

/// The memory of a key in a node of the tree, which may be only half full.
const SLOT_BYTES: usize = 80;

/// The same for the index of the timers.
const TIMER_BYTES: usize = 80;

/// The [`weight`] of the keys. Takes about two milliseconds.
const EXPIRED_PER_ENTRY: usize = 4096;

/// Freeing a change is faster than making one.
pub(super) const TRIMMED_PER_ENTRY: usize = 4 * EXPIRED_PER_ENTRY;
