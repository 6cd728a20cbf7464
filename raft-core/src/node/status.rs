//! The status of a server, and conditions that several sections of the protocol use.
//!
//! `Status` is a copy of a server's state for operators, metrics and tests. A `Node` fills in the fields that the
//! protocol has, and a `Replica` adds those about its state machine, its members and its readiness.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::Node;
use crate::node::state::progress::Progress;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::RoleName;
use crate::types::entry::skip::Skipped;
use crate::types::error::{Fault, Mismatch, Refusal};
use crate::types::event::MembershipChange;
use crate::types::quorum::Configuration;
use crate::types::readiness::Readiness;
use crate::types::version::PendingUpgrade;
use crate::types::{Digest, Incarnation, LineageId, LogIndex, NodeId, Term};

/// Status of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// This server.
    pub id: NodeId,
    /// The random identifier of its disk.
    pub incarnation: Incarnation,
    /// Whether the cluster has recorded another disk for this server. It then does not vote or lead.
    pub is_replaced: bool,
    /// The lineage of its log: a random id that all logs with the same beginning share.
    pub lineage: LineageId,
    /// The peers whose messages it drops, with the reason.
    pub refused: Vec<(NodeId, Mismatch)>,
    /// Its role.
    pub role: RoleName,
    /// Its term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// Whether it has a leader, has caught up, and takes part in writes. Never `Ready` in the status of a [`Node`].
    pub readiness: Readiness,
    /// Whether it can answer reads: it has a leader and has caught up. Never `Rejoining`, `DiskStalled` or
    /// `CommitStalled`, which only concern writes.
    pub read_readiness: Readiness,
    /// The configuration in effect, committed or not.
    pub configuration: Configuration,
    /// Index of the configuration's entry, or of its snapshot.
    pub configuration_index: LogIndex,
    /// The members of that configuration. Empty in the status of a [`Node`].
    pub members: Vec<MemberStatus>,
    /// Whether a membership change is in progress. Only on the leader does this include the time in which new voters
    /// catch up. `false` in the status of a [`Node`].
    pub is_changing: bool,
    /// Last entry of the snapshot; 0 without one.
    pub snapshot_index: LogIndex,
    /// First index in the log.
    pub first_index: LogIndex,
    /// The snapshot that a leader is sending: its last entry, and the number of bytes received.
    pub receiving: Option<(LogIndex, u64)>,
    /// The progress of a snapshot that this server writes, receives or restores. `None` in the status of a [`Node`].
    pub snapshot_progress: Option<SnapshotProgress>,
    /// The active version of the state machine. 0 before the first command, and in the status of a [`Node`].
    pub version: u32,
    /// A newer version that this server supports, and the members that block its activation.
    pub upgrade: Option<PendingUpgrade>,
    /// The steps that operators have skipped after panics.
    pub skipped: Skipped,
    /// Last entry in the log.
    pub last_index: LogIndex,
    /// Last durable entry.
    pub persisted_index: LogIndex,
    /// Last entry known to be committed.
    pub commit_index: LogIndex,
    /// Last applied entry.
    pub last_applied: LogIndex,
    /// Digest of the last entry.
    pub head: Option<Digest>,
    /// Leader only: bytes of uncommitted proposals.
    pub uncommitted_bytes: usize,
    /// Leader only: target of the leadership transfer.
    pub transfer: Option<NodeId>,
    /// Leader only: remaining ticks of its [leader lease](crate::config::LeaderLease).
    pub lease: Option<u64>,
    /// Leader only: the change that waits for its new voters.
    #[doc(hidden)]
    pub promotion: Option<MembershipChange>,
    /// Leader only: the progress of the others.
    pub followers: Vec<(NodeId, Progress)>,
    /// Leader only: how long ago each follower has last responded, in whole [ticks](crate::Config::tick). `None` if it
    /// has not responded since the election.
    pub since_response: BTreeMap<NodeId, Option<Duration>>,
    /// The lower latency of its last two writes, in whole ticks. On a host where several groups write, it may be up to a
    /// heartbeat interval too high.
    pub disk_latency: Duration,
    /// Whether there is enough disk space for all commands.
    pub has_free_space: bool,
    /// The [size](crate::machine::MachineUsage::size) of the state, if a [`Replica`](crate::Replica) has it.
    pub state_bytes: Option<u64>,
    /// Why a `Replica` refuses the commands that may grow the state, if it does.
    pub growth_refusal: Option<Refusal>,
    /// Why the server has halted.
    pub fault: Option<Fault>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The server.
    pub id: NodeId,
    /// Its role.
    pub role: MemberRole,
    /// Its address, if known.
    pub address: Option<String>,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRole {
    /// Votes, and counts towards a quorum.
    Voter,
    /// Votes until the current membership change is complete.
    Leaving,
    /// Receives the log, and becomes a voter once it has caught up.
    CatchingUp,
    /// Receives the log and does not vote. Only the leader can distinguish this from `CatchingUp`.
    Learner,
    /// Has lost its disk, and does not count until it has rejoined (fault M10).
    Replaced,
}

