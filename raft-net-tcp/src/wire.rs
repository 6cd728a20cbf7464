//! The formats on a connection, which servers and clients share.
//!
//! A connection is a stream of frames (`frame.rs`), and begins with a handshake (`handshake.rs`). After that, servers
//! exchange Raft messages (`message.rs`), and a client exchanges requests and responses with a server (`protocol.rs`,
//! `status.rs`, `host.rs`).

pub mod frame;
pub mod handshake;
pub(crate) mod host;
pub(crate) mod message;
pub mod protocol;
pub(crate) mod status;
