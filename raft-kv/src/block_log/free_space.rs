//! Keeps free space for later writes, and tells the server when to refuse commands or snapshots.
//!
//! A write that fails on a full disk stops the log (fault D6). The log therefore allocates its files ahead of the
//! writes. Its free space is the unused part of the last *segment* (a file of the log), and the *spare*, a preallocated
//! file that will become the next segment.
//!
//! ```text
//!   last segment   ├── frames ──┤── unused ──┤    spare  ├──────────────────────┤
//!                               └─────────────── free space ────────────────────┘
//! ```
//!
//! The disk counts as full when a file could not be preallocated and the free space is smaller than the *reserve*. The
//! server then refuses commands before any write fails: the reserve is for terms, votes, membership changes, and
//! entries that have already been accepted.
//!
//! The first segments are short, so that a small log takes little space. They cannot hold the reserve. While a part of
//! the reserve is not preallocated, the disk also counts as full if the device lacks that part, beside the accepted
//! writes of all groups.
//!
//! While other groups exist, a log or a new snapshot grows only as long as it leaves as much space free as it takes.
//!
//! The state stops growing much earlier (fault D17): the device must have space for a snapshot, even after it has
//! allocated two segments. The log then has at least a quarter of a segment for deletes.
//!
//! The log retries the allocation. Only a write that finds no space at all fails, and then all later writes fail too.

use raft_core::error::StorageError;

use super::segments::{SPARE, Segment};
use super::{BlockLog, LogOptions};
use crate::disk::{Disk, FileOperation};

/// The reserve is at most a quarter of a full segment. The spare is requested when a segment is half full, so another
/// quarter is left for commands if that request fails.
const RESERVE_DIVISOR: u64 = 4;

/// This part of a segment must remain free on the device after a snapshot was written.
const SNAPSHOT_MARGIN_DIVISOR: u64 = 8;

/// A segment takes at most this part of the device, or 4 MiB if that is more. Compaction frees only whole segments, so
/// a small device needs short ones.
const SEGMENTS_PER_DEVICE_MIN: u64 = 16;

/// The length of segment 1, which is short so that an almost empty log takes little space. Each further segment is
/// twice as long, up to the full length.
const FIRST_SEGMENT_BYTES: u64 = 64 << 10;

/// The reserve while the segments are short. It holds the largest command of the store.
const SHORT_RESERVE_BYTES: u64 = 2 << 20;

/// The space that a log has preallocated, and the result of its last check of the device. Lengths are in bytes.
#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    /// The preallocated length of the last segment's file. Writes within it need no more space on the device.
    segment_file_len: u64,
    /// The length at which the doubling of segments ends, as of the beginning of the last segment.
    full_len: u64,
    /// The length of the spare that exists or was requested; 0 if there is none.
    spare_len: u64,
    /// Whether a spare was requested since the last segment began.
    spare_requested: bool,
    /// The free bytes that the device must have for a command, as of the last check.
    needed_bytes: u64,
    /// The number of groups for which they were computed; 0 if the log has changed since.
    pub(super) needed_with_groups: u64,
    /// Whether the device lacked them then.
    lacks_reserve: bool,
    /// The size of the unfinished snapshot.
    pub(super) snapshot_bytes: u64,
}

impl LogOptions {
    /// Returns these options with shorter segments if the device is small.
    pub(super) fn fitted_to(self, disk: &impl Disk) -> Self {
        let longest = (disk.capacity() / SEGMENTS_PER_DEVICE_MIN).max(2 * SHORT_RESERVE_BYTES);
        Self { segment_bytes: self.segment_bytes.min(longest), ..self }
    }
}

impl<D: Disk> BlockLog<D> {
    /// Whether the server may accept commands: the reserve is preallocated, or the device has space for the rest of it.
    pub(super) fn has_space_for_commands(&self) -> bool {
        // Other groups may have claimed the space since the last check.
        let lacks_reserve = self.free_space.lacks_reserve || self.disk.unclaimed_bytes() < self.free_space.needed_bytes;
        let is_device_full = lacks_reserve || self.disk.lacks_space();
        // A full device does not matter as long as the log needs nothing from it.
        !is_device_full || self.needed_for_commands() == 0
    }

