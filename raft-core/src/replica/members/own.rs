//! This server's own membership: its removal, a lost disk, and the way back into the cluster.
//!
//! A server cannot rely on its log for this. It may never receive the entry that removes it, and after a *reset* (it
//! has discarded damaged files) it has no log at all. So it asks the leader, with the requests of `members.rs`.
//!
//! Two small state machines decide when to ask: `removal.rs` finds out whether this server is still a member, and
//! `rejoin.rs` brings it back after a reset. This file sends their requests, and interprets the responses.

use super::origin::Owner;
use super::rejoin::RejoinStep;
use super::removal::RemovalKind;
use crate::node::Node;
use crate::node::status::MemberRole;
use crate::replica::Replica;
use crate::replica::request::Outcome;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::{Attempt, ClusterRequest, Response, Verdict};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether this server was removed from the cluster or [replaced](Self::is_replaced), and leaders have confirmed
    /// that for 33 election timeouts. Stop it then. A server with an empty log waits to be added instead.
    #[must_use]
    pub const fn is_removed(&self) -> bool {
        self.members.removal.is_removed()
    }

    /// Whether another disk responds as the member with this server's id, by the last response of a leader of its
    /// lineage.
    #[must_use]
    pub const fn is_replaced(&self) -> bool {
        self.members.removal.is_replaced()
    }

    /// Whether a leader has confirmed that this server is no longer a member. Unlike [`is_removed`](Self::is_removed),
    /// this leaves an operator no time to add it again.
    #[must_use]
    pub const fn may_be_deleted(&self) -> bool {
        self.members.removal.is_confirmed()
    }

    /// Whether this server was started with [`Config::rejoin`](crate::Config::rejoin), and does not have its role again
    /// yet.
    #[must_use]
    pub const fn is_rejoining(&self) -> bool {
        self.members.rejoin.is_some()
    }

    /// Whether this server was a member, and its log has the entry that removes it.
    pub(in crate::replica) fn is_leaving(&self) -> bool {
        self.members.was_member && !self.node.configuration().is_member(self.node.id())
    }

    /// Whether this server was a member, and has applied the entry that removes it.
    pub(in crate::replica) fn has_left(&self) -> bool {
        self.is_leaving() && self.node.configuration_index() <= self.node.last_applied()
    }

    /// Reacts to a new configuration in the log.
    pub(in crate::replica) fn on_membership_changed(&mut self, members: &Configuration) {
        // The configuration may have replaced another one at the same index.
        self.members.addresses.invalidate_peers();
        self.members.was_member |= records_own_disk(members, &self.node);
        self.keep_contacts_of_departing();
    }

    /// Reports a lost disk once, and asks the leader whether this server is still a member if that check is due.
    pub(super) fn tick_removal(&mut self) {
        // A server that rejoins replaces its disk by itself, so the operator need not act.
        if self.node.has_lost_disk() && !self.is_rejoining() && !self.members.has_reported_lost_disk {
            self.members.has_reported_lost_disk = true;
            self.notice(Notice::DiskReplaced { id: self.node.id() });
        }

        let is_check_due = self.members.removal.tick(self.is_membership_unverified(), self.node.now());
        if is_check_due {
            let token = self.members.next_token();
            self.members.removal.begin_check(token);
            // An attempt without a version changes nothing. The response shows whether this server is a member with
            // this disk.
            let change = ClusterRequest::Promote { id: self.node.id() };
            self.send_attempt(Attempt { token, change, version: None });
        }
    }

    /// Whether this server may have been removed or replaced: it has no leader, or its configuration lacks it or its
    /// disk.
    fn is_membership_unverified(&self) -> bool {
        let role = self.member_role(self.node.id());
        let is_active = self.node.leader().is_some() && role.is_some_and(|role| role != MemberRole::Replaced);
        // An empty server waits to be added. But one that was reset may have been replaced while it was down.
        !is_active && (!self.node.is_empty() || self.is_rejoining())
    }

    /// Handles the leader's response if it belongs to the check of this server's membership.
    pub(super) fn on_removal_response(&mut self, response: &Response) {
        let node = &self.node;
        // A deposed leader may lack the entry that added this server.
        let is_current =
            (response.version.term, response.commit_index) >= (node.log().last().term, node.configuration_index());
        if !self.members.removal.awaits(response.token) || !is_current || !self.is_membership_unverified() {
            return;
        }

        let now = node.now();
        match response.verdict {
            // No notice yet: late responses from a disk that this server has lost also cause this verdict, for a short
            // time.
            Verdict::Refused(Refusal::Replaced { .. }) => {
                self.members.removal.on_removed(RemovalKind::Replaced, now);
            }
            // A server that rejoins is exempt, because it has asked for its removal.
            Verdict::Refused(Refusal::NoMember { .. }) if !self.is_rejoining() => {
                let is_first = self.members.removal.on_removed(RemovalKind::Removed, now);
                if is_first {
                    self.notice(Notice::Removed);
                }
            }
            // A server that has lost its disk must keep running until it is removed and added again.
            Verdict::Refused(Refusal::NoMember { .. } | Refusal::DiskLost { .. }) => self.members.removal.on_member(),
            _ if response.is_member => self.members.removal.on_member(),
            // The response decides nothing, for example because a change is in progress. The next check follows.
            _ => {}
        }
    }

    /// Takes the next step of a rejoin, if one is due.
    pub(super) fn tick_rejoin(&mut self) {
        let id = self.node.id();
        let now = self.node.now();
        let Some(former) = self.node.config().rejoin else { return };
        let role = if former.was_voter { MemberRole::Voter } else { MemberRole::Learner };
        let is_back = self.is_settled() && self.member_role(id) == Some(role);

        let Some(rejoin) = &mut self.members.rejoin else { return };
        rejoin.record_snapshot(self.node.incoming_progress().map_or(0, |(_, bytes)| bytes), now);
        let Some(step) = rejoin.tick(is_back, now) else { return };

        // Each step replaces the previous request. An open `Add` must not continue beside a new `Remove`.
        self.members.requests.retain(|open| open.owner != Owner::Rejoin);
        match step {
            RejoinStep::Remove => self.open_request(Owner::Rejoin, ClusterRequest::Remove { id }),
            RejoinStep::Add => {
                let address = self.address_of(id).map(|own| own.address).unwrap_or_default();
                let add = if former.was_voter {
                    ClusterRequest::AddVoter { id, address }
                } else {
                    ClusterRequest::AddLearner { id, address }
                };
                self.open_request(Owner::Rejoin, add);
            }
            RejoinStep::Finish => {
                self.members.rejoin = None;
                self.notice(Notice::Rejoined);
            }
        }
    }

    /// Passes the outcome of its request to the rejoin, and reports a new reason for a delay.
    pub(super) fn on_rejoin_outcome(&mut self, outcome: &Outcome) {
        // These outcomes show that no other process is running as this member. An earlier `Replaced` was a mistake.
        if matches!(outcome, Outcome::Done | Outcome::Refused(Refusal::NoMember { .. } | Refusal::DiskLost { .. })) {
            self.members.removal.on_member();
        }

        let now = self.node.now();
        let obstacle = self.members.rejoin.as_mut().and_then(|rejoin| rejoin.on_outcome(outcome, now));
        // A halt ends the request too, but has its own notice.
        if let Some(reason) = obstacle
            && !self.is_halted()
        {
            self.notice(Notice::RejoinDelayed(reason));
        }
    }
}

/// Whether this configuration has this server as a member, with its current disk.
pub(super) fn records_own_disk<S: Storage>(members: &Configuration, node: &Node<S>) -> bool {
    members.is_member(node.id()) && members.incarnation(node.id()) == node.incarnation()
}
