//! The router's answer to "what happens next?": it carries out the effects of the parts, performs the actions of the
//! node, and orders the follow-ups of each event that concerns several parts.
//!
//! An action may cause another event: `Persist` may cause `WriteFailed`. Such events wait until all actions of the
//! current step are performed. A fault then comes before the other events.

use super::Replica;
use super::founding;
use super::hosting::Budgets;
use super::machine::schedule::TaskResult;
use super::machine::task::MachineTask;
use super::request::{Outcome, Reply, RequestId};
use super::stepper::{StepObserver, seal};
use super::stop::StopStep;
use super::writes::CATCH_UP_READ;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::Action;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::notice::Notice;

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Calls `before` with the event of each step of the node, and `after` with its actions, before they are performed.
    /// Both get the storage, so that they can relate a step to the writes. The simulator checks its invariants this
    /// way.
    #[must_use]
    #[doc(hidden)]
    pub fn with_step_observer(mut self, before: fn(&mut S, &Event), after: fn(&mut S, &[Action])) -> Self {
        self.stepper.observe(StepObserver { before, after });
        self
    }

    /// Passes `event` to the node, after the effects that are already queued, and performs all resulting actions.
    pub(super) fn handle(&mut self, event: Event) {
        self.send_queued();
        self.effects.tell_node(event);
        self.run();
    }

    /// Carries out the effects that a part has queued.
    #[inline]
    pub(super) fn settle(&mut self) {
        self.send_queued();
        if !self.effects.events.is_empty() {
            self.run();
        }
    }

    /// Sends the queued cluster messages. One for this server itself takes full effect before the next one leaves.
    #[inline]
    fn send_queued(&mut self) {
        if self.effects.messages.is_empty() {
            return;
        }
        let versions = self.machine.facts().versions;
        let mut messages = core::mem::take(&mut self.effects.messages);
        for message in messages.drain(..) {
            if message.to == self.node.id() {
                self.dispatch(message.to, self.node.incarnation(), versions, &message.content);
                self.settle();
            } else {
                self.members.send_cluster_message(&self.node, message, versions, &mut self.transport);
            }
        }
        // Each message has left the queue empty, so the buffer can be used again.
        self.effects.messages = messages;
    }

    /// Steps the node until no event is left, and then begins a snapshot if one is due.
    pub(super) fn run(&mut self) {
        // A placeholder compacts the log of a state that is in a database. It is installed once no other event waits.
        while let Some(event) = self.effects.events.pop_front().or_else(|| self.snapshots.take_placeholder(&self.node))
        {
            // This must precede the step, while the node still has the description of the snapshot.
            if let Event::Restored(_) = event {
                self.after_restore();
            }

            let mut actions = self.stepper.step(&mut self.node, event);
            for action in actions.drain(..) {
                self.perform(action);
            }
            self.stepper.reuse(actions);
        }

        if self.snapshots.may_be_due(&self.node) && self.snapshots.should_begin(&self.node, &self.machine_state()) {
            self.create_snapshot();
        }
    }

    /// Continues from the received snapshot that the state machine has just restored.
    fn after_restore(&mut self) {
        let Some(snapshot) = self.node.incoming_snapshot() else { return };
        self.machine.on_restored(&snapshot.meta);
        self.writes.on_restored(&snapshot.meta.apply_state.origins, &mut self.effects);
        self.snapshots.on_restored(snapshot.next_offset, self.node.leader());
    }

    /// Performs one action of the node. Work of the state machine is only queued, for a later task.
    fn perform(&mut self, action: Action) {
        match action {
            Action::Send(message) => self.members.send(&self.node, message, &mut self.transport),
            Action::Persist(write) => {
                self.machine.record_write(&write.op);
                self.clocks.record_write(&write.op);
                self.stepper.begin_write(self.node.storage_mut(), write, &mut self.effects);
            }
            Action::Apply { first, last } => self.machine.queue_entries(&self.node, first, last, &mut self.effects),
            Action::Restore(meta) => {
                self.effects.notice(Notice::SnapshotReceived { index: meta.last_included_index });
                self.snapshots.begin_restore();
                self.machine.queue_restore(meta);
            }
            Action::Halt(fault) => {
                self.after_halt();
                self.effects.notice(Notice::Halted(fault));
            }
            // This read has no caller: it shows whether this follower may forward its writes (`writes.rs`).
            Action::ReadReady { read: CATCH_UP_READ, .. } => self.writes.end_catch_up(true),
            Action::ReadFailed { read: CATCH_UP_READ, .. } => self.writes.end_catch_up(false),
            Action::ReadReady { read, kind, .. } => {
                let reply = self.reads.confirm(&self.node, read, kind, self.freshness());
                self.end_read(reply);
            }
            Action::ReadFailed { read, reason } => {
                let reply = self.reads.end(read, Outcome::Refused(reason), self.freshness());
                self.end_read(reply);
            }
            Action::Forwarded { from, payload } => self.writes.on_forwarded(from, payload, &mut self.effects),
            Action::ForwardConfirmed(response) => self.writes.on_confirmed(&response),
            // Neither needs a reaction. A batch is recognized by its number when it applies, and `due_bytes` has
            // checked that the node accepts the proposal.
            Action::ProposalAppended { .. } | Action::ProposalRefused(_) => {}
            // A new member finds its old disk in the configurations that it replays, so this notice may be a false
            // alarm. `members/own.rs` reports a real loss.
            Action::Notice(Notice::DiskReplaced { id }) if id == self.node.id() => {}
            Action::Notice(notice) => {
                self.follow_node(&notice);
                self.effects.notice(notice);
            }
        }
    }

    /// Runs the follow-ups of a change that the node reports.
    fn follow_node(&mut self, change: &Notice) {
        match change {
            Notice::RoleChanged { .. } => self.after_leader_change(),
            Notice::MembershipChanged(members) => {
                self.members.on_membership_changed(&self.node, members);
                self.clocks.on_membership_changed();
            }
            Notice::ClusterFounded => founding::on_founded(&self.node, &mut self.effects),
            Notice::SnapshotInstalled { .. } => self.snapshots.end(&self.node, false),
            Notice::SnapshotRefused(refusal) => {
                self.snapshots.end(&self.node, true);
                // Neither is a failure: the callers wait for the snapshot that exists or is in progress.
                if !matches!(refusal, Refusal::SnapshotInProgress | Refusal::Unchanged) {
                    self.callers.fail_snapshots(&Outcome::Refused(*refusal));
                }
            }
            Notice::SnapshotDiscarded(reason) => {
                self.snapshots.end(&self.node, true);
                self.callers.fail_snapshots(&Outcome::Discarded(reason.clone()));
            }
            _ => {}
        }
        self.send_queued();
    }

    /// Drops all that is valid only under one leader, after a change of this server's role or of its leader.
    fn after_leader_change(&mut self) {
        // While the queued entries of a former leader still arrive, the followers would elect no new one.
        let was_leader = self.stepper.record_role(self.node.role());
        if was_leader {
            self.transport.discard_data();
        }
        if self.node.leader().is_some() {
            self.callers.repeat_refused_reads(self.clocks.uptime(), &mut self.effects);
        }
        self.writes.on_leader_changed();
        self.readiness.reset();
        self.clocks.on_leader_changed();
        self.upgrades.on_leader_changed(&self.node, self.machine.apply_state(), &mut self.effects);
        self.machine.on_leader_changed(&self.node);
        self.snapshots.on_leader_changed();
    }

    /// Gives each waiting request its reply, and ends all work.
    fn after_halt(&mut self) {
        self.snapshots.end(&self.node, true);
        self.transport.discard_data();
        self.writes.on_halted(&mut self.effects);
        self.release_held_reads();
        // This also covers the reads that were just released: the state of a halted server may be wrong.
        self.callers.revoke_reads(Refusal::Halted, &mut self.effects);
        self.members.on_halted(&self.migration(), &mut self.effects);
        self.end_dry_runs(|_| true);
        self.machine.cancel_backups();
        self.callers.fail_snapshots(&Outcome::Refused(Refusal::Halted));
    }

    /// Takes back the state machine, and passes on the results of its work.
    pub(super) fn after_machine_task(&mut self, task: MachineTask<M>) {
        let TaskResult { work_bytes, flushed, frozen } = self.machine.finish_task(&self.node, task, &mut self.effects);
        self.writes.on_applied();
        if let Some(refusal) = self.machine.dispute() {
            // The replies that the callers have not taken yet come from a state that may be wrong.
            self.callers.revoke_reads(refusal, &mut self.effects);
            self.callers.revoke_writes(&mut self.effects);
        }
        self.snapshots.count_applied(work_bytes);
        if let Some(placeholder) = flushed {
            self.snapshots.on_flushed(placeholder);
        }
        if let Some((id, digest, state)) = frozen {
            self.snapshots.on_frozen(id, digest, state);
        }
        self.run();
    }

    /// Does the work with which a step of the stop begins, if there is a new one.
    pub(super) fn after_stop_step(&mut self, step: Option<StopStep>) {
        match step {
            None | Some(StopStep::Connections | StopStep::Requests | StopStep::Disk) => {}
            Some(StopStep::Digest) => self.machine.request_digest_entry(&self.node, &mut self.effects),
            Some(StopStep::Transfer) => self.effects.tell_node(Event::ResignLeadership),
            Some(StopStep::Done) => {
                seal(&mut self.node);
                let answered = self.callers.begin_abort(self.clocks.uptime(), &mut self.effects);
                self.expire_requests(&|_| true);
                self.callers.finish_abort(answered);
            }
        }
        self.settle();
    }

    /// Gives the parts their shares of the host's budgets: see [`Hosting::divide`](super::hosting::Hosting::divide).
    pub(crate) fn share_budgets(&mut self, groups: usize, write_divisor: usize) {
        let Some(shares) = self.hosting.divide(groups, write_divisor) else { return };
        self.writes.set_queued_bytes(shares.max_queued_bytes);
        self.snapshots.set_interval(shares.snapshot_every_bytes);
        let Budgets { max_uncommitted_bytes, cache_bytes, tail_bytes, .. } = shares;
        self.handle(Event::SetLimits { max_uncommitted_bytes, cache_bytes, tail_bytes });
    }

    /// Ends the selected dry runs, and their reads: a caller may use such an id again.
    pub(super) fn end_dry_runs(&mut self, is_ended: impl Fn(RequestId) -> bool) {
        for request in self.machine.end_dry_runs(&self.node, is_ended, &mut self.effects) {
            self.reads.forget(request);
        }
    }

    /// Replies to the held reads that need not wait any longer.
    pub(super) fn release_held_reads(&mut self) {
        while self.reads.has_held()
            && let reply @ Some(_) = self.reads.release(&self.node, self.freshness())
        {
            self.end_read(reply);
        }
    }

    /// Passes the reply to a read to its caller, or to the dry run that has waited for it.
    pub(super) fn end_read(&mut self, reply: Option<Reply>) {
        if let Some(reply) = reply {
            self.machine.on_read(&self.node, reply, &mut self.effects);
        }
    }
}