    /// Whether `bytes` more bytes of a snapshot leave enough space for the log and for other groups.
    pub(super) fn has_space_beside_snapshot(&self, bytes: u64) -> bool {
        // The disk has already claimed the space of a spare that it is preparing, so that part of the reserve must not
        // count twice.
        let is_preparing = self.has_or_expects_spare() && !self.disk.holds(SPARE);
        let preparing = if is_preparing { self.free_space.spare_len } else { 0 };
        let reserve = self.unallocated_reserve().saturating_sub(preparing);

        let margin = (self.free_space.full_len / SNAPSHOT_MARGIN_DIVISOR).saturating_add(reserve);
        let for_others = self.left_for_others(self.free_space.snapshot_bytes.saturating_add(bytes));
        self.disk.has_space_for(bytes.saturating_add(margin).saturating_add(for_others))
    }

    /// Whether the state may grow: a snapshot of `bytes` would fit beside the last segment, the spare and the reserve.
    ///
    /// Counts two segments of full length whether they are allocated or not, so that allocating one does not change the
    /// result.
    pub(super) fn has_space_beside_segments(&self, bytes: u64) -> bool {
        let segment = self.options.segment_bytes;
        let spare = if self.has_or_expects_spare() { self.free_space.spare_len } else { 0 };
        let unallocated = segment.saturating_mul(2).saturating_sub(self.unused_in_segment().saturating_add(spare));
        let needed = bytes.saturating_add(self.left_for_others(bytes.max(self.log_bytes())));
        self.disk.has_space_for(needed.saturating_add(unallocated).saturating_add(segment / RESERVE_DIVISOR))
    }

    /// Preallocates the rest of the last segment when the log is opened. A full disk is no error here.
    pub(super) fn reserve_segment(&mut self) -> Result<(), StorageError> {
        self.update_full_len();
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

    /// Provides the file of the next segment: the spare, or else an empty file that grows with each write.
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
        self.update_full_len();
        Ok(())
    }

    /// Requests the next segment's file when the current segment is half full, and retries after the device was full.
    pub(super) fn prepare_spare(&mut self) -> Result<(), StorageError> {
        let is_half_full = self.segments.last().offset(self.segments.end()) > self.last_segment_len() / 2;
        let allocation_failed = self.disk.lacks_space();

        // Only a successful `prepare` clears `lacks_space`, and none runs while a spare exists. If the device has space
        // again, the spare is therefore deleted and prepared again. Otherwise commands would still be refused.
        if allocation_failed
            && !self.has_space_for_commands()
            && self.disk.holds(SPARE)
            && self.disk.has_space_for(self.free_space.full_len)
        {
            self.submit(FileOperation::Remove { file: SPARE })?;
            self.free_space.spare_len = 0;
        }

        let is_due = is_half_full && !self.free_space.spare_requested;
        if (is_due || allocation_failed) && !self.disk.holds(SPARE) {
            // An earlier request may still be in progress, so a repeated one has the same length.
            if self.free_space.spare_len == 0 {
                self.free_space.spare_len = self.segment_len(self.segments.last().number.saturating_add(1));
            }
            self.free_space.spare_requested = true;
            self.disk.prepare(SPARE, self.free_space.spare_len);
        }
        Ok(())
    }

    /// Checks whether the device has the space that commands need, and stores the result for `has_space_for_commands`.
    pub(super) fn check_reserve(&mut self) {
        let lacks = |needed| needed > 0 && !self.disk.has_space_for(needed);
        // Most checks follow no write. The need can only have shrunk then, by a spare that has become ready.
        let groups = self.disk.groups();
        let is_known = self.free_space.needed_with_groups == groups;
        self.free_space.lacks_reserve = if is_known && !lacks(self.free_space.needed_bytes) {
            false
        } else {
            self.free_space.needed_with_groups = groups;
            self.free_space.needed_bytes = self.needed_for_commands();
            lacks(self.free_space.needed_bytes)
        };
    }

