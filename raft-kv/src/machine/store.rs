//! The data of the key-value machine, and the changes of single keys.
//!
//! The store maps *canonical keys* (the bytes by which keys are compared and ordered) to records. Other structures
//! depend on these pairs: their size, their hash, their timers, and the history of recent changes. This file keeps all
//! of them consistent. `operations.rs` calls it for commands, and `queries.rs` has the reads.
//!
//! A command changes the pairs in place, and appends each change to the history. It ends with
//! [`commit`](Store::commit), which gives all its changes the next *revision*. If it fails,
//! [`roll_back`](Store::roll_back) first uses the history to undo them.
//!
//! The store has no clock. [`advance`](Store::advance) receives the time from the log: the date, and
//! *log time*, which is the time for which the cluster has had a leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::machine::{LogTime, TimeGap};
use raft_core::{LogIndex, NodeId, Term, mark};
use serde::{Deserialize, Serialize};

use super::compact_key::CompactKey;
use super::count;
use super::history::History;
use super::pair_map::PairMap;
use super::pair_sum::PairSum;
use super::pinned::PinnedPairs;
use super::retention::{GRACE_PERIOD, NewRevision, Retention};
use super::stored::{STORED_OVERHEAD_BYTES, Slot, StoredValue, ValueRecord};
use super::timers::{Timers, weight};
use super::tombstones::Tombstones;
use crate::command::{Key, Lease, LeaseId, Lifetime, RecordMeta, StoreError};
use crate::users::Users;

/// The state of the key-value machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) pairs: PairMap,
    /// Invariant: the sum of the hashes of all `pairs`.
    pub(super) sum: PairSum,
    /// Invariant: the sum of the sizes of all `pairs`.
    bytes: usize,
    /// Counts the memory of removed pairs that a running snapshot still holds.
    pub(super) pinned: PinnedPairs,
    pub(super) history: History,
    /// Decides how much of the history is kept.
    pub(super) retention: Retention,
    /// The deletions that the history has dropped. `None` until version 2 is active.
    pub(super) tombstones: Option<Tombstones>,
    /// The number of changes that the current command has made.
    uncommitted: usize,
    /// The size of the history before these changes.
    committed_history_bytes: usize,
    pub(super) timers: Timers,
    pub(super) revisions: Revisions,
    /// The time of the last call of [`advance`](Self::advance).
    pub(super) time: LogTime,
    pub(super) users: Arc<Users>,
    /// The URLs at which each server accepts etcd clients.
    pub(super) client_urls: BTreeMap<NodeId, Vec<String>>,
}

/// The newest revision, and the oldest ones that are still available.
///
/// Invariant: `removed <= compacted <= committed`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Revisions {
    /// The revision of the last complete command that has changed a key.
    pub(super) committed: u64,
    /// The oldest revision that may be read.
    pub(super) compacted: u64,
    /// The history has all changes after this revision.
    pub(super) removed: u64,
    /// The pending removal after a compaction: its log time, and the compacted revision. The changes before that
    /// revision stay until then, so that watchers can still read them.
    removal: Option<(Duration, u64)>,
    /// Until this log time, deletes of ranges are limited, because a large one was rolled back. See `delete_range` in
    /// `operations.rs`.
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
    /// Returns the revisions of the same store with an empty history.
    pub(super) const fn without_history(self) -> Self {
        Self { compacted: self.committed, removed: self.committed, removal: None, ..self }
    }

    /// Jumps above the revisions that a restore or a forced recovery may have lost, and compacts there, which ends all
    /// older watches. If revisions repeated, watches would miss events, and fencing tokens would fall (fault K2).
    ///
    /// The term of a recovery is its date in milliseconds.
    fn skip_lost(&mut self, term: Term) {
        // The lost revisions are unknown. But revisions grow more slowly than this number, so it is above them.
        let by_date = term.0.saturating_sub(EPOCH_MILLISECONDS).saturating_mul(REVISIONS_PER_MILLISECOND);
        self.removed = if by_date > self.committed {
            by_date
        } else {
            // The clock is behind, or the revisions come from elsewhere, such as an import. The jump still grows with
            // the date, so that a second restore of this state continues above the first.
            self.committed.saturating_add(by_date.max(REVISIONS_WITHOUT_DATE))
        };
        self.committed = self.removed.saturating_add(1);
        self.compacted = self.committed;
    }

    /// Schedules the removal of the compacted changes. A pending removal stays as it is, so frequent compactions cannot
    /// postpone it.
    fn schedule_removal(&mut self, now: Duration) {
        self.removal.get_or_insert((now.saturating_add(GRACE_PERIOD), self.compacted));
    }

    /// Advances `removed` if the pending removal is due. `trim_history` then drops the changes.
    fn end_grace_period(&mut self, now: Duration) {
        let Some((_, compacted)) = self.removal.take_if(|(at, _)| *at <= now) else { return };
        self.removed = self.removed.max(compacted.min(self.compacted).saturating_sub(1));

        // Another compaction has happened meanwhile. Its changes get a grace period of their own.
        if self.removed < self.compacted.saturating_sub(1) {
            self.schedule_removal(now);
        }
    }
}

