//! A replicated key-value store for `raft-core`: a durable log of hash-chained blocks, and a state machine that applies
//! each client's write exactly once.
//!
//! * [`BlockLog`] is the log on disk, a [`Storage`](raft_core::Storage).
//! * [`KvMachine`] is the key-value store, a [`StateMachine`](raft_core::StateMachine). It applies
//!   [`KvCommand`](store::KvCommand)s and answers [`KvQuery`](store::KvQuery)s.
//! * [`users`] has the users of the store, and their permissions.
//! * [`watch`] finds the watches that a change of the store concerns.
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
pub mod watch;

pub use block_log::BlockLog;
// Only for the ports in `raft-net-tcp` and `raft-net-kv`.
#[doc(hidden)]
pub use log_limit::LogLimit;
#[cfg(feature = "kv")]
pub use machine::KvMachine;

/// The blocks and disks of a [`BlockLog`], and its inspection and repair.
pub mod log {
    pub use crate::block::{Block, ClusterId, GENESIS_KIND, Genesis, link};
    pub use crate::block_log::{LogOptions, OpenError, ScrubOutcome, inspect, read_address_book, repair, scrub};
    pub use crate::disk::{Disk, DiskError, FileDisk, FileOperation, HostDirectory, MemDisk};
}

/// The commands, queries and replies of a [`KvMachine`], and their limits.
#[cfg(feature = "kv")]
pub mod store {
    pub use crate::command::{
        Comparison, Condition, DataSummary, Edit, EditError, EventDetail, EventPage, Expiry, Field, HistoryLimits,
        InlineList, KEY_BYTES_MAX, Key, KeyEvent, KeyRange, KeyRecord, KvCommand, KvQuery, KvReply, Lease, LeaseId,
        LeasePage, Lifetime, Operation, OperationOutcome, Operations, Outcomes, PAGE_ITEMS_MAX, Pair, QUERIES_MAX,
        QueryReply, READ_BYTES_MAX, RangePage, RangeQuery, RecordMeta, SortBy, StoreError, StoreStatus, TEXT_BYTES_MAX,
        TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, VALUE_BYTES_MAX, Value,
    };
    pub use crate::machine::import::ImportError;
}
