//! A Merkle tree over the hashes of blocks.

use std::collections::BTreeMap;

use ct_merkle::{indices_for_consistency_proof, indices_for_inclusion_proof};
use raft_core::{Digest, LogIndex};
use sha2::{Digest as _, Sha256};

use super::{BlockProof, ChainHead, HEIGHT_END, PrefixProof, ProofError};
use crate::block::Block;

/// A Merkle tree over all blocks from the genesis on.
///
/// To compute heads, it stores at most 62 hashes. To create proofs, it also stores 64 bytes per block.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    size: u64,
    last: Option<Digest>,
    /// The roots of the largest complete subtrees, from the left: one for each bit that is set in `size`.
    peaks: Vec<Digest>,
    nodes: Option<StoredNodes>,
}

#[derive(Clone, Debug)]
struct StoredNodes {
    /// Leaves have level 0.
    lowest: u32,
    /// For each level from `lowest` on: the roots of all complete subtrees of 2^level leaves, from the left.
    levels: Vec<Vec<Digest>>,
}

pub(super) type BlockHashes = BTreeMap<u64, Digest>;

impl Tree {
    /// Creates an empty tree that can compute heads, but no proofs.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty tree that can create proofs.
    #[must_use]
    pub fn keeping_nodes() -> Self {
        Self::keeping_from(0)
    }

    /// Stores only the nodes from the level `lowest` on. Proofs then need the hashes of blocks.
    pub(super) fn keeping_from(lowest: u32) -> Self {
        Self { nodes: Some(StoredNodes { lowest, levels: Vec::new() }), ..Self::default() }
    }

    /// Appends the hash of the next block, beginning with the genesis.
    pub fn push(&mut self, hash: &Digest) {
        let mut node = leaf(hash);
        self.store(0, node);
        // This works like incrementing a binary number: each trailing 1 bit of `size` is a subtree to be merged.
        for level in 0..self.size.trailing_ones() {
            let Some(left) = self.peaks.pop() else { break };
            node = parent(&left, &node);
            self.store(level.saturating_add(1), node);
        }
        self.peaks.push(node);
        self.size = self.size.saturating_add(1);
        self.last = Some(*hash);
    }

    /// The number of blocks.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// The head of the chain; `None` if it is empty.
    #[must_use]
    pub fn head(&self) -> Option<ChainHead> {
        let (last, others) = self.peaks.split_last()?;
        let root = others.iter().rfold(*last, |right, left| parent(left, &right));
        Some(ChainHead { height: LogIndex(self.size.saturating_sub(1)), hash: self.last?, root })
    }

    /// Proves that the block is in the chain of `head`, a current or earlier head of this tree.
    pub fn prove_block(&self, block: &Block, head: &ChainHead) -> Result<BlockProof, ProofError> {
        self.prove_block_with(block, head, &BlockHashes::new())
    }

    pub(super) fn prove_block_with(
        &self,
        block: &Block,
        head: &ChainHead,
        hashes: &BlockHashes,
    ) -> Result<BlockProof, ProofError> {
        self.check(head, hashes)?;
        let not_in_chain = ProofError::NotInChain { height: block.height, head: head.height };
        if block.height > head.height
            || self.node(block.height.0.saturating_mul(2), head.size(), hashes) != Some(leaf(&block.hash))
        {
            return Err(not_in_chain);
        }
        let path = self.path(&indices_for_inclusion_proof(head.size(), block.height.0), head, hashes)?;
        Ok(BlockProof { head: *head, block: block.clone(), path })
    }

    /// Proves that `newer` extends `older`. Both are current or earlier heads of this tree.
    pub fn prove_prefix(&self, older: &ChainHead, newer: &ChainHead) -> Result<PrefixProof, ProofError> {
        self.prove_prefix_with(older, newer, &BlockHashes::new())
    }

    pub(super) fn prove_prefix_with(
        &self,
        older: &ChainHead,
        newer: &ChainHead,
        hashes: &BlockHashes,
    ) -> Result<PrefixProof, ProofError> {
        if older.height > newer.height {
            return Err(ProofError::NotOlder { older: older.height, newer: newer.height });
        }
        self.check(newer, hashes)?;
        self.check(older, hashes)?;
        let added = newer.size().saturating_sub(older.size());
        let path = self.path(&indices_for_consistency_proof(older.size(), added), newer, hashes)?;
        Ok(PrefixProof { older: *older, newer: *newer, path })
    }

    pub(super) fn head_with(&self, height: LogIndex, hashes: &BlockHashes) -> Option<ChainHead> {
        let size = height.0.checked_add(1).filter(|size| *size <= self.size.min(HEIGHT_END))?;
        Some(ChainHead { height, hash: *hashes.get(&height.0)?, root: self.root(0, size, hashes)? })
    }

    fn check(&self, head: &ChainHead, hashes: &BlockHashes) -> Result<(), ProofError> {
        if self.nodes.is_none() {
            return Err(ProofError::NoNodes);
        }
        let is_known = head.height.0 < self.size.min(HEIGHT_END)
            && self.root(0, head.size(), hashes) == Some(head.root)
            && self.node(head.height.0.saturating_mul(2), head.size(), hashes) == Some(leaf(&head.hash));
        if is_known { Ok(()) } else { Err(ProofError::OtherChain { height: head.height }) }
    }

    fn path(&self, indices: &[u64], head: &ChainHead, hashes: &BlockHashes) -> Result<Vec<Digest>, ProofError> {
        let nodes: Option<Vec<Digest>> = indices.iter().map(|index| self.node(*index, head.size(), hashes)).collect();
        nodes.ok_or(ProofError::OtherChain { height: head.height })
    }

    /// The node with this index in the tree over the first `size` blocks. Leaves have even indices, and each parent's
    /// index is between those of its children.
    fn node(&self, index: u64, size: u64, hashes: &BlockHashes) -> Option<Digest> {
        let level = index.trailing_ones();
        let first = index.checked_shr(level.saturating_add(1)).unwrap_or(0).checked_shl(level)?;
        self.root(first, first.checked_add(1_u64.checked_shl(level)?)?.min(size), hashes)
    }

    /// The root of the blocks from `first` to before `end`. `first` must be the start of a subtree.
    fn root(&self, first: u64, end: u64, hashes: &BlockHashes) -> Option<Digest> {
        let count = end.checked_sub(first).filter(|count| *count > 0)?;
        let level = count.ilog2();
        let stored = self.nodes.as_ref()?;
        if let Some(above) = level.checked_sub(stored.lowest)
            && count.is_power_of_two()
        {
            let at = usize::try_from(first.checked_shr(level)?).ok()?;
            return stored.levels.get(above as usize)?.get(at).copied();
        }
        if count == 1 {
            return hashes.get(&first).map(leaf);
        }
        let middle = first.checked_add(count.checked_next_power_of_two()? / 2)?;
        Some(parent(&self.root(first, middle, hashes)?, &self.root(middle, end, hashes)?))
    }

    fn store(&mut self, level: u32, node: Digest) {
        let Some(StoredNodes { lowest, levels }) = &mut self.nodes else { return };
        let Some(above) = level.checked_sub(*lowest) else { return };
        match levels.get_mut(above as usize) {
            Some(nodes) => nodes.push(node),
            None => levels.push(vec![node]),
        }
    }
}

fn leaf(hash: &Digest) -> Digest {
    Digest(Sha256::new().chain_update([0]).chain_update(hash.0).finalize().into())
}

fn parent(left: &Digest, right: &Digest) -> Digest {
    Digest(Sha256::new().chain_update([1]).chain_update(left.0).chain_update(right.0).finalize().into())
}
