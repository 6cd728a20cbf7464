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
//! The first segments are short, so that a small log takes little space. Their reserve is at most half of their length. While a part
//! of the reserve is not preallocated, the disk also counts as full if the device lacks that part.
//!
//! The state stops growing much earlier (fault D17): the device must have space for a snapshot, even after it has allocated both
//! segments. The log then has at least a quarter of a segment for deletes.
//!
//! The log retries the allocation. Only a write that finds no space at all fails, and then the log is poisoned.

use raft_core::error::StorageError;

use super::segments::{SPARE, Segment};
use super::{BlockLog, LogOptions};
use crate::disk::{Disk, FileOperation};

const RESERVE_DIVISOR: u64 = 4;

/// This part of a segment must remain free on the device after a snapshot was written.
const SNAPSHOT_MARGIN_DIVISOR: u64 = 8;

/// Compaction frees only whole segments, so a small device gets short ones.
const SEGMENTS_PER_DEVICE_MIN: u64 = 16;

/// Half of it holds the largest command of the store. Each further segment is twice as long, up to [`LogOptions::segment_bytes`].
const FIRST_SEGMENT_BYTES: u64 = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    segment_file_len: u64,
    /// The length of the spare that exists or was requested; 0 if there is none.
    spare_len: u64,
    spare_requested: bool,
    /// Whether the device lacked the unallocated part of the reserve at the last check.
    lacks_reserve: bool,
}

impl LogOptions {
    pub(super) fn fitted_to(self, disk: &impl Disk) -> Self {
        let longest = (disk.capacity() / SEGMENTS_PER_DEVICE_MIN).max(FIRST_SEGMENT_BYTES);
        Self { segment_bytes: self.segment_bytes.min(longest), ..self }
    }

    /// The length of the segment with this number.
    pub(super) fn segment_len(self, number: u64) -> u64 {
        let doublings = u32::try_from(number.saturating_sub(1)).unwrap_or(u32::MAX);
        FIRST_SEGMENT_BYTES.saturating_mul(2_u64.saturating_pow(doublings)).min(self.segment_bytes)
    }
}

impl<D: Disk> BlockLog<D> {
    pub(super) fn has_space_for_commands(&self) -> bool {
        !(self.free_space.lacks_reserve || self.disk.lacks_space()) || self.unallocated_reserve() == 0
    }

    pub(super) fn has_space_beside_snapshot(&self, bytes: u64) -> bool {
        let segment = self.options.segment_bytes;
        let is_preparing = self.has_or_expects_spare() && !self.disk.holds(SPARE);
        let preparing = if is_preparing { self.free_space.spare_len } else { 0 };
        let reserve = self.unallocated_reserve().saturating_sub(preparing);
        let margin = (segment / SNAPSHOT_MARGIN_DIVISOR).saturating_add(preparing).saturating_add(reserve);
        // The device may not have counted these chunks yet.
        let queued: u64 = self.pending_writes.iter().map(|write| write.chunk_bytes).sum();
        self.disk.has_space_for(bytes.saturating_add(queued).saturating_add(margin))
    }

    /// Counts two segments of full length whether they are allocated or not, so that allocating one does not change the result.
    pub(super) fn has_space_beside_segments(&self, bytes: u64) -> bool {
        let segment = self.options.segment_bytes;
        let spare = if self.has_or_expects_spare() { self.free_space.spare_len } else { 0 };
        let unallocated = segment.saturating_mul(2).saturating_sub(self.unused_in_segment().saturating_add(spare));
        self.disk.has_space_for(bytes.saturating_add(unallocated).saturating_add(segment / RESERVE_DIVISOR))
    }

    pub(super) fn reserve_segment(&mut self) -> Result<(), StorageError> {
        let file = self.segments.last_name();
        self.disk.reserve(&file, self.last_segment_len());
        self.free_space.segment_file_len = self.disk.len(&file)?;
        self.check_reserve();
        Ok(())
    }

    /// Whether a frame that ends at offset `end` belongs in the next segment: this one is long enough, or its file
    /// cannot grow and a spare exists.
    pub(super) fn is_full(&self, end: u64) -> bool {
        let grows = end.saturating_sub(self.free_space.segment_file_len);
        let cannot_grow = || !self.disk.has_space_for(grows) && self.disk.holds(SPARE);
        end > self.last_segment_len() || (grows > 0 && cannot_grow())
    }

    pub(super) fn create_segment_file(&mut self, file: &str) -> Result<(), StorageError> {
        self.free_space.segment_file_len = if self.disk.holds(SPARE) {
            raft_core::mark!(SpareTaken);
            self.submit(FileOperation::Rename { from: SPARE, to: file })?;
            std::mem::take(&mut self.free_space.spare_len)
        } else {
            self.submit(FileOperation::Create { file })?;
            0
        };
        self.free_space.spare_requested = false;
        Ok(())
    }

    /// Requests the next segment's file when the current segment is half full, and retries after the device was full.
    pub(super) fn prepare_spare(&mut self) -> Result<(), StorageError> {
        let is_half_full = self.segments.last().offset(self.segments.end()) > self.last_segment_len() / 2;
        let is_missing = self.disk.lacks_space();
        if is_missing
            && !self.has_space_for_commands()
            && self.disk.holds(SPARE)
            && self.disk.has_space_for(self.options.segment_bytes)
        {
            self.submit(FileOperation::Remove { file: SPARE })?;
            self.free_space.spare_len = 0;
        }
        if (is_half_full && !self.free_space.spare_requested || is_missing) && !self.disk.holds(SPARE) {
            // An earlier request may still be in progress, so a repeated one has the same length.
            if self.free_space.spare_len == 0 {
                self.free_space.spare_len = self.options.segment_len(self.segments.last().number.saturating_add(1));
            }
            self.free_space.spare_requested = true;
            self.disk.prepare(SPARE, self.free_space.spare_len);
        }
        Ok(())
    }

    pub(super) fn check_reserve(&mut self) {
        let unallocated = self.unallocated_reserve();
        self.free_space.lacks_reserve = unallocated > 0 && !self.disk.has_space_for(unallocated);
    }

    pub(super) fn has_or_expects_spare(&self) -> bool {
        self.disk.holds(SPARE) || (self.free_space.spare_requested && !self.disk.lacks_space())
    }

    pub(super) fn keep_as_spare(&mut self, segment: &Segment) -> Result<u64, StorageError> {
        self.free_space.spare_len = segment.offset(self.segments.first().start);
        self.submit(FileOperation::Rename { from: &segment.name(), to: SPARE })
    }

    fn last_segment_len(&self) -> u64 {
        self.options.segment_len(self.segments.last().number)
    }

    fn unallocated_reserve(&self) -> u64 {
        let reserve = (self.options.segment_bytes / RESERVE_DIVISOR).min(self.last_segment_len() / 2);
        let beyond_segment = reserve.saturating_sub(self.unused_in_segment());
        let spare = if beyond_segment > 0 && self.disk.holds(SPARE) { self.free_space.spare_len } else { 0 };
        beyond_segment.saturating_sub(spare)
    }

    fn unused_in_segment(&self) -> u64 {
        self.free_space.segment_file_len.saturating_sub(self.segments.last().offset(self.segments.end()))
    }
}
