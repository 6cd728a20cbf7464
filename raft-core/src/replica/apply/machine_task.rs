//! The work of the state machine, which may run on another thread.
//!
//! A command may take longer than an election timeout, and must not cost a leader its leadership (fault P4). So a [`Replica`] hands out
//! this work as [`MachineTask`]s, and continues with the protocol while a task runs.
//!
//! At most one task exists at a time, because it owns the state machine. A task
//!
//! 1. freezes the state for a snapshot, if one is due: the replica has already recorded which entry it covers;
//! 2. applies committed entries, restores a received snapshot, or computes a digest for a comparison.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;

use super::applier::{Applier, Commit, CommittedEntry};
use super::digests::OwnDigests;
use super::panics::catch_inspection;
use crate::replica::Replica;
use crate::replica::request::{Outcome, Reply};
use crate::replica::snapshot::Phase;
use crate::replica::snapshot::task::{SnapshotId, SnapshotRequest};
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::{Fault, StorageError};
use crate::types::event::Event;
use crate::types::message::{SnapshotMeta, StateDigest, StateReport};
use crate::types::{Digest, LogIndex, Payload, Term};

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
    Restored(Event),
    /// The current state is that after this entry.
    Digest(LogIndex),
    Digested(StateReport),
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
        if let Some((index, _)) = self.snapshot {
            self.applier.facts.usage.retained_size = 0;
            let Applier { machine, facts, version, .. } = &self.applier;
            match catch_inspection(index, "the digest", || machine.digest().comparable(facts.versions, *version)) {
                Ok(digest) => self.frozen = Some((digest, machine.snapshot())),
                Err(fault) => self.events.push_back(fault.into()),
            }
        }
        match core::mem::replace(&mut self.work, TaskWork::None) {
            TaskWork::None | TaskWork::Applied(_) | TaskWork::Restored(_) | TaskWork::Digested(_) => {}
            TaskWork::Digest(index) => self.work = self.digest(index),
            TaskWork::Apply(entries, commit) => self.work = TaskWork::Applied(self.apply(entries, commit)),
            TaskWork::Restore(meta, position) => {
                let mut read = |offset| serve(SnapshotRequest::read((meta.last_included_index, 0), offset));
                self.work = TaskWork::Restored(self.applier.restore_received(&meta, &position, &mut read));
            }
        }
        self
    }

    /// The state machine, for [reads](Replica::read) while the task waits for its thread.
    #[must_use]
    pub const fn machine(&self) -> &M {
        &self.applier.machine
    }

    /// Whether the state must not be read: the task has yet to check it against a recorded digest, or has found it wrong.
    #[must_use]
    pub fn is_state_unverified(&self) -> bool {
        match &self.work {
            TaskWork::Applied(Event::MachineFailed(fault)) => {
                matches!(**fault, Fault::ReplayDiffers { .. } | Fault::StateDiverged { .. })
            }
            TaskWork::Apply(..) => self.applier.digests.as_ref().is_some_and(OwnDigests::is_replaying),
            TaskWork::Restore(..) => true,
            TaskWork::Restored(Event::MachineFailed(fault)) => !matches!(**fault, Fault::Version(_)),
            _ => false,
        }
    }

    fn digest(&mut self, index: LogIndex) -> TaskWork {
        match (self.applier.digest(index), &mut self.applier.digests) {
            (Ok(state), Some(digests)) => TaskWork::Digested(digests.report(StateDigest { index, state })),
            (Ok(_), None) => TaskWork::None,
            (Err(fault), _) => TaskWork::Applied(fault.into()),
        }
    }

    fn apply(&mut self, mut entries: Vec<CommittedEntry>, commit: Result<Commit, Fault>) -> Event {
        let result = commit.and_then(|commit| {
            let apply = |entry| self.applier.apply(entry, &mut self.replies);
            entries.iter_mut().try_for_each(apply).map(|()| commit)
        });
        let not_applied = entries.into_iter().flat_map(|entry| entry.requests).flatten();
        self.replies.extend(not_applied.map(|request| Reply { request, outcome: Outcome::Unknown }));
        self.applier.commit(result, &mut self.replies)
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The next work of the state machine. Returns `None` if there is none, or if another task is not finished. Call it
    /// after [`poll`](Self::poll).
    pub fn take_task(&mut self) -> Option<MachineTask<M>> {
        let snapshot = self.snapshot.as_ref().filter(|own| own.phase == Phase::Freezing).map(|own| own.id);
        if self.is_halted() || self.is_machine_away() {
            return None;
        }
        let next_digest = self.next_digest();
        let due_digest = next_digest.filter(|index| *index <= self.node.last_applied());
        let work = if due_digest.is_none() { self.next_work() } else { None };
        if snapshot.is_none() && due_digest.is_none() && work.is_none() {
            return None;
        }
        let mut task = MachineTask {
            applier: self.applier.take()?,
            snapshot,
            frozen: None,
            work: TaskWork::None,
            marker: None,
            replies: VecDeque::new(),
            events: VecDeque::new(),
        };
        if let Some(index) = due_digest {
            self.begin_digest();
            task.work = TaskWork::Digest(index);
        }
        let skipped_before = self.apply_state.skipped.steps.len();
        match work {
            None => {}
            Some(WaitingWork::Apply { first, last }) => {
                let mut entries = Vec::new();
                let commit = self.next_marker().map_err(Fault::from).and_then(|marker| {
                    task.marker = marker.map(Box::new);
                    let (last, term) = self.admit_entries(first, last, next_digest, &mut entries)?;
                    Ok(Commit { last, position: self.position_after(last, term), must_flush: task.marker.is_some() })
                });
                task.applier.expect_last_digest_entry(&entries);
                task.work = TaskWork::Apply(entries, commit);
            }
            Some(WaitingWork::Restore(meta)) => {
                let position = self.position_of_snapshot(&meta);
                task.work = TaskWork::Restore(meta, position);
            }
        }
        self.announce_skips(skipped_before);
        self.start_task_timer(match &task.work {
            TaskWork::Apply(_, Ok(commit)) => commit.last,
            TaskWork::Restore(meta, _) => meta.last_included_index,
            _ => self.node.last_applied(),
        });
        Some(task)
    }

    /// Takes back the state machine, and the results of its work. Call [`poll`](Self::poll) afterwards.
    pub fn finish_task(&mut self, task: MachineTask<M>) {
        let MachineTask { applier, snapshot, frozen, work, marker, mut replies, mut events } = task;
        let work_done = applier.facts.usage.work_done.wrapping_sub(self.facts.usage.work_done);
        self.facts = applier.facts;
        self.own_writes.pending_cost.finish_applying();
        self.applier = Some(applier);
        self.replies.append(&mut replies);
        self.events.append(&mut events);
        self.update_digest_progress();
        match work {
            TaskWork::Applied(applied @ Event::Applied(_)) => {
                // A restart repeats the work since the last snapshot (faults P6, P9).
                let work_bytes = usize::try_from(work_done / WORK_PER_BYTE).unwrap_or(usize::MAX);
                self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(work_bytes);
                self.events.push_back(applied);
                self.compaction.flushed = marker.or(self.compaction.flushed.take());
            }
            // A fault comes first, so that the node appends no report of a wrong state.
            TaskWork::Applied(fault) => self.events.push_front(fault),
            TaskWork::Restored(event) => self.events.push_back(event),
            TaskWork::Digested(report) => self.finish_digest(report),
            TaskWork::None | TaskWork::Apply(..) | TaskWork::Restore(..) | TaskWork::Digest(_) => {}
        }
        if let Some((id, (state, frozen))) = snapshot.zip(frozen) {
            self.snapshot_frozen(id, state, frozen);
        }
        self.run();
    }

    /// Runs all [`MachineTask`]s and [`SnapshotTask`](crate::replica::SnapshotTask)s in place, for a program without threads. Call it after
    /// [`poll`](Self::poll). The server sends no heartbeats meanwhile, and has each new snapshot in memory as a whole.
    pub fn run_tasks(&mut self) {
        loop {
            if let Some(task) = self.take_task() {
                let task = task.run(&mut |request| self.serve(request));
                self.finish_task(task);
            } else if let Some(task) = self.take_snapshot_task() {
                let task = task.run(&mut |request| self.serve(request));
                self.finish_snapshot_task(task);
            } else {
                return;
            }
            self.poll();
        }
    }

    pub(crate) const fn is_machine_away(&self) -> bool {
        self.applier.is_none()
    }

    /// Adds the committed entries from `first` to `last` to `admitted`, and returns the index and term of the last one added. If there
    /// are too many for one task, or a digest is due, the others wait for the next one.
    fn admit_entries(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        next_digest: Option<LogIndex>,
        admitted: &mut Vec<CommittedEntry>,
    ) -> Result<(LogIndex, Term), Fault> {
        let mut next = first;
        let mut bytes = 0_usize;
        loop {
            let entries = self.node.entries(next, last)?;
            entries.first().ok_or(StorageError::OutOfRange { index: next, last: next.prev() })?;
            for entry in entries.iter() {
                let digest = self.node.digest(entry.index)?;
                let skipped =
                    self.panics.admit(entry, &mut self.apply_state.skipped).map_err(|step| self.skip_missed(step))?;
                let (batch, requests) = self.own_writes.admit(&mut self.apply_state, entry);
                if matches!(entry.payload, Payload::Configuration(_)) {
                    self.own_writes.refuse_if_removed(entry.index, &self.apply_state.origins, &mut self.replies);
                }
                // A snapshot follows an upgrade, so that a later release need not support the previous version.
                let counted_bytes =
                    if batch.is_some_and(|batch| batch.is_upgrade()) { usize::MAX } else { entry.counted_bytes() };
                self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(counted_bytes);
                admitted.push(CommittedEntry { entry: entry.clone(), digest, batch, requests, skipped });
                next = entry.index.next();
                bytes = bytes.saturating_add(entry.counted_bytes());
                if next > last {
                    return Ok((entry.index, entry.term));
                }
                if bytes >= ENTRY_BYTES_MAX || next_digest == Some(entry.index) {
                    self.waiting_work.push_front(WaitingWork::Apply { first: next, last });
                    return Ok((entry.index, entry.term));
                }
            }
        }
    }
}

/// Limits the memory for the entries of a task. A single larger entry is still applied.
const ENTRY_BYTES_MAX: usize = 16 << 20;

/// This much [work](crate::machine::MachineUsage::work_done) counts as one byte towards the next snapshot. 64 MiB then stand for about five seconds.
const WORK_PER_BYTE: u64 = 64;
