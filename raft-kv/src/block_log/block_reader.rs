//! Reads one block (a log entry on disk) whose position is known.
//!
//! The header and the payload of a block have separate checksums. A caller that needs only the hash therefore reads
//! only the header, and nobody has to read the whole frame around the block.

use raft_core::error::StorageError;
use raft_core::{Entry, LogIndex};

use super::frame::{BLOCK_HEADER_LEN, BlockHeader};
use super::segments::Segment;
use crate::disk::{Disk, DiskError};

/// The place of one block, and the height that it must have.
pub(super) struct BlockReader<'a, D> {
    pub disk: &'a D,
    pub file: String,
    /// Offset of the block's header in the file.
    pub offset: u64,
    pub height: LogIndex,
    /// The end of the error message for an invalid block.
    pub damage: &'static str,
}

impl<'a, D: Disk> BlockReader<'a, D> {
    pub(super) fn new(disk: &'a D, segment: &Segment, position: u64, height: LogIndex) -> Self {
        Self { disk, file: segment.name(), offset: segment.offset(position), height, damage: "has an invalid checksum" }
    }

    /// Reads the block's header. An invalid one is reported as damage.
    pub(super) fn header(&self) -> Result<BlockHeader, StorageError> {
        self.header_if_valid()?.ok_or_else(|| self.damaged())
    }

    /// Reads the block's header. Returns `None` if it is damaged, or belongs to another height.
    pub(super) fn header_if_valid(&self) -> Result<Option<BlockHeader>, DiskError> {
        let mut bytes = [0; BLOCK_HEADER_LEN];
        self.disk.read_at(&self.file, self.offset, &mut bytes)?;
        Ok(BlockHeader::parse(&bytes).filter(|header| header.height == self.height))
    }

    /// Reads and verifies the payload that follows `header`.
    pub(super) fn entry(&self, header: &BlockHeader) -> Result<Entry, StorageError> {
        let mut payload = vec![0; header.len];
        self.disk.read_at(&self.file, self.offset.saturating_add(BLOCK_HEADER_LEN as u64), &mut payload)?;
        header.entry(payload.into()).ok_or_else(|| self.damaged())
    }

    /// The error for damage to this block, with its file and offset.
    pub(super) fn damaged(&self) -> StorageError {
        let place = format!("{} at byte {}", self.disk.place_of(&self.file), self.offset);
        StorageError::Damaged { place, what: format!("block {} {}", self.height, self.damage) }
    }
}
