//! The reasons for which a server refuses a request: a write, a read, a snapshot, or a change of the cluster.
//!
//! A refusal guarantees that the request had no effect, so the caller may send it again. The text of a refusal says
//! whether and where that can help. Refusals are also sent to other servers and to remote clients, so the order of the
//! variants is a part of the wire format.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::types::entry::skip::ApplyStep;
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId};

/// Why a request was refused. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// This server is not the leader.
    #[error("{}", leader_hint(*.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader lost its leadership before the request took effect.
    #[error("the leader lost its leadership: send the request again")]
    LeadershipLost,
    /// Leadership is being transferred.
    #[error("leadership is being transferred to server {target}: send the request there")]
    TransferInProgress {
        /// The next leader.
        target: NodeId,
    },
    /// Another membership change has not finished. Only one runs at a time.
    #[error("another membership change is in progress: retry when it is committed")]
    ChangeInProgress,
    /// The leader has not yet committed an entry of its term. Until then, it cannot be sure which configuration is
    /// committed.
    #[error("the new leader has not committed an entry yet: retry")]
    NoCommitInTerm,
    /// The requested configuration has no voter.
    #[error("a cluster needs at least one voter")]
    EmptyVoters,
    /// The server is not a voter.
    #[error("server {id} is not a voter: add or promote it first")]
    NotVoter {
        /// The server.
        id: NodeId,
    },
    /// The request changes nothing.
    #[error("nothing to change: this is already the case")]
    Unchanged,
    /// The proposal has no payload.
    #[error("the proposal is empty: it needs at least one payload")]
    Empty,
    /// Too many bytes are queued or uncommitted.
    #[error("overloaded: too many pending requests; retry later")]
    Overloaded,
    /// The request exceeds the size limit.
    #[error("the request is too large: the limit is {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The request was cancelled before it was sent to a leader.
    #[error("the request was cancelled before a leader received it: check that a majority is running, then retry")]
    Cancelled,
    /// Another snapshot is in progress.
    #[error("another snapshot is in progress: retry when it is installed")]
    SnapshotInProgress,
    /// The snapshot's description matches no applied entry. After a restore from it, entries would be skipped or
    /// applied twice (fault S5).
    #[error("the snapshot does not match the applied log: describe it at the moment when its state is captured")]
    NotApplied,
    /// The server has halted because of a [`Fault`](crate::error::Fault).
    #[error("this server has stopped because of a fault: use another server")]
    Halted,
    /// A follower could not serve the read within an election timeout.
    #[error("this server could not serve the read in time; {}", leader_hint(*.leader))]
    ReadTimeout {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A member responds with another disk than the recorded one (fault M10).
    #[error("server {id} has lost its disk and cannot vote: wait until it has rejoined, or remove it")]
    DiskLost {
        /// The first such member.
        id: NodeId,
    },
    /// Too few of the new voters respond to commit the change.
    #[error("server {id} does not respond, and the new voters have no majority without it: start or remove it first")]
    VoterUnreachable {
        /// The first voter that does not respond.
        id: NodeId,
    },
    /// This server's disk is full, or no quorum has free space. Reads still work, and so do deletes while the
    /// log has reserved space.
    #[error("the server's disk is full, or too few others have space: delete data or free space, then retry")]
    DiskFull,
    /// The chunk does not continue the snapshot.
    #[error("the chunk does not continue the current snapshot: start again with the first chunk")]
    OutOfOrder,
    /// The state machine cannot decode the command. In the log, it would halt the servers (fault V1).
    #[error(
        "the server cannot decode the command: check that the client uses the same types, and that VERSION covers it"
    )]
    Undecodable,
    /// The server is not a member.
    #[error("server {id} is not a member")]
    NoMember {
        /// The server.
        id: NodeId,
    },
    /// Another member has the address of the server to add.
    #[error(
        "this is the address of server {holder}: if the new server replaces it, remove server {holder} first. Otherwise \
         use the address on which the new server listens"
    )]
    AddressTaken {
        /// The member that has it.
        holder: NodeId,
    },
    /// The leader cannot be removed while a new voter catches up.
    #[error(
        "the leader must remain a voter while server {id} is catching up: start server {id}, or cancel with remove {id}"
    )]
    PendingVoter {
        /// The new voter.
        id: NodeId,
    },
    /// No other server could take over the leadership.
    #[error("there is no other voter to transfer the leadership to")]
    NoOtherVoter,
    /// The command needs a version of the state machine that is not active. Some servers may not be able to apply it
    /// yet (fault V2).
    #[error("the command needs version {version}, which is not active: upgrade all servers, then activate it")]
    InactiveVersion {
        /// The version.
        version: u32,
    },
    /// A server does not support the version that is active, or that is to be activated.
    #[error("server {id} does not support version {version}: start a release there that does")]
    UnsupportedVersion {
        /// The first such server.
        id: NodeId,
        /// The version.
        version: u32,
    },
    /// The leader has not received the versions that a server supports.
    #[error("server {id} does not respond, so it is unknown which versions it supports: start it")]
    UnknownVersions {
        /// The first such server.
        id: NodeId,
    },
    /// The server must not be stopped now, because the other voters would not be a working quorum (fault P7).
    #[error("the other voters have no majority without this server: {}", missing_hint(*.missing))]
    NeededForQuorum {
        /// The first other voter that does not respond, has not caught up, has a full disk, or lacks a link.
        missing: Option<NodeId>,
    },
    /// No leader has reported the state of the cluster, so it is unknown whether a server may be stopped.
    #[error("no leader has confirmed the members: check that a majority of the servers is running, with this release")]
    HealthUnknown,
    /// The command could cause more [work](crate::machine::CommandNeeds::work) than the limit allows. Every server
    /// would have to do that work, and repeat it in each replay (fault P6).
    #[error("the command would keep the servers busy for too long: scan or compare less data in one command")]
    TooMuchWork,
    /// The state has reached the [quota](crate::replica::Limits::max_state_bytes) of a member. Reads and deletes still
    /// work.
    #[error("the data have reached their quota of {limit} bytes: delete data, or raise the quota on all servers")]
    QuotaExceeded {
        /// The quota in bytes.
        limit: u64,
    },
    /// The servers had different states, and none had a majority, so any reply could be wrong (fault A2).
    #[error(
        "the servers have different states after entry {index}, and none has a majority. If some run a new release, start \
         the previous one. Otherwise make sure that `apply` uses no clock, no random numbers and no order of a `HashMap`, \
         and restart all servers. If they still differ, force a new cluster from one of them, or restore a backup"
    )]
    StatesDiffer {
        /// The entry.
        index: LogIndex,
    },
    /// The server awaits the decision of an operator after a panic (fault A5).
    #[error("the state machine has panicked in entry {}. {}", .step.index, .step.advice())]
    Panicked {
        /// The call that has panicked.
        step: ApplyStep,
    },
    /// An operator has skipped the command.
    #[error("the command has panicked, and an operator has skipped it: do not send it again")]
    Skipped,
    /// The step cannot be skipped: it was applied, has not panicked, or is a migration.
    #[error(
        "this step cannot be skipped: a server has applied it, or it is no command or timer at which the leader has panicked"
    )]
    NotSkippable,
    /// A member may have applied the step that is to be skipped. Skipping it could then undo an acknowledged write.
    #[error(
        "server {id} has not reported a panic at this step, and may have applied it: start it if it is down, or remove it if it \
         is lost"
    )]
    NotPanicked {
        /// The first such member.
        id: NodeId,
    },
    /// This server has not been ready for some seconds, and has applied nothing in that time. It refuses requests so
    /// that its clients do not keep waiting (fault K3).
    #[error("{0}: use another server")]
    Unavailable(Readiness),
    /// The request comes from a process that has the id of a member, but not its disk: for example, the old machine of
    /// a replaced server.
    #[error("another process, with another disk, is server {id} now: stop this one, or remove that member first")]
    Replaced {
        /// The member.
        id: NodeId,
    },
    /// An activation waits until the leader has compared the states of all members.
    #[error("server {id} has not reported the digest of its state yet: retry with more time. It must have caught up")]
    UnknownState {
        /// The first such member.
        id: NodeId,
    },
    /// Two members have different states under the new release. After the activation, that would stop them (fault V4).
    #[error(
        "servers {other} and {id} have different states, so the previous version stays active. Probably the new release \
         fills a new field before `migrate`. Start the previous release on all servers, take a snapshot on each, and \
         then install a corrected release. In a database, undo the early changes instead of taking a snapshot"
    )]
    UpgradeDiffers {
        /// One of them.
        id: NodeId,
        /// The other one.
        other: NodeId,
    },
    /// The only voter lists no other server, so after losing its disk it would found a second cluster (fault M12).
    #[error(
        "server {id} lists only itself, so it would found a second cluster if it ever lost its disk: restart it with the \
         option join (--join) or with a list that names the other servers, and then retry"
    )]
    FoundsAlone {
        /// The only voter.
        id: NodeId,
    },
    /// The leader runs the previous release, which may refuse an id above `u32::MAX`.
    #[error("server id {id} is above 4294967295, and a server with an older release refuses it: upgrade all servers")]
    LargeId {
        /// The id.
        id: NodeId,
    },
    /// The request names the id 0, which is reserved.
    #[error("0 is not a valid server id: ids begin at 1")]
    ZeroId,
}

