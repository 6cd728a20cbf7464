//! The errors of the public API, grouped by what the caller does next.
//!
//! * `Error` is the result of a request. Its variant says whether the request took effect, and so whether it is safe to
//!   repeat it.
//! * `Rejection` is the reason for a request that had no effect.
//! * `ServerError` is about a whole server or group: why it does not start, or has stopped.

use std::sync::Arc;

use raft_core::error::{Fault, GroupError, InitRefusal, Obstacle, Refusal, StartError};
use raft_core::machine::{ApplyStep, MachineCall};
use raft_core::{GroupId, NodeId};
pub(crate) use raft_typed::Cause;

/// Why a request has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request had no effect, and never will. [`is_retryable`](Self::is_retryable) tells whether a repeat may help.
    #[error(transparent)]
    NotApplied(#[from] Rejection),
    /// The request may have taken effect, or may still, even after a later read has not found it. To repeat a command
    /// safely, give it an id that `apply` remembers. A write never takes effect after a later write through the same
    /// server.
    #[error(
        "no response in time, the outcome is unknown: the command may still apply, so repeat it only if that is harmless"
    )]
    OutcomeUnknown,
    /// A change of the members has begun, but a new server does not get its vote. Remove the obstacle and repeat the
    /// call, or remove the server. Or a version is active, but this server has not migrated to it.
    #[error("{0}")]
    Blocked(Box<Obstacle>),
    /// The write was applied. This server has received it as a part of a snapshot, or its reply cannot be encoded.
    #[error("the command was applied, but its reply is lost: read the state instead of repeating the command")]
    ReplyLost,
    /// This server does not run, so the request had no effect. Use another server.
    #[error("{0}; nothing was done")]
    Stopped(#[from] ServerError),
}

impl Error {
    /// Describes this error without any text from the application, for a client that may not see users' data.
    #[must_use]
    #[doc(hidden)]
    pub fn redacted_message(&self) -> String {
        match self {
            Self::Stopped(ServerError::Halted(fault)) => {
                Self::Stopped(ServerError::Halted(fault.clone().redacted())).to_string()
            }
            // The cause may quote a snapshot, an entry or the initial state.
            Self::Stopped(ServerError::Start(_) | ServerError::InitialState(_)) => {
                "the server could not start; nothing was done".into()
            }
            error => error.to_string(),
        }
    }

    /// Whether to send the request again after a pause: it had no effect, never will, and may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::NotApplied(Rejection::Timeout | Rejection::Recovering) => true,
            Self::NotApplied(Rejection::Refused(refusal)) => refusal.is_retryable(),
            // A second call on this handle would fail in the same way.
            Self::NotApplied(Rejection::Invalid { .. } | Rejection::Panicked { .. } | Rejection::DryRun { .. })
            | Self::NotApplied(Rejection::Unfounded(_))
            | Self::Stopped(_) => false,
            // The request has had an effect, or may have one.
            Self::OutcomeUnknown | Self::Blocked(_) | Self::ReplyLost => false,
        }
    }
}

/// Why a request was not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// No leader could be reached in time, or the state machine was busy.
    #[error(
        "no leader in time, nothing was done: a majority of the servers must run and be connected; a new \
         cluster needs all of them"
    )]
    Timeout,
    /// The servers refuse to found their cluster, because they were given different initial states.
    #[error("no cluster can be created: {0}")]
    Unfounded(InitRefusal),
    /// The server opens or repairs its storage.
    #[error("the server is restoring its files: try again")]
    Recovering,
    /// The cluster refuses the request.
    #[error(transparent)]
    Refused(Refusal),
    /// The command, or the state for a snapshot, cannot be encoded and decoded again.
    #[error("refused: {what}")]
    Invalid {
        /// The reason.
        what: String,
    },
    /// The query has panicked. The server continues.
    #[error("the query has panicked: {message}")]
    Panicked {
        /// The message of the panic.
        message: String,
    },
    /// The dry run before an [activation](crate::Raft::activate) has not succeeded. The cluster keeps its version.
    #[error("the dry run of version {version} has not passed, so nothing was changed: {reason}")]
    DryRun {
        /// The version that was to be activated.
        version: u32,
        /// The error or the panic of a migration.
        reason: String,
    },
}

