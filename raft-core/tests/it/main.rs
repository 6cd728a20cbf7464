//! Tests of the protocol with nodes and replicas in memory.
#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test fails by panicking"
)]

mod addresses;
mod cluster;
mod cluster_requests;
mod compaction;
mod controlled_storage;
mod databases;
mod determinism;
mod faulty_database;
mod faulty_storage;
mod fencing;
mod forwarding;
mod growth;
mod histories;
mod hostile;
mod limits;
mod lost_disks;
mod lost_entries;
mod machine_tasks;
mod messages;
mod new_voters;
mod paper;
mod random;
mod random_lost_disks;
mod readiness;
mod reads;
mod recovery;
mod regressions;
mod replica;
mod safety;
mod script;
mod servers;
mod slow_links;
mod snapshot_creation;
mod snapshots;
mod snapshots_under_load;
mod state_digests;
mod storage_hooks;
mod suite_catches;
mod suite_passes;
mod sum;
mod timers;
mod transfer;
mod unreadable;
mod versions;
mod work;
