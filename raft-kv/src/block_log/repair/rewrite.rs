//! Writes the new log of a repair, with blocks from this directory and from other servers.
//!
//! The new log is one file, which is written in the order of the blocks: intact local blocks up to a gap, then fetched
//! blocks for the gap, and so on. A fetched block is *unverified* at first, because the other server may have another
//! chain. Each hash covers all earlier blocks, so the next hash that this server has stored itself verifies the whole
//! gap. The log is *anchored* while it has no unverified blocks.
//!
//! Blocks are written as they arrive, so memory use does not depend on the length of the log or its gaps. If the known
//! hash does not confirm them, the file is cut back to the last verified block.

use raft_core::{Digest, Entry, LogIndex};

use super::super::frame::{BlockRef, Checkpoint, encode_append, encode_block, encode_frame};
use super::super::inspect::Inspection;
use super::super::recovery::{ZEROS_LEN, begin_segment};
use super::super::seal::{LogEnd, Seal};
use super::super::{OpenError, SEGMENT_HEADER_LEN, write};
use super::{AddBlocksError, ChainMismatch, REPAIRING};
use crate::block::link;
use crate::disk::{Disk as _, FileDisk, FileOperation};

/// Blocks are collected up to this size and then written as one frame. Each frame costs a sync, and must fit into
/// memory.
const FRAME_BYTES: usize = 1 << 20;

/// A new log that is being written to the file `repairing`.
#[derive(Debug)]
pub(super) struct LogRewrite {
    /// The damaged directory, which provides the local blocks.
    inspection: Inspection,
    /// The number that the new segment will have.
    pub(super) number: u64,
    /// The position of its first frame in the stream of all frames.
    start: u64,
    checkpoint: Checkpoint,
    /// The block that the log must end with: the last one that the server had stored.
    last: BlockRef,
    /// The last block whose hash is confirmed.
    verified: BlockRef,
    /// The length of the file without the unverified blocks.
    verified_len: u64,
    /// The last block in the file or in `next_frame`, verified or not.
    last_added: BlockRef,
    /// The length of the file, without zeros at its end.
    written_len: u64,
    /// Encoded blocks that are not written yet.
    next_frame: Vec<u8>,
}

impl LogRewrite {
    /// Creates the file, and writes the checkpoint and the local blocks up to the first gap.
    pub(super) fn begin(
        disk: &mut FileDisk,
        found: Inspection,
        (number, start): (u64, u64),
        checkpoint: &Checkpoint,
        last: BlockRef,
    ) -> Result<Self, OpenError> {
        let mut bytes = Vec::new();
        // The new segment records that everything before its start is durable.
        begin_segment(number, start, start, checkpoint, &mut bytes).ok_or_else(|| write::too_long(disk))?;
        remove_unfinished(disk)?;
        disk.settle(&[
            FileOperation::Create { file: REPAIRING },
            FileOperation::Write { file: REPAIRING, offset: 0, bytes: &bytes },
        ])?;

        let verified = checkpoint.last;
        let written = bytes.len() as u64;
        let mut rewrite = Self {
            inspection: found,
            number,
            start,
            checkpoint: checkpoint.clone(),
            last,
            verified,
            verified_len: written,
            last_added: verified,
            written_len: written,
            next_frame: Vec::new(),
        };
        rewrite.add_local_blocks(disk)?;
        Ok(rewrite)
    }

    /// Returns the first and the last height of the next gap, or `None` if all blocks were added.
    pub(super) fn missing(&self) -> Option<(LogIndex, LogIndex)> {
        if self.last_added.height >= self.last.height {
            return None;
        }
        // The gap ends before the next local block. `first` is missing even if it was found: it could not be added.
        let first = self.last_added.height.next();
        let later_ranges = self.inspection.ranges().map(|(from, to)| (from.max(first.next()), to));
        let next_local = later_ranges.filter(|(from, to)| from <= to).map(|(from, _)| from).min();
        let last = next_local.map_or(self.last.height, |next| next.prev().min(self.last.height));
        Some((first, last))
    }

    /// Whether all added blocks are verified.
    pub(super) fn is_anchored(&self) -> bool {
        self.last_added == self.verified
    }

    pub(super) fn is_done(&self) -> bool {
        self.last_added == self.last && self.is_anchored()
    }

    /// Adds fetched blocks to the next gap, and then the local blocks after it. Ignores entries beyond the gap. After a
    /// mismatch, all unverified blocks are discarded.
    pub(super) fn add_blocks(&mut self, disk: &mut FileDisk, entries: &[Entry]) -> Result<(), AddBlocksError> {
        let Some((first, last)) = self.missing() else { return Ok(()) };
        for (entry, height) in entries.iter().zip((first.0..=last.0).map(LogIndex)) {
            if entry.index != height {
                return Err(self.mismatch(disk, height)?.into());
            }
            let fits = self.append(disk, entry, None)?;
            if !fits {
                return Err(self.mismatch(disk, height)?.into());
            }
        }

        // If the gap is filled, the local block after it verifies the fetched ones.
        match self.add_local_blocks(disk)? {
            None => Ok(()),
            Some(height) => Err(self.mismatch(disk, height)?.into()),
        }
    }

