//! Conformance test suites for implementations of [`Storage`](raft_core::Storage), [`Transport`](raft_core::Transport)
//! and [`Database`](raft_typed::Database).
//!
//! To test a storage implementation, add this crate to your `[dev-dependencies]` and pass the suite a function that
//! creates an empty storage:
//!
//! ```
//! raft_suite::storage(raft_core::MemStorage::new);
//! ```
//!
//! To also test how your storage handles crashes, slow disks and failing disks, implement [`StorageHarness`]. Each
//! method that you implement enables more checks. The other two suites have their own harnesses: [`TransportHarness`]
//! connects several transports to each other, and [`DatabaseHarness`] opens a database.
//!
//! A suite reports the first [rule](Clause) that your implementation breaks as a [`Violation`]. All the tests are
//! deterministic as long as your implementation is.

use std::fmt::Display;

mod buffered;
mod cluster;
mod crash;
mod database;
mod file_trace;
#[doc(hidden)]
pub mod internals;
mod model;
mod run;
mod snapshot;
mod storage;
mod transport;

pub use database::{DatabaseHarness, check_database};
pub use storage::{StorageHarness, check_storage};
pub use transport::{TransportEndpoint, TransportHarness, check_transport};

/// Checks a storage against the contract of [`Storage`](raft_core::Storage).
///
/// # Panics
/// If the storage breaks a rule. [`check_storage`] returns the [`Violation`] instead.
pub fn storage(harness: impl StorageHarness) {
    assert_conforms(check_storage(harness));
}

/// Checks a transport against the contract of [`Transport`](raft_core::Transport).
///
/// # Panics
/// If the transport breaks a rule. [`check_transport`] returns the [`Violation`] instead.
pub fn transport(harness: impl TransportHarness) {
    assert_conforms(check_transport(harness));
}

/// Checks a database against the contract of [`Database`](raft_typed::Database).
///
/// # Panics
/// If the database breaks a rule. [`check_database`] returns the [`Violation`] instead.
pub fn database(harness: impl DatabaseHarness) {
    assert_conforms(check_database(harness));
}

#[allow(clippy::panic, reason = "tests fail by panicking, and only tests call this")]
fn assert_conforms(result: Result<(), Violation>) {
    if let Err(violation) = result {
        panic!("{violation}");
    }
}

/// A rule of the contract of [`Storage`](raft_core::Storage), [`Transport`](raft_core::Transport) or [`Database`](raft_typed::Database).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Clause {
    /// A new storage is empty.
    New,
    /// Each storage has an [incarnation](raft_core::Storage::incarnation) of its own, and keeps it.
    Incarnation,
    /// Storage contract 1: writes are ordered.
    Order,
    /// Storage contract 2: reported writes are durable.
    Reports,
    /// Storage contract 3: a crash keeps a prefix of the writes.
    Crash,
    /// Storage contract 3: everything in a reopened storage is durable.
    Reopen,
    /// Storage contract 4: reads never invent data.
    Reads,
    /// Storage contract 6: snapshots arrive in chunks.
    Snapshots,
    /// Storage contract 6: snapshots are installed atomically.
    Install,
    /// [`Storage::entries`](raft_core::Storage::entries) observes `max_bytes`.
    Limits,
    /// [`Storage::link`](raft_core::Storage::link) and [`Storage::digest`](raft_core::Storage::digest) form one hash chain.
    Digests,
    /// Storage contract 5: failures are final.
    Failure,
    /// Transport contract 1: `send` returns immediately.
    NonBlocking,
    /// Transport contract 2: messages are never modified.
    Unaltered,
    /// Transport contract 2: messages reach only their receiver.
    Addressed,
    /// Transport contract 3: `from` is the authenticated peer.
    Identified,
    /// Messages arrive if they are sent repeatedly.
    Delivery,
    /// Each batch of the harness changes the content of a database.
    Workload,
    /// Database contracts 1 and 4: replies and content depend only on the commands.
    Deterministic,
    /// Database contract 2: data and position are one transaction.
    Transaction,
    /// A database returns the metadata rows that it was given.
    Metadata,
    /// Flushed transactions are durable.
    Flush,
    /// A snapshot is a frozen view.
    Frozen,
    /// A restore replaces the data.
    Replace,
    /// A restore is atomic.
    AtomicRestore,
    /// A cleared database equals a new one.
    Clear,
    /// The checksum depends on the data, and on nothing else.
    Checksum,
    /// A reader has the committed data.
    Reader,
    /// A database tells existing data from the content of a new one.
    ExistingData,
    /// A transport carries the [largest message](raft_core::replica::Limits::max_message_bytes).
    MessageSize,
    /// Transport contract 4: a message goes to the process at the receiver's address.
    Located,
    /// A message still arrives if its receiver is then [removed](raft_core::Transport::set_peers).
    Removal,
    /// A transport [confirms](raft_core::Transport::confirm_address) the disk at an address, and no other one.
    Confirmation,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "violation of {rule}\n  checked:  {check}\n  expected: {expected}\n  found:    {found}\n  steps:    {steps}",
    rule = .clause.rule()
)]
#[non_exhaustive]
pub struct Violation {
    /// The broken rule.
    pub clause: Clause,
    /// The call or property.
    pub check: String,
    /// The result that the contract requires.
    pub expected: String,
    /// The actual result.
    pub found: String,
    /// The test with its seed, and its last steps. `7@2:20B:1a2b3c` is the entry with index 7, term 2, and 20 bytes
    /// that begin with `1a2b3c`.
    pub steps: String,
}

