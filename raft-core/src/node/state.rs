//! The parts of a node's state, such as its log and the progress of each follower.
//!
//! Each is a small state machine that does not depend on `Node`, so it can be read and tested on its own. The handlers
//! in `node/` connect them.

pub(crate) mod chunk_window;
pub(crate) mod configurations;
pub(crate) mod disk_identity;
pub(crate) mod disk_latency;
pub(crate) mod fastest_quorum;
pub(crate) mod forwarded_reads;
pub(crate) mod founding;
pub(crate) mod known_peers;
pub(crate) mod log;
pub(crate) mod progress;
pub(crate) mod read_rounds;
pub(crate) mod role;
pub(crate) mod snapshot_transfer;
pub(crate) mod state_digests;
pub(crate) mod write_gate;
