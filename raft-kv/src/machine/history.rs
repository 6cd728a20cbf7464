//! The *history*: the recent changes of the store, in order.
//!
//! This one list has three uses. Watches read it as their events, a read of an earlier revision finds the old records
//! in it, and a failed transaction is undone from its end. `store.rs` appends the changes, and removes the oldest ones.
//!
//! Each change has a *number*, counted from 1. That is not its revision, which all changes of one command share. Each
//! change links to the previous one of its key:
//!
//! ```text
//!   number      7          8          9          10            pairs    a -> 10
//!   change    put a      put b      del b      put a           deleted  b -> 9
//!               ^          ^──────────┘          │
//!               └────────────────────────────────┘
//! ```
//!
//! So a write only appends, and a read of an earlier revision follows the links of its keys. A change shares its
//! records with the pairs and with other changes, so each value is in memory once.

use std::collections::{BTreeMap, VecDeque};
use std::iter;
use std::ops::Bound;
use std::sync::Arc;

use super::compact_key::CompactKey;
use super::count;
use super::hash_sum::HashSum;
use super::stored::{STORED_OVERHEAD_BYTES, Slot, StoredValue};
use super::work_limit::WorkLimit;
use crate::command::KeyRange;

/// The changes with the numbers `first..end`.
#[derive(Clone, Debug)]
pub(super) struct History {
    /// The changes, in chunks that a snapshot can share. Invariant: none is empty, and the change with number N is in
    /// chunk `N / CHUNK_LEN`, counted from that of `first`.
    chunks: VecDeque<Arc<Chunk>>,
    /// The number of the oldest change.
    first: u64,
    /// The number of the next change.
    end: u64,
    /// The missing keys whose deletion is in the history, with its number.
    deleted: BTreeMap<CompactKey, u64>,
    /// Invariant: the sum of the sizes of all changes.
    bytes: usize,
    /// Invariant: the sum of their hashes.
    sum: HashSum,
}

/// Up to [`CHUNK_LEN`] consecutive changes.
pub(super) type Chunk = VecDeque<Change>;

/// A write or a deletion of one key, with its old and its new record. Invariant: `before` or `after` exists.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) canonical: CompactKey,
    pub(super) revision: u64,
    pub(super) before: Option<StoredValue>,
    pub(super) after: Option<StoredValue>,
    /// The number of the previous change of this key, or 0.
    previous: u64,
    /// The number of this key's last change in an earlier [span](SPAN_LEN). A read skips most changes of a busy key
    /// this way.
    shortcut: u64,
}

impl Default for History {
    fn default() -> Self {
        Self::starting_at(1)
    }
}

impl History {
    /// Creates an empty history whose next change gets the number `first`.
    pub(super) fn starting_at(first: u64) -> Self {
        Self { chunks: VecDeque::new(), first, end: first, deleted: BTreeMap::new(), bytes: 0, sum: HashSum::default() }
    }

    pub(super) const fn first(&self) -> u64 {
        self.first
    }

    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    pub(super) const fn len(&self) -> u64 {
        self.end.saturating_sub(self.first)
    }

