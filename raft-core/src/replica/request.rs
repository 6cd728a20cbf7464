//! The types that a caller exchanges with a [`Replica`](crate::Replica): its requests, their limits and their
//! replies.
//!
//! The caller gives each request a [`RequestId`], and later takes exactly one [`Reply`] with that id. Its [`Outcome`]
//! tells whether the request has taken effect, and so whether a retry is safe.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;

use crate::traits::state_machine::{CommandNeeds, Position};
use crate::types::action::ReadKind;
use crate::types::entry::skip::MachinePanic;
use crate::types::error::Fault;
use crate::types::error::{Obstacle, Refusal};
use crate::types::founding::InitRefusal;
use crate::types::message::cluster_request::ClusterRequest;
use crate::types::quorum::Configuration;
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId, Term};

/// Limits of a [`Replica`](crate::Replica). All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of an encoded command that this server accepts from its callers and clients. It applies every
    /// committed command, whatever its size. Default: 4 MiB + 64 KiB, which leaves room for your own fields and a
    /// session's header beside a gRPC message of 4 MiB.
    pub max_command_bytes: usize,
    /// Maximum size of the commands in one log entry. A single larger command gets an entry of its own.
    pub max_batch_bytes: usize,
    /// Maximum size of the submitted commands that are not applied yet. A single larger command is accepted. A leader
    /// queues as many bytes of forwarded commands.
    pub max_queued_bytes: usize,
    /// The quota of the state: from this [size](crate::machine::MachineUsage::size) on, the cluster refuses the
    /// commands that may grow it. The lowest quota of the running members applies. `None`: no quota.
    ///
    /// The quota only sees applied commands, so those in flight can exceed it: per server, by a 64th of its quota and
    /// one command.
    pub max_state_bytes: Option<u64>,
    /// Size of the applied entries after which a snapshot is created. The first one may come after half of this, so
    /// that the servers do so at different times. `None`: only on request.
    pub snapshot_every_bytes: Option<usize>,
    /// Under load, the servers compare their states after this number of entries, or later if digests are expensive.
    /// They also compare them soon after the last write, and at a shutdown. `None` or 0: never, and the digests in the
    /// log are ignored. Servers with different values refuse each other.
    pub state_digest_every: Option<u64>,
}

/// Identifies a request. The caller chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The requests of a batch, in the order of its commands. A cancelled request is `None`: it has had its reply.
pub(crate) type Requests = Vec<Option<RequestId>>;

/// The content of a request. Any server accepts all of them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Operation<'a> {
    /// Applies a command. It waits while there is no leader.
    Write {
        /// A command of the state machine.
        command: &'a [u8],
        /// The only term in which the command may apply, which this server must lead. It's otherwise refused as
        /// [`LeadershipLost`](Refusal::LeadershipLost), so it never applies after a write through a later leader.
        term: Option<Term>,
    },
    /// A write with the result of [`check_command`](crate::StateMachine::check_command), which has run on another thread.
    #[doc(hidden)]
    CheckedWrite { command: &'a [u8], term: Option<Term>, needs: Option<CommandNeeds> },
    /// A linearizable read. After [`Outcome::Readable`], read the [state machine](crate::Replica::machine). The reads
    /// between two polls share one confirmation, which is repeated if the leader changes.
    Read,
    /// Changes the members, the leader or the version. It waits while there is no leader, another change is in progress,
    /// a new voter catches up, or a member blocks an activation. The outcome is
    ///
    /// * `Done` when the change is committed, or the target leads. A member waits a few election timeouts longer if its
    ///   own status does not show this yet. An activation also waits until this server has migrated.
    /// * `Refused` if the change is impossible or changes nothing.
    /// * `Blocked` if the leader refuses a new voter, or if the deadline passes while the leader knows another obstacle.
    ///   After a committed activation, also if this server halts, or has not migrated by then.
    /// * `Unknown` if the change may have begun, and cannot continue: another change has cancelled it, the target of a
    ///   transfer has not taken over in time, or this server has halted.
    Change(ClusterRequest),
    /// Tries the migrations up to this version on the current state, and leaves that unchanged. Request it before the
    /// [activation](ClusterRequest::Activate). It's `Blocked` with [`Obstacle::DryRun`] if one fails or panics, and
    /// `Refused` if this server cannot catch up. Nothing is tried if the version is active, or if this release lacks it.
    DryRun(u32),
    /// Checks, within two election timeouts, whether the cluster continues if this server is stopped now. The other
    /// voters must be a quorum of servers that respond, reach each other, are [ready](crate::status::Readiness), have
    /// caught up and have free space. The check reserves nothing, so stop one server at a time.
    CheckStoppable(NodeId),
    /// Waits until a durable snapshot covers all that is applied now, and creates one if necessary.
    Snapshot,
    /// Founds a cluster of these members, or else of the servers in [`Config::addresses`](crate::Config::addresses).
    /// It's `Done` once the founding has begun, which then continues by itself. Several servers may get it at once.
    #[doc(hidden)]
    Init(Option<Configuration>),
    /// Waits until a new cluster has committed an entry, and on its leader until every follower has one.
    #[doc(hidden)]
    AwaitFounding,
}

