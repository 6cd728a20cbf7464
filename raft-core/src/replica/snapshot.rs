//! Snapshots of the state machine (§7).
//!
//! A snapshot is written in small chunks while the state machine continues to apply commands. The delay for clients
//! therefore does not depend on the size of the state.
//!
//! A snapshot replaces the log, so it is verified first (fault S11): the state machine checks the bytes that it returns,
//! and the replica reads them back from the storage, which checks their checksums. Only then does an empty last chunk
//! install the snapshot.

use alloc::string::ToString;

use bytes::Bytes;

use super::Replica;
use super::free_space::length_of;
use crate::error::{Refusal, StorageError};
use crate::event::Event;
use crate::message::{SnapshotChunk, SnapshotMeta};
use crate::notice::Notice;
use crate::state_machine::StateMachine;
use crate::storage::Storage;
use crate::transport::Transport;
use crate::types::{Digest, WriteId};

/// Small, because clients wait while a chunk is produced and written.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// Read back per tick. Takes about a millisecond.
const READ_BACK_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct SnapshotWriter {
    meta: SnapshotMeta,
    /// `false` until a [`MachineTask`](super::MachineTask) has begun the snapshot.
    pub(super) has_begun: bool,
    /// Position of `unwritten` in the serialized state, in bytes.
    offset: u64,
    unwritten: Bytes,
    /// The number of bytes that were read back. `None` until all are written.
    read_back: Option<u64>,
    /// The write of the last chunk.
    write: WriteId,
    pub(super) tick_passed: bool,
    is_waiting: bool,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Restores each snapshot into `fresh`, a state machine in its initial state, and compares the digests (fault S11).
    /// Only this reveals a field that [`StateMachine::snapshot`] and [`StateMachine::restore`] both omit. `fresh` keeps
    /// a copy of the state. It is not used for snapshots that have chunks or a [digest](StateMachine::snapshot_digest).
    #[must_use]
    pub fn with_trial_machine(mut self, fresh: M) -> Self {
        self.applier.trial_machine = Some(fresh);
        self
    }

    /// Begins a snapshot of the current state, which then compacts the log except for
    /// [`Config::tail_entries`](crate::Config::tail_entries). [`poll`](Self::poll) writes its chunks, one per
    /// tick, and a [notice](Self::next_notice) reports the result.
    pub fn create_snapshot(&mut self) {
        if self.is_halted() || self.snapshot.is_some() {
            let refusal = if self.is_halted() { Refusal::Halted } else { Refusal::SnapshotInProgress };
            return self.notice(Notice::SnapshotRefused(refusal));
        }
        if self.is_machine_away() {
            self.is_snapshot_requested = true;
            return;
        }
        self.applier.applied_bytes = 0;
        // `snapshot_begun` sets the digest.
        match self.node.describe_snapshot(Digest([0; 32])) {
            Ok(meta) => {
                self.snapshot = Some(SnapshotWriter {
                    meta: SnapshotMeta { origins: self.origins.clone(), ..meta },
                    has_begun: false,
                    offset: 0,
                    unwritten: Bytes::new(),
                    read_back: None,
                    write: WriteId(0),
                    tick_passed: true,
                    is_waiting: false,
                });
                if self.tasks.is_none() {
                    self.begin_snapshot();
                }
            }
            Err(error) => self.handle(Event::WriteFailed(error)),
        }
    }

    fn begin_snapshot(&mut self) {
        match self.applier.begin_snapshot() {
            Ok((state, unwritten)) => {
                self.snapshot_begun(state, unwritten);
                self.write_chunk();
            }
            Err(event) => self.handle(event),
        }
    }

    /// The state machine has begun a snapshot of the state with this digest, and returned its first bytes.
    pub(super) fn snapshot_begun(&mut self, state: Digest, bytes: Bytes) {
        if let Some(snapshot) = &mut self.snapshot {
            (snapshot.has_begun, snapshot.meta.state, snapshot.unwritten) = (true, Some(state), bytes);
        }
    }

    /// A new snapshot must not replace one that a follower is receiving.
    pub(super) fn is_snapshot_due(&self) -> bool {
        !self.is_halted() && self.snapshot.is_none() && !self.node.must_delay_compaction() && self.needs_compaction()
    }

    /// The interval grows with the state. Otherwise a large state would be written again and again for a few commands.
    fn needs_compaction(&self) -> bool {
        let interval = |every: usize| every.max(self.applier.snapshot_bytes).max(1);
        self.limits.snapshot_every_bytes.is_some_and(|every| self.applier.applied_bytes >= interval(every))
    }

    /// One chunk per tick. If the log is already due for another snapshot, the next chunk does not wait for the tick.
    /// Otherwise the log could grow faster than its snapshot is written.
    pub(super) fn is_chunk_due(&self) -> bool {
        let Some(snapshot) =
            self.snapshot.as_ref().filter(|snapshot| snapshot.has_begun && snapshot.write <= self.durable)
        else {
            return false;
        };
        !self.is_machine_away() && (snapshot.tick_passed || (!snapshot.is_waiting && self.needs_compaction()))
    }

    pub(super) fn write_chunk(&mut self) {
        let (Some(snapshot), applier) = (&mut self.snapshot, &mut self.applier) else { return };
        if let Some(offset) = snapshot.read_back {
            return self.read_back(offset);
        }
        let bytes = self.node.max_chunk_bytes().min(CHUNK_BYTES_MAX);
        (snapshot.tick_passed, snapshot.is_waiting) = (false, false);
        // Reads more than one chunk, to know whether this chunk is the last.
        while snapshot.unwritten.len() <= bytes {
            let Some(more) = applier.machine.next_snapshot_chunk(bytes) else {
                if applier.machine.snapshot_digest().is_some_and(|state| Some(state) != snapshot.meta.state) {
                    let index = snapshot.meta.last_included_index;
                    self.end_snapshot();
                    self.handle(Event::StateCorrupted(index));
                    return;
                }
                break;
            };
            if more.is_empty() {
                snapshot.is_waiting = true;
                return;
            }
            snapshot.unwritten =
                if snapshot.unwritten.is_empty() { more } else { [&snapshot.unwritten[..], &more].concat().into() };
        }
        let data = snapshot.unwritten.split_to(snapshot.unwritten.len().min(bytes));
        if !self.node.storage().has_space_for_snapshot(length_of(data.len())) {
            // Try again after half of the usual interval.
            applier.applied_bytes = self.limits.snapshot_every_bytes.unwrap_or(0) / 2;
            self.handle(Event::SnapshotOutOfSpace);
            return;
        }
        let (meta, offset) = (snapshot.meta.clone(), snapshot.offset);
        snapshot.offset = offset.saturating_add(length_of(data.len()));
        if snapshot.unwritten.is_empty() {
            (snapshot.read_back, snapshot.tick_passed) = (Some(0), true);
            applier.snapshot_bytes = usize::try_from(snapshot.offset).unwrap_or(usize::MAX);
        }
        self.handle(Event::SnapshotChunk(SnapshotChunk { meta, offset, data, done: false }.into()));
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.write = self.begun;
        }
    }

    /// Reads the next part of the written snapshot, and installs the snapshot after the last part.
    fn read_back(&mut self, offset: u64) {
        let Some(snapshot) = &mut self.snapshot else { return };
        // Reading causes no write to wait for, so the next part always waits for a tick.
        (snapshot.tick_passed, snapshot.is_waiting) = (false, true);
        let (index, end) = (snapshot.meta.last_included_index, snapshot.offset);
        let event = match self.node.storage().snapshot_chunk(index, offset, READ_BACK_BYTES) {
            Ok(data) => {
                let next = offset.saturating_add(length_of(data.len()));
                if next == end {
                    let meta = snapshot.meta.clone();
                    Event::SnapshotChunk(SnapshotChunk { meta, offset: end, data: Bytes::new(), done: true }.into())
                } else if data.len() == READ_BACK_BYTES {
                    snapshot.read_back = Some(next);
                    return;
                } else {
                    Event::SnapshotUnreadable(alloc::format!("the storage returns {next} of its {end} bytes"))
                }
            }
            Err(error @ (StorageError::Damaged { .. } | StorageError::NoSnapshot { .. })) => {
                Event::SnapshotUnreadable(error.to_string())
            }
            Err(error) => Event::WriteFailed(error),
        };
        self.handle(event);
    }

    pub(super) fn end_snapshot(&mut self) {
        if self.snapshot.take().is_some() {
            self.applier.machine.end_snapshot();
        }
    }
}
