//! Outputs of a [`Node`](crate::Node).
//!
//! A node does no I/O. Each step takes an `Event` and returns a list of [`Action`]s, which tell the caller what to
//! send, write and apply. The caller reports the completion of such work with further events. It is a `Replica`, or the
//! user's own loop.
//!
//! A message is returned only after the writes that it depends on were reported as durable, so a caller may send it at
//! once.

use alloc::boxed::Box;
use alloc::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::error::{Fault, Refusal};
use crate::types::message::{ForwardResponse, Message, SnapshotChunk, SnapshotMeta};
use crate::types::notice::Notice;
use crate::types::{Digest, Entries, LineageId, LogIndex, NodeId, ReadId, Term, WriteId};

/// An output of a [`Node`](crate::Node): work for the caller, or the result of a proposal or a read, for which a client
/// waits. Only a [`Notice`] may be ignored. Large fields are boxed to keep this type small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send this message.
    Send(Message),
    /// Start this write, and report [`Persisted`](crate::Event::Persisted) once it is durable.
    Persist(Write),
    /// Apply the committed [entries](crate::Node::entries) from `first` to `last`, both included. Then report
    /// [`Applied`](crate::Event::Applied).
    Apply {
        /// The first entry.
        first: LogIndex,
        /// The last entry.
        last: LogIndex,
    },
    /// Restore this received snapshot, after all earlier [`Apply`](Self::Apply) actions.
    /// [`Storage::snapshot_chunk`](crate::Storage::snapshot_chunk) reads it. Then report
    /// [`Restored`](crate::Event::Restored) or [`RestoreFailed`](crate::Event::RestoreFailed).
    Restore(Box<SnapshotMeta>),
    /// The node has stopped, because it cannot continue safely. From now on it refuses all requests, and only answers
    /// greetings and servers that recover.
    Halt(Fault),
    /// The proposal is in the leader's log, but not committed yet. It is lost if [`Apply`](Self::Apply) returns an
    /// entry with another term at its index.
    ProposalAppended {
        /// The entry of the first payload.
        first: LogIndex,
        /// The entry of the last payload.
        last: LogIndex,
        /// The term of these entries.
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
    /// A member has [forwarded](crate::Event::Forward) a proposal to this leader. Propose it unless it is a copy, then
    /// [confirm](crate::Event::ConfirmForward) it.
    Forwarded {
        /// The member.
        from: NodeId,
        /// The proposal.
        payload: Bytes,
    },
    /// The leader has appended proposals that this server has forwarded.
    ForwardConfirmed(ForwardResponse),
    /// Log this notice, or ignore it.
    Notice(Notice),
}

/// A write to the storage. Writes become durable in the order of their ids.
///
/// Each has one operation, which keeps that order simple to specify. A storage may still sync several together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The id to report in [`Persisted`](crate::Event::Persisted).
    pub id: WriteId,
    /// The operation.
    pub op: WriteOp,
}

/// The operation of a [`Write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Replace the hard state.
    HardState(HardState),
    /// Remove this entry and all later ones.
    Truncate(LogIndex),
    /// Append a chunk to the unfinished snapshot. A chunk at offset 0 begins a new one.
    SnapshotChunk(Box<SnapshotChunk>),
    /// Replace the installed snapshot by the one whose chunks are complete, and compact the log, atomically.
    InstallSnapshot {
        /// The last entry that it covers.
        index: LogIndex,
        /// The first entry to keep. `None` removes the whole log: it lacks the snapshot's last entry, so it does not
        /// continue the snapshot (fault S2).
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

/// The persistent state of Figure 2 except the log, and the lineage to which it belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The current term.
    pub current_term: Term,
    /// The candidate that received the vote in that term.
    pub voted_for: Option<NodeId>,
    /// The [lineage](LineageId) of the log. It is stored so that a restarted server still refuses the servers of
    /// another one. Every lineage begins in term 1, so in term 0 this is only a [promise](Self::promise).
    pub lineage: LineageId,
    /// Whether this storage was created to join a cluster: see
    /// [`Config::is_initial_member`](crate::Config::is_initial_member).
    pub has_joined: bool,
}

impl HardState {
    /// Returns the hard state with which a disk promises the first configuration of this lineage.
    pub(crate) const fn promising(lineage: LineageId, has_joined: bool) -> Self {
        Self { current_term: Term(0), voted_for: None, lineage, has_joined }
    }

    /// Returns the lineage whose first configuration this disk has promised. It may not exist yet.
    #[must_use]
    pub fn promise(&self) -> Option<LineageId> {
        if self.current_term == Term(0) && self.lineage.is_known() { Some(self.lineage) } else { None }
    }

    /// Returns the lineage to which this disk belongs. It's unknown while the disk has only [promised](Self::promise) one.
    #[must_use]
    pub fn adopted_lineage(&self) -> LineageId {
        if self.promise().is_some() { LineageId::UNKNOWN } else { self.lineage }
    }
}

/// How the leadership was confirmed for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadKind {
    /// By a quorum of heartbeat responses (dissertation §6.4).
    Quorum,
    /// By the [leader lease](crate::config::LeaderLease).
    Lease,
    /// On a follower, by a quorum.
    ForwardedQuorum,
    /// On a follower, by the leader lease.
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
