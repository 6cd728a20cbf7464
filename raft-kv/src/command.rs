//! Commands and queries of the key-value machine, and the replies to them.
//!
//! The type parameter `B` is the type of keys and values: [`Bytes`], or `&[u8]` when the machine reads a command from
//! the log without copying it.

mod condition;
mod display;
mod edit;
mod error;
mod float;
mod limits;
mod number;
mod operation;
mod query;
mod range;
mod record;
mod work;

use std::borrow::Cow;

use bytes::Bytes;
use raft_typed::session::{SessionCommand, SessionReply};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::codec::ByteField;
use crate::literal::Literal;
pub use condition::{Comparison, Condition, Field};
pub use edit::{Edit, EditError};
pub use error::StoreError;
pub use limits::{
    HISTORY_BYTES_DEFAULT, HISTORY_BYTES_MAX, KEY_BYTES_MAX, LEASE_KEYS_MAX, QUERIES_MAX, SCAN_BYTES_MAX,
    SCAN_PAIRS_MAX, TEXT_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX,
};
pub use operation::{Operation, OperationOutcome};
pub use query::{Query, QueryReply};
pub use range::{KeyRange, RangePage, RangeQuery, SortBy};
pub use record::{
    EventDetail, EventPage, Expiry, KeyEvent, Lease, LeaseId, LeasePage, Lifetime, Record, RecordMeta, StoreStatus,
};
pub(crate) use work::{ITEM_WORK, comparison_work};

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

    /// The bytes that foreign protocols show for an encoded value: those of a bytes literal or a str, or the digits of an int with
    /// up to 148 of them. Converting larger literals would take too long (fault P6).
    #[must_use]
    pub fn text(encoded: &[u8]) -> Option<Cow<'_, [u8]>> {
        if let Some(bytes) = Literal::decode_text(encoded) {
            return Some(bytes.into());
        }
        match (encoded.len() <= number::NUMBER_BYTES_MAX).then(|| Literal::decode(encoded))? {
            Ok(Literal::Int(number)) => Some(number.to_string().into_bytes().into()),
            _ => None,
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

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
