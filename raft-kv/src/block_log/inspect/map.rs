//! The positions of the blocks that an inspection has found, in 8 bytes per block.
//!
//! Damage and missing segments leave gaps in the chain, so the map consists of *runs* of consecutive blocks. A gap may
//! hide a truncation. The blocks before it may therefore be *overruled*: a later leader has replaced them. For that
//! reason, each run has its own record of which blocks are committed.

use std::ops::RangeInclusive;

use raft_core::{Digest, LogIndex};

/// Maps the height of a block to its position in the stream of frames.
///
/// Runs are not empty and are in ascending order. Two runs are adjacent only if the hash between them is unknown.
#[derive(Debug, Default)]
pub(super) struct BlockMap {
    runs: Vec<BlockRun>,
}

/// Blocks with consecutive heights.
#[derive(Debug)]
struct BlockRun {
    /// Height of the first block.
    first: u64,
    /// Hash of the block before the first one, unless it was lost.
    before: Option<Digest>,
    positions: Vec<u64>,
    /// The blocks up to this height are committed. That proves nothing about an earlier run, which may end with
    /// overruled blocks.
    committed: LogIndex,
}

/// Where to find the hash of the previous block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrevBlock {
    /// The block begins a run, which stores this hash; `None` if it was lost.
    Known(Option<Digest>),
    /// The previous block is at this position.
    At(u64),
}

impl BlockMap {
    /// Adds a block, which replaces all blocks at its height and above. `before` is the hash of the previous block, if
    /// it is known.
    pub(super) fn append(&mut self, height: LogIndex, position: u64, before: Option<Digest>) {
        self.truncate(height);
        match self.runs.last_mut() {
            // Without the previous hash, nothing shows that the block belongs to the chain of this run.
            Some(run) if run.end() == height.0 && before.is_some() => run.positions.push(position),
            _ => {
                self.runs.push(BlockRun { first: height.0, before, positions: vec![position], committed: LogIndex(0) })
            }
        }
    }

    /// Removes the blocks from height `from` on.
    pub(super) fn truncate(&mut self, from: LogIndex) {
        while let Some(run) = self.runs.last_mut() {
            let kept = usize::try_from(from.0.saturating_sub(run.first)).unwrap_or(usize::MAX);
            run.positions.truncate(kept);
            run.committed = run.committed.min(from.prev());
            if !run.positions.is_empty() {
                return;
            }
            self.runs.pop();
        }
    }

    /// Records that the block which is now at this height is committed.
    pub(super) fn commit(&mut self, height: LogIndex) {
        if let Some(run) = self.runs.iter_mut().rfind(|run| (run.first..run.end()).contains(&height.0)) {
            run.committed = run.committed.max(height);
        }
    }

    /// Records that the chain of the last block is committed up to this height. Before a gap, that height may have an
    /// overruled block.
    pub(super) fn commit_in_last_run(&mut self, height: LogIndex) {
        if self.runs.last().is_some_and(|run| run.first <= height.0) {
            self.commit(height);
        }
    }

    /// Returns the heights that are known to be committed, as at most one range per run.
    pub(super) fn committed(&self) -> impl Iterator<Item = RangeInclusive<LogIndex>> + '_ {
        self.runs.iter().map(|run| LogIndex(run.first)..=run.committed).filter(|heights| !heights.is_empty())
    }

    /// Returns the position of a block, and where to find the hash before it.
    pub(super) fn locate(&self, height: LogIndex) -> Option<(u64, PrevBlock)> {
        let at = self.runs.partition_point(|run| run.first <= height.0).checked_sub(1)?;
        let run = self.runs.get(at)?;
        let skip = usize::try_from(height.0.checked_sub(run.first)?).ok()?;
        let position = *run.positions.get(skip)?;
        let before = match skip.checked_sub(1).and_then(|at| run.positions.get(at)) {
            Some(position) => PrevBlock::At(*position),
            None => PrevBlock::Known(run.before),
        };
        Some((position, before))
    }

    /// Returns the first and the last height of each run.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (LogIndex, LogIndex)> + '_ {
        self.runs.iter().map(|run| (LogIndex(run.first), LogIndex(run.end().saturating_sub(1))))
    }

    /// Returns the first and the last height of the first gap after block `above`, in a log that should reach block
    /// `last`.
    pub(super) fn missing(&self, above: LogIndex, last: LogIndex) -> Option<(LogIndex, LogIndex)> {
        let mut next = above.next();
        for (first, end) in self.ranges().filter(|(_, end)| *end > above) {
            if first > next {
                return Some((next, first.prev()));
            }
            next = end.next();
        }
        if next <= last { Some((next, last)) } else { None }
    }
}

impl BlockRun {
    /// The height after the last block.
    const fn end(&self) -> u64 {
        self.first.saturating_add(self.positions.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c9_a_digest_after_a_gap_proves_nothing_about_the_blocks_before_it() {
        let mut map = BlockMap::default();
        for height in [1, 2, 3, 8, 9] {
            map.append(LogIndex(height), height, Some(Digest([1; 32])));
        }
        map.commit_in_last_run(LogIndex(3));
        map.commit_in_last_run(LogIndex(8));
        assert_eq!(Vec::from_iter(map.committed()), [LogIndex(8)..=LogIndex(8)]);
    }

    #[test]
    fn blocks_are_found_across_gaps_and_truncations() {
        let hash = Some(Digest([1; 32]));
        let mut map = BlockMap::default();
        (1..=5).for_each(|height| map.append(LogIndex(height), height * 10, hash));
        map.append(LogIndex(8), 80, None);
        map.append(LogIndex(9), 90, hash);
        let ranges = |map: &BlockMap| map.ranges().map(|(first, last)| (first.0, last.0)).collect::<Vec<_>>();
        assert_eq!(ranges(&map), [(1, 5), (8, 9)]);
        assert_eq!(map.locate(LogIndex(1)), Some((10, PrevBlock::Known(hash))));
        assert_eq!(map.locate(LogIndex(5)), Some((50, PrevBlock::At(40))));
        assert_eq!((map.locate(LogIndex(6)), map.locate(LogIndex(0))), (None, None));
        assert_eq!(map.locate(LogIndex(8)), Some((80, PrevBlock::Known(None))));
        let missing = |above, last| map.missing(LogIndex(above), LogIndex(last)).map(|(first, last)| (first.0, last.0));
        assert_eq!((missing(2, 9), missing(7, 9), missing(7, 11)), (Some((6, 7)), None, Some((10, 11))));
        map.append(LogIndex(4), 44, hash);
        assert_eq!((ranges(&map), map.locate(LogIndex(4))), (vec![(1, 4)], Some((44, PrevBlock::At(30)))));
        map.truncate(LogIndex(1));
        assert_eq!(ranges(&map), []);
    }
}
