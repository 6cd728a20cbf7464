//! The recent changes of the store, in order. They are its events, its earlier revisions, and the undo log of a transaction.
//!
//! Changes are numbered from 1. These numbers are local to a server. Each change links to the previous one of its key:
//!
//! ```text
//!   number      7          8          9          10            pairs    a -> 10
//!   change    put a      put b      del b      put a           deleted  b -> 9
//!               ^          ^──────────┘          │
//!               └────────────────────────────────┘
//! ```
//!
//! So a write only appends, and a read of an earlier revision follows the links of its keys.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use raft_core::session::HashSum;

use super::budget::Budget;
use super::canonical_key::CanonicalKey;
use super::stored::{STORED_OVERHEAD_BYTES, Slot, StoredValue};

#[derive(Clone, Debug)]
pub(super) struct History {
    /// A snapshot shares the chunks. Invariant: none is empty, and the change with number N is in chunk `N / CHUNK_LEN`, counted from
    /// that of `first`.
    chunks: VecDeque<Arc<VecDeque<Change>>>,
    /// The number of the oldest change.
    first: u64,
    /// The number of the next change.
    end: u64,
    /// The missing keys whose deletion is in the history, with its number.
    deleted: BTreeMap<CanonicalKey, u64>,
    /// Invariant: the sum of the sizes of all changes.
    bytes: usize,
    /// Invariant: the sum of their hashes.
    sum: HashSum,
}

/// Invariant: `before` or `after` exists.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) canonical: CanonicalKey,
    pub(super) revision: u64,
    pub(super) before: Option<Arc<StoredValue>>,
    pub(super) after: Option<Arc<StoredValue>>,
    /// The number of the previous change of this key, or 0.
    pub(super) previous: u64,
    /// This and the size are stored, so that removing the change needs no access to its records.
    hash: u128,
    bytes: usize,
}

impl Default for History {
    fn default() -> Self {
        Self { chunks: VecDeque::new(), first: 1, end: 1, deleted: BTreeMap::new(), bytes: 0, sum: HashSum::default() }
    }
}

impl History {
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    pub(super) const fn len(&self) -> u64 {
        self.end.saturating_sub(self.first)
    }

