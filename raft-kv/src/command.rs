//! Commands and queries of the key-value machine, and the replies to them.
//!
//! The type parameter `B` is the type of keys and values: [`Bytes`], or `&[u8]` when the machine reads a command from
//! the log without copying it.

mod display;
mod limits;
mod number;
mod work;

use std::borrow::Cow;

use bytes::Bytes;
use raft_core::session::{SessionCommand, SessionReply};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::codec::{self, ByteField, CodecError};
use crate::literal::Literal;
pub(crate) use limits::PAIR_LENGTHS_BYTES;

/// A key of the store. Equal Python literals, such as `1` and `True`, are the same key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "B: ByteField<'de>"))]
pub struct Key<B = Bytes> {
    /// The bytes by which the store compares and orders keys: see [`Literal::key`].
    #[serde(deserialize_with = "ByteField::read")]
    pub canonical: B,
    /// The encoded literal, for display.
    #[serde(deserialize_with = "ByteField::read_optional")]
    pub literal: Option<B>,
}

/// A value: an encoded [`Literal`], or other bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent, bound(deserialize = "B: ByteField<'de>"))]
pub struct Value<B = Bytes>(#[serde(deserialize_with = "ByteField::read")] pub B);

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
}

/// A command of the key-value machine.
pub type KvCommand = SessionCommand<Operation>;

/// The reply to a [`KvCommand`].
pub type KvReply = SessionReply<OperationOutcome>;

/// A change of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "B: ByteField<'de>, List: Deserialize<'de>"))]
pub enum Operation<B = Bytes, List = Vec<SingleOperation<B>>> {
    /// Stores `value`: [`OperationOutcome::Success`]. An existing key keeps its literal, as in a Python dict.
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
    /// If a compare-and-swap does not swap, or a query has an unexpected reply, no operation is applied. Replies to
    /// queries beyond [`SCAN_BYTES_MAX`] are replaced by [`QueryReply::Malformed`].
    ///
    /// A server refuses an operation that scans or compares more than about 25,000 pairs or elements of literals.
    Transaction {
        /// At most [`TRANSACTION_OPERATIONS_MAX`], with at most [`TRANSACTION_BYTES_MAX`].
        operations: List,
    },
    /// Adds to a number, or to 0 if the key does not exist: [`OperationOutcome::Added`] or
    /// [`OperationOutcome::NotAdded`].
    ///
    /// The value is a Python int, or a str or bytes that contain one. It keeps its type. A new value is of type bytes.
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
    /// The value is not a number, or the sum does not fit in an `i64`.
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
}

/// A query about the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query<List = Vec<SingleQuery>> {
    /// Returns the value of a key.
    Get {
        /// The canonical key.
        #[serde(deserialize_with = "ByteField::read")]
        key: Bytes,
    },
    /// Returns pairs in the order of their canonical keys.
    Scan {
        /// Returns only keys that start with these bytes.
        #[serde(deserialize_with = "ByteField::read_optional")]
        prefix: Option<Bytes>,
        /// The last key of the previous page.
        #[serde(deserialize_with = "ByteField::read_optional")]
        after: Option<Bytes>,
        /// The maximum number of pairs, clamped to the range from 1 to [`SCAN_PAIRS_MAX`].
        limit: u32,
    },
    /// Returns the number of keys and sessions.
    Size,
    /// Returns the last block that wrote a key.
    Written {
        /// The canonical key.
        #[serde(deserialize_with = "ByteField::read")]
        key: Bytes,
    },
    /// Answers these queries from the same state.
    Several {
        /// At most [`QUERIES_MAX`].
        queries: List,
    },
}

/// The reply to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply<List = Vec<SingleReply>> {
    /// The reply to [`Query::Get`].
    Value {
        /// `None` if the key does not exist.
        value: Option<Value>,
    },
    /// The reply to [`Query::Scan`].
    Page {
        /// At most [`SCAN_BYTES_MAX`], unless there is only one pair.
        pairs: Vec<Pair>,
        /// Whether more pairs follow. If so, `pairs` is not empty.
        more: bool,
    },
    /// The reply to [`Query::Size`].
    Size {
        /// The number of keys.
        keys: u64,
        /// The number of open sessions.
        sessions: u64,
    },
    /// The reply to [`Query::Written`].
    Written {
        /// `None` if the key does not exist.
        height: Option<u64>,
        /// A checksum of the pair, or 0. After a forced recovery or a restore, another block may have the same height. A
        /// transaction that expects this reply then still fails if the value differs (fault C6).
        checksum: u64,
    },
    /// The query is invalid.
    Malformed {
        /// The reason.
        what: Cow<'static, str>,
    },
    /// The reply to [`Query::Several`].
    Several {
        /// The first replies, up to [`SCAN_BYTES_MAX`], but at least one. No scan follows after [`SCAN_PAIRS_MAX`] pairs.
        replies: List,
    },
}

/// An operation in a transaction.
pub type SingleOperation<B = Bytes> = Operation<B, NoNesting>;

/// The outcome of an operation in a transaction.
pub type SingleOutcome = OperationOutcome<NoNesting>;

