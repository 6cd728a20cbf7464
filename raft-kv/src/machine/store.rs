//! An ordered map from canonical keys to records, with its history and its timers.
//!
//! This file has the changes of single keys, and keeps all parts consistent. A command makes any number of them, and then ends with
//! [`commit`](Store::commit) or [`roll_back`](Store::roll_back). `operations.rs` has the commands, and `queries.rs` the reads.
//!
//! Watchers read the history after a batch of commands is applied. So a compaction and a large revision each get a grace period, in which
//! the history keeps its changes. Otherwise they would end all watches, also those that are up to date.
//!
//! While version 1 is active, the revision stays at 1, and the history is dropped after each command. The digests and snapshots are then
//! those of the older releases.

use std::sync::Arc;
use std::time::Duration;

use raft_core::{LogIndex, LogTime, mark};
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
    /// Whether version 2 is active.
    pub(super) has_revisions: bool,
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
    /// The size of a recent large revision, and the log time until which the history may exceed its limit by that.
    allowance: Option<(u64, Duration)>,
    /// The log time at which the removal of the compacted changes begins.
    removal_at: Option<Duration>,
}

impl Default for Revisions {
    fn default() -> Self {
        Self {
            committed: 1,
            compacted: 0,
            removed: 0,
            history_bytes_max: HISTORY_BYTES_DEFAULT,
            allowance: None,
            removal_at: None,
        }
    }
}

impl Revisions {
    fn allowed_bytes(&self) -> u64 {
        self.allowance.map_or(0, |(bytes, _)| bytes)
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
        self.revisions.committed.saturating_add((self.has_revisions && self.uncommitted > 0).into())
    }

    pub(super) fn begin_revisions(&mut self) {
        self.has_revisions = true;
        // The existing keys have revision 1, but no events.
        if self.pairs.len() > 0 {
            mark!(KeysMigrated);
            (self.revisions.compacted, self.revisions.removed) = (1, 1);
        }
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        self.pairs.get(canonical).map(|slot| &*slot.stored)
    }

    /// `lifetime` is `None` to keep that of the key.
    pub(super) fn put(&mut self, key: &Key<&[u8]>, value: &[u8], lifetime: Option<Lifetime>, at: LogIndex) {
        let (canonical, revision, last_change) =
            (CanonicalKey::from(key.canonical), self.open_revision(), self.history.end());
        let (after, before) = self.pairs.replace_with(canonical.clone(), |before| {
            let before = before.map(|slot| &*slot.stored);
            let old = before.map(|stored| stored.meta).filter(|_| self.has_revisions);
            let meta = RecordMeta {
                create_revision: old.map_or(revision, |old| old.create_revision),
                mod_revision: revision,
                version: old.map_or(1, |old| old.version.saturating_add(1)),
                lifetime: lifetime.or(old.map(|old| old.lifetime)).unwrap_or(Lifetime::Permanent),
            };
            let mut stored = StoredValue::new(before.map_or(key.literal, StoredValue::literal), value, at, meta);
            stored.hash = self.sum.hash(key.canonical, &stored);
            Slot { stored: Arc::new(stored), last_change }
        });
        self.account(&canonical, before.as_ref(), Some(&after.stored));
        self.history.push(canonical, revision, before, Some(after.stored));
    }

    /// Returns whether the key existed.
    pub(super) fn remove(&mut self, canonical: CanonicalKey) -> bool {
        let Some(before) = self.set(&canonical, None) else { return false };
        let revision = self.open_revision();
        self.history.push(canonical, revision, Some(before), None);
        true
    }

    /// Replaces the state of a key without a change in the history. Returns the previous state.
    pub(super) fn set(&mut self, canonical: &CanonicalKey, slot: Option<Slot>) -> Option<Slot> {
        let after = slot.as_ref().map(|slot| slot.stored.clone());
        let before = match slot {
            Some(slot) => self.pairs.replace_with(canonical.clone(), |_| slot).1,
            None => self.pairs.remove(canonical),
        };
        self.account(canonical, before.as_ref(), after.as_deref());
        before
    }

    fn account(&mut self, canonical: &CanonicalKey, before: Option<&Slot>, after: Option<&StoredValue>) {
        if let Some(Slot { stored, .. }) = before {
            self.sum.remove(stored.hash);
            self.bytes = self.bytes.saturating_sub(size_of_pair(canonical, stored));
            self.timers.remove_key(canonical, stored.meta.lifetime);
        }
        if let Some(stored) = after {
            self.sum.add(stored.hash);
            self.bytes = self.bytes.saturating_add(size_of_pair(canonical, stored));
            self.timers.add_key(canonical, stored.meta.lifetime);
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
            if bytes > self.revisions.history_bytes_max / 2 && bytes >= self.revisions.allowed_bytes() {
                self.revisions.allowance = Some((bytes, self.time.now.saturating_add(GRACE_PERIOD)));
            }
        }
        for _ in 0..std::mem::take(&mut self.uncommitted).saturating_add(extra) {
            let Some(oldest) = self.has_excess_history().then(|| self.history.pop_oldest()).flatten() else { return };
            if self.has_revisions && oldest.revision > self.revisions.removed {
                mark!(HistoryTrimmed);
                self.revisions.removed = oldest.revision;
                self.revisions.compacted = self.revisions.compacted.max(oldest.revision);
            }
        }
    }

    /// Whether the oldest change is compacted, or exceeds the limit.
    pub(super) fn has_excess_history(&self) -> bool {
        let bytes_max = self.revisions.history_bytes_max.saturating_add(self.revisions.allowed_bytes());
        self.history.oldest_revision().is_some_and(|oldest| {
            !self.has_revisions || oldest <= self.revisions.removed || count(self.history.bytes()) > bytes_max
        })
    }

    /// The log time at which [`advance`](Self::advance) has work.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let Revisions { allowance, removal_at, .. } = self.revisions;
        let excess = self.has_excess_history().then_some(Duration::ZERO);
        [excess, allowance.map(|(_, until)| until), removal_at, self.timers.next_deadline()].into_iter().flatten().min()
    }

    /// A new cluster migrates with its first entry. Until then, its store is empty and must already accept watchers.
    pub(super) fn check_has_history(&self) -> Result<(), StoreError> {
        if self.has_revisions || self.pairs.len() == 0 { Ok(()) } else { Err(StoreError::NoRevisions) }
    }

    pub(super) fn roll_back(&mut self) {
        for _ in 0..std::mem::take(&mut self.uncommitted) {
            if let Some(change) = self.history.pop_newest() {
                mark!(ChangeUndone);
                self.set(&change.canonical, change.before.map(|stored| Slot { stored, last_change: change.previous }));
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

fn size_of_pair(canonical: &[u8], stored: &StoredValue) -> usize {
    let timer =
        if stored.meta.lifetime == Lifetime::Permanent { 0 } else { canonical.len().saturating_add(TIMER_BYTES) };
    stored.pair_bytes(canonical).saturating_add(SLOT_BYTES + STORED_OVERHEAD_BYTES).saturating_add(timer)
}

const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The memory of a key in a node of the tree, which may be only half full.
const SLOT_BYTES: usize = 80;

/// The same for the index of the timers.
const TIMER_BYTES: usize = 80;

/// The [`weight`] of the keys. Takes about two milliseconds.
const EXPIRED_PER_ENTRY: usize = 4096;

/// Freeing a change is faster than making one.
pub(super) const TRIMMED_PER_ENTRY: usize = 4 * EXPIRED_PER_ENTRY;
