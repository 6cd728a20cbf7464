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

use super::pace::Pace;
use super::task::{SnapshotStep, SnapshotTask};
use super::{MachineState, Snapshots, total_size};
use crate::node::Node;
use crate::node::status::SnapshotProgress;
use crate::replica::chunks::{SnapshotId, describe_state};
use crate::replica::effects::Effects;
use crate::replica::request::length_of;
use crate::traits::snapshot_stream::{FrozenState, VerifyState};
use crate::traits::storage::Storage;
use crate::types::entry::apply_state::ApplyState;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::notice::Notice;
use crate::types::{Digest, WriteId};

/// The snapshot that this server is creating. There is at most one.
pub(super) struct NewSnapshot {
    pub(super) id: SnapshotId,
    meta: SnapshotMeta,
    pub(super) phase: Phase,
    /// The next task, until [`Snapshots::next_task`] takes it.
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
    /// The bytes that the current round may still write.
    round_bytes: usize,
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

impl Snapshots {
    /// Begins a snapshot of the current state, or remembers the request until it can.
    pub(in crate::replica) fn create(
        &mut self,
        node: &Node<impl Storage>,
        machine: &MachineState,
        apply_state: &ApplyState,
        effects: &mut Effects,
    ) {
        self.is_requested = false;
        if node.is_halted() || self.new.is_some() {
            let refusal = if node.is_halted() { Refusal::Halted } else { Refusal::SnapshotInProgress };
            return effects.notice(Notice::SnapshotRefused(refusal));
        }

        // The snapshot must wait while a task has the state machine, while the state is still being loaded or checked
        // after the start, while a backup reads the database, or while other groups of the host hold all permits. The
        // router then tries again after each event.
        let is_state_available = !machine.is_away && !machine.is_starting && !machine.is_in_backup;
        let may_begin = is_state_available && self.request_snapshot_permit(node);
        if !may_begin {
            self.is_requested = true;
            return self.permit.make_urgent();
        }
        self.permit.clear();

        // The next interval begins even if there turns out to be nothing to compact.
        self.compaction.begin_interval();
        // A snapshot that must free disk space keeps no entries for lagging followers.
        self.compaction.discards_tail = self.growth.begin_compaction(total_size(&machine.usage));
        if node.last_applied() <= node.log().snapshot_index() {
            return effects.notice(Notice::SnapshotRefused(Refusal::Unchanged));
        }

        // The next task of the state machine freezes the state, and `on_frozen` then adds the digest.
        let meta = match describe_state(node, apply_state) {
            Ok(meta) => meta,
            Err(error) => return effects.tell_node(Event::WriteFailed(error)),
        };
        if self.is_durable {
            mark!(DatabaseSnapshot);
        }
        self.attempts = self.attempts.saturating_add(1);
        self.new = Some(NewSnapshot::new(meta, self.attempts));
    }

    /// Whether the snapshot that was installed last survives a crash.
    pub(in crate::replica) fn is_snapshot_durable(&self, node: &Node<impl Storage>, durable: WriteId) -> bool {
        node.last_install() <= durable
    }

