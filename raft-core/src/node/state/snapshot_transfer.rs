//! Snapshots that are not complete yet: one that a leader sends (`install_snapshot.rs`), or one that this server
//! creates (`snapshot.rs`).
//!
//! A snapshot may be large, so it reaches the storage in chunks, over many steps. These types record how far it is, so
//! that the node accepts only the chunk that continues it.

use crate::types::message::SnapshotMeta;
use crate::types::{LogIndex, NodeId, Term, WriteId};

/// A snapshot that is being received.
#[derive(Clone, Debug)]
pub(crate) struct IncomingSnapshot {
    /// Sender and term. Two leaders may encode the same state in different bytes, so their chunks cannot be combined.
    pub(crate) from: NodeId,
    pub(crate) term: Term,
    pub(crate) meta: SnapshotMeta,
    /// Number of bytes that were given to the storage.
    pub(crate) next_offset: u64,
    /// The write of the latest chunk.
    pub(crate) write: WriteId,
    pub(crate) phase: ReceivePhase,
}

/// The phases of an incoming snapshot, in their order. It is installed after the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReceivePhase {
    /// More chunks are expected.
    Receiving,
    /// The last chunk is being written.
    Writing,
    /// The state machine is restoring the snapshot. This cannot be interrupted.
    Restoring,
}

/// A snapshot that this server creates. It covers only applied entries, so no change of the log can invalidate it.
#[derive(Clone, Debug)]
pub(crate) struct OwnSnapshot {
    pub(crate) meta: SnapshotMeta,
    /// Number of bytes that were given to the storage.
    pub(crate) next_offset: u64,
}

impl IncomingSnapshot {
    /// Last entry that the snapshot covers.
    pub(crate) const fn index(&self) -> LogIndex {
        self.meta.last_included_index
    }

    /// Whether the state machine is restoring the snapshot of this entry.
    pub(crate) fn is_restoring(&self, index: LogIndex) -> bool {
        self.phase == ReceivePhase::Restoring && self.index() == index
    }
}
