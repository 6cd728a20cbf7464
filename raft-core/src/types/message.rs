//! Messages between servers: the remote procedure calls of Figure 2 and the dissertation, and those of our extensions.
//!
//! A [`Message`] is an envelope around a [`Body`]. The public module [`crate::message`] compares them with the paper.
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
use crate::types::founding::{EmptyServer, InitRefusal, Proposal};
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
///
/// A transport encodes the whole message with serde, including its hidden fields, and doesn't need to look at the body.
/// `Display` gives a one-line summary, and the [`message`](crate::message) module describes the possible contents.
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
    /// The request or response. A minor release may change the types in it.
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

/// The request or response in a [`Message`].
///
/// This library's extensions use additional variants, which are hidden because their contents are private and can
/// change in any release. Always end a `match` with a `_` arm to cover them.
// This isn't `#[non_exhaustive]`, so that the compiler still checks the exhaustive matches in our other crates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// A server asks whether it could win an election, without changing any term (dissertation §9.6).
    PreVote(PreVote),
    /// Grants or refuses a pre-vote.
    PreVoteResponse(PreVoteResponse),
    /// A candidate asks for a vote (§5.2, §5.4.1).
    RequestVote(RequestVote),
    /// Grants or refuses a vote.
    RequestVoteResponse(RequestVoteResponse),
    /// The leader replicates entries, or searches for the last entry that both logs share (§5.3).
    AppendEntries(AppendEntries),
    /// Accepts or rejects entries.
    AppendEntriesResponse(AppendEntriesResponse),
    /// The leader prevents elections (§5.2) and confirms its leadership for reads (§8).
    Heartbeat(Heartbeat),
    /// Acknowledges a heartbeat.
    HeartbeatResponse(HeartbeatResponse),
    /// The leader sends a chunk of its snapshot to a follower that needs compacted entries (§7, Figure 13).
    InstallSnapshot(Box<SnapshotChunk>),
    /// Acknowledges a chunk of a snapshot.
    InstallSnapshotResponse(InstallSnapshotResponse),
    /// The leader tells the target of a leadership transfer to start an election right away (dissertation §3.10).
    TimeoutNow,
    /// A follower asks for the leader's commit index so that it can serve reads itself (dissertation §6.4).
    ReadIndex(ReadIndex),
    /// Tells the follower which entry it must apply before it serves those reads.
    ReadIndexResponse(ReadIndexResponse),
    /// A follower reports the digest of its state (`state_digest.rs`).
    #[doc(hidden)]
    StateDigest(Box<StateReport>),
    /// A server of the previous release asks for a greeting (`release_0_5.rs`).
    #[doc(hidden)]
    #[serde(rename = "Greeting")]
    OpeningGreeting(Box<OpeningGreeting>),
    /// From or to a server that repairs or resets its storage (`recovery.rs`).
    #[doc(hidden)]
    Recovery(Box<RecoveryMessage>),
    /// A follower sends a batch of commands to its leader (`replica/writes.rs`).
    #[doc(hidden)]
    Forward(Box<Forward>),
    /// The leader confirms that its log has the batch.
    #[doc(hidden)]
    ForwardResponse(Box<ForwardResponse>),
    /// Membership requests and addresses (`replica/members.rs`). A [`Node`](crate::Node) ignores it.
    #[doc(hidden)]
    Cluster(Box<ClusterMessage>),
    /// Parts of a large message from the receiver are arriving, so the receiver need not send it again
    /// (`slow_link.rs`).
    #[doc(hidden)]
    Receiving,
    /// Compares the lineages and settings of two servers (`greeting.rs`).
    #[doc(hidden)]
    #[serde(rename = "Greeting29")]
    Greeting(Box<Greeting>),
}

impl Body {
    /// Whether only a leader sends this message.
    pub(crate) const fn is_from_leader(&self) -> bool {
        matches!(self, Self::AppendEntries(_) | Self::Heartbeat(_) | Self::InstallSnapshot(_) | Self::TimeoutNow)
    }

    /// Whether this is a greeting.
    #[must_use]
    #[doc(hidden)]
    pub const fn is_greeting(&self) -> bool {
        matches!(self, Self::Greeting(_) | Self::OpeningGreeting(_))
    }