    /// An estimate of the memory that only the history needs.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn sum(&self) -> [u8; 16] {
        self.sum.to_bytes()
    }

    /// Appends a change. `before` is `None` if it creates the key, and `after` is `None` if it deletes the key.
    pub(super) fn push(
        &mut self,
        canonical: CompactKey,
        revision: u64,
        before: Option<Slot>,
        after: Option<StoredValue>,
    ) {
        let (before, previous) = match before {
            Some(slot) => (Some(slot.stored), slot.last_change),
            // The key was missing. If the history has its deletion, that is its previous change.
            None => (None, self.deleted.remove(&canonical).unwrap_or(0)),
        };
        // All changes of a key within one span have the same shortcut.
        let is_in_same_span = previous / SPAN_LEN == self.end / SPAN_LEN;
        let shortcut =
            if is_in_same_span { self.get(previous).map_or(previous, |change| change.shortcut) } else { previous };
        if after.is_none() {
            self.deleted.insert(canonical.clone(), self.end);
        }

        let change = Change { canonical, revision, before, after, previous, shortcut };
        let hash = change.hash(&mut self.sum, StoredValue::hash);
        self.sum.add(hash);
        self.bytes = self.bytes.saturating_add(change.size());

        if self.chunks.len() <= self.chunk_position(self.end) {
            self.chunks.push_back(Chunk::with_capacity(position(CHUNK_LEN)).into());
        }
        if let Some(chunk) = self.chunks.back_mut() {
            Arc::make_mut(chunk).push_back(change);
        }
        self.end = self.end.saturating_add(1);
    }

    /// Undoes [`push`](Self::push). Returns the key, and its previous state.
    pub(super) fn pop_newest(&mut self) -> Option<(CompactKey, Option<Slot>)> {
        let change = Arc::make_mut(self.chunks.back_mut()?).pop_back()?;
        self.chunks.pop_back_if(|chunk| chunk.is_empty());
        self.end = self.end.saturating_sub(1);
        self.forget(&change, self.end);
        let Change { canonical, before, previous, .. } = change;

        // The change had created the key again after a deletion that is still in the history. That deletion is now the
        // last change of the key again.
        if before.is_none() && previous >= self.first {
            self.deleted.insert(canonical.clone(), previous);
        }
        Some((canonical, before.map(|stored| Slot { stored, last_change: previous })))
    }

    pub(super) fn oldest_revision(&self) -> Option<u64> {
        Some(self.chunks.front()?.front()?.revision)
    }

    /// Removes the changes with this revision and earlier ones, and passes each to `removed`.
    pub(super) fn remove_through(&mut self, revision: u64, mut removed: impl FnMut(Change)) {
        while self.oldest_revision().is_some_and(|oldest| oldest <= revision)
            && let Some(change) = self.chunks.front_mut().and_then(|chunk| Arc::make_mut(chunk).pop_front())
        {
            self.chunks.pop_front_if(|chunk| chunk.is_empty());
            self.forget(&change, self.first);
            self.first = self.first.saturating_add(1);
            removed(change);
        }
    }

    /// Updates the sum, the size and `deleted` for a change that has left the history.
    fn forget(&mut self, change: &Change, number: u64) {
        let hash = change.hash(&mut self.sum, StoredValue::hash);
        self.sum.remove(hash);
        self.bytes = self.bytes.saturating_sub(change.size());

        // If the key was deleted again later, the entry belongs to that later deletion, and stays.
        if change.after.is_none() && self.deleted.get(&change.canonical) == Some(&number) {
            self.deleted.remove(&change.canonical);
        }
    }

    /// Returns the index in `chunks` for the change with this number, which must not be below `first`.
    fn chunk_position(&self, number: u64) -> usize {
        position(number / CHUNK_LEN - self.first / CHUNK_LEN)
    }

    /// Returns the change with this number, if the history has it.
    fn get(&self, number: u64) -> Option<&Change> {
        // The oldest chunk begins at `first`, and all others at a multiple of `CHUNK_LEN`. The nearer start applies.
        let offset = number.checked_sub(self.first)?.min(number % CHUNK_LEN);
        self.chunks.get(self.chunk_position(number))?.get(position(offset))
    }

    /// The changes with this revision, without the first `skip` of them, and all later ones.
    pub(super) fn since(&self, revision: u64, skip: u32) -> impl Iterator<Item = &Change> {
        let mut start = self.first_since(revision);
        if skip > 0 {
            // `skip` may come from a client. However large it is, it must not skip changes of later revisions.
            let next_revision_start = self.first_since(revision.saturating_add(1));
            start = start.saturating_add(skip.into()).min(next_revision_start);
        }
        (start..self.end).map_while(|number| self.get(number))
    }

    /// The changes of one key with their numbers, from `last_change` backwards.
    pub(super) fn of_key(&self, last_change: u64) -> impl Iterator<Item = (u64, &Change)> {
        let numbered = |number| Some((number, self.get(number)?));
        iter::successors(numbered(last_change), move |(_, change)| numbered(change.previous))
    }

    /// Returns the number of the first change with this revision or a later one, or `end` if there is none.
    pub(super) fn first_since(&self, revision: u64) -> u64 {
        // Two binary searches: for the chunk, and then within it.
        let is_older = |change: &Change| change.revision < revision;
        let older = self.chunks.partition_point(|chunk| chunk.back().is_some_and(is_older));
        let Some(chunk) = self.chunks.get(older) else { return self.end };
        let chunk_start = ((self.first / CHUNK_LEN + count(older)) * CHUNK_LEN).max(self.first);
        chunk_start + count(chunk.partition_point(is_older))
    }

    /// Returns a key's first change after this revision, which has replaced the record that the key had then.
    /// `last_change` is the number of its newest change.
    pub(super) fn first_change_after(
        &self,
        revision: u64,
        last_change: u64,
        work_limit: &mut WorkLimit,
    ) -> Option<&Change> {
        // Walks back through the changes after `revision`. A shortcut is taken unless it leads too far back.
        let later = |number| self.get(number).filter(|change| change.revision > revision);
        let changes = iter::successors(later(last_change), |it| later(it.shortcut).or_else(|| later(it.previous)));
        let mut first = None;
        for change in changes {
            first = Some(change);
            raft_core::mark!(EarlierRecordRead);
            // A step compares no key, so it costs only the fixed work of a scan.
            work_limit.scan(&[]);
        }
        first
    }

    /// Returns the number of keys that a range had at an earlier revision. `current` is their number now. Returns `None`
    /// if that needs more work than the limit allows.
    pub(super) fn count_at(
        &self,
        revision: u64,
        keys: &KeyRange,
        current: u64,
        work_limit: &mut WorkLimit,
    ) -> Option<u64> {
        let changes = position(self.end - self.first_since(revision.saturating_add(1)));
        if !work_limit.allows(changes * PASS_WORK) {
            return None;
        }
        work_limit.spend(changes * PASS_WORK);

        // Undoes the later changes, the newest first. Most are overwrites, which leave the number as it is.
        let later = self.chunks.iter().rev().flat_map(|chunk| chunk.iter().rev()).take(changes);
        let mut count = current;
        for change in later.filter(|change| change.before.is_none() || change.after.is_none()) {
            work_limit.check().ok()?;
            work_limit.scan(&change.canonical);
            if keys.contains_raw(&change.canonical) {
                let has_created = change.before.is_none();
                count = if has_created { count.checked_sub(1)? } else { count + 1 };
            }
        }
        Some(count)
    }

    /// Returns the missing keys from `start` on that an earlier revision may have, each with the number of its
    /// deletion.
    pub(super) fn deleted_from(&self, start: &[u8]) -> impl Iterator<Item = (&CompactKey, u64)> + use<'_> {
        self.deleted
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .map(|(canonical, number)| (canonical, *number))
    }

    /// Returns the revision that has deleted a missing key, if the history still has it.
    pub(super) fn deletion_revision(&self, canonical: &[u8]) -> Option<u64> {
        Some(self.get(*self.deleted.get(canonical)?)?.revision)
    }

    /// Returns the changes without copying them, for another thread.
    pub(super) fn freeze(&self) -> Vec<Arc<Chunk>> {
        self.chunks.iter().cloned().collect()
    }
}

