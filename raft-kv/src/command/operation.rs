//! The operations that a command can contain, and their outcomes. `machine/operations.rs` applies them.
//!
//! Commands are stored in the log, and the encoding identifies a variant by its position. So the order of the variants
//! is a part of the format.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{
    CanonicalKey, Condition, Edit, EditError, Expiry, HistoryLimits, InlineList, Key, KeyRange, KvQuery, Lease,
    LeaseId, QueryReply, StoreError, Value,
};
use crate::users::UserChange;
use raft_typed::internals::ByteField;

/// The operations of one command. They are a transaction: all their changes have one revision, and if one of them
/// [aborts](OperationOutcome::aborts), none is applied.
///
/// A command has at most [`TRANSACTION_OPERATIONS_MAX`](super::TRANSACTION_OPERATIONS_MAX) of them. Several operations
/// have at most [`TRANSACTION_BYTES_MAX`](super::TRANSACTION_BYTES_MAX) together.
pub type Operations<B = Bytes> = InlineList<Operation<B>>;

/// One outcome per operation of a command, up to the one that aborts it, if any.
pub type Outcomes = InlineList<OperationOutcome>;

/// A change of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "B: ByteField<'de>"))]
pub enum Operation<B = Bytes> {
    /// Stores a value with a lifetime: [`OperationOutcome::Applied`]. An existing key keeps its literal, as in a Python
    /// dict.
    Write {
        /// The key.
        key: Key<B>,
        /// `None` keeps the value of an existing key.
        value: Option<Value<B>>,
        /// The new lifetime.
        expiry: Expiry,
    },
    /// Removes `key`: [`OperationOutcome::Deleted`].
    Delete {
        /// The key.
        key: Key<B>,
    },
    /// Stores `new` if the value has the bytes of `expected`: [`OperationOutcome::Swapped`] or
    /// [`OperationOutcome::NotSwapped`].
    CompareAndSwap {
        /// The key.
        key: Key<B>,
        /// The expected value.
        expected: Value<B>,
        /// The new value.
        new: Value<B>,
    },
    /// Adds to a number, or to 0 if the key does not exist: [`OperationOutcome::Added`],
    /// [`OperationOutcome::NotAdded`] or [`EditError::Overflow`].
    ///
    /// The value is a Python int, or a str or bytes that contain one. It keeps its type and its expiry. A new value is
    /// of type bytes.
    Add {
        /// The key.
        key: Key<B>,
        /// The number to add.
        amount: i64,
    },
    /// Answers a query: [`OperationOutcome::Read`].
    Read {
        /// The query.
        query: Box<KvQuery>,
        /// A transaction is undone if it receives another reply.
        expected: Option<Box<QueryReply>>,
    },
    /// Selects one of two branches, which follow it in its transaction: [`OperationOutcome::Checked`]. Use
    /// [`Operation::branch`] to create it.
    If {
        /// The first branch is applied if all of these hold.
        conditions: Vec<Condition>,
        /// The number of operations in the first branch.
        then: u32,
        /// The number of operations in the second branch.
        otherwise: u32,
    },
    /// Changes a part of a value, and keeps its expiry: [`OperationOutcome::Edited`] or
    /// [`OperationOutcome::NotEdited`].
    Edit {
        /// The key, which is created if it does not exist.
        key: Key<B>,
        /// The change.
        edit: Edit,
    },
    /// Stores the value and the lifetime of another key: [`OperationOutcome::Applied`].
    Copy {
        /// The key that is written.
        key: Key<B>,
        /// The canonical key that is read.
        source: CanonicalKey,
    },
    /// Removes the keys in a range: [`OperationOutcome::DeletedRange`]. Their number is
    /// [limited](StoreError::TooMuchWork) only if a later operation of the transaction may abort it.
    DeleteRange {
        /// The keys.
        keys: KeyRange,
    },
    /// Creates a lease: [`OperationOutcome::Lease`]. This and the following operations must be alone in their command.
    GrantLease {
        /// `None` lets the store choose an id, below 2^63. Prefer a random one: each new cluster chooses the same ids.
        id: Option<LeaseId>,
        /// The lease expires after this time without a renewal. Time without a leader does not count.
        ttl: Duration,
    },
    /// Restarts the time of a lease: [`OperationOutcome::Lease`].
    RenewLease {
        /// The lease.
        id: LeaseId,
    },
    /// Removes a lease and its keys: [`OperationOutcome::Applied`].
    RevokeLease {
        /// The lease.
        id: LeaseId,
    },
    /// Removes the history before a revision: [`OperationOutcome::Applied`].
    Compact {
        /// This revision can still be read, and its events remain.
        revision: u64,
    },
    /// Records the options of a server for the history: [`OperationOutcome::Applied`]. The servers send this
    /// themselves.
    #[doc(hidden)]
    LimitHistory {
        /// The server.
        server: NodeId,
        /// `None` if it has left the cluster.
        limits: Option<HistoryLimits>,
    },
    /// Changes users or roles: [`OperationOutcome::Applied`].
    ChangeUsers(Box<UserChange>),
    /// Records the URLs at which a server accepts etcd clients: [`OperationOutcome::Applied`]. The servers send this
    /// themselves.
    #[doc(hidden)]
    PublishUrls {
        /// The server.
        server: NodeId,
        /// Empty if it has no etcd port or has left the cluster.
        urls: Vec<String>,
    },
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationOutcome {
    /// The key does not exist (any more).
    Deleted {
        /// Whether it existed before.
        existed: bool,
    },
    /// The new value is stored.
    Swapped,
    /// The value was not the expected one.
    NotSwapped {
        /// `None` if the key does not exist.
        actual: Option<Value>,
    },
    /// The sum is stored.
    Added {
        /// The new number.
        sum: i64,
    },
    /// The value is not a number.
    NotAdded,
    /// The result of a query.
    Read {
        /// The reply.
        reply: QueryReply,
        /// Whether a transaction may continue.
        is_expected: bool,
    },
    /// The result of the conditions of an [`Operation::If`].
    Checked {
        /// Whether all of them hold.
        holds: bool,
    },
    /// The operation is in a branch that was not selected.
    Skipped,
    /// The operation is applied.
    Applied {
        /// The revision of the store afterwards.
        revision: u64,
    },
    /// The edited value is stored.
    Edited {
        /// The length of its text.
        length: u64,
    },
    /// The keys are removed.
    DeletedRange {
        /// Their number.
        count: u64,
        /// The revision of the store afterwards.
        revision: u64,
    },
    /// The lease is granted or renewed.
    Lease {
        /// The lease.
        lease: Lease,
        /// The revision of the store.
        revision: u64,
    },
    /// Nothing is changed.
    Failed(StoreError),
    /// The value is unchanged. A transaction continues.
    NotEdited(EditError),
    /// The command is invalid or too large. This is its only outcome.
    Malformed {
        /// The reason.
        what: Cow<'static, str>,
    },
}

impl Operation {
    /// Stores a permanent value.
    #[must_use]
    pub fn put(key: impl Into<Key>, value: impl Into<Value>) -> Self {
        Self::Write { key: key.into(), value: Some(value.into()), expiry: Expiry::Never }
    }

    /// Answers a query, and accepts any reply.
    #[must_use]
    pub fn read(query: KvQuery) -> Self {
        Self::Read { query: query.into(), expected: None }
    }
}

impl OperationOutcome {
    /// Whether the command ends here, and its earlier operations are undone.
    #[must_use]
    pub const fn aborts(&self) -> bool {
        matches!(
            self,
            Self::Failed(_) | Self::Malformed { .. } | Self::NotSwapped { .. } | Self::Read { is_expected: false, .. }
        )
    }
}

impl Outcomes {
    /// Whether all operations were applied. Otherwise none was.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        !self.last().is_some_and(OperationOutcome::aborts)
    }

    /// The error that has aborted the command.
    #[must_use]
    pub fn error(&self) -> Option<StoreError> {
        if let OperationOutcome::Failed(error) = self.last()? { Some(*error) } else { None }
    }
}
