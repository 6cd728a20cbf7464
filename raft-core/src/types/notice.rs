//! Notices: what a server reports to its operator, such as a new role, a refused peer or a lost disk.
//!
//! A `Node` returns them as `Action::Notice`, and a `Replica` adds its own. A notice only informs: the caller writes
//! its text to a log, at the level of its [`Severity`]. That text names what happened and, if the operator must act,
//! the next step.
//!
//! Several notices concern an *empty* server, which has neither an entry nor a snapshot. Such a server cannot tell
//! whether the cluster is new, or whether its own files were lost. It creates no cluster while a peer may have data,
//! because a second cluster would then run beside the first (fault M12).

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use crate::types::action::RoleName;
use crate::types::entry::skip::{ApplyStep, MachineCall, MachinePanic};
use crate::types::error::{Fault, Mismatch, PeerFault, Refusal, RejoinDelay};
use crate::types::founding::InitRefusal;
use crate::types::quorum::Configuration;
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId, Term};

/// An event of interest to an operator, or the result of an operator's request. Its text is one line. A server works
/// correctly even if all notices are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// The role, the term or the known leader has changed.
    RoleChanged {
        /// The role.
        role: RoleName,
        /// The term.
        term: Term,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This server no longer leads, for this reason. [`RoleChanged`](Self::RoleChanged) follows.
    SteppedDown(StepDownReason),
    /// The first entry of a [requested](crate::Event::ChangeMembership) membership change is in the log. It is in
    /// effect, but may not be committed yet.
    MembershipAppended {
        /// The index of its entry.
        index: LogIndex,
        /// The term of its entry.
        term: Term,
    },
    /// The membership change was refused.
    MembershipRefused(Refusal),
    /// This configuration is now in effect. A transport that keeps connections can connect to the new members.
    MembershipChanged(Box<Configuration>),
    /// Leadership cannot be transferred to this server.
    TransferRefused {
        /// The requested leader.
        target: NodeId,
        /// The reason.
        reason: Refusal,
    },
    /// The leadership transfer has failed. This leader continues, or steps down if it has been removed.
    TransferAborted {
        /// The requested leader.
        target: NodeId,
    },
    /// A [`Replica`](crate::Replica) restores a snapshot from the leader. A `Node` returns
    /// [`Action::Restore`](crate::Action::Restore) instead.
    SnapshotReceived {
        /// The last entry that it covers.
        index: LogIndex,
    },
    /// This snapshot is installed, and the log is compacted.
    SnapshotInstalled {
        /// The last entry that it covers.
        index: LogIndex,
        /// The first index in the log.
        first_index: LogIndex,
    },
    /// A snapshot was not started, or was discarded before it was complete. The log is not compacted.
    SnapshotRefused(Refusal),
    /// A peer cannot restore this leader's snapshot, for example because it runs another release (fault S8). The leader
    /// sends it again later.
    SnapshotRejected {
        /// The peer.
        peer: NodeId,
        /// The last entry that the snapshot covers.
        index: LogIndex,
    },
    /// The state machine has rejected the leader's snapshot, so this server keeps its previous state.
    SnapshotNotRestored {
        /// The last entry that the snapshot covers.
        index: LogIndex,
        /// The state machine's error.
        reason: String,
    },
    /// This server's snapshot could not be read back or restored, for this reason. The log is kept, because the
    /// snapshot could not replace it (fault S11).
    SnapshotDiscarded(String),
    /// This server is empty, and a peer has data. So this server creates no cluster, and waits for a leader.
    ClusterFound {
        /// The peer.
        peer: NodeId,
        /// Whether the peer's configuration contains this server. Otherwise it must be added.
        is_member: bool,
    },
    /// This server is empty, and creates no cluster before an initial member has responded. That member may have the
    /// data of an existing cluster (fault A7).
    MemberAwaited {
        /// The member.
        peer: NodeId,
    },
    /// This server is empty, and creates no cluster while a peer repairs its storage, which may have data.
    PeerRepairing {
        /// The peer.
        peer: NodeId,
    },
    /// This server is empty, and creates no group while an initial member has closed or deleted it.
    PeerClosed {
        /// The peer.
        peer: NodeId,
    },
    /// An empty disk responds in place of a member (fault M10). It does not count towards a quorum until it has
    /// [rejoined](crate::Replica::is_rejoining).
    DiskReplaced {
        /// The member.
        id: NodeId,
    },
    /// A peer has lost entries that it had acknowledged (fault D11). The leader sends them again.
    EntriesLost {
        /// The peer.
        peer: NodeId,
        /// The last entry that it still has.
        last: LogIndex,
    },
    /// A message was dropped, because a correct peer would not have sent it.
    MessageDropped {
        /// The sender.
        from: NodeId,
        /// The reason.
        reason: PeerFault,
    },
    /// A peer has another lineage or other settings. This server drops all its messages until it no longer differs.
    PeerRefused {
        /// The peer.
        peer: NodeId,
        /// The difference.
        mismatch: Box<Mismatch>,
    },
    /// A peer has another entry with the same index and term: one log is damaged.
    PeerDiverged {
        /// The peer.
        peer: NodeId,
        /// The first entry that differs.
        index: LogIndex,
    },
    /// A peer had another state after the same entry.
    StateDiffers {
        /// The peer.
        peer: NodeId,
        /// The entry.
        index: LogIndex,
    },
    /// The servers had different states, and none had a majority. This server now refuses reads and writes as
    /// [`StatesDiffer`](Refusal::StatesDiffer).
    Dispute {
        /// The entry after which the states differed.
        index: LogIndex,
    },
    /// A majority has the same state again.
    DisputeEnded,
    /// A [`Replica`](crate::Replica) has stopped, and refuses all requests. A `Node` returns
    /// [`Action::Halt`](crate::Action::Halt) instead.
    Halted(Fault),
    /// A leader has confirmed that this server is no longer a member: see
    /// [`Replica::is_removed`](crate::Replica::is_removed).
    Removed,
    /// This server has no leader, and cannot ask a voter for its vote because it has no address for it.
    AddressMissing {
        /// The voter.
        peer: NodeId,
    },
    /// This server's [rejoin](crate::Replica::is_rejoining) makes no progress.
    RejoinDelayed(RejoinDelay),
    /// This server has ended its rejoin, because it is no longer a member.
    RejoinCancelled,
    /// This server has begun to refuse the commands that may grow the state, because of the quota or a nearly full
    /// disk. Deletes still work (fault D17). With `Overloaded`, a running snapshot holds too much memory, and only
    /// large commands are refused.
    GrowthRefused(Refusal),
    /// This server accepts the commands that may grow the state again.
    GrowthAccepted,
    /// This server is not ready, because its [disk](Readiness::DiskStalled) or its [commits](Readiness::CommitStalled)
    /// make no progress.
    WriteStall(Readiness),
    /// That stall has ended.
    WriteStallEnded,
    /// This leader's state machine makes no progress, so it transfers its leadership (fault A6).
    MachineStalled {
        /// A voter whose state machine has done the same work.
        target: NodeId,
    },
    /// Several entries have not removed a timer that is due. This leader slows down to one entry per second for it.
    TimerStaysDue,
    /// The state machine has panicked. This server refuses reads and writes until an operator decides how to continue
    /// (fault A5).
    Blocked(Box<MachinePanic>),
    /// This server is no longer [blocked](Self::Blocked): it has received the decision, or a snapshot with the entry.
    Unblocked,
    /// This server has skipped a step, as an operator has decided.
    Skipped(ApplyStep),
    /// This server is a member again, with its new disk.
    Rejoined,
    /// This leader has appended the entry that activates a version of the state machine.
    Activating {
        /// The version.
        version: u32,
    },
    /// A [dry run](crate::replica::Operation::DryRun) has failed on this server.
    DryRunFailed {
        /// The version that was to be activated.
        version: u32,
        /// The failure.
        reason: String,
    },
    /// This server has written the first entry of a new cluster.
    ClusterFounded,
    /// No cluster can be founded, for another reason than a [member that doesn't respond](Self::MemberAwaited).
    FoundingBlocked(InitRefusal),
    /// This server has no leader, and doesn't campaign because its log lacks a committed entry (fault D10).
    CommittedEntryAwaited {
        /// The peer that has reported the entry.
        peer: NodeId,
        /// The entry.
        index: LogIndex,
    },
    /// This server has started as one of several voters, but would found a second cluster if it lost its disk (fault
    /// M12).
    WouldFoundAlone,
    /// No leader has recorded the disk of this voter, so it can't vote. Only release 0.4.0 has left such voters.
    DiskUnrecorded {
        /// The voter.
        id: NodeId,
    },
    /// This server has no leader, and takes part in no election because its storage [is a copy](crate::Storage::is_copy)
    /// (fault D10).
    CopyAwaitsVoters {
        /// The voters that it hasn't reached since its start.
        voters: Vec<NodeId>,
    },
}

