//! The vocabulary of the crate: identifiers, log positions and log entries. Nothing here depends on `Node`.
//!
//! The submodules have the larger types: the inputs of a node (`event.rs`), its outputs (`action.rs`), the messages
//! between servers (`message.rs`), the members of a cluster (`quorum.rs`), and the errors (`error.rs`).
//!
//! An entry is identified by its index and term: two logs that contain an entry with the same index and term are
//! identical up to that entry (§5.3).

use alloc::sync::Arc;
use core::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) mod action;
pub(crate) mod address_book;
pub(crate) mod config;
pub(crate) mod entry;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod founding;
mod id_encoding;
pub(crate) mod log_time;
pub(crate) mod member;
pub(crate) mod message;
pub(crate) mod notice;
pub(crate) mod quorum;
pub(crate) mod readiness;
pub(crate) mod settings;
pub(crate) mod stand_in;
pub(crate) mod version;

/// Identifies a server, together with the [`Incarnation`] of its disk.
///
/// Any number except 0 is a valid id. Only `u32` converts with `into`, so that an integer literal needs no suffix.
/// Write `NodeId(id)` for a `u64`.
///
/// With serde, an id is a number. The exception is an id above `u32::MAX` in a binary format, which becomes the pair
/// `(0_u32, id)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// Identifies a *group*, one instance of Raft, among those of a process. A server with only one group uses 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(pub u64);

/// Identifies the disk of a server. A storage draws it at random when it is created.
///
/// Raft assumes that a server never forgets its vote or its log. A server that has lost its disk returns with another
/// incarnation, so the others can tell that it has forgotten both (fault M10).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

/// Identifies a *lineage*: all logs that grew from one beginning. A new cluster, a forced recovery and a restore each
/// begin a lineage with a random id. Servers with data of different lineages refuse each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LineageId(pub u64);

/// Raft's logical clock (§5.1). 0 is the time before the first election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Term(pub u64);

/// Position of an entry in the log, from 1. 0 is the position before the first entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogIndex(pub u64);

/// Identifies a [`Write`](crate::storage::Write). Ids are assigned in order from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// Identifies a read. The caller chooses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// A 32-byte hash of a log entry or of a state. The digest of an entry also covers all entries before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Digest(pub [u8; 32]);

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its position.
    pub index: LogIndex,
    /// Term of the leader that created the entry.
    pub term: Term,
    /// The content.
    pub payload: Payload,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// The first entry of a new leader. Entries of earlier terms commit together with it (§5.4.2, §8).
    Noop,
    /// Data for the state machine. A [`Replica`](crate::Replica) packs many commands into one entry.
    Command(Bytes),
    /// The members of the cluster from this entry on (§6), [encoded](crate::Configuration::to_bytes).
    Configuration(Bytes),
    /// The state that a majority had after an earlier entry, or a dispute about it, as opaque bytes.
    StateDigest(Bytes),
}

/// Identifies an entry without its payload. `digest` is `None` if the storage computes no digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryMeta {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) digest: Option<Digest>,
}

/// Consecutive entries, which messages to several followers share.
pub type Entries = Arc<[Entry]>;

impl Entry {
    /// Returns the size that all limits use, in bytes: the payload plus 24 for the header.
    #[must_use]
    pub fn counted_bytes(&self) -> usize {
        Self::counted_bytes_of(self.payload.bytes())
    }

    /// Returns the [`counted_bytes`](Self::counted_bytes) of an entry with this payload. Thanks to the fixed part, a
    /// limit in bytes also bounds the number of empty entries.
    pub(crate) const fn counted_bytes_of(payload: &[u8]) -> usize {
        payload.len().saturating_add(24)
    }
}

impl Payload {
    /// The payload's bytes; empty for a no-op.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Noop => &[],
            Self::Command(bytes) | Self::Configuration(bytes) | Self::StateDigest(bytes) => bytes,
        }
    }

    /// Returns the number that stands for the variant in the digest of an entry: 0 no-op, 1 command, 2 configuration, 3
    /// state digest.
    #[must_use]
    pub const fn kind(&self) -> u8 {
        match self {
            Self::Noop => 0,
            Self::Command(_) => 1,
            Self::Configuration(_) => 2,
            Self::StateDigest(_) => 3,
        }
    }
}

impl Term {
    /// The next term.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl LogIndex {
    /// The next position.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The previous position; 0 stays 0.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Incarnation {
    /// Stands for a disk that is not recorded yet, or for a storage without incarnations.
    pub const UNKNOWN: Self = Self(0);

