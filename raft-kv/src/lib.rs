//! A replicated key-value store for `raft-core`. It consists of a durable log of hash-chained blocks and a state
//! machine that applies each client write exactly once.
//!
//! * [`BlockLog`] is the on-disk log. It implements [`Storage`](raft_core::Storage).
//! * [`KvMachine`] is the key-value store itself, a [`StateMachine`](raft_core::StateMachine) that applies
//!   [`Operations`](store::Operations) and answers [`KvQuery`](store::KvQuery)s.
//! * [`users`] defines the store's users and their permissions.
//! * [`literal`] implements Python literals, which are the usual format for keys and values.
//!
//! Some comments refer to known faults in consensus systems by an id such as "fault E11". You can look these ids up in
//! `raft-core/tests/faults.md` in the repository.
//!
//! # Features
//!
//! * `kv` (default): Enables [`KvMachine`], its commands and the [`literal`] module.
//! * `marks`: Counts how often subtle branches in the code are taken. The simulator's tests use these counts.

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
        CanonicalKey, Comparison, Condition, Edit, EditError, EventDetail, EventPage, Expiry, Field, InlineList,
        KEY_BYTES_MAX, Key, KeyEvent, KeyRange, KeyRecord, KvQuery, Lease, LeaseId, LeasePage, Lifetime, Operation,
        OperationOutcome, Operations, Outcomes, PAGE_ITEMS_MAX, QUERIES_MAX, QueryReply, READ_BYTES_MAX, RangePage,
        RangeQuery, RecordMeta, SortBy, StoreError, StoreStatus, TEXT_BYTES_MAX, TRANSACTION_BYTES_MAX,
        TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX, Value,
    };
}