/// When a request stops waiting. A write that wasn't sent by then is refused as [`Cancelled`](Refusal::Cancelled). The
/// outcome of a sent one is [`Unknown`](Outcome::Unknown): it may still apply, but not after a later command. A change is
/// `Unknown` if a leader may have begun it, and is otherwise refused with the reason for which it was waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    at: Duration,
    follows_progress: bool,
    /// Whether the request also ends while this server has no leader, so that its client can try another one. Such a
    /// read isn't repeated.
    pub needs_leader: bool,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The request.
    pub request: RequestId,
    /// Its outcome.
    pub outcome: Outcome,
}

/// Whether the state machine may be read without a confirmation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateAccess {
    /// Not yet: the state may lack acknowledged writes, or its replay isn't verified (faults A1 and K2).
    Starting,
    /// Yes.
    Readable,
    /// No: the states of the servers differ, and none has a majority. Reads and writes get this refusal.
    Disputed(Refusal),
    /// No: the server refuses reads and writes until an operator [skips](ClusterRequest::Skip) this panic.
    Blocked(MachinePanic),
    /// Never again: the server has stopped working, and refuses every request.
    Halted(Fault),
}

/// Outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command was committed and applied.
    Applied {
        /// Its position in the log.
        position: Position,
        /// The reply of the state machine.
        reply: Bytes,
    },
    /// The [read](Operation::Read) is confirmed. From now on, the state includes every command that was committed
    /// before the read began.
    Readable {
        /// The last entry that was applied at the confirmation.
        index: LogIndex,
        /// How the leadership was confirmed.
        kind: ReadKind,
    },
    /// The request was not executed and never will be. A retry is safe.
    Refused(Refusal),
    /// The command may have been executed, or may be executed later, because it was cancelled after it was sent, or
    /// this server halted or has a [dispute](StateAccess::Disputed).
    Unknown,
    /// The command was applied, but its reply is lost: this server received a snapshot in place of the entry.
    ReplyLost,
    /// A request without a result value has succeeded.
    Done,
    /// The [`ClusterRequest`] has begun, but a new voter does not get its vote, or this server has not migrated. The
    /// change continues once the obstacle is removed. Also the failure of a [dry run](Operation::DryRun).
    Blocked(Box<Obstacle>),
    /// The new snapshot was discarded for this reason.
    Discarded(String),
    /// A server prevents the founding, and nothing has changed.
    #[doc(hidden)]
    Unfounded(InitRefusal),
}

impl Deadline {
    /// The request waits until it's [cancelled](super::Input::Cancel).
    pub const NEVER: Self = Self::at(Duration::MAX);

    /// The request ends at this [uptime](super::Now::uptime).
    #[must_use]
    pub const fn at(uptime: Duration) -> Self {
        Self { at: uptime, follows_progress: false, needs_leader: false }
    }

    /// The request begins at this uptime, and ends after 5 s in which this server has applied none of its writes. So a
    /// burst or a narrow link makes it slow, but doesn't fail it.
    #[must_use]
    pub const fn after_stall(uptime: Duration) -> Self {
        Self { follows_progress: true, ..Self::at(uptime.saturating_add(STALL_MAX)) }
    }

    pub(super) fn has_passed(self, uptime: Duration, without_progress: Duration, has_leader: bool) -> bool {
        let has_timed_out = uptime >= self.at && (!self.follows_progress || without_progress >= STALL_MAX);
        has_timed_out || (self.needs_leader && !has_leader)
    }
}

impl Limits {
    /// Returns the size of the largest [`Message`](crate::Message) that servers with these limits send, in the
    /// encoding of `raft-typed`'s `codec`. It's 5 MiB by default. This assumes that
    /// [`max_append_bytes`](crate::Config::max_append_bytes) and [`max_chunk_bytes`](crate::Config::max_chunk_bytes)
    /// have their defaults.
    #[must_use]
    pub fn max_message_bytes(&self) -> usize {
        self.max_command_bytes.max(self.max_batch_bytes).saturating_add(MESSAGE_MARGIN_BYTES)
    }

    /// Whether the servers compare the digests of their states.
    pub(crate) const fn compares_states(&self) -> bool {
        matches!(self.state_digest_every, Some(1..))
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_command_bytes: (4 << 20) + (64 << 10),
            max_batch_bytes: 1 << 20,
            max_queued_bytes: 64 << 20,
            max_state_bytes: None,
            snapshot_every_bytes: None,
            state_digest_every: Some(1024),
        }
    }
}

/// Converts a size in memory to a size on the disk.
pub(crate) fn length_of(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// The room in a message beside its largest entry: 512 KiB of other entries, and all headers. With the default limits,
/// the sum must stay within the 5 MiB that a custom transport may accept at most.
const MESSAGE_MARGIN_BYTES: usize = 960 << 10;

/// A wait without a timeout of its own ends after this time without progress.
pub const STALL_MAX: Duration = Duration::from_secs(5);

/// The refusal for the clients of a server that was removed.
pub(super) const REMOVED: Refusal = Refusal::Unavailable(Readiness::NoMember);
