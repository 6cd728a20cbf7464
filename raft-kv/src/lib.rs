//! A replicated key-value store for `raft-core`: a durable log of hash-chained blocks, and a state machine that applies
//! each client's write exactly once.
//!
//! * [`BlockLog`] is the log on disk, a [`Storage`](raft_core::Storage).
//! * [`KvMachine`] is the key-value store, a [`StateMachine`](raft_core::StateMachine). It applies
//!   [`Operations`](store::Operations) and answers [`KvQuery`](store::KvQuery)s.
//! * [`users`] has the users of the store, and their permissions.
//! * [`literal`] implements Python literals, the usual form of keys and values.
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `docs/FAULTS.md` in the repository
//! explains each id.
//!
//! # Features
//!
//! * `kv` (default): [`KvMachine`] with its commands, and [`literal`].
//! * `marks`: counts how often subtle branches are taken, for tests of the simulator.

mod block;
mod block_log;
#[cfg(feature = "kv")]
mod command;
mod crc;
mod disk;
#[doc(hidden)]
pub mod internals;
#[cfg(feature = "kv")]
pub mod literal;
mod log_limit;
#[cfg(feature = "kv")]
mod machine;
mod system;
#[cfg(feature = "kv")]
pub mod users;
#[cfg(feature = "kv")]
mod varint;
#[cfg(feature = "kv")]
mod watch;

pub use block_log::BlockLog;
#[cfg(feature = "kv")]
pub use machine::KvMachine;

/// The blocks, the options and the disk of a [`BlockLog`].
pub mod log {
    pub use crate::block::{Block, ClusterId, Genesis};
    pub use crate::block_log::{LogOptions, OpenError};
    pub use crate::disk::{DiskError, FileDisk};
}

/// The commands, queries and replies of a [`KvMachine`], and their limits.
#[cfg(feature = "kv")]
pub mod store {
    pub use crate::command::{
        Comparison, Condition, Edit, EditError, EventDetail, EventPage, Expiry, Field, InlineList, KEY_BYTES_MAX, Key,
        KeyEvent, KeyRange, KeyRecord, KvQuery, Lease, LeaseId, LeasePage, Lifetime, Operation, OperationOutcome,
        Operations, Outcomes, PAGE_ITEMS_MAX, QUERIES_MAX, QueryReply, READ_BYTES_MAX, RangePage, RangeQuery,
        RecordMeta, SortBy, StoreError, StoreStatus, TEXT_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX,
        VALUE_BYTES_MAX, Value,
    };
}