    /// Whether this is a greeting that awaits a response.
    #[must_use]
    #[doc(hidden)]
    pub fn asks_for_greeting(&self) -> bool {
        match self {
            Self::Greeting(greeting) => !greeting.is_response,
            Self::OpeningGreeting(_) => true,
            _ => false,
        }
    }
}

/// Describes the sender to a server that it has not reached yet, or whose message it has dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// Whether this answers a greeting. Otherwise the receiver responds with its own.
    pub is_response: bool,
    /// Whether the sender has neither an entry nor a snapshot.
    pub is_empty: bool,
    /// The receiver's incarnation in the sender's configuration; `None` if the receiver is not a member there.
    pub receiver: Option<Incarnation>,
    /// The sender's settings.
    pub settings: SharedSettings,
    /// The term and the index of the last entry that the sender knows to be committed (`old_copy.rs`).
    pub committed: (Term, LogIndex),
    /// The sender's report for the founding of a cluster, or the reason why it can't be a founder (`founding.rs`).
    pub report: Result<EmptyServer, InitRefusal>,
    /// The sender's [`Config::initial_state_hash`](crate::Config::initial_state_hash).
    pub initial_state_hash: u64,
    /// The first configuration that the sender's disk is named in, while its disks are promising it.
    pub proposal: Option<Proposal>,
}

/// The content of [`Body::OpeningGreeting`]. It is only decoded, and no field is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields only give the layout")]
pub struct OpeningGreeting {
    pub is_response: bool,
    pub is_empty: bool,
    pub initial_members: Vec<NodeId>,
    pub receiver: Option<Incarnation>,
    pub settings: SharedSettings,
}

/// Asks whether the receiver would vote for the sender in the next term (dissertation §9.6).
///
/// A server only starts an election once a majority has agreed. This keeps a server that was cut off from raising its
/// term and disrupting a healthy leader when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreVote {
    /// The term in which the sender would campaign: its current term plus one.
    pub next_term: Term,
    /// The index of the sender's last log entry.
    pub last_log_index: LogIndex,
    /// The term of the sender's last log entry.
    pub last_log_term: Term,
}

/// The response to a [`PreVote`]. It isn't a promise, so the voter doesn't record it on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreVoteResponse {
    /// The request's `next_term`.
    pub next_term: Term,
    /// Whether the voter would grant its vote in that term.
    pub vote_granted: bool,
}

/// A candidate's request for a vote in the [message's term](Message::term) (Figure 2, §5.2).
///
/// A server grants at most one vote per term, and only to a candidate whose log is at least as up to date as its own
/// (§5.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestVote {
    /// The index of the candidate's last log entry.
    pub last_log_index: LogIndex,
    /// The term of the candidate's last log entry.
    pub last_log_term: Term,
    /// Whether the current leader asked for this election with [`Body::TimeoutNow`]. If so, a server may vote even
    /// though it's still receiving that leader's heartbeats (dissertation §4.2.3).
    pub leadership_transfer: bool,
}

/// The response to a [`RequestVote`] (Figure 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestVoteResponse {
    /// Whether the candidate received the vote. A voter writes its vote to disk before it responds.
    pub vote_granted: bool,
}

/// The leader's request to append entries to a follower's log (Figure 2, §5.3).
///
/// The follower only accepts the entries if its log contains the preceding one, which `prev_log_index` and
/// `prev_log_term` identify.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendEntries {
    /// The index of the entry just before the new ones, or 0 if they start the log.
    pub prev_log_index: LogIndex,
    /// The term of the entry at `prev_log_index`.
    pub prev_log_term: Term,
    /// The digest of the entry at `prev_log_index`, if the storage computes digests. This addition to the paper detects
    /// logs that differ even though their indexes and terms match.
    pub prev_log_hash: Option<Arc<Digest>>,
    /// The leader's commit index.
    pub leader_commit: LogIndex,
    /// The new [entries](crate::Entry), with consecutive indexes from `prev_log_index + 1`. The list is empty when the
    /// leader is only checking where the two logs match.
    pub entries: Entries,
}

