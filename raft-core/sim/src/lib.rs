//! A deterministic simulator for Raft servers. A single seed determines how the network, disks, clocks and clients
//! behave, and which faults occur.
//!
//! The simulator runs complete servers, each made up of a [`Replica`](raft_core::Replica) and your
//! [`StateMachine`](raft_core::StateMachine) and [`Storage`](raft_core::Storage), but it doesn't use sockets, threads
//! or real clocks. Because a run depends only on its [`RunPlan`](plan::RunPlan), you can reproduce a failure, shrink it
//! and inspect it.
//!
//! The `raft-kv-sim` package uses this simulator to test the key-value store in `raft-kv`.
//!
//! Some comments refer to known faults in consensus systems by an id such as "fault E11". You can look these ids up in
//! `raft-core/tests/faults.md` in the repository.
//!
//! # Example
//!
//! To simulate an [`Application`](raft_typed::Application), pass it to [`Simulation::typed`] as it is, along with a
//! function that generates random commands. [`Simulation::database`] does the same for on-disk state, and
//! [`Simulation::old_release`] adds a rolling upgrade. For any other kind of state machine, implement its clients as a
//! [`Workload`](workload::Workload). Here is `examples/simulated_counter.rs`:
//!
//! ```no_run
#![doc = include_str!("../examples/simulated_counter.rs")]
//! ```
//!
//! A typical test runs a few hundred seeds and asserts that [`Report::failure`] is `None` for each one. When you're
//! testing a new state machine, start with [`faults(false)`](Simulation::faults).
//!
//! # Faults
//!
//! Each seed picks a random cluster and the kinds of faults that it will suffer, a technique known as swarm testing.
//!
//! | part | what is simulated |
//! |---|---|
//! | cluster | 1 to 7 initial voters, servers that join later, and learners (non-voting members). Most limits are tried with both small and large values. |
//! | groups | Up to 4 Raft groups on the same hosts, sharing links, disks, crashes, budgets and permits. Groups can be moved, deleted and given preferred leaders. |
//! | links | Latency, limited capacity and congestion. Messages that are lost, duplicated, reordered or delayed by seconds. Partitions, and links that are cut in one or both directions. |
//! | processes | Crashes and quick restarts, including before and after a disk write. Pauses (SIGSTOP). |
//! | clocks | Drift, jumps, incorrect wall clocks, and a different initial value every time a server starts. |
//! | releases | Upgrades, rollbacks and version activations at any time. Servers that join while running an old release. |
//! | databases | Commits that are undone by a power failure, I/O errors, and a database that survives a reset. |
//! | memory | Bit flips in a server's state, if the servers compare their states. |
//! | disks | Slow, stalled and failed writes, failed reads and full disks. Partial writes after a crash, bit rot, bad sectors and lost files. |
//! | operator | Membership changes, leadership transfers, snapshots, and replacing lost or damaged disks. |
//! | disasters | Wiping a majority of the servers, forced recoveries and restores, while old servers come back and clients keep running. |
//!
//! At the end of a run, all faults stop, except for those that affect a minority of the servers. The cluster must then
//! elect a leader and reply to every request, and all the logs must become identical.
//!
//! The simulator doesn't cover sockets and handshakes (`raft-net-tcp` has its own tests for those), threads, malicious
//! servers or running out of memory. It also doesn't combine leader leases with incorrect clocks or pauses.
//!
//! # Checks
//!
//! Every time a server processes an input, the [`oracle`] checks the invariants. While a leader holds a lease, no other
//! server may be the leader or be able to win an election. The replies that clients receive must also be linearizable
//! (`linearizability.rs`).
//!
//! # Storages
//!
//! By default, the servers use an in-memory [`SimStorage`]. Call [`Simulation::storage`] to replace it with a storage
//! that writes to a [`SimulatedDisk`].
//!
//! # When a run fails
//!
//! You can track down the cause of a failure in three steps:
//!
//! 1. Call [`minimize`] to remove every part of the plan that isn't needed to trigger the failure.
//! 2. Call [`Simulation::run_plan`] to repeat the run and record its events.
//! 3. Print the events with [`trace::timeline`], or visualize them with [`trace::html`].
//!
//! A plan is plain data, so you can save it as JSON, edit it or write your own with
//! [`RunPlan::calm`](plan::RunPlan::calm).
//!
//! For example, `examples/broken.rs` contains a counter that leaves a field out of its snapshot. Here is the timeline
//! of its shortest failing run:
//!
//! ```text
#![doc = include_str!("../examples/broken.txt")]
//! ```
//!
//! The last line shows the error. Since no faults were injected in this run, the bug must be in the application.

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
