//! Reads one block whose position is known.

use raft_core::error::StorageError;
use raft_core::{Entry, LogIndex};

use super::frame::{BLOCK_HEADER_LEN, BlockHeader};
use super::segments::Segment;
use crate::disk::{Disk, DiskError};

pub(super) struct BlockReader<'a, D> {
    pub disk: &'a D,
    pub file: String,
    pub offset: u64,
    pub height: LogIndex,
    /// The end of the error message for an invalid block.
    pub damage: &'static str,
}

impl<'a, D: Disk> BlockReader<'a, D> {
    pub(super) fn new(disk: &'a D, segment: &Segment, position: u64, height: LogIndex) -> Self {
        Self { disk, file: segment.name(), offset: segment.offset(position), height, damage: "has an invalid checksum" }
    }

    pub(super) fn header(&self) -> Result<BlockHeader, StorageError> {
        self.header_if_valid()?.ok_or_else(|| self.damaged())
    }

    pub(super) fn header_if_valid(&self) -> Result<Option<BlockHeader>, DiskError> {
        let mut bytes = [0; BLOCK_HEADER_LEN];
        self.disk.read_at(&self.file, self.offset, &mut bytes)?;
        Ok(BlockHeader::parse(&bytes).filter(|header| header.height == self.height))
    }

    pub(super) fn entry(&self, header: &BlockHeader) -> Result<Entry, StorageError> {
        let mut payload = vec![0; header.len];
        self.disk.read_at(&self.file, self.offset.saturating_add(BLOCK_HEADER_LEN as u64), &mut payload)?;
        header.entry(payload.into()).ok_or_else(|| self.damaged())
    }

    pub(super) fn damaged(&self) -> StorageError {
        let place = format!("{} at byte {}", self.disk.place_of(&self.file), self.offset);
        StorageError::Damaged { place, what: format!("block {} {}", self.height, self.damage) }
    }
}