/// The response to an [`AppendEntries`] request, which also reports the outcome of installing a snapshot.
///
/// `Accepted` and `Rejected` correspond to `success` in Figure 2. The other variants report faults that the paper
/// doesn't cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendEntriesResponse {
    /// The follower's log matches the leader's up to `match_index`, and those entries are on disk.
    Accepted {
        /// The index of the last entry in the request. The follower's log may be longer, but its later entries could
        /// differ from the leader's (fault L4).
        match_index: LogIndex,
    },
    /// The follower has no entry at `prev_log_index` with `prev_log_term`, or the request came from an earlier term.
    Rejected {
        /// The request's `prev_log_index`. It lets the leader recognize a delayed rejection, which must not reset the
        /// follower's progress (fault L6).
        prev_log_index: LogIndex,
        /// The highest index up to `prev_log_index` whose term in the follower's log is at most `prev_log_term`. It
        /// lets the leader back up by a whole term per round trip instead of a single entry (§5.3).
        hint_index: LogIndex,
        /// The term of the follower's entry at `hint_index`.
        hint_term: Term,
    },
    /// The logs have different entries with the same index and term, so one of them is damaged.
    Diverged {
        /// The index at which the logs were found to differ.
        prev_log_index: LogIndex,
    },
    /// The follower has lost entries that it had acknowledged (fault D11).
    EntriesLost {
        /// The index of the last entry that the follower still has.
        last_log_index: LogIndex,
    },
    /// The follower's state machine cannot restore the leader's snapshot (fault S8).
    SnapshotRejected {
        /// The index of the last entry that the snapshot covers.
        last_included_index: LogIndex,
    },
}

/// The leader's periodic message that keeps a follower from starting an election (§5.2).
///
/// The paper uses an empty [`AppendEntries`] for this. Our heartbeat doesn't compare the logs, so it can safely
/// overtake entries that are still on their way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's commit index, capped at the last entry that the follower has acknowledged. The follower's later
    /// entries could differ from the leader's, so it must not commit them (fault L3).
    pub leader_commit: LogIndex,
    /// Numbers the *round*, a set of heartbeats that the leader sends together. Once a quorum has responded, the leader
    /// can serve the reads that arrived before the round began (§8).
    pub round: u64,
}

/// The response to a [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// The heartbeat's `round`, or 0 if the heartbeat came from an earlier term. Its sender may have become the leader
    /// again since then, and an old round must not confirm new reads.
    pub round: u64,
    /// Whether the follower wants to learn of each commit right away. See
    /// [`Event::SetWatched`](crate::Event::SetWatched).
    pub is_watched: bool,
}

/// A follower's request for a *read index* (dissertation §6.4).
///
/// The leader confirms that it still leads and responds with its commit index. Once the follower has applied that
/// entry, it can serve the linearizable reads that were waiting when it sent the request.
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

/// The response to a [`ReadIndex`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndexResponse {
    /// The request's token.
    pub token: ReadToken,
    /// The leader's commit index at some point after the request arrived. It's `None` if the server refused the
    /// request, for example because it isn't the leader.
    pub index: Option<LogIndex>,
    /// Whether the leader relied on its [lease](crate::config::LeaderLease) instead of a round of heartbeats
    /// (dissertation §6.4.1).
    pub lease: bool,
}

/// Identifies one of a server's [`ReadIndex`] requests, even across restarts.
///
/// A delayed response to an earlier request carries an outdated index, so it must not confirm a new read (fault R2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadToken {
    /// The follower's [`Config::boot_id`](crate::Config::boot_id).
    pub boot_id: u64,
    /// Counts the follower's requests since it last started, beginning with 1.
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
    /// Copied from the batch. It orders the runs of the follower. Each run has its own batch numbers.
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

/// The response to a chunk of a snapshot in [`Body::InstallSnapshot`] (Figure 13).
///
/// The follower sends an [`AppendEntriesResponse`] once it has installed the whole snapshot, or right away if its log
/// already has those entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstallSnapshotResponse {
    /// The index of the last entry that the snapshot covers. It identifies the snapshot, because the leader may be
    /// sending a newer one by now.
    pub last_included_index: LogIndex,
    /// The offset of the chunk that this message responds to, in bytes.
    pub offset: u64,
    /// The offset at which the leader should continue, in bytes.
    pub next_offset: u64,
}
