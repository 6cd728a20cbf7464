//! Tests of the handle. They run on virtual time (`start_paused`), unless threads are their subject.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "tests fail by panicking")]

mod backups;
mod blocking;
mod databases;
mod effects;
mod errors;
mod executors;
mod groups;
mod handle;
mod hosts;
mod imports;
mod init;
mod initial_states;
mod latency;
mod lost_disks;
mod migrations;
mod moves;
mod network;
mod positions;
mod random_faults;
mod sessions;
mod sizes;
mod support;
mod syncs;
mod versions;
mod writes;
