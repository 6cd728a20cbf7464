//! Simulated network failures, for demonstrations and tests.
//!
//! A cut link silently drops Raft messages, requests and responses in both directions. The TCP connection stays open
//! and pings continue, as in a network that loses packets.

use std::collections::BTreeSet;
use std::fmt;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

/// The links of this server that are cut on purpose.
#[derive(Debug, Default)]
pub(super) struct LinkFaults {
    cut: BTreeSet<Link>,
}

/// A link of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Link {
    /// The link to this server.
    Server(NodeId),
    /// The link to the client with this id.
    Client(u64),
}

/// Why a link cannot be cut or restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The link is already cut.
    #[error("the link to {0} is already broken")]
    AlreadyBroken(Link),
    /// The link is not cut.
    #[error("the link to {0} is not broken")]
    NotBroken(Link),
}

impl LinkFaults {
    pub(super) fn cut(&mut self, link: Link) -> Result<(), LinkError> {
        if self.cut.insert(link) { Ok(()) } else { Err(LinkError::AlreadyBroken(link)) }
    }

    pub(super) fn restore(&mut self, link: Link) -> Result<(), LinkError> {
        if self.cut.remove(&link) { Ok(()) } else { Err(LinkError::NotBroken(link)) }
    }

    pub(super) fn is_cut(&self, link: Link) -> bool {
        self.cut.contains(&link)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Link> {
        self.cut.iter().copied()
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(id) => write!(f, "server {id}"),
            Self::Client(id) => write!(f, "client {id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_cut_once_and_restored_once() {
        let (mut faults, link) = (LinkFaults::default(), Link::Server(NodeId(2)));
        assert_eq!(faults.restore(link), Err(LinkError::NotBroken(link)));
        assert_eq!(faults.cut(link), Ok(()));
        assert!(faults.is_cut(link));
        assert!(!faults.is_cut(Link::Client(2)));
        assert_eq!(faults.cut(link), Err(LinkError::AlreadyBroken(link)));
        assert_eq!(faults.iter().collect::<Vec<_>>(), [link]);
        assert_eq!(faults.restore(link), Ok(()));
        assert!(!faults.is_cut(link));
        assert_eq!(LinkError::NotBroken(link).to_string(), "the link to server 2 is not broken");
    }
}