    /// An upper estimate of the memory that only the history needs.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn sum(&self) -> [u8; 16] {
        self.sum.to_bytes()
    }

    pub(super) fn push(
        &mut self,
        canonical: CanonicalKey,
        revision: u64,
        before: Option<Slot>,
        after: Option<Arc<StoredValue>>,
    ) {
        let previous =
            before.as_ref().map(|slot| slot.last_change).or_else(|| self.deleted.remove(&canonical)).unwrap_or(0);
        if after.is_none() {
            self.deleted.insert(canonical.clone(), self.end);
        }
        let before = before.map(|slot| slot.stored);
        let hash = hash_change(&mut self.sum, &canonical, revision, before.as_ref().map_or(0, |stored| stored.hash));
        // Counting the new record too keeps the size constant once it has reached its limit. So a delete always frees quota.
        let records =
            [&before, &after].into_iter().flatten().map(|stored| stored.bytes().len() + STORED_OVERHEAD_BYTES / 2);
        let bytes = records.fold(canonical.len() + CHANGE_OVERHEAD_BYTES, usize::saturating_add);
        self.sum.add(hash);
        self.bytes = self.bytes.saturating_add(bytes);
        if self.chunks.is_empty() || self.end.is_multiple_of(CHUNK_LEN) {
            self.chunks.push_back(Arc::new(VecDeque::with_capacity(position(CHUNK_LEN))));
        }
        if let Some(chunk) = self.chunks.back_mut() {
            Arc::make_mut(chunk).push_back(Change { canonical, revision, before, after, previous, hash, bytes });
        }
        self.end = self.end.saturating_add(1);
    }

    /// Undoes [`push`](Self::push).
    pub(super) fn pop_newest(&mut self) -> Option<Change> {
        let change = Arc::make_mut(self.chunks.back_mut()?).pop_back()?;
        self.chunks.pop_back_if(|chunk| chunk.is_empty());
        self.end = self.end.saturating_sub(1);
        self.forget(&change, self.end);
        if change.before.is_none() && change.previous >= self.first {
            self.deleted.insert(change.canonical.clone(), change.previous);
        }
        Some(change)
    }

    pub(super) fn oldest_revision(&self) -> Option<u64> {
        Some(self.chunks.front()?.front()?.revision)
    }

    pub(super) fn pop_oldest(&mut self) -> Option<Change> {
        let change = Arc::make_mut(self.chunks.front_mut()?).pop_front()?;
        self.chunks.pop_front_if(|chunk| chunk.is_empty());
        self.forget(&change, self.first);
        self.first = self.first.saturating_add(1);
        Some(change)
    }

    fn forget(&mut self, change: &Change, number: u64) {
        self.sum.remove(change.hash);
        self.bytes = self.bytes.saturating_sub(change.bytes);
        if change.after.is_none() && self.deleted.get(&change.canonical) == Some(&number) {
            self.deleted.remove(&change.canonical);
        }
    }

    fn get(&self, number: u64) -> Option<&Change> {
        let offset = number.checked_sub(self.first)?.min(number % CHUNK_LEN);
        self.chunks.get(position(number / CHUNK_LEN - self.first / CHUNK_LEN))?.get(position(offset))
    }

    /// The changes with this revision and later ones.
    pub(super) fn since(&self, revision: u64) -> impl Iterator<Item = &Change> {
        let older = self.chunks.partition_point(|chunk| chunk.back().is_some_and(|last| last.revision < revision));
        self.chunks
            .range(older..)
            .flat_map(move |chunk| chunk.range(chunk.partition_point(|it| it.revision < revision)..))
    }

    /// The record of a key at an earlier revision. `current` and `last_change` are its state now.
    pub(super) fn record_at<'a>(
        &'a self,
        revision: u64,
        mut current: Option<&'a StoredValue>,
        mut last_change: u64,
        budget: &mut Budget,
    ) -> Option<&'a StoredValue> {
        while let Some(change) = self.get(last_change).filter(|change| change.revision > revision) {
            (current, last_change) = (change.before.as_deref(), change.previous);
            raft_core::mark!(EarlierRecordRead);
            budget.visit();
        }
        current
    }

    /// The missing keys that an earlier revision may have, each with the number of its deletion.
    pub(super) fn deleted_from(&self, start: Bound<&[u8]>) -> impl Iterator<Item = (&CanonicalKey, u64)> + use<'_> {
        self.deleted.range::<[u8], _>((start, Bound::Unbounded)).map(|(canonical, number)| (canonical, *number))
    }

    pub(super) fn deletion_revision(&self, canonical: &[u8]) -> Option<u64> {
        Some(self.get(*self.deleted.get(canonical)?)?.revision)
    }

    /// Returns the changes without copying them, for another thread.
    pub(super) fn freeze(&self) -> Vec<Arc<VecDeque<Change>>> {
        self.chunks.iter().cloned().collect()
    }
}

/// The new record needs no hash here: it is a current pair, or the old record of a later change.
pub(super) fn hash_change(sum: &mut HashSum, canonical: &[u8], revision: u64, before_hash: u128) -> u128 {
    sum.hash(|out| {
        out.extend_from_slice(&revision.to_le_bytes());
        out.extend_from_slice(&before_hash.to_le_bytes());
        out.extend_from_slice(canonical);
    })
}

fn position(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// A write copies at most two chunks that a snapshot shares.
const CHUNK_LEN: u64 = 256;

/// The memory of a change, and of its entry among the deleted keys.
const CHANGE_OVERHEAD_BYTES: usize = 160;
