//! Passes events to the [`Node`](crate::Node), and performs the actions that it returns.
//!
//! An action may cause another event: `Persist` may cause `WriteFailed`. Such events wait until all actions of the
//! current step are performed. Every storage error, also that of a read, becomes `WriteFailed`, which halts the node.
//! The remaining messages of the step are still safe to send, because the node releases a message only after its write
//! is durable.

use super::Replica;
use super::writes::{CATCH_UP_READ, CatchUp};
use crate::replica::apply::machine_task::WaitingWork;
use crate::replica::request::{Outcome, Reply, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::Action;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::notice::Notice;

/// The functions of [`Replica::with_step_observer`].
#[derive(Debug)]
pub(super) struct StepObserver<S> {
    before: fn(&mut S, &Event),
    after: fn(&mut S, &[Action]),
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Calls `before` with the event of each step of the node, and `after` with its actions, before they are performed.
    /// Both get the storage, so that they can relate a step to the writes. The simulator checks its invariants this
    /// way.
    #[must_use]
    #[doc(hidden)]
    pub fn with_step_observer(mut self, before: fn(&mut S, &Event), after: fn(&mut S, &[Action])) -> Self {
        self.observer = Some(StepObserver { before, after });
        self
    }

    /// Passes `event` to the node, after the events that are already queued, and performs all resulting actions.
    pub(crate) fn handle(&mut self, event: Event) {
        self.events.push_back(event);
        self.run();
    }

    /// Steps the node until no event is left, and then begins a snapshot if one is due.
    pub(crate) fn run(&mut self) {
        // A placeholder compacts the log of a state that is in a database. It is installed once no other event waits.
        while let Some(event) = self.events.pop_front().or_else(|| self.take_placeholder()) {
            // This must precede the step, while the node still has the description of the snapshot.
            if let Event::Restored(_) = event {
                self.adopt_restored_snapshot();
            }

            // `perform` borrows all of `self`, so the buffer is moved out for this step.
            let mut actions = core::mem::take(&mut self.actions);
            if let Some(observer) = &self.observer {
                (observer.before)(self.node.storage_mut(), &event);
            }
            self.node.step_into(event, &mut actions);
            if let Some(observer) = &self.observer {
                (observer.after)(self.node.storage_mut(), &actions);
            }
            for action in actions.drain(..) {
                self.perform(action);
            }
            self.actions = actions;
        }

        if self.is_snapshot_requested || (self.is_snapshot_due() && self.request_snapshot_permit()) {
            self.create_snapshot();
        }
    }

    /// Continues from the received snapshot that the state machine has just restored.
    fn adopt_restored_snapshot(&mut self) {
        let Some(snapshot) = self.node.incoming_snapshot() else { return };
        self.apply_state.clone_from(&snapshot.meta.apply_state);
        self.own_writes.restored(&self.apply_state.origins, &mut self.replies);

        // The interval until the next snapshot begins here, at the same entry as that of the leader.
        self.compaction.applied_bytes = 0;
        self.compaction.snapshot_bytes = snapshot.next_offset;
        self.compaction.in_step_with = self.node.leader();

        // The snapshot has replaced the state from the start, and any entries that have waited for a decision about a
        // panic.
        self.stored = Default::default();
        self.waiting_work.clear();
    }

    /// Performs one action of the node. Work of the state machine is only queued, for a later task.
    fn perform(&mut self, action: Action) {
        match action {
            Action::Send(message) => self.send(message),
            Action::Persist(write) => {
                self.begun = write.id;
                self.panics.record_write(&write.op);
                self.record_dates(&write.op);
                if let Err(error) = self.node.storage_mut().write(write) {
                    self.events.push_back(Event::WriteFailed(error));
                }
            }
            // After a restart, a database may already contain some of these entries, or all of them.
            Action::Apply { first, last } => match self.skip_stored(first, last) {
                Ok(Some(first)) => self.waiting_work.push_back(WaitingWork::Apply { first, last }),
                Ok(None) => self.events.push_back(Event::Applied(last)),
                // The node must halt before it handles any other event.
                Err(fault) => self.events.push_front(fault.into()),
            },
            Action::Restore(meta) => {
                self.notice(Notice::SnapshotReceived { index: meta.last_included_index });
                self.restored_bytes = 0;
                self.waiting_work.push_back(WaitingWork::Restore(meta));
            }
            Action::Halt(fault) => self.notice(Notice::Halted(fault)),
            // This read has no caller: it shows whether this follower may forward its writes (`writes.rs`).
            Action::ReadReady { read: CATCH_UP_READ, .. } => self.catch_up = CatchUp::Done,
            Action::ReadFailed { read: CATCH_UP_READ, .. } => self.catch_up = CatchUp::Failed,
            Action::ReadReady { read, kind, .. } => self.on_read_ready(read, kind),
            Action::ReadFailed { read, reason } => self.end_read(read, Outcome::Refused(reason)),
            Action::Forwarded { from, payload } => self.on_forwarded(from, payload),
            Action::ForwardConfirmed(response) => self.own_writes.confirm(&response),
            // Neither needs a reaction. A batch is recognized by its number when it applies, and `due_bytes` has
            // checked that the node accepts the proposal.
            Action::ProposalAppended { .. } | Action::ProposalRefused(_) => {}
            // A new member finds its old disk in the configurations that it replays, so this notice may be a false
            // alarm. `tick_removal` reports a real loss.
            Action::Notice(Notice::DiskReplaced { id }) if id == self.node.id() => {}
            Action::Notice(notice) => {
                match notice {
                    Notice::SnapshotInstalled { .. } => self.end_snapshot(false),
                    Notice::SnapshotRefused(_) | Notice::SnapshotDiscarded(_) => self.end_snapshot(true),
                    _ => {}
                }
                self.notice(notice);
            }
        }
    }

    /// Queues a notice for the operator, and reacts to those that concern the replica. After a halt, for example, all
    /// waiting requests get their reply.
    pub(crate) fn notice(&mut self, notice: Notice) {
        /// Bounds the memory if the caller takes no notices. The oldest one is dropped.
        const NOTICES_MAX: usize = 100;

        match &notice {
            Notice::RoleChanged { .. } => self.on_leader_changed(),
            Notice::MembershipChanged(members) => self.on_membership_changed(members),
            Notice::ClusterFounded => self.on_founded(),
            Notice::Halted(_) => {
                self.end_snapshot(true);
                self.transport.discard_data();
                self.own_writes.halt(&mut self.replies);
                self.release_held_reads();
                // This also covers the reads that were just released: the state of a halted server may be wrong.
                self.revoke_reads(Refusal::Halted);
                self.abort_cluster_requests();
                self.end_dry_runs(|_| true);
                self.backups.waiting.clear();
                self.callers.fail_snapshots(&Outcome::Refused(Refusal::Halted));
            }
            // Neither is a failure: the callers wait for the snapshot that exists or is in progress.
            Notice::SnapshotRefused(Refusal::SnapshotInProgress | Refusal::Unchanged) => {}
            Notice::SnapshotRefused(refusal) => self.callers.fail_snapshots(&Outcome::Refused(*refusal)),
            Notice::SnapshotDiscarded(reason) => self.callers.fail_snapshots(&Outcome::Discarded(reason.clone())),
            _ => {}
        }

        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }

    pub(crate) fn reply(&mut self, request: RequestId, outcome: Outcome) {
        self.replies.push_back(Reply { request, outcome });
    }

    /// The replies that have not become outputs yet.
    pub(crate) fn untaken_replies(&mut self) -> impl Iterator<Item = &mut Reply> {
        self.replies.iter_mut().chain(&mut self.callers.answers)
    }
}
