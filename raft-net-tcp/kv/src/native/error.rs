//! [`KvError`], the error of all requests of a [`KvClient`](crate::KvClient). It combines the errors of the cluster and
//! of the store with those that the client detects itself, such as a lost lock.

use raft_kv::store::{LeaseId, StoreError};
use raft_net_tcp::ClientError;

/// Why a request failed. Nothing was changed, unless [`is_unknown`](Self::is_unknown) holds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KvError {
    /// The cluster did not execute the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The store cannot apply the operation, or cannot answer the query.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A compare-and-swap or an expected reply in a transaction did not match.
    #[error("nothing was changed: an operation of the transaction did not find the value that it expects")]
    Undone,
    /// A key whose value the client compares was written during each attempt.
    #[error("nothing was changed: a key whose value is compared is written too often; retry, or compare its revision")]
    Contended,
    /// A watch may have missed changes, because the history no longer has its position.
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
    /// Whether to send the request again after a pause: it had no effect, never will, and may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Contended => true,
            _ => false,
        }
    }

    /// Whether a write may have been applied, or may still be.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Client(error) if error.is_unknown())
    }
}
