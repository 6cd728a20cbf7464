//! Maps the height of each block (its index in the Raft log) to its position in the stream of frames, and to its term.
//!
//! The index of the whole log is in memory, so it is compact: 8 bytes per block for the position. Terms rarely change,
//! so they are stored per *run* of blocks with the same term, in 16 bytes.

use raft_core::{LogIndex, Term};

/// The positions and terms of consecutive blocks.
///
/// Invariant: `positions` and `terms` are ascending, and the first item of `terms` is for the first block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BlockIndex {
    /// Height of the block before the first one.
    before: LogIndex,
    before_term: Term,
    /// One position per block, beginning with the first block.
    positions: Vec<u64>,
    /// The first height and the term of each run. Empty if there are no blocks.
    terms: Vec<(LogIndex, Term)>,
}

impl BlockIndex {
    /// An empty index that continues after this block.
    pub(super) const fn after(before: LogIndex, before_term: Term) -> Self {
        Self { before, before_term, positions: Vec::new(), terms: Vec::new() }
    }

    pub(super) const fn before(&self) -> (LogIndex, Term) {
        (self.before, self.before_term)
    }

    pub(super) const fn first(&self) -> LogIndex {
        self.before.next()
    }

    pub(super) const fn last(&self) -> LogIndex {
        LogIndex(self.before.0.saturating_add(self.positions.len() as u64))
    }

    pub(super) fn last_term(&self) -> Term {
        self.terms.last().map_or(self.before_term, |(_, term)| *term)
    }

    /// Returns the position and the term of a block, or `None` if it is not in the index.
    pub(super) fn locate(&self, height: LogIndex) -> Option<(u64, Term)> {
        let distance = height.0.checked_sub(self.first().0)?;
        let position = *self.positions.get(usize::try_from(distance).ok()?)?;
        // The block belongs to the last run that begins at or before it.
        let run = self.terms.partition_point(|(first, _)| *first <= height).checked_sub(1)?;
        Some((position, self.terms.get(run)?.1))
    }

    /// Adds a block at the end.
    pub(super) fn push(&mut self, position: u64, term: Term) {
        self.positions.push(position);

        // The first block always begins a run, even if it has the term of the block before it.
        if self.last_term() != term || self.terms.is_empty() {
            self.terms.push((self.last(), term));
        }
    }

    /// Removes the blocks from height `from` on.
    pub(super) fn truncate(&mut self, from: LogIndex) {
        self.positions.truncate(self.count_before(from));
        while self.terms.pop_if(|(first, _)| *first >= from).is_some() {}
    }

    /// Removes the blocks before `first`, which is at most the height after the last block.
    pub(super) fn keep_from(&mut self, first: LogIndex) {
        let before_term = self.locate(first.prev()).map_or(self.before_term, |(_, term)| term);
        self.positions.drain(..self.count_before(first).min(self.positions.len()));
        self.before = first.prev();
        self.before_term = before_term;

        // The run that contains `first` becomes the first run, and now begins there.
        let run = self.terms.partition_point(|(from, _)| *from <= first).saturating_sub(1);
        self.terms.drain(..run);
        if let Some((from, _)) = self.terms.first_mut() {
            *from = (*from).max(first);
        }
        if self.positions.is_empty() {
            self.terms.clear();
        }
    }

    /// The distance from the first block to `height`, which may exceed the number of blocks.
    fn count_before(&self, height: LogIndex) -> usize {
        usize::try_from(height.0.saturating_sub(self.first().0)).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_index_equals_a_plain_list(steps in prop::collection::vec((0..5_u8, 0_u64..4), 0..40)) {
            let (mut index, mut list, mut offset) = (BlockIndex::default(), Vec::<(u64, Term)>::new(), 0);
            let mut before = 0;
            for (step, number) in steps {
                if step < 3 {
                    offset += 1 + number;
                    let term = Term(list.last().map_or(0, |(_, term)| term.0) + number / 2);
                    list.push((offset, term));
                    index.push(offset, term);
                } else if step == 3 {
                    before = (before + number as usize).min(list.len());
                    index.keep_from(LogIndex(before as u64 + 1));
                } else {
                    let from = (list.len() as u64).saturating_sub(number).max(before as u64) + 1;
                    list.truncate(from as usize - 1);
                    index.truncate(LogIndex(from));
                }
                prop_assert_eq!(index.last(), LogIndex(list.len() as u64));
                prop_assert_eq!(index.last_term(), list.last().map_or(Term(0), |(_, term)| *term));
                let before_term = before.checked_sub(1).map_or(Term(0), |at| list[at].1);
                prop_assert_eq!(index.before(), (LogIndex(before as u64), before_term));
                for height in 0..list.len() + 2 {
                    let expected = height.checked_sub(1).filter(|at| *at >= before).and_then(|at| list.get(at).copied());
                    prop_assert_eq!(index.locate(LogIndex(height as u64)), expected);
                }
            }
        }
    }
}
