//! Captures a fresh state for a backup.
//!
//! The installed snapshot and the log still have values that were deleted long ago. A state machine keeps these out of
//! its backups by implementing [`StateMachine::backup`]. The next task then freezes the state, and hands it straight to
//! the requester. Nothing is written or compacted and no other server is asked, so this also works on a full disk,
//! without a leader, and while the server is blocked by a panic.

use alloc::boxed::Box;
use core::fmt;

use super::applier::Applier;
use super::panics::catch;
use crate::replica::Replica;
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::message::SnapshotMeta;

/// Receives the state for a backup, on the thread of a task. It's dropped without a call if the server halts first or
/// can't read its storage, or if the state machine panics.
pub struct BackupReceiver(Box<dyn FnOnce(SnapshotMeta, FrozenState) + Send>);

/// A state to capture at the beginning of a task.
#[derive(Debug)]
pub(super) struct BackupCapture {
    /// The description of that state, still without its digest.
    meta: SnapshotMeta,
    receiver: BackupReceiver,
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
        if !self.is_halted() {
            self.backups.push_back(receiver);
        }
    }

    /// Returns the capture for the task that begins now, if a backup is waiting.
    pub(super) fn next_backup(&mut self) -> Option<Box<BackupCapture>> {
        let receiver = self.backups.pop_front()?;
        Some(Box::new(BackupCapture { meta: self.describe_state().ok()?, receiver }))
    }
}

impl BackupCapture {
    /// Freezes the state, and passes it on. A panic only fails the backup, because it can't have changed the state.
    pub(super) fn run<M: StateMachine>(self, applier: &Applier<M>) {
        let Ok(Some((digest, frozen))) = catch(|| applier.machine.backup()) else { return };
        let state = Some(digest.comparable(applier.facts.versions, applier.version));
        (self.receiver.0)(SnapshotMeta { state, ..self.meta }, frozen);
    }
}

impl fmt::Debug for BackupReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupReceiver")
    }
}
