//! Applies committed entries to the state machine, and checks that the result is the same on all servers.
//!
//! Begin with `machine_task.rs`, and continue with `applier.rs`.
//!
//! | file | content |
//! |---|---|
//! | `machine_task.rs` | hands the work of the state machine to another thread, and takes back the results |
//! | `applier.rs` | calls the state machine for one entry or snapshot |
//! | `decoding.rs` | checks that this program can decode an entry |
//! | `database.rs` | loads the state at the start, from a snapshot or a database |
//! | `import.rs` | makes existing data the state of a new log |
//! | `comparison.rs` | decides when the servers compare the digests of their states |
//! | `digests.rs` | checks this server's state against the results in the log |
//! | `panics.rs` | lets an operator skip a step in which the state machine panics |
//! | `skips.rs` | the leader's check of such a decision |
//! | `stall.rs` | gives up the leadership while the state machine hangs |
//! | `dry_run.rs` | tries the migrations before a version is activated |
//! | `backup.rs` | captures a fresh state for a backup |
//! | `replay.rs` | applies a log without a server |

pub(crate) mod applier;
pub(crate) mod backup;
pub(crate) mod comparison;
pub(crate) mod database;
pub(crate) mod decoding;
pub(crate) mod digests;
pub(crate) mod dry_run;
pub(crate) mod import;
pub(crate) mod machine_task;
pub(crate) mod panics;
pub(crate) mod replay;
pub(crate) mod skips;
pub(crate) mod stall;
