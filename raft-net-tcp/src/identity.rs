//! The identities that a certificate can prove.
//!
//! A certificate names its owner in a DNS name: `server-3`, `operator` or `client-7`. `tls.rs` lists what each of them
//! may do, and `wire/handshake.rs` enforces that.

use std::fmt;

use raft_core::NodeId;

/// The owner of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateOwner {
    /// A server of the cluster.
    Server(NodeId),
    /// An operator, who may do everything that clients can do, and may change the members.
    Operator,
    /// The client with this id.
    Client(u64),
}

impl CertificateOwner {
    /// Parses a DNS name such as `server-3`. Returns `None` for any other name, such as that of a host.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        match name.split_once('-') {
            None if name == "operator" => Some(Self::Operator),
            Some(("server", id)) => id.parse().ok().map(NodeId).map(Self::Server),
            Some(("client", id)) => id.parse().ok().map(Self::Client),
            _ => None,
        }
    }
}

impl fmt::Display for CertificateOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(id) => write!(f, "server {id}"),
            Self::Operator => f.write_str("an operator"),
            Self::Client(id) => write!(f, "client {id}"),
        }
    }
}
