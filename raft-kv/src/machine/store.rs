//! An ordered map from canonical keys to records, with its history and its timers.
//!
//! This file has the changes of single keys, and keeps all parts consistent. A command makes any number of them, and then ends with
//! [`commit`](Store::commit) or [`roll_back`](Store::roll_back). `operations.rs` has the commands, and `queries.rs` the reads.

use std::sync::Arc;
use std::time::Duration;

use raft_core::machine::{LogTime, TimeGap};
use raft_core::{LogIndex, Term, mark};
use serde::{Deserialize, Serialize};

use super::canonical_key::CanonicalKey;
use super::count;
use super::history::History;
use super::pair_map::PairMap;
use super::pair_sum::PairSum;
use super::pinned::PinnedPairs;
use super::retention::{GRACE_PERIOD, NewRevision, Retention};
use super::stored::{STORED_OVERHEAD_BYTES, Slot, StoredValue, ValueRecord};
use super::timers::{Timers, weight};
use crate::command::{Key, Lease, LeaseId, Lifetime, RecordMeta, StoreError};
use crate::users::Users;

#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) pairs: PairMap,
    /// Invariant: the sum of all `pairs`.
    pub(super) sum: PairSum,
    /// Invariant: the sum of the sizes of all `pairs`.
    bytes: usize,
    pub(super) pinned: PinnedPairs,
    pub(super) history: History,
    pub(super) retention: Retention,
    /// The number of changes that the current command has made.
    uncommitted: usize,
    /// The size of the history before these changes.
    committed_history_bytes: usize,
    pub(super) timers: Timers,
    pub(super) revisions: Revisions,
    pub(super) time: LogTime,
    pub(super) users: Arc<Users>,
}

/// Invariant: `removed <= compacted <= committed`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Revisions {
    /// The revision of the last complete command that has changed a key.
    pub(super) committed: u64,
    /// The oldest revision that may be read.
    pub(super) compacted: u64,
    /// The history has all changes after this revision.
    pub(super) removed: u64,
    /// A log time, and the compacted revision whose earlier changes are removed then. Until then, watchers can still read them.
    removal: Option<(Duration, u64)>,
    /// The log time at which the backoff after the rollback of a large delete ends.
    pub(super) backoff_end: Duration,
}

/// The part of a pair in the sum, the size and the timers of the store.
#[derive(Clone, Copy)]
struct Share {
    hash: u128,
    bytes: usize,
    lifetime: Lifetime,
    last_change: u64,
}

impl Default for Revisions {
    fn default() -> Self {
        Self { committed: 1, compacted: 0, removed: 0, removal: None, backoff_end: Duration::ZERO }
    }
}

impl Revisions {
    /// Continues above the revisions that a recovery may have lost, and compacts there, which ends all older watches (fault K2).
    /// The term of a recovery is its date in milliseconds.
    fn skip_lost(&mut self, term: Term) {
        let by_date = term.0.saturating_sub(EPOCH_MILLISECONDS).saturating_mul(REVISIONS_PER_MILLISECOND);
        self.removed = if by_date > self.committed {
            by_date
        } else {
            // The clock is behind, or the revisions come from elsewhere. The jump still grows with the date, so that a second restore
            // of this state continues above the first.
            self.committed.saturating_add(by_date.max(REVISIONS_WITHOUT_DATE))
        };
        self.committed = self.removed.saturating_add(1);
        self.compacted = self.committed;
    }

    fn schedule_removal(&mut self, now: Duration) {
        self.removal.get_or_insert((now.saturating_add(GRACE_PERIOD), self.compacted));
    }

    fn end_grace_period(&mut self, now: Duration) {
        let Some((_, compacted)) = self.removal.take_if(|(at, _)| *at <= now) else { return };
        self.removed = self.removed.max(compacted.min(self.compacted).saturating_sub(1));
        if self.removed < self.compacted.saturating_sub(1) {
            self.schedule_removal(now);
        }
    }
}

impl Store {
    /// An estimate of the memory without the history, which is also more than a snapshot needs.
    pub(super) fn size(&self) -> u64 {
        let leases = self.timers.lease_count().saturating_mul(TIMER_BYTES * 2);
        count(self.bytes.saturating_add(leases).saturating_add(self.users.bytes()))
    }

    /// Includes the changes of the current command.
    pub(super) fn revision(&self) -> u64 {
        self.revisions.committed.saturating_add((self.uncommitted > 0).into())
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        self.pairs.get(canonical).map(|slot| &slot.stored)
    }

    /// `lifetime` is `None` to keep that of the key.
    pub(super) fn put(&mut self, key: &Key<&[u8]>, value: &[u8], lifetime: Option<Lifetime>, at: LogIndex) {
        let revision = self.open_revision();
        let canonical = CanonicalKey::from(key.canonical);
        let mut after = None;
        let before = self.pairs.insert_with(&canonical, |before| {
            let old = before.map(|slot| slot.stored.contents());
            let meta = RecordMeta {
                create_revision: old.map_or(revision, |old| old.meta.create_revision),
                mod_revision: revision,
                version: old.map_or(1, |old| old.meta.version.saturating_add(1)),
                lifetime: lifetime.or(old.map(|old| old.meta.lifetime)).unwrap_or(Lifetime::Permanent),
            };
            let literal = old.map_or(key.literal, |old| old.literal);
            let stored = self.sum.hashed(&canonical, &ValueRecord { literal, value, written: at, meta });
            after.insert(Slot { stored, last_change: self.history.end() }).clone()
        });
        let removed = before.as_ref().map(|slot| Share::of(&canonical, slot));
        let added = after.as_ref().map(|slot| Share::of(&canonical, slot));
        self.account(&canonical, removed, added);
        self.history.push(canonical, revision, before, after.map(|slot| slot.stored));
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
        let added = slot.as_ref().map(|slot| Share::of(canonical, slot));
        let before = match slot {
            Some(slot) => self.pairs.insert_with(canonical, |_| slot),
            None => self.pairs.remove(canonical),
        };
        self.account(canonical, before.as_ref().map(|slot| Share::of(canonical, slot)), added);
        before
    }

