//! The outputs of a node: messages, writes and notices. The handlers call these functions, which turn them into
//! actions.
//!
//! A node does not wait for its disk, but a message must not promise what a crash could undo. So it waits in the [write
//! gate](crate::node::state::write_gate) until the current term, the vote and the write that it depends on are durable.
//!
//! The term and the vote are part of the *hard state*. A handler only sets `hard_state_changed`. The write starts
//! before the next message or write, or at the end of the step, so several changes share it.

use super::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::{Action, HardState, Write, WriteOp};
use crate::types::error::PeerFault;
use crate::types::message::{AppendEntriesResponse, Body, Heartbeat, Message};
use crate::types::notice::Notice;
use crate::types::{Incarnation, LogIndex, NodeId, Term, WriteId};

impl<S: Storage> Node<S> {
    /// Sends a message once the current term and vote are durable.
    pub(super) fn send(&mut self, to: NodeId, body: Body) {
        self.send_after(None, to, body);
    }

    /// Sends a message once this write, the current term and the vote are durable.
    pub(super) fn send_after(&mut self, write: Option<WriteId>, to: NodeId, body: Body) {
        if self.hard_state_changed {
            self.persist_hard_state();
        }
        let to_incarnation = self.receiving_incarnation(to, &body);
        let message = Message { to_incarnation, ..self.message(to, self.current_term, body) };
        self.gate.send(message, write, &mut self.actions);
    }

    /// Builds a message from this server, for any disk of the receiver.
    pub(crate) fn message(&self, to: NodeId, term: Term, body: Body) -> Message {
        Message {
            from: self.config.id,
            to,
            term,
            lineage: self.lineage,
            settings: self.settings_digest(),
            from_incarnation: self.identity.incarnation,
            to_incarnation: Incarnation::UNKNOWN,
            body,
        }
    }

    /// Starts a write.
    pub(super) fn persist(&mut self, op: WriteOp) -> WriteId {
        let id = self.start_write();
        self.actions.push(Action::Persist(Write { id, op }));
        id
    }

    /// Returns the id of the next write. A changed term or vote is written first, so that an entry is never durable in
    /// a term that is not.
    pub(super) fn start_write(&mut self) -> WriteId {
        if self.hard_state_changed {
            self.persist_hard_state();
        }
        self.gate.start_write()
    }

    /// Adds a frequent action. `Vec::push` would build it on the stack and copy it, which stalls the processor.
    pub(super) fn emit(&mut self, action: impl FnOnce() -> Action) {
        self.actions.extend(core::iter::once_with(action));
    }

    /// Reports a notice to the caller, who need not act on it.
    pub(super) fn notify(&mut self, notice: Notice) {
        self.actions.push(Action::Notice(notice));
    }

    /// Starts a write of the hard state. All later messages wait for it.
    pub(super) fn persist_hard_state(&mut self) -> WriteId {
        self.hard_state_changed = false;
        let id = self.gate.start_hard_state_write();
        self.actions.push(Action::Persist(Write { id, op: WriteOp::HardState(self.hard_state()) }));
        id
    }

    pub(crate) fn hard_state(&self) -> HardState {
        let Self { current_term, voted_for, lineage, has_joined, .. } = *self;
        match self.founding.promise {
            Some(promise) => HardState::promising(promise, has_joined),
            None => HardState { current_term, voted_for, lineage, has_joined },
        }
    }

    /// Sends a heartbeat to all followers.
    pub(super) fn broadcast_heartbeat(&mut self) {
        for at in 0.. {
            let Some(follower) = self.follower_at(at) else { break };
            self.send_heartbeat(follower);
        }
    }

    /// Sends a heartbeat. Its commit index is limited to the entries that the follower has acknowledged: later entries
    /// of its log may differ from the leader's (fault L3).
    pub(super) fn send_heartbeat(&mut self, to: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.follower_mut(to) else { return };
        let leader_commit = self.log.commit_index().min(progress.match_index());
        progress.commit_sent(leader_commit);
        let request = Heartbeat { leader_commit, round: leader.reads.round() };
        self.send(to, Body::Heartbeat(request));
    }

    /// Reports to the leader that its log differs from this one at an entry with the same index and term. One of the
    /// logs is damaged, so nothing is acknowledged.
    pub(super) fn report_divergence(&mut self, leader: NodeId, index: LogIndex) {
        // The leader repeats its request, but one notice is enough.
        if self.diverged_leader != Some(leader) {
            self.diverged_leader = Some(leader);
            self.notify(Notice::PeerDiverged { peer: leader, index });
        }
        let response = AppendEntriesResponse::Diverged { prev_log_index: index };
        self.send(leader, Body::AppendEntriesResponse(response));
    }

    /// Reports a message that a correct peer does not send.
    pub(super) fn drop_message(&mut self, from: NodeId, reason: PeerFault) {
        self.notify(Notice::MessageDropped { from, reason });
    }

    /// Returns the follower at this position of the leader's list, or `None` after the last. Unlike an iterator, it
    /// does not borrow the node, so a loop can send to each follower.
    pub(crate) fn follower_at(&self, position: usize) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.followers().get(position).map(|(id, _)| *id)
    }
}
