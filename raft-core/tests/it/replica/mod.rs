//! Tests of whole servers: `Replica` and `Recovery`.

mod cluster_requests;
mod compaction;
mod comparisons;
mod cost;
mod databases;
mod fencing;
mod forwarding;
mod growth;
mod hosts;
mod init;
mod machine_tasks;
mod panics;
mod pipelining;
mod portions;
mod preferred_leader;
mod readiness;
mod recovery;
mod requests;
mod snapshot_creation;
mod snapshots_under_load;
mod state_digests;
mod step_observer;
mod timers;
mod unreadable;
mod versions;
mod work;