const NEXT_STEP: &str = "\n            ";

impl Violation {
    fn new(clause: Clause, check: impl Display, expected: impl Display, found: impl Display) -> Self {
        let check = check.to_string();
        let expected = expected.to_string();
        let found = found.to_string();
        Self { clause, check, expected, found, steps: String::new() }
    }

    fn after(self, steps: String) -> Self {
        if self.steps.is_empty() { Self { steps, ..self } } else { self }
    }

    fn in_test(self, test: impl Display) -> Self {
        let steps = if self.steps.is_empty() { test.to_string() } else { format!("{test}{NEXT_STEP}{}", self.steps) };
        Self { steps, ..self }
    }
}

impl Clause {
    /// The rule in words.
    #[must_use]
    pub const fn rule(self) -> &'static str {
        match self {
            Self::New => "the storage contract: a new storage has term 0, no vote, no entries and the genesis snapshot",
            Self::Incarnation => "`Storage::incarnation`: each new storage has another one, which survives a crash",
            Self::Order => "storage contract 1: a write that does not continue the state is refused as OutOfOrder",
            Self::Reports => "storage contract 2: a write that `persisted` reports survives a crash",
            Self::Crash => "storage contract 3: a crash leaves the effects of a prefix of the writes",
            Self::Reopen => "storage contract 3: a reopened storage contains only durable data and begins at write 1",
            Self::Reads => "storage contract 4: a read returns what was written or an error, never a default value",
            Self::Snapshots => "storage contract 6: a snapshot consists of exactly the chunks that were written",
            Self::Install => "storage contract 6: a snapshot is installed atomically and removes the specified entries",
            Self::Limits => "`Storage::entries`: the result ends with the entry that reaches `max_bytes`",
            Self::Digests => "`Storage::link`: digests form one hash chain, or are always None",
            Self::Failure => "storage contract 5: after a failed write or sync, everything returns Poisoned",
            Self::NonBlocking => "transport contract 1: `send` returns immediately",
            Self::Unaltered => "transport contract 2: messages are never modified",
            Self::Addressed => "transport contract 2: a message reaches only the server in its `to` field",
            Self::Identified => "transport contract 3: `from` is the authenticated peer",
            Self::Delivery => "the transport contract: a message that is sent repeatedly over a healthy link arrives",
            Self::MessageSize => "the transport contract: a message of `Limits::max_message_bytes` arrives",
            Self::Located => {
                "transport contract 4: a message goes to its receiver's address, and an introduction only there"
            }
            Self::Removal => "`Transport::set_peers`: the messages that were sent to a removed peer still arrive",
            Self::Confirmation => {
                "`Transport::confirm_address`: it confirms the disk that is at the peer's address now, and no other one"
            }
            Self::Workload => {
                "`DatabaseHarness`: each batch of commands succeeds, and leads to a content that was not seen before"
            }
            Self::Deterministic => {
                "database contract 1: replies and content are deterministic, and depend only on the database"
            }
            Self::Transaction => {
                "database contract 2: the data and the metadata rows with its position are in the same transaction"
            }
            Self::Metadata => {
                "`Database::metadata_rows`: each key has the value that was stored last, and a new database has none"
            }
            Self::Flush => "`Database::flush`: a flushed transaction survives a crash and a power failure",
            Self::Frozen => "`Database::snapshot`: the view is frozen at the call, and does not block later changes",
            Self::Replace => "`Database::restore`: the snapshot replaces all data, and is not merged with it",
            Self::AtomicRestore => {
                "`Database::restore`: it is atomic, so a crash or an error keeps all old or all new data and metadata rows"
            }
            Self::Clear => "`Database::clear`: no data, metadata row or migration remains",
            Self::Checksum => "`Database::checksum`: it covers the data with the open transaction, and nothing else",
            Self::ExistingData => "`Database::has_data`: it is true if the database has data that a new one lacks",
            Self::Reader => "`Database::reader`: it has the data of the last `commit` or `restore`",
        }
    }
}

fn ensure(condition: bool, violation: impl FnOnce() -> Violation) -> Result<(), Violation> {
    if condition { Ok(()) } else { Err(violation()) }
}
