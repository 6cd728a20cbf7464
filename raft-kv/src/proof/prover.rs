//! Creates proofs on a running server.

use raft_core::error::StorageError;
use raft_core::{Digest, LogIndex};
use serde::{Deserialize, Serialize};

use super::tree::BlockHashes;
use super::{BlockProof, ChainHead, PrefixProof, ProofError, Tree};
use crate::block::Block;

/// The chain of blocks that proofs are created from.
pub trait ChainSource {
    /// The hash of the block at this height, or [`StorageError::Compacted`] if the block was removed.
    fn hash(&self, height: LogIndex) -> Result<Digest, StorageError>;

    /// The block at this height. Errors are those of [`hash`](Self::hash).
    fn block(&self, height: LogIndex) -> Result<Block, StorageError>;

    /// Searches for more blocks for a limited time. Returns whether to call it again.
    fn continue_search(&mut self) -> bool {
        false
    }
}

/// Creates proofs for a growing chain. It uses 64 bytes of memory per 256 blocks, and reads at most 512 hashes per
/// proof.
///
/// It includes only committed blocks, so its heads never become invalid.
#[derive(Clone, Debug)]
pub struct Prover {
    /// Stores only the nodes above runs of `RUN` blocks. A proof reads the hashes of at most two runs from the chain.
    tree: Tree,
    /// A block that was removed before the tree included it. No proofs are possible then.
    gone: Option<LogIndex>,
}

/// A server cannot provide a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NoProof {
    /// The server is not configured to create proofs.
    #[error("this server does not create proofs: ask another one")]
    NotServed,
    /// The block was replaced by a snapshot.
    #[error(
        "the proof needs block {height}, which this server has removed: ask a server that has all blocks since the \
         cluster was created"
    )]
    Gone {
        /// The first missing block.
        height: LogIndex,
    },
    /// This server does not have all the blocks yet.
    #[error("this server can prove blocks up to {}: ask for one of these, or try again later", .last.unwrap_or_default())]
    NotYet {
        /// The last block for which it has a head.
        last: Option<LogIndex>,
    },
    /// The requested proof cannot exist.
    #[error("{0}")]
    Impossible(#[from] ProofError),
    /// The server cannot read its chain.
    #[error("this server cannot read its log, ask another one: {what}")]
    Unreadable {
        /// The error message.
        what: String,
    },
}

impl Default for Prover {
    fn default() -> Self {
        Self { tree: Tree::keeping_from(RUN.ilog2()), gone: None }
    }
}

impl Prover {
    /// Includes up to `max` more blocks, up to the height `committed`. Returns whether more remain.
    pub fn follow(&mut self, source: &dyn ChainSource, committed: LogIndex, max: usize) -> bool {
        for _ in 0..max {
            let next = LogIndex(self.tree.size());
            if next > committed || self.gone.is_some() {
                return false;
            }
            match source.hash(next) {
                Ok(hash) => self.tree.push(&hash),
                Err(StorageError::Compacted { .. }) => self.gone = Some(next),
                Err(_) => return false,
            }
        }
        self.gone.is_none() && LogIndex(self.tree.size()) <= committed
    }

    /// The head of the included blocks.
    pub fn head(&self) -> Result<ChainHead, NoProof> {
        if let Some(height) = self.gone {
            return Err(NoProof::Gone { height });
        }
        self.tree.head().ok_or(NoProof::NotYet { last: None })
    }

    /// Proves that the block at `height` is in the chain up to `head`.
    pub fn prove_block(
        &self,
        source: &dyn ChainSource,
        height: LogIndex,
        head: LogIndex,
    ) -> Result<BlockProof, NoProof> {
        self.check_included(head)?;
        let block = source.block(height).map_err(|error| source_error(height, &error))?;
        if height > head {
            return Err(ProofError::NotInChain { height, head }.into());
        }
        let hashes = read_runs(source, height, head)?;
        Ok(self.tree.prove_block_with(&block, &self.head_at(head, &hashes)?, &hashes)?)
    }

