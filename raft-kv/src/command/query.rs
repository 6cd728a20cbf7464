//! The queries of the store, and their replies. `machine/queries.rs` answers them.
//!
//! A query changes nothing, so it does not enter the log, unless it is a part of a transaction (`Operation::Read`). It
//! names keys by their *canonical* bytes, by which the store compares and orders them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{
    CanonicalKey, EventDetail, EventPage, InlineList, KeyRange, Lease, LeaseId, LeasePage, RangePage, RangeQuery,
    StoreError, StoreStatus, Value,
};
use crate::users::{UserQuery, UserReply};
use raft_typed::codec::{self, CodecError};

/// A read of the store. A request is an [`InlineList`] of them, see [`KvMachine::read`](crate::KvMachine::read).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvQuery {
    /// Returns the value of a key.
    Get {
        /// The canonical key.
        key: CanonicalKey,
    },
    /// Returns the last block that wrote a key.
    Written {
        /// The canonical key.
        key: CanonicalKey,
    },
    /// Returns records, or the first [slice](RangePage) of them.
    Range(Box<RangeQuery>),
    /// Returns changes from the history. It scans a limited number of them, so the page may be empty although more
    /// follow.
    Events {
        /// The keys whose changes are returned.
        keys: KeyRange,
        /// The first revision, which may be in the future.
        from: u64,
        /// The number of changes of that revision to omit: [`EventPage::skip`], or 0.
        skip: u32,
        /// The contents of the events.
        detail: EventDetail,
    },
    /// Returns a lease.
    Lease {
        /// The lease.
        id: LeaseId,
        /// The first of its canonical keys to return; `None` returns no keys.
        keys_from: Option<CanonicalKey>,
    },
    /// Returns up to [`PAGE_ITEMS_MAX`](super::PAGE_ITEMS_MAX) leases, in the order of their ids.
    Leases {
        /// The last lease of the previous page, or 0.
        after: LeaseId,
    },
    /// Returns the revision, the number of keys, the size of the history, and the time.
    Status,
    /// Returns users or roles.
    Users(Box<UserQuery>),
}

/// The reply to a [`KvQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// The reply to [`KvQuery::Get`].
    Value {
        /// `None` if the key does not exist.
        value: Option<Value>,
    },
    /// The reply to [`KvQuery::Written`].
    Written {
        /// The log index of that block; `None` if the key does not exist.
        height: Option<u64>,
        /// A checksum of the pair, or 0. After a forced recovery or a restore, another block may have the same height.
        /// A transaction that expects this reply then still fails if the value differs (fault C6).
        checksum: u64,
    },
    /// The query is invalid.
    Malformed {
        /// The reason.
        what: Cow<'static, str>,
    },
    /// The reply to [`KvQuery::Range`].
    Range(Box<RangePage>),
    /// The reply to [`KvQuery::Events`].
    Events(Box<EventPage>),
    /// The reply to [`KvQuery::Lease`].
    Lease(Box<LeasePage>),
    /// The reply to [`KvQuery::Leases`].
    Leases(Vec<Lease>),
    /// The reply to [`KvQuery::Status`].
    Status(Box<StoreStatus>),
    /// The query cannot be answered.
    Failed(StoreError),
    /// The reply to [`KvQuery::Users`].
    Users(Box<UserReply>),
}

impl KvQuery {
    /// Encodes a request that has only this query.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&InlineList::from(self))
    }
}

impl QueryReply {
    /// Decodes the last reply of a response, which answers a request from [`KvQuery::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode::<InlineList<Self>>(bytes)?
            .pop()
            .ok_or_else(|| CodecError::Malformed { what: "the response has no reply".into() })
    }
}
