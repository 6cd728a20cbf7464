//! Runs a slow state machine on another thread.
//!
//! Normally a [`Replica`] calls its state machine itself, and does nothing else meanwhile. A command that takes longer than
//! an election timeout would then cost a leader its leadership (fault P4). Instead, the replica can hand out all work as
//! [`MachineTask`]s, and continue with the protocol while a task runs.
//!
//! At most one task exists at a time, because it owns the state machine. A task
//!
//! 1. freezes the state for a snapshot, if one is due: the replica has already recorded which entry it covers;
//! 2. applies committed entries, or restores a received snapshot.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use bytes::Bytes;

use super::applier::{Applier, Commit, CommittedEntry};
use crate::replica::Replica;
use crate::replica::request::{Outcome, Reply};
use crate::replica::snapshot::Phase;
use crate::replica::snapshot::task::{SnapshotId, SnapshotRequest};
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::{CommandNeeds, StateMachine};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::{Fault, StorageError};
use crate::types::event::Event;
use crate::types::message::SnapshotMeta;
use crate::types::{Digest, LogIndex};

/// Work of a state machine, from [`Replica::take_task`]. Call [`run`](Self::run) on any thread, then
/// [`Replica::finish_task`].
#[derive(Debug)]
pub struct MachineTask<M> {
    applier: Applier<M>,
    /// The snapshot for which the task freezes the state, and the result.
    snapshot: Option<SnapshotId>,
    frozen: Option<(Digest, FrozenState)>,
    work: TaskWork,
    /// To install if the work succeeds.
    marker: Option<Box<SnapshotMeta>>,
    replies: VecDeque<Reply>,
    events: VecDeque<Event>,
}

#[derive(Debug)]
enum TaskWork {
    None,
    Apply(Vec<CommittedEntry>, Result<Commit, Fault>),
    /// With the event for the node.
    Applied(Event),
    /// With the position for a database.
    Restore(Box<SnapshotMeta>, Bytes),
}

#[derive(Debug)]
pub(crate) struct TaskQueue<M> {
    /// For the next task.
    waiting: VecDeque<WaitingWork>,
    /// Replaces the state machine while a task has it. `None` meanwhile.
    placeholder: Option<Applier<M>>,
    /// See [`Replica::applying_itself`].
    only_snapshots: bool,
    /// The [work](CommandNeeds::work) that the replica may still do itself before the next [`poll`](Replica::poll).
    work_budget: usize,
}

impl<M> TaskQueue<M> {
    pub(crate) fn is_idle(&self) -> bool {
        self.placeholder.is_some() && self.waiting.is_empty()
    }
}

/// Work of the state machine.
#[derive(Debug)]
pub(crate) enum WaitingWork {
    Apply { first: LogIndex, last: LogIndex },
    Restore(Box<SnapshotMeta>),
}

impl<M: StateMachine> MachineTask<M> {
    /// Does the work. A restore reads its snapshot through `serve`, which passes a request to [`Replica::serve`], and returns
    /// its result.
    #[must_use]
    pub fn run(mut self, serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>) -> Self {
        if self.snapshot.is_some() {
            self.frozen = Some((self.applier.machine.digest(), self.applier.machine.snapshot()));
        }
        match core::mem::replace(&mut self.work, TaskWork::None) {
            TaskWork::None | TaskWork::Applied(_) => {}
            TaskWork::Apply(entries, commit) => self.work = TaskWork::Applied(self.apply(entries, commit)),
            TaskWork::Restore(meta, position) => {
                let mut read = |offset| serve(SnapshotRequest::read((meta.last_included_index, 0), offset));
                self.events.push_back(self.applier.restore_received(&meta, &position, &mut read));
            }
        }
        self
    }

    /// The state machine, for [reads](Replica::read) while the task waits for its thread.
    #[must_use]
    pub const fn machine(&self) -> &M {
        &self.applier.machine
    }

    fn apply(&mut self, mut entries: Vec<CommittedEntry>, commit: Result<Commit, Fault>) -> Event {
        let first_reply = self.replies.len();
        let result = commit.and_then(|commit| {
            let apply = |entry| self.applier.apply(entry, &mut self.replies, &mut self.events);
            entries.iter_mut().try_for_each(apply).map(|()| commit)
        });
        self.replies.extend(unknown_outcomes(entries));
        self.applier.commit(result, &mut self.replies, first_reply)
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Hands out the work of the state machine as [`MachineTask`]s, and that on snapshots as
    /// [`SnapshotTask`](crate::replica::SnapshotTask)s. Use it for a state machine that may take longer than a fraction of the election
    /// timeout. [`machine`](Self::machine) returns `placeholder` while a task has the state machine.
    #[must_use]
    pub fn with_tasks(mut self, placeholder: M) -> Self {
        let placeholder = Some(Applier::new(placeholder, None));
        self.tasks = Some(TaskQueue {
            waiting: VecDeque::new(),
            placeholder,
            only_snapshots: false,
            work_budget: WORK_PER_POLL,
        });
        self
    }

    /// After [`with_tasks`](Self::with_tasks): applies commands without tasks, which saves two context
    /// switches per batch. Use it for a large state whose commands are fast. If the committed commands may cause much
    /// [work](CommandNeeds::work) together, a task applies them nevertheless (fault P6).
    #[must_use]
    pub fn applying_itself(mut self) -> Self {
        self.tasks.iter_mut().for_each(|tasks| tasks.only_snapshots = true);
        self
    }

    /// Whether the replica calls the state machine now, instead of leaving that to a task.
    pub(crate) fn applies_itself(&self) -> bool {
        self.tasks.as_ref().is_none_or(|tasks| tasks.only_snapshots && tasks.is_idle()) && !self.must_freeze()
    }

    pub(crate) fn queue_work(&mut self, work: WaitingWork) {
        if let Some(tasks) = &mut self.tasks {
            tasks.waiting.push_back(work);
        }
    }

    /// Without tasks, the replica has to do all work itself.
    pub(crate) fn work_budget(&self) -> usize {
        self.tasks.as_ref().map_or(usize::MAX, |tasks| tasks.work_budget)
    }

    pub(crate) fn spend_work(&mut self, work: usize) {
        self.tasks.iter_mut().for_each(|tasks| tasks.work_budget = tasks.work_budget.saturating_sub(work));
    }

    pub(crate) fn renew_work_budget(&mut self) {
        self.tasks.iter_mut().for_each(|tasks| tasks.work_budget = WORK_PER_POLL);
    }

    /// Leaves the entries after `commit`, up to `last`, to the next task.
    pub(crate) fn queue_remaining(&mut self, commit: &Result<Commit, Fault>, last: LogIndex) {
        if let (Some(tasks), Ok(commit)) = (&mut self.tasks, commit)
            && commit.last < last
        {
            tasks.waiting.push_front(WaitingWork::Apply { first: commit.last.next(), last });
        }
    }

    pub(crate) fn is_machine_away(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.placeholder.is_none())
    }