impl Refusal {
    /// Whether the cause usually passes by itself, so that the same request may succeed later, or on another server.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        match self {
            // An election, another request or a lack of resources is in the way.
            Self::NotLeader { .. }
            | Self::TransferInProgress { .. }
            | Self::NoCommitInTerm
            | Self::ChangeInProgress
            | Self::PendingVoter { .. }
            | Self::SnapshotInProgress
            | Self::Overloaded
            | Self::DiskFull
            | Self::Cancelled => true,
            // A server is slow or down.
            Self::ReadTimeout { .. }
            | Self::Unavailable(_)
            | Self::VoterUnreachable { .. }
            | Self::NeededForQuorum { .. }
            | Self::HealthUnknown
            | Self::UnknownVersions { .. }
            | Self::UnknownState { .. } => true,
            // The request may be tied to a term, which never returns.
            Self::LeadershipLost => false,
            // The request itself is wrong.
            Self::Empty
            | Self::TooLarge { .. }
            | Self::TooMuchWork
            | Self::Undecodable
            | Self::Skipped
            | Self::Unchanged
            | Self::EmptyVoters
            | Self::ZeroId
            | Self::NotVoter { .. }
            | Self::NoMember { .. }
            | Self::AddressTaken { .. }
            | Self::NoOtherVoter
            | Self::NotApplied
            | Self::OutOfOrder
            | Self::NotSkippable
            | Self::NotPanicked { .. } => false,
            // An operator must act first.
            Self::Halted
            | Self::Panicked { .. }
            | Self::StatesDiffer { .. }
            | Self::DiskLost { .. }
            | Self::Replaced { .. }
            | Self::QuotaExceeded { .. }
            | Self::InactiveVersion { .. }
            | Self::UnsupportedVersion { .. }
            | Self::UpgradeDiffers { .. }
            | Self::FoundsAlone { .. }
            | Self::LargeId { .. } => false,
        }
    }
}

/// Returns the end of the text of [`Refusal::NeededForQuorum`].
fn missing_hint(missing: Option<NodeId>) -> String {
    match missing {
        Some(id) => alloc::format!(
            "server {id} does not respond, has not caught up, has a full disk, or cannot reach the others"
        ),
        // All other voters work, but there are too few of them.
        None => String::from("add voters first"),
    }
}

/// Returns a text that tells the client where to send its request.
fn leader_hint(leader: Option<NodeId>) -> String {
    match leader {
        Some(id) => alloc::format!("server {id} is the leader: send the request there"),
        None => String::from("no leader is known: try another server, or retry later"),
    }
}
