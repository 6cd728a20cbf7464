//! The block log: a [`Storage`] that keeps entries, term, vote and snapshots in the files of one directory.
//!
//! It is a write-ahead log. Each [`Write`] (a new term or vote, an append, a truncation, an installed snapshot) becomes
//! one *frame*: a header with checksums, followed by the data. Frames are appended to *segments*, files of up to 64
//! MiB:
//!
//! ```text
//! segment-0000000000000007     header | checkpoint | frame | frame | frame
//! segment-0000000000000008     header | checkpoint | frame | frame | zeros, for later frames
//! snapshot-0000000000041250    state of the state machine after block 41250
//! seal                         the end of the durable frames, a moment ago
//! seal-time-1799499703…        the creation time of the seal, which reveals a copy of the directory
//! spare                        preallocated file for the next segment
//! addresses                    where this server looks for the others
//! ```
//!
//! * **Group commit.** All waiting writes share one write and one `fdatasync`, and are then reported as persisted.
//! * **Positions.** A frame's *position* is its offset in the stream of all frames.
//! * **Hash chain.** An entry is stored as a block with a hash that covers the block before it.
//! * **Checkpoints.** The first frame of a segment summarizes all earlier segments. Segments that a snapshot covers can
//!   therefore be deleted.
//!
//! `docs/internals/format.md` defines the bytes.
//!
//! # Recovery
//!
//! Opening a log verifies all frames, up to the first position without a valid one. To find out why there is none,
//! recovery uses two records of how much of the log was durable: a field in every frame header, and the *seal*. The
//! seal is a separate file, because a bad sector or page can destroy several frames with their headers (fault D15).
//!
//! * **End of the log, or a torn write**: the position is in the last segment, and neither the seal nor a later frame
//!   header records that the log was durable beyond it. Recovery overwrites the rest with zeros (fault D1).
//! * **Damage**: everything else, also an invalid frame in an older segment. Votes or acknowledged entries may be lost.
//!   Opening changes nothing and fails with [`StorageError::Damaged`] (fault D2). [`repair`] then rebuilds the log with
//!   blocks from other servers, or resets the server.
//!
//! Recovery cannot detect:
//!
//! * damage that covers the end of the log, and only frames that were written after the last [`seal`](Storage::seal).
//!   It looks like a torn write. A server seals its log a few ticks after each write, and when it stops (fault D10).
//! * an older state of the same files, such as a snapshot of the volume. A copy that consists of new files
//!   [is detected](Storage::is_copy).
//! * a chain forged by somebody with access to the files.
//!
//! # Snapshots and log compaction
//!
//! The chunks of a snapshot go to a separate file. To install it, the log syncs and renames the file, and appends an
//! install frame. When that frame is durable, the previous snapshot and the segments before the first remaining block
//! are deleted, or moved to the directory `archive` with [`archive`](LogOptions::archive).
//!
//! # Disk identity
//!
//! A log gets a random *incarnation* when it is created. A server that returns with a new, empty log is therefore not
//! mistaken for the one that voted before (fault M10).

use std::collections::VecDeque;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId};
use raft_core::{Configuration, Digest, Entry, LogIndex, Storage, Term};

use crate::block::{Block, Genesis, link};
use crate::disk::{Disk, DiskError, FileDisk, FileOperation};

mod address_book;
mod block_reader;
mod contents;
mod error;
mod frame;
mod frame_replay;
mod free_space;
mod index;
pub mod inspect;
mod reclaim;
mod recovery;
pub mod repair;
mod restore;
mod scrub;
mod seal;
mod seal_time;
mod segments;
mod snapshot;
mod write;

pub use address_book::read_address_book;
pub use error::OpenError;
pub use scrub::{ScrubOutcome, scrub};

use block_reader::BlockReader;
use contents::Contents;
use frame::{BlockHeader, SEGMENT_HEADER_LEN};
pub(crate) use frame::{FieldReader, SEGMENT_MAGIC};
use free_space::FreeSpace;
use reclaim::PendingReclaim;
pub(crate) use repair::{belongs_to_log, has_log};
pub(crate) use seal::SEAL;
use seal::{Copies, LogEnd, Seal, StoredSeal};
pub(crate) use segments::{ARCHIVE, RECEIVING, SEGMENT, segment_name, segment_number};
use segments::{PARTIAL, Segment, Segments, is_snapshot};
use write::PendingWrite;

