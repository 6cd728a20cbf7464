//! Requests of operators, except membership changes.

use raft_core::{LogIndex, NodeId, Notice as RaftNotice, Replica, SnapshotChunk, StateMachine, Storage, StorageError};

use super::{BLOCKS_RESPONSE_BYTES, Hub};
use crate::protocol::{FetchedBlocks, ResponseBody};

impl<S: Storage, M: StateMachine> Hub<S, M> {
    pub(super) fn on_create_snapshot(&mut self) -> ResponseBody {
        let refusal = self.control_replica(Replica::create_snapshot, |notice| match notice {
            RaftNotice::SnapshotRefused(refusal) => Some(*refusal),
            _ => None,
        });
        refusal.map_or_else(|| ResponseBody::Status(self.status().into()), ResponseBody::Refused)
    }

    pub(super) fn on_transfer_leadership(&mut self, target: NodeId) -> ResponseBody {
        let find_refusal = |notice: &RaftNotice| match notice {
            RaftNotice::TransferRefused { reason, .. } => Some(*reason),
            _ => None,
        };
        let refusal = self.control_replica(|replica| replica.transfer_leadership(target), find_refusal);
        refusal.map_or_else(|| ResponseBody::Status(self.status().into()), ResponseBody::Refused)
    }

    /// Blocks may be uncommitted, because the requesting server checks them by hash.
    pub(super) fn read_blocks(&self, first: LogIndex, last: LogIndex) -> FetchedBlocks {
        let node = self.replica.node();
        let (storage, commit_index) = (node.storage(), node.commit_index());
        let end = storage.last_index();
        match storage.entries(first, last.min(end), BLOCKS_RESPONSE_BYTES) {
            _ if self.replica.is_halted() => FetchedBlocks::Unable,
            _ if first > end => FetchedBlocks::Behind { last: end },
            Ok(entries) => {
                let previous = node.digest(first.prev()).ok().flatten();
                FetchedBlocks::Held { entries, previous, commit_index }
            }
            Err(StorageError::Compacted { first, .. }) => FetchedBlocks::Compacted { first },
            Err(_) => FetchedBlocks::Unable,
        }
    }

    pub(super) fn read_snapshot(&self, offset: u64) -> Result<ResponseBody, StorageError> {
        let storage = self.replica.node().storage();
        let meta = storage.snapshot_meta()?;
        if meta.last_included_index == LogIndex(0) {
            return Ok(ResponseBody::SnapshotChunk(None));
        }
        let data = storage.snapshot_chunk(meta.last_included_index, offset, BLOCKS_RESPONSE_BYTES)?;
        let done = data.len() < BLOCKS_RESPONSE_BYTES;
        Ok(ResponseBody::SnapshotChunk(Some(SnapshotChunk { meta, offset, data, done }.into())))
    }
}
