//! Proposals that a follower forwards to its leader.
//!
//! Only the leader appends entries, but a client may send its write to any server. The diagram shows the events and the
//! actions of the two nodes for such a write.
//!
//! ```text
//!   follower                           leader
//!   Event::Forward            ───────> Action::Forwarded
//!                                      Event::Propose
//!   Action::ForwardConfirmed  <─────── Event::ConfirmForward
//!   Action::Apply             <─────── the commit index, without waiting for the next heartbeat
//! ```
//!
//! The node only carries these messages, and checks their lineage, settings and term. Its caller repeats lost
//! proposals, and recognizes copies.

use alloc::boxed::Box;

use bytes::Bytes;

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::action::Action;
use crate::types::message::{Body, Forward, ForwardResponse};

impl<S: Storage> Node<S> {
    /// Sends a proposal to the leader. Without a known leader it is dropped, like a lost message.
    pub(in crate::node) fn forward(&mut self, payload: Bytes) {
        if let Role::Follower { leader: Some(leader) } = self.role {
            self.send(leader, Body::Forward(Box::new(Forward { payload })));
        }
    }

    /// Passes a member's proposal to the caller, if this server leads. A refusal needs no response: the follower sends
    /// the proposal again, perhaps to another leader.
    pub(in crate::node) fn on_forward(&mut self, from: NodeId, Forward { payload }: Forward) {
        if matches!(self.role, Role::Leader(_)) && self.configuration().is_member(from) {
            self.actions.push(Action::Forwarded { from, payload });
        }
    }

    /// Confirms to a follower that this leader's log has its proposals.
    pub(in crate::node) fn confirm_forward(&mut self, to: NodeId, response: ForwardResponse) {
        let Role::Leader(leader) = &mut self.role else { return };
        // The follower's clients wait for these entries, so their commit is announced to it at once.
        if let Some(progress) = leader.follower_mut(to) {
            progress.awaited_commit = self.log.last().index;
        }
        self.send(to, Body::ForwardResponse(Box::new(response)));
    }

    /// Passes a confirmation to the caller. It is valid only while its sender leads, because the next leader may lack
    /// the entries.
    pub(in crate::node) fn on_forward_response(&mut self, from: NodeId, response: ForwardResponse) {
        if self.leader() == Some(from) {
            self.actions.push(Action::ForwardConfirmed(response));
        }
    }
}
