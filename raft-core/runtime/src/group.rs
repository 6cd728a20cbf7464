//! Runs one group (one instance of Raft) on the event loop of its host. Begin with `supervisor.rs`.
//!
//! * `supervisor.rs` opens the storage, starts a replica on it, and starts another one after a repair.
//! * `run.rs` drives one such replica: it passes requests, messages and ticks in, and replies out.
//! * `application.rs` creates its state machine, and hides the type of the application from the other files.
//! * `workers.rs` runs the slow work of a replica on other threads.
//! * `recovery.rs` repairs or resets the storage between two replicas.
//! * `new_lineage.rs` runs in place of the supervisor during a restore or a forced recovery.

pub(crate) mod application;
pub(crate) mod new_lineage;
mod recovery;
mod run;
pub(crate) mod supervisor;
mod workers;