/// Options of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogOptions {
    /// Full length of a segment in bytes; 64 MiB by default. The first segment has at most 64 KiB, and each further one
    /// twice as much. A longer write gets a longer segment. On a small device, a segment has at most 4 MiB or, if that
    /// is more, a sixteenth of its capacity. The groups of a host share this length, unless their logs are longer than
    /// their shares.
    pub segment_bytes: u64,
    /// Whether segments that a snapshot covers move to the directory `archive` instead of being deleted.
    pub archive: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, archive: false }
    }
}

/// A [`Storage`] whose entries are hash-chained blocks. `D` is a [`FileDisk`](crate::log::FileDisk) outside of tests.
///
/// In memory it keeps 8 bytes per block, and all blocks that are not durable yet.
#[derive(Debug)]
pub struct BlockLog<D> {
    disk: D,
    /// The caller's options, with shorter segments on a small device.
    options: LogOptions,
    genesis: Genesis,
    incarnation: Incarnation,
    /// The state after all submitted writes, durable or not.
    contents: Contents,
    segments: Segments,
    /// The blocks that were not durable at the last [`refresh`](Self::refresh). They are the end of the log, without
    /// gaps.
    unsynced: VecDeque<Unsynced>,
    /// The writes after `persisted`, in order.
    pending_writes: VecDeque<PendingWrite>,
    /// Files that installed snapshots have made obsolete, and that are still to be deleted.
    pending_reclaims: VecDeque<PendingReclaim>,
    /// The last write that was submitted.
    last_write: WriteId,
    /// All writes up to this one are durable.
    persisted: WriteId,
    /// The end of the last durable frame. It never points inside a frame: a frame that is durable only in part may be
    /// torn, and must not be taken for damage.
    durable: LogEnd,
    /// The newest seal that was submitted.
    sealed: StoredSeal,
    /// The name of the record that this directory lacks, while it counts as a copy (`seal_time.rs`).
    missing_seal_time: Option<String>,
    address_book: Bytes,
    removed_tail_bytes: u64,
    /// The number of snapshots begun since the log was opened. It makes the names of their files unique.
    received_snapshots: u64,
    free_space: FreeSpace,
    /// The first failed write or sync. All later writes return it.
    poisoned: Option<StorageError>,
    /// Reused to encode each write.
    buffer: Vec<u8>,
}

/// A copy of a block that is not durable yet, and that the disk may therefore be unable to read.
#[derive(Debug)]
struct Unsynced {
    entry: Entry,
    hash: Digest,
    /// The disk operation that writes the block.
    ticket: u64,
}

impl<D: Disk> BlockLog<D> {
    /// Creates a log in an empty directory. It is durable when this returns.
    ///
    /// `incarnation` is a random number that no other log has.
    ///
    /// # Errors
    /// The directory already contains a log, or writing failed.
    pub fn create(disk: D, genesis: Genesis, incarnation: Incarnation, options: LogOptions) -> Result<Self, OpenError> {
        if holds_log(&disk) {
            return Err(OpenError::Exists { place: disk.place() });
        }
        Self::write_first_segment(disk, genesis, incarnation, options)
    }

    /// Writes an empty log as segment 1, and replaces an existing segment 1.
    ///
    /// The segment gets its name when it is complete, so a crash leaves a whole log or none.
    fn write_first_segment(
        mut disk: D,
        genesis: Genesis,
        incarnation: Incarnation,
        options: LogOptions,
    ) -> Result<Self, OpenError> {
        let bytes = recovery::first_segment_bytes(&genesis, incarnation).ok_or_else(|| write::too_long(&disk))?;
        let file = &format!("{PARTIAL}first-segment");

        seal_time::forget(&mut disk)?;
        // A crash has interrupted an earlier attempt.
        if disk.holds(file) {
            disk.settle(&[FileOperation::Remove { file }])?;
        }
        disk.settle(&[FileOperation::Create { file }, FileOperation::Write { file, offset: 0, bytes: &bytes }])?;
        disk.settle(&[FileOperation::Rename { from: file, to: &segment_name(1) }])?;

        let checkpoint_end = (bytes.len().saturating_sub(SEGMENT_HEADER_LEN)) as u64;
        let segments = Segments::new(Segment { number: 1, start: 0, checkpoint_end });
        let contents = Contents::from_checkpoint(&contents::initial_checkpoint(&genesis, incarnation));
        Self::with_parts(disk, options, (genesis, incarnation), contents, segments)
    }

