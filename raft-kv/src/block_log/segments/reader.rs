//! Reads the file of a segment from the beginning to the end, with bounded memory. Recovery, inspection and the scrub
//! use it.
//!
//! A *segment* is one file of the log: a header followed by *frames*, one per write. Invalid bytes are a normal result
//! here, because a crash can tear the last write. The methods return `None` for them, and an error only if the file
//! cannot be read.
//!
//! A byte of a frame has two addresses:
//!
//! * Its *position* counts the bytes of the stream of all frames, across segments. Frame headers contain positions.
//! * Its *offset* counts the bytes of this file, including the segment header. The disk reads at offsets.
//!
//! `start` is the position of the segment's first frame, which is at offset [`SEGMENT_HEADER_LEN`].

use raft_core::error::StorageError;

use crate::block_log::frame::{
    Checkpoint, FRAME_HEADER_LEN, FrameBody, FrameHeader, SEGMENT_HEADER_LEN, SegmentHeader,
};
use crate::block_log::segments::segment_name;
use crate::disk::Disk;

/// The length of one read, 256 KiB, so that many small frames share a system call. A longer frame gets a longer buffer.
const BUFFER_LEN: usize = 1 << 18;

/// A search compares the file with this, to skip its unused parts.
static ZEROS: [u8; BUFFER_LEN] = [0; BUFFER_LEN];

/// A buffered reader of one segment. It ignores bytes that extend the file after it was opened.
pub(crate) struct SegmentReader<'a, D> {
    disk: &'a D,
    file: String,
    /// Length of the file, which limits the buffers whatever lengths the contents claim.
    len: u64,
    /// Offset of the first byte of `buffer`.
    buffer_offset: u64,
    buffer: Vec<u8>,
}

/// The result of examining the bytes from the first invalid frame to the end of the file.
pub(crate) struct TailScan {
    /// Evidence that the bytes at the invalid position were durable, as text for an error message.
    pub damage: Option<String>,
    /// Whether there is a valid frame header at or after the position. Without `damage`, a crash interrupted that
    /// write.
    pub is_torn: bool,
    /// From this offset on, the file contains only zeros.
    pub used_len: u64,
}

/// The result of a search for a frame header.
struct Search {
    /// The header that was accepted, with its position.
    found: Option<(u64, FrameHeader)>,
    /// Offset after the last byte that was read and is not zero.
    used_len: u64,
}

impl<'a, D: Disk> SegmentReader<'a, D> {
    pub(crate) fn open(disk: &'a D, number: u64) -> Result<Self, StorageError> {
        let file = segment_name(number);
        let len = disk.len(&file)?;
        Ok(Self { disk, file, len, buffer_offset: 0, buffer: Vec::new() })
    }

    pub(crate) const fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn header(&mut self) -> Result<SegmentHeader, StorageError> {
        Ok(self.bytes(0, SEGMENT_HEADER_LEN)?.and_then(SegmentHeader::parse).unwrap_or(SegmentHeader::Invalid))
    }

    /// Reads the first frame, which summarizes the earlier segments. Returns it with the position after it.
    pub(crate) fn checkpoint(&mut self, start: u64) -> Result<Option<(Checkpoint, u64)>, StorageError> {
        let Some((header, body)) = self.frame(start, start)? else { return Ok(None) };
        let end = start.saturating_add(FRAME_HEADER_LEN as u64).saturating_add(header.len as u64);
        Ok(match FrameBody::parse(body) {
            Some(FrameBody::Checkpoint(checkpoint)) => Some((*checkpoint, end)),
            _ => None,
        })
    }

    /// Returns the header and the body of the frame at `position`, if both are valid.
    pub(crate) fn frame(&mut self, start: u64, position: u64) -> Result<Option<(FrameHeader, &[u8])>, StorageError> {
        let Some(header) = self.frame_header(start, position)? else { return Ok(None) };
        let body = self.bytes(file_offset(start, position).saturating_add(FRAME_HEADER_LEN as u64), header.len)?;
        Ok(body.filter(|body| header.matches(body)).map(|body| (header, body)))
    }