/// Why a server does not start, or has stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// A server has the id 0.
    #[error("invalid id 0: the ids of servers begin at 1")]
    ZeroId,
    /// Two servers have the same id.
    #[error("the list of servers has server {id} twice")]
    DuplicateId {
        /// The id.
        id: NodeId,
    },
    /// A restore or a forced recovery of a group is refused, because it would exist twice: another server still runs
    /// it. Nothing has changed.
    #[error("server {id} runs group {group}: shut the group down there first")]
    GroupRuns {
        /// The group.
        group: GroupId,
        /// The other server.
        id: NodeId,
    },
    /// A restore or a forced recovery of a group is refused, because another server does not respond, and may still run
    /// it. Nothing has changed.
    #[error(
        "server {id} does not respond, and may run group {group}: start its host. If it is gone for good, name it in `assume_stopped`"
    )]
    GroupMayRun {
        /// The group.
        group: GroupId,
        /// The other server.
        id: NodeId,
    },
    /// [`Host::get`](crate::Host::get) was called with another type than that of the open group.
    #[error("group {group} does not run with the type `{given}`: check its id")]
    NotOfType {
        /// The group.
        group: GroupId,
        /// The name of the type in the refused call.
        given: String,
    },
    /// The host refuses to create, open or delete a group.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The group was first opened with another [type](crate::Group::type_name). Nothing has changed.
    #[error(
        "group {group} has the type `{stored}`, not `{given}`: check its id. If the type was renamed, open the group with \
         `.type_name({stored:?})`"
    )]
    OtherType {
        /// The group.
        group: GroupId,
        /// The name of its type.
        stored: String,
        /// The name in the refused call.
        given: String,
    },
    /// A delete cannot clear the database of a group that was not open since the start of the host. Nothing has
    /// changed.
    #[error("group {group} has a database: open the group before you delete it, or use `force_delete_storage`")]
    DatabaseUnknown {
        /// The group.
        group: GroupId,
    },
    /// The shutdown of a host makes no progress. It continues once the storage returns.
    #[error("timeout: the host has not stopped yet, because a storage does not return: try again, or end the process")]
    ShutdownTimeout,
    /// A delete has not completed in time. It continues once the state machine or the storage returns.
    #[error("timeout: group {group} is not deleted yet, because its state machine or its storage does not return")]
    DeleteTimeout {
        /// The group.
        group: GroupId,
    },
    /// The election timeout is below 15 ms, or shorter than the [drift of leases](crate::RaftOptions::lease_drift).
    #[error("the election timeout must be at least 15 ms, and not shorter than the drift of leases")]
    Timeouts,
    /// [Leader leases](crate::RaftOptions::lease_drift) are on, but might not expire while the machine is suspended.
    #[error("leader leases are not available on Windows, where they might outlast a suspension: set no lease drift")]
    LeasesUnsupported,
    /// The initial state cannot be encoded and decoded again.
    #[error("the initial state is invalid: {0}")]
    InitialState(Arc<dyn std::error::Error + Send + Sync>),
    /// The storage cannot be opened or repaired.
    #[error("{0}")]
    Storage(Arc<dyn std::error::Error + Send + Sync>),
    /// The storage has only a part of its data, because a restore or an import was interrupted.
    #[error("an import or a restore was interrupted: repeat it. Before a restore, delete the storage")]
    RestoreInterrupted,
    /// A forced recovery has found no log.
    #[error("the storage is empty: recover another server, or restore a backup")]
    NoData,
    /// The transport cannot start.
    #[error("{0}")]
    Transport(Arc<dyn std::error::Error + Send + Sync>),
    /// The content of the storage does not fit this program.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The operating system has refused a thread or a timer.
    #[error("the server cannot run: {0}")]
    System(Arc<std::io::Error>),
    /// The server has halted: it cannot continue safely, so it refuses all requests. It still reports its status.
    #[error(transparent)]
    Halted(Fault),
    /// The storage or the state machine has panicked. A panic while an entry is applied is a [`Fault::Panicked`]
    /// instead.
    #[error("the server cannot run: the state machine or the storage has panicked")]
    Panicked,
    /// A shutdown has given up. The server keeps its storage and its database open, so that no second instance uses
    /// them.
    #[error(
        "the database cannot be closed, because a command or a read does not return: wait for `closed`, or end the process"
    )]
    DatabaseBusy,
    /// The server is no longer a member.
    #[error(
        "removed from the cluster. To use this server again, delete its files (on a host: only this group), and let it join the cluster"
    )]
    Removed,
    /// The cluster has another server with this id now. This one keeps its files.
    #[error("replaced by another server with the same id. Do not start this one again; its files are unchanged")]
    Replaced,
    /// The application has stopped the server.
    #[error("the server has stopped")]
    ShutDown,
}

impl ServerError {
    /// The step that has panicked, if the server awaits the decision to [skip](crate::Raft::skip) it.
    #[must_use]
    pub const fn panicked_step(&self) -> Option<ApplyStep> {
        if let Self::Halted(Fault::Panicked(panic)) = self { Some(panic.step) } else { None }
    }

    /// Whether a [skip](crate::Raft::skip) can end this halt. A migration cannot be skipped.
    pub(crate) fn is_skippable(&self) -> bool {
        self.panicked_step().is_some_and(|step| step.call != MachineCall::Migrate)
    }

    /// Wraps an error of a storage. A `GroupError` in it keeps its own variant, so that callers can match it.
    pub(crate) fn from_storage(cause: Cause) -> Self {
        match cause.downcast::<GroupError>() {
            Ok(error) => Self::Group(*error),
            Err(cause) => Self::Storage(cause.into()),
        }
    }

    /// Converts the reason for which a server has stopped into the result of a shutdown: only `ShutDown` is a success.
    pub(crate) fn unless_shut_down(self) -> Result<(), Self> {
        if matches!(self, Self::ShutDown) { Ok(()) } else { Err(self) }
    }

    /// Returns the error for requests while the server recovers from this fault. They may be repeated soon, except
    /// after a panic: that needs an operator, so the error names it.
    pub(crate) fn while_recovering(&self) -> Error {
        if self.panicked_step().is_some() { self.clone().into() } else { Rejection::Recovering.into() }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        // The runtime cancels a request when its time is up, so that is the reason which the caller needs.
        Self::NotApplied(if refusal == Refusal::Cancelled { Rejection::Timeout } else { Rejection::Refused(refusal) })
    }
}

impl From<std::io::Error> for ServerError {
    fn from(error: std::io::Error) -> Self {
        Self::System(error.into())
    }
}
