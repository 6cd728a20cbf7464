//! A replica's part in the founding of a cluster: it takes the calls of `init`, and starts the first election without
//! waiting for a timeout. `node/extensions/founding.rs` has the protocol.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::event::Event;
use crate::types::founding::{InitRefusal, Proposal};
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins to found a cluster of `members`, or else of the listed servers, unless a server prevents it.
    pub(super) fn init(&mut self, members: Option<&Configuration>) -> Result<(), InitRefusal> {
        // A retry must not report an existing cluster before the first election has ended.
        let is_founded = self.node.log().last().index == LogIndex(1) && self.node.lineage().is_known();
        if is_founded && self.node.leader().is_none() {
            return Ok(());
        }
        let result = self.node.proposal_for_init(members);
        self.handle(Event::Init(members.cloned().map(Box::new)));
        result.map(drop)
    }

    /// Whether an entry is committed. A leader also waits until every follower has entries, so that the caller of `init`
    /// finds a cluster in full health.
    pub(super) fn is_running_cluster(&self) -> bool {
        let mut followers = self.node.as_leader().into_iter().flat_map(|leader| leader.followers());
        self.node.commit_index() > LogIndex(0) && followers.all(|(_, progress)| progress.match_index() > LogIndex(0))
    }

    /// Reports the promises that the caller has made for absent servers: see [`Event::StandIn`].
    #[doc(hidden)]
    pub fn stand_in(&mut self, proposal: Proposal) {
        self.handle(Event::StandIn(Box::new(proposal)));
    }

    /// Lets one of the running founders start the first election. The lineage id picks it, so that the groups of a host
    /// get different leaders.
    pub(super) fn on_founded(&mut self) {
        let id = self.node.id();
        let voters = self.node.configuration().voters().iter().copied();
        let running: Vec<NodeId> = voters.filter(|voter| *voter == id || self.node.has_greeted(*voter)).collect();
        let position = self.node.lineage().0.checked_rem(running.len() as u64).unwrap_or_default();
        if running.get(position as usize) == Some(&id) && self.node.leader().is_none() {
            self.effects.tell_node(Event::Campaign);
        }
    }
}
