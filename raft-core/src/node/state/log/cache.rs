//! The newest entries of the log, in memory.
//!
//! Entries that were appended together share one slice, so that a leader can send them to every follower without a
//! copy.

use alloc::collections::VecDeque;
use alloc::sync::Arc;

use crate::types::{Digest, Entries, Entry, EntryMeta, LogIndex};

#[derive(Clone, Debug, Default)]
pub(super) struct EntryCache {
    appends: VecDeque<CachedAppend>,
    bytes: usize,
}

/// Never empty.
#[derive(Clone, Debug)]
pub(super) struct CachedAppend {
    pub(super) first: LogIndex,
    pub(super) entries: Entries,
    digests: Option<Arc<[Digest]>>,
    pub(super) bytes: usize,
}

impl EntryCache {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size of the entries.
    pub(super) fn push(&mut self, first: LogIndex, entries: Entries, digests: Option<Arc<[Digest]>>) -> usize {
        let bytes = total_cost(&entries);
        self.bytes = self.bytes.saturating_add(bytes);
        self.appends.push_back(CachedAppend { first, entries, digests, bytes });
        bytes
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn truncate(&mut self, from: LogIndex) {
        while let Some(append) = self.appends.pop_back_if(|append| append.last() >= from) {
            self.bytes = self.bytes.saturating_sub(append.bytes);
            if append.first < from {
                let append = append.prefix(from);
                self.bytes = self.bytes.saturating_add(append.bytes);
                self.appends.push_back(append);
            }
        }
    }

    pub(super) fn pop_front(&mut self, index: LogIndex) -> Option<EntryMeta> {
        let append = self.appends.pop_front_if(|append| append.last() <= index)?;
        self.bytes = self.bytes.saturating_sub(append.bytes);
        append.entry_meta(append.last())
    }

    pub(super) fn appends_from(&self, index: LogIndex) -> impl Iterator<Item = &CachedAppend> {
        self.appends.range(self.position(index)..)
    }

    pub(super) fn append_at(&self, index: LogIndex) -> Option<&CachedAppend> {
        self.appends.get(self.position(index)).filter(|append| append.first <= index && index <= append.last())
    }

    /// Position of the last append that begins at or before `index`, or 0. Most lookups are for the newest entries, so
    /// the search begins at the end.
    fn position(&self, index: LogIndex) -> usize {
        let begins_after = |at: usize| self.appends.get(at).is_some_and(|append| append.first > index);
        let mut high = self.appends.len();
        let mut low = high.saturating_sub(1);
        let mut step = 1_usize;
        while begins_after(low) && low > 0 {
            high = low;
            low = low.saturating_sub(step);
            step = step.saturating_mul(2);
        }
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
    /// Computed, because reading it from the entry costs a cache miss.
    pub(super) fn last(&self) -> LogIndex {
        LogIndex(self.first.0.saturating_add(self.entries.len() as u64).saturating_sub(1))
    }

    pub(super) fn offset(&self, index: LogIndex) -> usize {
        usize::try_from(index.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX)
    }

    pub(super) fn entry_meta(&self, index: LogIndex) -> Option<EntryMeta> {
        let offset = self.offset(index);
        let entry = self.entries.get(offset)?;
        let digest = self.digests.as_ref().and_then(|digests| digests.get(offset)).copied();
        Some(EntryMeta { index, term: entry.term, digest })
    }

    fn prefix(&self, end: LogIndex) -> Self {
        let count = self.offset(end);
        let entries: Entries = self.entries.iter().take(count).cloned().collect();
        let digests = self.digests.as_ref().map(|digests| digests.iter().take(count).copied().collect());
        let bytes = total_cost(&entries);
        Self { first: self.first, entries, digests, bytes }
    }
}

fn total_cost(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::counted_bytes).fold(0, usize::saturating_add)
}
