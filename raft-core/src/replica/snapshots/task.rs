//! Encodes and verifies snapshots on other threads, because the event loop must keep sending heartbeats.
//!
//! `creation.rs` creates a [`SnapshotTask`] for each slow phase. The caller of the `Replica` takes it, runs it on any
//! thread, and returns it.
//!
//! The storage belongs to the event loop. A task therefore passes each chunk to it, or asks it for one, by a
//! [`SnapshotRequest`]. The task blocks until the response, which limits the memory to a few chunks.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::ToString;
use core::fmt;

use bytes::Bytes;

use super::MachineState;
use super::Snapshots;
use crate::node::Node;
use crate::replica::chunks::{Access, SnapshotId, SnapshotRequest, read_snapshot};
use crate::replica::request::length_of;
use crate::traits::snapshot_stream::{CHUNK_BYTES, SnapshotError, SnapshotWriter, VerifyState, WriteState};
use crate::traits::storage::Storage;
use crate::types::error::{Fault, StorageError};
use crate::types::event::Event;

/// Writes, verifies or discards a snapshot, while the state machine continues: see [`Task`](crate::replica::Task).
pub struct SnapshotTask {
    pub(super) snapshot: SnapshotId,
    pub(super) step: SnapshotStep,
}

/// The work of a task before it has run, and its result afterwards.
pub(super) enum SnapshotStep {
    /// Encodes the frozen state.
    Write(WriteState),
    /// Reads the snapshot back and checks it. It must have this number of bytes.
    Verify(VerifyState, u64),
    /// Drops the frozen state of a cancelled snapshot.
    Discard(Box<dyn Send>),
    Done,
    /// The work has failed. The event reports that to the node.
    Failed(Event),
}

impl SnapshotTask {
    /// Returns a task that only drops `state`. To free a large state takes too long for the event loop.
    pub(super) fn discard(snapshot: SnapshotId, state: impl Send + 'static) -> Self {
        Self { snapshot, step: SnapshotStep::Discard(Box::new(state)) }
    }

    /// Does the work. `serve` passes a request to [`Replica::serve`](crate::Replica::serve), and returns its result.
    pub(in crate::replica) fn run(self, serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>) -> Self {
        let Self { snapshot, step } = self;
        let result = match step {
            SnapshotStep::Write(write) => write_state(snapshot, write, serve),
            SnapshotStep::Verify(verify, length) => verify_state(snapshot, verify, length, serve),
            SnapshotStep::Discard(state) => {
                drop(state);
                Ok(())
            }
            // The task has already run.
            SnapshotStep::Done | SnapshotStep::Failed(_) => return Self { snapshot, step },
        };
        Self { snapshot, step: result.map_or_else(SnapshotStep::Failed, |()| SnapshotStep::Done) }
    }
}

/// Encodes the frozen state, and passes each chunk to `serve`. An error is the event for the node.
fn write_state(
    snapshot: SnapshotId,
    write: WriteState,
    serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>,
) -> Result<(), Event> {
    let mut sink = |chunk| match serve(SnapshotRequest { snapshot, access: Access::Write(chunk) }) {
        Ok(_) => Ok(()),
        Err(_) => Err(SnapshotError::Failed { what: "the snapshot was cancelled".into() }),
    };
    SnapshotWriter::run(write, &mut sink).map_err(|error| match error {
        // Only this snapshot is lost: the log is kept, and the server continues.
        SnapshotError::Failed { what } => Event::SnapshotUnreadable(what),
        // The state itself is damaged, so the server must halt.
        SnapshotError::Corrupted => Fault::StateCorrupted { index: snapshot.0 }.into(),
    })
}

