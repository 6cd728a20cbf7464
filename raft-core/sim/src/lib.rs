//! A deterministic simulator for Raft servers. One seed determines the network, disks, clocks, clients and all faults.
//!
//! The simulator runs whole servers: [`Replica`](raft_core::Replica) with your
//! [`StateMachine`](raft_core::StateMachine) and [`Storage`](raft_core::Storage), without sockets, threads and real
//! clocks. A run is a function of its [`RunPlan`](plan::RunPlan), so a failure can be repeated, shrunk and inspected.
//!
//! The package `raft-kv-sim` simulates the key-value store of `raft-kv` in this way.
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `docs/FAULTS.md` in the repository
//! explains each id.
//!
//! # Example
//!
//! [`Simulation::typed`] takes an [`Application`](raft_typed::Application) as it is, and a function that draws its
//! commands. [`Simulation::database`] does the same for a state on disk, and [`Simulation::old_release`] adds a rolling upgrade.
//! For any other state machine, implement its clients as a [`Workload`](workload::Workload). This is `examples/simulated_counter.rs`:
//!
//! ```no_run
#![doc = include_str!("../examples/simulated_counter.rs")]
//! ```
//!
//! A test runs a few hundred seeds and asserts that [`Report::failure`] is `None`. For a new state machine, begin with
//! [`faults(false)`](Simulation::faults).
//!
//! # Faults
//!
//! Each seed draws a cluster and the kinds of faults that happen to it (swarm testing).
//!
//! | part | simulated |
//! |---|---|
//! | cluster | 1 to 7 initial voters, servers that join later, learners; small and large limits of every kind |
//! | groups | up to 4 on the same hosts, which share links, disks, crashes, budgets and permits; moves, deletes and preferred leaders |
//! | links | latency, loss, duplication, reordering, limited capacity, messages that are seconds late; one-way and two-way cuts, partitions, congestion |
//! | processes | crashes and quick restarts, also before and after a disk write; pauses (SIGSTOP) |
//! | clocks | drift, jumps; wrong wall clocks; another starting value after each start |
//! | releases | upgrades, rollbacks, activations at any time; old servers that join |
//! | databases | commits that a power failure undoes; I/O errors; a database that outlives a reset |
//! | memory | flipped bits in a state, if servers compare their states |
//! | disks | slow, stalled and failing writes, failing reads, a full disk; partial writes after a crash; bit rot and bad sectors; lost files |
//! | operator | membership changes, leadership transfers, snapshots, replacement of lost and damaged disks |
//! | disasters | wiped majorities, forced recoveries and restores, with old servers that return and clients that keep running |
//!
//! In the end all faults except those of a minority stop. A leader must then be elected, every request must get a reply, and
//! all logs must become equal.
//!
//! Not simulated: sockets and handshakes (`raft-net-tcp` has its own tests), threads, malicious servers,
//! exhausted memory, and leader leases together with wrong clocks or pauses.
//!
//! # Checks
//!
//! The [`oracle`] checks the invariants after every input of every server. During a leader lease, no other server
//! may lead or be electable. The replies to clients must be linearizable (`linearizability.rs`).
//!
//! # Storages
//!
//! The default storage is a [`SimStorage`] in memory. [`Simulation::storage`] replaces it by one that writes to a
//! [`SimulatedDisk`].
//!
//! # When a run fails
//!
//! 1. [`minimize`] removes all parts of the plan that are not needed for the failure.
//! 2. [`Simulation::run_plan`] repeats the run and records its events.
//! 3. [`trace::timeline`] prints the events, and [`trace::html`] draws them.
//!
//! A plan is plain data: save it as JSON, edit it, or write one with [`RunPlan::calm`](plan::RunPlan::calm).
//!
//! `examples/broken.rs` has a counter whose snapshot omits a field. This is the timeline of its shortest failure:
//!
//! ```text
#![doc = include_str!("../examples/broken.txt")]
//! ```
//!
//! The last line shows the error. The run has no fault, so the application is wrong.

#[doc(hidden)]
pub mod internals;
mod linearizability;
mod minimize;
mod network;
pub mod oracle;
pub mod plan;
mod queue;
mod report;
mod simulation;
mod storage;
mod time;
pub mod trace;
pub mod workload;
mod world;

pub use minimize::{MinimizeProgress, minimize};
pub use report::{Failure, Report};
pub use simulation::{Simulation, StorageConfig};
pub use storage::{SimStorage, SimulatedDisk};
pub use time::{Rng, Time};
