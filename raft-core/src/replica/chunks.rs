//! How a task reads and writes a snapshot, whose storage belongs to the event loop: it makes a request for each chunk.
//! Both the tasks of the state machine and those of the snapshots do that.

use alloc::string::ToString;

use bytes::Bytes;

use super::request::length_of;
use crate::node::Node;
use crate::traits::snapshot_stream::SnapshotReader;
use crate::traits::storage::Storage;
use crate::types::entry::apply_state::ApplyState;
use crate::types::error::{RestoreError, StorageError};
use crate::types::message::SnapshotMeta;
use crate::types::{Digest, LogIndex};

/// The last entry that a snapshot covers, and the number of the attempt to create it. A server counts its attempts from
/// 1, so 0 stands for a snapshot that it has received from the leader.
pub(crate) type SnapshotId = (LogIndex, u64);

/// The request of a task to write or read a chunk of a snapshot. Pass it to [`Replica::serve`](crate::Replica::serve).
#[derive(Debug)]
pub struct SnapshotRequest {
    pub(super) snapshot: SnapshotId,
    pub(super) access: Access,
}

/// The operation on the storage that a task needs.
#[derive(Debug)]
pub(super) enum Access {
    Write(Bytes),
    Read { offset: u64 },
}

impl SnapshotRequest {
    pub(crate) const fn read(snapshot: SnapshotId, offset: u64) -> Self {
        Self { snapshot, access: Access::Read { offset } }
    }
}

/// Describes the state after the last applied entry, without its digest.
pub(super) fn describe_state(node: &Node<impl Storage>, state: &ApplyState) -> Result<SnapshotMeta, StorageError> {
    // The zero digest is a dummy, which the next line removes.
    let meta = node.describe_snapshot(Digest([0; 32]))?;
    Ok(SnapshotMeta { state: None, apply_state: state.clone(), ..meta })
}

/// A function that returns the bytes of a snapshot from an offset on, and no bytes at its end.
pub(crate) type ReadChunk<'a> = &'a mut dyn FnMut(u64) -> Result<Bytes, StorageError>;

/// Passes a snapshot to `consume`, and returns its result. An error of the storage has precedence: it is the outer
/// error, so that a failed read is not taken for an invalid snapshot.
pub(crate) fn read_snapshot(
    read: ReadChunk<'_>,
    position: &[u8],
    consume: impl FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError>,
) -> Result<Result<(), RestoreError>, StorageError> {
    let mut offset = 0_u64;
    let mut failure = None;
    let next_chunk = || match read(offset) {
        Ok(chunk) => {
            offset = offset.saturating_add(length_of(chunk.len()));
            Ok(chunk)
        }
        Err(error) => {
            // The reader can only pass on a text, so the error itself is kept here.
            let what = error.to_string();
            failure = Some(error);
            Err(RestoreError::new(what))
        }
    };
    let result = consume(&mut SnapshotReader::new(next_chunk).with_position(position));
    failure.map_or(Ok(result), Err)
}
