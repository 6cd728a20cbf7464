//! Runs a slow state machine on another thread.
//!
//! Normally a [`Replica`] calls its state machine itself, and does nothing else meanwhile. A command that takes longer than
//! an election timeout would then cost a leader its leadership (fault P4). Instead, the replica can hand out all work as
//! [`MachineTask`]s, and continue with the protocol while a task runs.
//!
//! At most one task exists at a time, because it owns the state machine. A task
//!
//! 1. begins a snapshot, if one is due: the replica has already recorded which entry it covers;
//! 2. answers the confirmed queries, which need no later entries;
//! 3. applies committed entries, or restores a received snapshot.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use bytes::Bytes;

use super::Replica;
use super::applier::{Applier, CommittedEntry, read_snapshot};
use super::queries::{ConfirmedQuery, query_cost};
use super::writes::visit_committed;
use crate::error::StorageError;
use crate::event::Event;
use crate::message::SnapshotMeta;
use crate::request::{Outcome, Reply, RequestId};
use crate::state_machine::StateMachine;
use crate::storage::Storage;
use crate::transport::Transport;
use crate::types::{Digest, LogIndex};

/// Work of a state machine, from [`Replica::take_task`]. Call [`run`](Self::run) on any thread, then
/// [`Replica::finish_task`].
#[derive(Debug)]
pub struct MachineTask<M> {
    applier: Applier<M>,
    snapshot: SnapshotStep,
    queries: VecDeque<ConfirmedQuery>,
    /// Cost of the queries that have been answered.
    answered_bytes: usize,
    last_applied: LogIndex,
    work: TaskWork,
    replies: VecDeque<Reply>,
    events: VecDeque<Event>,
}

#[derive(Debug)]
enum SnapshotStep {
    None,
    Begin,
    /// With the digest of the state, and the first bytes.
    Begun(Digest, Bytes),
}

#[derive(Debug)]
enum TaskWork {
    None,
    Apply(Vec<CommittedEntry>, LogIndex),
    Restore(Box<SnapshotMeta>, Vec<u8>),
}

#[derive(Debug)]
pub(super) struct TaskQueue<M> {
    /// For the next task.
    pub(super) waiting: VecDeque<WaitingWork>,
    /// Replaces the state machine while a task has it. `None` meanwhile.
    placeholder: Option<Applier<M>>,
}

impl<M> TaskQueue<M> {
    pub(super) fn is_idle(&self) -> bool {
        self.placeholder.is_some() && self.waiting.is_empty()
    }
}

/// Work of the state machine.
#[derive(Debug)]
pub(super) enum WaitingWork {
    Apply { first: LogIndex, last: LogIndex },
    Restore(Box<SnapshotMeta>),
}

impl<M: StateMachine> MachineTask<M> {
    /// Does the work.
    #[must_use]
    pub fn run(mut self) -> Self {
        if matches!(self.snapshot, SnapshotStep::Begin) {
            match self.applier.begin_snapshot() {
                Ok((state, bytes)) => self.snapshot = SnapshotStep::Begun(state, bytes),
                Err(event @ Event::SnapshotChangedState) => return self.abort(event),
                Err(event) => self.events.push_back(event),
            }
        }
        let mut reply_bytes = 0_usize;
        while reply_bytes < REPLY_BYTES_MAX
            && let Some(ConfirmedQuery { request, query, kind }) = self.queries.pop_front()
        {
            let reply = self.applier.machine.query(&query);
            self.answered_bytes = self.answered_bytes.saturating_add(query_cost(&query));
            reply_bytes = reply_bytes.saturating_add(reply.len());
            let outcome = Outcome::Answered { index: self.last_applied, reply, kind };
            self.replies.push_back(Reply { request, outcome });
        }
        match core::mem::replace(&mut self.work, TaskWork::None) {
            TaskWork::None => {}
            TaskWork::Apply(entries, last) => self.apply(entries, last),
            TaskWork::Restore(meta, state) => self.events.push_back(self.applier.restore(&meta, &state)),
        }
        self
    }

    /// The state is wrong, so it must not produce replies. `event` halts the node.
    fn abort(mut self, event: Event) -> Self {
        if let TaskWork::Apply(entries, _) = core::mem::replace(&mut self.work, TaskWork::None) {
            self.replies.extend(unknown_outcomes(entries));
        }
        self.events.push_back(event);
        self
    }

    fn apply(&mut self, entries: Vec<CommittedEntry>, last: LogIndex) {
        let mut entries = entries.into_iter();
        for entry in entries.by_ref() {
            if self.applier.apply(entry, &mut self.replies, &mut self.events).is_break() {
                self.replies.extend(unknown_outcomes(entries));
                return;
            }
        }
        self.events.push_back(Event::Applied(last));
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Hands out the work of the state machine as [`MachineTask`]s. Use it for a state machine that may take longer than
    /// a fraction of the election timeout. [`machine`](Self::machine) returns `placeholder` while a task runs.
    #[must_use]
    pub fn with_tasks(mut self, placeholder: M) -> Self {
        let placeholder = Some(Applier::placeholder(placeholder));
        self.tasks = Some(TaskQueue { waiting: VecDeque::new(), placeholder });
        self
    }

    pub(super) fn is_machine_away(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.placeholder.is_none())
    }

