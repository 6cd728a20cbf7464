//! The changes of the store, and their results.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Condition, Edit, EditError, Expiry, Key, KeyRange, Lease, LeaseId, SingleOperation, SingleOutcome, SingleQuery,
    SingleReply, StoreError, Value,
};
use crate::codec::ByteField;

/// A change of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "B: ByteField<'de>, List: Deserialize<'de>"))]
pub enum Operation<B = Bytes, List = Vec<SingleOperation<B>>> {
    /// Stores `value`: [`OperationOutcome::Success`]. An existing key keeps its literal, as in a Python dict, but not its
    /// expiry.
    Put {
        /// The key.
        key: Key<B>,
        /// The new value.
        value: Value<B>,
    },
    /// Removes `key`: [`OperationOutcome::Deleted`].
    Delete {
        /// The key.
        key: Key<B>,
    },
    /// Stores `new` if the value equals `expected`: [`OperationOutcome::Swapped`] or [`OperationOutcome::NotSwapped`].
    CompareAndSwap {
        /// The key.
        key: Key<B>,
        /// The expected value.
        expected: Value<B>,
        /// The new value.
        new: Value<B>,
    },
    /// Applies all operations: [`OperationOutcome::Transaction`].
    ///
    /// All changes have one revision. If an operation [fails](OperationOutcome::Failed), a compare-and-swap does not swap, or a query
    /// has an unexpected reply, no operation is applied.
    ///
    /// A server refuses an operation that scans or compares more than about 25,000 pairs or elements of literals.
    Transaction {
        /// At most [`TRANSACTION_OPERATIONS_MAX`](super::TRANSACTION_OPERATIONS_MAX), with at most [`TRANSACTION_BYTES_MAX`](super::TRANSACTION_BYTES_MAX).
        operations: List,
    },
    /// Adds to a number, or to 0 if the key does not exist: [`OperationOutcome::Added`],
    /// [`OperationOutcome::NotAdded`] or [`EditError::Overflow`].
    ///
    /// The value is a Python int, or a str or bytes that contain one. It keeps its type and its expiry. A new value is of type bytes.
    Add {
        /// The key.
        key: Key<B>,
        /// The number to add.
        amount: i64,
    },
    /// Answers a query: [`OperationOutcome::Read`].
    Read {
        /// The query.
        query: Box<SingleQuery>,
        /// A transaction is undone if it receives another reply.
        expected: Option<Box<SingleReply>>,
    },
    /// Stores `value` on a condition: [`OperationOutcome::PutIf`].
    PutIf {
        /// The key.
        key: Key<B>,
        /// The new value.
        value: Value<B>,
        /// Whether the key must exist, or must not exist.
        exists: bool,
    },
    /// Selects one of two branches, which follow it in its transaction: [`OperationOutcome::Checked`]. Use
    /// [`SingleOperation::branch`] to create it.
    If {
        /// The first branch is applied if all of these hold.
        conditions: Vec<Condition>,
        /// The number of operations in the first branch.
        then: u32,
        /// The number of operations in the second branch.
        otherwise: u32,
    },
    /// Stores a value with a lifetime: [`OperationOutcome::Applied`].
    Write {
        /// The key.
        key: Key<B>,
        /// `None` keeps the value of an existing key.
        value: Option<Value<B>>,
        /// The new lifetime.
        expiry: Expiry,
    },
    /// Changes a part of a value, and keeps its expiry: [`OperationOutcome::Edited`] or [`OperationOutcome::NotEdited`].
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
        source: Bytes,
    },
    /// Removes the keys in a range: [`OperationOutcome::DeletedRange`].
    DeleteRange {
        /// The keys.
        keys: KeyRange,
        /// Whether it removes only the first keys of a range that is [too large](StoreError::TooMuchWork), instead of failing.
        may_be_partial: bool,
    },
    /// Creates a lease: [`OperationOutcome::Lease`]. This and the following operations cannot be part of a transaction.
    GrantLease {
        /// `None` lets the store choose an id, below 2^63.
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
    /// Sets the size above which the oldest revisions are removed from the history: [`OperationOutcome::Applied`].
    LimitHistory {
        /// At most [`HISTORY_BYTES_MAX`](super::HISTORY_BYTES_MAX).
        bytes: u64,
    },
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationOutcome<List = Vec<SingleOutcome>> {
    /// The value is stored.
    Success,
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
    /// The result of a transaction.
    Transaction {
        /// Whether all operations were applied, or none.
        committed: bool,
        /// The outcomes up to the operation that failed, if any.
        outcomes: List,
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
        reply: SingleReply,
        /// Whether a transaction may continue.
        is_expected: bool,
    },
    /// The result of a conditional put.
    PutIf {
        /// Whether the value is stored.
        stored: bool,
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
        /// Whether keys remain in the range.
        more: bool,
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
}

impl<B> From<SingleOperation<B>> for Operation<B> {
    fn from(operation: SingleOperation<B>) -> Self {
        match operation {
            Operation::Put { key, value } => Self::Put { key, value },
            Operation::Delete { key } => Self::Delete { key },
            Operation::CompareAndSwap { key, expected, new } => Self::CompareAndSwap { key, expected, new },
            Operation::Add { key, amount } => Self::Add { key, amount },
            Operation::Read { query, expected } => Self::Read { query, expected },
            Operation::PutIf { key, value, exists } => Self::PutIf { key, value, exists },
            Operation::If { conditions, then, otherwise } => Self::If { conditions, then, otherwise },
            Operation::Write { key, value, expiry } => Self::Write { key, value, expiry },
            Operation::Edit { key, edit } => Self::Edit { key, edit },
            Operation::Copy { key, source } => Self::Copy { key, source },
            Operation::DeleteRange { keys, may_be_partial } => Self::DeleteRange { keys, may_be_partial },
            Operation::GrantLease { id, ttl } => Self::GrantLease { id, ttl },
            Operation::RenewLease { id } => Self::RenewLease { id },
            Operation::RevokeLease { id } => Self::RevokeLease { id },
            Operation::Compact { revision } => Self::Compact { revision },
            Operation::LimitHistory { bytes } => Self::LimitHistory { bytes },
        }
    }
}

impl OperationOutcome {
    /// The error of the operation, or of its last operation if it is a transaction.
    #[must_use]
    pub fn error(&self) -> Option<StoreError> {
        match self {
            Self::Failed(error) => Some(*error),
            Self::Transaction { outcomes, .. } => match outcomes.last() {
                Some(OperationOutcome::Failed(error)) => Some(*error),
                _ => None,
            },
            _ => None,
        }
    }

    /// The outcomes of a transaction, or the single outcome.
    #[must_use]
    pub fn into_singles(self) -> Vec<SingleOutcome> {
        vec![match self {
            Self::Transaction { outcomes, .. } => return outcomes,
            Self::Success => OperationOutcome::Success,
            Self::Deleted { existed } => OperationOutcome::Deleted { existed },
            Self::Swapped => OperationOutcome::Swapped,
            Self::NotSwapped { actual } => OperationOutcome::NotSwapped { actual },
            Self::Added { sum } => OperationOutcome::Added { sum },
            Self::NotAdded => OperationOutcome::NotAdded,
            Self::Read { reply, is_expected } => OperationOutcome::Read { reply, is_expected },
            Self::PutIf { stored } => OperationOutcome::PutIf { stored },
            Self::Checked { holds } => OperationOutcome::Checked { holds },
            Self::Skipped => OperationOutcome::Skipped,
            Self::Applied { revision } => OperationOutcome::Applied { revision },
            Self::Edited { length } => OperationOutcome::Edited { length },
            Self::DeletedRange { count, more, revision } => OperationOutcome::DeletedRange { count, more, revision },
            Self::Lease { lease, revision } => OperationOutcome::Lease { lease, revision },
            Self::Failed(error) => OperationOutcome::Failed(error),
            Self::NotEdited(error) => OperationOutcome::NotEdited(error),
        }]
    }
}
