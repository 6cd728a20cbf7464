//! Errors of a client.

use raft_core::session::SessionError;
use raft_core::{LogIndex, NodeId, Refusal};
use raft_kv::proof::{ChainHead, NoProof, ProofError};

use crate::handshake::HandshakeRefusal;

/// Why a request failed.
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
         status shows which of them run, and members which have lost their disks"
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
    #[error("{}", waiting_text(*.added, *.id, .address.as_deref(), *.is_connected))]
    Waiting {
        /// The server to be added.
        added: NodeId,
        /// The server that the leader waits for.
        id: NodeId,
        /// Its address.
        address: Option<String>,
        /// Whether the leader is connected to it.
        is_connected: bool,
    },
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
    /// A change was abandoned.
    #[error("the change was not finished, because {0}: check the members, and try again")]
    Unfinished(UnfinishedChange),
    /// The cluster refuses the request.
    #[error("{0}")]
    Refused(Refusal),
    /// The server rejects this client.
    #[error("server {server}: {refusal}")]
    Rejected {
        /// The server.
        server: NodeId,
        /// Its reason.
        refusal: HandshakeRefusal,
    },
    /// See [`HistoryError`].
    #[error("{0}")]
    History(#[from] HistoryError),
}

impl ClientError {
    /// Whether the request may have taken effect, or may still.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Timeout { unknown: true } | Self::Waiting { .. })
    }
}

/// Why a read or write failed. Nothing was changed, unless [`is_unknown`](Self::is_unknown) holds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The cluster did not execute the request.
    #[error("{0}")]
    Client(#[from] ClientError),
    /// The state machine refused the operation.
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
}

impl From<SessionError> for RequestError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::UnknownOutcome => ClientError::Timeout { unknown: true }.into(),
            SessionError::Malformed { what } => Self::Malformed { what },
            SessionError::UnexpectedReply => Self::UnexpectedReply,
        }
    }
}

impl RequestError {
    /// Whether a write may have been applied, or may still be.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        match self {
            Self::Client(error) => error.is_unknown(),
            Self::Malformed { .. } => false,
            Self::UnexpectedReply => true,
        }
    }
}

/// Why a server's history could not be verified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// The history was rewritten.
    #[error("{0}")]
    Rewritten(Box<RewrittenHistory>),
    /// The server's chain is too short to tell.
    #[error(
        "server {server} has the chain up to block {found}, and block {needed} was seen already: try again, or another \
         server; if all of them stay behind, the cluster was put back to an earlier state"
    )]
    Behind {
        /// The server.
        server: NodeId,
        /// The height of its head.
        found: LogIndex,
        /// The height that it should have.
        needed: LogIndex,
    },
    /// The server has no proof.
    #[error("server {server}: {reason}")]
    ProofUnavailable {
        /// The server.
        server: NodeId,
        /// Its reason.
        reason: NoProof,
    },
    /// The server sent an invalid proof.
    #[error("server {server} sent an invalid proof: {error}; try another server")]
    InvalidProof {
        /// The server.
        server: NodeId,
        /// The error.
        error: ProofError,
    },
    /// The server did not respond.
    #[error("server {server} did not respond to a question about its chain: try again, or another server")]
    NoResponse {
        /// The server.
        server: NodeId,
    },
}

/// A history that contradicts the trusted head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the history was rewritten: at block {} the head was {}, and server {server} has {} at block {}. Do not trust this \
     cluster; keep your head and the servers' directories, and check each directory with chain verify",
    .trusted.height, .trusted.id(), .found.id(), .found.height
)]
pub struct RewrittenHistory {
    /// The server with that history.
    pub server: NodeId,
    /// The trusted head.
    pub trusted: ChainHead,
    /// The server's head at that height, or at the end of a shorter chain.
    pub found: ChainHead,
}

/// Why a membership change was not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnfinishedChange {
    /// A new leader was elected.
    #[error("server {0} became the leader")]
    OtherLeader(NodeId),
    /// The leader has begun another change.
    #[error("another change replaced it")]
    OtherChange,
    /// The server has not become the leader.
    #[error("server {0} has not become the leader")]
    NotTakenOver(NodeId),
}

const fn timeout_text(unknown: bool) -> &'static str {
    if unknown {
        "no response in time, the outcome is unknown: check whether the command was applied before you repeat it"
    } else {
        "no response in time, nothing was done: try again"
    }
}

fn waiting_text(added: NodeId, id: NodeId, address: Option<&str>, is_connected: bool) -> String {
    let location = address.map(|address| format!(" at {address}")).unwrap_or_default();
    let voters = if added == id { "it votes".into() } else { format!("it and server {added} vote") };
    if is_connected {
        format!(
            "server {id}{location} is still catching up, {voters} after that: watch it with status, or cancel with \
             remove {id}"
        )
    } else {
        format!(
            "the leader cannot reach server {id}{location}: start it, or cancel with remove {id}; {voters} once it has \
             caught up"
        )
    }
}
