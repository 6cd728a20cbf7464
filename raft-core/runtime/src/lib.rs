//! An async handle for a Raft server, with any storage and any transport.
//!
//! [`Raft`] replicates an [`Application`] in memory, or a [`Database`] on disk. `raft-net-tcp` starts it with a durable log and
//! TCP; [`Raft::builder`] takes your own parts:
//!
//! ```
//! use raft_core::MemStorage;
//! use raft_runtime::{Application, Raft, RaftOptions, StorageContext};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl Application for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let raft = Raft::builder(RaftOptions::new(1, [(1, "here")]))
//!     .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone())))
//!     .transport(|_inbox| Ok(Vec::new())) // A single server sends nothing.
//!     .start(Counter::default())
//!     .await?;
//! assert_eq!(raft.write(5).await?, 5);
//! assert_eq!(raft.read(|counter| counter.0).await?, 5);
//! # Ok(())
//! # }
//! ```
//!
//! [`BlockingStorage`] makes a storage of an embedded database. [`TestCluster`] runs servers in memory, for unit tests.
//!
//! # Threads
//!
//! This crate gives a [`Replica`](raft_core::Replica) threads and a clock. The replica makes all decisions.
//!
//! ```text
//!   callers (any thread) ──> inbox ──> event loop ──> Replica ──> transport, storage
//!   transport ─────────────────┘           │ committed entries
//!                                          v
//!   callers read ──> state machine <── its pool ── frozen state ──> the pool for snapshots
//! ```
//!
//! To follow a write, read `handle/raft.rs`, `inbox.rs` and `group/run.rs`. `group/supervisor.rs` begins a new run after a repair.
//! The callers for remote clients share another thread (`inbox/client_thread.rs`). `policy/` has the rules for batches and fairness.
//!
//! A [`Host`] runs many groups on the same threads (`event_loop.rs`, `threads/pool.rs`). [`Raft::builder`] starts a host with one group.
//!
//! The server logs with `tracing`. With `metrics`, it records the histogram `raft_server_commit_duration_seconds`, and the counters
//! `raft_server_leader_changes_seen_total` and `raft_server_proposals_failed_total`. They are sums over all groups. A [`Host`] adds the gauges
//! `raft_host_open_groups`, `raft_host_led_groups` and `raft_host_unready_groups`.
//! `docs/FAULTS.md` in the repository explains ids such as "fault P4".

mod backup;
mod error;
mod event_loop;
mod group;
mod handle;
mod inbox;
mod options;
mod policy;
mod storage;
mod test_cluster;
mod threads;
mod transport;

pub use backup::{BackupError, BackupSource, configuration_in_backup};
pub use error::{Error, Rejection, ServerError};
pub use handle::builder::Builder;
pub use handle::host::Host;
pub use handle::host::group::Group;
pub use handle::leadership::Leadership;
pub use handle::raft::Raft;
pub use handle::watch::Watch;
pub use inbox::Inbox;
pub use inbox::host::HostInbox;
pub use inbox::host_status::HostStatus;
pub use inbox::server_view::ServerView;
pub use inbox::status::{StatusRef, StatusWatch};
pub use inbox::stop_guard::StopGuard;
pub use options::RaftOptions;
pub use raft_core::GroupId;
pub use raft_core::host::GroupError;
pub use raft_core::machine::LogTime;
pub use raft_typed::{Application, Cause, Database, OnDisk, Queries, Query, Raw, Record, Replicated};
pub use storage::blocking::{BackendChange, BlockingBackend, BlockingStorage};
pub use storage::{HostStorage, OpenStorage, StorageContext, StoredGroups};
pub use test_cluster::TestCluster;
// Only for the block log of `raft-kv`.
#[doc(hidden)]
pub use threads::pool::Pool;
pub use transport::{HostTransport, OneGroup};
