//! Encodes and decodes a snapshot file.
//!
//! The state arrives in *chunks*, and its length is unknown until the last one. The table of chunks therefore follows
//! the state, and a reader finds it through a trailer of fixed length. Each chunk has its own checksum, so a part of
//! the state can be verified without reading the rest. The number after a field is its length in bytes.
//!
//! ```text
//! header   magic 8 | version 4 | description length 4 | crc32c 4 (of the 16 bytes before and the description) |
//!          description
//! state    the state machine's bytes, chunk after chunk
//! table    for each chunk: length 4 | crc32c 4
//! trailer  state length 8 | number of chunks 4 | table crc32c 4 | crc32c 4 (of the 16 bytes before)
//! ```
//!
//! The file is written from the beginning to the end. Without a valid trailer it is incomplete.

use raft_core::error::StorageError;
use raft_core::storage::SnapshotMeta;

use crate::block_log::frame::{VERSION, encode_snapshot_meta, parse_snapshot_meta};
use crate::crc::{crc32c, crc32c_of_both};
use crate::disk::{Disk, DiskError};

const MAGIC: [u8; 8] = *b"raftsnp\n";
const HEADER_LEN: usize = 20;
const TRAILER_LEN: usize = 20;
const TABLE_ENTRY_LEN: usize = 8;

/// The place and the checksum of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredChunk {
    /// Offset in the state, not in the file.
    pub offset: u64,
    pub len: usize,
    pub crc: u32,
}

impl StoredChunk {
    pub(crate) const fn end(&self) -> u64 {
        self.offset.saturating_add(self.len as u64)
    }