    /// Begins `Producing`, after the state machine has captured the state with this digest.
    pub(in crate::replica) fn on_frozen(&mut self, id: SnapshotId, state: Digest, frozen: FrozenState) {
        let Some(snapshot) = self.new.as_mut().filter(|snapshot| snapshot.id == id) else {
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
    pub(in crate::replica) fn finish_task(&mut self, task: SnapshotTask, effects: &mut Effects) {
        self.running_tasks = self.running_tasks.saturating_sub(1);
        // The task may belong to a snapshot that was cancelled while it ran.
        let Some(snapshot) = self.new.as_mut().filter(|snapshot| snapshot.id == task.snapshot) else { return };
        match task.step {
            // The task has not run, so it is handed out again.
            SnapshotStep::Write(_) | SnapshotStep::Verify(..) | SnapshotStep::Discard(_) => snapshot.task = Some(task),
            SnapshotStep::Failed(event) => effects.tell_node(event),
            // All chunks are produced, but some may not be durable yet.
            SnapshotStep::Done if snapshot.phase == Phase::Producing => snapshot.phase = Phase::Writing,
            // The verification has passed, so the empty last chunk installs the snapshot.
            SnapshotStep::Done => {
                self.compaction.snapshot_bytes = snapshot.written_bytes;
                self.write_chunk(Bytes::new(), true, effects);
            }
        }
    }

    /// Whether a snapshot is being created, or a cancelled one may still hold its frozen state.
    pub(in crate::replica) fn has_work(&self) -> bool {
        self.new.is_some() || self.running_tasks > 0 || !self.discard_tasks.is_empty()
    }

    /// Whether [`continue_snapshot`](Self::continue_snapshot) has work.
    pub(in crate::replica) fn may_continue_snapshot(
        &self,
        node: &Node<impl Storage>,
        machine: &MachineState,
        durable: WriteId,
    ) -> bool {
        let Some(snapshot) = &self.new else { return false };
        // Each round waits until the previous one is durable, so that chunks do not pile up before the writes of the
        // log.
        if snapshot.write.is_some_and(|write| write > durable) {
            return false;
        }
        // Without chunks to write, the only work is to end `Writing`. In the other phases, a task is at work.
        if snapshot.unwritten.is_empty() {
            return snapshot.phase == Phase::Writing;
        }
        snapshot.pace.is_due(node.log().last().index, self.is_snapshot_urgent(node, machine))
    }

    /// Begins the next round of chunks, or `Verifying` once all are durable.
    pub(in crate::replica) fn continue_snapshot(
        &mut self,
        node: &Node<impl Storage>,
        machine: &MachineState,
        effects: &mut Effects,
    ) {
        let is_urgent = self.is_snapshot_urgent(node, machine);
        let Some(snapshot) = &mut self.new else { return };
        if !snapshot.unwritten.is_empty() {
            let unit = node.max_chunk_bytes().min(Pace::UNIT_BYTES_MAX);
            let units = snapshot.pace.next_round(node.log().last().index, is_urgent);
            snapshot.round_bytes = units.saturating_mul(unit);
            self.write_next_chunk(node, effects);
        } else if snapshot.write.is_none() {
            // The state has produced no bytes. But the storage has no snapshot to verify before its first chunk.
            self.write_chunk(Bytes::new(), false, effects);
        } else {
            snapshot.phase = Phase::Verifying;
            let step = snapshot.verify.take().map(|verify| SnapshotStep::Verify(verify, snapshot.written_bytes));
            snapshot.task = step.map(|step| SnapshotTask { snapshot: snapshot.id, step });
        }
    }

    /// Records that the node has handled a chunk, so that the next round waits for the write `begun`. Then passes it
    /// the next chunk of this round.
    pub(in crate::replica) fn continue_round(
        &mut self,
        node: &Node<impl Storage>,
        begun: WriteId,
        effects: &mut Effects,
    ) {
        // The chunk may have ended the snapshot, and another one may have begun.
        if let Some(snapshot) = self.new.as_mut().filter(|snapshot| snapshot.phase != Phase::Freezing) {
            snapshot.write = Some(begun);
            self.write_next_chunk(node, effects);
        }
    }

    /// Passes the next produced chunk to the node, if it belongs to the current round. Cancels the snapshot if the
    /// chunk does not fit on the disk.
    fn write_next_chunk(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let Some(snapshot) = self.new.as_mut().filter(|snapshot| snapshot.round_bytes > 0) else { return };
        let Some(next) = snapshot.unwritten.front_mut() else { return };
        let data = next.split_to(next.len().min(snapshot.round_bytes).min(node.max_chunk_bytes()));
        snapshot.unwritten.pop_front_if(|rest| rest.is_empty());
        snapshot.round_bytes -= data.len();

        if node.storage().has_space_for_snapshot(length_of(data.len())) {
            self.write_chunk(data, false, effects);
        } else {
            // Try again after half of the usual interval.
            self.compaction.applied_bytes = self.limits.snapshot_every_bytes.unwrap_or(0) / 2;
            effects.tell_node(Event::SnapshotOutOfSpace);
        }
    }

    /// Passes one chunk to the node, which writes it. A chunk that is `done` installs the snapshot.
    fn write_chunk(&mut self, data: Bytes, done: bool, effects: &mut Effects) {
        let Some(snapshot) = &mut self.new else { return };
        let chunk = SnapshotChunk { meta: snapshot.meta.clone(), offset: snapshot.written_bytes, data, done };
        snapshot.written_bytes = chunk.end();
        effects.tell_node(Event::SnapshotChunk { chunk: chunk.into(), discards_tail: self.compaction.discards_tail });
    }

    /// Cleans up after the snapshot is installed, or has failed.
    pub(in crate::replica) fn end(&mut self, node: &Node<impl Storage>, has_failed: bool) {
        let Some(NewSnapshot { id, task, verify, .. }) = self.new.take() else { return };
        // Both may hold a frozen state, which takes too long to free on the event loop.
        if task.is_some() || verify.is_some() {
            self.discard_tasks.push(SnapshotTask::discard(id, (task, verify)));
        }

        if has_failed {
            self.compaction.retry_at = node.now().saturating_add(node.election_timeouts(RETRY_TIMEOUTS));
        } else if self.is_durable {
            // The state is in a database, which only makes a snapshot on demand. The next compaction may be due at once
            // and would replace it, but the transfer begins only with the follower's next response. So it is kept for
            // one election timeout.
            self.pin_snapshot(node, 1);
        }
    }

    /// Returns the progress of the snapshot that this server receives, or else of the one that it creates.
    pub(in crate::replica) fn progress(&self, node: &Node<impl Storage>) -> Option<SnapshotProgress> {
        if let Some(incoming) = node.active_incoming_snapshot() {
            let done = self.restored_bytes;
            let total = incoming.next_offset;
            let is_restoring = node.is_restoring();
            return Some(if is_restoring {
                SnapshotProgress::Restoring { done, total }
            } else {
                SnapshotProgress::Receiving { done: total }
            });
        }

        self.new.as_ref().map(|snapshot| match snapshot.phase {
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
            round_bytes: 0,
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