    /// Returns to the last verified block.
    ///
    /// Zeros overwrite the discarded blocks: new blocks may be shorter, and recovery must not find the rest.
    pub(super) fn discard_unverified(&mut self, disk: &mut FileDisk) -> Result<(), OpenError> {
        if self.is_anchored() {
            return Ok(());
        }
        self.next_frame.clear();
        let zeros = vec![0; ZEROS_LEN];
        for offset in (self.verified_len..self.written_len).step_by(ZEROS_LEN) {
            let len = usize::try_from(self.written_len.saturating_sub(offset)).unwrap_or(usize::MAX).min(ZEROS_LEN);
            let bytes = zeros.get(..len).unwrap_or(&zeros);
            disk.settle(&[FileOperation::Write { file: REPAIRING, offset, bytes }])?;
        }
        self.last_added = self.verified;
        self.written_len = self.verified_len;
        Ok(())
    }

    /// The seal of the complete new log.
    pub(super) fn seal(&self) -> Seal {
        let Checkpoint { incarnation, ref genesis, hard_state, .. } = self.checkpoint;
        let segment = self.number;
        let segment_start = self.start;
        let end = LogEnd { segment, segment_start, position: self.end(), hard_state, last: self.last };
        let commit_index = self.inspection.salvage.seal.map_or(LogIndex(0), |seal| seal.commit_index);
        Seal { end, commit_index, incarnation, genesis_hash: genesis.block().hash }
    }

    /// The position after the last written frame.
    const fn end(&self) -> u64 {
        self.start.saturating_add(self.written_len.saturating_sub(SEGMENT_HEADER_LEN as u64))
    }

    /// Discards the unverified blocks, and returns the error that names them, up to height `last`.
    fn mismatch(&mut self, disk: &mut FileDisk, last: LogIndex) -> Result<ChainMismatch, OpenError> {
        let first = self.verified.height.next();
        self.discard_unverified(disk)?;
        Ok(ChainMismatch { first, last })
    }

    /// Adds blocks from this directory until one is missing. Returns the height of a block that does not link to the
    /// fetched ones.
    fn add_local_blocks(&mut self, disk: &mut FileDisk) -> Result<Option<LogIndex>, OpenError> {
        while self.last_added.height < self.last.height {
            let Some((entry, hash)) = self.local_block(self.last_added.height.next()) else { break };
            let fits = self.append(disk, &entry, Some(hash))?;
            if !fits {
                // The blocks before it are verified, so this local block is the wrong one. It counts as missing.
                if self.is_anchored() {
                    break;
                }
                return Ok(Some(entry.index));
            }
        }

        // Verified blocks must not share a frame with the fetched blocks that follow, which may be discarded.
        if self.is_anchored() {
            self.flush(disk)?;
            self.verified_len = self.written_len;
        }
        Ok(None)
    }

    /// Reads a block and its stored hash from the damaged directory. A block that cannot be read counts as missing.
    fn local_block(&self, height: LogIndex) -> Option<(Entry, Digest)> {
        let block = self.inspection.block(height).ok()??;
        let hash = block.hash;
        Some((block.entry()?, hash))
    }

    /// Adds the next block if it fits the chain, and returns whether it does. `own` is the stored hash of a local
    /// block.
    fn append(&mut self, disk: &mut FileDisk, entry: &Entry, own: Option<Digest>) -> Result<bool, OpenError> {
        let hash = link(&self.last_added.hash, entry);
        // The hash of the last block is known even if the block itself was lost.
        let promised = if entry.index == self.last.height { Some(self.last.hash) } else { None };
        let contradicts_known_hash = own.into_iter().chain(promised).any(|known| known != hash);
        if entry.term < self.last_added.term || contradicts_known_hash {
            return Ok(false);
        }

        encode_block(entry, &hash, &mut self.next_frame);
        self.last_added = BlockRef { height: entry.index, term: entry.term, hash };
        // A known hash confirms this block and all blocks before it.
        if own.is_some() || promised.is_some() {
            self.verified = self.last_added;
        }
        if self.next_frame.len() >= FRAME_BYTES {
            self.flush(disk)?;
        }
        Ok(true)
    }

    /// Writes the collected blocks as one frame, and syncs it.
    ///
    /// Each frame records that all earlier ones are durable: the file is synced before it gets its final name.
    fn flush(&mut self, disk: &mut FileDisk) -> Result<(), OpenError> {
        if self.next_frame.is_empty() {
            return Ok(());
        }
        let at = self.end();
        let mut bytes = Vec::with_capacity(self.next_frame.len().saturating_add(SEGMENT_HEADER_LEN));
        let encoded = encode_frame(at, at, &mut bytes, |out| {
            encode_append(out);
            out.append(&mut self.next_frame);
        });
        encoded.ok_or_else(|| write::too_long(disk))?;
        disk.settle(&[FileOperation::Write { file: REPAIRING, offset: self.written_len, bytes: &bytes }])?;
        self.written_len = self.written_len.saturating_add(bytes.len() as u64);
        Ok(())
    }
}

/// Deletes the file of an interrupted repair, if there is one.
pub(super) fn remove_unfinished(disk: &mut FileDisk) -> Result<(), OpenError> {
    if disk.holds(REPAIRING) {
        disk.settle(&[FileOperation::Remove { file: REPAIRING }])?;
    }
    Ok(())
}
