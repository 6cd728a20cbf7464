//! Small state machines of the protocol. They know nothing of `Node`, so each can be read and tested on its own.

pub(crate) mod chunk_window;
pub(crate) mod configurations;
pub(crate) mod disk_identity;
pub(crate) mod disk_latency;
pub(crate) mod fastest_quorum;
pub(crate) mod forwarded_reads;
pub(crate) mod known_peers;
pub(crate) mod log;
pub(crate) mod progress;
pub(crate) mod read_rounds;
pub(crate) mod role;
pub(crate) mod snapshot_transfer;
pub(crate) mod state_digests;
pub(crate) mod write_gate;
