//! The items that only the other crates of this repository need.
//! They are not a part of the API: any release may change them.

pub use crate::block::{BlockKind, link};
pub use crate::block_log::{ScrubOutcome, inspect, read_address_book, repair, scrub};
pub use crate::disk::{Disk, FileOperation, HostDirectory, JournalContents, JournaledWrites, MemDisk};
pub use crate::log_limit::LogLimit;
#[cfg(feature = "kv")]
pub use crate::{
    command::{DataSummary, HistoryLimits, KvCommand, KvReply, Pair},
    machine::import::ImportError,
    users::{caller::Caller, rights::Right, table::Users},
    watch::{
        Dispatcher, EventFilter, EventPosition, EventQuery, EventSource, GapProof, ProofOutcome, WatchId, WatchRead,
    },
};
