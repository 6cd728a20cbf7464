//! Blocks: log entries that form a hash chain. The block log stores each entry as a block, and its *height* is the
//! index of the entry.
//!
//! The hash of a block covers the hash of the block before it. Two logs with the same hash at one height are therefore
//! equal up to there, and a repair can verify the blocks that it fetches from other servers.
//!
//! `hash = SHA-256(prev_hash || height || term || kind || payload)`
//!
//! `height` and `term` have 8 bytes each, `kind` has 1. Numbers are little-endian. All fields before the payload have a
//! fixed width, so two different blocks never hash the same bytes.
//!
//! The payload of block 0, the genesis, is the cluster's id and the group. Every later hash depends on it, so the
//! chains of two clusters or groups have no block in common (fault N3). It does not name the initial members, so a
//! server can join without knowing them.

use core::fmt;

use bytes::Bytes;
use raft_core::{Configuration, Digest, Entry, GroupId, LogIndex, Payload, Term};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The meaning of a block's [`kind`](Block::kind).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockKind {
    /// A new leader's first block.
    Noop = 0,
    /// A batch of commands.
    Command = 1,
    /// The members.
    Configuration = 2,
    /// A digest of the state, which the servers compare.
    StateDigest = 3,
    /// Block 0.
    Genesis = 255,
}

/// Identifies a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub [u8; 16]);

/// The identity and the initial members of a log. The hash of block 0 covers the cluster and the group, but not the
/// members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Genesis {
    /// The cluster.
    pub cluster: ClusterId,
    /// The group.
    pub group: GroupId,
    /// The members with which this server creates the group; none if it joins. A log keeps those of its creation.
    pub configuration: Configuration,
}

/// A log entry with its hash, and the hash of the block before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// Index of the log entry; 0 for the genesis.
    pub height: LogIndex,
    /// Term of the leader that created it.
    pub term: Term,
    /// Kind of the payload: 0 no-op, 1 command, 2 configuration, 3 state digest, 255 genesis.
    pub kind: u8,
    /// Hash of the previous block; zeros for the genesis.
    pub prev_hash: Digest,
    /// Hash of this block.
    pub hash: Digest,
    /// The payload.
    pub payload: Bytes,
}

impl BlockKind {
    /// Returns `None` for a number that this release doesn't know.
    #[must_use]
    pub fn of(number: u8) -> Option<Self> {
        let all = [Self::Noop, Self::Command, Self::Configuration, Self::StateDigest, Self::Genesis];
        all.into_iter().find(|kind| *kind as u8 == number)
    }
}

impl Block {
    /// Builds the block of an entry whose hashes are known. Copies the payload.
    pub(crate) fn of(entry: &Entry, prev_hash: Digest, hash: Digest) -> Self {
        let kind = entry.payload.kind();
        let payload = Bytes::copy_from_slice(entry.payload.bytes());
        Self { height: entry.index, term: entry.term, kind, prev_hash, hash, payload }
    }

    /// Whether `hash` matches the other fields.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.hash == self.prev_hash.link(self.height, self.term, self.kind, &self.payload)
    }
}

impl ClusterId {
    /// Derives the id from a cluster's name: the first 16 bytes of a SHA-256 hash of it.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let digest: [u8; 32] = Sha256::new().chain_update("raft-kv cluster: ").chain_update(name).finalize().into();
        Self(digest.first_chunk().copied().unwrap_or_default())
    }
}

impl Genesis {
    /// The genesis of group 0.
    #[must_use]
    pub const fn new(cluster: ClusterId, configuration: Configuration) -> Self {
        Self { cluster, group: GroupId(0), configuration }
    }

    /// Builds block 0.
    #[must_use]
    pub fn block(&self) -> Block {
        let payload = Bytes::from(self.chain_id());
        let prev_hash = Digest([0; 32]);
        let height = LogIndex(0);
        let term = Term(0);
        let kind = BlockKind::Genesis as u8;
        Block { height, term, kind, prev_hash, hash: prev_hash.link(height, term, kind, &payload), payload }
    }

    /// Encodes the cluster id (16 bytes), the group (8), and the configuration's [`to_bytes`](Configuration::to_bytes)
    /// if it has members.
    #[must_use]
    #[doc(hidden)]
    pub fn to_bytes(&self) -> Vec<u8> {
        let members = if self.configuration.voters().is_empty() { Vec::new() } else { self.configuration.to_bytes() };
        [self.chain_id(), members].concat()
    }

    /// Decodes [`to_bytes`](Self::to_bytes), or the payload of block 0.
    #[must_use]
    #[doc(hidden)]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (cluster, rest) = bytes.split_first_chunk::<16>()?;
        let (group, members) = rest.split_first_chunk()?;
        let configuration =
            if members.is_empty() { Configuration::new([]) } else { Configuration::from_bytes(members)? };
        Some(Self { cluster: ClusterId(*cluster), group: GroupId(u64::from_le_bytes(*group)), configuration })
    }

    /// Whether both have the same block 0.
    pub(crate) fn has_same_chain(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.group == other.group
    }

    /// The payload of block 0: the cluster id and the group.
    fn chain_id(&self) -> Vec<u8> {
        [&self.cluster.0[..], &self.group.0.to_le_bytes()].concat()
    }
}

