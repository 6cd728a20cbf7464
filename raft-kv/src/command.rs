//! Commands and queries of the key-value machine, and the replies to them. Clients create these types, and `machine.rs`
//! executes them.
//!
//! A command is a list of operations (`operation.rs`), which enters the log and is applied atomically. A query
//! (`query.rs`) only reads. `limits.rs` limits the size of a command. `work.rs` and `growth.rs` estimate its cost
//! before it enters the log.
//!
//! This file has the keys and the values. Both are usually Python *literals*, such as `'a'` or `(1, 2)`. The store
//! compares only bytes, so a key has *canonical* bytes, which are the same for all equal literals.
//!
//! The type parameter `B` is the type of keys and values: [`Bytes`], or `&[u8]` when the machine reads a command from
//! the log without copying it.

mod canonical_key;
mod condition;
mod conversions;
mod display;
mod edit;
mod error;
mod float;
mod growth;
mod history_limits;
mod limits;
mod list;
mod number;
mod operation;
mod query;
mod range;
mod record;
mod summary;
mod version;
mod work;

use std::borrow::Cow;

use bytes::Bytes;
use raft_typed::internals::{SessionCommand, SessionReply};
use serde::{Deserialize, Serialize};

use crate::literal::Literal;
pub use canonical_key::CanonicalKey;
pub use condition::{Comparison, Condition, Field};
pub use edit::{Edit, EditError};
pub use error::StoreError;
pub use history_limits::HistoryLimits;
pub use limits::{
    KEY_BYTES_MAX, PAGE_ITEMS_MAX, QUERIES_MAX, READ_BYTES_MAX, TEXT_BYTES_MAX, TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX,
};
pub use list::InlineList;
pub use operation::{Operation, OperationOutcome, Operations, Outcomes};
pub use query::{KvQuery, QueryReply};
use raft_typed::internals::ByteField;
pub use range::{KeyRange, RangePage, RangeQuery, SortBy};
pub use record::{
    EventDetail, EventPage, Expiry, KeyEvent, KeyRecord, Lease, LeaseId, LeasePage, Lifetime, RecordMeta, StoreStatus,
};
pub use summary::DataSummary;
pub(crate) use work::ITEM_WORK;

/// A key of the store. Equal Python literals, such as `1` and `True`, are the same key.
///
/// A [`Literal`] converts to a key. So do text and bytes, which become a key [of type bytes](Self::of_bytes).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(deserialize = "B: ByteField<'de>"))]
pub struct Key<B = Bytes> {
    /// The form by which the store compares and orders keys: see [`Literal::key`].
    pub canonical: CanonicalKey<B>,
    /// The encoded literal, for display. `None` for a str or bytes, whose canonical bytes contain it.
    #[serde(deserialize_with = "ByteField::read_optional")]
    pub literal: Option<B>,
}

/// A value: an encoded [`Literal`], or other bytes.
///
/// A `Literal` converts to a value. So do text and bytes, which become a value [of type bytes](Self::of_bytes).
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

/// A command of the key-value machine with [`Sessions`](raft_typed::session::Sessions).
pub type KvCommand = SessionCommand<Operations>;

/// The reply to a [`KvCommand`]. The reply to a [direct](SessionCommand::Direct) command consists only of its
/// [`Outcomes`].
pub type KvReply = SessionReply<Outcomes>;

impl Key {
    /// The literal with which the key was created, if any.
    #[must_use]
    pub fn to_literal(&self) -> Option<Literal> {
        let sent = self.literal.as_ref().and_then(|encoded| Literal::decode(encoded).ok());
        // A client can send the literal of another key, but only the canonical bytes count.
        sent.filter(|literal| literal.key() == self.canonical).or_else(|| Literal::from_text_key(&self.canonical))
    }

    /// The content of a key of type bytes or str.
    #[must_use]
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        match Literal::from_text_key(&self.canonical)? {
            Literal::Bytes(bytes) => Some(bytes),
            Literal::Str(text) => Some(text.into()),
            _ => None,
        }
    }

    /// The [bytes](Self::to_bytes), if they are UTF-8.
    #[must_use]
    pub fn to_text(&self) -> Option<String> {
        String::from_utf8(self.to_bytes()?).ok()
    }

    /// The key of the Python literal `b'...'` with these bytes.
    #[must_use]
    pub fn of_bytes(bytes: &[u8]) -> Self {
        Self { canonical: Literal::key_of_bytes(bytes), literal: None }
    }
}

impl Value {
    /// The Python literal `b'...'` with these bytes.
    #[must_use]
    pub fn of_bytes(bytes: &[u8]) -> Self {
        Self(Literal::encode_bytes(bytes).into())
    }

    /// The literal, unless the value has other bytes.
    #[must_use]
    pub fn to_literal(&self) -> Option<Literal> {
        Literal::decode(&self.0).ok()
    }

    /// The content of a value of type bytes or str, or the digits of an int, as a Redis or etcd client gets them.
    #[must_use]
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        Self::text(&self.0).map(Cow::into_owned)
    }

    /// The [bytes](Self::to_bytes), if they are UTF-8.
    #[must_use]
    pub fn to_text(&self) -> Option<String> {
        String::from_utf8(self.to_bytes()?).ok()
    }

    /// Returns the *text* of an encoded value, which the Redis and etcd ports show: the bytes of a bytes literal or a
    /// str, or the digits of an int with up to 148 of them. Other values have none, because converting larger literals
    /// would take too long (fault P6).
    #[must_use]
    pub fn text(encoded: &[u8]) -> Option<Cow<'_, [u8]>> {
        if let Some(bytes) = Literal::decode_text(encoded) {
            return Some(bytes.into());
        }
        if encoded.len() > number::NUMBER_BYTES_MAX {
            return None;
        }
        match Literal::decode(encoded) {
            Ok(Literal::Int(number)) => Some(number.to_string().into_bytes().into()),
            _ => None,
        }
    }

    /// Whether two encoded literals are equal in Python. Other values are equal if their bytes are.
    ///
    /// This is for clients. The store compares only bytes, because decoding can take long.
    #[must_use]
    pub fn same_literal(one: &[u8], other: &[u8]) -> bool {
        let key = |encoded| Literal::decode(encoded).map(|literal| literal.key());
        one == other || matches!((key(one), key(other)), (Ok(a), Ok(b)) if a == b)
    }
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Value<B> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}
