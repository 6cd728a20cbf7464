//! Inspection: reads a server's directory without changing it, and lists everything that is wrong. The tools for
//! operators use it, and a repair begins with it.
//!
//! Opening a log stops at the first damage. An [`Inspection`] continues behind it, and also reads the *archive*, the
//! directory with old segments of the log. Its result is a list of findings, and a map of all blocks (log entries) that
//! can still be read. That map may have gaps, which divide it into *runs* of consecutive blocks.
//!
//! A *segment* is one file of the log. It begins with a *checkpoint*, which summarizes all earlier segments and has the
//! hash of their last block. The *seal* is a separate file that records how far the log was durable and committed.
//!
//! This file has the result and its queries. `inspect/walk.rs` reads the files.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta};
use raft_core::{Digest, Entry, LogIndex, Term};

use super::OpenError;
use super::block_reader::BlockReader;
use super::frame::{BlockRef, Checkpoint, SegmentHeader};
use super::seal::Seal;
use super::segments::reader::SegmentReader;
use super::segments::{ARCHIVE, Segment, find_segment, segment_numbers, snapshot_name};
use crate::block::{Block, Genesis, payload};
use crate::disk::{Disk as _, ReadOnlyDisk};

mod map;
mod sealed;
pub(super) mod snapshots;
mod walk;

use map::BlockMap;
use walk::SegmentWalk;

/// The contents of a directory, which stays locked while this value exists.
#[derive(Debug)]
pub struct Inspection {
    pub(super) disk: ReadOnlyDisk,
    /// The segments whose start is known, in ascending order.
    segments: Vec<Segment>,
    map: BlockMap,
    genesis: Option<Genesis>,
    snapshot: Option<SnapshotMeta>,
    findings: Vec<Finding>,
    counts: Counts,
    pub(super) salvage: Salvage,
}

/// The server's promises (its term, its vote and its last block), as far as the end of a damaged log still proves them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Salvage {
    pub incarnation: Option<Incarnation>,
    /// The last term and vote; `None` if damage may hide later ones.
    pub hard_state: Option<HardState>,
    /// The last block; `None` if damage may hide a later one.
    pub last: Option<BlockRef>,
    pub seal: Option<Seal>,
    /// The highest number of a segment.
    pub number: u64,
    /// A position after all that the log has written, counted across segments. A repaired log begins there.
    pub beyond: u64,
}

/// Amount of data in a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Segments of the log.
    pub segments: u64,
    /// Segments in the archive.
    pub archived: u64,
    /// Snapshots, installed or not.
    pub snapshots: u64,
    /// The total length of these files.
    pub bytes: u64,
}

/// Anything in a directory that a clean shutdown would not leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How serious it is.
    pub severity: FindingSeverity,
    /// The path of the file, or of the directory if no single file is at fault.
    pub file: String,
    /// Offset in the file.
    pub byte: Option<u64>,
    /// A description of the problem for the operator.
    pub what: String,
    /// Whether the file is in the archive, which the server does not need.
    pub is_archived: bool,
}

/// How serious a [`Finding`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingSeverity {
    /// A normal result of a crash, which the next start cleans up.
    Harmless,
    /// A part of the archived chain is missing.
    Incomplete,
    /// Durable bytes have changed or are missing.
    Damage,
}

/// A block in a log that may have gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundBlock {
    /// Index of the log entry; 0 for the genesis.
    pub height: LogIndex,
    /// Term of the leader that created it.
    pub term: Term,
    /// Kind of the payload, as in [`Block::kind`].
    pub kind: u8,
    /// Hash of the previous block, unless it was lost.
    pub prev_hash: Option<Digest>,
    /// Hash of this block.
    pub hash: Digest,
    /// The bytes of the entry, whose meaning depends on `kind`.
    pub payload: Bytes,
}

impl Inspection {
    /// Reads this directory. Calls `progress` with the number of bytes read and the total.
    ///
    /// # Errors
    /// The directory has no log or another format version, is in use, or cannot be read at all. Damage is not an error:
    /// see [`findings`](Self::findings).
    pub fn of(dir: impl AsRef<Path>, progress: impl FnMut(u64, u64)) -> Result<Self, OpenError> {
        let disk = ReadOnlyDisk::open(dir.as_ref(), Some(ARCHIVE)).map_err(OpenError::Disk)?;
        let found = Self::read_all(disk, progress)?;

        // A directory without a lock file could not be locked, so a server may have started meanwhile.
        found.disk.recheck().map_err(OpenError::Disk)?;
        Ok(found)
    }

