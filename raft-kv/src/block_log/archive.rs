//! Reads archived blocks, which only proofs need.
//!
//! Archived segments also contain blocks that were truncated later. The index is therefore valid only when it reaches
//! the first block of the log.

use raft_core::error::StorageError;
use raft_core::{Digest, LogIndex, Storage as _};

use super::block_reader::BlockReader;
use super::frame::{FRAME_HEADER_LEN, FrameBody, SegmentHeader};
use super::segments::{Segment, Segments, archived_name, find_segment, segment_name};
use super::{Block, BlockLog};
use crate::block_log::segments::reader::{BUFFER_LEN, SegmentReader};
use crate::disk::Disk;
use crate::proof::ChainSource;

#[derive(Debug, Default)]
pub(super) struct ArchiveIndex {
    positions: Vec<u64>,
    segments: Vec<Segment>,
    next_position: u64,
    indexed_below: LogIndex,
    error: Option<StorageError>,
}

/// Includes archived blocks once they have been indexed.
impl<D: Disk> ChainSource for BlockLog<D> {
    /// Indexes another slice. Returns whether there is more to read.
    fn continue_search(&mut self) -> bool {
        // Everything before the first block is durable. Later bytes may not be, and must not be read.
        let first = self.first_index();
        let until = self.first_needed(self.durable.position).min(self.durable.position);
        if !self.options.archive
            || self.archive.indexed_below >= first
            || first == LogIndex(1)
            || self.archive.error.is_some()
        {
            return false;
        }
        match self.archive.read_more(&self.disk, &self.segments, until) {
            Ok(()) if self.archive.next_position < until => self.archive.error.is_none(),
            Ok(()) => {
                if self.archive.positions.len() >= blocks_up_to(first.prev()) {
                    self.archive.indexed_below = first;
                }
                false
            }
            Err(StorageError::Damaged { place, what }) => {
                self.archive.error = Some(StorageError::Damaged { place, what });
                false
            }
            // The file may be in the middle of its move to the archive: the next call tries again.
            Err(_) => false,
        }
    }

    fn block(&self, height: LogIndex) -> Result<Block, StorageError> {
        if height == LogIndex(0) || height >= self.first_index() {
            return Self::block(self, height);
        }
        let reader = self.archive_reader(height)?;
        let header = reader.header()?;
        Ok(Block::of(&reader.entry(&header)?, self.hash(height.prev())?, header.hash))
    }

    fn hash(&self, height: LogIndex) -> Result<Digest, StorageError> {
        if height == LogIndex(0) {
            Ok(self.genesis.block().hash)
        } else if height >= self.first_index().prev() {
            self.hash_at(height)
        } else {
            Ok(self.archive_reader(height)?.header()?.hash)
        }
    }
}

impl<D: Disk> BlockLog<D> {
    fn archive_reader(&self, height: LogIndex) -> Result<BlockReader<'_, D>, StorageError> {
        let ArchiveIndex { positions, segments, next_position: at, indexed_below: found, error: fault } = &self.archive;
        let first = self.first_index();
        if !self.options.archive {
            return Err(StorageError::Compacted { index: height, first });
        }
        if height >= *found {
            let reading =
                || StorageError::Io { what: format!("the archive is still being indexed (byte {at}): retry later") };
            return Err(fault.clone().unwrap_or_else(reading));
        }
        let place = usize::try_from(height.0.saturating_sub(1)).ok().and_then(|place| positions.get(place));
        let position =
            *place.ok_or_else(|| fault.clone().unwrap_or(StorageError::Compacted { index: height, first }))?;
        let segment = find_segment(segments, position).unwrap_or_else(|| self.segments.last());
        let file = segment_file(&self.segments, segment.number);
        Ok(BlockReader { file, ..BlockReader::new(&self.disk, segment, position, height) })
    }
}

impl ArchiveIndex {
    fn read_more<D: Disk>(&mut self, disk: &D, live: &Segments, until: u64) -> Result<(), StorageError> {
        let Some(segment) = self.segments.last().copied() else { return self.open_segment(disk, live, 1) };
        let mut reader = SegmentReader::open_file(disk, segment_file(live, segment.number))?;
        let end = until.min(self.next_position.saturating_add(BUFFER_LEN as u64));
        while self.next_position < end && self.error.is_none() {
            let Some((header, body)) = reader.frame(segment.start, self.next_position)? else {
                return self.open_segment(disk, live, segment.number.saturating_add(1));
            };
            let body_at = self.next_position.saturating_add(FRAME_HEADER_LEN as u64);
            self.next_position = body_at.saturating_add(header.len as u64);
            self.index_frame(body_at, body);
        }
        Ok(())
    }

    fn open_segment<D: Disk>(&mut self, disk: &D, live: &Segments, number: u64) -> Result<(), StorageError> {
        let file = segment_file(live, number);
        let next = LogIndex(self.positions.len() as u64).next();
        if !disk.holds(&file) {
            self.error = Some(StorageError::Compacted { index: next, first: next.next() });
            return Ok(());
        }
        let mut reader = SegmentReader::open_file(disk, file.clone())?;
        let found = match reader.header()? {
            SegmentHeader::Known { number: found, start } if (found, start) == (number, self.next_position) => {
                reader.checkpoint(start)?.map(|(_, first)| Segment { number, start, checkpoint_end: first })
            }
            _ => None,
        };
        let what = || format!("the segment does not continue the log at byte {}", self.next_position);
        let segment = found.ok_or_else(|| StorageError::Damaged { place: disk.place_of(&file), what: what() })?;
        self.next_position = segment.checkpoint_end;
        self.segments.push(segment);
        Ok(())
    }

    fn index_frame(&mut self, body_at: u64, body: &[u8]) {
        let gap = |index: LogIndex| Some(StorageError::Compacted { index, first: index.next() });
        match FrameBody::parse(body) {
            Some(FrameBody::Truncate(before)) => self.positions.truncate(blocks_up_to(before.height)),
            Some(FrameBody::Append(blocks)) => {
                for (at, entry, _) in blocks.flatten() {
                    if blocks_up_to(entry.index.prev()) != self.positions.len() {
                        self.error = gap(LogIndex(self.positions.len() as u64).next());
                        return;
                    }
                    self.positions.push(body_at.saturating_add(at as u64));
                }
            }
            // This server never received the blocks that the snapshot replaced.
            Some(FrameBody::Install { keep_from: None, meta }) => self.error = gap(meta.last_included_index),
            _ => {}
        }
    }
}

fn blocks_up_to(height: LogIndex) -> usize {
    usize::try_from(height.0).unwrap_or(usize::MAX)
}

fn segment_file(live: &Segments, number: u64) -> String {
    if number >= live.first().number { segment_name(number) } else { archived_name(number) }
}
