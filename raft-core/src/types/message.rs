//! Messages between servers: the remote procedure calls of Figure 2 and the dissertation, and their responses.
//!
//! A [`Message`] is an envelope around a [`Body`]. A response is a message of its own, and any message may be lost,
//! repeated, delayed or reordered. A response therefore repeats enough of its request for the receiver to recognize an
//! outdated one.
//!
//! The envelope lets the receiver check that the two servers belong together (`greeting.rs`). It names the sender's
//! *lineage* (the cluster's history, with a random id), its settings, and the *incarnations* of both servers (the
//! random ids of their disks). The receiver then applies the term rule of §5.1 (`term.rs`), and handles the body.
//!
//! A node releases a message only when everything that it promises is durable (`state/write_gate.rs`).

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::entry::apply_state::ApplyState;
use crate::types::message::recovery::RecoveryMessage;
use crate::types::quorum::Configuration;
use crate::types::settings::SharedSettings;
use crate::types::{Digest, Entries, EntryMeta, Incarnation, LineageId, LogIndex, NodeId, Term};
use cluster_request::{ClusterMessage, Content};

pub(crate) mod cluster_request;
mod display;
mod kind;
pub(crate) mod recovery;
mod state_digest;

pub use kind::MessageKind;
pub use state_digest::{StateDigest, StateReport, StateSource};

/// A message from one server to another. A transport encodes it with serde, and needs only the public fields.
/// `Display` describes its content, whose types are in `types/message.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender. The receiving transport sets it to the authenticated peer.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's `current_term`.
    pub term: Term,
    /// The sender's lineage.
    #[doc(hidden)]
    pub lineage: LineageId,
    /// Digest of the sender's [`SharedSettings`].
    #[doc(hidden)]
    pub settings: u64,
    /// The sender's disk.
    #[doc(hidden)]
    pub from_incarnation: Incarnation,
    /// The disk for which the message is meant, if the sender knows it. A process with the receiver's id but another
    /// disk ignores it.
    #[doc(hidden)]
    pub to_incarnation: Incarnation,
    /// The content.
    #[doc(hidden)]
    pub body: Body,
}

impl Message {
    /// Creates a message from a server without a lineage, an incarnation and shared settings.
    #[must_use]
    #[doc(hidden)]
    pub const fn new(from: NodeId, to: NodeId, term: Term, body: Body) -> Self {
        Self {
            from,
            to,
            term,
            lineage: LineageId::UNKNOWN,
            settings: 0,
            from_incarnation: Incarnation::UNKNOWN,
            to_incarnation: Incarnation::UNKNOWN,
            body,
        }
    }

    /// Whether this kind of message can be large. A transport should keep such messages in order, and let all others
    /// overtake them: heartbeats and votes must not wait behind data (fault N12).
    #[must_use]
    pub const fn carries_data(&self) -> bool {
        match &self.body {
            Body::AppendEntries(_) | Body::InstallSnapshot(_) | Body::Forward(_) | Body::Recovery(_) => true,
            // A trial is the only cluster message that contains a batch of commands.
            Body::Cluster(message) => matches!(message.content, Content::Trial(..)),
            _ => false,
        }
    }

    /// The size of the entries, the forwarded commands or the snapshot chunk that the receiver must store, in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        match &self.body {
            Body::AppendEntries(append) => append.entries.iter().map(|entry| entry.counted_bytes()).sum(),
            Body::Forward(forward) => forward.payload.len(),
            Body::InstallSnapshot(chunk) => chunk.data.len(),
            _ => 0,
        }
    }

    /// Whether a leader sends this to a new member, and will record the disk that responds first. If several processes
    /// use the receiver's id, only the one at the member's address may get it.
    #[must_use]
    pub const fn introduces_member(&self) -> bool {
        // In a cluster without incarnations, the receiver's disk is always unknown, also that of an old member.
        self.body.is_from_leader() && self.from_incarnation.is_known() && !self.to_incarnation.is_known()
    }
}

