//! Creates a snapshot of the state machine (§7), while it continues to apply commands.
//!
//! ```text
//!   Freezing ─────────────> Producing ───────────> Writing ──────────> Verifying ─────────────> installed
//!   the state machine       a task encodes the     the last chunks     a task reads all bytes
//!   captures its state      state; chunks go to    become durable      back from the storage
//!                           the storage
//! ```
//!
//! A snapshot replaces the log, so it is verified first (fault S11). Only then does an empty last chunk install it.

use alloc::collections::VecDeque;
use core::fmt;

use bytes::Bytes;

use super::Replica;
use crate::node::status::SnapshotProgress;
use crate::replica::disk::free_space::length_of;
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
use task::{SnapshotId, SnapshotStep, SnapshotTask};

pub(crate) mod compaction;
pub(crate) mod pace;
pub(crate) mod task;

pub(super) struct NewSnapshot {
    pub(super) id: SnapshotId,
    meta: SnapshotMeta,
    pub(super) phase: Phase,
    /// Waits for [`Replica::take_snapshot_task`].
    pub(super) task: Option<SnapshotTask>,
    /// From the end of `Freezing` to the beginning of `Verifying`.
    verify: Option<VerifyState>,
    pub(super) unwritten: VecDeque<Bytes>,
    pub(super) written_bytes: u64,
    pub(super) verified_bytes: u64,
    /// The write of the last chunk.
    write: Option<WriteId>,
    pub(super) pace: Pace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Freezing,
    Producing,
    Writing,
    Verifying,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins a snapshot of the current state, which then compacts the log except for
    /// [`Config::tail_entries`](crate::Config::tail_entries). [`poll`](Self::poll) writes its chunks, and a
    /// [notice](Self::next_notice) reports the result.
    pub fn create_snapshot(&mut self) {
        self.is_snapshot_requested = false;
        if self.is_halted() || self.snapshot.is_some() {
            let refusal = if self.is_halted() { Refusal::Halted } else { Refusal::SnapshotInProgress };
            return self.notice(Notice::SnapshotRefused(refusal));
        }
        self.is_snapshot_requested = self.is_machine_away() || self.is_starting() || !self.request_snapshot_permit();
        if self.is_snapshot_requested {
            return self.shares.snapshot_permit.make_urgent();
        }
        self.shares.snapshot_permit.clear();
        self.compaction.begin_interval();
        self.compaction.discards_tail = self.growth.begin_compaction(self.facts.total_size());
        if self.node.last_applied() <= self.node.log().snapshot_index() {
            return self.notice(Notice::SnapshotRefused(Refusal::Unchanged));
        }
        // `snapshot_frozen` sets the digest.
        let meta = match self.describe_state() {
            Ok(meta) => meta,
            Err(error) => return self.handle(Event::WriteFailed(error)),
        };
        if self.facts.is_durable {
            mark!(DatabaseSnapshot);
        }
        self.snapshot_attempts = self.snapshot_attempts.saturating_add(1);
        self.snapshot = Some(NewSnapshot::new(meta, self.snapshot_attempts));
    }

    /// Whether the snapshot that was installed last survives a crash.
    #[must_use]
    pub fn is_snapshot_durable(&self) -> bool {
        self.node.last_install() <= self.durable
    }

    /// The state machine has captured the state with this digest.
    pub(super) fn snapshot_frozen(&mut self, id: SnapshotId, state: Digest, frozen: FrozenState) {
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id == id) else {
            // The snapshot was cancelled meanwhile.
            return self.discard_tasks.push(SnapshotTask::discard(id, frozen));
        };
        snapshot.meta.state = Some(state);
        snapshot.phase = Phase::Producing;
        snapshot.verify = Some(frozen.verify);
        snapshot.task = Some(SnapshotTask { snapshot: snapshot.id, step: SnapshotStep::Write(frozen.write) });
    }

    /// Takes back a task that has run. Call [`poll`](Self::poll) afterwards.
    pub fn finish_snapshot_task(&mut self, task: SnapshotTask) {
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id == task.snapshot) else { return };
        match task.step {
            SnapshotStep::Write(_) | SnapshotStep::Verify(..) | SnapshotStep::Discard(_) => snapshot.task = Some(task),
            SnapshotStep::Failed(event) => self.handle(event),
            SnapshotStep::Done if snapshot.phase == Phase::Producing => snapshot.phase = Phase::Writing,
            SnapshotStep::Done => {
                self.compaction.snapshot_bytes = snapshot.written_bytes;
                self.write_chunk(Bytes::new(), true);
            }
        }
    }

    /// Whether [`continue_snapshot`](Self::continue_snapshot) has work.
    pub(super) fn may_continue_snapshot(&self) -> bool {
        let Some(snapshot) = self.snapshot.as_ref().filter(|snapshot| snapshot.write <= Some(self.durable)) else {
            return false;
        };
        if snapshot.unwritten.is_empty() {
            return snapshot.phase == Phase::Writing;
        }
        snapshot.pace.is_due(self.node.log().last().index, self.is_snapshot_urgent())
    }

    pub(super) fn continue_snapshot(&mut self) {
        let is_urgent = self.is_snapshot_urgent();
        let Some(snapshot) = &mut self.snapshot else { return };
        if !snapshot.unwritten.is_empty() {
            let unit = self.node.max_chunk_bytes().min(Pace::UNIT_BYTES_MAX);
            let bytes = snapshot.pace.next_round(self.node.log().last().index, is_urgent).saturating_mul(unit);
            self.write_round(bytes);
        } else if snapshot.write.is_none() {
            // The storage has no snapshot before its first chunk.
            self.write_chunk(Bytes::new(), false);
        } else {
            snapshot.phase = Phase::Verifying;
            let step = snapshot.verify.take().map(|verify| SnapshotStep::Verify(verify, snapshot.written_bytes));
            snapshot.task = step.map(|step| SnapshotTask { snapshot: snapshot.id, step });
        }
    }

    fn write_round(&mut self, mut bytes: usize) {
        let id = self.snapshot.as_ref().map(|snapshot| snapshot.id);
        while let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| bytes > 0 && Some(snapshot.id) == id)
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

    fn write_chunk(&mut self, data: Bytes, done: bool) {
        let Some(snapshot) = &mut self.snapshot else { return };
        let id = snapshot.id;
        let chunk = SnapshotChunk { meta: snapshot.meta.clone(), offset: snapshot.written_bytes, data, done };
        snapshot.written_bytes = chunk.end();
        self.handle(Event::SnapshotChunk { chunk: chunk.into(), discards_tail: self.compaction.discards_tail });
        if let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id == id) {
            snapshot.write = Some(self.begun);
        }
    }

    /// The snapshot is installed, or has failed.
    pub(super) fn end_snapshot(&mut self, has_failed: bool) {
        let Some(NewSnapshot { id, task, verify, .. }) = self.snapshot.take() else { return };
        if task.is_some() || verify.is_some() {
            self.discard_tasks.push(SnapshotTask::discard(id, (task, verify)));
        }
        if has_failed {
            self.compaction.retry_at = self.node.now().saturating_add(self.election_timeouts(RETRY_TIMEOUTS));
        } else if self.facts.is_durable {
            // A marker may be due at once, but the transfer begins only with the follower's next response.
            self.pin_snapshot(1);
        }
    }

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

/// The pause after a failed snapshot of a database, in election timeouts.
const RETRY_TIMEOUTS: u64 = 8;
