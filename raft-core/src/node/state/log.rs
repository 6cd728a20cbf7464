//! The replicated log: entries in memory and entries in the storage, addressed by one index.
//!
//! The node does not wait for its disk, so the newest entries exist only in memory for a while, and old ones only in
//! the storage. `Log` hides that difference from readers. It also tracks how far the entries are durable, committed and
//! applied. It only reads the storage: `node/log_changes.rs` starts the write for each change.
//!
//! An *append* is a group of entries that were added together. The *trailing entries*, or the *tail*, are covered by
//! the snapshot, and are kept so that a follower that lags a little needs no snapshot.
//!
//! ```text
//!   compacted ─┬─ trailing entries ─┬─ storage only ─┬──────────── cached in memory ───────────┐
//!              │                    │                │                                         │
//!      compacted_index ≤ snapshot_index        cache_base ≤ last_applied ≤ applying ≤ commit_index ≤ last
//! ```
//!
//! Also: `snapshot_index ≤ last_applied`, `cache_base ≤ persisted_index` and `applying ≤ persisted_index`, with two
//! exceptions. After a restart, or if the state machine is far behind, `cache_base` is above `last_applied`. When a
//! snapshot replaces the log, `applying` is above `persisted_index` until the snapshot is durable.
//!
//! Invariants:
//!
//! * Every entry that is not durable is in memory.
//! * Committed entries are never truncated.
//! * A completed write counts only for entries that are still in the log. Otherwise a write of truncated entries would
//!   make the entries that replaced them look durable (fault L5).

use alloc::borrow::Cow;
use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;

use crate::traits::storage::Storage;
use crate::types::error::StorageError;
use crate::types::message::AppendEntries;
use crate::types::{Digest, Entries, Entry, EntryMeta, LogIndex, Term, WriteId};

mod cache;
mod tail;

use cache::EntryCache;
use tail::TailSizes;

/// The log of one server. The module comment shows the order of its indexes.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    /// The last entry that compaction has removed. The storage still has its term and digest.
    compacted_index: LogIndex,
    /// The last entry that the snapshot covers.
    snapshot_index: LogIndex,
    /// The entry before the first one in `cache`. It and all earlier ones are read from the storage.
    cache_base: EntryMeta,
    cache: EntryCache,
    /// The last entry, durable or not.
    last: EntryMeta,
    /// The last entry that is durable on this server.
    persisted_index: LogIndex,
    /// The last entry that is known to be committed.
    commit_index: LogIndex,
    /// The last entry given to the state machine.
    applying: LogIndex,
    /// The last entry that the state machine has reported as applied.
    last_applied: LogIndex,
    /// The writes of entries that are not durable yet, oldest first, each with the last index that it makes durable.
    in_flight: VecDeque<(WriteId, LogIndex)>,
    tail: TailSizes,
}

impl Log {
    /// Opens the log of a storage. Only the snapshot counts as applied, so the later entries are applied again.
    pub(crate) fn open(storage: &impl Storage, tail_bytes: usize) -> Result<Self, StorageError> {
        let snapshot_index = storage.snapshot_meta()?.last_included_index;
        let index = storage.last_index();
        let last = EntryMeta { index, term: storage.term(index)?, digest: storage.digest(index)? };
        Ok(Self {
            compacted_index: storage.first_index().prev(),
            snapshot_index,
            cache_base: last,
            cache: EntryCache::default(),
            last,
            persisted_index: index,
            commit_index: storage.commit_index().max(snapshot_index),
            applying: snapshot_index,
            last_applied: snapshot_index,
            in_flight: VecDeque::new(),
            tail: TailSizes::open(storage, tail_bytes),
        })
    }

    pub(crate) const fn last(&self) -> EntryMeta {
        self.last
    }

    pub(crate) const fn persisted_index(&self) -> LogIndex {
        self.persisted_index
    }

    pub(crate) const fn commit_index(&self) -> LogIndex {
        self.commit_index
    }

