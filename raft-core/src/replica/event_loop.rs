//! Passes events to the [`Node`](crate::Node), and performs the actions that it returns.
//!
//! An action may cause another event: `Apply` causes `Applied`. Such events wait in a queue until all actions of the current
//! step are performed. Every storage error, also that of a read, becomes `WriteFailed`, which halts the node. The remaining
//! messages of the step are still safe to send, because the node releases a message only after its write is durable.

use core::ops::ControlFlow;

use super::Replica;
use super::applier::read_snapshot;
use super::machine_task::WaitingWork;
use super::writes::{CATCH_UP_READ, CatchUp, visit_committed};
use crate::action::Action;
use crate::event::Event;
use crate::message::SnapshotMeta;
use crate::notice::Notice;
use crate::request::{Outcome, Reply, RequestId};
use crate::state_machine::StateMachine;
use crate::storage::Storage;
use crate::transport::Transport;
use crate::types::LogIndex;

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    pub(super) fn handle(&mut self, event: Event) {
        self.events.push_back(event);
        self.run();
    }

    pub(super) fn run(&mut self) {
        while let Some(event) = self.events.pop_front() {
            if let Event::Restored(_) = event
                && let Some(snapshot) = &self.node.incoming_snapshot
            {
                self.origins.clone_from(&snapshot.meta.origins);
                self.own_writes.restored(&self.origins, &mut self.replies);
            }
            let mut actions = core::mem::take(&mut self.actions);
            self.node.step_into(event, &mut actions);
            for action in actions.drain(..) {
                self.perform(action);
            }
            self.actions = actions;
        }
        if self.is_snapshot_due() {
            self.create_snapshot();
        }
    }

    pub(super) fn perform(&mut self, action: Action) {
        match action {
            Action::Send(message) => self.transport.send(message),
            Action::Persist(write) => {
                self.begun = write.id;
                if let Err(error) = self.node.storage_mut().write(write) {
                    self.events.push_back(Event::WriteFailed(error));
                }
            }
            // With `tasks`, the caller runs the state machine, usually on another thread.
            Action::Apply { first, last } => match &mut self.tasks {
                Some(tasks) => tasks.waiting.push_back(WaitingWork::Apply { first, last }),
                None => self.apply(first, last),
            },
            Action::Restore(meta) => {
                self.notice(Notice::SnapshotReceived { index: meta.last_included_index });
                match &mut self.tasks {
                    Some(tasks) => tasks.waiting.push_back(WaitingWork::Restore(meta)),
                    None => self.restore(&meta),
                }
            }
            Action::Halt(fault) => self.notice(Notice::Halted(fault)),
            Action::ReadReady { read: CATCH_UP_READ, .. } => self.catch_up = CatchUp::Done,
            Action::ReadFailed { read: CATCH_UP_READ, .. } => self.catch_up = CatchUp::Failed,
            Action::ReadReady { read, kind, .. } => self.queries.confirm(read, kind),
            Action::ReadFailed { read, reason } => {
                if let Some(request) = self.queries.fail(read) {
                    self.reply(request, Outcome::Refused(reason));
                }
            }
            // `due_bytes` has checked that the node accepts the proposal.
            Action::ProposalAppended { .. } | Action::ProposalRefused(_) => {}
            Action::Notice(Notice::DiskReplaced { id }) if id == self.node.config.id => self.on_own_disk_replaced(),
            Action::Notice(notice) => {
                if let Notice::SnapshotInstalled { .. } | Notice::SnapshotRefused(_) | Notice::SnapshotDiscarded(_) =
                    notice
                {
                    self.end_snapshot();
                }
                self.notice(notice);
            }
        }
    }

    fn apply(&mut self, first: LogIndex, last: LogIndex) {
        let applied = visit_committed(&self.node, (first, last), &mut self.origins, &mut self.own_writes, |entry| {
            self.applier.apply(entry, &mut self.replies, &mut self.events)
        });
        match applied {
            Ok(ControlFlow::Continue(())) => self.events.push_back(Event::Applied(last)),
            // The applier has queued an event that halts the node.
            Ok(ControlFlow::Break(())) => {}
            Err(error) => self.events.push_back(Event::WriteFailed(error)),
        }
    }

    fn restore(&mut self, meta: &SnapshotMeta) {
        let event = match read_snapshot(self.node.storage(), meta.last_included_index) {
            Ok(state) => self.applier.restore(meta, &state),
            Err(error) => Event::WriteFailed(error),
        };
        self.events.push_back(event);
    }

    /// Queues a notice. If it reports a halt, all waiting commands get their reply.
    pub(super) fn notice(&mut self, notice: Notice) {
        const NOTICES_MAX: usize = 100;
        match &notice {
            Notice::RoleChanged { .. } => self.on_leader_changed(),
            Notice::Halted(_) => {
                self.own_writes.halt(&mut self.replies);
                self.abort_cluster_requests();
            }
            _ => {}
        }
        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }

    pub(super) fn reply(&mut self, request: RequestId, outcome: Outcome) {
        self.replies.push_back(Reply { request, outcome });
    }
}