/// The hash of `entry` as the successor of the block with hash `prev`.
#[must_use]
pub fn link(prev: &Digest, entry: &Entry) -> Digest {
    prev.link(entry.index, entry.term, entry.payload.kind(), entry.payload.bytes())
}

/// Decodes the payload of a block. Returns `None` for an unknown kind, for the genesis, and for a no-op with bytes.
pub(crate) fn payload(kind: u8, bytes: Bytes) -> Option<Payload> {
    match BlockKind::of(kind)? {
        BlockKind::Noop if bytes.is_empty() => Some(Payload::Noop),
        BlockKind::Command => Some(Payload::Command(bytes)),
        BlockKind::Configuration => Some(Payload::Configuration(bytes)),
        BlockKind::StateDigest => Some(Payload::StateDigest(bytes)),
        BlockKind::Noop | BlockKind::Genesis => None,
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Display for Genesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group != GroupId(0) {
            write!(f, "group {} of ", self.group.0)?;
        }
        write!(f, "cluster {}", self.cluster)
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match BlockKind::of(self.kind) {
            Some(BlockKind::Noop) => "no-op",
            Some(BlockKind::Configuration) => "configuration",
            Some(BlockKind::Command) => "command",
            Some(BlockKind::StateDigest) => "state digest",
            Some(BlockKind::Genesis) => "genesis",
            None => "unknown",
        };
        let Self { height, term, hash, prev_hash, payload, .. } = self;
        write!(f, "block {height} term {term} {kind} {} bytes hash {hash} after {prev_hash}", payload.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use raft_core::NodeId;

    use super::*;

    fn genesis(name: &str, voters: &[u64]) -> Genesis {
        let configuration = Configuration::new(voters.iter().copied().map(NodeId));
        Genesis::new(ClusterId::from_name(name), configuration)
    }

    /// The expected values come from Python's hashlib.
    #[test]
    fn hashes_match_the_documented_format() {
        let entry = Entry { index: LogIndex(7), term: Term(3), payload: Payload::Command(Bytes::from_static(b"abc")) };
        let noop = Entry { payload: Payload::Noop, ..entry };
        let hash = |entry| link(&Digest([0x11; 32]), entry).to_string();
        assert_eq!(hash(&entry), "83e6f9d226f86b44cb8a85b5c5be6990b4fd7cdd426d222369f9093e4db0df9d");
        assert_eq!(hash(&noop), "3a7e24610735f56431ed3b76caffaf5aefb6d61ca06a11932867ab49e980ece2");
        assert_eq!(ClusterId::from_name("demo").to_string(), "fd6dcb9cd0da76c553d5dece9df0cbec");
        let block = genesis("demo", &[1, 2, 3]).block();
        assert_eq!(block.hash.to_string(), "a3d637e47e616d46003dcb032d85bbe8289b716d950ab31836d2157ec441f7f8");
    }

    #[test]
    fn n3_block_0_depends_on_the_cluster_and_the_group_but_not_on_the_members() {
        let here = genesis("a", &[1, 2, 3]).block();
        assert!(here.is_intact());
        for other in [genesis("b", &[1, 2, 3]), Genesis { group: GroupId(1), ..genesis("a", &[1, 2, 3]) }] {
            assert_ne!(other.block().hash, here.hash);
        }
        assert_eq!(genesis("a", &[]).block(), here);
        assert_eq!(Genesis::from_bytes(&here.payload), Some(genesis("a", &[])));
    }

    proptest! {
        #[test]
        fn a_genesis_can_be_decoded(name in ".{0,8}", group in 0_u64..3, lists in prop::array::uniform3(prop::collection::vec(0_u64..9, 1..5))) {
            let [voters, outgoing, learners] = lists.map(|ids| ids.into_iter().map(NodeId).collect::<Vec<_>>());
            let configuration = Configuration::joint(voters, outgoing, learners);
            let genesis = Genesis { cluster: ClusterId::from_name(&name), group: GroupId(group), configuration };
            prop_assert_eq!(Genesis::from_bytes(&genesis.to_bytes()), Some(genesis));
        }

        #[test]
        fn a_genesis_has_only_one_encoding(bytes in prop::collection::vec(0_u8..3, 0..48)) {
            if let Some(genesis) = Genesis::from_bytes(&bytes) {
                prop_assert_eq!(genesis.to_bytes(), bytes);
            }
        }

        #[test]
        fn each_field_changes_the_hash(height in 1_u64..9, term in 1_u64..9, bytes in prop::collection::vec(any::<u8>(), 0..9)) {
            let payload = Payload::Command(Bytes::from(bytes.clone()));
            let entry = Entry { index: LogIndex(height), term: Term(term), payload };
            let of = |prev: u8, entry: &Entry| link(&Digest([prev; 32]), entry);
            let mut longer = bytes;
            longer.push(0);
            for (prev, other) in [
                (1, entry.clone()),
                (0, Entry { index: LogIndex(height + 1), ..entry.clone() }),
                (0, Entry { term: Term(term + 1), ..entry.clone() }),
                (0, Entry { payload: Payload::Noop, ..entry.clone() }),
                (0, Entry { payload: Payload::Command(Bytes::from(longer)), ..entry.clone() }),
            ] {
                prop_assert_ne!(of(prev, &other), of(0, &entry));
            }
        }
    }
}
