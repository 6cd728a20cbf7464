//! Hands out the work that runs the application's code, which may take too long for the thread that sends heartbeats.

use bytes::Bytes;

use super::Replica;
use super::chunks::SnapshotRequest;
use super::effects::Effects;
use super::inputs::{Input, Now};
use super::machine::schedule::{Demand, Interval, TaskResult};
use super::machine::task::MachineTask;
use super::snapshots::task::SnapshotTask;
use super::writes::decode_task::DecodeTask;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::StorageError;
use crate::types::message::SnapshotChunk;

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
        if let Some(task) = self.writes.next_decode_task() {
            return Some(Task::Decode(task));
        }
        if let Some(task) = self.take_machine_task() {
            return Some(Task::Machine(task));
        }
        self.snapshots.next_task().map(Task::Snapshot)
    }

    /// Replaces [`poll`](Self::poll) and [`next_task`](Self::next_task) in a program without threads: it polls, and
    /// runs all tasks in place. The server sends no heartbeats meanwhile, and has each new snapshot in memory as a whole.
    pub fn run_tasks(&mut self, now: Now) {
        loop {
            self.poll(now);
            if let Some(task) = self.next_task() {
                let task = task.run(&mut |request| self.serve(request));
                self.accept(now, Input::Finished(task));
            } else if self.writes.wait_for_open_batch().is_none() {
                return;
            }
        }
    }

    fn take_machine_task(&mut self) -> Option<MachineTask<M>> {
        let demand = Demand {
            uptime: self.clocks.uptime(),
            is_awaited: !self.callers.is_empty() || self.clients.have_queued_writes,
            to_freeze: self.snapshots.to_freeze(),
            has_snapshot_work: self.snapshots.has_work(),
        };
        let (mut task, unread) = self.machine.take_task(&self.node, demand)?;
        if let Some(unread) = unread {
            let must_flush = self.snapshots.begin_flush(&self.node, &self.machine_state());
            let interval = Interval { applied_bytes: self.snapshots.applied_bytes(), must_flush };
            let claim = |entry: &_, applies, origins: &_, effects: &mut Effects| {
                self.writes.claim(entry, applies, origins, effects)
            };
            let bytes = self.machine.add_entries(&self.node, &mut task, unread, interval, claim, &mut self.effects);
            self.snapshots.count_applied(bytes);
        }
        Some(task)
    }

    pub(super) fn finish_task(&mut self, task: MachineTask<M>) {
        let TaskResult { work_bytes, flushed, frozen } = self.machine.finish_task(&self.node, task, &mut self.effects);
        self.writes.on_applied();
        if let Some(refusal) = self.machine.dispute() {
            self.after_dispute(refusal);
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

    /// Begins a snapshot of the current state, which then compacts the log except for
    /// [`Config::tail_bytes`](crate::Config::tail_bytes). [`poll`](Self::poll) writes its chunks, and a
    /// [notice](super::Output::Notice) reports the result.
    pub fn create_snapshot(&mut self) {
        self.snapshots.create(&self.node, &self.machine_state(), self.machine.apply_state(), &mut self.effects);
        self.settle();
    }

    /// Returns a chunk of the installed snapshot, for a backup; `None` if there is no snapshot. Compaction waits while
    /// a backup makes progress.
    ///
    /// If the state is in a database, this may first begin a snapshot. Until that is installed, the chunk is empty and
    /// not `done`: ask again later.
    ///
    /// # Errors
    /// The storage cannot be read, the snapshot is shorter than `offset`, or it cannot be written.
    pub fn snapshot_chunk(&mut self, offset: u64, max_bytes: usize) -> Result<Option<SnapshotChunk>, StorageError> {
        let chunk = self.snapshots.installed_chunk(&self.node, offset, max_bytes, self.stepper.durable())?;
        // The request may have made a snapshot due.
        if chunk.as_ref().is_some_and(|chunk| chunk.data.is_empty() && !chunk.done) {
            self.run();
        }
        Ok(chunk)
    }

    /// Whether a request should be served now. Otherwise let its task wait, and ask again after the next
    /// [`poll`](Self::poll). This limits the memory of a snapshot, and the delay that it causes for clients.
    #[must_use]
    pub fn is_ready_for(&self, request: &SnapshotRequest) -> bool {
        self.snapshots.is_ready_for(&self.node, request, &self.machine_state())
    }

    /// Serves the request of a [`SnapshotTask`] or a [`MachineTask`](crate::replica::MachineTask), whether the replica
    /// [is ready](Self::is_ready_for) or not. Call [`poll`](Self::poll) afterwards.
    ///
    /// # Errors
    /// The snapshot was cancelled, or the storage cannot be read. The task handles the error.
    pub fn serve(&mut self, request: SnapshotRequest) -> Result<Bytes, StorageError> {
        self.snapshots.serve(&self.node, request)
    }
}
