//! The formats on a connection, which servers and clients share.
//!
//! A connection is a stream of frames (`frame.rs`), and begins with a handshake (`handshake.rs`). After that, servers
//! exchange Raft messages (`message.rs`), and a client exchanges requests and responses with a server (`protocol.rs`,
//! `status.rs`). `protocol_28.rs` supports the previous release.

pub mod frame;
pub mod handshake;
pub(crate) mod message;
pub mod protocol;
pub(crate) mod protocol_28;
pub(crate) mod status;