    /// Opens a log: verifies everything that is kept, and clears a torn write at the end. All of the log is
    /// durable and sealed when this returns. It keeps its initial members, whichever `genesis` has.
    ///
    /// # Errors
    /// The directory has no log, a log of another cluster, group or format version, or one that is damaged or cannot be
    /// read. Nothing was changed.
    pub fn open(mut disk: D, genesis: Genesis, options: LogOptions) -> Result<Self, OpenError> {
        restore::check_not_restoring(&disk)?;
        let found = recovery::recover(&disk, &genesis)?.ok_or_else(|| OpenError::Missing { place: disk.place() })?;
        found.repair_tail(&mut disk)?;
        let mut log =
            Self::with_parts(disk, options, (found.genesis, found.incarnation), found.contents, found.segments)?;
        log.removed_tail_bytes = found.removed_tail_bytes;

        // The last run may have stopped between installing a snapshot and deleting the old segments.
        log.prune(log.first_needed(log.segments.end()))?;
        Ok(log)
    }

    /// Opens the log, or [`create`](Self::create)s it with the incarnation `new` if there is none. A log that has never
    /// been used takes the initial members of `genesis`, so that an operator can correct a wrong list (fault N10).
    ///
    /// # Errors
    /// As for [`create`](Self::create) and [`open`](Self::open).
    pub fn open_or_create(
        mut disk: D,
        genesis: Genesis,
        new: Incarnation,
        options: LogOptions,
    ) -> Result<Self, OpenError> {
        restore::check_not_restoring(&disk)?;
        if let Some(incarnation) = recovery::unused_with_other_members(&disk, &genesis) {
            // The old seal may lie beyond the end of the new segment.
            if disk.holds(SEAL) {
                disk.settle(&[FileOperation::Remove { file: SEAL }])?;
            }
            // A database may already record the incarnation.
            return Self::write_first_segment(disk, genesis, incarnation, options);
        }
        if holds_log(&disk) { Self::open(disk, genesis, options) } else { Self::create(disk, genesis, new, options) }
    }

    /// Assembles a log whose frames are all durable, seals it, and preallocates its last segment.
    fn with_parts(
        mut disk: D,
        options: LogOptions,
        (genesis, incarnation): (Genesis, Incarnation),
        contents: Contents,
        segments: Segments,
    ) -> Result<Self, OpenError> {
        let durable = LogEnd::of(&segments, &contents);

        // The new seal keeps the commit index of the previous run, as far as the log has those blocks.
        let commit_index = Seal::read(&disk)?.map_or(LogIndex(0), |seal| seal.commit_index.min(durable.last.height));
        let seal = Seal { end: durable, commit_index, incarnation, genesis_hash: genesis.block().hash };
        let sealed = seal.settle(&mut disk)?;

        let mut log = Self {
            options: options.fitted_to(&disk),
            missing_seal_time: seal_time::check(&mut disk)?,
            address_book: read_address_book(&disk)?,
            disk,
            genesis,
            incarnation,
            contents,
            durable,
            sealed,
            removed_tail_bytes: 0,
            segments,
            unsynced: VecDeque::new(),
            pending_writes: VecDeque::new(),
            pending_reclaims: VecDeque::new(),
            last_write: WriteId(0),
            persisted: WriteId(0),
            received_snapshots: 0,
            free_space: FreeSpace::default(),
            poisoned: None,
            buffer: Vec::new(),
        };
        log.reserve_segment()?;
        Ok(log)
    }

    /// The cluster, the group and the initial members with which this log was created.
    #[must_use]
    pub const fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Returns the block at this height; 0 is the genesis.
    ///
    /// # Errors
    /// As for [`Storage::entries`].
    pub fn block(&self, height: LogIndex) -> Result<Block, StorageError> {
        if height == LogIndex(0) {
            return Ok(self.genesis.block());
        }
        let (entry, hash) = self.entry(height)?;
        Ok(Block::of(&entry, self.hash_at(height.prev())?, hash))
    }

