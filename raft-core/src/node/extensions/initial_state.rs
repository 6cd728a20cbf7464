//! Servers compare their [initial states](crate::Config::initial_state_hash), because only one of them reaches the log
//! (fault N10).
//!
//! Each greeting has the hash of the sender's state, and empty servers only found a cluster if their hashes are equal.
//! The state enters the log one election later, and a founder may have restarted with another state by then. So a
//! server only writes its state once a majority of the voters have reported the same one.

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::founding::InitRefusal;

impl<S: Storage> Node<S> {
    /// Returns the refusal to found a cluster with a server that was given a different initial state.
    ///
    /// It lasts until that server reports the same state. Otherwise the others would stand in for the server as soon as
    /// the operator stops it, and their state would win after all.
    #[must_use]
    #[doc(hidden)]
    pub fn initial_state_conflict(&self) -> Option<InitRefusal> {
        if !self.is_empty() {
            return None;
        }
        let mut conflict = None;
        for id in self.other_founders() {
            match self.peers.report(id, self.now, u64::MAX) {
                // The cluster exists already, so the initial states don't matter.
                Some(Err(InitRefusal::NotEmpty(_))) => return None,
                Some(Err(refusal @ InitRefusal::OtherInitialState(_))) => conflict = conflict.or(Some(*refusal)),
                _ => {}
            }
        }
        conflict
    }

    /// Whether this server may write its initial state to a log that has none.
    pub(crate) fn may_write_initial_state(&self) -> bool {
        // Servers without incarnations don't exchange their hashes.
        let is_uncompared = !self.identity.incarnation.is_known();
        let agrees = |id| id == self.config.id || self.peers.had_same_initial_state(id);
        is_uncompared || self.configurations.current().is_quorum(agrees)
    }

    /// Whether this peer was given a different initial state, according to its last greeting.
    pub(crate) fn has_other_initial_state(&self, peer: NodeId) -> bool {
        self.peers.has_other_initial_state(peer)
    }
}
