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
use crate::traits::snapshot_stream::{FrozenState, SnapshotError, SnapshotWriter};
use crate::traits::state_machine::StateMachine;
use crate::types::message::SnapshotMeta;

/// The backups of one replica.
#[derive(Debug, Default)]
pub(super) struct Backups {
    /// The backups that wait for a task to capture the state.
    waiting: VecDeque<BackupReceiver>,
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
    pub(super) fn request(&mut self, receiver: BackupReceiver) {
        self.waiting.push_back(receiver);
    }

    /// Drops the waiting backups, whose receivers then learn that they have failed.
    pub(super) fn cancel(&mut self) {
        self.waiting.clear();
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the capture for the oldest waiting backup. It fails without a description of the state.
    pub(super) fn capture(&mut self, meta: Option<SnapshotMeta>) -> Option<Box<BackupCapture>> {
        let receiver = self.waiting.pop_front()?;
        Some(Box::new(BackupCapture { meta: meta?, receiver, frozen: self.frozen.clone() }))
    }

    pub(super) fn has_frozen_state(&self) -> bool {
        Arc::strong_count(&self.frozen) > 1
    }
}

impl BackupReceiver {
    /// Wraps a function, which must not block.
    pub fn new(receive: impl FnOnce(SnapshotMeta, FrozenState) + Send + 'static) -> Self {
        Self(Box::new(receive))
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
