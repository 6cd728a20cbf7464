//! This server's own membership: its removal, and its replacement by another disk.
//!
//! A server cannot rely on its log for this, because it may never receive the entry that removes it. So it asks the
//! leader, with the requests of `members.rs`. `removal.rs` decides when to ask, and this file interprets the responses.

use super::removal::RemovalKind;
use crate::node::Node;
use crate::node::status::MemberRole;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::Content;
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
    #[doc(hidden)]
    pub const fn may_be_deleted(&self) -> bool {
        self.members.removal.is_confirmed()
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
        self.clocks.on_membership_changed();
    }

    /// Reports a lost disk once, and asks the leader whether this server is still a member if that check is due.
    pub(super) fn tick_removal(&mut self) {
        // A reset has its own message.
        if self.node.has_lost_disk() && !self.node.config().was_reset() && !self.members.has_reported_lost_disk {
            self.members.has_reported_lost_disk = true;
            self.effects.notice(Notice::DiskReplaced { id: self.node.id() });
        }

        let is_check_due = self.members.removal.tick(self.is_membership_unverified(), self.node.now());
        if is_check_due {
            let token = self.effects.next_token();
            self.members.removal.begin_check(token);
            // An attempt without a version changes nothing. The response shows whether this server is a member with
            // this disk.
            let change = ClusterRequest::Promote { id: self.node.id() };
            self.send_to_leader(&Content::Request(Attempt { token, change, version: None }));
        }
    }

    /// Whether this server may have been removed or replaced: it has no leader, or its configuration lacks it or its
    /// disk.
    fn is_membership_unverified(&self) -> bool {
        let role = self.member_role(self.node.id());
        let is_active = self.node.leader().is_some() && role.is_some_and(|role| role != MemberRole::Replaced);
        // An empty server waits to be added. But one that was reset may have been replaced while it was down.
        !is_active && (!self.node.is_empty() || self.former_membership().is_some())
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
        self.members.removal.is_other_disk =
            matches!(response.verdict, Verdict::Refused(Refusal::Replaced { .. } | Refusal::DiskLost { .. }))
                && !response.is_member;
        match response.verdict {
            // No notice yet: late responses from a disk that this server has lost also cause this verdict, for a short
            // time.
            Verdict::Refused(Refusal::Replaced { .. }) => {
                self.members.removal.on_removed(RemovalKind::Replaced, now);
            }
            // A server that rejoins is exempt: it ends its rejoin first, and waits to be added if it is empty.
            Verdict::Refused(Refusal::NoMember { .. }) if !self.is_rejoining() => {
                let is_first = self.members.removal.on_removed(RemovalKind::Removed, now);
                if is_first {
                    self.effects.notice(Notice::Removed);
                }
            }
            // A server that has lost its disk must keep running until its new disk is recorded.
            Verdict::Refused(Refusal::NoMember { .. } | Refusal::DiskLost { .. }) => self.members.removal.on_member(),
            _ if response.is_member => self.members.removal.on_member(),
            // The response decides nothing, for example because a change is in progress. The next check follows.
            _ => {}
        }
    }
}

/// Whether this configuration has this server as a member, with its current disk.
pub(super) fn records_own_disk<S: Storage>(members: &Configuration, node: &Node<S>) -> bool {
    members.is_member(node.id()) && members.incarnation(node.id()) == node.incarnation()
}
