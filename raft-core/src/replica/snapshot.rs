//! Creates a snapshot of the state machine (§7), while it continues to apply commands.
//!
//! A large state takes long to encode, and may not fit into memory twice. So the state machine only *freezes* it: it
//! captures a view that later commands do not change. A *task* on another thread encodes that view, and the event loop
//! writes the chunks to the storage.
//!
//! ```text
//!   Freezing ─────────────> Producing ───────────> Writing ──────────> Verifying ─────────────> installed
//!   the state machine       a task encodes the     the last chunks     a task reads all bytes
//!   captures its state      state; chunks go to    become durable      back from the storage
//!                           the storage
//! ```
//!
//! A snapshot replaces the log, so an unreadable one would lose the data (fault S11). It is therefore verified first.
//! Only then does an empty last chunk install it.
//!
//! `compaction.rs` decides when a snapshot begins, `pace.rs` how much is written at once (a *round*) and when, and
//! `task.rs` has the tasks.

use alloc::collections::VecDeque;
use core::fmt;

use bytes::Bytes;

use super::Replica;
use super::chunks::{SnapshotId, describe_state};
use crate::node::status::SnapshotProgress;
use crate::replica::request::length_of;
use crate::traits::snapshot_stream::{FrozenState, VerifyState};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::notice::Notice;
use crate::types::{Digest, WriteId};
use pace::Pace;
use task::{SnapshotStep, SnapshotTask};

pub(crate) mod compaction;
pub(crate) mod pace;
pub(crate) mod task;

/// The snapshot that this server is creating. There is at most one.
pub(super) struct NewSnapshot {
    pub(super) id: SnapshotId,
    meta: SnapshotMeta,
    pub(super) phase: Phase,
    /// The next task, until [`Replica::next_task`] takes it.
    pub(super) task: Option<SnapshotTask>,
    /// The state machine's check of the stored bytes. It is kept from the end of `Freezing` to the beginning of
    /// `Verifying`.
    verify: Option<VerifyState>,
    /// The chunks that the task has produced, and that are not passed to the storage yet.
    pub(super) unwritten: VecDeque<Bytes>,
    /// The bytes that were passed to the storage, durable or not.
    pub(super) written_bytes: u64,
    /// The offset of the last read of the verification, for the status.
    pub(super) verified_bytes: u64,
    /// The write of the most recent chunk; `None` before the first one.
    write: Option<WriteId>,
    pub(super) pace: Pace,
}