    /// Proves that the chain up to `newer` extends the chain up to `older`.
    pub fn prove_prefix(
        &self,
        source: &dyn ChainSource,
        older: LogIndex,
        newer: LogIndex,
    ) -> Result<PrefixProof, NoProof> {
        self.check_included(newer)?;
        if older > newer {
            return Err(ProofError::NotOlder { older, newer }.into());
        }
        let hashes = read_runs(source, older, newer)?;
        Ok(self.tree.prove_prefix_with(&self.head_at(older, &hashes)?, &self.head_at(newer, &hashes)?, &hashes)?)
    }

    fn head_at(&self, height: LogIndex, hashes: &BlockHashes) -> Result<ChainHead, ProofError> {
        self.tree.head_with(height, hashes).ok_or(ProofError::OtherChain { height })
    }

    fn check_included(&self, height: LogIndex) -> Result<(), NoProof> {
        let last = self.head()?.height;
        if height <= last { Ok(()) } else { Err(NoProof::NotYet { last: Some(last) }) }
    }
}

/// Reads the hashes of the runs that contain these two blocks, up to `last`.
fn read_runs(source: &dyn ChainSource, earlier: LogIndex, last: LogIndex) -> Result<BlockHashes, NoProof> {
    let [earlier_run, last_run] = [earlier, last].map(|height| height.0 - height.0 % RUN);
    let heights = (earlier_run..last_run.min(earlier_run.saturating_add(RUN))).chain(last_run..=last.0);
    let read = |height| source.hash(height).map_err(|error| source_error(height, &error));
    heights.map(|height| Ok((height, read(LogIndex(height))?))).collect()
}

fn source_error(height: LogIndex, error: &StorageError) -> NoProof {
    match error {
        StorageError::Compacted { .. } => NoProof::Gone { height },
        error => NoProof::Unreadable { what: error.to_string() },
    }
}