impl Store {
    /// An estimate of the memory without the history, which is also more than a snapshot needs.
    pub(super) fn size(&self) -> u64 {
        // A lease is in two indexes: by id and by deadline.
        let leases = self.timers.lease_count().saturating_mul(TIMER_BYTES * 2);
        count(self.bytes.saturating_add(leases).saturating_add(self.users.bytes()))
    }

    /// Returns the current revision. Once the current command has changed a key, this is the revision that it will
    /// commit.
    pub(super) fn revision(&self) -> u64 {
        let committed = self.revisions.committed;
        if self.uncommitted > 0 { committed.saturating_add(1) } else { committed }
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        self.pairs.get(canonical).map(|slot| &slot.stored)
    }

    /// Writes a key, and appends the change to the history. `lifetime` is `None` to keep that of the key. `at` is the
    /// log index of the command.
    pub(super) fn put(&mut self, key: &Key<&[u8]>, value: &[u8], lifetime: Option<Lifetime>, at: LogIndex) {
        let revision = self.open_revision();
        let canonical = CompactKey::from(key.canonical.as_raw());

        // The new record depends on the old one. The closure builds it during the insertion, so one search is enough.
        let mut after = None;
        let before = self.pairs.insert_with(&canonical, |before| {
            let old = before.map(|slot| slot.stored.contents());
            let meta = RecordMeta {
                create_revision: old.map_or(revision, |old| old.meta.create_revision),
                mod_revision: revision,
                version: old.map_or(1, |old| old.meta.version.saturating_add(1)),
                lifetime: lifetime.or(old.map(|old| old.meta.lifetime)).unwrap_or(Lifetime::Permanent),
            };
            // An existing key keeps its spelling, as in a Python dict: a write of `True` leaves the key `1`.
            let literal = old.map_or(key.literal, |old| old.literal);
            let stored = self.sum.hashed(&canonical, &ValueRecord { literal, value, written: at, meta });
            let slot = Slot { stored, last_change: self.history.end() };
            after = Some(slot.clone());
            slot
        });

        let removed = before.as_ref().map(|slot| Share::of(&canonical, slot));
        let added = after.as_ref().map(|slot| Share::of(&canonical, slot));
        self.account(&canonical, removed, added);
        self.history.push(canonical, revision, before, after.map(|slot| slot.stored));
    }

    /// Deletes a key, and appends the change to the history. Returns whether the key existed.
    pub(super) fn remove(&mut self, canonical: CompactKey) -> bool {
        let Some(before) = self.set(&canonical, None) else { return false };
        let revision = self.open_revision();
        self.history.push(canonical, revision, Some(before), None);
        true
    }

    /// Replaces the state of a key without a change in the history. Returns the previous state.
    pub(super) fn set(&mut self, canonical: &CompactKey, slot: Option<Slot>) -> Option<Slot> {
        let added = slot.as_ref().map(|slot| Share::of(canonical, slot));
        let before = match slot {
            Some(slot) => self.pairs.insert_with(canonical, |_| slot),
            None => self.pairs.remove(canonical),
        };
        self.account(canonical, before.as_ref().map(|slot| Share::of(canonical, slot)), added);
        before
    }

    /// Like [`set`](Self::set), for a key that is greater than all others.
    pub(super) fn push(&mut self, canonical: CompactKey, slot: Slot) {
        self.account(&canonical, None, Some(Share::of(&canonical, &slot)));
        self.pairs.push(canonical, slot);
    }

    /// Updates everything that is derived from the pairs, after one was removed, added or replaced.
    fn account(&mut self, canonical: &CompactKey, removed: Option<Share>, added: Option<Share>) {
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

    /// Ends the current command. If it has changed keys, its revision becomes the committed one.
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

    /// Drops the changes of removed revisions, and then the oldest revisions while the history is too large.
    ///
    /// Removing a change is faster than making one, so this work needs no limit.
    fn trim_history(&mut self) {
        let data_bytes = self.size();
        self.remove_changes_through(self.revisions.removed);

        while let Some(oldest) = self.history.oldest_revision()
            && count(self.history.bytes()) > self.retention.bytes_kept(oldest, data_bytes)
        {
            mark!(HistoryTrimmed);
            self.remove_changes_through(oldest);
            self.retention.count_loss(oldest, data_bytes);
            self.revisions.removed = oldest;

            // A read of `oldest` undoes only later changes, so it still works. Earlier revisions are gone.
            self.revisions.compacted = self.revisions.compacted.max(oldest);
        }
    }

    /// Drops the changes with this revision and earlier ones from the history. The deletions leave tombstones.
    fn remove_changes_through(&mut self, revision: u64) {
        self.history.remove_through(revision, |change| {
            if let Some(tombstones) = &mut self.tombstones {
                tombstones.record(change, &self.retention.limits);
            }
        });
    }

    /// Begins to keep tombstones, from the oldest revision at which a watch can start now.
    pub(super) fn begin_tombstones(&mut self) {
        let Revisions { removed, compacted, .. } = self.revisions;
        self.tombstones = Some(Tombstones::starting_at(compacted.max(removed.saturating_add(1))));
    }

    /// Ensures that no watch can skip the revisions before this one, even if they didn't change its keys.
    fn end_watches_before(&mut self, revision: u64) {
        if let Some(tombstones) = &mut self.tombstones {
            tombstones.restart_at(revision);
        }
    }

    /// The log time at which [`advance`](Self::advance) has work.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let retention = self.retention.next_deadline(count(self.history.bytes()));
        let removal = self.revisions.removal.map(|(at, _)| at);
        let timer = self.timers.next_deadline(self.time);
        [retention, removal, timer].into_iter().flatten().min()
    }