/// How far a server is with a snapshot. All numbers are bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "`done` is the progress, and `total` the size of the snapshot")]
#[non_exhaustive]
pub enum SnapshotProgress {
    /// The server writes a snapshot of its own state.
    Writing { done: u64 },
    /// It reads that snapshot back.
    Verifying { done: u64, total: u64 },
    /// It receives a snapshot from the leader.
    Receiving { done: u64 },
    /// Its state machine restores that snapshot.
    Restoring { done: u64, total: u64 },
}

impl fmt::Display for SnapshotProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Writing { done } => write!(f, "writing a snapshot: {} MiB", done >> 20),
            Self::Verifying { done, total } => write!(f, "verifying a snapshot: {} of {} MiB", done >> 20, total >> 20),
            Self::Receiving { done } => write!(f, "receiving a snapshot: {} MiB", done >> 20),
            Self::Restoring { done, total } => write!(f, "restoring a snapshot: {} of {} MiB", done >> 20, total >> 20),
        }
    }
}

/// Programs may parse these texts.
impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Voter => "votes",
            Self::Leaving => "is leaving",
            Self::CatchingUp => "does not vote until it has caught up",
            Self::Learner => "receives, does not vote",
            Self::Replaced => "has lost its disk, does not count until it has rejoined",
        })
    }
}

impl<S: Storage> Node<S> {
    /// Returns the current status of this node.
    #[must_use]
    pub fn status(&self) -> Status {
        let leader = self.as_leader();
        let followers = leader.map_or(&[][..], |leader| leader.followers());
        let since = |tick: u64| self.config.tick.saturating_mul(u32::try_from(self.now - tick).unwrap_or(u32::MAX));
        Status {
            id: self.config.id,
            incarnation: self.identity.incarnation,
            is_replaced: self.is_replaced(),
            lineage: self.lineage,
            refused: self.peers.refused(),
            role: self.role.name(),
            term: self.current_term,
            leader: self.leader(),
            readiness: self.unmeasured_readiness(),
            read_readiness: self.unmeasured_readiness(),
            configuration: self.configurations.current().clone(),
            configuration_index: self.configurations.index(),
            members: Vec::new(),
            is_changing: false,
            snapshot_index: self.log.snapshot_index(),
            first_index: self.log.compacted_index().next(),
            receiving: self.incoming_snapshot.as_ref().map(|incoming| (incoming.index(), incoming.next_offset)),
            snapshot_progress: None,
            version: 0,
            upgrade: None,
            skipped: Skipped::NONE,
            last_index: self.log.last().index,
            persisted_index: self.log.persisted_index(),
            commit_index: self.log.commit_index(),
            last_applied: self.log.last_applied(),
            head: self.log.last().digest,
            uncommitted_bytes: leader.map_or(0, |leader| leader.uncommitted.bytes()),
            transfer: leader.and_then(|leader| leader.transfer).map(|transfer| transfer.target),
            lease: self.lease_remaining(),
            promotion: leader.and_then(|leader| leader.promotion.as_ref()).map(|promotion| promotion.change.clone()),
            followers: followers.to_vec(),
            since_response: followers.iter().map(|(id, progress)| (*id, progress.last_response.map(since))).collect(),
            disk_latency: self.config.tick.saturating_mul(self.disk.latency()),
            has_free_space: self.storage.has_free_space(),
            state_bytes: None,
            growth_refusal: None,
            fault: self.fault.clone(),
        }
    }

    /// Returns the election timer as `(elapsed, timeout)`, in ticks. It counts since this server last received a
    /// message from a leader, granted a vote or asked for votes. At `timeout`, the server asks for votes.
    #[must_use]
    #[doc(hidden)]
    pub fn election_timer(&self) -> (u32, u32) {
        (self.election_elapsed, self.randomized_election_timeout.saturating_add(self.extra_silence_ticks()))
    }