const RUN: u64 = 256;

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::proof::tests::chain;

    /// A chain whose blocks below `first` are removed, and whose block `broken` cannot be read.
    #[derive(Default)]
    struct TestChain {
        blocks: Vec<Block>,
        first: u64,
        broken: Option<u64>,
        hashes_read: Cell<u64>,
    }

    impl TestChain {
        fn new(len: u64) -> Self {
            Self { blocks: chain(len).0, ..Self::default() }
        }
    }

    impl ChainSource for TestChain {
        fn hash(&self, height: LogIndex) -> Result<Digest, StorageError> {
            self.hashes_read.update(|count| count + 1);
            self.block(height).map(|block| block.hash)
        }

        fn block(&self, height: LogIndex) -> Result<Block, StorageError> {
            if height.0 < self.first {
                return Err(StorageError::Compacted { index: height, first: LogIndex(self.first) });
            }
            if self.broken == Some(height.0) {
                return Err(StorageError::Io { what: "the disk".into() });
            }
            Ok(self.blocks[height.0 as usize].clone())
        }
    }

    #[test]
    fn the_prover_includes_committed_blocks_in_limited_steps() {
        let chain = TestChain::new(700);
        let mut prover = Prover::default();
        assert_eq!(prover.head(), Err(NoProof::NotYet { last: None }));
        assert!(prover.follow(&chain, LogIndex(599), 256) && prover.follow(&chain, LogIndex(599), 256));
        assert_eq!(prover.head().unwrap().height, LogIndex(511));
        let late = prover.prove_prefix(&chain, LogIndex(1), LogIndex(599));
        assert_eq!(late, Err(NoProof::NotYet { last: Some(LogIndex(511)) }));
        assert!(!prover.follow(&chain, LogIndex(599), 256));
        let head = prover.head().unwrap();
        assert_eq!((head.height, head.hash), (LogIndex(599), chain.blocks[599].hash), "the last committed block");
        let proof = prover.prove_block(&chain, LogIndex(300), LogIndex(599)).unwrap();
        assert_eq!((proof.verify_for(&head.id()), &proof.block), (Ok(()), &chain.blocks[300]));
        let proof = prover.prove_prefix(&chain, LogIndex(0), LogIndex(599)).unwrap();
        assert_eq!((proof.verify(), proof.newer), (Ok(()), head));
        let not_there = ProofError::NotInChain { height: LogIndex(9), head: LogIndex(8) };
        assert_eq!(prover.prove_block(&chain, LogIndex(9), LogIndex(8)), Err(NoProof::Impossible(not_there)));
    }

    #[test]
    fn the_prover_creates_the_proofs_of_a_full_tree_from_at_most_two_runs() {
        let (blocks, tree, heads) = chain(1100);
        let chain = TestChain { blocks, ..TestChain::default() };
        let mut prover = Prover::default();
        for head in &heads {
            assert!(!prover.follow(&chain, head.height, 1));
            assert_eq!(prover.head(), Ok(*head));
        }
        let at = [0, 1, 7, 254, 255, 256, 257, 511, 512, 767, 768, 900, 1023, 1024, 1098, 1099].map(|at| heads[at]);
        for (older, newer) in at.iter().flat_map(|older| at.iter().map(move |newer| (older, newer))) {
            chain.hashes_read.set(0);
            let expected = tree.prove_block(&chain.blocks[older.height.0 as usize], newer);
            assert_eq!(prover.prove_block(&chain, older.height, newer.height), expected.map_err(NoProof::from));
            let expected = tree.prove_prefix(older, newer);
            assert_eq!(expected.is_ok(), older.height <= newer.height);
            assert_eq!(prover.prove_prefix(&chain, older.height, newer.height), expected.map_err(NoProof::from));
            assert!(chain.hashes_read.get() <= 4 * 256, "{:?} reads for two proofs", chain.hashes_read);
        }
    }

    #[test]
    fn the_prover_creates_no_proofs_beyond_its_end_or_from_changed_hashes() {
        let mut chain = TestChain::new(300);
        let mut prover = Prover::default();
        let last = LogIndex(299);
        prover.follow(&chain, last, 300);
        for height in [300, 301, u64::MAX].map(LogIndex) {
            assert_eq!(prover.prove_prefix(&chain, LogIndex(1), height), Err(NoProof::NotYet { last: Some(last) }));
            assert_eq!(prover.prove_block(&chain, LogIndex(1), height), Err(NoProof::NotYet { last: Some(last) }));
        }
        chain.blocks[299].hash = chain.blocks[0].hash;
        let proof = prover.prove_prefix(&chain, LogIndex(3), last).unwrap();
        assert_ne!(proof.newer, prover.head().unwrap(), "a changed hash on disk leads to another head");
    }

    #[test]
    fn removed_blocks_are_reported_and_unreadable_blocks_are_retried() {
        let mut chain = TestChain::new(900);
        let mut prover = Prover::default();
        chain.broken = Some(40);
        assert!(!prover.follow(&chain, LogIndex(899), 256));
        assert_eq!(prover.head().unwrap().height, LogIndex(39));
        chain.broken = None;
        while prover.follow(&chain, LogIndex(899), 256) {}
        // The tree has the roots of removed runs: proofs past them are possible, but not proofs of their blocks.
        chain.first = 512;
        let newest = LogIndex(899);
        assert_eq!(prover.prove_prefix(&chain, LogIndex(600), newest).unwrap().verify(), Ok(()));
        let gone = |height| NoProof::Gone { height: LogIndex(height) };
        assert_eq!(prover.prove_prefix(&chain, LogIndex(300), newest), Err(gone(256)));
        assert_eq!(prover.prove_block(&chain, LogIndex(300), newest), Err(gone(300)));
        chain.broken = Some(600);
        assert!(matches!(prover.prove_block(&chain, LogIndex(600), newest), Err(NoProof::Unreadable { .. })));
        let mut late = Prover::default();
        assert!(!late.follow(&chain, LogIndex(899), 256));
        assert_eq!(late.head(), Err(gone(0)));
        assert_eq!(late.prove_block(&chain, LogIndex(700), newest), Err(gone(0)));
    }
}
