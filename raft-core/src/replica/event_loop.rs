//! Passes events to the [`Node`](crate::Node), and performs the actions that it returns.
//!
//! An action may cause another event: `Apply` causes `Applied`. Such events wait in a queue until all actions of the current
//! step are performed. Every storage error, also that of a read, becomes `WriteFailed`, which halts the node. The remaining
//! messages of the step are still safe to send, because the node releases a message only after its write is durable.

use alloc::vec::Vec;
use core::ops::ControlFlow;

use super::Replica;
use super::applier::read_snapshot;
use super::machine_task::WaitingWork;
use super::pending::{PendingEntry, visit_committed};
use crate::action::{Action, RoleName};
use crate::error::Refusal;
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

    fn perform(&mut self, action: Action) {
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
            Action::ReadReady { read, kind, .. } => self.queries.confirm(read, kind),
            Action::ReadFailed { read, reason } => {
                if let Some(request) = self.queries.fail(read) {
                    self.reply(request, Outcome::Refused(reason));
                }
            }
            // `propose` handles both.
            Action::ProposalAppended { .. } | Action::ProposalRefused(_) => {}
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

    /// Proposes the queued commands, one entry per batch, and records which requests wait for each entry.
    pub(super) fn propose(&mut self) {
        if !self.has_free_space() {
            self.refuse_queued(Refusal::DiskFull);
            return;
        }
        let batches = self.queue.take();
        let mut requests = Vec::with_capacity(batches.len());
        let mut payloads = Vec::with_capacity(batches.len());
        for (batch, batch_requests) in batches {
            payloads.push(batch.into_payload());
            requests.push(batch_requests);
        }
        let mut actions = core::mem::take(&mut self.actions);
        self.node.step_into(Event::Propose(payloads), &mut actions);
        for action in actions.drain(..) {
            match action {
                Action::ProposalAppended { first, term, .. } => {
                    for (requests, index) in core::mem::take(&mut requests).into_iter().zip(first.0..) {
                        self.pending.push_back(PendingEntry { index: LogIndex(index), term, requests });
                    }
                }
                Action::ProposalRefused(refusal) => {
                    for request in core::mem::take(&mut requests).into_iter().flatten() {
                        self.reply(request, Outcome::Refused(refusal));
                    }
                }
                action => self.perform(action),
            }
        }
        self.actions = actions;
        self.run();
    }

    fn apply(&mut self, first: LogIndex, last: LogIndex) {
        let (applier, events) = (&mut self.applier, &mut self.events);
        let (pending, replies) = (&mut self.pending, &mut self.replies);
        let applied =
            visit_committed(&self.node, (first, last), pending, replies, |entry, digest, requests, replies| {
                applier.apply(entry, digest, requests, replies, events)
            });
        match applied {
            Ok(ControlFlow::Continue(())) => self.events.push_back(Event::Applied(last)),
            // The applier has queued an event that halts the node.
            Ok(ControlFlow::Break(())) => {}
            Err(error) => self.events.push_back(Event::WriteFailed(error)),
        }
    }

    /// No request waits for the skipped entries: all were answered when this server lost leadership (fault S7).
    fn restore(&mut self, meta: &SnapshotMeta) {
        let event = match read_snapshot(self.node.storage(), meta.last_included_index) {
            Ok(state) => self.applier.restore(meta, &state),
            Err(error) => Event::WriteFailed(error),
        };
        self.events.push_back(event);
    }

    /// Queues a notice. If it reports the end of the leadership or a halt, all waiting commands get their reply.
    pub(super) fn notice(&mut self, notice: Notice) {
        const NOTICES_MAX: usize = 100;
        match &notice {
            Notice::RoleChanged { role, leader, .. } if *role != RoleName::Leader => {
                self.abort_requests(Refusal::NotLeader { leader: *leader });
            }
            Notice::Halted(_) => self.abort_requests(Refusal::Halted),
            _ => {}
        }
        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }

    /// Queued commands are refused. Proposed commands have an unknown outcome: a later leader may still commit them
    /// (fault S7).
    fn abort_requests(&mut self, refusal: Refusal) {
        self.refuse_queued(refusal);
        for request in core::mem::take(&mut self.pending).into_iter().flat_map(|entry| entry.requests) {
            mark!(UnknownOutcome);
            self.reply(request, Outcome::Unknown);
        }
    }

    fn refuse_queued(&mut self, refusal: Refusal) {
        for request in self.queue.take().into_iter().flat_map(|(_, requests)| requests) {
            self.reply(request, Outcome::Refused(refusal));
        }
    }

    pub(super) fn reply(&mut self, request: RequestId, outcome: Outcome) {
        self.replies.push_back(Reply { request, outcome });
    }
}
