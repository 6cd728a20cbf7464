//! The work that runs the application's code, which may take too long for the thread that sends heartbeats.

use bytes::Bytes;

use super::chunks::SnapshotRequest;
use super::machine::task::MachineTask;
use super::snapshots::task::SnapshotTask;
use super::writes::decode_task::DecodeTask;
use crate::traits::state_machine::StateMachine;
use crate::types::error::StorageError;

/// Work from [`Replica::next_task`](super::Replica::next_task). Call [`run`](Self::run) on any thread, and pass the
/// result back as [`Input::Finished`](super::Input::Finished). Tasks of one kind must return in order. Give each kind a
/// thread of its own, so that a long snapshot doesn't delay commands.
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
    /// Does the work. `serve` passes a request for a chunk of a snapshot to [`Replica::serve`](super::Replica::serve),
    /// and returns its result.
    #[must_use]
    pub fn run(self, serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>) -> Self {
        match self {
            Self::Decode(task) => Self::Decode(task.run()),
            Self::Machine(task) => Self::Machine(task.run(serve)),
            Self::Snapshot(task) => Self::Snapshot(task.run(serve)),
        }
    }
}