    /// Appends the chunk to `out`, and returns whether its checksum is valid. The state begins at offset `state_at` of
    /// the file.
    pub(crate) fn read_into(
        &self,
        disk: &impl Disk,
        file: &str,
        state_at: u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, DiskError> {
        let begin = out.len();
        out.resize(begin.saturating_add(self.len), 0);
        let bytes = out.get_mut(begin..).unwrap_or_default();
        disk.read_at(file, state_at.saturating_add(self.offset), bytes)?;
        Ok(crc32c(bytes) == self.crc)
    }
}

/// Everything in a snapshot file except the state.
#[derive(Debug)]
pub(crate) struct SnapshotLayout {
    pub meta: SnapshotMeta,
    /// Offset in the file at which the state begins.
    pub state_at: u64,
    pub chunks: Vec<StoredChunk>,
}

/// Appends the bytes that precede the state to `out`.
pub(crate) fn encode_header(meta: &SnapshotMeta, out: &mut Vec<u8>) {
    let mut description = Vec::new();
    encode_snapshot_meta(meta, &mut description);
    let begin = out.len();
    out.extend(MAGIC);
    out.extend(VERSION.to_le_bytes());
    out.extend(u32::try_from(description.len()).unwrap_or(u32::MAX).to_le_bytes());
    let crc = crc32c_of_both(out.get(begin..).unwrap_or_default(), &description);
    out.extend(crc.to_le_bytes());
    out.extend(description);
}

/// Appends the bytes that follow the state to `out`: the table and the trailer.
pub(crate) fn encode_end(chunks: &[StoredChunk], out: &mut Vec<u8>) {
    let begin = out.len();
    for chunk in chunks {
        out.extend(u32::try_from(chunk.len).unwrap_or(u32::MAX).to_le_bytes());
        out.extend(chunk.crc.to_le_bytes());
    }
    let table_crc = crc32c(out.get(begin..).unwrap_or_default());

    let trailer_at = out.len();
    out.extend(chunks.last().map_or(0, StoredChunk::end).to_le_bytes());
    out.extend(u32::try_from(chunks.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend(table_crc.to_le_bytes());
    let crc = crc32c(out.get(trailer_at..).unwrap_or_default());
    out.extend(crc.to_le_bytes());
}

/// Reads everything except the state, which is verified when it is read.
pub(crate) fn read(disk: &impl Disk, file: &str) -> Result<SnapshotLayout, StorageError> {
    let damaged = || StorageError::Damaged {
        place: disk.place_of(file),
        what: String::from("the snapshot file is incomplete or damaged"),
    };
    let len = disk.len(file)?;
    let (meta, state_at) = read_header(disk, file, len)?.ok_or_else(damaged)?;
    let (chunks, table_at) = read_table(disk, file, len)?.ok_or_else(damaged)?;

    // The header and the table are read from opposite ends of the file. The chunks must fill the space between them
    // exactly.
    let state_end = state_at.saturating_add(chunks.last().map_or(0, StoredChunk::end));
    if state_end == table_at { Ok(SnapshotLayout { meta, state_at, chunks }) } else { Err(damaged()) }
}

/// Returns the description and the offset of the state, or `None` if the header is invalid. `len` is the length of the
/// file.
fn read_header(disk: &impl Disk, file: &str, len: u64) -> Result<Option<(SnapshotMeta, u64)>, DiskError> {
    let mut header = [0; HEADER_LEN];
    if len < HEADER_LEN as u64 {
        return Ok(None);
    }
    disk.read_at(file, 0, &mut header)?;

    // The offsets of the fields follow from the diagram at the top of this file.
    let description_len = u64::from(u32_at(&header, 12));
    let state_at = description_len.saturating_add(HEADER_LEN as u64);
    // The length is not verified yet. A damaged one must not cause a huge allocation.
    if state_at > len {
        return Ok(None);
    }
    let Ok(capacity) = usize::try_from(description_len) else { return Ok(None) };
    let mut description = vec![0; capacity];
    disk.read_at(file, HEADER_LEN as u64, &mut description)?;

    let crc = crc32c_of_both(header.get(..16).unwrap_or_default(), &description);
    let is_valid = header.starts_with(&MAGIC) && u32_at(&header, 8) == VERSION && u32_at(&header, 16) == crc;
    if !is_valid {
        return Ok(None);
    }
    Ok(parse_snapshot_meta(&description).map(|meta| (meta, state_at)))
}

/// Returns the chunks and the offset of the table, or `None` if the table or the trailer is invalid. `len` is the
/// length of the file.
fn read_table(disk: &impl Disk, file: &str, len: u64) -> Result<Option<(Vec<StoredChunk>, u64)>, DiskError> {
    let mut trailer = [0; TRAILER_LEN];
    let Some(trailer_at) = len.checked_sub(TRAILER_LEN as u64) else { return Ok(None) };
    disk.read_at(file, trailer_at, &mut trailer)?;
    let table_len = u64::from(u32_at(&trailer, 8)).saturating_mul(TABLE_ENTRY_LEN as u64);
    let is_intact = u32_at(&trailer, 16) == crc32c(trailer.get(..16).unwrap_or_default());
    if !is_intact {
        return Ok(None);
    }

    let Some(table_at) = trailer_at.checked_sub(table_len) else { return Ok(None) };
    let mut table = vec![0; usize::try_from(table_len).unwrap_or(usize::MAX)];
    disk.read_at(file, table_at, &mut table)?;
    if u32_at(&trailer, 12) != crc32c(&table) {
        return Ok(None);
    }

    // The table stores only lengths: each chunk begins where the previous one ends.
    let mut offset = 0_u64;
    let chunk = |entry: &[u8; TABLE_ENTRY_LEN]| {
        let chunk = StoredChunk { offset, len: u32_at(entry, 0) as usize, crc: u32_at(entry, 4) };
        offset = chunk.end();
        chunk
    };
    Ok(Some((table.as_chunks().0.iter().map(chunk).collect(), table_at)))
}

/// Reads the little-endian number at offset `at`; 0 if `bytes` is too short.
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|bytes| bytes.first_chunk()).map_or(0, |bytes| u32::from_le_bytes(*bytes))
}