/// The requests and responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Asks for a vote without changing any term (dissertation §9.6).
    PreVote(PreVote),
    /// Grants or refuses a pre-vote. It promises nothing, so it needs no disk write.
    PreVoteResponse(PreVoteResponse),
    /// A candidate asks for a vote (§5.2, §5.4.1).
    RequestVote(RequestVote),
    /// Grants or refuses a vote. A granted vote is durable.
    RequestVoteResponse(RequestVoteResponse),
    /// The leader replicates entries, or searches for the last entry that both logs share (§5.3).
    AppendEntries(AppendEntries),
    /// Accepts or rejects entries. Accepted entries are durable.
    AppendEntriesResponse(AppendEntriesResponse),
    /// Heartbeat (§5.2), which also confirms the leadership for reads (§8).
    Heartbeat(Heartbeat),
    /// Confirms a heartbeat.
    HeartbeatResponse(HeartbeatResponse),
    /// The leader sends a chunk of its snapshot to a follower that needs compacted entries (§7).
    InstallSnapshot(Box<SnapshotChunk>),
    /// Response to all chunks except the last. An [`AppendEntriesResponse`](Self::AppendEntriesResponse) reports the
    /// installation.
    InstallSnapshotResponse(InstallSnapshotResponse),
    /// Tells the target of a leadership transfer to start an election at once (dissertation §3.10).
    TimeoutNow,
    /// A follower asks for the commit index, to serve its reads (dissertation §6.4).
    ReadIndex(ReadIndex),
    /// Tells the follower which entry it must apply before it serves these reads.
    ReadIndexResponse(ReadIndexResponse),
    /// A follower reports the digest of its state (`state_digest.rs`).
    StateDigest(Box<StateReport>),
    /// Compares the lineages and settings of two servers (`greeting.rs`).
    Greeting(Box<Greeting>),
    /// From or to a server that repairs or resets its storage (`recovery.rs`).
    Recovery(Box<RecoveryMessage>),
    /// A follower sends a batch of commands to its leader (`replica/writes.rs`).
    Forward(Box<Forward>),
    /// The leader confirms that its log has the batch.
    ForwardResponse(Box<ForwardResponse>),
    /// Membership requests and addresses (`replica/members.rs`). A [`Node`](crate::Node) ignores it.
    Cluster(Box<ClusterMessage>),
    /// Parts of a large message from the receiver are arriving, so the receiver need not send it again
    /// (`slow_link.rs`).
    Receiving,
}

impl Body {
    /// Whether only a leader sends this message.
    pub(crate) const fn is_from_leader(&self) -> bool {
        matches!(self, Self::AppendEntries(_) | Self::Heartbeat(_) | Self::InstallSnapshot(_) | Self::TimeoutNow)
    }
}

/// Describes the sender to a server that it has not reached yet, or whose message it has dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// Whether this answers a greeting. Otherwise the receiver responds with its own.
    pub is_response: bool,
    /// Whether the sender has neither an entry nor a snapshot.
    pub is_empty: bool,
    /// The servers with which the sender would create a cluster. Empty if it joins one, or has the data of one.
    pub initial_members: Vec<NodeId>,
    /// The receiver's incarnation in the sender's configuration; `None` if the receiver is not a member there.
    pub receiver: Option<Incarnation>,
    /// The sender's settings.
    pub settings: SharedSettings,
}

/// Asks for a vote in a term that has not started yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreVote {
    /// The sender's `current_term` + 1.
    pub next_term: Term,
    /// Index of the sender's last entry.
    pub last_log_index: LogIndex,
    /// Term of that entry.
    pub last_log_term: Term,
}

/// Response to [`PreVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreVoteResponse {
    /// `next_term` of the request.
    pub next_term: Term,
    /// Whether the receiver would vote for the sender.
    pub vote_granted: bool,
}

/// Asks for a vote in the message's term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestVote {
    /// Index of the candidate's last entry.
    pub last_log_index: LogIndex,
    /// Term of that entry.
    pub last_log_term: Term,
    /// Whether the current leader has requested this election. A voter then votes although it still receives that
    /// leader's heartbeats (dissertation §4.2.3).
    pub leadership_transfer: bool,
}

/// Response to [`RequestVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestVoteResponse {
    /// Whether the candidate received the vote.
    pub vote_granted: bool,
}

/// Replicates log entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendEntries {
    /// Index of the entry before the new ones.
    pub prev_log_index: LogIndex,
    /// Term of that entry.
    pub prev_log_term: Term,
    /// Digest of that entry, if the storage computes digests. It reveals logs that differ despite equal indexes and
    /// terms.
    pub prev_log_hash: Option<Arc<Digest>>,
    /// The leader's `commit_index`.
    pub leader_commit: LogIndex,
    /// The new entries, in order. Empty if the leader only compares the logs.
    pub entries: Entries,
}

/// Response to [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendEntriesResponse {
    /// The follower's log equals the leader's up to `match_index`, and is durable.
    Accepted {
        /// The last entry in the request, not the last one in the follower's log: later entries may differ from the
        /// leader's (fault L4).
        match_index: LogIndex,
    },
    /// The follower has no entry at `prev_log_index` with `prev_log_term`.
    Rejected {
        /// Copied from the request. With it, the leader recognizes a delayed rejection, which must not reset the
        /// follower's progress (fault L6).
        prev_log_index: LogIndex,
        /// Highest index, at most `prev_log_index`, at which the follower's term is at most `prev_log_term`. With it
        /// the leader skips a whole term per round trip instead of one entry (§5.3).
        hint_index: LogIndex,
        /// The follower's term at `hint_index`.
        hint_term: Term,
    },
    /// The logs have different entries with the same index and term, so one of them is damaged.
    Diverged {
        /// The first entry that differs.
        prev_log_index: LogIndex,
    },
    /// The follower has lost entries that it had acknowledged (fault D11).
    EntriesLost {
        /// The last entry that it still has.
        last_log_index: LogIndex,
    },
    /// The follower's state machine cannot restore the leader's snapshot (fault S8).
    SnapshotRejected {
        /// Identifies the snapshot.
        last_included_index: LogIndex,
    },
}

