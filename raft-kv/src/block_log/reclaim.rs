//! Log compaction on disk: deletes the previous snapshot, and the segments (files of the log) before the first
//! remaining block.
//!
//! A restart needs these files until the frame that installs the new snapshot is durable. `write.rs` therefore only
//! schedules the deletion, and calls `reclaim` whenever it checks the progress of the disk. That progress is a
//! *ticket*: the number of the last durable disk operation.

use raft_core::error::StorageError;

use super::BlockLog;
use super::segments::archived_name;
use crate::disk::{Disk, FileOperation};

/// The files that one installed snapshot has made obsolete.
#[derive(Debug)]
pub(super) struct PendingReclaim {
    /// The next deletion waits for this operation: first the install frame, and then the previous deletion.
    ticket: u64,
    /// The file of the previous snapshot, until its deletion is submitted.
    old_snapshot: Option<String>,
    /// Segments that end at or before this position in the log are obsolete.
    first_needed: u64,
}

impl<D: Disk> BlockLog<D> {
    /// Schedules the deletion of the `replaced` snapshot and of obsolete segments. `ticket` and the position `frame`
    /// belong to the install frame.
    pub(super) fn reclaim_after(&mut self, ticket: u64, replaced: Option<String>, frame: u64) {
        self.pending_reclaims.push_back(PendingReclaim {
            ticket,
            old_snapshot: replaced,
            first_needed: self.first_needed(frame),
        });
    }

    /// Deletes the next obsolete file, if the operation that it waits for is durable.
    ///
    /// Each deletion is a barrier for the disk. With one file at a time, writes to the log wait for one deletion at
    /// most.
    pub(super) fn reclaim(&mut self, durable: u64) -> Result<(), StorageError> {
        let Some(reclaim) = self.pending_reclaims.front_mut().filter(|reclaim| reclaim.ticket <= durable) else {
            return Ok(());
        };
        let replaced = reclaim.old_snapshot.take();
        let needed = reclaim.first_needed;
        let begun = match replaced {
            Some(file) => Some(self.submit(FileOperation::Remove { file: &file })?),
            None => self.prune_one(needed)?,
        };

        match (begun, self.pending_reclaims.front_mut()) {
            (Some(ticket), Some(reclaim)) => reclaim.ticket = ticket,
            // No file was left to delete.
            _ => drop(self.pending_reclaims.pop_front()),
        }
        Ok(())
    }

    /// Removes all segments that end at or before position `needed`.
    pub(super) fn prune(&mut self, needed: u64) -> Result<(), StorageError> {
        while self.prune_one(needed)?.is_some() {}
        Ok(())
    }

    /// Removes the first segment if it ends at or before position `needed`, and returns the ticket of that operation.
    /// Segments go in ascending order, so a crash never leaves a gap.
    fn prune_one(&mut self, needed: u64) -> Result<Option<u64>, StorageError> {
        let Some(segment) = self.segments.pop_before(needed) else { return Ok(None) };
        let name = segment.name();
        let ticket = if self.options.archive {
            self.submit(FileOperation::Rename { from: &name, to: &archived_name(segment.number) })?
        } else if self.has_or_expects_spare() || !self.is_reusable(&segment) {
            self.submit(FileOperation::Remove { file: &name })?
        } else {
            // The file becomes the next segment, which saves preallocating a new one.
            self.keep_as_spare(&segment)?
        };
        Ok(Some(ticket))
    }

    /// The position of the first block, or `otherwise` if the log has no blocks.
    pub(super) fn first_needed(&self, otherwise: u64) -> u64 {
        self.contents.index.locate(self.contents.index.first()).map_or(otherwise, |(position, _)| position)
    }
}
