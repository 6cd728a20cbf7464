//! The seal: a small file that records where the durable part of the log ends.
//!
//! Recovery must decide whether invalid bytes at the end of the log are a torn write, which it may remove, or damage to
//! writes that the server has acknowledged (fault D10). Invalid bytes before the sealed end are damage. The server
//! seals its log a few ticks after a write has become durable, and when it stops.
//!
//! ```text
//! seal   0          4096       8192
//!        ┌──────┬───┬──────┬───┬──────┐
//!        │ slot │   │ slot │   │ slot │
//!        └──────┴───┴──────┴───┴──────┘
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
//! A new seal goes to the middle slot and to one of the outer slots, which alternate. One write and one sync thus store
//! two copies, so that one bad sector cannot remove the seal. The other outer slot keeps the previous seal, in case a
//! crash tears both copies. An older seal is never wrong: it only protects fewer frames. For the same reason, a missing
//! seal is no damage, and opening the log replaces it.
//!
//! A file from release 0.4.0 has only the first two slots, one of which always has the newest seal. It gets the third
//! slot when it is opened, unless the disk is full. With two slots, a write stores only one copy.
//!
//! When the seal no longer changes, a further write adds a missing copy, or replaces a slot that is damaged.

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

pub(crate) const SEAL: &str = "seal";

const MAGIC: [u8; 8] = *b"raftend\n";

const SLOT_LEN: usize = 153;

/// Each slot has a page of its own, so that one bad page cannot destroy two.
const SLOT_OFFSETS: [u64; 3] = [0, PAGE_LEN as u64, 2 * PAGE_LEN as u64];

const PAGE_LEN: usize = 4096;

/// The length of a file with all slots.
const FILE_LEN: u64 = (2 * PAGE_LEN + SLOT_LEN) as u64;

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
    /// The offsets of the file's slots.
    slots: &'static [u64],
    /// A slot that has this seal. The next seal leaves it untouched.
    kept: u64,
    /// The disk's ticket for that write; 0 if it was durable when the log was opened.
    ticket: u64,
    /// The commit index of the next seal, if that waits for this write.
    pub deferred: Option<LogIndex>,
}

/// The number of slots that an unchanged seal must have.
#[derive(Clone, Copy, Debug)]
pub(super) enum Copies {
    /// Enough to survive one bad page.
    Two,
    /// For a log that is being closed, so that opening it changes no byte.
    All,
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
        Ok(Self::read_newest(disk)?.map(|(seal, _)| seal))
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

    /// Returns the offsets of the slots that are not intact. A log without a seal has none.
    pub(super) fn invalid_slots(disk: &impl Disk) -> impl Iterator<Item = u64> {
        slots_of(disk)
            .unwrap_or_default()
            .iter()
            .copied()
            .filter(|offset| matches!(Self::read_slot(disk, *offset), Ok(None)))
    }

    /// Writes this seal to all slots, and waits until it is durable. The log must already be durable up to its end.
    ///
    /// An unchanged seal is written again, because it may not have reached the device (fault D3). All slots get their
    /// space now, so that a full disk does not prevent later seals (fault D6).
    pub(super) fn settle(self, disk: &mut impl Disk) -> Result<StoredSeal, DiskError> {
        let mut stored = StoredSeal { seal: self, slots: &SLOT_OFFSETS, kept: 0, ticket: 0, deferred: None };
        if !disk.holds(SEAL) {
            let write = FileOperation::Write { file: SEAL, offset: 0, bytes: &self.to_slots(SLOT_OFFSETS.len()) };
            disk.settle(&[FileOperation::Create { file: SEAL }, write])?;
            return Ok(stored);
        }

        disk.reserve(SEAL, FILE_LEN);
        stored.slots = slots_of(disk)?;
        stored.kept = Self::read_newest(disk)?.map_or(0, |(_, offset)| offset);
        // Two writes reach all slots. The first spares the newest seal, so that a crash always leaves a recent one.
        for _ in 0..2 {
            let (offset, count) = stored.advance();
            disk.settle(&[FileOperation::Write { file: SEAL, offset, bytes: &self.to_slots(count) }])?;
        }
        Ok(stored)
    }