/// Why a leader has become a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepDownReason {
    /// No quorum has responded for an election timeout. Its heartbeats could keep the others from electing a leader
    /// that can commit (fault E9).
    NoQuorum,
    /// Its disk has completed no write for at least an election timeout (fault E14).
    DiskStalled,
    /// A peer has sent a higher term (§5.1), as it also does after a leadership transfer.
    HigherTerm {
        /// The peer.
        peer: NodeId,
    },
    /// It is no longer a voter, and no voter has taken over in time (§6).
    NoVoter,
    /// A peer has reported a committed entry that its log lacks (fault D10).
    LacksCommittedEntry {
        /// The peer.
        peer: NodeId,
    },
}

/// The level at which to log a [`Notice`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Part of normal operation.
    Info,
    /// A server may be damaged.
    Warning,
    /// The operator must act.
    Error,
}

impl Notice {
    /// Returns the level at which to log this notice.
    #[must_use]
    pub const fn severity(&self) -> Severity {
        match self {
            Self::Halted(_)
            | Self::Blocked(_)
            | Self::Dispute { .. }
            | Self::SnapshotDiscarded(_)
            | Self::SnapshotNotRestored { .. }
            | Self::PeerRefused { .. } => Severity::Error,
            Self::GrowthRefused(_)
            | Self::WriteStall(_)
            | Self::Removed
            | Self::AddressMissing { .. }
            | Self::TimerStaysDue
            | Self::Skipped(_)
            | Self::DryRunFailed { .. }
            | Self::MemberAwaited { .. }
            | Self::FoundingBlocked(_)
            | Self::CommittedEntryAwaited { .. }
            | Self::CopyAwaitsVoters { .. }
            | Self::WouldFoundAlone
            | Self::DiskUnrecorded { .. }
            | Self::PeerDiverged { .. }
            | Self::EntriesLost { .. }
            | Self::MachineStalled { .. }
            | Self::StateDiffers { .. } => Severity::Warning,
            _ => Severity::Info,
        }
    }
}

