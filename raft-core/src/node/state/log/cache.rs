//! The newest entries of the log, in memory.
//!
//! The cache has all entries that are not durable yet, and recent ones that the followers and the state machine will
//! probably need. `Log` decides when to evict them.
//!
//! Entries that were appended together stay together, as one *append*. They share one slice, so that a leader can send
//! them to every follower without a copy.

use alloc::collections::VecDeque;
use alloc::sync::Arc;

use crate::types::{Digest, Entries, Entry, EntryMeta, LogIndex};

/// Consecutive entries, grouped into appends.
#[derive(Clone, Debug, Default)]
pub(super) struct EntryCache {
    /// Oldest first, without gaps.
    appends: VecDeque<CachedAppend>,
    /// The total size of `appends`.
    bytes: usize,
}

/// Entries that were appended together. There is at least one.
#[derive(Clone, Debug)]
pub(super) struct CachedAppend {
    /// Index of the first entry.
    pub(super) first: LogIndex,
    pub(super) entries: Entries,
    /// One digest per entry, if the storage has a hash chain.
    digests: Option<Arc<[Digest]>>,
    /// The sum of `Entry::counted_bytes`.
    pub(super) bytes: usize,
}

impl EntryCache {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an append after the last one. Returns the size of its entries.
    pub(super) fn push(&mut self, first: LogIndex, entries: Entries, digests: Option<Arc<[Digest]>>) -> usize {
        let bytes = total_bytes(&entries);
        self.bytes = self.bytes.saturating_add(bytes);
        self.appends.push_back(CachedAppend { first, entries, digests, bytes });
        bytes
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Removes the entry at `from` and all later ones.
    pub(super) fn truncate(&mut self, from: LogIndex) {
        while let Some(append) = self.appends.pop_back_if(|append| append.last() >= from) {
            self.bytes = self.bytes.saturating_sub(append.bytes);
            // The cut is inside this append, so its first part stays.
            if append.first < from {
                let append = append.prefix(from);
                self.bytes = self.bytes.saturating_add(append.bytes);
                self.appends.push_back(append);
            }
        }
    }

    /// Evicts the oldest append if it ends at or before `index`. Returns its last entry.
    pub(super) fn pop_front(&mut self, index: LogIndex) -> Option<EntryMeta> {
        let append = self.appends.pop_front_if(|append| append.last() <= index)?;
        self.bytes = self.bytes.saturating_sub(append.bytes);
        append.entry_meta(append.last())
    }

    /// Returns the append that contains `index`, and all later ones.
    pub(super) fn appends_from(&self, index: LogIndex) -> impl Iterator<Item = &CachedAppend> {
        self.appends.range(self.position(index)..)
    }

    /// Returns the append that contains `index`.
    pub(super) fn append_at(&self, index: LogIndex) -> Option<&CachedAppend> {
        self.appends.get(self.position(index)).filter(|append| append.first <= index && index <= append.last())
    }

    /// Position of the last append that begins at or before `index`, or 0. Most lookups are for the newest entries, so
    /// the search begins at the end.
    fn position(&self, index: LogIndex) -> usize {
        let begins_after = |at: usize| self.appends.get(at).is_some_and(|append| append.first > index);

        // Go back in steps that double, until the result is in `low..high`.
        let mut high = self.appends.len();
        let mut low = high.saturating_sub(1);
        let mut step = 1_usize;
        while begins_after(low) && low > 0 {
            high = low;
            low = low.saturating_sub(step);
            step = step.saturating_mul(2);
        }

        // Find it there with a binary search.
        while high.saturating_sub(low) > 1 {
            let middle = low.midpoint(high);
            if begins_after(middle) {
                high = middle;
            } else {
                low = middle;
            }
        }
        low
    }
}

impl CachedAppend {
    /// Returns the index of the last entry. It is computed, because reading it from the entry costs a CPU cache miss.
    pub(super) fn last(&self) -> LogIndex {
        LogIndex(self.first.0.saturating_add(self.entries.len() as u64).saturating_sub(1))
    }

    /// Returns the position of the entry at `index` in `entries`.
    pub(super) fn offset(&self, index: LogIndex) -> usize {
        usize::try_from(index.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX)
    }

    pub(super) fn entry_meta(&self, index: LogIndex) -> Option<EntryMeta> {
        let offset = self.offset(index);
        let entry = self.entries.get(offset)?;
        let digest = self.digests.as_ref().and_then(|digests| digests.get(offset)).copied();
        Some(EntryMeta { index, term: entry.term, digest })
    }

    /// Returns a copy of the entries before `end`.
    fn prefix(&self, end: LogIndex) -> Self {
        let count = self.offset(end);
        let entries: Entries = self.entries.iter().take(count).cloned().collect();
        let digests = self.digests.as_ref().map(|digests| digests.iter().take(count).copied().collect());
        let bytes = total_bytes(&entries);
        Self { first: self.first, entries, digests, bytes }
    }
}

fn total_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::counted_bytes).fold(0, usize::saturating_add)
}
