//! A replica's share in the founding of a cluster: it takes the calls of `init`, and starts the first election without
//! waiting for a timeout. `node/extensions/founding.rs` has the protocol, and the node has all the state.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::effects::Effects;
use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::event::Event;
use crate::types::founding::InitRefusal;
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

/// Begins to found a cluster of `members`, or else of the listed servers, unless a server prevents it.
pub(super) fn init(
    node: &Node<impl Storage>,
    members: Option<&Configuration>,
    effects: &mut Effects,
) -> Result<(), InitRefusal> {
    // A retry must not report an existing cluster before the first election has ended.
    let is_founded = node.log().last().index == LogIndex(1) && node.lineage().is_known();
    if is_founded && node.leader().is_none() {
        return Ok(());
    }
    let result = node.proposal_for_init(members);
    effects.tell_node(Event::Init(members.cloned().map(Box::new)));
    result.map(drop)
}

/// Whether an entry is committed. A leader also waits until every follower has entries, so that the caller of `init`
/// finds a cluster in full health.
pub(super) fn is_running_cluster(node: &Node<impl Storage>) -> bool {
    let mut followers = node.as_leader().into_iter().flat_map(|leader| leader.followers());
    node.commit_index() > LogIndex(0) && followers.all(|(_, progress)| progress.match_index() > LogIndex(0))
}

/// Lets one of the running founders start the first election. The lineage id picks it, so that the groups of a host
/// get different leaders.
pub(super) fn on_founded(node: &Node<impl Storage>, effects: &mut Effects) {
    let id = node.id();
    let voters = node.configuration().voters().iter().copied();
    let running: Vec<NodeId> = voters.filter(|voter| *voter == id || node.has_greeted(*voter)).collect();
    let position = node.lineage().0.checked_rem(running.len() as u64).unwrap_or_default();
    if running.get(position as usize) == Some(&id) && node.leader().is_none() {
        effects.tell_node(Event::Campaign);
    }
}
