//! This server's own membership: its removal, and its replacement by another disk.
//!
//! A server cannot rely on its log for this, because it may never receive the entry that removes it. So it asks the
//! leader, with the requests of `members.rs`. `removal.rs` decides when to ask, and this file interprets the responses.
//!
//! On a host, an empty replica asks too. It keeps waiting to be added in any case, but once a leader has confirmed that it
//! is an *outsider*, it may be deleted.

use super::Members;
use super::removal::RemovalKind;
use crate::node::Node;
use crate::node::status::MemberRole;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::Content;
use crate::types::message::cluster_request::{Attempt, ClusterRequest, Response, Verdict};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;

impl Members {
    /// Whether leaders have confirmed for long enough that this server was removed or replaced.
    pub(in crate::replica) const fn is_removed(&self) -> bool {
        self.removal.is_removed()
    }

    /// Whether another disk responds as the member with this server's id.
    pub(in crate::replica) const fn is_replaced(&self) -> bool {
        self.removal.is_replaced()
    }

    /// Whether a leader has confirmed that this server is not a member.
    #[inline]
    pub(in crate::replica) fn may_be_deleted(&self, node: &Node<impl Storage>) -> bool {
        self.removal.is_confirmed() || self.is_outsider(node)
    }

    /// Whether a leader has confirmed that this empty replica is not a member, and none has contacted it since.
    #[inline]
    pub(in crate::replica) fn is_outsider(&self, node: &Node<impl Storage>) -> bool {
        self.removal.is_outsider && self.is_unattached(node)
    }

    /// Whether this is an empty replica on a host, which has no leader and no membership to return to.
    fn is_unattached(&self, node: &Node<impl Storage>) -> bool {
        node.config().is_hosted && node.is_empty() && node.leader().is_none() && self.former_membership(node).is_none()
    }

    /// Whether this server was a member, and its log has the entry that removes it.
    pub(in crate::replica) fn is_leaving(&self, node: &Node<impl Storage>) -> bool {
        self.was_member && !node.configuration().is_member(node.id())
    }

    /// Whether this server was a member, and has applied the entry that removes it or has a leader's word for that. It
    /// then refuses reads and writes, and may be stopped.
    #[inline]
    pub(in crate::replica) fn has_left(&self, node: &Node<impl Storage>) -> bool {
        (self.is_leaving(node) && node.configuration_index() <= node.last_applied())
            || (self.removal.is_confirmed() && self.is_membership_unverified(node))
    }

    /// Reports a lost disk once, and asks the leader whether this server is still a member if that check is due.
    pub(super) fn tick_removal(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        // A reset has its own message.
        if node.has_lost_disk() && !node.config().was_reset() && !self.has_reported_lost_disk {
            self.has_reported_lost_disk = true;
            effects.notice(Notice::DiskReplaced { id: node.id() });
        }

        let has_question = self.is_membership_unverified(node) || self.is_unattached(node);
        let is_check_due = self.removal.tick(has_question, node.now());
        if is_check_due {
            let token = effects.next_token();
            self.removal.begin_check(token);
            // An attempt without a version changes nothing. The response shows whether this server is a member with
            // this disk.
            let change = ClusterRequest::Promote { id: node.id() };
            self.send_to_leader(node, &Content::Request(Attempt { token, change, version: None }), effects);
        }
    }

    /// Whether this server may have been removed or replaced: it has no leader, or its configuration lacks it or its
    /// disk.
    fn is_membership_unverified(&self, node: &Node<impl Storage>) -> bool {
        let role = self.changes.member_role(node, node.id());
        let is_active = node.leader().is_some() && role.is_some_and(|role| role != MemberRole::Replaced);
        // An empty server waits to be added. But one that was reset may have been replaced while it was down.
        !is_active && (!node.is_empty() || self.former_membership(node).is_some())
    }

    /// Handles the leader's response if it belongs to the check of this server's membership.
    pub(super) fn on_removal_response(
        &mut self,
        node: &Node<impl Storage>,
        response: &Response,
        effects: &mut Effects,
    ) {
        // A deposed leader may lack the entry that added this server.
        let is_current =
            (response.version.term, response.commit_index) >= (node.log().last().term, node.configuration_index());
        if !self.removal.awaits(response.token) || !is_current {
            return;
        }
        self.removal.is_outsider = self.is_unattached(node)
            && !response.is_member
            && matches!(response.verdict, Verdict::Refused(Refusal::NoMember { .. }));
        if !self.is_membership_unverified(node) {
            return;
        }

        let now = node.now();
        self.removal.is_other_disk =
            matches!(response.verdict, Verdict::Refused(Refusal::Replaced { .. } | Refusal::DiskLost { .. }))
                && !response.is_member;
        match response.verdict {
            // No notice yet: late responses from a disk that this server has lost also cause this verdict, for a short
            // time.
            Verdict::Refused(Refusal::Replaced { .. }) => {
                self.removal.on_removed(RemovalKind::Replaced, now);
            }
            // A server that rejoins is exempt: it ends its rejoin first, and waits to be added if it is empty.
            Verdict::Refused(Refusal::NoMember { .. }) if !self.is_rejoining(node) => {
                let is_first = self.removal.on_removed(RemovalKind::Removed, now);
                if is_first {
                    effects.notice(Notice::Removed);
                }
            }
            // A server that has lost its disk must keep running until its new disk is recorded.
            Verdict::Refused(Refusal::NoMember { .. } | Refusal::DiskLost { .. }) => self.removal.on_member(),
            _ if response.is_member => self.removal.on_member(),
            // The response decides nothing, for example because a change is in progress. The next check follows.
            _ => {}
        }
    }
}

/// Whether this configuration has this server as a member, with its current disk.
pub(super) fn records_own_disk<S: Storage>(members: &Configuration, node: &Node<S>) -> bool {
    members.is_member(node.id()) && members.incarnation(node.id()) == node.incarnation()
}
