//! Simulated network failures, for demonstrations and tests.
//!
//! A cut link silently drops Raft messages, requests and responses in both directions. The TCP connection stays open
//! and pings continue, as in a network that loses packets.
//!
//! The handshake of a client gets no response over a cut link either. The client then reaches the server through a
//! tunnel of another one, as it does behind a firewall. A tunnel needs the links on both sides of that other server.

use std::fmt;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

/// A link of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Link {
    /// The link to this server.
    Server(NodeId),
    /// The link to the client with this id.
    Client(u64),
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(id) => write!(f, "server {id}"),
            Self::Client(id) => write!(f, "client {id}"),
        }
    }
}