    /// Returns the header of the frame at `position` if it is valid, without checking the body.
    pub(crate) fn frame_header(&mut self, start: u64, position: u64) -> Result<Option<FrameHeader>, StorageError> {
        let bytes = self.bytes(file_offset(start, position), FRAME_HEADER_LEN)?;
        Ok(bytes.and_then(|bytes| FrameHeader::parse(position, bytes.first_chunk()?)))
    }

    /// Returns the position of the first valid frame header after `position`.
    pub(crate) fn next_frame(&mut self, start: u64, position: u64) -> Result<Option<u64>, StorageError> {
        Ok(self.search(start, position.saturating_add(1), |_| true)?.found.map(|(next, _)| next))
    }

    /// Searches the file from `position` on for a frame that was written when the log was durable beyond `position`.
    ///
    /// A valid header is sufficient evidence, because its checksum covers the position. The search therefore takes
    /// linear time.
    pub(crate) fn scan_tail(&mut self, start: u64, position: u64) -> Result<TailScan, StorageError> {
        let mut is_torn = false;
        let Search { found, used_len } = self.search(start, position, |header| {
            is_torn = true;
            header.synced > position
        })?;
        let damage = found.map(|(later, header)| {
            let known = format!("records that the log was durable up to position {}", header.synced);
            let offset = file_offset(start, later);
            format!("a frame at byte {offset} of {} {known}, but position {position} is invalid", self.file)
        });
        Ok(TailScan { damage, is_torn, used_len })
    }

    /// Reads from `position` to the first frame header that `is_hit` accepts, or to the end of the file.
    fn search(
        &mut self,
        start: u64,
        position: u64,
        mut is_hit: impl FnMut(FrameHeader) -> bool,
    ) -> Result<Search, StorageError> {
        let mut offset = file_offset(start, position);
        let mut used_len = offset;
        loop {
            let rest = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
            let len = rest.min(BUFFER_LEN);
            let bytes = self.bytes(offset, len)?.unwrap_or_default();
            // Comparing with zeros is faster than searching for headers.
            let is_used = bytes != ZEROS.get(..len).unwrap_or_default();
            let bytes = if is_used { bytes } else { &[] };
            if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                used_len = offset.saturating_add(last as u64).saturating_add(1);
            }

            let found =
                FrameHeader::find_all(stream_position(start, offset), bytes).find(|(_, header)| is_hit(*header));
            let is_end_of_file = len < BUFFER_LEN;
            if found.is_some() || is_end_of_file {
                return Ok(Search { found, used_len });
            }
            // Windows overlap, so that a header across a boundary is found.
            offset = offset.saturating_add((BUFFER_LEN.saturating_sub(FRAME_HEADER_LEN - 1)) as u64);
        }
    }

    /// Returns `len` bytes at `offset`, and refills the buffer if it lacks them. Returns `None` if the file ends
    /// earlier.
    fn bytes(&mut self, offset: u64, len: usize) -> Result<Option<&[u8]>, StorageError> {
        let rest = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        if offset > self.len || len > rest {
            return Ok(None);
        }

        // The distance from the beginning of the buffer to `offset`; `None` if the buffer begins later.
        let skip = |buffer_offset: u64| offset.checked_sub(buffer_offset).and_then(|skip| usize::try_from(skip).ok());
        let is_buffered = skip(self.buffer_offset).is_some_and(|skip| skip.saturating_add(len) <= self.buffer.len());
        if !is_buffered {
            self.buffer_offset = offset;
            self.buffer.resize(len.max(BUFFER_LEN.min(rest)), 0);
            self.disk.read_at(&self.file, offset, &mut self.buffer)?;
        }
        Ok(skip(self.buffer_offset).and_then(|skip| self.buffer.get(skip..)?.get(..len)))
    }
}

const fn file_offset(start: u64, position: u64) -> u64 {
    position.saturating_sub(start).saturating_add(SEGMENT_HEADER_LEN as u64)
}

const fn stream_position(start: u64, offset: u64) -> u64 {
    offset.saturating_sub(SEGMENT_HEADER_LEN as u64).saturating_add(start)
}
