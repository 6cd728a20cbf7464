//! The seal: a small file that records where the durable part of the log ends.
//!
//! Recovery must decide whether invalid bytes at the end of the log are a torn write, which it may remove, or damage to
//! writes that the server has acknowledged (fault D10). Invalid bytes before the sealed end are damage. The server
//! seals its log a few ticks after a write has become durable, and when it stops.
//!
//! ```text
//! seal   0          4096
//!        ┌──────┬───┬──────┐
//!        │ slot │   │ slot │
//!        └──────┴───┴──────┘
//! slot   magic 8 | segment 8 | its start 8 | end 8 | hard state 21 | last block: height 8 | term 8 | hash 32 |
//!        committed height 8 | incarnation 8 | hash of block 0 32 | crc32c 4 (of the 149 bytes before)
//! ```
//!
//! A vote for a large id makes the hard state 8 bytes longer. The slot then has no magic, because a full disk must not
//! prevent a seal, so the file can't grow (fault D6).
//!
//! A later frame proves that earlier ones were durable, but damage comes in whole sectors and pages, and can destroy
//! the last frames together with that proof (fault D15). The seal shares no page with them.
//!
//! Seals alternate between the two slots, so a torn or damaged slot leaves the previous seal. An older seal is never
//! wrong: it only protects fewer frames. For the same reason, a missing seal is no damage, and opening the log replaces
//! it.
//!
//! When the seal no longer changes, the other slot gets a copy, so that one bad sector cannot remove it. The same step
//! replaces a slot that is damaged later.

use std::time::Duration;

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation};
use raft_core::{Digest, LogIndex, Storage as _};

use super::BlockLog;
use super::contents::Contents;
use super::frame::{BlockRef, FieldReader, put_block_ref, put_hard_state};
use super::segments::Segments;
use crate::crc::crc32c;
use crate::disk::{Disk, DiskError, FileDisk, FileOperation};

pub(super) const SEAL: &str = "seal";

const MAGIC: [u8; 8] = *b"raftend\n";

const SLOT_LEN: usize = 153;

/// Each slot has a page of its own, so that one bad page cannot destroy both.
const SLOT_OFFSETS: [u64; 2] = [0, 4096];

/// The time between two checks of the disk while `seal_all` waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The end of a frame, and the server's promises at that position: its term, its vote and its last block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogEnd {
    /// Number of the segment that contains the frame.
    pub segment: u64,
    /// Position at which that segment starts. A repair needs it if the segment's header is damaged.
    pub segment_start: u64,
    /// Position after the frame, in the stream of all frames.
    pub position: u64,
    pub hard_state: HardState,
    pub last: BlockRef,
}

/// Evidence that the log was durable up to `end`. It has everything that a repair cannot get from other servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seal {
    pub end: LogEnd,
    /// The blocks up to this height are known to be committed.
    pub commit_index: LogIndex,
    /// The random id of the log, which reveals a seal from another directory.
    pub incarnation: Incarnation,
    /// Hash of block 0, which identifies the cluster and the group if no checkpoint is left.
    pub genesis_hash: Digest,
}

/// The newest seal in the file.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredSeal {
    pub seal: Seal,
    /// The slot that it was last written to.
    offset: u64,
    /// The disk's ticket for that write; 0 if it was durable when the log was opened.
    ticket: u64,
    /// The commit index of the next seal, if that waits for this write.
    pub deferred: Option<LogIndex>,
}

impl LogEnd {
    /// The current end of a log, durable or not.
    pub(super) fn of(segments: &Segments, contents: &Contents) -> Self {
        Self {
            segment: segments.last().number,
            segment_start: segments.last().start,
            position: segments.end(),
            hard_state: contents.hard_state,
            last: contents.last(),
        }
    }
}

impl Seal {
    /// Returns the newest intact seal.
    pub(super) fn read(disk: &impl Disk) -> Result<Option<Self>, StorageError> {
        Ok(StoredSeal::read(disk)?.map(|stored| stored.seal))
    }