    /// Undoes the changes of the current command, the newest first.
    pub(super) fn roll_back(&mut self) {
        let changes = std::mem::take(&mut self.uncommitted);
        for _ in 0..changes {
            if let Some((canonical, before)) = self.history.pop_newest() {
                mark!(ChangeUndone);
                self.set(&canonical, before);
            }
        }
    }

    /// Makes the revisions before this one unreadable at once. Their changes stay for a grace period, for the watchers.
    pub(super) fn compact(&mut self, revision: u64) -> Result<(), StoreError> {
        let Revisions { committed, compacted, .. } = self.revisions;
        if revision > committed {
            return Err(StoreError::FutureRevision { newest: committed });
        }
        // This applies even if the history has already lost the revision, because the error tells the client that it's
        // compacted.
        self.end_watches_before(revision);
        // A compaction must advance, so the error names the oldest revision at which one is possible.
        if revision <= compacted {
            return Err(StoreError::Compacted { oldest: compacted.saturating_add(1) });
        }
        self.revisions.compacted = revision;
        self.revisions.schedule_removal(self.time.now);
        Ok(())
    }

    /// Creates or renews a lease, which then expires `ttl` from now.
    pub(super) fn start_lease(&mut self, id: LeaseId, ttl: Duration) -> Lease {
        let lease = Lease { id, ttl, deadline: self.time.now.saturating_add(ttl), is_extended: false };
        self.timers.set_lease(lease);
        lease
    }

    /// Removes a lease, and deletes its keys. Returns the [`weight`] of these keys.
    pub(super) fn revoke_lease(&mut self, id: LeaseId) -> Result<usize, StoreError> {
        self.timers.remove_lease(id).ok_or(StoreError::LeaseNotFound(id))?;
        let keys = self.timers.detach_keys(id);
        let deleted = keys.iter().map(weight).sum();
        keys.into_iter().for_each(|canonical| _ = self.remove(canonical));
        Ok(deleted)
    }

    /// Replaces a server's client URLs. An empty list removes the server's entry.
    pub(super) fn publish_urls(&mut self, server: NodeId, urls: &[String]) {
        if urls.is_empty() {
            self.client_urls.remove(&server);
        } else {
            self.client_urls.insert(server, urls.into());
        }
    }

    /// Sets the time, and deletes the leases and keys that have expired.
    pub(super) fn advance(&mut self, time: LogTime) {
        self.time = time;
        match time.gap {
            Some(TimeGap::Election) => self.timers.extend_leases(),
            Some(TimeGap::Recovery(term)) => {
                self.revisions.skip_lost(term);
                self.end_watches_before(self.revisions.compacted);
                // These URLs may lead to the servers of the original cluster.
                self.client_urls.clear();
            }
            None => {}
        }
        self.revisions.end_grace_period(time.now);
        self.retention.advance(time.now);

        // Each lease expires in a revision of its own. Very many at once would delay all requests, so the work is
        // limited, and the next entries continue (fault P6).
        let mut expired = 0_usize;
        while expired < EXPIRED_PER_ENTRY
            && let Some(id) = self.timers.due_lease(time.now)
        {
            mark!(LeaseExpired);
            let deleted = self.revoke_lease(id).unwrap_or(0);
            // A lease without keys counts too.
            expired = expired.saturating_add(deleted.max(1));
            self.commit();
        }

        // The keys with dates share one revision. They have no such limit, because no request may find a key after its
        // date (fault K4).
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

/// The rate at which a recovery assumes that revisions were used. It must be more than a store averages since its last
/// recovery. But Lua writes only 14 digits, and at this rate revisions stay below 10^14 until the year 2089.
const REVISIONS_PER_MILLISECOND: u64 = 50;

/// The smallest jump if the date of a recovery gives no higher revision: the revisions of six hours, at that rate.
const REVISIONS_WITHOUT_DATE: u64 = 1 << 30;

/// The memory of a key in its leaf, which may be only half full, or copied during a snapshot.
const SLOT_BYTES: usize = 80;

/// The memory of a key in the index of the timers.
const TIMER_BYTES: usize = 80;

/// The total [`weight`] of deleted keys after which an entry expires no further lease. This takes about two
/// milliseconds.
const EXPIRED_PER_ENTRY: usize = 4096;