/// The phases in the diagram at the top of this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Freezing,
    Producing,
    Writing,
    Verifying,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins a snapshot of the current state, which then compacts the log except for
    /// [`Config::tail_bytes`](crate::Config::tail_bytes). [`poll`](Self::poll) writes its chunks, and a
    /// [notice](super::Output::Notice) reports the result.
    pub fn create_snapshot(&mut self) {
        self.is_snapshot_requested = false;
        if self.node.is_halted() || self.snapshot.is_some() {
            let refusal = if self.node.is_halted() { Refusal::Halted } else { Refusal::SnapshotInProgress };
            return self.effects.notice(Notice::SnapshotRefused(refusal));
        }

        // The snapshot must wait while a task has the state machine, while the state is still being loaded or checked
        // after the start, while a backup reads the database, or while other groups of the host hold all permits. `run`
        // then tries again after each event.
        let is_state_available =
            !self.machine.is_away() && !self.machine.is_starting(&self.node) && !self.machine.is_database_in_backup();
        let may_begin = is_state_available && self.request_snapshot_permit();
        if !may_begin {
            self.is_snapshot_requested = true;
            return self.shares.snapshot_permit.make_urgent();
        }
        self.shares.snapshot_permit.clear();

        // The next interval begins even if there turns out to be nothing to compact.
        self.compaction.begin_interval();
        // A snapshot that must free disk space keeps no entries for lagging followers.
        self.compaction.discards_tail = self.growth.begin_compaction(self.machine.facts().total_size());
        if self.node.last_applied() <= self.node.log().snapshot_index() {
            return self.effects.notice(Notice::SnapshotRefused(Refusal::Unchanged));
        }

        // The next task of the state machine freezes the state, and `snapshot_frozen` then adds the digest.
        let meta = match describe_state(&self.node, self.machine.apply_state()) {
            Ok(meta) => meta,
            Err(error) => return self.handle(Event::WriteFailed(error)),
        };
        if self.machine.facts().is_durable {
            mark!(DatabaseSnapshot);
        }
        self.snapshot_attempts = self.snapshot_attempts.saturating_add(1);
        self.snapshot = Some(NewSnapshot::new(meta, self.snapshot_attempts));
    }

    /// Whether the snapshot that was installed last survives a crash.
    pub(super) fn is_snapshot_durable(&self) -> bool {
        self.node.last_install() <= self.stepper.durable()
    }

    /// Begins `Producing`, after the state machine has captured the state with this digest.
    pub(super) fn snapshot_frozen(&mut self, id: SnapshotId, state: Digest, frozen: FrozenState) {
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id == id) else {
            // The snapshot was cancelled meanwhile. To free a large state takes too long for the event loop, so a task
            // does it.
            return self.discard_tasks.push(SnapshotTask::discard(id, frozen));
        };
        snapshot.meta.state = Some(state);
        snapshot.phase = Phase::Producing;
        snapshot.verify = Some(frozen.verify);
        snapshot.task = Some(SnapshotTask { snapshot: snapshot.id, step: SnapshotStep::Write(frozen.write) });
    }

    /// Takes back a task that has run.
    pub(super) fn finish_snapshot_task(&mut self, task: SnapshotTask) {
        self.snapshot_tasks = self.snapshot_tasks.saturating_sub(1);
        // The task may belong to a snapshot that was cancelled while it ran.
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id == task.snapshot) else { return };
        match task.step {
            // The task has not run, so it is handed out again.
            SnapshotStep::Write(_) | SnapshotStep::Verify(..) | SnapshotStep::Discard(_) => snapshot.task = Some(task),
            SnapshotStep::Failed(event) => self.handle(event),
            // All chunks are produced, but some may not be durable yet.
            SnapshotStep::Done if snapshot.phase == Phase::Producing => snapshot.phase = Phase::Writing,
            // The verification has passed, so the empty last chunk installs the snapshot.
            SnapshotStep::Done => {
                self.compaction.snapshot_bytes = snapshot.written_bytes;
                self.write_chunk(Bytes::new(), true);
            }
        }
    }

    /// Whether a snapshot is being created, or a cancelled one may still hold its frozen state.
    pub(super) fn has_snapshot_work(&self) -> bool {
        self.snapshot.is_some() || self.snapshot_tasks > 0 || !self.discard_tasks.is_empty()
    }

    /// Whether [`continue_snapshot`](Self::continue_snapshot) has work.
    pub(super) fn may_continue_snapshot(&self) -> bool {
        let Some(snapshot) = &self.snapshot else { return false };
        // Each round waits until the previous one is durable, so that chunks do not pile up before the writes of the
        // log.
        if snapshot.write.is_some_and(|write| write > self.stepper.durable()) {
            return false;
        }
        // Without chunks to write, the only work is to end `Writing`. In the other phases, a task is at work.
        if snapshot.unwritten.is_empty() {
            return snapshot.phase == Phase::Writing;
        }
        snapshot.pace.is_due(self.node.log().last().index, self.is_snapshot_urgent())
    }

    /// Writes the next round of chunks, or begins `Verifying` once all are durable.
    pub(super) fn continue_snapshot(&mut self) {
        let is_urgent = self.is_snapshot_urgent();
        let Some(snapshot) = &mut self.snapshot else { return };
        if !snapshot.unwritten.is_empty() {
            let unit = self.node.max_chunk_bytes().min(Pace::UNIT_BYTES_MAX);
            let units = snapshot.pace.next_round(self.node.log().last().index, is_urgent);
            self.write_round(units.saturating_mul(unit));
        } else if snapshot.write.is_none() {
            // The state has produced no bytes. But the storage has no snapshot to verify before its first chunk.
            self.write_chunk(Bytes::new(), false);
        } else {
            snapshot.phase = Phase::Verifying;
            let step = snapshot.verify.take().map(|verify| SnapshotStep::Verify(verify, snapshot.written_bytes));
            snapshot.task = step.map(|step| SnapshotTask { snapshot: snapshot.id, step });
        }
    }

    /// Passes up to `bytes` of the produced chunks to the storage. Cancels the snapshot if they do not fit on the disk.
    fn write_round(&mut self, mut bytes: usize) {
        // Writing a chunk may end this snapshot and begin another one, so each pass checks the id.
        let id = self.snapshot.as_ref().map(|snapshot| snapshot.id);
        while bytes > 0
            && let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| Some(snapshot.id) == id)
            && let Some(next) = snapshot.unwritten.front_mut()
        {
            let data = next.split_to(next.len().min(bytes).min(self.node.max_chunk_bytes()));
            snapshot.unwritten.pop_front_if(|rest| rest.is_empty());
            bytes = bytes.saturating_sub(data.len());

            if !self.node.storage().has_space_for_snapshot(length_of(data.len())) {
                // Try again after half of the usual interval.
                self.compaction.applied_bytes = self.limits.snapshot_every_bytes.unwrap_or(0) / 2;
                return self.handle(Event::SnapshotOutOfSpace);
            }
            self.write_chunk(data, false);
        }
    }

    /// Passes one chunk to the node, which writes it. A chunk that is `done` installs the snapshot.
    fn write_chunk(&mut self, data: Bytes, done: bool) {
        let Some(snapshot) = &mut self.snapshot else { return };
        let id = snapshot.id;
        let chunk = SnapshotChunk { meta: snapshot.meta.clone(), offset: snapshot.written_bytes, data, done };
        snapshot.written_bytes = chunk.end();
        self.handle(Event::SnapshotChunk { chunk: chunk.into(), discards_tail: self.compaction.discards_tail });

        // The event may have ended the snapshot. Otherwise the next round waits for this write.
        if let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id == id) {
            snapshot.write = Some(self.stepper.begun());
        }
    }

    /// Cleans up after the snapshot is installed, or has failed.
    pub(super) fn end_snapshot(&mut self, has_failed: bool) {
        let Some(NewSnapshot { id, task, verify, .. }) = self.snapshot.take() else { return };
        // Both may hold a frozen state, which takes too long to free on the event loop.
        if task.is_some() || verify.is_some() {
            self.discard_tasks.push(SnapshotTask::discard(id, (task, verify)));
        }

        if has_failed {
            self.compaction.retry_at = self.node.now().saturating_add(self.node.election_timeouts(RETRY_TIMEOUTS));
        } else if self.machine.facts().is_durable {
            // The state is in a database, which only makes a snapshot on demand. The next compaction may be due at once
            // and would replace it, but the transfer begins only with the follower's next response. So it is kept for
            // one election timeout.
            self.pin_snapshot(1);
        }
    }

    /// Returns the progress of the snapshot that this server receives, or else of the one that it creates.
    pub(crate) fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        if let Some(incoming) = self.node.active_incoming_snapshot() {
            let done = self.restored_bytes;
            let total = incoming.next_offset;
            let is_restoring = self.node.is_restoring();
            return Some(if is_restoring {
                SnapshotProgress::Restoring { done, total }
            } else {
                SnapshotProgress::Receiving { done: total }
            });
        }

        self.snapshot.as_ref().map(|snapshot| match snapshot.phase {
            Phase::Verifying => {
                SnapshotProgress::Verifying { done: snapshot.verified_bytes, total: snapshot.written_bytes }
            }
            Phase::Freezing | Phase::Producing | Phase::Writing => {
                SnapshotProgress::Writing { done: snapshot.written_bytes }
            }
        })
    }
}

impl NewSnapshot {
    const fn new(meta: SnapshotMeta, attempt: u64) -> Self {
        Self {
            id: (meta.last_included_index, attempt),
            meta,
            phase: Phase::Freezing,
            task: None,
            verify: None,
            unwritten: VecDeque::new(),
            written_bytes: 0,
            verified_bytes: 0,
            write: None,
            pace: Pace::new(),
        }
    }
}

impl fmt::Debug for NewSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewSnapshot").field("meta", &self.meta).field("phase", &self.phase).finish_non_exhaustive()
    }
}

/// The pause after a failed snapshot, in election timeouts. A follower that needs a snapshot of a database, or a low
/// disk, would otherwise cause the next attempt at once.
const RETRY_TIMEOUTS: u64 = 8;
