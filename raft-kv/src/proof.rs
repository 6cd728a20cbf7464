//! Proofs about the chain of blocks, for clients that do not have the chain.
//!
//! The blocks are the leaves of a Merkle tree (RFC 6962, RFC 9162), beginning with the genesis, block 0. A
//! [`BlockProof`] shows that a block is in the chain of a [`ChainHead`]. A [`PrefixProof`] shows that a chain extends
//! an older one: no earlier block was changed or removed.
//!
//! The proofs provide *tamper evidence*. A client stores the [`id`](ChainHead::id) of a head, and later checks that a
//! newer chain extends it. They do **not** provide Byzantine fault tolerance: an attacker who controls a majority can
//! write another chain with valid proofs. Only a head that was stored elsewhere reveals this.
//!
//! Store only heads of committed blocks, because other blocks may be replaced. A [`Prover`] creates no others.
//!
//! # Hashes
//!
//! ```text
//! leaf     SHA-256(0x00 | hash of the block)
//! node     SHA-256(0x01 | left | right): `left` covers the largest power of two that is less than the number of leaves
//! head id  SHA-256(0x02 | height 8, little-endian | hash of the block at that height | root)
//! ```
//!
//! The id covers the height, because a path can be valid for trees of several sizes.
//!
//! # File format
//!
//! JSON, with hashes and payloads in lower-case hexadecimal. Any changed byte, except for whitespace, makes the proof
//! invalid, or a proof for another head.
//!
//! ```text
//! {"proof": "raft-kv block 1",
//!  "head":  {"height": 9, "hash": "…", "root": "…", "id": "…"},
//!  "block": {"height": 4, "term": 1, "kind": 1, "prev_hash": "…", "hash": "…", "payload": "…"},
//!  "path":  ["…", …]}                      from the sibling of the leaf upwards: PATH in RFC 6962, §2.1.1
//!
//! {"proof": "raft-kv prefix 1",
//!  "older": {…}, "newer": {…},             heads, as above
//!  "path":  ["…", …]}                      PROOF in RFC 6962, §2.1.2
//! ```

use ct_merkle::{ConsistencyProof, InclusionProof, RootHash};
use raft_core::{Digest, LogIndex};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::block::Block;

mod prover;
mod text;
mod tree;

pub use prover::{ChainSource, NoProof, Prover};
pub use tree::Tree;

/// Identifies a chain of blocks up to some height.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "text::HeadText", into = "text::HeadText")]
pub struct ChainHead {
    /// The height of the last block.
    pub height: LogIndex,
    /// The hash of the last block.
    pub hash: Digest,
    /// The root of the Merkle tree.
    pub root: Digest,
}

/// Shows that a block is in the chain of a head.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlockProof {
    /// The head of the chain.
    pub head: ChainHead,
    /// The block with its content.
    #[serde(with = "text::BlockText")]
    pub block: Block,
    /// The siblings from the leaf to the root.
    #[serde(with = "text::digests")]
    pub path: Vec<Digest>,
}

/// Shows that a chain extends an older one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrefixProof {
    /// The head of the shorter chain.
    pub older: ChainHead,
    /// The head of the longer chain.
    pub newer: ChainHead,
    /// The hashes from which both roots can be computed.
    #[serde(with = "text::digests")]
    pub path: Vec<Digest>,
}

/// The content of a proof file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "proof")]
pub enum Proof {
    /// A block proof.
    #[serde(rename = "raft-kv block 1")]
    Block(BlockProof),
    /// A prefix proof.
    #[serde(rename = "raft-kv prefix 1")]
    Prefix(PrefixProof),
}