    /// Like [`set`](Self::set), for a key that is greater than all others.
    pub(super) fn push(&mut self, canonical: CanonicalKey, slot: Slot) {
        self.account(&canonical, None, Some(Share::of(&canonical, &slot)));
        self.pairs.push(canonical, slot);
    }

    fn account(&mut self, canonical: &CanonicalKey, removed: Option<Share>, added: Option<Share>) {
        if let Some(Share { hash, bytes, lifetime, last_change }) = removed {
            self.sum.remove(hash);
            self.bytes = self.bytes.saturating_sub(bytes);
            self.pinned.on_removed(last_change, bytes);
            self.timers.remove_key(canonical, lifetime);
        }
        if let Some(Share { hash, bytes, lifetime, last_change }) = added {
            self.sum.add(hash);
            self.bytes = self.bytes.saturating_add(bytes);
            self.pinned.on_added(last_change, bytes);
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

    pub(super) fn commit(&mut self) {
        let revision = self.revision();
        let changes = count(std::mem::take(&mut self.uncommitted));
        if changes > 0 {
            self.revisions.committed = revision;
            let bytes = count(self.history.bytes().saturating_sub(self.committed_history_bytes));
            self.retention.add(NewRevision { revision, changes, bytes }, self.size(), self.time.now);
        }
        self.trim_history();
    }

    /// Removing a change is faster than making one, so this work needs no limit.
    fn trim_history(&mut self) {
        let data_bytes = self.size();
        self.history.remove_through(self.revisions.removed);
        while let Some(oldest) = self.history.oldest_revision()
            && count(self.history.bytes()) > self.retention.bytes_kept(oldest, data_bytes)
        {
            mark!(HistoryTrimmed);
            self.history.remove_through(oldest);
            self.retention.count_loss(oldest, data_bytes);
            self.revisions.removed = oldest;
            self.revisions.compacted = self.revisions.compacted.max(oldest);
        }
    }

    /// The log time at which [`advance`](Self::advance) has work.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let retention = self.retention.next_deadline(count(self.history.bytes()));
        [retention, self.revisions.removal.map(|(at, _)| at), self.timers.next_deadline(self.time)]
            .into_iter()
            .flatten()
            .min()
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
        self.revisions.schedule_removal(self.time.now);
        Ok(())
    }

    pub(super) fn start_lease(&mut self, id: LeaseId, ttl: Duration) -> Lease {
        let lease = Lease { id, ttl, deadline: self.time.now.saturating_add(ttl), is_extended: false };
        self.timers.set_lease(lease);
        lease
    }

    /// Returns the [`weight`] of the deleted keys.
    pub(super) fn revoke_lease(&mut self, id: LeaseId) -> Result<usize, StoreError> {
        self.timers.remove_lease(id).ok_or(StoreError::LeaseNotFound(id))?;
        let keys = self.timers.detach_keys(id);
        let deleted = keys.iter().map(weight).sum();
        keys.into_iter().for_each(|canonical| _ = self.remove(canonical));
        Ok(deleted)
    }

    /// Fires the timers that are due. Each lease has a revision of its own, and the keys with dates share one. If there are too many
    /// leases, the next entries continue (fault P6). Keys never wait, so that no request finds one after its date (fault K4).
    pub(super) fn advance(&mut self, time: LogTime) {
        self.time = time;
        match time.gap {
            Some(TimeGap::Election) => self.timers.extend_leases(),
            Some(TimeGap::Recovery(term)) => self.revisions.skip_lost(term),
            None => {}
        }
        self.revisions.end_grace_period(time.now);
        self.retention.advance(time.now);
        let mut expired = 0_usize;
        while expired < EXPIRED_PER_ENTRY
            && let Some(id) = self.timers.due_lease(time.now)
        {
            mark!(LeaseExpired);
            expired = expired.saturating_add(self.revoke_lease(id).unwrap_or(0).max(1));
            self.commit();
        }
        while let Some(canonical) = self.timers.pop_due_key(time.unix) {
            mark!(KeyExpired);
            self.remove(canonical);
        }
        self.commit();
    }
}

impl Share {
    fn of(canonical: &[u8], Slot { stored, last_change }: &Slot) -> Self {
        let lifetime = stored.lifetime();
        let timer = if lifetime == Lifetime::Permanent { 0 } else { canonical.len().saturating_add(TIMER_BYTES) };
        let bytes = stored.pair_bytes(canonical).saturating_add(SLOT_BYTES + STORED_OVERHEAD_BYTES);
        Self { hash: stored.hash(), bytes: bytes.saturating_add(timer), lifetime, last_change: *last_change }
    }
}

/// The beginning of 2026, in Unix time.
const EPOCH_MILLISECONDS: u64 = 1_767_225_600_000;

/// More than a store averages since its last recovery. Revisions stay below 10^14 until the year 2089: Lua writes only 14 digits.
const REVISIONS_PER_MILLISECOND: u64 = 50;

/// The revisions of six hours, at that rate.
const REVISIONS_WITHOUT_DATE: u64 = 1 << 30;

/// The memory of a key in its leaf, which may be only half full, or copied during a snapshot.
const SLOT_BYTES: usize = 80;

/// The memory of a key in the index of the timers.
const TIMER_BYTES: usize = 80;

/// The [`weight`] of the keys. Takes about two milliseconds.
const EXPIRED_PER_ENTRY: usize = 4096;
