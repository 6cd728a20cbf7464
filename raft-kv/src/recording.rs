//! Record and replay: records the inputs of a node in production, and replays them for debugging.
//!
//! To record a node, wrap its storage in a [`Recorder`], as `server --record` does.
//!
//! In one *step*, a node handles one event and returns actions, such as messages to send. A node is deterministic, so a
//! recording needs only the inputs of its steps:
//!
//! 1. the [`Config`], which includes the seed of the random timeouts;
//! 2. all [`Event`]s, in order;
//! 3. the results of all reads from the storage, errors included.
//!
//! For each step, the recording also has a checksum of the actions. [`Replay`] reports the first step with another
//! result.
//!
//! Each start of the server begins a new file, because a replay must begin at the start of the node.
//!
//! # File format
//!
//! A file has a header, then frames. Each field is followed by its size in bytes, and numbers in headers are little-endian.
//! The checksum of a frame header covers the frame's offset in the file (8 bytes) and the two fields before it.
//!
//! ```text
//! file header   magic 8 | version 4 | crc32c 4 (of the 12 bytes before)
//! frame header  body length 4 | body crc32c 4 | header crc32c 4
//! body          0 start   config, time, whether the storage is a chain, reads: the first frame
//!               1 steps   milliseconds since the start, then for each step: event, reads, number of actions, crc32c
//!               2 ending  reason: the last frame, if the recording was completed
//! ```
//!
//! A frame is written at each tick of the node's clock, or earlier if it is large. The file is never synced, so a power
//! failure may lose the last steps. An invalid frame at the end is a [torn write](RecordingTail::Torn), and everything
//! before it can be replayed. An invalid frame with others after it is damage.

mod format;
mod reader;
mod recorder;
mod replay;
mod writer;

use std::collections::BTreeMap;
use std::fmt;

use raft_core::{
    Bytes, Config, Configuration, Digest, Entry, Event, HardState, Incarnation, LogIndex, SnapshotMeta, StorageError,
    Term,
};
use serde::{Deserialize, Serialize};

pub use reader::{Recording, RecordingError, RecordingTail};
pub use recorder::{RecordError, Recorder};
pub use replay::{Difference, RecordedStorage, Replay, ReplayError, ReplayedStep, VerifiedRecording, verify};

/// The first frame of a recording.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingStart {
    /// The settings of the node.
    pub config: Config,
    /// Milliseconds since 1970.
    pub unix_millis: u64,
    /// Whether each entry has a hash that covers the previous one, as in [`link`](crate::link).
    pub is_chain: bool,
    /// Reads during the start.
    pub answers: BTreeMap<StorageQuery, StorageAnswer>,
}

/// A recorded step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedStep {
    /// Number of the step, from 1.
    pub number: u64,
    /// Milliseconds since the start. All steps of a frame have the time of its first step.
    pub millis: u64,
    /// The input.
    pub event: Event,
    /// Reads from the storage.
    pub answers: BTreeMap<StorageQuery, StorageAnswer>,
    /// Checksum of the actions.
    pub actions: Fingerprint,
}

/// A checksum of a step's actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// Number of actions.
    pub count: u32,
    /// CRC-32C of the encoded actions.
    pub crc: u32,
}

/// A read from the storage. The storage does not change during a step, so each step records one answer per query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StorageQuery {
    /// Term and vote.
    HardState,
    /// The installed snapshot.
    SnapshotMeta,
    /// The first index.
    FirstIndex,
    /// The last index.
    LastIndex,
    /// A part of the snapshot at an index: offset and maximum number of bytes.
    SnapshotChunk(LogIndex, u64, u64),
    /// The term at an index.
    Term(LogIndex),
    /// The hash of the entry at an index.
    Digest(LogIndex),
    /// The entries between two indexes, both included, up to a number of bytes.
    Entries(LogIndex, LogIndex, u64),
    /// The membership entries.
    Configurations,
    /// The random identifier of the disk.
    Incarnation,
    /// The stored commit index.
    CommitIndex,
}

/// The result of a read from the storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageAnswer {
    /// For [`StorageQuery::HardState`].
    HardState(HardState),
    /// For [`StorageQuery::SnapshotMeta`].
    SnapshotMeta(SnapshotMeta),
    /// For [`StorageQuery::FirstIndex`].
    FirstIndex(LogIndex),
    /// For [`StorageQuery::LastIndex`].
    LastIndex(LogIndex),
    /// For [`StorageQuery::SnapshotChunk`].
    SnapshotChunk(Bytes),
    /// For [`StorageQuery::Term`].
    Term(Term),
    /// For [`StorageQuery::Digest`].
    Digest(Option<Digest>),
    /// For [`StorageQuery::Entries`].
    Entries(Vec<Entry>),
    /// For [`StorageQuery::Configurations`].
    Configurations(Vec<(LogIndex, Configuration)>),
    /// For [`StorageQuery::Incarnation`].
    Incarnation(Incarnation),
    /// For [`StorageQuery::CommitIndex`].
    CommitIndex(LogIndex),
    /// For any query that failed.
    Error(StorageError),
}

/// Why a recording ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordingEnd {
    /// The server stopped.
    Stopped,
    /// The file has its maximum size.
    Full {
        /// Maximum size in bytes.
        max_bytes: u64,
    },
    /// The disk was too slow.
    Overrun,
    /// A step was longer than [`ENCODED_BYTES_MAX`](crate::codec::ENCODED_BYTES_MAX).
    TooLong,
}

impl fmt::Display for StorageQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HardState => write!(f, "the hard state"),
            Self::SnapshotMeta => write!(f, "the snapshot's description"),
            Self::FirstIndex => write!(f, "the first index"),
            Self::LastIndex => write!(f, "the last index"),
            Self::SnapshotChunk(index, offset, bytes) => {
                write!(f, "the snapshot of entry {index} from byte {offset} on, up to {bytes} bytes")
            }
            Self::Term(index) => write!(f, "the term of entry {index}"),
            Self::Digest(index) => write!(f, "the digest of entry {index}"),
            Self::Entries(first, last, bytes) => write!(f, "entries {first} to {last}, up to {bytes} bytes"),
            Self::Configurations => write!(f, "the membership entries"),
            Self::Incarnation => write!(f, "the incarnation"),
            Self::CommitIndex => write!(f, "the stored commit index"),
        }
    }
}

impl fmt::Display for RecordingEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped => write!(f, "the server stopped"),
            Self::Full { max_bytes } => write!(f, "the recording reached {max_bytes} bytes"),
            Self::Overrun => write!(f, "the disk was too slow for the recording"),
            Self::TooLong => write!(f, "a step was too long to be recorded"),
        }
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (crc {:08x})", self.count, self.crc)
    }
}

#[cfg(test)]
mod tests;
