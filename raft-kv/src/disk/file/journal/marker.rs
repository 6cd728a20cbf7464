//! The marker: a file in a group's directory which shows that the journal may have writes of that group.
//!
//! Without the journal, the group's files look intact but shorter, and only the marker reveals the loss. It's durable
//! before the group's first journaled write, and is removed after its last checkpoint.
//!
//! The marker looks like a segment 0 of a newer format version. Release 0.5.0 ignores unknown files, but it refuses to
//! open a log with such a segment.

use super::super::queue::QueuedOperation;
use crate::block_log::{FieldReader, SEGMENT_MAGIC};
use crate::crc::crc32c;
use crate::disk::{Disk, DiskError};

pub(crate) const MARKER: &str = "segment-0000000000000000";

/// The name of a marker until it's complete. Opening the log deletes a file with this name.
const PARTIAL_MARKER: &str = "partial-marker";

/// The number of the marker among the files of a directory. `FileDisk` counts up from 0, and never reaches it.
const FILE_NUMBER: u64 = u64::MAX;

/// The format version in the marker. No segment may ever have it.
const VERSION: u32 = 15;

const LEN: usize = 32;

/// The contents of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::disk::file) struct Marker {
    /// The random id of the journal.
    pub journal: u64,
    /// The number in the group's records. A group gets a new one each time it joins, so a replay never applies the
    /// records from before a delete, a reset or a repair.
    pub member: u64,
}

impl Marker {
    /// The operations that write this marker under its temporary name.
    pub(in crate::disk::file) fn write(self) -> [QueuedOperation; 2] {
        [
            QueuedOperation::Create { file: FILE_NUMBER, name: PARTIAL_MARKER.into() },
            QueuedOperation::Write {
                file: FILE_NUMBER,
                name: PARTIAL_MARKER.into(),
                offset: 0,
                bytes: self.to_bytes(),
            },
        ]
    }

    /// The operation that gives a written marker its name.
    pub(in crate::disk::file) fn rename() -> QueuedOperation {
        QueuedOperation::Rename { from: PARTIAL_MARKER.into(), to: MARKER.into() }
    }

    /// The operation that removes the marker again.
    pub(in crate::disk::file) fn remove() -> QueuedOperation {
        QueuedOperation::Remove { file: FILE_NUMBER, name: MARKER.into() }
    }

    /// Reads the marker of a directory. Returns `None` if it's missing or damaged.
    pub(super) fn read(disk: &impl Disk) -> Result<Option<Self>, DiskError> {
        let mut bytes = [0; LEN];
        match disk.read_at(MARKER, 0, &mut bytes) {
            Ok(()) => Ok(Self::parse(&bytes)),
            Err(DiskError::NoFile { .. } | DiskError::PastEnd { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::from(SEGMENT_MAGIC);
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend([self.journal, self.member].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut fields = FieldReader(bytes.get(SEGMENT_MAGIC.len() + size_of_val(&VERSION)..)?);
        let marker = Self { journal: fields.u64()?, member: fields.u64()? };
        if marker.to_bytes() == bytes { Some(marker) } else { None }
    }
}