/// A query in [`Query::Several`].
pub type SingleQuery = Query<NoNesting>;

/// A reply in [`QueryReply::Several`].
pub type SingleReply = QueryReply<NoNesting>;

/// Prevents nested lists, because it has no values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum NoNesting {}

impl<'de> Deserialize<'de> for NoNesting {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(D::Error::custom("a transaction in a transaction, or a list of queries in another one"))
    }
}

/// The maximum length of a key's canonical bytes, and of its literal: 64 KiB each.
pub const KEY_BYTES_MAX: usize = 64 << 10;

/// The maximum length of a value: 1 MiB.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// The maximum number of operations in a transaction.
pub const TRANSACTION_OPERATIONS_MAX: usize = 1024;

/// The maximum size of a transaction: 2 MiB.
pub const TRANSACTION_BYTES_MAX: usize = 2 << 20;

/// The maximum number of queries in [`Query::Several`].
pub const QUERIES_MAX: usize = 1024;

/// The maximum number of pairs in a page.
pub const SCAN_PAIRS_MAX: u32 = 4096;

/// The maximum size of a page, or of the replies to several queries: 1 MiB.
pub const SCAN_BYTES_MAX: usize = 1 << 20;

macro_rules! impl_codec {
    ($($name:ident),+) => {$(
        impl $name {
            /// Encodes this value.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                codec::encode(self)
            }

            /// Decodes the result of [`encode`](Self::encode).
            pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
                codec::decode(bytes)
            }
        }
    )+};
}

impl_codec!(Query, QueryReply);

impl Key {
    /// The literal, or the canonical bytes if there is none.
    #[must_use]
    pub fn literal_or_canonical(&self) -> &Bytes {
        self.literal.as_ref().unwrap_or(&self.canonical)
    }

    /// The key of the Python literal `b'...'` with these bytes.
    #[must_use]
    pub fn of_bytes(bytes: &[u8]) -> Self {
        Self { canonical: Literal::key_of_bytes(bytes).into(), literal: Some(Literal::encode_bytes(bytes).into()) }
    }
}

impl From<&Literal> for Key {
    fn from(literal: &Literal) -> Self {
        Self { canonical: literal.key().into(), literal: Some(literal.encode().into()) }
    }
}

impl Value {
    /// The Python literal `b'...'` with these bytes.
    #[must_use]
    pub fn of_bytes(bytes: &[u8]) -> Self {
        Self(Literal::encode_bytes(bytes).into())
    }

    /// Whether two encoded literals are equal in Python. Other values are equal if their bytes are.
    #[must_use]
    pub fn same_literal(one: &[u8], other: &[u8]) -> bool {
        let key = |encoded| Literal::decode(encoded).map(|literal| literal.key());
        one == other || work::may_be_equal(one, other) && matches!((key(one), key(other)), (Ok(a), Ok(b)) if a == b)
    }
}

impl From<&Literal> for Value {
    fn from(literal: &Literal) -> Self {
        Self(literal.encode().into())
    }
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Value<B> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}

impl Pair {
    /// The size of key, literal and value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let literal = self.key.literal.as_ref().map_or(0, Bytes::len);
        self.key.canonical.len().saturating_add(literal).saturating_add(self.value.0.len())
    }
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
        }
    }
}

impl OperationOutcome {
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
        }]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Key {
        Key { canonical: Bytes::from("k"), literal: None }
    }

    #[test]
    fn an_operation_has_the_same_bytes_in_a_transaction() {
        let value = Value(Bytes::from("v"));
        let operations: [SingleOperation; 6] = [
            Operation::Put { key: key(), value: value.clone() },
            Operation::Delete { key: key() },
            Operation::CompareAndSwap { key: key(), expected: value.clone(), new: value.clone() },
            Operation::Add { key: key(), amount: -3 },
            Operation::Read {
                query: Query::Size.into(),
                expected: Some(QueryReply::Written { height: None, checksum: 0 }.into()),
            },
            Operation::PutIf { key: key(), value, exists: true },
        ];
        for operation in operations {
            let bytes = codec::encode(&operation);
            assert_eq!(codec::encode::<Operation>(&operation.clone().into()), bytes);
            assert_eq!(codec::decode(&bytes), Ok(operation));
        }
    }

    #[test]
    fn n2_nested_lists_are_refused_when_decoding() {
        // The variant that has a list, one element in it, and this element again with an empty list.
        let nested = |variant: u32| codec::encode(&(variant, 1_u64, variant, 0_u64));
        let outcome = codec::encode(&(4_u32, true, 1_u64, 4_u32, true, 0_u64));
        let errors = [
            codec::decode::<Operation>(&nested(3)).unwrap_err(),
            codec::decode::<OperationOutcome>(&outcome).unwrap_err(),
            Query::decode(&nested(4)).unwrap_err(),
            QueryReply::decode(&nested(5)).unwrap_err(),
        ];
        for error in errors {
            assert!(error.to_string().contains("a transaction in a transaction"), "{error}");
        }
    }
}
