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

use super::budget::Budget;
use super::canonical_key::CanonicalKey;
use super::chunk::{Change, Chunk, KeptRecord};
use super::hash_sum::HashSum;
use super::stored::{STORED_OVERHEAD_BYTES, Slot, StoredRef, StoredValue};

#[derive(Clone, Debug)]
pub(super) struct History {
    /// A snapshot shares the chunks. Invariant: none is empty, and the change with number N is in chunk `N / CHUNK_LEN`, counted from
    /// that of `first`.
    chunks: VecDeque<Arc<Chunk>>,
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

    /// An estimate of the memory that only the history needs.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn sum(&self) -> [u8; 16] {
        self.sum.to_bytes()
    }

    /// Saves the state of a key for the next call of [`push`](Self::push), with the number of its last change.
    pub(super) fn keep(&mut self, before: Option<&Slot>) -> Option<(KeptRecord, u64)> {
        let Slot { stored, last_change } = before?;
        Some((self.newest_chunk()?.keep(stored), *last_change))
    }

    pub(super) fn push(
        &mut self,
        canonical: CanonicalKey,
        revision: u64,
        before: Option<(KeptRecord, u64)>,
        after: Option<&Arc<StoredValue>>,
    ) {
        let (before, previous) = before.unzip();
        let previous = previous.or_else(|| self.deleted.remove(&canonical)).unwrap_or(0);
        if after.is_none() {
            self.deleted.insert(canonical.clone(), self.end);
        }
        let hash = hash_change(&mut self.sum, &canonical, revision, before.as_ref().map_or(0, KeptRecord::hash));
        let Some(chunk) = self.newest_chunk() else { return };
        let change = Change { canonical, revision, before, after: after.map(|it| chunk.keep(it)), previous, hash };
        let bytes = size_of_change(&change);
        chunk.changes.push_back(change);
        self.sum.add(hash);
        (self.bytes, self.end) = (self.bytes.saturating_add(bytes), self.end.saturating_add(1));
    }

    /// The chunk for the next change.
    fn newest_chunk(&mut self) -> Option<&mut Chunk> {
        if self.chunks.len() <= self.chunk_position(self.end) {
            self.chunks.push_back(self.chunks.back().map(|full| full.successor()).unwrap_or_default().into());
        }
        self.chunks.back_mut().map(Arc::make_mut)
    }

    /// Undoes [`push`](Self::push). Returns the key, and its previous state.
    pub(super) fn pop_newest(&mut self) -> Option<(CanonicalKey, Option<Slot>)> {
        let change = Arc::make_mut(self.chunks.back_mut()?).changes.pop_back()?;
        self.end = self.end.saturating_sub(1);
        self.forget(&change, self.end);
        let (Change { canonical, before, after, previous, .. }, chunk) =
            (change, Arc::make_mut(self.chunks.back_mut()?));
        let [_, before] = [after, before].map(|kept| kept.map(|kept| chunk.take_back(kept)));
        self.chunks.pop_back_if(|chunk| chunk.changes.is_empty());
        if before.is_none() && previous >= self.first {
            self.deleted.insert(canonical.clone(), previous);
        }
        Some((canonical, before.map(|stored| Slot { stored, last_change: previous })))
    }

    pub(super) fn oldest_revision(&self) -> Option<u64> {
        Some(self.chunks.front()?.changes.front()?.revision)
    }

    /// Returns the revision of the removed change.
    pub(super) fn pop_oldest(&mut self) -> Option<u64> {
        let change = Arc::make_mut(self.chunks.front_mut()?).changes.pop_front()?;
        self.chunks.pop_front_if(|chunk| chunk.changes.is_empty());
        self.forget(&change, self.first);
        self.first = self.first.saturating_add(1);
        Some(change.revision)
    }

    fn forget(&mut self, change: &Change, number: u64) {
        self.sum.remove(change.hash);
        self.bytes = self.bytes.saturating_sub(size_of_change(change));
        if change.after.is_none() && self.deleted.get(&change.canonical) == Some(&number) {
            self.deleted.remove(&change.canonical);
        }
    }

    fn chunk_position(&self, number: u64) -> usize {
        position(number / CHUNK_LEN - self.first / CHUNK_LEN)
    }

    fn get(&self, number: u64) -> Option<(&Chunk, &Change)> {
        let offset = number.checked_sub(self.first)?.min(number % CHUNK_LEN);
        let chunk = self.chunks.get(self.chunk_position(number))?;
        Some((chunk, chunk.changes.get(position(offset))?))
    }

    /// The changes with this revision and later ones.
    pub(super) fn since(&self, revision: u64) -> impl Iterator<Item = (&Chunk, &Change)> {
        let is_older = move |change: &Change| change.revision < revision;
        let older = self.chunks.partition_point(|chunk| chunk.changes.back().is_some_and(is_older));
        self.chunks.range(older..).flat_map(move |chunk| {
            chunk.changes.range(chunk.changes.partition_point(is_older)..).map(move |change| (&**chunk, change))
        })
    }

    /// The record of a key at an earlier revision. `current` and `last_change` are its state now.
    pub(super) fn record_at<'a>(
        &'a self,
        revision: u64,
        mut current: Option<StoredRef<'a>>,
        mut last_change: u64,
        budget: &mut Budget,
    ) -> Option<StoredRef<'a>> {
        while let Some((chunk, change)) = self.get(last_change).filter(|(_, change)| change.revision > revision) {
            (current, last_change) = (chunk.record(change.before.as_ref()), change.previous);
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
        Some(self.get(*self.deleted.get(canonical)?)?.1.revision)
    }

    /// Returns the changes without copying them, for another thread.
    pub(super) fn freeze(&self) -> Vec<Arc<Chunk>> {
        self.chunks.iter().cloned().collect()
    }
}

/// Counting a shared new record too keeps the size constant once it has reached its limit. So a delete always frees quota.
fn size_of_change(Change { canonical, before, after, .. }: &Change) -> usize {
    let records = before.iter().chain(after).map(|kept| kept.len() + STORED_OVERHEAD_BYTES / 2);
    records.fold(canonical.len() + CHANGE_OVERHEAD_BYTES, usize::saturating_add)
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
