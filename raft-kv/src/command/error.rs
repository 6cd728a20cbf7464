//! Reasons why the store does not apply an operation, or does not answer a query.

use serde::{Deserialize, Serialize};

use super::LeaseId;
use crate::users::UserError;

/// Why an operation or a query has failed. Nothing was changed, also by the rest of its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The history no longer has the revision.
    #[error("this revision has been compacted: the oldest one is {oldest}")]
    Compacted {
        /// The oldest revision with which the request would succeed.
        oldest: u64,
    },
    /// The revision does not exist yet.
    #[error("this revision is in the future: the newest one is {newest}")]
    FutureRevision {
        /// The revision of the store.
        newest: u64,
    },
    /// The operation needs the value of a key that does not exist.
    #[error("the key does not exist")]
    KeyNotFound,
    /// The lease has expired, was revoked, or has never existed.
    #[error("lease {0} does not exist: it may have expired")]
    LeaseNotFound(LeaseId),
    /// Another lease has the requested id.
    #[error("lease {0} exists already: choose another id")]
    LeaseExists(LeaseId),
    /// The command has scanned or copied too much, or has deleted too much before an operation that may fail. Every
    /// server applies each command, so its work is limited (fault P6).
    #[error(
        "the command touches too much data: the limit is about 25,000 keys, or 2.5 MiB of results; split it; a delete at its end has no limit"
    )]
    TooMuchWork,
    /// The request is denied, or a request about users has failed.
    #[error(transparent)]
    User(#[from] UserError),
}
