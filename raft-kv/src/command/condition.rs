//! The conditions of [`Operation::If`](super::Operation::If), by which a transaction selects one of two branches.
//!
//! A condition such as "the version of key `a` is greater than 3" has three parts: the keys, a [`Comparison`], and a
//! [`Field`] with its constant. `machine/operations.rs` evaluates it.

use std::cmp::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CanonicalKey, Expiry, KeyRange, LeaseId, Operation, Value};

/// Compares a field of some keys with a constant. It holds if the comparison is true for all keys in the range.
///
/// A range without keys counts as one missing key, whose numbers are 0. Each comparison of its value or expiry is
/// false.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The keys.
    pub keys: KeyRange,
    /// The operator. The field is on its left side, and the constant on the right.
    pub comparison: Comparison,
    /// The field, with the constant.
    pub field: Field,
    /// Whether the earlier operations of the same transaction are ignored.
    pub ignores_own_writes: bool,
}

/// An operator of a [`Condition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
}

/// A field of a key, and the constant that it is compared with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Field {
    /// [`RecordMeta::version`](super::RecordMeta::version).
    Version(u64),
    /// [`RecordMeta::create_revision`](super::RecordMeta::create_revision).
    CreateRevision(u64),
    /// [`RecordMeta::mod_revision`](super::RecordMeta::mod_revision).
    ModRevision(u64),
    /// Like `ModRevision`, but the deletion of a single missing key counts too. If the history has no deletion, this is
    /// the newest revision that the history has lost.
    LastChange(u64),
    /// The id of the lease, or 0.
    Lease(LeaseId),
    /// The bytes of the encoded value. They are neither less nor greater than others.
    Value(Value),
    /// The [text](Value::text) of the value, in the order of the bytes. A value without a text is only not equal.
    Text(Bytes),
    /// The date of the expiry, in milliseconds. A key without one expires after all others.
    Expiry(Expiry),
}

impl Condition {
    /// A condition on one key, after the earlier operations of its transaction.
    #[must_use]
    pub fn new(key: impl Into<CanonicalKey>, comparison: Comparison, field: Field) -> Self {
        Self { keys: KeyRange::key(key), comparison, field, ignores_own_writes: false }
    }

    /// Holds if the key exists, or with `false`, if it does not. Only a missing key has the version 0.
    #[must_use]
    pub fn exists(key: impl Into<CanonicalKey>, exists: bool) -> Self {
        Self::new(key, if exists { Comparison::NotEqual } else { Comparison::Equal }, Field::Version(0))
    }

    /// The size of its keys and its constant, which counts towards the size of a transaction.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let constant = if let Field::Value(Value(bytes)) | Field::Text(bytes) = &self.field { bytes.len() } else { 0 };
        self.keys.bytes().saturating_add(constant)
    }
}

impl Comparison {
    /// Returns whether this operator accepts the order of a field and its constant. `None` stands for values that
    /// differ, but have no order.
    pub(crate) fn holds(self, order: Option<Ordering>) -> bool {
        match self {
            Self::Equal => order == Some(Ordering::Equal),
            Self::NotEqual => order != Some(Ordering::Equal),
            Self::Less => order == Some(Ordering::Less),
            Self::Greater => order == Some(Ordering::Greater),
        }
    }
}

impl Operation {
    /// The operations of a transaction that applies `then` if all conditions hold, and else `otherwise`. Both may
    /// contain further branches.
    #[must_use]
    pub fn branch(conditions: Vec<Condition>, then: Vec<Self>, otherwise: Vec<Self>) -> Vec<Self> {
        let count = |operations: &[Self]| u32::try_from(operations.len()).unwrap_or(u32::MAX);
        let head = Operation::If { conditions, then: count(&then), otherwise: count(&otherwise) };
        std::iter::once(head).chain(then).chain(otherwise).collect()
    }
}
