//! Captures a fresh state for a backup.
//!
//! The installed snapshot and the log still have values that were deleted long ago. A state machine keeps these out of
//! its backups by implementing [`StateMachine::backup`]. The next task then freezes the state, and hands it straight to
//! the requester. Nothing is written or compacted and no other server is asked, so this also works on a full disk,
//! without a leader, and while the server is blocked by a panic.
//!
//! A database has only one frozen state at a time, because two of them might share a file or a connection. So its
//! backups, snapshots and dry runs wait for each other.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::sync::Arc;
use core::fmt;

use super::applier::Applier;
use super::panics::catch;
use crate::replica::Replica;
use crate::traits::snapshot_stream::{FrozenState, SnapshotError, SnapshotWriter};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::message::SnapshotMeta;

/// The backups of one replica.
#[derive(Debug, Default)]
pub(crate) struct Backups {
    /// The backups that wait for a task to capture the state.
    pub(crate) waiting: VecDeque<BackupReceiver>,
    /// Each captured state holds a clone until it's encoded or dropped.
    frozen: Arc<()>,
}

/// Receives the state for a backup, on the thread of a task. It's dropped without a call if the server halts first or
/// can't read its storage, or if the state machine panics.
pub struct BackupReceiver(Box<dyn FnOnce(SnapshotMeta, FrozenState) + Send>);

/// A state to capture at the beginning of a task.
#[derive(Debug)]
pub(super) struct BackupCapture {
    /// The description of that state, still without its digest.
    meta: SnapshotMeta,
    receiver: BackupReceiver,
    /// See [`Backups::frozen`].
    frozen: Arc<()>,
}

/// A captured state that counts in [`Backups::frozen`]. The order of the fields makes it count until it's dropped.
struct CountedState {
    state: FrozenState,
    _frozen: Arc<()>,
}

impl Backups {
    fn has_frozen_state(&self) -> bool {
        Arc::strong_count(&self.frozen) > 1
    }
}

impl BackupReceiver {
    /// Wraps a function, which must not block.
    pub fn new(receive: impl FnOnce(SnapshotMeta, FrozenState) + Send + 'static) -> Self {
        Self(Box::new(receive))
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether the state machine provides [its own state for backups](StateMachine::backup).
    #[must_use]
    #[doc(hidden)]
    pub const fn has_backup_state(&self) -> bool {
        self.facts.has_backup_state
    }

    /// Makes one of the next tasks pass that state to `receiver`. It includes all entries that are applied now.
    #[doc(hidden)]
    pub fn capture_backup(&mut self, receiver: BackupReceiver) {
        if !self.node.is_halted() {
            self.backups.waiting.push_back(receiver);
        }
    }

    /// Whether a snapshot or a backup is in progress that has frozen the state, or is about to.
    #[must_use]
    #[doc(hidden)]
    pub fn has_frozen_state(&self) -> bool {
        self.has_snapshot_work() || self.backups.has_frozen_state()
    }

    /// Keeps the snapshot and the log for a backup, as [`snapshot_chunk`](Self::snapshot_chunk) does.
    #[doc(hidden)]
    pub fn delay_compaction(&mut self) {
        // Such a backup needs neither, and the request would make the database write a snapshot to the storage.
        if self.facts.is_durable && self.facts.has_backup_state {
            return;
        }
        // Reading any chunk keeps them for a while, so one byte is enough.
        drop(self.snapshot_chunk(0, 1));
    }

    /// Whether a backup holds the one frozen state that a database may have.
    pub(crate) fn is_database_in_backup(&self) -> bool {
        self.facts.is_durable && self.backups.has_frozen_state()
    }

    /// Returns the capture for the task that begins now, if a backup is waiting and may begin.
    pub(super) fn next_backup(&mut self) -> Option<Box<BackupCapture>> {
        self.backups.waiting.front()?;
        // While the server starts, its database may be ahead of the last applied entry, which describes the backup.
        if self.facts.is_durable && (self.has_snapshot_work() || self.is_starting()) {
            return None;
        }
        let receiver = self.backups.waiting.pop_front()?;
        let frozen = self.backups.frozen.clone();
        Some(Box::new(BackupCapture { meta: self.describe_state().ok()?, receiver, frozen }))
    }
}

impl BackupCapture {
    /// Freezes the state, and passes it on. A panic only fails the backup, because it can't have changed the state.
    pub(super) fn run<M: StateMachine>(self, applier: &Applier<M>) {
        let Ok(Some((digest, state))) = catch(|| applier.machine.backup()) else { return };
        let counted = CountedState { state, _frozen: self.frozen };
        let frozen = FrozenState::stream(|out| counted.write(out));
        let state = Some(digest.comparable(applier.facts.versions, applier.version));
        (self.receiver.0)(SnapshotMeta { state, ..self.meta }, frozen);
    }
}

impl CountedState {
    fn write(self, out: &mut SnapshotWriter<'_>) -> Result<(), SnapshotError> {
        (self.state.write)(out)
    }
}

impl fmt::Debug for BackupReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupReceiver")
    }
}