    fn return_machine(&mut self, applier: Applier<M>) {
        let placeholder = core::mem::replace(&mut self.applier, applier);
        if let Some(tasks) = &mut self.tasks {
            tasks.placeholder = Some(placeholder);
        }
    }

    /// Whether [`take_task`](Self::take_task) returns a task.
    #[must_use]
    pub fn has_task(&self) -> bool {
        let has_work = |tasks: &TaskQueue<M>| {
            tasks.placeholder.is_some()
                && (!tasks.waiting.is_empty() || self.queries.has_confirmed() || self.begins_snapshot())
        };
        !self.is_halted() && self.tasks.as_ref().is_some_and(has_work)
    }

    fn begins_snapshot(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| !snapshot.has_begun)
    }

    /// The next work of the state machine. Returns `None` if there is none, or if another task is not finished. Call it
    /// after [`poll`](Self::poll). Queries for which `is_awaited` returns `false` do not run: their outcome is
    /// [`Outcome::Unknown`].
    pub fn take_task(&mut self, is_awaited: impl Fn(RequestId) -> bool) -> Option<MachineTask<M>> {
        if !self.has_task() {
            return None;
        }
        let (queries, abandoned): (VecDeque<_>, VecDeque<_>) =
            self.queries.take_confirmed().into_iter().partition(|query| is_awaited(query.request));
        for ConfirmedQuery { request, query, .. } in abandoned {
            self.queries.release(query_cost(&query));
            self.reply(request, Outcome::Unknown);
        }
        let snapshot = if self.begins_snapshot() { SnapshotStep::Begin } else { SnapshotStep::None };
        let tasks = self.tasks.as_mut()?;
        let mut placeholder = tasks.placeholder.take()?;
        placeholder.commands = self.applier.commands;
        let applier = core::mem::replace(&mut self.applier, placeholder);
        let work = match tasks.waiting.pop_front() {
            None => Ok(TaskWork::None),
            Some(WaitingWork::Apply { first, last }) => {
                self.committed_entries(first, last).map(|(entries, last)| TaskWork::Apply(entries, last))
            }
            Some(WaitingWork::Restore(meta)) => {
                read_snapshot(self.node.storage(), meta.last_included_index).map(|state| TaskWork::Restore(meta, state))
            }
        };
        match work {
            Ok(work) => Some(MachineTask {
                applier,
                snapshot,
                queries,
                answered_bytes: 0,
                last_applied: self.node.last_applied(),
                work,
                replies: VecDeque::new(),
                events: VecDeque::new(),
            }),
            Err(error) => {
                self.return_machine(applier);
                self.queries.put_back(queries);
                self.handle(Event::WriteFailed(error));
                None
            }
        }
    }

    /// Also returns the last of these entries. If there are too many for one task, the others wait for the next one.
    fn committed_entries(
        &mut self,
        first: LogIndex,
        last: LogIndex,
    ) -> Result<(Vec<CommittedEntry>, LogIndex), StorageError> {
        let (mut committed, mut end, mut bytes) = (Vec::new(), first, 0_usize);
        let visited = visit_committed(&self.node, (first, last), &mut self.origins, &mut self.own_writes, |next| {
            (end, bytes) = (next.entry.index, bytes.saturating_add(next.entry.cost()));
            committed.push(next);
            if bytes < ENTRY_BYTES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        match visited {
            Ok(_) => {
                if let Some(tasks) = self.tasks.as_mut().filter(|_| end < last) {
                    tasks.waiting.push_front(WaitingWork::Apply { first: end.next(), last });
                }
                Ok((committed, end))
            }
            Err(error) => {
                self.replies.extend(unknown_outcomes(committed));
                Err(error)
            }
        }
    }

    /// Takes back the state machine, and the results of its work.
    pub fn finish_task(&mut self, task: MachineTask<M>) {
        let MachineTask { mut applier, snapshot, queries, answered_bytes, replies, events, .. } = task;
        match snapshot {
            // A snapshot may have been cancelled meanwhile.
            _ if self.snapshot.is_none() => applier.machine.end_snapshot(),
            SnapshotStep::Begun(state, bytes) => self.snapshot_begun(state, bytes),
            SnapshotStep::None | SnapshotStep::Begin => {}
        }
        self.return_machine(applier);
        self.queries.release(answered_bytes);
        self.queries.put_back(queries);
        self.replies.extend(replies);
        self.events.extend(events);
        self.run();
        if core::mem::take(&mut self.is_snapshot_requested) {
            self.create_snapshot();
        }
    }
}

fn unknown_outcomes(entries: impl IntoIterator<Item = CommittedEntry>) -> impl Iterator<Item = Reply> {
    let requests = entries.into_iter().filter_map(|entry| entry.requests).flatten().flatten();
    requests.map(|request| Reply { request, outcome: Outcome::Unknown })
}

/// Limits the memory for the entries of a task. A single larger entry is still applied.
const ENTRY_BYTES_MAX: usize = 16 << 20;

/// Limits the memory for the replies of a task. The remaining queries wait for the next one.
const REPLY_BYTES_MAX: usize = 4 << 20;
