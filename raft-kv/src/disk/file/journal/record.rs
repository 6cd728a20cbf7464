//! The records in a batch of the journal. `docs/internals/journal.md` defines the bytes.
//!
//! ```text
//! write        1 | member 8 | file 8 | offset 8 | length 4 | chunks
//! chunk        0, for 256 zeros  or  1 | 256 bytes. The last chunk may be shorter
//! checkpoint   2 | member 8
//! ```
//!
//! The log that contains the batches has the checksums.

use std::collections::BTreeMap;

use super::super::backlog::Backlog;
use crate::block_log::{FieldReader, SEAL, segment_name, segment_number};

/// A file whose writes may go to the journal: a segment by its number, or the seal as 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::disk::file) struct LogFile(u64);

/// The writes that no checkpoint has covered, by the number of their member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalContents(pub(super) BTreeMap<u64, Backlog>);

impl LogFile {
    const SEAL: Self = Self(0);

    /// Returns the file with this name, or `None` if it's neither a segment nor the seal.
    pub(in crate::disk::file) fn named(name: &str) -> Option<Self> {
        // Segment 0 is the marker.
        if name == SEAL { Some(Self::SEAL) } else { segment_number(name).filter(|number| *number > 0).map(Self) }
    }

    pub(in crate::disk::file) fn name(self) -> String {
        if self.is_seal() { SEAL.into() } else { segment_name(self.0) }
    }

    pub(in crate::disk::file) fn is_seal(self) -> bool {
        self == Self::SEAL
    }
}

/// Appends the record of a write, which must be shorter than 4 GiB.
pub(super) fn encode_write(member: u64, file: LogFile, offset: u64, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(WRITE);
    out.extend([member, file.0, offset].into_iter().flat_map(u64::to_le_bytes));
    out.extend((bytes.len() as u32).to_le_bytes());
    for chunk in bytes.chunks(ZERO_CHUNK.len()) {
        // A seal is mostly the padding between its slots. Segments keep their zeros, so that the size of the journal
        // also bounds the memory of the backlogs.
        if file.is_seal() && ZERO_CHUNK.starts_with(chunk) {
            out.push(ZEROS);
        } else {
            out.push(DATA);
            out.extend_from_slice(chunk);
        }
    }
}

/// Appends the record that cancels all earlier writes of a member, because its own files have them.
pub(super) fn encode_checkpoint(member: u64, out: &mut Vec<u8>) {
    out.push(CHECKPOINT);
    out.extend(member.to_le_bytes());
}

impl JournalContents {
    /// Applies the records of the next batch. Returns `None` if one is invalid.
    pub fn apply(&mut self, batch: &[u8]) -> Option<()> {
        let mut fields = FieldReader(batch);
        while let Some([kind]) = fields.array() {
            let member = fields.u64()?;
            match kind {
                WRITE => {
                    let file = LogFile(fields.u64()?);
                    let offset = fields.u64()?;
                    let bytes = decode_chunks(&mut fields)?;
                    // No file ends beyond the last offset.
                    offset.checked_add(bytes.len() as u64)?;
                    self.0.entry(member).or_default().add(file, offset, &bytes);
                }
                CHECKPOINT => drop(self.0.remove(&member)),
                _ => return None,
            }
        }
        Some(())
    }
}

/// Reads a length, and the chunks with that many bytes.
fn decode_chunks(fields: &mut FieldReader<'_>) -> Option<Vec<u8>> {
    let len = usize::try_from(u32::from_le_bytes(fields.array()?)).ok()?;
    let mut bytes = Vec::new();
    while bytes.len() < len {
        let chunk_len = ZERO_CHUNK.len().min(len - bytes.len());
        bytes.extend_from_slice(match fields.array()? {
            [ZEROS] => ZERO_CHUNK.get(..chunk_len)?,
            [DATA] => fields.0.split_off(..chunk_len)?,
            _ => return None,
        });
    }
    Some(bytes)
}

const WRITE: u8 = 1;
const CHECKPOINT: u8 = 2;

const ZEROS: u8 = 0;
const DATA: u8 = 1;

/// A chunk is just long enough for a slot of the seal.
const ZERO_CHUNK: [u8; 256] = [0; 256];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_records_stay_the_same() {
        let mut batch = Vec::new();
        encode_write(5, LogFile::SEAL, 9, &[[0; 256].as_slice(), b"ab"].concat(), &mut batch);
        encode_checkpoint(6, &mut batch);
        let write = b"\x01\x05\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x02\x01\0\0\0\x01ab";
        assert_eq!(batch, [write.as_slice(), b"\x02\x06\0\0\0\0\0\0\0"].concat());
    }

    #[test]
    fn a_checkpoint_cancels_the_earlier_writes_of_its_member() {
        let segment = LogFile::named("segment-0000000000000007").unwrap();
        let mut batch = Vec::new();
        encode_write(1, segment, 0, b"old", &mut batch);
        encode_write(2, LogFile::SEAL, 4, &[0; 600], &mut batch);
        encode_checkpoint(1, &mut batch);
        encode_write(1, segment, 3, &[7; 600], &mut batch);

        let mut expected = JournalContents::default();
        expected.0.entry(1).or_default().add(segment, 3, &[7; 600]);
        expected.0.entry(2).or_default().add(LogFile::SEAL, 4, &[0; 600]);
        let mut contents = JournalContents::default();
        assert_eq!((contents.apply(&batch), contents), (Some(()), expected));
        assert_eq!(JournalContents::default().apply(&batch[..batch.len() - 1]), None);
    }
}