/// The leader's periodic message that keeps a follower from starting an election. Unlike in the paper, it is not an
/// empty [`AppendEntries`], and does not compare the logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's `commit_index`, limited to the entries that the receiver has acknowledged. The receiver's later
    /// entries may differ from the leader's, and must not be committed (fault L3).
    pub leader_commit: LogIndex,
    /// Number of the *round*: the heartbeats that are sent together. Responses from a quorum confirm the reads that
    /// arrived before the round began (`read_index.rs`).
    pub round: u64,
}

/// Response to [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// `round` of the heartbeat, or 0 if that was sent in an earlier term. The same server may lead again, and its old
    /// round must not confirm new reads.
    pub round: u64,
    /// Whether the follower needs each commit at once: see [`Event::SetWatched`](crate::Event::SetWatched).
    pub is_watched: bool,
}

/// Asks the leader for a *read index*: the entry that a follower must apply before it serves its waiting reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndex {
    /// Identifies the request and its retries.
    pub token: ReadToken,
}

impl ReadIndex {
    /// Returns the response that refuses this request.
    pub(crate) const fn refused(&self) -> ReadIndexResponse {
        ReadIndexResponse { token: self.token, index: None, lease: false }
    }
}

/// Response to [`ReadIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndexResponse {
    /// Token of the request.
    pub token: ReadToken,
    /// A commit index from after the request arrived. `None` if the request is refused, for example because its
    /// receiver is not the leader.
    pub index: Option<LogIndex>,
    /// Whether a leader lease confirmed the leadership.
    pub lease: bool,
}

/// Identifies a [`ReadIndex`] request of one server, also after a restart. A delayed response to an earlier request has
/// an outdated index, and must not confirm a new read (fault R2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadToken {
    /// [`Config::boot_id`](crate::Config::boot_id) of the sender.
    pub boot_id: u64,
    /// Number of the request since the restart, from 1.
    pub sequence: u64,
}

impl ReadToken {
    /// Whether a response to this request also confirms `other`: it is the same request, or an earlier one since the
    /// same restart.
    pub(crate) const fn covers(self, other: Self) -> bool {
        self.boot_id == other.boot_id && self.sequence >= other.sequence
    }
}

/// A numbered batch of commands for the leader's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// The payload of the entry.
    pub payload: Bytes,
}

/// Confirms a forwarded batch: the leader's log has it, and all earlier ones that the follower awaits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardResponse {
    /// The boot id in the batch.
    pub boot_id: u64,
    /// Copied from the batch. It orders the runs of the follower. Each run has its own batch numbers (`origins.rs`).
    pub since: LogIndex,
    /// The number of the batch.
    pub number: u64,
}

/// Description of a snapshot, without its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that it covers, or 0.
    pub last_included_index: LogIndex,
    /// Term of that entry.
    pub last_included_term: Term,
    /// Digest of that entry, if the storage computes digests.
    pub digest: Option<Digest>,
    /// The configuration at that entry. A later one could still be uncommitted, and be replaced (fault M8).
    pub configuration: Configuration,
    /// [`StateMachine::digest`](crate::StateMachine::digest) of the state, checked after the state is restored (fault
    /// S5). `None` if the snapshot has no bytes: for the initial state, and for a state that is in a
    /// [database](crate::machine::DurableState).
    pub state: Option<Digest>,
    /// The library's part of the state at that entry.
    pub apply_state: ApplyState,
}

impl SnapshotMeta {
    /// Describes the initial state of a cluster, before entry 1. A server that joins one passes a configuration without
    /// members.
    #[must_use]
    pub const fn genesis(configuration: Configuration) -> Self {
        Self {
            last_included_index: LogIndex(0),
            last_included_term: Term(0),
            digest: None,
            configuration,
            state: None,
            apply_state: ApplyState::new(),
        }
    }

    pub(crate) const fn last_entry(&self) -> EntryMeta {
        EntryMeta { index: self.last_included_index, term: self.last_included_term, digest: self.digest }
    }
}

/// A part of a snapshot (Figure 13).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// The snapshot to which the chunk belongs. Each chunk repeats it, so that chunks of different snapshots are never
    /// combined (fault S4).
    pub meta: SnapshotMeta,
    /// Position of `data` in the state, in bytes.
    pub offset: u64,
    /// The data.
    pub data: Bytes,
    /// Whether this is the last chunk.
    pub done: bool,
}

impl SnapshotChunk {
    /// Returns the offset of the next chunk.
    pub(crate) fn end(&self) -> u64 {
        self.offset.saturating_add(u64::try_from(self.data.len()).unwrap_or(u64::MAX))
    }
}

/// Response to a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstallSnapshotResponse {
    /// Identifies the snapshot, because the leader may be sending a newer one by now.
    pub last_included_index: LogIndex,
    /// Offset of the chunk that this responds to, in bytes.
    pub offset: u64,
    /// Offset of the next chunk to send.
    pub next_offset: u64,
}