/// A proof cannot be created, or is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProofError {
    /// The tree does not store its nodes.
    #[error("this tree does not store the nodes that a proof needs")]
    NoNodes,
    /// The head belongs to another chain, or to a longer one.
    #[error("the head at block {height} does not belong to this chain")]
    OtherChain {
        /// The height of the head.
        height: LogIndex,
    },
    /// The block is not in the chain of the head.
    #[error("block {height} is not in the chain up to block {head}: take a newer head")]
    NotInChain {
        /// The height of the block.
        height: LogIndex,
        /// The height of the head.
        head: LogIndex,
    },
    /// The older head is above the newer one.
    #[error("the head at block {older} is not older than the one at block {newer}: swap the two")]
    NotOlder {
        /// The height of the head that should be older.
        older: LogIndex,
        /// The height of the other head.
        newer: LogIndex,
    },
    /// The hash of the block does not match its content.
    #[error("block {height} was changed: its hash does not match its content")]
    BlockChanged {
        /// The height of the block.
        height: LogIndex,
    },
    /// The path does not lead to the root.
    #[error("the proof is invalid: its path does not lead to the head at block {height}")]
    Path {
        /// The height of the head.
        height: LogIndex,
    },
    /// The proof is for another head.
    #[error("the proof is for the head {found} at block {height}, not for the trusted head {trusted}")]
    OtherHead {
        /// The id of the trusted head.
        trusted: Digest,
        /// The id of the head in the proof.
        found: Digest,
        /// Its height.
        height: LogIndex,
    },
}

impl ChainHead {
    /// The hash that identifies this head.
    #[must_use]
    pub fn id(&self) -> Digest {
        let fields = Sha256::new().chain_update([2]).chain_update(self.height.0.to_le_bytes());
        Digest(fields.chain_update(self.hash.0).chain_update(self.root.0).finalize().into())
    }

    const fn size(&self) -> u64 {
        self.height.0.saturating_add(1)
    }

    fn merkle_root(&self) -> Result<RootHash<Sha256>, ProofError> {
        if self.height.0 >= HEIGHT_END {
            return Err(ProofError::Path { height: self.height });
        }
        Ok(RootHash::new(self.root.0.into(), self.size()))
    }
}

impl BlockProof {
    /// Verifies the proof, but not whether its head can be trusted.
    pub fn verify(&self) -> Result<(), ProofError> {
        let Self { head, block, path } = self;
        if block.height > head.height {
            return Err(ProofError::NotInChain { height: block.height, head: head.height });
        }
        if !block.is_intact() {
            return Err(ProofError::BlockChanged { height: block.height });
        }
        let refused = ProofError::Path { height: head.height };
        if block.height == head.height && block.hash != head.hash {
            return Err(refused);
        }
        let proof = InclusionProof::try_from_bytes(concat(path)).map_err(|_| refused)?;
        head.merkle_root()?.verify_inclusion(&block.hash.0, block.height.0, &proof).map_err(|_| refused)
    }

    /// Verifies the proof for the head with the id `trusted`.
    pub fn verify_for(&self, trusted: &Digest) -> Result<(), ProofError> {
        check_id(&self.head, trusted)?;
        self.verify()
    }
}

impl PrefixProof {
    /// Verifies the proof, but not whether its older head can be trusted.
    pub fn verify(&self) -> Result<(), ProofError> {
        let Self { older, newer, path } = self;
        if older.height > newer.height {
            return Err(ProofError::NotOlder { older: older.height, newer: newer.height });
        }
        let refused = ProofError::Path { height: newer.height };
        if older.height == newer.height && older != newer {
            return Err(refused);
        }
        let proof = ConsistencyProof::try_from_bytes(concat(path)).map_err(|_| refused)?;
        newer.merkle_root()?.verify_consistency(&older.merkle_root()?, &proof).map_err(|_| refused)
    }

    /// Verifies the proof for an older head with the id `trusted`. The newer head can then be trusted too.
    pub fn verify_for(&self, trusted: &Digest) -> Result<(), ProofError> {
        check_id(&self.older, trusted)?;
        self.verify()
    }
}

fn check_id(head: &ChainHead, trusted: &Digest) -> Result<(), ProofError> {
    let found = head.id();
    if found == *trusted {
        return Ok(());
    }
    Err(ProofError::OtherHead { trusted: *trusted, found, height: head.height })
}

fn concat(path: &[Digest]) -> Vec<u8> {
    path.iter().flat_map(|digest| digest.0).collect()
}

/// Greater than any height. The indices of tree nodes overflow at twice this number of leaves.
const HEIGHT_END: u64 = 1 << 62;

#[cfg(test)]
mod tests;
