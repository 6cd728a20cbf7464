//! Proposals that a follower forwards to its leader.
//!
//! ```text
//!   follower                           leader
//!   Event::Forward            ───────> Action::Forwarded
//!                                      Event::Propose
//!   Action::ForwardConfirmed  <─────── Event::ConfirmForward
//!   Action::Apply             <─────── the commit index, without waiting for the next heartbeat
//! ```
//!
//! The node only carries these messages, and checks their lineage, settings and term. Its caller repeats lost proposals, and
//! recognizes copies.

use alloc::boxed::Box;

use bytes::Bytes;

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::action::Action;
use crate::types::message::{Body, Forward, ForwardResponse};

impl<S: Storage> Node<S> {
    pub(in crate::node) fn forward(&mut self, payload: Bytes) {
        if let Role::Follower { leader: Some(leader) } = self.role {
            self.send(leader, Body::Forward(Box::new(Forward { payload })));
        }
    }

    /// A refusal needs no response: the follower sends the proposal again, perhaps to another leader.
    pub(in crate::node) fn on_forward(&mut self, from: NodeId, Forward { payload }: Forward) {
        if matches!(self.role, Role::Leader(_)) && self.configuration().is_member(from) {
            self.actions.push(Action::Forwarded { from, payload });
        }
    }

    pub(in crate::node) fn confirm_forward(&mut self, to: NodeId, response: ForwardResponse) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.follower_mut(to) {
            progress.awaited_commit = self.log.last().index;
        }
        self.send(to, Body::ForwardResponse(Box::new(response)));
    }

    /// A confirmation is valid only while its sender leads.
    pub(in crate::node) fn on_forward_response(&mut self, from: NodeId, response: ForwardResponse) {
        if self.leader() == Some(from) {
            self.actions.push(Action::ForwardConfirmed(response));
        }
    }
}