    pub(crate) const fn last_applied(&self) -> LogIndex {
        self.last_applied
    }

    /// Returns the term and the digest of the entry at `index`.
    #[inline]
    pub(crate) fn entry_meta(&self, storage: &impl Storage, index: LogIndex) -> Result<EntryMeta, StorageError> {
        if index == self.last.index {
            return Ok(self.last);
        }
        match index.cmp(&self.cache_base.index) {
            Ordering::Less => Ok(EntryMeta { index, term: storage.term(index)?, digest: storage.digest(index)? }),
            Ordering::Equal => Ok(self.cache_base),
            Ordering::Greater => {
                let meta = self.cache.append_at(index).and_then(|append| append.entry_meta(index));
                meta.ok_or_else(|| self.out_of_range(index))
            }
        }
    }

    /// Returns the term of the entry at `index`. Unlike `entry_meta`, it reads no digest from the storage.
    pub(crate) fn term(&self, storage: &impl Storage, index: LogIndex) -> Result<Term, StorageError> {
        if index < self.cache_base.index {
            return storage.term(index);
        }
        self.entry_meta(storage, index).map(|meta| meta.term)
    }

    /// Returns the index and term of the highest entry at or below `index` whose term is at most `term`, or else of the
    /// last compacted entry. After a rejected append, this skips the entries that cannot match (§5.3).
    ///
    /// A binary search finds the entry, because terms never decrease along the log.
    pub(crate) fn last_of_term(
        &self,
        storage: &impl Storage,
        index: LogIndex,
        term: Term,
    ) -> Result<(LogIndex, Term), StorageError> {
        let mut low = self.compacted_index;
        let mut high = index.min(self.last.index);
        while low < high {
            // Round up, so that `low = middle` makes progress.
            let middle = LogIndex(low.0.saturating_add(high.0.saturating_sub(low.0).div_ceil(2)));
            if self.term(storage, middle)? <= term {
                low = middle;
            } else {
                high = middle.prev();
            }
        }
        Ok((low, self.term(storage, low)?))
    }

    /// Returns the entries from `first` on that fit into `max_bytes`, and their total size. There is at least one,
    /// unless `first` is beyond the log.
    pub(crate) fn slice(
        &self,
        storage: &impl Storage,
        first: LogIndex,
        max_bytes: usize,
    ) -> Result<(Entries, usize), StorageError> {
        if first > self.last.index {
            return Ok((Entries::default(), 0));
        }

        // The entries are only in the storage. Its last one may exceed `max_bytes`, so the limit is applied again.
        if first <= self.cache_base.index {
            let mut entries = storage.entries(first, self.cache_base.index, max_bytes)?;
            let (count, bytes) = count_within(entries.iter(), max_bytes);
            entries.truncate(count);
            return Ok((entries.into(), bytes));
        }

        // The usual case: the result is exactly one earlier append, which is shared instead of copied.
        let append = self.cache.append_at(first).ok_or_else(|| self.out_of_range(first))?;
        let nothing_follows = append.bytes >= max_bytes || append.last() == self.last.index;
        let fits = append.bytes <= max_bytes || append.entries.len() == 1;
        if append.first == first && nothing_follows && fits {
            return Ok((Arc::clone(&append.entries), append.bytes));
        }

        // Otherwise copy the entries from one or more appends. They are counted first, to allocate the exact size.
        let cached = || self.cache.appends_from(first).flat_map(|append| append.entries.iter());
        let rest = || cached().filter(|entry| entry.index >= first);
        let (count, bytes) = count_within(rest(), max_bytes);
        let mut entries = Vec::with_capacity(count);
        entries.extend(rest().take(count).cloned());
        Ok((entries.into(), bytes))
    }