    /// Returns evidence of damage if the valid frames end at `position` in `segment`, although the seal records a later
    /// end.
    pub(super) fn contradicts_end(&self, segment: u64, position: u64) -> Option<String> {
        let end = self.end.position;
        if self.end.segment >= segment && position < end {
            Some(format!("the seal records that the log was durable up to position {end}, not {position}"))
        } else {
            None
        }
    }

    /// Returns the offsets of the slots that are not intact.
    pub(super) fn invalid_slots(disk: &impl Disk) -> impl Iterator<Item = u64> {
        SLOT_OFFSETS.into_iter().filter(|offset| matches!(Self::read_slot(disk, *offset), Ok(None)))
    }

    /// Writes this seal to both slots, and waits until it is durable. The log must already be durable up to its end.
    ///
    /// An unchanged seal is written again, because it may not have reached the device (fault D3). Both slots get their
    /// space now, so that a full disk does not prevent later seals (fault D6).
    pub(super) fn settle(self, disk: &mut impl Disk) -> Result<StoredSeal, DiskError> {
        // The slot with the newest seal is overwritten last, so that a crash always leaves a recent seal.
        let offsets = StoredSeal::read(disk)?.map_or(SLOT_OFFSETS, |stored| [stored.other_offset(), stored.offset]);
        let bytes = self.to_bytes();
        for offset in offsets {
            let create = if disk.holds(SEAL) { None } else { Some(FileOperation::Create { file: SEAL }) };
            let write = FileOperation::Write { file: SEAL, offset, bytes: &bytes };
            disk.settle(&create.into_iter().chain([write]).collect::<Vec<_>>())?;
        }
        let [_, offset] = offsets;
        Ok(StoredSeal { seal: self, offset, ticket: 0, deferred: None })
    }

