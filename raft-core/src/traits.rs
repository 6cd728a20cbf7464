//! The three parts that a user provides: a storage, a transport and a state machine.
//!
//! The library does no I/O of its own. It reaches the disk through `Storage`, the network through `Transport`, and the
//! application through `StateMachine`. The documentation of each trait has the contract on which Raft's safety depends.
//! `snapshot_stream.rs` has the types with which a state machine writes and reads its snapshots.

pub(crate) mod snapshot_stream;
pub(crate) mod state_machine;
pub(crate) mod storage;
pub(crate) mod transport;
