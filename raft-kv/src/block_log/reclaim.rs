//! Log compaction on disk: deletes the previous snapshot and the segments before the first remaining block, once the
//! installation of a new snapshot is durable.

use raft_core::error::StorageError;

use super::BlockLog;
use super::segments::archived_name;
use crate::disk::{Disk, FileOperation};

#[derive(Debug)]
pub(super) struct PendingReclaim {
    ticket: u64,
    old_snapshot: Option<String>,
    first_needed: u64,
}

impl<D: Disk> BlockLog<D> {
    /// `ticket` and `frame` belong to the install frame.
    pub(super) fn reclaim_after(&mut self, ticket: u64, replaced: Option<String>, frame: u64) {
        self.pending_reclaims.push_back(PendingReclaim {
            ticket,
            old_snapshot: replaced,
            first_needed: self.first_needed(frame),
        });
    }

    /// Deletes one file at a time. Each deletion is a barrier for the disk, so writes to the log wait for one deletion
    /// at most.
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
            _ => drop(self.pending_reclaims.pop_front()),
        }
        Ok(())
    }

    pub(super) fn prune(&mut self, needed: u64) -> Result<(), StorageError> {
        while self.prune_one(needed)?.is_some() {}
        Ok(())
    }

    /// Segments go in ascending order, so a crash never leaves a gap.
    fn prune_one(&mut self, needed: u64) -> Result<Option<u64>, StorageError> {
        let Some(segment) = self.segments.pop_before(needed) else { return Ok(None) };
        let name = segment.name();
        let ticket = if self.options.archive {
            self.submit(FileOperation::Rename { from: &name, to: &archived_name(segment.number) })?
        } else if self.has_or_expects_spare() || !self.is_reusable(&segment) {
            self.submit(FileOperation::Remove { file: &name })?
        } else {
            self.keep_as_spare(&segment)?
        };
        Ok(Some(ticket))
    }

    pub(super) fn first_needed(&self, otherwise: u64) -> u64 {
        self.contents.index.locate(self.contents.index.first()).map_or(otherwise, |(position, _)| position)
    }
}
