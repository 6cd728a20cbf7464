//! The queries of the store, and their replies.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    EventDetail, EventPage, KeyRange, Lease, LeaseId, LeasePage, Pair, RangePage, RangeQuery, SingleQuery, SingleReply,
    StoreError, StoreStatus, Value,
};
use crate::codec::{self, ByteField, CodecError};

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
        /// The maximum number of pairs, clamped to the range from 1 to [`SCAN_PAIRS_MAX`](super::SCAN_PAIRS_MAX).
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
        /// At most [`QUERIES_MAX`](super::QUERIES_MAX).
        queries: List,
    },
    /// Returns records, or the first slice of them.
    Range(Box<RangeQuery>),
    /// Returns changes from the history. It visits a limited number of them, so the page may be empty although more follow.
    Events {
        /// The keys whose changes are returned.
        keys: KeyRange,
        /// The first revision, which may be in the future.
        from: u64,
        /// The number of events of that revision to omit: [`EventPage::skip`], or 0.
        skip: u32,
        /// The contents of the events.
        detail: EventDetail,
    },
    /// Returns a lease.
    Lease {
        /// The lease.
        id: LeaseId,
        /// The first of its canonical keys to return; `None` returns no keys.
        keys_from: Option<Bytes>,
    },
    /// Returns up to [`SCAN_PAIRS_MAX`](super::SCAN_PAIRS_MAX) leases, in the order of their ids.
    Leases {
        /// The last lease of the previous page, or 0.
        after: LeaseId,
    },
    /// Returns the revision, the size of the history, and the time.
    Status,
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
        /// At most [`SCAN_BYTES_MAX`](super::SCAN_BYTES_MAX), unless there is only one pair.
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
        /// The first replies, up to [`SCAN_BYTES_MAX`](super::SCAN_BYTES_MAX), but at least one. No scan follows after [`SCAN_PAIRS_MAX`](super::SCAN_PAIRS_MAX) pairs.
        replies: List,
    },
    /// The reply to [`Query::Range`].
    Range(Box<RangePage>),
    /// The reply to [`Query::Events`].
    Events(Box<EventPage>),
    /// The reply to [`Query::Lease`].
    Lease(Box<LeasePage>),
    /// The reply to [`Query::Leases`].
    Leases(Vec<Lease>),
    /// The reply to [`Query::Status`].
    Status(Box<StoreStatus>),
    /// The query cannot be answered.
    Failed(StoreError),
}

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
