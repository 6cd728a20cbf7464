//! Errors of the key-value client.

use raft_core::{LogIndex, NodeId};
use raft_kv::proof::{ChainHead, NoProof, ProofError};
use raft_kv::store::{LeaseId, StoreError};
use raft_net_tcp::ClientError;

/// Why a request failed. Nothing was changed, unless [`is_unknown`](Self::is_unknown) holds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KvError {
    /// The cluster did not execute the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The chain of a server could not be verified.
    #[error(transparent)]
    Verify(#[from] VerifyError),
    /// The store cannot apply the operation, or cannot answer the query.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A compare-and-swap or an expected reply in a transaction did not match.
    #[error("nothing was changed: an operation of the transaction did not find the value that it expects")]
    Undone,
    /// A key whose value the client compares was written during each attempt.
    #[error("nothing was changed: a key whose value is compared is written too often; retry, or compare its revision")]
    Contended,
    /// A watch has missed changes, because the history no longer has them.
    #[error(
        "the watch has fallen behind the history, or the cluster was restored: it needs revision {next}, but the oldest one is \
         {oldest}. Read the keys again, and watch from the next revision"
    )]
    WatchBehind {
        /// The first revision that the watch has not returned.
        next: u64,
        /// The oldest revision that can be watched.
        oldest: u64,
    },
    /// A lease could not be renewed in time.
    #[error("lease {0} was revoked, or may have expired because it could not be renewed: its keys and locks are lost")]
    LeaseLost(LeaseId),
    /// The key of a lock's holder or contender no longer exists.
    #[error("the lock is lost: its key was deleted, or its lease has ended")]
    LockLost,
}

impl KvError {
    /// Whether a write may have been applied, or may still be.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Client(error) if error.is_unknown())
    }
}

/// Why a server's chain could not be verified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The chain was rewritten.
    #[error("{0}")]
    Rewritten(Box<RewrittenChain>),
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
}

/// A chain that contradicts the trusted head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the chain was rewritten: at block {} the head was {}, and server {server} has {} at block {}. Do not trust this \
     cluster; keep your head and the servers' directories, and check each directory with raftkv chain verify",
    .trusted.height, .trusted.id(), .found.id(), .found.height
)]
pub struct RewrittenChain {
    /// The server with that chain.
    pub server: NodeId,
    /// The trusted head.
    pub trusted: ChainHead,
    /// The server's head at that height, or at the end of a shorter chain.
    pub found: ChainHead,
}
