//! Passes the tasks of the replica to the pools, and their results back.

use std::sync::Arc;
use std::time::Instant;

use raft_core::replica::{DecodeTask, MachineTask, SnapshotTask};
use raft_core::{StateMachine, Storage};
use raft_typed::Replicated;

use super::Run;
use crate::error::ServerError;
use crate::group::workers::Worker;
use crate::inbox::Shared;
use crate::inbox::machine::{MachineLock, SharedMachine};
use crate::policy::task_pace::TaskPace;

/// Invariant: `pace` has a running task exactly while `machine` has one.
pub(super) struct Tasks<M> {
    machine: Worker<MachineTask<SharedMachine<M>>>,
    snapshot: Worker<SnapshotTask>,
    pub(super) decode: Worker<DecodeTask<SharedMachine<M>>>,
    pub(super) pace: TaskPace,
}

impl<M: StateMachine + Send + Sync + 'static> Tasks<M> {
    pub(super) fn new(shared: &Arc<Shared>, lock: Arc<MachineLock<M>>) -> Self {
        let pools = &shared.host.pools;
        Self {
            machine: Worker::new(&pools.machine, shared, move |task: MachineTask<_>, serve| lock.run_task(task, serve)),
            snapshot: Worker::new(&pools.snapshot, shared, SnapshotTask::run),
            decode: Worker::new(&pools.decode, shared, |task: DecodeTask<_>, _| task.run()),
            pace: TaskPace::new(Instant::now()),
        }
    }

    /// Blocks until no task uses the state machine any more.
    pub(super) fn join(self) {
        self.snapshot.join();
        self.machine.join();
    }
}

impl<A: Replicated, S: Storage + 'static> Run<A, S> {
    pub(super) fn finish_tasks(&mut self) -> Result<(), ServerError> {
        if let Some(task) = self.tasks.machine.finished()? {
            self.count_lease_ticks();
            self.tasks.pace.end();
            self.replica.finish_task(task);
        }
        while let Some(task) = self.tasks.decode.finished()? {
            self.count_lease_ticks();
            self.replica.finish_receive(task);
        }
        while let Some(task) = self.tasks.snapshot.finished()? {
            self.replica.finish_snapshot_task(task);
        }
        Ok(())
    }

    pub(super) fn start_tasks(&mut self, now: Instant) {
        let is_awaited = !self.callers.is_empty()
            || self.inputs.has_deferred()
            || self.ready_at.is_some()
            || self.shared.has_watchers()
            || self.replica.awaits_digest_entry();
        let Tasks { machine, snapshot, pace, .. } = &mut self.tasks;
        if pace.is_due(is_awaited, now)
            && let Some(task) = self.replica.take_task()
        {
            pace.begin(now);
            machine.run(task);
        }
        if let Some(task) = self.replica.take_snapshot_task() {
            snapshot.run(task);
        }
        // Both may wait for a chunk of a snapshot, so `||` would not do.
        if machine.serve(&mut self.replica) | snapshot.serve(&mut self.replica) {
            self.shared.request_poll();
        }
    }
}
