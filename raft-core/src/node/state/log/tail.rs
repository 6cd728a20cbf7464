//! Finds out how many entries log compaction may keep within a limit in bytes.
//!
//! Compaction keeps a *tail* of entries before the snapshot's end, so that a follower that lags a little needs no
//! snapshot. A limit on their number is not enough, because large entries would fill the disk (fault S10).
//!
//! Recording the size of each entry would take memory per entry. So this file counts all appended bytes, and notes that
//! total at a few indexes, the *marks*. The difference between the current total and that of a mark is the size of the
//! entries after the mark.

use alloc::collections::VecDeque;

use crate::types::LogIndex;

/// The sizes of recent appends, added up at a few points of the log.
#[derive(Clone, Debug)]
pub(crate) struct TailSizes {
    /// Maximum size of the entries that compaction keeps, in bytes.
    limit: usize,
    /// Bytes appended since this server has started.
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

    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, total: 0, marks: VecDeque::from([(LogIndex(0), 0)]), next_mark: limit / Self::MARKS }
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
    /// It is 0 if all may stay.
    pub(super) fn last_removed(&self) -> LogIndex {
        let fits = |(_, total): &&(LogIndex, usize)| self.total.saturating_sub(*total) <= self.limit;
        self.marks.iter().find(fits).or(self.marks.back()).map_or(LogIndex(0), |(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s10_the_tail_is_limited_in_bytes() {
        for entry_bytes in [1, 10, 100, 1000, 10_000] {
            let mut tail = TailSizes::new(16_000);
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
