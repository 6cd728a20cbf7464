//! Hands out the work that runs the application's code, which may take too long for the thread that sends heartbeats.

use core::time::Duration;

use bytes::Bytes;

use super::Replica;
use super::apply::machine_task::MachineTask;
use super::inputs::{Input, Now};
use super::snapshot::task::{SnapshotRequest, SnapshotTask};
use super::writes::decode_task::DecodeTask;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::StorageError;

/// Work from [`Replica::next_task`]. Call [`run`](Self::run) on any thread, and pass the result back as
/// [`Input::Finished`]. Tasks of one kind must return in order. Give each kind a thread of its
/// own, so that a long snapshot doesn't delay commands.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "few tasks exist at a time, and a box would cost an allocation")]
pub enum Task<M> {
    /// Decodes the commands in a message from another server.
    Decode(DecodeTask),
    /// Applies committed entries, or does other work that needs the state machine.
    Machine(MachineTask<M>),
    /// Writes or verifies a snapshot.
    Snapshot(SnapshotTask),
}

impl<M: StateMachine> Task<M> {
    /// Does the work. `serve` passes a request for a chunk of a snapshot to [`Replica::serve`], and returns its result.
    #[must_use]
    pub fn run(self, serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>) -> Self {
        match self {
            Self::Decode(task) => Self::Decode(task.run()),
            Self::Machine(task) => Self::Machine(task.run(serve)),
            Self::Snapshot(task) => Self::Snapshot(task.run(serve)),
        }
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The next task that is due. Take all of them after each [`poll`](Self::poll).
    pub fn next_task(&mut self) -> Option<Task<M>> {
        if let Some(task) = self.decode_tasks.pop_front() {
            return Some(Task::Decode(task));
        }
        if self.is_machine_task_due()
            && let Some(task) = self.take_task()
        {
            self.next_task_at = self.clocks.uptime().saturating_add(INTERVAL);
            return Some(Task::Machine(task));
        }
        let task = self.discard_tasks.pop().or_else(|| self.snapshot.as_mut()?.task.take())?;
        self.snapshot_tasks += 1;
        Some(Task::Snapshot(task))
    }

    /// Replaces [`poll`](Self::poll) and [`next_task`](Self::next_task) in a program without threads: it polls, and
    /// runs all tasks in place. The server sends no heartbeats meanwhile, and has each new snapshot in memory as a whole.
    pub fn run_tasks(&mut self, now: Now) {
        loop {
            self.poll(now);
            if let Some(task) = self.next_task() {
                let task = task.run(&mut |request| self.serve(request));
                self.accept(now, Input::Finished(task));
            } else if !self.batch.is_open() {
                return;
            }
        }
    }

    /// A task costs two context switches. So while nobody waits for the committed entries, they accumulate for a moment.
    fn is_machine_task_due(&self) -> bool {
        self.clocks.uptime() >= self.next_task_at
            || !self.callers.is_empty()
            || self.clients.have_queued_writes
            || self.node.is_watched()
            || self.node.last_applied() < self.readable_at
            || self.awaits_digest_entry()
    }
}

/// The least time between two tasks that nobody waits for. No timer ends it: the next input or tick does.
const INTERVAL: Duration = Duration::from_millis(5);