    /// Reads only the content of block 0, without a lock, so its server may run. `None` if there is no readable log.
    #[must_use]
    pub fn genesis_of(dir: &Path) -> Option<Genesis> {
        Some(Self::checkpoint_of(dir)?.genesis)
    }

    /// Fails if the directory has the log of another cluster or group. Like [`genesis_of`](Self::genesis_of), this
    /// takes no lock.
    pub fn check_genesis(dir: &Path, expected: &Genesis) -> Result<(), OpenError> {
        match Self::genesis_of(dir) {
            Some(found) if !found.has_same_chain(expected) => {
                Err(OpenError::other_genesis(dir.display().to_string(), &found, expected))
            }
            _ => Ok(()),
        }
    }

    /// Like [`genesis_of`](Self::genesis_of), for the id of the disk.
    #[must_use]
    pub fn incarnation_of(dir: &Path) -> Option<Incarnation> {
        Some(Self::checkpoint_of(dir)?.incarnation)
    }

    /// Whether the seal shows that the log has blocks. This reads nothing else and takes no lock, so it may miss blocks
    /// that were written just before a crash.
    #[must_use]
    pub fn has_sealed_blocks(dir: &Path) -> bool {
        let seal = ReadOnlyDisk::unlocked(dir).ok().and_then(|disk| Seal::read(&disk).ok()?);
        seal.is_some_and(|seal| seal.end.last.height > LogIndex(0))
    }

    fn checkpoint_of(dir: &Path) -> Option<Checkpoint> {
        let disk = ReadOnlyDisk::unlocked(dir).ok()?;
        // Every checkpoint has the genesis and the incarnation, so any readable segment will do.
        segment_numbers(&disk.files()).into_iter().find_map(|number| {
            let mut reader = SegmentReader::open(&disk, number).ok()?;
            let SegmentHeader::Known { start, .. } = reader.header().ok()? else { return None };
            reader.checkpoint(start).ok()?.map(|(checkpoint, _)| checkpoint)
        })
    }

    /// Reads a directory whose lock the caller already holds, without its archive.
    pub(super) fn locked(dir: &Path) -> Result<Self, OpenError> {
        Self::read_all(ReadOnlyDisk::unlocked(dir).map_err(OpenError::Disk)?, |_, _| ())
    }

    /// Reads and verifies all segments, and then all snapshots.
    fn read_all(disk: ReadOnlyDisk, progress: impl FnMut(u64, u64)) -> Result<Self, OpenError> {
        super::restore::check_not_restoring(&disk)?;
        let mut walk = SegmentWalk::new(&disk, progress);
        walk.segments()?;
        walk.snapshots();
        let salvage = walk.salvage();
        let SegmentWalk { findings, segments, map, genesis, installed: snapshot, counts, .. } = walk;
        Ok(Self { segments, map, genesis, snapshot, findings, counts, salvage, disk })
    }

