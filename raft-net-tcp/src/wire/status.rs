//! The status that a server reports to remote clients.
//!
//! It combines the state of one group's replica with that of the server's connections. `server/status.rs` collects
//! it.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::error::{Fault, Mismatch, Refusal};
use raft_core::message::MessageKind;
use raft_core::status::{MemberRole, MemberStatus, PendingUpgrade, Readiness, RoleName, SnapshotProgress};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Digest, LogIndex, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::link::Link;

/// The status of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServerStatus {
    /// The server.
    pub id: NodeId,
    /// Its role.
    pub role: RoleName,
    /// Its current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The current members.
    pub members: Vec<MemberStatus>,
    /// Whether a membership change is in progress. Only the leader's status covers the wait for new voters to catch up.
    pub is_changing: bool,
    /// The entry that contains these members.
    pub configuration_index: LogIndex,
    /// The first entry in the log. A snapshot has replaced the earlier ones.
    pub first_index: LogIndex,
    /// The last entry in the log, durable or not.
    pub last_index: LogIndex,
    /// The terms of the entries up to `last_index`, oldest first. There are at most 16.
    #[doc(hidden)]
    pub last_terms: Vec<Term>,
    /// The last durable entry.
    pub persisted_index: LogIndex,
    /// The last entry known to be committed.
    pub commit_index: LogIndex,
    /// The last applied entry.
    pub last_applied: LogIndex,
    /// The hash of the last entry's block, if the storage keeps a chain.
    pub head: Option<Digest>,
    /// On a leader: the `matchIndex` of each other member, or `None` if it has not responded to this leader.
    pub followers: Vec<(NodeId, Option<LogIndex>)>,
    /// The connected servers.
    pub connected: Vec<NodeId>,
    /// The links that are cut on purpose.
    pub cut: Vec<Link>,
    /// Whether the disk has free space. Otherwise writes are refused (fault D6).
    pub has_free_space: bool,
    /// Why the server refuses the commands that may grow the state (fault D17).
    pub growth_refusal: Option<Refusal>,
    /// Whether the server is ready for requests, or why not.
    pub readiness: Readiness,
    /// Lines for operators: the results of repairs and of the checks of the files, a rejoin, the skipped steps, a slow
    /// disk, a nearly full store, certificates that expire, wrong clocks, and a round trip that is too long.
    pub remarks: Vec<String>,
    /// The lineage of its log.
    pub lineage: LineageId,
    /// The servers whose messages it drops, with the reason.
    pub refused: Vec<(NodeId, Mismatch)>,
    /// The progress of a snapshot that the server writes, receives or restores.
    pub snapshot_progress: Option<SnapshotProgress>,
    /// The active version of the state machine; 0 before the first command.
    pub version: u32,
    /// A newer version that the server supports, and the members that block its activation.
    pub upgrade: Option<PendingUpgrade>,
    /// Why the server has halted.
    pub fault: Option<Fault>,
    /// Time since the server last received a message from a leader, granted a vote or asked for votes.
    #[doc(hidden)]
    pub silence: Duration,
    /// The server asks for votes when `silence` reaches this time.
    #[doc(hidden)]
    pub election_timeout: Duration,
    /// The number of votes that a candidate has, or of pre-votes.
    #[doc(hidden)]
    pub votes: usize,
    /// The number of commands applied since the start.
    pub applied_commands: u64,
    /// The number of messages sent since the start, by receiver and kind. It includes those that were lost.
    #[doc(hidden)]
    pub sent: BTreeMap<(NodeId, MessageKind), u64>,
    /// Further details, which every server reports. Serializing a status leaves them out, because the network protocol
    /// sends them separately.
    #[serde(skip)]
    pub details: Option<ServerDetails>,
}

/// The part of a status that describes a server's release, size and disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServerDetails {
    /// The release of this library that the server runs, such as `0.4.0`.
    pub release: String,
    /// Its address, according to its own options.
    pub address: Option<String>,
    /// The size of its state as the quota counts it, if the state machine reports one.
    pub state_bytes: Option<u64>,
    /// Its own quota.
    pub quota_bytes: Option<u64>,
    /// The disk on which it runs.
    pub disk: Incarnation,
    /// The disk of each member, as its configuration records it.
    pub recorded_disks: BTreeMap<NodeId, Incarnation>,
    /// The median time that its disk has needed for the last writes of the log, each with its sync. `None` before the
    /// first one, and for another storage than the block log. The network protocol sends this field separately too.
    #[serde(skip)]
    pub sync_time: Option<Duration>,
}

impl ServerStatus {
    /// Returns the role of server `id`, or `None` if it is not a member.
    #[must_use]
    pub fn member_role(&self, id: NodeId) -> Option<MemberRole> {
        self.members.iter().find(|member| member.id == id).map(|member| member.role)
    }
}
