//! Access to the nodes of a [`Cluster`] and to their logs, for assertions.

use raft_core::error::StorageError;
use raft_core::status::{RoleName, Status};
use raft_core::{Entry, LogIndex, Node, Storage};

use super::{Cluster, position};

impl<S: Storage, O> Cluster<S, O> {
    /// A node.
    #[must_use]
    pub fn node(&self, id: u64) -> &Node<S> {
        &self.nodes[position(id)]
    }

    /// A node. A step through this reference performs no actions.
    pub fn node_mut(&mut self, id: u64) -> &mut Node<S> {
        &mut self.nodes[position(id)]
    }

    /// The ids.
    pub fn ids(&self) -> impl Iterator<Item = u64> + use<S, O> {
        (1..).take(self.nodes.len())
    }

    /// The status of each node.
    #[must_use]
    pub fn statuses(&self) -> Vec<Status> {
        self.nodes.iter().map(Node::status).collect()
    }

    /// The leaders of all terms.
    #[must_use]
    pub fn leaders(&self) -> Vec<u64> {
        self.ids().filter(|id| self.node(*id).role() == RoleName::Leader).collect()
    }

    /// The term of a node.
    #[must_use]
    pub fn term(&self, id: u64) -> u64 {
        self.node(id).current_term().0
    }

    /// The commit index of a node.
    #[must_use]
    pub fn commit(&self, id: u64) -> u64 {
        self.node(id).commit_index().0
    }

    /// The terms in a node's log.
    #[must_use]
    pub fn log(&self, id: u64) -> Vec<u64> {
        all_entries(self.node(id)).iter().map(|entry| entry.term.0).collect()
    }
}

/// All entries in a node's log.
#[must_use]
pub fn all_entries<S: Storage>(node: &Node<S>) -> Vec<Entry> {
    let status = node.status();
    entries_between(node, status.first_index, status.last_index).unwrap()
}

/// The entries `first..=last` of a node.
///
/// # Errors
/// The storage cannot read them.
pub fn entries_between<S: Storage>(
    node: &Node<S>,
    first: LogIndex,
    last: LogIndex,
) -> Result<Vec<Entry>, StorageError> {
    let mut all: Vec<Entry> = Vec::new();
    let mut next = first;
    while next <= last {
        all.extend(node.entries(next, last)?.iter().cloned());
        next = all.last().unwrap().index.next();
    }
    Ok(all)
}