    /// All blocks from this height on.
    pub fn blocks(&self, from: LogIndex) -> impl Iterator<Item = Result<Block, StorageError>> + '_ {
        (from.0..=self.last_index().0).map(|height| self.block(LogIndex(height)))
    }

    /// Bytes of frames that are not yet known to be durable.
    #[must_use]
    pub const fn unsynced_bytes(&self) -> u64 {
        self.segments.end().saturating_sub(self.durable.position)
    }

    /// Bytes that [`open`](Self::open) removed after the last valid frame: a torn write, or damage to writes that were
    /// not sealed yet (fault D15). In a reused file, the number includes the old frames that follow.
    #[must_use]
    pub const fn removed_tail_bytes(&self) -> u64 {
        self.removed_tail_bytes
    }

    /// Number of segments.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.segments.count()
    }

    /// The disk.
    pub const fn disk(&self) -> &D {
        &self.disk
    }

    /// The disk, for a simulator.
    pub const fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Closes the log and returns the disk.
    pub fn into_disk(self) -> D {
        self.disk
    }

    /// Returns the hash of the block at this height, which may also be the block just before the first one.
    fn hash_at(&self, height: LogIndex) -> Result<Digest, StorageError> {
        if height == self.contents.index.before().0 {
            return Ok(self.contents.before_hash);
        }
        match self.unsynced(height) {
            Some(block) => Ok(block.hash),
            None => self.read_header(height).map(|(_, header)| header.hash),
        }
    }

    /// Returns the entry at this height with the hash of its block: from memory if it is not durable yet, otherwise
    /// from the disk.
    fn entry(&self, height: LogIndex) -> Result<(Entry, Digest), StorageError> {
        if let Some(block) = self.unsynced(height) {
            return Ok((block.entry.clone(), block.hash));
        }
        let (reader, header) = self.read_header(height)?;
        Ok((reader.entry(&header)?, header.hash))
    }

    /// Reads consecutive small blocks from `first` on with a single read of at most `max_bytes`. Reading them one by
    /// one would take two system calls each.
    ///
    /// The index only has the start of each block, so the read ends where a later durable block of the same segment
    /// starts, `last` at the latest. The result also ends before an invalid block, for which `entry` reports the error.
    fn read_ahead(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        /// Beyond this size, copying the bytes takes much longer than the system call.
        const READ_AHEAD_BYTES: usize = 64 << 10;

        let (start, _) = self.locate(first)?;
        let segment = self.segments.segment_at(start);
        let place = |height| {
            let (position, term) = self.contents.index.locate(height)?;
            let offset = usize::try_from(position.saturating_sub(start)).ok()?;
            let is_readable =
                self.unsynced(height).is_none() && self.segments.segment_at(position).number == segment.number;
            (is_readable && offset <= max_bytes.min(READ_AHEAD_BYTES)).then_some((height, term, offset))
        };
        let mut places: Vec<_> = (first.0..=last.0).map(LogIndex).map_while(place).collect();
        let Some((_, _, end @ 1..)) = places.pop() else { return Ok(Vec::new()) };

        let mut bytes = vec![0; end];
        // The span may include bytes of discarded blocks, whose errors don't matter.
        if self.disk.read_at(&segment.name(), segment.offset(start), &mut bytes).is_err() {
            return Ok(Vec::new());
        }
        let parse = |(height, term, offset): (LogIndex, Term, usize)| {
            let (header, rest) = bytes.get(offset..)?.split_first_chunk()?;
            let header = BlockHeader::parse(header).filter(|header| header.height == height && header.term == term)?;
            header.entry(Bytes::copy_from_slice(rest.get(..header.len)?))
        };
        Ok(places.into_iter().map_while(parse).collect())
    }

    /// Reads and verifies the header of a durable block. The returned reader can then read the payload.
    fn read_header(&self, height: LogIndex) -> Result<(BlockReader<'_, D>, BlockHeader), StorageError> {
        let (position, term) = self.locate(height)?;
        let reader = BlockReader::new(&self.disk, self.segments.segment_at(position), position, height);
        let header = reader.header()?;

        // An intact header with another term than the one in memory belongs to another block.
        if header.term == term { Ok((reader, header)) } else { Err(reader.damaged()) }
    }

    /// Returns the position and the term of a block, or the reason why the log does not have it.
    fn locate(&self, height: LogIndex) -> Result<(u64, Term), StorageError> {
        let (first, last) = (self.first_index(), self.last_index());
        if height < first {
            return Err(StorageError::Compacted { index: height, first });
        }
        self.contents.index.locate(height).ok_or(StorageError::OutOfRange { index: height, last })
    }

    /// Returns the copy of this block if it is not durable yet.
    fn unsynced(&self, height: LogIndex) -> Option<&Unsynced> {
        let first = self.unsynced.front()?.entry.index;
        let distance = height.0.checked_sub(first.0)?;
        self.unsynced.get(usize::try_from(distance).ok()?)
    }
}

