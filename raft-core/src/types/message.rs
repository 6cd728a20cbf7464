//! Messages between servers: the remote procedure calls of Figure 2 and the dissertation, and their responses.
//!
//! Messages may be lost, repeated, delayed or reordered. Every receiver first compares lineages, settings
//! and disks (`greeting.rs`), and applies the term rule of §5.1 (`term.rs`). A node releases a message only when everything that
//! it promises is durable (`state/write_gate.rs`).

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

/// A message from one server to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender. The receiving transport sets it to the authenticated peer.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's `current_term`.
    pub term: Term,
    /// The sender's lineage.
    pub lineage: LineageId,
    /// Digest of the sender's [`SharedSettings`].
    pub settings: u64,
    /// The sender's disk.
    pub from_incarnation: Incarnation,
    /// The disk for which the message is meant, if the sender knows it. A process with the receiver's id but another disk ignores it.
    pub to_incarnation: Incarnation,
    /// The content.
    pub body: Body,
}

impl Message {
    /// A message from a server without a lineage, an incarnation and shared settings.
    #[must_use]
    pub const fn new(from: NodeId, to: NodeId, term: Term, body: Body) -> Self {
        let unknown = Incarnation::UNKNOWN;
        let lineage = LineageId::UNKNOWN;
        Self { from, to, term, lineage, settings: 0, from_incarnation: unknown, to_incarnation: unknown, body }
    }

    /// Whether a leader sends this to a new member, and will record the disk that responds first. If several processes use the
    /// receiver's id, only the one at the member's address may get it.
    #[must_use]
    pub const fn introduces_member(&self) -> bool {
        self.body.is_from_leader() && self.from_incarnation.is_known() && !self.to_incarnation.is_known()
    }
}

/// The requests and responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Asks for a vote without changing any term (dissertation §9.6).
    PreVote(PreVote),
    /// The response, which promises nothing.
    PreVoteResponse(PreVoteResponse),
    /// `RequestVote` (§5.2, §5.4.1).
    RequestVote(RequestVote),
    /// The response. A granted vote is durable.
    RequestVoteResponse(RequestVoteResponse),
    /// `AppendEntries` (§5.3).
    AppendEntries(AppendEntries),
    /// The response. Accepted entries are durable.
    AppendEntriesResponse(AppendEntriesResponse),
    /// Heartbeat (§5.2), which also confirms the leadership for reads (§8).
    Heartbeat(Heartbeat),
    /// The response.
    HeartbeatResponse(HeartbeatResponse),
    /// `InstallSnapshot` (§7).
    InstallSnapshot(Box<SnapshotChunk>),
    /// Response to all chunks except the last. An [`AppendEntriesResponse`](Self::AppendEntriesResponse) reports the
    /// installation.
    InstallSnapshotResponse(InstallSnapshotResponse),
    /// Tells the target of a leadership transfer to start an election at once (dissertation §3.10).
    TimeoutNow,
    /// A follower asks for the commit index, to serve its reads (dissertation §6.4).
    ReadIndex(ReadIndex),
    /// The response.
    ReadIndexResponse(ReadIndexResponse),
    /// A follower reports the digest of its state (`state_digest.rs`).
    StateDigest(Box<StateReport>),
    /// Compares the lineages and settings of two servers (`greeting.rs`).
    Greeting(Box<Greeting>),
    /// From or to a server that repairs or resets its storage (`recovery.rs`).
    Recovery(Box<RecoveryMessage>),
    /// A follower sends a batch of commands to its leader (`replica/writes.rs`).
    Forward(Box<Forward>),
    /// The response.
    ForwardResponse(Box<ForwardResponse>),
    /// Membership requests and addresses (`replica/members.rs`). A [`Node`](crate::Node) ignores it.
    Cluster(Box<ClusterMessage>),
    /// Large data from the receiver is making progress (`slow_link.rs`).
    Receiving,
}

impl Body {
    /// Whether this kind of message can be large. A transport should keep such messages in order, and let all others overtake
    /// them: heartbeats and votes must not wait behind data (fault N12).
    #[must_use]
    pub const fn carries_data(&self) -> bool {
        matches!(self, Self::AppendEntries(_) | Self::InstallSnapshot(_) | Self::Forward(_) | Self::Recovery(_))
            || matches!(self, Self::Cluster(message) if matches!(message.content, Content::Trial(..)))
    }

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
    /// The receiver's recorded incarnation; `None` if it is not a member.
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
    /// The current leader requested this election, so a voter need not protect it.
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
    /// Digest of that entry, if the storage computes digests.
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
        /// The last entry in the request. Later entries may differ from the leader's (fault L4).
        match_index: LogIndex,
    },
    /// The follower has no entry at `prev_log_index` with `prev_log_term`.
    Rejected {
        /// Identifies the request, which may be an old one (fault L6).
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

/// A heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's `commit_index`, limited to the entries that the receiver has acknowledged (fault L3).
    pub leader_commit: LogIndex,
    /// Number of the heartbeat round (`read_index.rs`).
    pub round: u64,
}

/// Response to [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// `round` of the heartbeat, or 0 if that was sent in an earlier term.
    pub round: u64,
    /// Whether the follower needs each commit at once: see [`Event::SetWatched`](crate::Event::SetWatched).
    pub is_watched: bool,
}

/// Asks the leader for a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndex {
    /// Identifies the request and its retries.
    pub token: ReadToken,
}

impl ReadIndex {
    pub(crate) const fn refused(&self) -> ReadIndexResponse {
        ReadIndexResponse { token: self.token, index: None, lease: false }
    }
}

/// Response to [`ReadIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndexResponse {
    /// Token of the request.
    pub token: ReadToken,
    /// A commit index from after the request arrived. `None` if the receiver is not the leader.
    pub index: Option<LogIndex>,
    /// Whether a leader lease confirmed the leadership.
    pub lease: bool,
}

/// Identifies a [`ReadIndex`] request of one server, also after a restart (fault R2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadToken {
    /// [`Config::boot_id`](crate::Config::boot_id) of the sender.
    pub boot_id: u64,
    /// Number of the request since the restart, from 1.
    pub sequence: u64,
}

/// A numbered batch of commands for the leader's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// The payload of the entry.
    pub payload: Bytes,
}

/// Response to [`Forward`]: the leader's log has this batch, and all earlier ones that the follower awaits.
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
    /// The configuration at that entry, not a later one (faults M8, M9).
    pub configuration: Configuration,
    /// [`StateMachine::digest`](crate::StateMachine::digest) of the state, checked after the state is restored (fault
    /// S5). `None` if the snapshot has no bytes: for the initial state, and for a state that is in a
    /// [database](crate::machine::DurableState).
    pub state: Option<Digest>,
    /// The library's part of the state at that entry.
    pub apply_state: ApplyState,
}

impl SnapshotMeta {
    /// The initial state of a cluster. A server that joins one passes a configuration without members.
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
    /// The snapshot. Chunks of different snapshots are never combined (fault S4).
    pub meta: SnapshotMeta,
    /// Position of `data` in the state, in bytes.
    pub offset: u64,
    /// The data.
    pub data: Bytes,
    /// Whether this is the last chunk.
    pub done: bool,
}

impl SnapshotChunk {
    pub(crate) fn end(&self) -> u64 {
        self.offset.saturating_add(u64::try_from(self.data.len()).unwrap_or(u64::MAX))
    }
}

/// Response to a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstallSnapshotResponse {
    /// Identifies the snapshot (fault S4).
    pub last_included_index: LogIndex,
    /// Offset of the chunk.
    pub offset: u64,
    /// Offset of the next chunk to send.
    pub next_offset: u64,
}
