//! Leadership transfer (dissertation §3.10).
//!
//! A leader that is about to stop, or that was removed, hands over to another voter, the *target*. The cluster then
//! need not wait for an election timeout.
//!
//! The leader refuses new proposals and replicates its log to the target, then tells it to start an election at once
//! (`TimeoutNow`). Voters accept this election although they still receive heartbeats. Without a new leader within an
//! election timeout, the old one continues. It waits a few timeouts longer while large entries reach the target
//! (fault N12).
//!
//! A `TimeoutNow` that arrives late causes an ordinary election, which is always safe (fault E13).

use crate::node::Node;
use crate::node::state::progress::Progress;
use crate::node::state::role::{Role, Transfer};
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::error::Refusal;
use crate::types::message::Body;
use crate::types::notice::{Notice, StepDownReason};

impl<S: Storage> Node<S> {
    /// Starts a transfer to `target`, or reports why that is refused.
    pub(in crate::node) fn on_transfer_leadership(&mut self, target: NodeId) {
        match self.transfer_refusal(target) {
            Some(reason) => self.notify(Notice::TransferRefused { target, reason }),
            None => self.start_transfer(target),
        }
    }

    /// Returns the reason why the leadership cannot be transferred to `target` now, if there is one.
    pub(crate) fn transfer_refusal(&self, target: NodeId) -> Option<Refusal> {
        let Role::Leader(leader) = &self.role else { return Some(Refusal::NotLeader { leader: self.leader() }) };
        if target == self.config.id {
            return Some(Refusal::Unchanged);
        }
        if !self.configurations.current().is_voter(target) || leader.intact_follower(target).is_none() {
            return Some(Refusal::NotVoter { id: target });
        }
        // A repeated request for the same target is no conflict.
        match leader.transfer {
            Some(current) if current.target != target => Some(Refusal::TransferInProgress { target: current.target }),
            _ => None,
        }
    }

    pub(in crate::node) fn transfer_to_best_voter(&mut self) {
        if let Some(target) = self.best_voter() {
            self.start_transfer(target);
        }
    }

    /// Returns the best target for a transfer. It prefers a voter that responds and that remains after a membership
    /// change, then the longest log, then the latest response.
    pub(crate) fn best_voter(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let current = self.configurations.current();
        let timeout = u64::from(self.config.election_timeout_ticks);
        let is_preferred = |id: NodeId, progress: &Progress| {
            current.voters().contains(&id) && self.now.saturating_sub(progress.last_active) < timeout
        };
        let voters =
            leader.followers().iter().filter(|(id, progress)| !progress.has_lost_disk() && current.is_voter(*id));
        let best = voters
            .max_by_key(|(id, progress)| (is_preferred(*id, progress), progress.match_index(), progress.last_active));
        best.map(|(id, _)| *id)
    }

    /// Starts a transfer. One that is already in progress keeps its target and its timer.
    fn start_transfer(&mut self, target: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.transfer.get_or_insert(Transfer { target, elapsed: 0 });
        self.advance_transfer(target);
    }

    /// Sends `TimeoutNow` if this follower is the target, and has the whole log, so that no voter can have a newer one.
    /// The message may be lost, so it is repeated after each response.
    pub(in crate::node) fn advance_transfer(&mut self, follower: NodeId) {
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return };
        let is_target = leader.transfer.is_some_and(|transfer| transfer.target == follower);
        if is_target && leader.follower(follower).is_some_and(|progress| progress.match_index() == last) {
            mark!(TimeoutNowSent);
            leader.timeout_now_sent = true;
            self.send(follower, Body::TimeoutNow);
        }
    }

    /// Aborts a transfer that takes too long, so that the leader accepts proposals again.
    pub(in crate::node) fn tick_transfer(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        transfer.elapsed = transfer.elapsed.saturating_add(1);
        let Transfer { target, elapsed } = *transfer;

        // The election needs disk writes, and the target may first need large entries.
        let timeout = self.disk.timeout(self.config.election_timeout_ticks);
        let is_receiving = leader.follower(target).is_some_and(|progress| progress.is_receiving(timeout, self.now));
        if elapsed < timeout.saturating_mul(if is_receiving { RECEIVING_TIMEOUTS } else { 1 }) {
            return;
        }

        mark!(TransferAborted);
        leader.transfer = None;
        self.notify(Notice::TransferAborted { target });
        if !self.configurations.current().is_voter(self.config.id) {
            // A removed leader cannot continue to lead.
            self.step_down(self.current_term, StepDownReason::NoVoter);
        }
    }

    /// Aborts the transfer if its target is no longer a voter. It cannot be elected, and a removed leader would wait
    /// for it (fault M7).
    pub(in crate::node) fn abort_transfer_to_non_voter(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let is_non_voter = |transfer: &mut Transfer| !self.configurations.current().is_voter(transfer.target);
        if let Some(Transfer { target, .. }) = leader.transfer.take_if(is_non_voter) {
            mark!(TransferTargetRemoved);
            self.notify(Notice::TransferAborted { target });
        }
    }
}

/// The election timeouts that a transfer may take while large entries reach its target: 2.4 s by default. Writes wait
/// meanwhile, so it is limited even then.
const RECEIVING_TIMEOUTS: u32 = 8;