    /// Reads the slot at `offset`. Returns `None` if it is missing or invalid.
    fn read_slot(disk: &impl Disk, offset: u64) -> Result<Option<Self>, DiskError> {
        let mut slot = [0; SLOT_LEN];
        match disk.read_at(SEAL, offset, &mut slot) {
            Ok(()) => Ok(Self::parse(&slot)),
            Err(DiskError::NoFile { .. } | DiskError::PastEnd { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let LogEnd { segment, segment_start, position, hard_state, last } = self.end;
        let mut out = Vec::from(MAGIC);
        out.extend([segment, segment_start, position].into_iter().flat_map(u64::to_le_bytes));
        put_hard_state(hard_state, &mut out);
        put_block_ref(&last, &mut out);
        out.extend([self.commit_index.0, self.incarnation.0].into_iter().flat_map(u64::to_le_bytes));
        out.extend(self.genesis_hash.0);
        // A long vote displaces the magic.
        if out.len() + size_of::<u32>() > SLOT_LEN {
            out.drain(..MAGIC.len());
        }
        out.extend(crc32c(&out).to_le_bytes());
        out
    }

    fn parse(slot: &[u8]) -> Option<Self> {
        let (bytes, crc) = slot.split_last_chunk()?;
        let unread = bytes.strip_prefix(&MAGIC).unwrap_or(bytes);
        if crc32c(bytes).to_le_bytes() != *crc {
            return None;
        }

        let mut fields = FieldReader(unread);
        let segment = fields.u64()?;
        let segment_start = fields.u64()?;
        let position = fields.u64()?;
        let hard_state = fields.hard_state()?;
        let last = fields.block_ref()?;
        let commit_index = LogIndex(fields.u64()?);
        let incarnation = Incarnation(fields.u64()?);
        let end = LogEnd { segment, segment_start, position, hard_state, last };
        let seal = Self { end, commit_index, incarnation, genesis_hash: Digest(fields.array()?) };
        if fields.0.is_empty() { Some(seal) } else { None }
    }
}

impl StoredSeal {
    /// Returns the newest intact seal with its slot. A newer seal has a later end, or the same end and a higher commit
    /// index.
    fn read(disk: &impl Disk) -> Result<Option<Self>, DiskError> {
        let mut intact = Vec::new();
        for offset in SLOT_OFFSETS {
            intact.extend(Seal::read_slot(disk, offset)?.map(|seal| Self { seal, offset, ticket: 0, deferred: None }));
        }
        Ok(intact.into_iter().max_by_key(|stored| (stored.seal.end.position, stored.seal.commit_index)))
    }

    const fn other_offset(&self) -> u64 {
        let [first, second] = SLOT_OFFSETS;
        if self.offset == first { second } else { first }
    }
}

impl<D: Disk> BlockLog<D> {
    /// Seals the frames that are durable now. Later ones were not reported as persisted yet.
    ///
    /// An unchanged seal is written only to a slot that lacks it.
    pub(super) fn write_seal(&mut self, commit_index: LogIndex) -> Result<(), StorageError> {
        let durable_ticket = self.refresh()?;
        let commit_index = commit_index.max(self.sealed.deferred.take().unwrap_or_default());

        // With two writes in progress, a crash could tear both slots, or the only slot with a recent seal.
        if self.sealed.ticket > durable_ticket {
            self.sealed.deferred = Some(commit_index);
            return Ok(());
        }

        let previous = self.sealed;
        let last = self.durable.last;

        // A truncation that is not durable yet may have replaced the last durable blocks with committed ones. The
        // commit index then refers to other blocks than those on disk, and must not be sealed.
        let is_current = self.term(last.height) == Ok(last.term);
        let committed = if is_current { commit_index.min(last.height) } else { LogIndex(0) };
        let seal = Seal { end: self.durable, commit_index: committed.max(previous.seal.commit_index), ..previous.seal };

        // A new seal goes to the other slot, so that a torn write leaves the previous one.
        let offset = if seal == previous.seal { self.slot_without(seal) } else { Some(previous.other_offset()) };
        let Some(offset) = offset else { return Ok(()) };
        let ticket = self.submit(FileOperation::Write { file: SEAL, offset, bytes: &seal.to_bytes() })?;
        self.sealed = StoredSeal { seal, offset, ticket, deferred: None };
        Ok(())
    }

    /// Continues to seal the durable part of the log, without a new commit index. Returns whether both copies of the
    /// seal are durable.
    ///
    /// # Errors
    /// A write failed, now or earlier.
    #[doc(hidden)]
    pub fn poll_sealed(&mut self) -> Result<bool, StorageError> {
        let durable_ticket = self.refresh()?;
        self.write_seal(LogIndex(0))?;
        Ok(self.sealed.ticket <= durable_ticket)
    }

    /// Returns the offset of a slot that does not contain `seal`, or `None` if neither needs a write.
    fn slot_without(&self, seal: Seal) -> Option<u64> {
        SLOT_OFFSETS.into_iter().find(|offset| match Seal::read_slot(&self.disk, *offset) {
            Ok(found) => found != Some(seal),
            // A lack of resources says nothing about the slot. Other errors may be a bad sector, which a write
            // replaces.
            Err(error) => !matches!(error, DiskError::Exhausted { .. }),
        })
    }
}

impl BlockLog<FileDisk> {
    /// Waits until all writes are durable, and seals them in both slots.
    pub(super) fn seal_all(&mut self) -> Result<(), StorageError> {
        while self.persisted()? < self.last_write {
            std::thread::sleep(POLL_INTERVAL);
        }

        // Each call writes one slot. The commit index of a seal never decreases, so 0 keeps the previous one.
        self.write_seal(LogIndex(0))?;
        while self.refresh()? < self.sealed.ticket {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.write_seal(LogIndex(0))
    }
}

#[cfg(test)]
mod tests;
