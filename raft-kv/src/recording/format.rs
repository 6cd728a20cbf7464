//! Encoding of a recording.

use bytes::Buf as _;
use raft_core::Action;

use super::Fingerprint;
use crate::codec;
use crate::crc::{crc32c, crc32c_of_both};

pub(super) const FILE_HEADER_LEN: usize = 16;
pub(super) const FRAME_HEADER_LEN: usize = 12;

/// Increase the version whenever the encoding of `RecordingStart`, `Event`, `Action` or `StorageAnswer` changes, or
/// a node returns other actions for the same events.
pub(super) const VERSION: u32 = 12;

/// The longest step, after a frame's worth of shorter ones.
const MAX_BODY_LEN: usize = 2 * codec::ENCODED_BYTES_MAX;

pub(super) const START: u8 = 0;
pub(super) const STEPS: u8 = 1;
pub(super) const ENDING: u8 = 2;

const FILE_MAGIC: [u8; 8] = *b"raftrec\n";

pub(super) fn file_header(version: u32) -> Vec<u8> {
    let mut bytes = FILE_MAGIC.to_vec();
    bytes.extend(version.to_le_bytes());
    bytes.extend(crc32c(&bytes).to_le_bytes());
    bytes
}

/// Returns the version.
pub(super) fn parse_file_header(bytes: &[u8]) -> Option<u32> {
    let version = bytes.strip_prefix(&FILE_MAGIC)?.try_get_u32_le().ok()?;
    (bytes == file_header(version)).then_some(version)
}

/// The header and body of a frame at offset `at`.
pub(super) fn frame(at: u64, body: &[u8]) -> Vec<u8> {
    [&frame_header(at, u32::try_from(body.len()).unwrap_or(u32::MAX), crc32c(body)), body].concat()
}

fn frame_header(at: u64, body_len: u32, body_crc: u32) -> Vec<u8> {
    let mut bytes = [body_len, body_crc].map(u32::to_le_bytes).concat();
    bytes.extend(crc32c_of_both(&at.to_le_bytes(), &bytes).to_le_bytes());
    bytes
}

/// Returns the length and checksum of the body, if these bytes were written for offset `at`.
pub(super) fn parse_frame_header(at: u64, bytes: &[u8]) -> Option<(usize, u32)> {
    let mut fields = bytes;
    let (len, crc) = (fields.try_get_u32_le().ok()?, fields.try_get_u32_le().ok()?);
    (bytes == frame_header(at, len, crc) && len as usize <= MAX_BODY_LEN).then_some((len as usize, crc))
}

pub(super) fn fingerprint(actions: &[Action], scratch: &mut Vec<u8>) -> Fingerprint {
    scratch.clear();
    codec::encode_compact_into(actions, scratch);
    let fingerprint = Fingerprint { count: u32::try_from(actions.len()).unwrap_or(u32::MAX), crc: crc32c(scratch) };
    scratch.shrink_to(SCRATCH_KEPT);
    fingerprint
}

const SCRATCH_KEPT: usize = 1 << 20;