    /// Whether [`take_task`](Self::take_task) returns a task.
    #[must_use]
    pub fn has_task(&self) -> bool {
        let has_work =
            |tasks: &TaskQueue<M>| tasks.placeholder.is_some() && (!tasks.waiting.is_empty() || self.must_freeze());
        !self.is_halted() && self.tasks.as_ref().is_some_and(has_work)
    }

    fn must_freeze(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.phase == Phase::Freezing)
    }

    /// The next work of the state machine. Returns `None` if there is none, or if another task is not finished. Call it
    /// after [`poll`](Self::poll).
    pub fn take_task(&mut self) -> Option<MachineTask<M>> {
        if !self.has_task() {
            return None;
        }
        let (work, marker) = match self.tasks.as_mut()?.waiting.pop_front() {
            None => (TaskWork::None, None),
            Some(WaitingWork::Apply { first, last }) => self.committed_entries(first, last),
            Some(WaitingWork::Restore(meta)) => {
                let position = self.position_of_snapshot(&meta);
                (TaskWork::Restore(meta, position), None)
            }
        };
        let mut placeholder = self.tasks.as_mut()?.placeholder.take()?;
        placeholder.facts = self.applier.facts;
        Some(MachineTask {
            applier: core::mem::replace(&mut self.applier, placeholder),
            snapshot: self.snapshot.as_ref().filter(|_| self.must_freeze()).map(|snapshot| snapshot.id),
            frozen: None,
            work,
            marker,
            replies: VecDeque::new(),
            events: VecDeque::new(),
        })
    }

    /// If there are too many entries for one task, the others wait for the next one.
    fn committed_entries(&mut self, first: LogIndex, last: LogIndex) -> (TaskWork, Option<Box<SnapshotMeta>>) {
        let (mut committed, mut bytes, mut work) = (Vec::new(), 0_usize, 0_usize);
        let (commit, marker) = split_marker(self.admit_entries(first, last, |_, next, _, _| {
            (bytes, work) = (bytes.saturating_add(next.entry.cost()), work.saturating_add(next.work));
            committed.push(next);
            let has_room = bytes < ENTRY_BYTES_MAX && work < OWN_WORK_MAX;
            Ok(if has_room { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        }));
        self.queue_remaining(&commit, last);
        (TaskWork::Apply(committed, commit), marker)
    }

    /// Takes back the state machine, and the results of its work.
    pub fn finish_task(&mut self, task: MachineTask<M>) {
        let MachineTask { applier, snapshot, frozen, work, marker, replies, events } = task;
        let placeholder = core::mem::replace(&mut self.applier, applier);
        if let Some(tasks) = &mut self.tasks {
            tasks.placeholder = Some(placeholder);
        }
        self.replies.extend(replies);
        self.events.extend(events);
        if let TaskWork::Applied(event) = work {
            self.finish_apply(event, marker);
        }
        // The snapshot may have been cancelled meanwhile.
        if let Some((state, frozen)) = frozen.filter(|_| self.snapshot.as_ref().map(|own| own.id) == snapshot) {
            self.snapshot_frozen(state, frozen);
        }
        self.run();
    }
}

pub(crate) fn split_marker(
    admitted: Result<(Commit, Option<Box<SnapshotMeta>>), Fault>,
) -> (Result<Commit, Fault>, Option<Box<SnapshotMeta>>) {
    admitted.map_or_else(|fault| (Err(fault), None), |(commit, marker)| (Ok(commit), marker))
}

/// The replies to the requests whose commands were not applied.
pub(crate) fn unknown_outcomes(entries: impl IntoIterator<Item = CommittedEntry>) -> impl Iterator<Item = Reply> {
    let requests = entries.into_iter().flat_map(|entry| entry.requests).flatten();
    requests.map(|request| Reply { request, outcome: Outcome::Unknown })
}

/// Limits the memory for the entries of a task. A single larger entry is still applied.
const ENTRY_BYTES_MAX: usize = 16 << 20;

/// Limits the work of a task for this server's own commands, and with it the memory for their replies.
const OWN_WORK_MAX: usize = 8 * CommandNeeds::WORK_MAX;

/// Keeps the pauses between heartbeats far below an election timeout.
const WORK_PER_POLL: usize = 2 * CommandNeeds::WORK_MAX;