impl BlockLog<FileDisk> {
    /// Checks that nobody has deleted, replaced or truncated the log's files (fault D12). Reading an open file would
    /// not show it.
    ///
    /// # Errors
    /// [`DiskError::NoFile`] or [`DiskError::PastEnd`] for such a file. Any other error says nothing about it.
    pub fn check_files(&self) -> Result<(), DiskError> {
        // Each file comes with its minimum length. The snapshot and the seal only have to exist.
        let snapshot = self.contents.snapshots.file().map(|file| (String::from(file), 0));
        let mut files =
            self.segments.durable_lengths(self.durable.position).chain(snapshot).chain([(String::from(SEAL), 0)]);
        files.try_for_each(|(file, len)| self.disk.check_file(&file, len))?;
        self.disk.check_marker()
    }

    /// Waits until all writes are durable, seals the log, and releases the directory.
    ///
    /// # Errors
    /// A write failed, now or earlier.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.seal_all()?;
        Ok(self.disk.shutdown()?)
    }
}

/// Whether the directory has any file of a log. A snapshot or a seal without segments is a damaged log, which a new one
/// must not replace.
fn holds_log(disk: &impl Disk) -> bool {
    disk.files().iter().any(|name| segment_number(name).is_some() || is_snapshot(name) || name == SEAL)
}

impl<D: Disk> Storage for BlockLog<D> {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(self.contents.hard_state)
    }

    fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(self.contents.snapshots.installed().clone())
    }

    fn first_index(&self) -> LogIndex {
        self.contents.index.first()
    }

    fn last_index(&self) -> LogIndex {
        self.contents.index.last()
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        self.contents.snapshots.read(&self.disk, index, offset, max_bytes)
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        let (before, before_term) = self.contents.index.before();

        // The block before the first one is gone, but the consistency check of an append still needs its term.
        if index == before {
            return Ok(before_term);
        }
        self.locate(index).map(|(_, term)| term)
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        self.hash_at(index).map(Some)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        if first > last {
            return Ok(Vec::new());
        }

        // A range outside the log is an error, even if `max_bytes` would end the reading earlier.
        self.locate(first)?;
        self.locate(last)?;

        let mut bytes = 0_usize;
        let mut entries = Vec::new();
        let mut ahead = Vec::new().into_iter();
        for height in (first.0..=last.0).map(LogIndex) {
            if ahead.as_slice().is_empty() {
                ahead = self.read_ahead(height, last, max_bytes.saturating_sub(bytes))?.into_iter();
            }
            let entry = match ahead.next() {
                Some(entry) => entry,
                None => self.entry(height)?.0,
            };
            bytes = bytes.saturating_add(entry.counted_bytes());
            entries.push(entry);

            // The limit is checked last, so that even an entry above it is returned.
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, StorageError> {
        self.contents.configurations()
    }

    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        Some(link(prev, entry))
    }

    fn address_book(&self) -> Bytes {
        self.address_book.clone()
    }

    fn store_address_book(&mut self, bytes: Bytes) {
        // The next write reports an error.
        let _ = self.write_address_book(bytes);
    }

    fn is_copy(&self) -> bool {
        self.missing_seal_time.is_some()
    }

    fn accept_copy(&mut self) {
        // The next write reports an error.
        let _ = self.record_seal_time();
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        self.refresh()?;
        self.begin(write)
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        self.refresh()?;

        // This seal had to wait for the write of the previous one, which may be durable now.
        if let Some(commit_index) = self.sealed.deferred {
            self.seal(commit_index);
        }
        Ok(self.persisted)
    }

    fn queue_position(&self) -> Option<u64> {
        self.disk.queue_position()
    }

    fn has_free_space(&self) -> bool {
        self.has_space_for_commands()
    }

    fn has_space_for_snapshot(&self, bytes: u64) -> bool {
        self.has_space_beside_snapshot(bytes)
    }

    fn has_space_for_growth(&self, bytes: u64) -> bool {
        self.has_space_beside_segments(bytes)
    }

    fn seal(&mut self, commit_index: LogIndex) {
        // The next write reports an error.
        let _ = self.write_seal(commit_index, Copies::Two);
    }

    fn commit_index(&self) -> LogIndex {
        self.sealed.seal.commit_index
    }
}

#[cfg(test)]
mod tests;