    /// The number of votes that a candidate has, including its own; or of pre-votes.
    #[must_use]
    #[doc(hidden)]
    pub fn votes(&self) -> usize {
        match &self.role {
            Role::PreCandidate { votes } | Role::Candidate { votes, .. } => votes.granted(),
            Role::Follower { .. } | Role::Leader(_) => 0,
        }
    }

    /// The leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower { leader } => *leader,
            Role::Leader(_) => Some(self.config.id),
            Role::PreCandidate { .. } | Role::Candidate { .. } => None,
        }
    }

    /// Returns the readiness as far as a node can determine it. It is never `Ready`, because that needs the lag, which
    /// a `Replica` measures.
    pub(crate) fn unmeasured_readiness(&self) -> Readiness {
        if self.is_halted() {
            Readiness::Halted
        } else if self.has_lost_disk {
            // The leader's messages are for the lost disk, so this server has no leader either. Report the cause.
            Readiness::NoMember
        } else if !self.has_active_leader() {
            Readiness::NoLeader
        } else if !self.configuration().is_member(self.config.id) || self.is_replaced() {
            Readiness::NoMember
        } else {
            Readiness::CatchingUp
        }
    }

    /// Whether this server leads, or has received a message from its leader within the election timeout.
    pub(crate) fn has_active_leader(&self) -> bool {
        match self.role {
            Role::Leader(_) => true,
            Role::Follower { leader } => leader.is_some() && self.election_elapsed < self.config.election_timeout_ticks,
            Role::PreCandidate { .. } | Role::Candidate { .. } => false,
        }
    }

    /// Whether this server leads, and has committed an entry of its term. Until then, its commit index may miss entries
    /// that earlier leaders have committed (§8).
    pub(crate) fn has_committed_in_term(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.log.commit_index() >= leader.first_index)
    }

    /// Whether this server needs a lineage before it takes part in the protocol (`lineage.rs`).
    pub(crate) const fn awaits_lineage(&self) -> bool {
        !self.lineage.is_known() && self.identity.incarnation.is_known()
    }

    /// Whether this server has neither an entry nor a snapshot.
    pub(crate) fn is_empty(&self) -> bool {
        self.log.last().index == LogIndex(0)
    }

    /// Whether this server's log makes it the only voter. An empty server never is, because its initial members may be
    /// wrong, and a larger cluster may be about to contact it.
    pub(crate) fn is_only_voter(&self) -> bool {
        let current = self.configurations.current();
        !self.is_empty() && current.is_quorum(|id| id == self.config.id) && self.identity.is_recorded_in(current)
    }

    /// The lineage of the log.
    #[must_use]
    pub const fn lineage(&self) -> LineageId {
        self.lineage
    }

    /// The value of [`Message::settings`](crate::Message::settings) that this server sends and accepts.
    #[must_use]
    #[doc(hidden)]
    pub const fn settings_digest(&self) -> u64 {
        self.settings.digest()
    }

    /// Whether the cluster expects another disk under this server's id (`incarnation.rs`).
    pub(crate) fn is_replaced(&self) -> bool {
        self.has_lost_disk || self.identity.is_replaced_in(self.configurations.current())
    }

    /// Whether this server must not vote, because of a [leader lease](crate::config::LeaderLease).
    #[must_use]
    #[doc(hidden)]
    pub const fn has_lease_promise(&self) -> bool {
        self.now < self.lease_promise_end
    }

    pub(crate) const fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// Whether a fault has stopped this node.
    #[must_use]
    pub const fn is_halted(&self) -> bool {
        self.fault.is_some()
    }

    /// The configuration in effect, committed or not.
    #[must_use]
    pub const fn configuration(&self) -> &Configuration {
        self.configurations.current()
    }

    /// Index of the configuration's entry, or of its snapshot.
    #[must_use]
    pub const fn configuration_index(&self) -> LogIndex {
        self.configurations.index()
    }

    /// The current term.
    #[must_use]
    pub const fn current_term(&self) -> Term {
        self.current_term
    }

    /// Last entry known to be committed.
    #[must_use]
    pub const fn commit_index(&self) -> LogIndex {
        self.log.commit_index()
    }

    /// Last applied entry.
    #[must_use]
    pub const fn last_applied(&self) -> LogIndex {
        self.log.last_applied()
    }

    /// The vote in the current term.
    #[must_use]
    pub const fn voted_for(&self) -> Option<NodeId> {
        self.voted_for
    }

    /// The current role.
    #[must_use]
    pub const fn role(&self) -> RoleName {
        self.role.name()
    }
}
