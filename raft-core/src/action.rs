//! Outputs of a [`Node`](crate::Node).
//!
//! A message is returned only after the writes that it depends on were reported as durable, so a caller may send it at
//! once.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::error::{Fault, Mismatch, PeerFault, Refusal};
use crate::message::{Message, SnapshotChunk, SnapshotMeta};
use crate::quorum::Configuration;
use crate::types::{Digest, Entries, HistoryId, LogIndex, NodeId, ReadId, Term, WriteId};

/// An output of a [`Node`](crate::Node). Large fields are boxed to keep this type small.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Send this message.
    Send(Message),
    /// Start this write, and report [`Persisted`](crate::Event::Persisted) once it is durable.
    Persist(Write),
    /// Apply these [entries](crate::Node::entries), then report [`Applied`](crate::Event::Applied).
    Apply {
        /// The first entry.
        first: LogIndex,
        /// The last entry.
        last: LogIndex,
    },
    /// The proposal is in the log. It is lost if [`Apply`](Self::Apply) returns an entry with another term at its
    /// index.
    ProposalAppended {
        /// The first index.
        first: LogIndex,
        /// The last index.
        last: LogIndex,
        /// The term.
        term: Term,
    },
    /// The proposal was not appended.
    ProposalRefused(Refusal),
    /// The state machine may now serve this read.
    ReadReady {
        /// The read.
        read: ReadId,
        /// The commit index that the read waited for.
        index: LogIndex,
        /// How the leadership was confirmed.
        kind: ReadKind,
    },
    /// This server cannot serve the read.
    ReadFailed {
        /// The read.
        read: ReadId,
        /// The reason.
        reason: Refusal,
    },
    /// The role, the term or the known leader has changed.
    RoleChanged {
        /// The role.
        role: RoleName,
        /// The term.
        term: Term,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A peer has another entry with the same index and term: one log is damaged.
    PeerDiverged {
        /// The peer.
        peer: NodeId,
        /// The first entry that differs.
        index: LogIndex,
    },
    /// The membership change is in the log, and in effect.
    MembershipAppended {
        /// The index of its entry.
        index: LogIndex,
        /// The term of its entry.
        term: Term,
    },
    /// The membership change was refused.
    MembershipRefused(Refusal),
    /// Connect to new members of this configuration, and disconnect removed ones.
    MembershipChanged(Box<Configuration>),
    /// A member responds with another disk than the recorded one (fault M10). It does not count towards a quorum until
    /// it is removed and added again.
    DiskReplaced {
        /// The member.
        id: NodeId,
    },
    /// Leadership cannot be transferred to this server.
    TransferRefused {
        /// The requested leader.
        target: NodeId,
        /// The reason.
        reason: Refusal,
    },
    /// The transfer has failed. This leader continues, or steps down if it has been removed.
    TransferAborted {
        /// The requested leader.
        target: NodeId,
    },
    /// Restore this received snapshot, after all earlier [`Apply`](Self::Apply) actions.
    /// [`Storage::snapshot_chunk`](crate::Storage::snapshot_chunk) reads it. Then report
    /// [`Restored`](crate::Event::Restored) or [`RestoreFailed`](crate::Event::RestoreFailed).
    Restore(Box<SnapshotMeta>),
    /// This snapshot is installed, and the log is compacted.
    SnapshotInstalled {
        /// The last entry that it covers.
        index: LogIndex,
        /// The first index in the log.
        first_index: LogIndex,
    },
    /// A snapshot was discarded.
    SnapshotRefused(Refusal),
    /// A correct peer does not send this message, so it was dropped.
    MessageDropped {
        /// The sender.
        from: NodeId,
        /// The reason.
        reason: PeerFault,
    },
    /// The node has stopped. It only refuses requests and answers greetings.
    Halt(Fault),
    /// A peer had another state after the same entry.
    StateDiffers {
        /// The peer.
        peer: NodeId,
        /// The entry.
        index: LogIndex,
    },
    /// A peer has lost entries that it had acknowledged (fault D11). The leader sends them again.
    EntriesLost {
        /// The peer.
        peer: NodeId,
        /// The last entry that it still has.
        last: LogIndex,
    },
    /// A peer cannot restore this leader's snapshot (fault S8). The leader sends it again later.
    SnapshotRejected {
        /// The peer.
        peer: NodeId,
        /// The last entry that the snapshot covers.
        index: LogIndex,
    },
    /// This server's snapshot could not be read back or restored, for this reason. The log is kept (fault S11).
    SnapshotDiscarded(String),
    /// This server drops all messages of a peer, until the peer no longer differs.
    PeerRefused {
        /// The peer.
        peer: NodeId,
        /// The difference.
        mismatch: Box<Mismatch>,
    },
    /// This server is empty, and a peer has data. So this server creates no cluster, and waits for a leader (fault M12).
    ClusterFound {
        /// The peer.
        peer: NodeId,
        /// Whether the peer's configuration contains this server. Otherwise it must be added.
        is_member: bool,
    },
}

/// A write to the storage. Writes become durable in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The id to report.
    pub id: WriteId,
    /// The operation.
    pub op: WriteOp,
}

/// The operation of a [`Write`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOp {
    /// Replace the hard state.
    HardState(HardState),
    /// Remove this entry and all later ones.
    Truncate(LogIndex),
    /// Append a chunk to the unfinished snapshot.
    SnapshotChunk(Box<SnapshotChunk>),
    /// Install the complete snapshot.
    InstallSnapshot {
        /// The last entry that it covers.
        index: LogIndex,
        /// The first entry to keep. `None` removes the whole log, because it lacks the snapshot's last entry (fault
        /// S2).
        keep_from: Option<LogIndex>,
    },
    /// Append these entries. Never empty.
    Append {
        /// The entries.
        entries: Entries,
        /// Their digests, if [`Storage::link`](crate::Storage::link) computes digests.
        digests: Option<Arc<[Digest]>>,
    },
    /// Remove the unfinished snapshot.
    DiscardSnapshot,
}

/// The persistent state of Figure 2 except the log, and the history to which it belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The current term.
    pub current_term: Term,
    /// The candidate that received the vote in that term.
    pub voted_for: Option<NodeId>,
    /// The history of the log (faults M12, M13).
    pub history: HistoryId,
}

/// How the leadership was confirmed for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadKind {
    /// By a quorum of heartbeat responses (dissertation §6.4).
    Quorum,
    /// By the leader's [lease](crate::Lease).
    Lease,
    /// On a follower, by a quorum.
    ForwardedQuorum,
    /// On a follower, by the leader's lease.
    ForwardedLease,
}

/// The role of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoleName {
    /// Receives entries from a leader.
    Follower,
    /// Asks whether it would win an election (dissertation §9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Accepts proposals and replicates them.
    Leader,
}

impl core::fmt::Display for RoleName {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}
