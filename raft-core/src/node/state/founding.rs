//! The state of an empty server that is founding a cluster (`node/extensions/founding.rs`). Only its promise
//! is stored, so a restart clears the rest.

use alloc::vec::Vec;

use crate::types::founding::{EmptyServer, InitRefusal, Proposal};
use crate::types::quorum::Configuration;
use crate::types::{LineageId, NodeId};

/// This server's part in the founding of a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Founding {
    /// The id of the proposal that this disk has promised. It may not be durable yet.
    pub(crate) promise: Option<LineageId>,
    /// The most advanced proposal that names this disk.
    pub(crate) proposal: Option<Proposal>,
    /// The members that a caller of `init` is waiting for, and the tick of its last call.
    pub(crate) requested: Option<(Configuration, u64)>,
    /// The obstacles that were reported to the operator, and still exist.
    pub(crate) reported: Vec<InitRefusal>,
    /// The reports of the empty founders at the last tick, including this server's.
    pub(crate) reports: Vec<EmptyServer>,
    /// The last tick at which those reports changed, or showed that a known proposal could still finish.
    pub(crate) active_at: u64,
}

impl Founding {
    /// Keeps a proposal unless the one that this server holds has more promises. Returns whether it has more itself.
    pub(crate) fn hold(&mut self, proposal: Proposal) -> bool {
        let held = self.proposal.as_ref().map(Proposal::promised);
        let promised = Some(proposal.promised());
        if promised >= held {
            self.proposal = Some(proposal);
        }
        promised > held
    }

    /// Records the current reports of the empty founders.
    pub(crate) fn record_reports(&mut self, reports: Vec<EmptyServer>, now: u64) {
        if reports != self.reports {
            self.reports = reports;
            self.active_at = now;
        }
    }

    /// Records that some server holds this proposal, which need not name this disk.
    pub(crate) fn record_proposal(&mut self, proposal: &Proposal, now: u64) {
        if proposal.can_finish_with(&self.reports) {
            self.active_at = now;
        }
    }

    /// Returns the number of ticks for which `servers` have had these reports, with no proposal that could finish.
    pub(crate) fn idle_ticks(&self, servers: &[EmptyServer], now: u64) -> u64 {
        if servers.iter().all(|server| self.reports.contains(server)) { now - self.active_at } else { 0 }
    }

    /// Returns the members of the proposal, and those that `init` has asked for.
    pub(crate) fn lists(&self) -> impl Iterator<Item = &Configuration> {
        let proposed = self.proposal.iter().map(|proposal| &proposal.members);
        proposed.chain(self.requested.iter().map(|(members, _)| members))
    }

    /// Returns the address that one of these lists has for a server.
    pub(crate) fn address(&self, id: NodeId) -> Option<&str> {
        self.lists().find_map(|members| members.address(id))
    }
}