    /// Returns the newest intact seal with the offset of its slot. A newer seal has a later end, or the same end and a
    /// higher commit index.
    fn read_newest(disk: &impl Disk) -> Result<Option<(Self, u64)>, DiskError> {
        let mut intact = Vec::new();
        for offset in SLOT_OFFSETS {
            intact.extend(Self::read_slot(disk, offset)?.map(|seal| (seal, offset)));
        }
        Ok(intact.into_iter().max_by_key(|(seal, _)| (seal.end.position, seal.commit_index)))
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

    /// Returns the bytes of `count` adjacent slots that have this seal.
    fn to_slots(self, count: usize) -> Vec<u8> {
        vec![self.to_bytes(); count].join([0; PAGE_LEN - SLOT_LEN].as_slice())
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
    /// Chooses the slots for the next seal: all those on one side of the kept slot. Returns the offset of the first and
    /// their number. The outermost of them becomes the kept slot.
    fn advance(&mut self) -> (u64, usize) {
        let before_kept = self.slots.partition_point(|offset| *offset < self.kept);
        if before_kept > 0 {
            self.kept = 0;
            (0, before_kept)
        } else {
            self.kept = self.slots.last().copied().unwrap_or(0);
            (PAGE_LEN as u64, self.slots.len() - 1)
        }
    }

    /// Returns the offset of a slot that needs this seal: a damaged one, or an older one while `copies` are lacking.
    fn slot_to_restore(&self, disk: &impl Disk, copies: Copies) -> Option<u64> {
        let mut older = Vec::new();
        for &offset in self.slots {
            match Seal::read_slot(disk, offset) {
                Ok(Some(found)) if found == self.seal => {}
                Ok(Some(_)) => older.push(offset),
                // A lack of resources says nothing about the slot.
                Err(DiskError::Exhausted { .. }) => {}
                // Other errors may be a bad sector, which a write replaces.
                Ok(None) | Err(_) => return Some(offset),
            }
        }
        let has_enough = matches!(copies, Copies::Two) && self.slots.len() - older.len() >= 2;
        if has_enough { None } else { older.pop() }
    }
}

/// Returns the offsets of the slots for which the file has space. It counts as having at least two.
fn slots_of(disk: &impl Disk) -> Result<&'static [u64], DiskError> {
    let [first_two @ .., _] = &SLOT_OFFSETS;
    Ok(if disk.len(SEAL)? >= FILE_LEN { &SLOT_OFFSETS } else { first_two })
}

impl<D: Disk> BlockLog<D> {
    /// Seals the frames that are durable now. Later ones were not reported as persisted yet.
    ///
    /// An unchanged seal is written only to a slot that is damaged, or to reach the number of `copies`.
    pub(super) fn write_seal(&mut self, commit_index: LogIndex, copies: Copies) -> Result<(), StorageError> {
        let durable_ticket = self.refresh()?;
        let commit_index = commit_index.max(self.sealed.deferred.take().unwrap_or_default());

        // With two writes in progress, a crash could tear all slots that have a recent seal.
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

        let mut next = StoredSeal { seal, ..previous };
        let (offset, count) = if seal == previous.seal {
            let Some(offset) = previous.slot_to_restore(&self.disk, copies) else { return Ok(()) };
            (offset, 1)
        } else {
            next.advance()
        };
        next.ticket = self.submit(FileOperation::Write { file: SEAL, offset, bytes: &seal.to_slots(count) })?;
        self.sealed = next;
        Ok(())
    }

    /// Continues to seal the durable part of the log, without a new commit index. Returns whether the seal is
    /// durable in all slots.
    ///
    /// # Errors
    /// A write failed, now or earlier.
    #[doc(hidden)]
    pub fn poll_sealed(&mut self) -> Result<bool, StorageError> {
        let durable_ticket = self.refresh()?;
        self.write_seal(LogIndex(0), Copies::All)?;
        Ok(self.sealed.ticket <= durable_ticket)
    }
}

impl BlockLog<FileDisk> {
    /// Waits until all writes are durable, and seals them in all slots.
    pub(super) fn seal_all(&mut self) -> Result<(), StorageError> {
        while self.persisted()? < self.last_write {
            std::thread::sleep(POLL_INTERVAL);
        }

        // Each round writes at least one slot that lacks the seal. The commit index of a seal never decreases, so 0
        // keeps the previous one.
        for _ in SLOT_OFFSETS {
            while self.refresh()? < self.sealed.ticket {
                std::thread::sleep(POLL_INTERVAL);
            }
            self.write_seal(LogIndex(0), Copies::All)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