    /// Builds an `AppendEntries` request with the entries from `next` on, and returns it with their size. If
    /// `max_bytes` is `None`, the request has no entries.
    pub(crate) fn append_entries(
        &self,
        storage: &impl Storage,
        next: LogIndex,
        max_bytes: Option<usize>,
    ) -> Result<(AppendEntries, usize), StorageError> {
        let (entries, bytes) = match max_bytes {
            Some(max_bytes) => self.slice(storage, next, max_bytes)?,
            None => (Entries::default(), 0),
        };
        let EntryMeta { index: prev_log_index, term: prev_log_term, digest } = self.entry_meta(storage, next.prev())?;
        let prev_log_hash = digest.map(Arc::new);
        let leader_commit = self.commit_index;
        Ok((AppendEntries { prev_log_index, prev_log_term, prev_log_hash, leader_commit, entries }, bytes))
    }

    /// Returns the entries from `first` to `last`, or only the first few of them: one read from the storage, or the
    /// rest of one cached append, which needs no copy.
    pub(crate) fn entries(
        &self,
        storage: &impl Storage,
        first: LogIndex,
        last: LogIndex,
    ) -> Result<Cow<'_, [Entry]>, StorageError> {
        /// Limits the memory and the time of one read from the storage.
        const READ_BYTES: usize = 1_048_576;

        if first > last {
            return Ok(Cow::Borrowed(&[]));
        }
        if first <= self.cache_base.index {
            return storage.entries(first, last.min(self.cache_base.index), READ_BYTES).map(Cow::Owned);
        }

