//! The three parts that a user provides: a storage, a transport and a state machine.

pub(crate) mod snapshot_stream;
pub(crate) mod state_machine;
pub(crate) mod storage;
pub(crate) mod transport;