impl fmt::Display for Notice {
    #[allow(clippy::too_many_lines, reason = "one arm per notice")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RoleChanged { role: RoleName::Leader, term, .. } => write!(f, "leader of term {term}"),
            Self::RoleChanged { role, term, leader: Some(leader) } => {
                write!(f, "{role} in term {term}, the leader is server {leader}")
            }
            Self::RoleChanged { role, term, leader: None } => write!(f, "{role} in term {term}, no leader known"),
            Self::SteppedDown(reason) => write!(f, "stepping down: {reason}"),
            Self::PeerDiverged { peer, index } => write!(
                f,
                "the logs of this server and server {peer} differ at entry {index}: one of them is damaged. Stop each \
                 server, one at a time, and verify its log"
            ),
            Self::EntriesLost { peer, last } => write!(
                f,
                "server {peer} has lost the entries after {last}, which it had acknowledged: sending them again. Check \
                 its disk"
            ),
            Self::StateDiffers { peer, index } => write!(
                f,
                "the states of this server and server {peer} differ after entry {index}: one of them is wrong. The \
                 server that disagrees with a majority halts"
            ),
            Self::MessageDropped { from, reason } => write!(f, "a message from server {from} was dropped: {reason}"),
            Self::SnapshotReceived { index } => write!(f, "received a snapshot of entry {index}, restoring it"),
            Self::SnapshotInstalled { index, first_index } => {
                write!(f, "compacted the log: snapshot of entry {index}, log entries from {first_index}")
            }
            Self::SnapshotRefused(Refusal::DiskFull) => f.write_str("the snapshot was aborted: free some disk space"),
            Self::SnapshotRefused(reason) => write!(f, "no snapshot was created: {reason}"),
            Self::SnapshotDiscarded(reason) => {
                write!(f, "the snapshot was discarded because it cannot be restored, so the log grows: {reason}")
            }
            Self::SnapshotNotRestored { index, reason } => write!(
                f,
                "the leader's snapshot of entry {index} cannot be restored: {reason}. Run the leader's release"
            ),
            Self::SnapshotRejected { peer, index } => write!(
                f,
                "server {peer} cannot restore the snapshot of entry {index}: run the same program version on both. The \
                 snapshot will be sent again"
            ),
            Self::DiskReplaced { id } => {
                write!(f, "server {id} has lost its disk and does not count towards a majority until it has rejoined")
            }
            Self::MembershipChanged(configuration) => write!(f, "the members are {configuration}"),
            Self::MembershipAppended { index, .. } => write!(f, "a membership change starts with entry {index}"),
            Self::MembershipRefused(reason) => write!(f, "the members were not changed: {reason}"),
            Self::TransferRefused { target, reason } => {
                write!(f, "leadership was not transferred to server {target}: {reason}")
            }
            Self::TransferAborted { target } => write!(
                f,
                "the transfer of leadership to server {target} was aborted: that server is too slow or no longer a voter"
            ),
            Self::PeerRefused { peer, mismatch } => write!(f, "server {peer} is refused: {mismatch}"),
            Self::MemberAwaited { peer } => write!(
                f,
                "waiting for server {peer}: start it. A new cluster needs all its initial members, because any may have data. \
                 If the cluster exists and this server is new, start this server with `join`, and add it"
            ),
            Self::ClusterFounded => f.write_str("created a new cluster"),
            Self::FoundingBlocked(obstacle) => write!(f, "no cluster can be created: {obstacle}"),
            Self::CommittedEntryAwaited { peer, index } => write!(
                f,
                "waiting for a leader that has entry {index}: server {peer} has reported it as committed, and this server \
                 lacks it. Start server {peer}, or another server that has the entry"
            ),
            Self::CopyAwaitsVoters { voters } => write!(
                f,
                "this server's files are a copy and may lack acknowledged writes, so it doesn't vote until it has reached \
                 these servers: {ids}. Start them. If one is gone for good, restart this server with its id in the option \
                 assume_stopped (--assume-stopped), which gives up any write that only that server has",
                ids = Configuration::new(voters.iter().copied())
            ),
            Self::WouldFoundAlone => f.write_str(
                "this server lists only itself, so it would create a second cluster if it lost its disk: restart it with \
                 the option join (--join) or with a list of all members",
            ),
            Self::DiskUnrecorded { id } => write!(
                f,
                "server {id} cannot vote until a leader has reached it: a majority of the other servers must be running"
            ),
            Self::PeerRepairing { peer } => {
                write!(f, "waiting for server {peer}, which may have data: the server is repairing its files")
            }
            Self::PeerClosed { peer } => {
                write!(f, "server {peer} has closed or deleted this group: waiting for a member that has it open")
            }
            Self::ClusterFound { peer, is_member: true } => {
                write!(f, "server {peer} has the data of this cluster: this server gets them from the leader")
            }
            Self::ClusterFound { peer, is_member: false } => {
                write!(f, "server {peer} runs in a cluster without this server, which therefore creates no cluster")
            }
            Self::Removed => f.write_str("was removed from the cluster, and stops soon unless it is added again"),
            Self::AddressMissing { peer } => {
                write!(f, "server {peer} is a member, but has no address: add it to the list of servers")
            }
            Self::RejoinDelayed(reason) => write!(f, "waiting to rejoin the cluster: {reason}"),
            Self::RejoinCancelled => f.write_str("was removed from the cluster, and only returns if it is added again"),
            Self::GrowthRefused(reason) => write!(f, "refusing writes that add data: {reason}"),
            Self::GrowthAccepted => f.write_str("accepting all writes again"),
            Self::WriteStall(reason) => write!(f, "not ready: {reason}"),
            Self::WriteStallEnded => f.write_str("no longer waiting for the disk or for a commit"),
            Self::MachineStalled { target } => {
                write!(f, "the state machine makes no progress: transferring leadership to server {target}")
            }
            Self::TimerStaysDue => f.write_str(
                "a timer stays due, so other timers may be a second late: `advance` must remove the timer that \
                 `next_deadline` reports",
            ),
            Self::Dispute { index } => write!(f, "refusing all requests: {}", Refusal::StatesDiffer { index: *index }),
            Self::DisputeEnded => f.write_str("a majority has the same state again: accepting requests"),
            Self::Blocked(panic) => write!(f, "waiting for an operator: {panic}. {}", panic.step.advice()),
            Self::Unblocked => f.write_str("continuing after the panic"),
            Self::Skipped(ApplyStep { index, call: MachineCall::Advance }) => {
                write!(f, "an operator has suspended the timers at entry {index}: `resume` in a client ends that")
            }
            Self::Skipped(step) => write!(f, "skipped step {step}, as an operator has decided"),
            Self::Rejoined => f.write_str("member of the cluster again"),
            Self::Activating { version } => write!(f, "activating version {version}: older releases can no longer run"),
            Self::DryRunFailed { version, reason } => {
                write!(f, "refusing version {version} after its dry run: {reason}")
            }
            Self::Halted(fault) => write!(f, "halted: {fault}"),
        }
    }
}

impl fmt::Display for StepDownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoQuorum => f.write_str("no majority has responded within the election timeout"),
            Self::DiskStalled => f.write_str("the disk has completed no write within the election timeout"),
            Self::HigherTerm { peer } => write!(f, "server {peer} has a higher term"),
            Self::NoVoter => f.write_str("this server is no longer a voter"),
            Self::LacksCommittedEntry { peer } => {
                write!(f, "server {peer} has a committed entry that this server lacks")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn notices_about_snapshots_are_readable() {
        let refusal = Refusal::SnapshotInProgress;
        for (notice, text) in [
            (Notice::SnapshotReceived { index: LogIndex(9) }, "received a snapshot of entry 9, restoring it".into()),
            (
                Notice::SnapshotInstalled { index: LogIndex(9), first_index: LogIndex(7) },
                "compacted the log: snapshot of entry 9, log entries from 7".into(),
            ),
            (Notice::SnapshotRefused(refusal), format!("no snapshot was created: {refusal}")),
        ] {
            assert_eq!(notice.to_string(), text);
        }
    }
}