    /// Whether the spare exists, or was requested and has not failed for lack of space.
    pub(super) fn has_or_expects_spare(&self) -> bool {
        self.disk.holds(SPARE) || (self.free_space.spare_requested && !self.disk.lacks_space())
    }

    /// Reuses the file of a segment that compaction has just removed as the spare, and returns the ticket of the
    /// rename.
    pub(super) fn keep_as_spare(&mut self, segment: &Segment) -> Result<u64, StorageError> {
        // That segment ended where the first remaining one starts, so its file has at least this length.
        self.free_space.spare_len = segment.offset(self.segments.first().start);
        self.submit(FileOperation::Rename { from: &segment.name(), to: SPARE })
    }

    /// Whether the file of an old segment can serve as the spare.
    ///
    /// A spare must have the full length. A much longer one is from a time with fewer groups, or with a longer log.
    pub(super) fn is_reusable(&self, segment: &Segment) -> bool {
        let full = self.free_space.full_len;
        let fits = |len| (full..=full.saturating_mul(4)).contains(&len);
        self.segment_len(segment.number) == full
            && (self.disk.groups() == 1 || self.disk.len(&segment.name()).is_ok_and(fits))
    }

    /// Computes the full length of a segment: this group's share of the configured length, or half of its log if that
    /// is more.
    ///
    /// Compaction frees only whole segments, so many groups with long segments would waste the disk. The second rule
    /// keeps the number of files small for a long log.
    fn update_full_len(&mut self) {
        let share = self.options.segment_bytes / self.disk.groups().max(1);
        let wanted = share.max(self.log_bytes() / 2).max(FIRST_SEGMENT_BYTES);
        self.free_space.full_len =
            wanted.checked_next_power_of_two().unwrap_or(u64::MAX).min(self.options.segment_bytes);
    }

    /// The intended length of the segment with this number.
    fn segment_len(&self, number: u64) -> u64 {
        let doublings = u32::try_from(number.saturating_sub(1)).unwrap_or(u32::MAX);
        FIRST_SEGMENT_BYTES.saturating_mul(2_u64.saturating_pow(doublings)).min(self.free_space.full_len)
    }

    /// The size of the frames that compaction has not made obsolete.
    fn log_bytes(&self) -> u64 {
        self.segments.end().saturating_sub(self.first_needed(self.segments.end()))
    }

    /// The free bytes that the device must have before the log accepts a command.
    fn needed_for_commands(&self) -> u64 {
        // Beside other groups, a log must leave as much space free as it takes.
        let for_others = if self.disk.groups() > 1 { self.log_bytes() } else { 0 };
        self.unallocated_reserve().saturating_add(for_others)
    }

    /// The space that must stay free if this group takes `bytes`.
    fn left_for_others(&self, bytes: u64) -> u64 {
        if self.disk.groups() > 1 { bytes } else { 0 }
    }

    fn last_segment_len(&self) -> u64 {
        self.segment_len(self.segments.last().number)
    }

    /// The part of the reserve that neither the last segment nor the spare provides.
    fn unallocated_reserve(&self) -> u64 {
        let reserve =
            (self.options.segment_bytes / RESERVE_DIVISOR).min(SHORT_RESERVE_BYTES.max(self.last_segment_len() / 2));
        let beyond_segment = reserve.saturating_sub(self.unused_in_segment());
        let spare = if beyond_segment > 0 && self.disk.holds(SPARE) { self.free_space.spare_len } else { 0 };
        beyond_segment.saturating_sub(spare)
    }

    /// The preallocated bytes after the last frame.
    fn unused_in_segment(&self) -> u64 {
        self.free_space.segment_file_len.saturating_sub(self.segments.last().offset(self.segments.end()))
    }
}
