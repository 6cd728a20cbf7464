//! The formats on a connection: a handshake, and then frames with Raft messages or with requests and responses.

pub mod frame;
pub mod handshake;
pub(crate) mod message;
pub mod protocol;
pub(crate) mod status;