        let append = self.cache.append_at(first).ok_or_else(|| self.out_of_range(first))?;
        let from = append.offset(first);
        let to = append.offset(last.min(append.last()));
        append.entries.get(from..=to).map(Cow::Borrowed).ok_or_else(|| self.out_of_range(first))
    }

    /// Adds entries to the end of the log, in memory. The caller writes them, and reports that with `write_begun`.
    ///
    /// Returns `None` if `entries` is empty. Otherwise the inner value has their digests, if the storage computes any.
    pub(crate) fn append(&mut self, storage: &impl Storage, entries: &Entries) -> Option<Option<Arc<[Digest]>>> {
        let first = entries.first()?;
        let last = entries.last()?;
        let digests = self.link(storage, entries);
        let digest = digests.as_deref().and_then(<[Digest]>::last).copied();
        self.last = EntryMeta { index: last.index, term: last.term, digest };
        let bytes = self.cache.push(first.index, Arc::clone(entries), digests.as_ref().map(Arc::clone));
        self.tail.appended(last.index, bytes);
        Some(digests)
    }

    /// Removes the entry at `from` and all later ones. `from` must be above `commit_index`.
    pub(crate) fn truncate(&mut self, storage: &impl Storage, from: LogIndex) -> Result<(), StorageError> {
        let last = self.entry_meta(storage, from.prev())?;
        self.cache.truncate(from);
        // The truncation reaches entries that are only in the storage, so the empty cache now begins earlier.
        if self.cache_base.index >= from {
            self.cache_base = last;
        }
        self.last = last;

        // New entries will reuse the removed indexes. Neither a completed write nor one in progress may count for them.
        self.persisted_index = self.persisted_index.min(last.index);
        for (_, end) in self.in_flight.iter_mut().filter(|(_, end)| *end > last.index) {
            mark!(TruncatedWhileWriting);
            *end = last.index;
        }
        Ok(())
    }

    /// Records that `write` makes the log durable up to its current end.
    pub(crate) fn write_begun(&mut self, write: WriteId) {
        self.in_flight.push_back((write, self.last.index));
    }

    /// The write that makes `index` durable, or `None` if it is durable already.
    #[inline]
    pub(crate) fn write_for(&self, index: LogIndex) -> Option<WriteId> {
        if index <= self.persisted_index {
            return None;
        }
        let position = self.in_flight.partition_point(|(_, last)| *last < index);
        self.in_flight.get(position).map(|(write, _)| *write)
    }

    /// Records that `write` and all earlier writes are durable.
    pub(crate) fn persisted(&mut self, write: WriteId) {
        while let Some((_, last)) = self.in_flight.pop_front_if(|(id, _)| *id <= write) {
            self.persisted_index = self.persisted_index.max(last);
        }
    }

    /// Raises the commit index to `to`, but not beyond the log. Returns whether it has changed.
    pub(crate) fn commit(&mut self, to: LogIndex) -> bool {
        let to = to.min(self.last.index);
        let raised = to > self.commit_index;
        if raised {
            self.commit_index = to;
        }
        raised
    }

    /// Returns the first and the last of the next entries to apply, and records that the state machine has them. They
    /// are committed, and durable on this server. Returns `None` if there are none, or while earlier ones are being
    /// applied.
    #[inline]
    pub(crate) fn next_to_apply(&mut self, max_bytes: usize) -> Option<(LogIndex, LogIndex)> {
        let to = self.commit_index.min(self.persisted_index);
        if to <= self.applying || self.last_applied < self.applying {
            return None;
        }
        let first = self.applying.next();
        self.applying = self.last_within(first, to, max_bytes);
        Some((first, self.applying))
    }

    /// Returns the entry with which the entries from `first` on reach `max_bytes`, but at most `to`.
    fn last_within(&self, first: LogIndex, to: LogIndex, max_bytes: usize) -> LogIndex {
        /// Limits entries that are not in memory by number, because their size is unknown.
        const STORED_ENTRIES_MAX: u64 = 4096;

        if first <= self.cache_base.index {
            return to.min(self.cache_base.index).min(LogIndex(first.0.saturating_add(STORED_ENTRIES_MAX)));
        }
        // The usual case: even the whole cache is below the limit, so nothing needs to be counted.
        if self.cache.bytes() < max_bytes {
            return to;
        }

        let mut bytes = 0_usize;
        for append in self.cache.appends_from(first) {
            // Count an append as a whole if the result cannot end in it. Otherwise count its entries one by one.
            let with_append = bytes.saturating_add(append.bytes);
            if with_append < max_bytes && append.first >= first && append.last() < to {
                bytes = with_append;
                continue;
            }
            for entry in append.entries.iter().filter(|entry| entry.index >= first) {
                if entry.index >= to {
                    return to;
                }
                bytes = bytes.saturating_add(entry.counted_bytes());
                if bytes >= max_bytes {
                    mark!(ApplyLimit);
                    return entry.index;
                }
            }
        }
        to
    }

    /// Changes the limits of the cache and of the tail, and evicts entries that no longer fit into the cache.
    pub(crate) fn set_limits(&mut self, cache_bytes: usize, tail_bytes: usize) {
        self.tail.set_limit(tail_bytes);
        self.applied(self.last_applied(), cache_bytes);
    }

    /// Records that the state machine has applied the entries up to `index`, and shrinks the cache to `cache_bytes`.
    /// It only evicts entries that are durable and applied.
    pub(crate) fn applied(&mut self, index: LogIndex, cache_bytes: usize) {
        self.last_applied = self.last_applied.max(index.min(self.applying));
        self.evict(self.last_applied.min(self.persisted_index), cache_bytes);
    }

    /// Shrinks the cached entries that are durable and committed to `max_bytes`, whether or not they are applied.
    ///
    /// A leader doesn't wait for a follower's state machine, so a slow one can fall behind without limit (fault N5). It
    /// then gets its entries from the storage.
    pub(crate) fn limit_committed(&mut self, max_bytes: usize) {
        // The usual case: even the whole cache is below the limit, so nothing needs to be counted.
        if self.cache.bytes() <= max_bytes {
            return;
        }
        let evictable = self.commit_index.min(self.persisted_index);
        let later = self.cache.appends_from(evictable).filter(|append| append.last() > evictable);
        let later_bytes: usize = later.map(|append| append.bytes).sum();
        self.evict(evictable, max_bytes.saturating_add(later_bytes));
    }

    /// Evicts the oldest entries until the cache has at most `max_bytes`, but none after `last`.
    fn evict(&mut self, last: LogIndex, max_bytes: usize) {
        while self.cache.bytes() > max_bytes {
            let Some(evicted) = self.cache.pop_front(last) else { break };
            self.cache_base = evicted;
        }
    }

    /// Returns the last entry that compaction removes for a snapshot at `snapshot_index`. The tail that stays has at
    /// most `entries_max` entries, and is also limited in bytes.
    pub(crate) fn last_removed(&self, snapshot_index: LogIndex, entries_max: u64) -> LogIndex {
        let by_number = LogIndex(snapshot_index.0.saturating_sub(entries_max));
        let by_size = self.tail.last_removed().min(snapshot_index);
        self.compacted_index.max(by_number).max(by_size)
    }

    /// Records a new snapshot that ends at `index`, and removes the entries before `first`.
    pub(crate) fn compact(&mut self, index: LogIndex, first: LogIndex) {
        self.snapshot_index = index;
        self.compacted_index = first.prev();
        while let Some(evicted) = self.cache.pop_front(self.compacted_index) {
            self.cache_base = evicted;
        }
        self.restored(index);
    }

    /// Replaces a log that lacks the snapshot's last entry. Until `write` has installed the snapshot, only committed
    /// entries still count as durable, because `write` removes all others.
    pub(crate) fn replace_by_snapshot(&mut self, snapshot: EntryMeta, write: WriteId) {
        self.persisted_index = self.persisted_index.min(self.commit_index);
        self.compacted_index = snapshot.index;
        self.snapshot_index = snapshot.index;
        self.cache_base = snapshot;
        self.last = snapshot;
        self.cache.clear();
        self.in_flight.clear();
        self.write_begun(write);
        self.restored(snapshot.index);
    }

    /// Records that the entries up to `index` are committed and applied, because a snapshot covers them.
    fn restored(&mut self, index: LogIndex) {
        self.commit_index = self.commit_index.max(index);
        self.applying = self.applying.max(index);
        self.last_applied = self.last_applied.max(index);
    }

    /// Whether every entry that is not durable has a write in progress and is in memory.
    #[cfg(debug_assertions)]
    pub(crate) fn is_being_written(&self) -> bool {
        let ends = self.in_flight.iter().map(|(_, last)| *last);
        let all = self.persisted_index.max(ends.clone().next_back().unwrap_or_default()) == self.last.index;
        all && ends.is_sorted() && self.cache_base.index <= self.persisted_index.max(self.snapshot_index)
    }

    #[cfg(debug_assertions)]
    pub(crate) const fn applying(&self) -> LogIndex {
        self.applying
    }

    pub(crate) const fn compacted_index(&self) -> LogIndex {
        self.compacted_index
    }

    pub(crate) const fn snapshot_index(&self) -> LogIndex {
        self.snapshot_index
    }

    /// Computes the digests of new entries, which continue the hash chain after the last entry. Returns `None` if the
    /// storage has no hash chain.
    fn link(&self, storage: &impl Storage, entries: &[Entry]) -> Option<Arc<[Digest]>> {
        let mut prev = self.last.digest?;
        let mut links = true;
        let link_next = |entry| {
            match storage.link(&prev, entry) {
                Some(digest) => prev = digest,
                None => links = false,
            }
            prev
        };
        // The iterator has a known length, so this allocates the `Arc` directly.
        let digests = entries.iter().map(link_next).collect();
        links.then_some(digests)
    }

    const fn out_of_range(&self, index: LogIndex) -> StorageError {
        StorageError::OutOfRange { index, last: self.last.index }
    }
}

/// The number of entries that fit into `max_bytes`, but at least one, and their size.
fn count_within<'a>(entries: impl Iterator<Item = &'a Entry>, max_bytes: usize) -> (usize, usize) {
    let mut count = 0_usize;
    let mut bytes = 0_usize;
    for entry_bytes in entries.map(Entry::counted_bytes) {
        let with_entry = bytes.saturating_add(entry_bytes);
        if count > 0 && with_entry > max_bytes {
            break;
        }
        count = count.saturating_add(1);
        bytes = with_entry;
    }
    (count, bytes)
}

#[cfg(test)]
mod tests;
