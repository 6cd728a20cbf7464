//! Free space for later writes (fault D6): the unused part of the last segment, and the preallocated spare segment.
//!
//! ```text
//!   last segment   ├── frames ──┤── unused ──┤    spare  ├──────────────────────┤
//!                               └─────────────── free space ────────────────────┘
//! ```
//!
//! The disk counts as full when a file could not be preallocated and the free space is smaller than the reserve. The
//! server then refuses commands before any write fails: the reserve is for terms, votes, membership changes, and
//! entries that have already been accepted.
//!
//! The state stops growing much earlier (fault D17): the device must have space for a snapshot, even after it has allocated both
//! segments. The log then has at least a quarter of a segment for deletes.
//!
//! The log retries the allocation. Only a write that finds no space at all fails, and then the log is poisoned.

use raft_core::StorageError;

use super::segments::{SPARE, Segment};
use super::{BlockLog, LogOptions};
use crate::disk::{Disk, FileOperation};

const RESERVE_DIVISOR: u64 = 4;

/// This part of a segment must remain free on the device after a snapshot was written.
const SNAPSHOT_MARGIN_DIVISOR: u64 = 8;

/// Compaction frees only whole segments, so a small device gets short ones.
const SEGMENTS_PER_DEVICE_MIN: u64 = 16;

const SHORTENED_SEGMENT_BYTES_MIN: u64 = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    segment_file_len: u64,
    spare_len: u64,
    spare_requested: bool,
}

impl LogOptions {
    pub(super) fn fitted_to(self, disk: &impl Disk) -> Self {
        let longest = (disk.capacity() / SEGMENTS_PER_DEVICE_MIN).max(SHORTENED_SEGMENT_BYTES_MIN);
        Self { segment_bytes: self.segment_bytes.min(longest), ..self }
    }
}

impl<D: Disk> BlockLog<D> {
    pub(super) fn has_space_for_commands(&self) -> bool {
        let spare = if self.disk.holds(SPARE) { self.free_space.spare_len } else { 0 };
        let reserve = self.options.segment_bytes / RESERVE_DIVISOR;
        self.unused_in_segment().saturating_add(spare) >= reserve || !self.disk.lacks_space()
    }

    pub(super) fn has_space_beside_snapshot(&self, bytes: u64) -> bool {
        let segment = self.options.segment_bytes;
        let is_preparing = self.has_or_expects_spare() && !self.disk.holds(SPARE);
        let margin = (segment / SNAPSHOT_MARGIN_DIVISOR).saturating_add(if is_preparing { segment } else { 0 });
        // The device may not have counted these chunks yet.
        let queued: u64 = self.pending_writes.iter().map(|write| write.chunk_bytes).sum();
        self.disk.has_space_for(bytes.saturating_add(queued).saturating_add(margin))
    }

    /// Counts the two segments whether they are allocated or not, so that allocating one does not change the result.
    pub(super) fn has_space_beside_segments(&self, bytes: u64) -> bool {
        let segment = self.options.segment_bytes;
        let spare = if self.has_or_expects_spare() { segment } else { 0 };
        let unallocated = segment.saturating_mul(2).saturating_sub(self.unused_in_segment().saturating_add(spare));
        self.disk.has_space_for(bytes.saturating_add(unallocated).saturating_add(segment / RESERVE_DIVISOR))
    }

    pub(super) fn reserve_segment(&mut self) -> Result<(), StorageError> {
        let file = self.segments.last_name();
        self.disk.reserve(&file, self.options.segment_bytes);
        self.free_space.segment_file_len = self.disk.len(&file)?;
        Ok(())
    }

    /// Whether a frame that ends at offset `end` belongs in the next segment: this one is long enough, or its file
    /// cannot grow and a spare exists.
    pub(super) fn is_full(&self, end: u64) -> bool {
        let grows = end.saturating_sub(self.free_space.segment_file_len);
        let cannot_grow = || !self.disk.has_space_for(grows) && self.disk.holds(SPARE);
        end > self.options.segment_bytes || (grows > 0 && cannot_grow())
    }

    pub(super) fn create_segment_file(&mut self, file: &str) -> Result<(), StorageError> {
        let held = if self.disk.holds(SPARE) {
            raft_core::mark!(SpareTaken);
            self.submit(FileOperation::Rename { from: SPARE, to: file })?;
            self.free_space.spare_len
        } else {
            self.submit(FileOperation::Create { file })?;
            0
        };
        self.free_space = FreeSpace { segment_file_len: held, spare_len: 0, spare_requested: false };
        Ok(())
    }

    /// Requests the next segment's file when the current segment is half full, and retries after the device was full.
    pub(super) fn prepare_spare(&mut self) -> Result<(), StorageError> {
        let is_half_full = self.segments.last().offset(self.segments.end()) > self.options.segment_bytes / 2;
        let is_missing = self.disk.lacks_space();
        if is_missing
            && !self.has_space_for_commands()
            && self.disk.holds(SPARE)
            && self.disk.has_space_for(self.options.segment_bytes)
        {
            self.submit(FileOperation::Remove { file: SPARE })?;
        }
        if (is_half_full && !self.free_space.spare_requested || is_missing) && !self.disk.holds(SPARE) {
            (self.free_space.spare_requested, self.free_space.spare_len) = (true, self.options.segment_bytes);
            self.disk.prepare(SPARE, self.options.segment_bytes);
        }
        Ok(())
    }

    pub(super) fn has_or_expects_spare(&self) -> bool {
        self.disk.holds(SPARE) || (self.free_space.spare_requested && !self.disk.lacks_space())
    }

    pub(super) fn keep_as_spare(&mut self, segment: &Segment) -> Result<u64, StorageError> {
        self.free_space.spare_len = segment.offset(self.segments.first().start);
        self.submit(FileOperation::Rename { from: &segment.name(), to: SPARE })
    }

    fn unused_in_segment(&self) -> u64 {
        self.free_space.segment_file_len.saturating_sub(self.segments.last().offset(self.segments.end()))
    }
}
