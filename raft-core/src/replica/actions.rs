//! Passes events to the [`Node`](crate::Node), and performs the actions that it returns.
//!
//! An action may cause another event: `Apply` causes `Applied`. Such events wait in a queue until all actions of the current
//! step are performed. Every storage error, also that of a read, becomes `WriteFailed`, which halts the node. The remaining
//! messages of the step are still safe to send, because the node releases a message only after its write is durable.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use core::ops::ControlFlow;

use super::Replica;
use super::writes::{CATCH_UP_READ, CatchUp};
use crate::replica::apply::applier::{Applier, Commit, CommittedEntry};
use crate::replica::apply::machine_task::{WaitingWork, split_marker, unknown_outcomes};
use crate::replica::request::{Outcome, Reply, RequestId};
use crate::traits::snapshot_stream::CHUNK_BYTES;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::Action;
use crate::types::error::{Fault, StorageError};
use crate::types::event::Event;
use crate::types::message::SnapshotMeta;
use crate::types::notice::Notice;
use crate::types::{LogIndex, Term};

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    pub(crate) fn handle(&mut self, event: Event) {
        self.events.push_back(event);
        self.run();
    }

    pub(crate) fn run(&mut self) {
        while let Some(event) = self.events.pop_front().or_else(|| self.take_marker()) {
            if let Event::Restored(_) = event
                && let Some(snapshot) = &self.node.incoming_snapshot
            {
                self.apply_state.clone_from(&snapshot.meta.apply_state);
                self.own_writes.restored(&self.apply_state.origins, &mut self.replies);
                (self.compaction.applied_bytes, self.compaction.snapshot_bytes) = (0, snapshot.next_offset);
                self.stored = Default::default();
            }
            let mut actions = core::mem::take(&mut self.actions);
            self.node.step_into(event, &mut actions);
            for action in actions.drain(..) {
                self.perform(action);
            }
            self.actions = actions;
        }
        if self.is_snapshot_requested || self.is_snapshot_due() {
            self.create_snapshot();
        }
    }

    pub(crate) fn perform(&mut self, action: Action) {
        match action {
            Action::Send(message) => self.transport.send(message),
            Action::Persist(write) => {
                self.begun = write.id;
                if let Err(error) = self.node.storage_mut().write(write) {
                    self.events.push_back(Event::WriteFailed(error));
                }
            }
            Action::Apply { first, last } => match self.skip_stored(first, last) {
                Ok(Some(first)) => self.begin_work(WaitingWork::Apply { first, last }),
                Ok(None) => self.events.push_back(Event::Applied(last)),
                Err(fault) => self.events.push_front(fault.into()),
            },
            Action::Restore(meta) => {
                self.notice(Notice::SnapshotReceived { index: meta.last_included_index });
                self.restored_bytes = 0;
                self.begin_work(WaitingWork::Restore(meta));
            }
            Action::Halt(fault) => self.notice(Notice::Halted(fault)),
            Action::ReadReady { read: CATCH_UP_READ, .. } => self.catch_up = CatchUp::Done,
            Action::ReadFailed { read: CATCH_UP_READ, .. } => self.catch_up = CatchUp::Failed,
            Action::ReadReady { read, kind, .. } => {
                self.end_read(read, Outcome::Readable { index: self.node.last_applied(), kind });
            }
            Action::ReadFailed { read, reason } => self.end_read(read, Outcome::Refused(reason)),
            // `due_bytes` has checked that the node accepts the proposal.
            Action::ProposalAppended { .. } | Action::ProposalRefused(_) => {}
            Action::Notice(Notice::DiskReplaced { id }) if id == self.node.config.id => self.on_own_disk_replaced(),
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

    /// With `tasks`, the caller runs the state machine, usually on another thread.
    fn begin_work(&mut self, work: WaitingWork) {
        match work {
            WaitingWork::Apply { first, last } if self.applies_itself() && self.work_budget() > 0 => {
                self.apply(first, last)
            }
            WaitingWork::Restore(meta) if self.tasks.is_none() => self.restore(&meta),
            work => self.queue_work(work),
        }
    }

    /// Leaves the entries beyond the budget of work to a task.
    fn apply(&mut self, first: LogIndex, last: LogIndex) {
        let (first_reply, budget, mut work) = (self.replies.len(), self.work_budget(), 0_usize);
        let admitted = self.admit_entries(first, last, |applier, mut entry, replies, events| {
            let applied = applier.apply(&mut entry, replies, events);
            work = work.saturating_add(entry.work);
            replies.extend(unknown_outcomes([entry]));
            applied.map(|()| if work <= budget { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        });
        let (commit, marker) = split_marker(admitted);
        self.spend_work(work);
        self.queue_remaining(&commit, last);
        let event = self.applier.commit(commit, &mut self.replies, first_reply);
        self.finish_apply(event, marker);
    }

    /// Passes the committed entries from `first` to `last` to `visit`, until it returns `Break`. The entries are recorded in
    /// the apply state, so `visit` must apply them. Returns their commit, and the marker to install after it.
    pub(crate) fn admit_entries(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        mut visit: impl FnMut(
            &mut Applier<M>,
            CommittedEntry,
            &mut VecDeque<Reply>,
            &mut VecDeque<Event>,
        ) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(Commit, Option<Box<SnapshotMeta>>), Fault> {
        let marker = self.next_marker()?.map(Box::new);
        let (mut end, mut term) = (first.prev(), Term(0));
        'entries: while end < last {
            let entries = self.node.entries(end.next(), last)?;
            entries.first().ok_or(StorageError::OutOfRange { index: end.next(), last: end })?;
            for entry in entries.iter() {
                let digest = self.node.digest(entry.index)?;
                let (batch, requests, work) = self.own_writes.admit(&mut self.apply_state, entry);
                // A snapshot follows an upgrade, so that a later release need not support the previous version.
                let cost = if batch.is_some_and(|batch| batch.is_upgrade()) { usize::MAX } else { entry.cost() };
                self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(cost);
                (end, term) = (entry.index, entry.term);
                let committed = CommittedEntry { entry: entry.clone(), digest, batch, requests, work };
                if visit(&mut self.applier, committed, &mut self.replies, &mut self.events)?.is_break() {
                    break 'entries;
                }
            }
        }
        Ok((Commit { last: end, position: self.position_after(end, term), must_flush: marker.is_some() }, marker))
    }

    /// Queues the result of [`Applier::commit`]. A fault comes first, so that the node appends no report of a wrong state.
    pub(crate) fn finish_apply(&mut self, event: Event, marker: Option<Box<SnapshotMeta>>) {
        if !matches!(event, Event::Applied(_)) {
            return self.events.push_front(event);
        }
        // A restart repeats the work since the last snapshot (fault P6).
        let work = core::mem::take(&mut self.applier.facts.work) / WORK_PER_BYTE;
        self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(work);
        self.events.push_back(event);
        if marker.is_some() {
            self.compaction.flushed = marker;
        }
    }

    fn restore(&mut self, meta: &SnapshotMeta) {
        let position = self.position_of_snapshot(meta);
        let mut read = |offset| self.node.storage().snapshot_chunk(meta.last_included_index, offset, CHUNK_BYTES);
        self.events.push_back(self.applier.restore_received(meta, &position, &mut read));
    }

    /// Queues a notice. If it reports a halt, all waiting commands get their reply.
    pub(crate) fn notice(&mut self, notice: Notice) {
        const NOTICES_MAX: usize = 100;
        match &notice {
            Notice::RoleChanged { .. } => self.on_leader_changed(),
            Notice::Halted(_) => {
                self.snapshot = None;
                self.transport.discard_data();
                self.own_writes.halt(&mut self.replies);
                self.revoke_reads();
                self.abort_cluster_requests();
            }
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
}

/// This much [work](crate::CommandNeeds::work) counts as one byte towards the next snapshot. It is a worst case, which few commands reach.
const WORK_PER_BYTE: usize = 256;