    /// Everything that a clean shutdown would not leave, including the harmless results of a crash.
    #[must_use]
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// Whether there is no damage.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity < FindingSeverity::Damage)
    }

    /// The content of block 0, unless it was lost.
    #[must_use]
    pub const fn genesis(&self) -> Option<&Genesis> {
        self.genesis.as_ref()
    }

    /// The installed snapshot.
    #[must_use]
    pub const fn snapshot(&self) -> Option<&SnapshotMeta> {
        self.snapshot.as_ref()
    }

    /// The state of the state machine in the installed snapshot; empty without one.
    ///
    /// # Errors
    /// The snapshot cannot be read, or is damaged.
    pub fn snapshot_state(&self) -> Result<Vec<u8>, StorageError> {
        let Some(meta) = &self.snapshot else { return Ok(Vec::new()) };
        snapshots::state(&self.disk, &snapshot_name(meta.last_included_index))
    }

    /// The numbers of segments and snapshots, and their size.
    #[must_use]
    pub const fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the first and the last height of each run of blocks that was found, without block 0.
    pub fn ranges(&self) -> impl Iterator<Item = (LogIndex, LogIndex)> + '_ {
        self.map.ranges()
    }

    /// Whether the files prove that the block at this height is committed: with the seal, a snapshot or a state digest.
    /// The cluster may have committed any other block too, or may have replaced it (fault C9).
    #[must_use]
    pub fn is_committed(&self, height: LogIndex) -> bool {
        height == LogIndex(0) || self.map.committed().any(|heights| heights.contains(&height))
    }

    /// Returns the block at this height if it was found.
    ///
    /// # Errors
    /// The block cannot be read.
    pub fn block(&self, height: LogIndex) -> Result<Option<FoundBlock>, StorageError> {
        // Block 0 is stored only in checkpoints, and is rebuilt from them.
        if height == LogIndex(0) {
            return Ok(self.genesis.as_ref().map(|genesis| genesis.block().into()));
        }
        let Some((position, before)) = self.map.locate(height) else { return Ok(None) };

        // A block does not store the previous hash. That comes from the block before it. For the first block of a run,
        // the map has kept it from the checkpoint, the seal, or the truncation or snapshot that precedes the run. It is
        // `None` if damage hides it.
        let prev_hash = match before {
            map::PrevBlock::Known(hash) => hash,
            map::PrevBlock::At(position) => Some(self.reader(height.prev(), position)?.header()?.hash),
        };

        let reader = self.reader(height, position)?;
        let header = reader.header()?;
        let payload = Bytes::copy_from_slice(reader.entry(&header)?.payload.bytes());
        let term = header.term;
        let kind = header.kind;
        let hash = header.hash;
        Ok(Some(FoundBlock { height, term, kind, prev_hash, hash, payload }))
    }

    /// All blocks found between these heights.
    pub fn blocks(&self, from: LogIndex, to: LogIndex) -> impl Iterator<Item = Result<FoundBlock, StorageError>> + '_ {
        // Block 0 is in no run, so it gets a range of its own, unless it was lost.
        let genesis = self.genesis.iter().map(|_| (LogIndex(0), LogIndex(0)));
        let heights = genesis.chain(self.ranges()).flat_map(move |(first, last)| first.max(from).0..=last.min(to).0);
        heights.filter_map(|height| self.block(LogIndex(height)).transpose())
    }

    /// Returns a reader for a block that was intact during the inspection.
    fn reader(&self, height: LogIndex, position: u64) -> Result<BlockReader<'_, ReadOnlyDisk>, StorageError> {
        let damage = "has changed since it was checked";
        let lost = || StorageError::Damaged { place: String::new(), what: format!("block {height} {damage}") };
        let segment = find_segment(&self.segments, position).ok_or_else(lost)?;
        Ok(BlockReader { damage, ..BlockReader::new(&self.disk, segment, position, height) })
    }
}

impl FoundBlock {
    /// Converts to a log entry; `None` for the genesis.
    #[must_use]
    pub fn entry(self) -> Option<Entry> {
        Some(Entry { index: self.height, term: self.term, payload: payload(self.kind, self.payload)? })
    }

    /// Converts to a [`Block`] if the previous hash is known.
    #[must_use]
    pub fn whole(self) -> Option<Block> {
        let Self { height, term, kind, prev_hash, hash, payload } = self;
        Some(Block { height, term, kind, prev_hash: prev_hash?, hash, payload })
    }
}

impl From<Block> for FoundBlock {
    fn from(block: Block) -> Self {
        let Block { height, term, kind, prev_hash, hash, payload } = block;
        Self { height, term, kind, prev_hash: Some(prev_hash), hash, payload }
    }
}

impl Finding {
    /// Advice for the operator, if something needs to be done.
    #[must_use]
    pub const fn advice(&self) -> Option<&'static str> {
        match (self.severity, self.is_archived) {
            (FindingSeverity::Damage, true) => {
                Some("restore this file from a backup; the server runs without the archive")
            }
            (FindingSeverity::Damage, false) => Some(
                "start the server: it repairs itself from the others. A cluster of one server needs a backup. Never start it with \
                 an old copy of this directory",
            ),
            _ => None,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { severity, file, byte, what, .. } = self;
        write!(f, "{severity}: {file}")?;
        byte.iter().try_for_each(|byte| write!(f, " at byte {byte}"))?;
        write!(f, ": {what}")
    }
}

impl fmt::Display for FindingSeverity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Harmless => "harmless",
            Self::Incomplete => "incomplete",
            Self::Damage => "damage",
        })
    }
}

#[cfg(test)]
mod tests;