impl Change {
    /// Estimates the memory of this change. It omits the new record, which counts elsewhere: as a current pair, or as
    /// the old record of a later change.
    fn size(&self) -> usize {
        let before = self.before.as_ref().map_or(0, |stored| stored.pair_bytes(&[]) + STORED_OVERHEAD_BYTES);
        let deletion = if self.after.is_none() { DELETION_BYTES } else { 0 };
        CHANGE_BYTES + self.canonical.len() + before + deletion
    }

    /// Hashes this change for the state digest, without adding it to `sum`. Like the size, it omits the new record.
    /// `hash_record` returns the hash of the old one.
    pub(super) fn hash(&self, sum: &mut HashSum, hash_record: impl FnOnce(&StoredValue) -> u128) -> u128 {
        sum.hash(|out| {
            out.extend_from_slice(&self.revision.to_le_bytes());
            out.extend_from_slice(&self.before.as_ref().map_or(0, hash_record).to_le_bytes());
            out.extend_from_slice(&self.canonical);
        })
    }
}

fn position(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// The changes per chunk. Longer chunks are faster to freeze for a snapshot, but a write may then have to copy the
/// oldest and the newest one.
const CHUNK_LEN: u64 = 256;

/// A *span* is a run of this many changes: that with number N is in span `N / SPAN_LEN`. A read of an earlier revision
/// scans one change per span, and all changes of its key in one span. The length balances these two costs.
const SPAN_LEN: u64 = 16 * CHUNK_LEN;

/// The work of passing a change without comparing its key. Changes are adjacent in memory, so it is a sixth of a scan's.
const PASS_WORK: usize = 8;

/// The memory of a change. It decides what the history keeps, so it must not depend on the platform.
const CHANGE_BYTES: usize = 64;
const _: () = assert!(size_of::<Change>() <= CHANGE_BYTES);

/// The memory of an entry among the deleted keys, in a node that may be only half full.
const DELETION_BYTES: usize = 64;
