//! Finds out how many entries log compaction may keep within a limit in bytes.
//!
//! Compaction keeps a *tail* of entries before the snapshot's end, so that a follower that lags a little needs no
//! snapshot. The limit is in bytes, because any fixed number of entries would be too few if they are small, and would
//! fill the disk if they are large (fault S10).
//!
//! Recording the size of each entry would take memory per entry. So this file counts all appended bytes, and notes that
//! total at a few indexes, the *marks*. The difference between the current total and that of a mark is the size of the
//! entries after the mark.
//!
//! The marks aren't stored, so a starting server rebuilds them by reading the end of its log.

use alloc::collections::VecDeque;

use crate::traits::storage::Storage;
use crate::types::LogIndex;

/// The sizes of recent appends, added up at a few points of the log.
#[derive(Clone, Debug)]
pub(super) struct TailSizes {
    /// Maximum size of the entries that compaction keeps, in bytes.
    limit: usize,
    /// The size of the entries that were counted at the start, plus all bytes appended since.
    total: usize,
    /// An index with the total at that time, oldest first. The first one stands for all older entries. A truncation
    /// leaves the marks unchanged: the removed entries still count, which only shortens the tail.
    marks: VecDeque<(LogIndex, usize)>,
    /// The total at which to add the next mark.
    next_mark: usize,
}

impl TailSizes {
    /// The number of marks per `limit` bytes. The tail may be about one such part smaller than the limit allows.
    const MARKS: usize = 16;

    /// The number of entries per read in `open`. It's small because the entries may be large.
    const READ_ENTRIES: u64 = 16;

    /// Measures the stored log from its end backwards, and stops once it has read more than `limit` bytes.
    ///
    /// It also stops at an entry that it can't read. The server may never need that entry, so the error only shortens
    /// the tail.
    pub(super) fn open(storage: &impl Storage, limit: usize) -> Self {
        let compacted = storage.first_index().prev();
        // `total` covers the entries after `index`. Until the loop ends, a mark holds the size of the entries after it.
        let mut index = storage.last_index();
        let mut total = 0_usize;
        let mut marks = VecDeque::from([(index, 0)]);
        let mut next_mark = 0;
        while index > compacted && total <= limit {
            let before = compacted.max(LogIndex(index.0.saturating_sub(Self::READ_ENTRIES)));
            let Ok(entries) = storage.entries(before.next(), index, usize::MAX) else { break };
            for entry in entries.iter().rev() {
                total = total.saturating_add(entry.counted_bytes());
                // The marks are denser near the end of the log, so that they stay precise when a host lowers the limit
                // to this group's share.
                if total >= next_mark || entry.index.prev() == compacted {
                    marks.push_front((entry.index.prev(), total));
                    next_mark = total.saturating_add(total / Self::MARKS);
                }
            }
            index = before;
        }

        for (_, bytes) in &mut marks {
            *bytes = total.saturating_sub(*bytes);
        }
        Self { limit, total, marks, next_mark: total.saturating_add(limit / Self::MARKS) }
    }

    /// Changes the limit. The next append adds a mark, so that the new distance between marks applies at once.
    pub(super) const fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
        self.next_mark = self.total;
    }

    /// Counts an append of `bytes` that ends at `last`, and adds a mark if one is due.
    pub(super) fn appended(&mut self, last: LogIndex, bytes: usize) {
        self.total = self.total.saturating_add(bytes);
        if self.total < self.next_mark {
            return;
        }

        self.next_mark = self.total.saturating_add(self.limit / Self::MARKS);
        self.marks.push_back((last, self.total));

        // The first mark is no longer needed once the second one is beyond the limit too.
        while self.marks.get(1).is_some_and(|(_, total)| self.total.saturating_sub(*total) > self.limit) {
            self.marks.pop_front();
        }
    }

    /// Returns the last entry that must be removed: that of the oldest mark after which the entries fit into the limit.
    pub(super) fn last_removed(&self) -> LogIndex {
        let fits = |(_, total): &&(LogIndex, usize)| self.total.saturating_sub(*total) <= self.limit;
        self.marks.iter().find(fits).or(self.marks.back()).map_or(LogIndex(0), |(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::traits::storage::MemStorage;
    use crate::types::action::{Write, WriteOp};
    use crate::types::quorum::Configuration;
    use crate::types::{Entry, Incarnation, Payload, Term, WriteId};

    /// A log of `count` entries that each count as `entry_bytes`.
    fn stored(count: u64, entry_bytes: usize) -> MemStorage {
        let payload = Payload::Command(vec![0; entry_bytes - Entry::counted_bytes_of(&[])].into());
        let entry = |index| Entry { index: LogIndex(index), term: Term(1), payload: payload.clone() };
        let mut storage = MemStorage::new(Configuration::new([]), Incarnation::UNKNOWN);
        if count > 0 {
            let op = WriteOp::Append { entries: (1..=count).map(entry).collect(), digests: None };
            storage.write(Write { id: WriteId(1), op }).unwrap();
        }
        storage
    }

    #[test]
    fn s10_stored_entries_count_towards_the_limit_and_towards_a_share_of_it() {
        const LIMIT: usize = 1_000_000;
        for (count, entry_bytes) in [(1, 24), (1000, 24), (50_000, 24), (5000, 1000), (100, 300_000)] {
            for share in [LIMIT, LIMIT / 10, LIMIT / 1000] {
                let mut tail = TailSizes::open(&stored(count, entry_bytes), LIMIT);
                assert!(tail.total <= LIMIT + TailSizes::READ_ENTRIES as usize * entry_bytes);
                tail.set_limit(share);
                let kept = (count - tail.last_removed().0) as usize * entry_bytes;
                assert!(kept <= share, "{kept} of {share}");
                let is_precise = kept + entry_bytes + share / TailSizes::MARKS >= share;
                assert!(is_precise || tail.last_removed() == LogIndex(0), "{kept} of {share}");
            }
        }
    }

    #[test]
    fn s10_the_tail_is_limited_in_bytes() {
        for entry_bytes in [1, 10, 100, 1000, 10_000] {
            let mut tail = TailSizes::open(&stored(0, 24), 16_000);
            for index in 1..=100_000 {
                tail.appended(LogIndex(index), entry_bytes);
                let kept = (index - tail.last_removed().0) * entry_bytes as u64;
                assert!(kept <= 16_000, "{kept}");
                let is_precise = kept + entry_bytes as u64 + 1000 >= 16_000;
                assert!(is_precise || index * (entry_bytes as u64) < 16_000, "{kept}");
                assert!(tail.marks.len() <= 20);
            }
        }
    }
}