    /// The bits that are set in a vacancy. A random incarnation has all of them once in 10¹² disks.
    const VACANCY_BITS: u64 = u64::MAX << 24;

    /// Returns the vacancy that this disk leaves, while its voter gets a new one. The voter still counts towards the size
    /// of a quorum, but no process can vote as it. The low bits tell the vacancies of different disks apart.
    #[must_use]
    pub const fn vacated(self) -> Self {
        Self(self.0 | Self::VACANCY_BITS)
    }

    /// Whether this is no disk, but [the vacancy that one has left](Self::vacated).
    #[must_use]
    pub const fn is_vacant(self) -> bool {
        self.0 == self.vacated().0
    }

    /// Whether this is not [`UNKNOWN`](Self::UNKNOWN).
    #[must_use]
    pub const fn is_known(self) -> bool {
        self.0 != Self::UNKNOWN.0
    }

    /// Whether a response from `other` is accepted where this incarnation is expected. [`UNKNOWN`](Self::UNKNOWN)
    /// accepts all.
    #[must_use]
    pub const fn matches(self, other: Self) -> bool {
        !self.is_known() || self.0 == other.0
    }
}

impl LineageId {
    /// No lineage yet.
    pub const UNKNOWN: Self = Self(0);

    /// Whether this is not [`UNKNOWN`](Self::UNKNOWN).
    #[must_use]
    pub const fn is_known(self) -> bool {
        self.0 != Self::UNKNOWN.0
    }

    /// Whether both are known and differ. A server that has lost its id may belong to any lineage.
    pub(crate) fn is_foreign_to(self, other: Self) -> bool {
        self.is_known() && other.is_known() && self != other
    }

    /// Makes a known id from random bits. It avoids 0, which is [`UNKNOWN`](Self::UNKNOWN).
    pub(crate) fn from_random(bits: u64) -> Self {
        Self(bits.max(1))
    }
}

impl WriteId {
    /// The next write.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl From<u32> for NodeId {
    fn from(id: u32) -> Self {
        Self(id.into())
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<u64> for GroupId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for LineageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_known() { write!(f, "{:016x}", self.0) } else { f.write_str("none") }
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(feature = "std")]
impl Digest {
    /// Returns the digest of the entry that follows the one with this digest, in the hash chain that backups verify:
    /// `SHA-256(self || index || term || kind || payload)`. Index and term have 8 bytes each, little-endian.
    #[must_use]
    pub fn link(&self, index: LogIndex, term: Term, kind: u8, payload: &[u8]) -> Self {
        let index_and_term = u128::from(index.0) | (u128::from(term.0) << 64);
        Self(sha256([&self.0, &index_and_term.to_le_bytes(), &[kind], payload]))
    }
}

/// Hashes the concatenation of `parts`.
#[cfg(all(feature = "std", not(feature = "ring")))]
fn sha256(parts: [&[u8]; 4]) -> [u8; 32] {
    use sha2::{Digest as _, Sha256};
    parts.into_iter().fold(Sha256::new(), Sha256::chain_update).finalize().into()
}

/// Hashes the concatenation of `parts` with `ring`, which is faster on processors without SHA instructions.
#[cfg(feature = "ring")]
fn sha256(parts: [&[u8]; 4]) -> [u8; 32] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.into_iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().unwrap_or_default()
}

/// Lower-case hexadecimal. `{:.8}` prints the first 8 digits.
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = f.precision().unwrap_or(64);
        for (byte, at) in self.0.iter().zip((0_usize..).step_by(2)) {
            if at.saturating_add(2) <= digits {
                write!(f, "{byte:02x}")?;
            } else if at < digits {
                // An odd number of digits ends in the middle of this byte.
                write!(f, "{:x}", byte >> 4)?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:.8}")
    }
}

/// Adds a word to a hash, with the finalizer of SplitMix64. The result is the same on every platform.
pub(crate) const fn mix(hash: u64, word: u64) -> u64 {
    let bits = (hash ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    #[test]
    fn a_digest_prints_as_hexadecimal_and_shortens() {
        let mut digest = Digest([0; 32]);
        digest.0[0] = 0x9f;
        digest.0[1] = 0x01;
        digest.0[31] = 0xee;
        assert_eq!(format!("{digest:.3}"), "9f0");
        assert_eq!(format!("{digest:?}"), "9f010000");
        assert_eq!(format!("{digest}").len(), 64);
        assert!(format!("{digest}").ends_with("ee"));
    }

    #[test]
    fn positions_do_not_wrap() {
        assert_eq!(LogIndex(0).prev(), LogIndex(0));
        assert_eq!(LogIndex(u64::MAX).next(), LogIndex(u64::MAX));
    }
}