/// Reads the stored snapshot back, and checks it with the state machine's `verify`. `length` is the number of bytes
/// that were written. An error is the event for the node.
fn verify_state(
    snapshot: SnapshotId,
    verify: VerifyState,
    length: u64,
    serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>,
) -> Result<(), Event> {
    let mut end = 0;
    let mut read = |offset: u64| {
        let chunk = serve(SnapshotRequest::read(snapshot, offset))?;
        end = offset.saturating_add(length_of(chunk.len()));
        Ok(chunk)
    };
    // The empty slice is the log position that a database stores with a restore. A verification stores nothing.
    let verified = read_snapshot(&mut read, &[], |stored| {
        verify(stored)?;
        // `verify` may stop early. All bytes must be read, so that the storage checks their checksums.
        stored.drain()
    });

    // The outer result is that of the storage, and the inner one that of the state machine.
    Err(match verified {
        // The storage must return exactly the bytes that were written. `verify` may not notice a missing end.
        Ok(Ok(())) if end == length => return Ok(()),
        Ok(Ok(())) => Event::SnapshotUnreadable(format!("the storage returns {end} of its {length} bytes")),
        Ok(Err(error)) => Event::SnapshotUnreadable(error.what),
        // Only the new snapshot is damaged or gone, so the server continues with its log.
        Err(error @ (StorageError::Damaged { .. } | StorageError::NoSnapshot { .. })) => {
            Event::SnapshotUnreadable(error.to_string())
        }
        // The storage itself has failed, which halts the server. `WriteFailed` is the node's event for any error of the
        // storage, also for that of a read.
        Err(error) => Event::WriteFailed(error),
    })
}

impl Snapshots {
    /// Whether a request of a task should be served now.
    pub(in crate::replica) fn is_ready_for(
        &self,
        node: &Node<impl Storage>,
        request: &SnapshotRequest,
        machine: &MachineState,
    ) -> bool {
        // Only the snapshot that is being created is paced. A restore runs at full speed, and the task of a cancelled
        // snapshot should get its error at once.
        let Some(snapshot) = self.new.as_ref().filter(|own| own.id == request.snapshot) else { return true };
        match request.access {
            Access::Write(_) => snapshot.unwritten.len() < CHUNKS_AHEAD_MAX,
            Access::Read { .. } => {
                snapshot.pace.is_due(node.log().last().index, self.is_snapshot_urgent(node, machine))
            }
        }
    }

    /// Takes a chunk from a task, or reads one for it.
    pub(in crate::replica) fn serve(
        &mut self,
        node: &Node<impl Storage>,
        SnapshotRequest { snapshot: id, access }: SnapshotRequest,
    ) -> Result<Bytes, StorageError> {
        let (index, attempt) = id;
        match (access, self.new.as_mut().filter(|own| own.id == id)) {
            // `poll` writes the waiting chunks in *rounds*: portions whose size and timing `pace.rs` decides.
            (Access::Write(chunk), Some(snapshot)) => {
                snapshot.unwritten.push_back(chunk);
                Ok(Bytes::new())
            }
            // The verification reads the new snapshot. Each read counts as a round, so it is paced like the writes. It
            // passes `false` (not urgent), because that only affects the size of the round, and a read is always one
            // chunk.
            (Access::Read { offset }, Some(snapshot)) => {
                snapshot.pace.next_round(node.log().last().index, false);
                snapshot.verified_bytes = offset;
                node.storage().snapshot_chunk(index, offset, CHUNK_BYTES)
            }
            // Attempt 0: the state machine restores a snapshot that this server has received.
            (Access::Read { offset }, None) if attempt == 0 => {
                self.restored_bytes = offset;
                node.storage().snapshot_chunk(index, offset, CHUNK_BYTES)
            }
            // The snapshot was cancelled. The error ends its task.
            _ => Err(StorageError::NoSnapshot { index, offset: 0 }),
        }
    }
}

impl fmt::Debug for SnapshotTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotTask").field("snapshot", &self.snapshot).finish_non_exhaustive()
    }
}

/// The limit of chunks that wait in memory. Four chunks of 1 MiB are enough for the largest round (`pace.rs`).
const CHUNKS_AHEAD_MAX: usize = 4;
