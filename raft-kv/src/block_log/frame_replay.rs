//! Rebuilds the contents of a log from its frames, and checks each frame against the ones before it. Recovery and
//! inspection use it.
//!
//! A *frame* is one write to the log, and the caller has already verified its checksums. The log never writes a frame
//! that contradicts earlier ones, so a contradiction is damage.
//!
//! The replay begins with a *checkpoint*, the summary at the beginning of a segment file. Compaction may have deleted
//! the segments before it, so a frame can refer to blocks that can no longer be checked.

use raft_core::error::StorageError;
use raft_core::storage::SnapshotMeta;
use raft_core::{Digest, Entry, LogIndex};

use super::block_reader::BlockReader;
use super::contents::Contents;
use super::frame::{BlockRef, Checkpoint, FrameBody};
use super::segments::Segments;
use crate::block::link;
use crate::disk::Disk;

/// A replay in progress.
pub(super) struct FrameReplay<'a, D> {
    disk: &'a D,
    /// Provides the genesis and the incarnation, which no frame changes.
    first_checkpoint: Checkpoint,
    pub contents: Contents,
    /// Whether the hash of each block is computed again. Recovery saves that time in old segments.
    pub verifies_hashes: bool,
}

/// Why a frame could not be applied.
pub(super) enum FrameReplayError {
    /// The frame is invalid, or contradicts earlier ones. The caller adds its place to this text.
    Content(&'static str),
    /// An earlier block could not be read.
    Storage(StorageError),
}

impl<'a, D: Disk> FrameReplay<'a, D> {
    pub(super) fn new(disk: &'a D, checkpoint: Checkpoint) -> Self {
        Self {
            disk,
            contents: Contents::from_checkpoint(&checkpoint),
            first_checkpoint: checkpoint,
            verifies_hashes: true,
        }
    }

    /// The checkpoint that a segment must have if it begins after the frames so far.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        self.contents.checkpoint(&self.first_checkpoint.genesis, self.first_checkpoint.incarnation)
    }

    /// Checks and applies the body of a frame. `at` is the position of that body in the log.
    pub(super) fn apply(&mut self, segments: &Segments, at: u64, body: &[u8]) -> Result<(), FrameReplayError> {
        match FrameBody::parse(body).ok_or(FrameReplayError::Content("unknown kind of frame"))? {
            FrameBody::Checkpoint(_) => Err(FrameReplayError::Content("a second checkpoint")),
            FrameBody::HardState(hard_state) => {
                self.contents.hard_state = hard_state;
                Ok(())
            }
            FrameBody::Truncate(before) => self.truncate(segments, &before),
            FrameBody::Append(blocks) => {
                for block in blocks {
                    let (offset_in_body, entry, hash) = block.ok_or(FrameReplayError::Content("invalid block"))?;
                    let position = at.saturating_add(offset_in_body as u64);
                    self.append(position, &entry, hash).map_err(FrameReplayError::Content)?;
                }
                Ok(())
            }
            FrameBody::Install { meta, keep_from } => self.install(segments, *meta, keep_from),
        }
    }

    fn append(&mut self, position: u64, entry: &Entry, hash: Digest) -> Result<(), &'static str> {
        if self.contents.check_append([entry]).is_err() {
            return Err("a block's height or term does not follow the previous block");
        }
        if self.verifies_hashes && link(&self.contents.last().hash, entry) != hash {
            return Err("a block does not link to the previous block");
        }
        self.contents.append(position, entry, hash);
        Ok(())
    }

    /// Removes the blocks after `before`, which must match the block at its height if that can still be read.
    fn truncate(&mut self, segments: &Segments, before: &BlockRef) -> Result<(), FrameReplayError> {
        raft_core::mark!(TruncationRead);
        if self.contents.check_truncate(before.height.next()).is_err() {
            return Err(FrameReplayError::Content("a truncation of blocks that do not exist"));
        }
        if self.block_at(segments, before.height)?.is_some_and(|known| known != *before) {
            return Err(FrameReplayError::Content("a truncation after an unknown block"));
        }
        self.contents.truncate(before);
        Ok(())
    }

    /// Installs a snapshot, and keeps the blocks from `keep_from` on, or none.
    fn install(
        &mut self,
        segments: &Segments,
        meta: SnapshotMeta,
        keep_from: Option<LogIndex>,
    ) -> Result<(), FrameReplayError> {
        raft_core::mark!(InstallRead);
        let index = meta.last_included_index;
        let last = self.contents.index.last();
        if index <= self.contents.snapshots.installed().last_included_index {
            return Err(FrameReplayError::Content("an installed snapshot is not newer than the previous one"));
        }

        let before = match keep_from {
            None => None,
            Some(first) => {
                // The log keeps blocks only if it has the snapshot's last block, and if no gap remains after that.
                if index > last || first > index.next() {
                    return Err(FrameReplayError::Content("kept blocks do not follow the snapshot"));
                }
                if self.block_at(segments, index)?.is_some_and(|known| known != BlockRef::last_in(&meta)) {
                    return Err(FrameReplayError::Content("a snapshot has another hash than the block at its height"));
                }

                // If this block is in a deleted segment, no block is dropped, and `follow_snapshot` ignores the hash.
                let before = self.block_at(segments, first.prev())?;
                Some((first.prev(), before.map_or(self.contents.before_hash, |before| before.hash)))
            }
        };

        self.contents.snapshots.set_installed(meta);
        self.contents.follow_snapshot(before);
        Ok(())
    }

    /// Returns the term and the hash of the block at this height, or `None` if its segment has been deleted.
    fn block_at(&self, segments: &Segments, height: LogIndex) -> Result<Option<BlockRef>, FrameReplayError> {
        let Some((position, term)) = self.contents.index.locate(height) else {
            // The block just before the first one is gone too, but its term and its hash are in memory.
            let (before, term) = self.contents.index.before();
            if height != before {
                return Ok(None);
            }
            return Ok(Some(BlockRef { height, term, hash: self.contents.before_hash }));
        };
        let reader = BlockReader::new(self.disk, segments.segment_at(position), position, height);
        let header = reader.header_if_valid().map_err(|error| FrameReplayError::Storage(error.into()))?;
        let hash = header.ok_or(FrameReplayError::Content("a block has changed while it was read"))?.hash;
        Ok(Some(BlockRef { height, term, hash }))
    }
}
