//! Errors of a client.
//!
//! The main question after a failed write is whether it may have been applied, and [`ClientError::is_unknown`] answers
//! it. The messages are written for an operator, so most of them also say what to do next.

use raft_core::error::{Obstacle, Refusal};
use raft_core::{LogIndex, NodeId};
use raft_typed::internals::SessionError;

use super::Client;
use crate::wire::handshake::HandshakeRefusal;

/// Why a request failed. A write had no effect, unless [`is_unknown`](Self::is_unknown) holds. After a change of the
/// members or the leader that was not finished, check the members: its first steps may remain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// No server could be reached.
    #[error("no server can be reached, nothing was done: {reason}; check that the servers run at these addresses")]
    Unreachable {
        /// The last error.
        reason: String,
    },
    /// Servers responded, but none of them leads a quorum.
    #[error(
        "there is no leader, nothing was done: a majority of the servers must run, be connected, and have their disks; \
         status shows which of them run, and members which have lost their disks. A new cluster may wait for all its servers"
    )]
    NoLeader,
    /// The deadline has passed.
    #[error("{}", timeout_text(*.unknown))]
    Timeout {
        /// Whether the command may have been applied.
        unknown: bool,
    },
    /// The query has panicked. The server continues.
    #[error("the query has panicked: {message}")]
    Panicked {
        /// The message of the panic.
        message: String,
    },
    /// A new server is still catching up.
    #[error("server {id} is still catching up, it votes after that: watch it with status, or cancel with remove {id}")]
    Waiting {
        /// The server to be added.
        id: NodeId,
    },
    /// A new server cannot catch up. It remains a learner, and gets its vote once the obstacle is removed.
    #[error("{obstacle}. Server {id} remains a learner; to cancel, run remove {id}")]
    Blocked {
        /// The server to be added.
        id: NodeId,
        /// The obstacle that the leader has reported.
        obstacle: Box<Obstacle>,
    },
    /// The dry run before an activation has not succeeded, and nothing was changed. With any other obstacle, the version
    /// is active, but the server has not migrated to it.
    #[error("{0}")]
    Activation(Box<Obstacle>),
    /// The server does not respond at the address that it is to get.
    #[error("nothing was changed: server {id} does not respond at {address} ({reason}). Start it there first")]
    WrongAddress {
        /// The server.
        id: NodeId,
        /// The new address.
        address: String,
        /// The reason.
        reason: String,
    },
    /// Another change has replaced this one, or a new leader cannot continue it.
    #[error(
        "the change was not finished, because another change or an election interrupted it: check the members, and try again"
    )]
    ChangeInterrupted,
    /// The target of a leadership transfer has not taken over.
    #[error(
        "the change was not finished, because server {id} has not become the leader: check the members, and try again"
    )]
    NotTakenOver {
        /// The target.
        id: NodeId,
    },
    /// The cluster refuses the request.
    #[error("{0}")]
    Refused(Refusal),
    /// The user of this client may not send the request.
    #[error("{reason}")]
    Denied {
        /// The reason.
        reason: String,
    },
    /// The server rejects this client.
    #[error("{}", about(*.server, .refusal))]
    Rejected {
        /// The server.
        server: NodeId,
        /// Its reason.
        refusal: HandshakeRefusal,
    },
    /// A snapshot has replaced the requested entries.
    #[error("the server has compacted its log, which now begins with entry {first}")]
    Compacted {
        /// The first remaining entry.
        first: LogIndex,
    },
    /// The server cannot read its storage, or has halted.
    #[error("server {server} cannot read its files: see its log")]
    Unreadable {
        /// The server.
        server: NodeId,
    },
    /// The command or the query is invalid.
    #[error("refused: {what}")]
    Malformed {
        /// The reason.
        what: String,
    },
    /// The reply is invalid, or does not match the request.
    #[error(
        "the servers sent an unexpected reply: check that this is the right cluster, and that client and servers have \
         the same version"
    )]
    UnexpectedReply,
    /// The write was applied, but its reply is too large or has another type.
    #[error("the command was applied, but its reply is lost: {what}")]
    ReplyLost {
        /// The reason.
        what: String,
    },
    /// The connection has ended or stalled during a backup.
    #[error(
        "the connection to server {server} was cut after {:.1} MB of the backup: check that server and any proxy in \
         between, and try again",
        *.copied_bytes as f64 / 1e6
    )]
    BackupCut {
        /// The server that gave the backup.
        server: NodeId,
        /// The bytes that had arrived.
        copied_bytes: u64,
    },
}

impl ClientError {
    /// Whether to send the request again after a pause: it had no effect, never will, and may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        use HandshakeRefusal::{ClosedGroup, NoTunnel, Repairing, TooManyConnections};
        match self {
            Self::Unreachable { .. } | Self::NoLeader | Self::Timeout { unknown: false } => true,
            Self::BackupCut { .. } => true,
            Self::Rejected {
                refusal: TooManyConnections | Repairing | NoTunnel { .. } | ClosedGroup { .. }, ..
            } => true,
            Self::Refused(refusal) => refusal.is_retryable(),
            _ => false,
        }
    }

    /// Whether the request may have taken effect, or may still.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        if let Self::Activation(obstacle) = self {
            return !matches!(**obstacle, Obstacle::DryRun { .. });
        }
        matches!(
            self,
            Self::Timeout { unknown: true }
                | Self::Waiting { .. }
                | Self::Blocked { .. }
                | Self::UnexpectedReply
                | Self::ReplyLost { .. }
        )
    }
}

impl From<SessionError> for ClientError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::UnknownOutcome => Self::Timeout { unknown: true },
            SessionError::Malformed { what } => Self::Malformed { what },
            SessionError::Skipped => Self::Refused(Refusal::Skipped),
            SessionError::UnexpectedReply => Self::UnexpectedReply,
        }
    }
}

/// Formats a problem with the id of its server, unless that server is only known by its address.
pub(super) fn about(server: NodeId, problem: impl std::fmt::Display) -> String {
    if server == Client::ANY_SERVER { problem.to_string() } else { format!("server {server}: {problem}") }
}

const fn timeout_text(unknown: bool) -> &'static str {
    if unknown {
        "no response in time, the outcome is unknown: the command may still apply, so repeat it only if that is harmless"
    } else {
        "no response in time, nothing was done: try again"
    }
}
