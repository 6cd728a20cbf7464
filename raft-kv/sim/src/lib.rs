//! Simulates the key-value store: [`KvMachine`](raft_kv::KvMachine) on its [`BlockLog`](raft_kv::BlockLog), as in
//! production, in the simulator of [`raft_core_sim`].
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `raft-core/tests/faults.md` in the
//! repository explains each id.
//!
//! ```
//! let report = raft_kv_sim::kv_simulation().run(7);
//! assert_eq!(report.failure, None, "replay it: cargo run --release -p raft-kv-sim -- replay --seed 7");
//! ```
//!
//! This package adds three parts to `raft-core-sim`, whose items it also exports:
//!
//! * [`SimDisk`], a disk for the block log, in memory, with every fault of a real one.
//! * [`KvWorkload`], the clients of the key-value machine, with a [`model`] to check their histories.
//! * The command `raft-sim`, which runs many seeds or replays one. [Some seeds](draw_plan) have clients with watches,
//!   leases and locks, and some run a job queue instead.
//!
//! To test a change of the configuration, replace a part of the simulation:
//!
//! ```
//! use raft_kv::BlockLog;
//! use raft_kv::log::{ClusterId, Genesis, LogOptions};
//! use raft_kv_sim::{SimDisk, StorageConfig, kv_simulation};
//!
//! fn open_with_archive(disk: SimDisk, config: &StorageConfig) -> Result<BlockLog<SimDisk>, String> {
//!     let mut options = LogOptions::default();
//!     options.segment_bytes = config.segment_bytes;
//!     options.archive = true;
//!     BlockLog::open_or_create(disk, Genesis::new(ClusterId([1; 16]), config.configuration.clone()), config.incarnation, options)
//!         .map_err(|error| error.to_string())
//! }
//!
//! let report = kv_simulation().storage(open_with_archive).run(3);
//! assert_eq!(report.failure, None);
//! ```

mod coordination;
mod disk;
mod expiry;
mod flood;
mod jobs;
mod kv_workload;
pub mod model;
mod simulation;

pub use disk::SimDisk;
pub use kv_workload::KvWorkload;
pub use raft_core_sim::*;
pub use simulation::{KvSimulation, draw_plan, kv_simulation, open_block_log, run_plan, with_short_history};
