//! Frames divide the byte stream of a connection into messages.
//!
//! ```text
//!  0          4          8          16     17
//!  +----------+----------+----------+------+------------------------
//!  | length   | crc32c   | group    | kind | body ...
//!  +----------+----------+----------+------+------------------------
//!    little-endian; `length` counts, and `crc32c` covers, everything from `group` on
//! ```
//!
//! `length` and `crc32c` are the *prefix*, and the rest is the *content*. A *length* is always that of the content, and
//! a *size* is that of the whole frame. `group` is the group of a Raft message, and 0 in all other frames.
//!
//! This file has the format. `frame/reader.rs` has the buffers of a receiver.

use raft_core::{GroupId, Message};
use raft_typed::codec;
use serde::Serialize;

use crate::wire::message;

mod reader;

pub use reader::{BufferUse, FrameReader, WireFrame};

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// [`Hello`](crate::wire::handshake::Hello): the first frame each way.
    Hello = 1,
    /// [`HandshakeRefusal`](crate::wire::handshake::HandshakeRefusal): sent instead of a hello.
    Refusal = 2,
    /// A Raft [`Message`] between servers.
    Message = 3,
    /// A [`ClientRequest`](crate::wire::protocol::ClientRequest).
    Request = 4,
    /// A [`Response`](crate::wire::protocol::Response).
    Response = 5,
    /// Keeps an idle connection alive. Between servers, it also measures the round trip. To a client, it reports that a
    /// slow request makes progress.
    Ping = 6,
    /// [`CloseReason`](crate::wire::protocol::CloseReason): sent before the connection closes.
    Goodbye = 7,
}

/// Reasons why a frame is invalid. The connection must close, because the next frame cannot be found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length exceeds the limit.
    #[error("a frame of {length} bytes exceeds the limit of {length_max}")]
    TooLong {
        /// The announced length.
        length: usize,
        /// The limit.
        length_max: usize,
    },
    /// The length is too small.
    #[error("a frame of {length} bytes is too short")]
    TooShort {
        /// The announced length.
        length: usize,
    },
    /// The checksum is wrong.
    #[error("a frame has a wrong checksum")]
    Checksum,
    /// The kind is unknown.
    #[error("a frame has the unknown kind {kind}")]
    UnknownKind {
        /// The kind.
        kind: u8,
    },
}

/// The description of a complete and valid frame.
struct Header {
    group: GroupId,
    kind: FrameKind,
    length: usize,
}

/// Appends a frame with the encoded `value`. Returns `false`, without any effect, if its length exceeds `length_max`.
pub fn encode_into<T: Serialize + ?Sized>(kind: FrameKind, value: &T, length_max: usize, buffer: &mut Vec<u8>) -> bool {
    frame_into(GroupId(0), kind, length_max, buffer, |buffer| codec::encode_into(value, buffer))
}

/// Like [`encode_into`], for a Raft message.
pub fn encode_message_into(group: GroupId, message: &Message, length_max: usize, buffer: &mut Vec<u8>) -> bool {
    frame_into(group, FrameKind::Message, length_max, buffer, |buffer| message::write(message, buffer))
}

/// Appends a frame whose body `encode` writes. Returns `false`, without any effect, if that fails or the frame is too
/// long.
fn frame_into(
    group: GroupId,
    kind: FrameKind,
    length_max: usize,
    buffer: &mut Vec<u8>,
    encode: impl FnOnce(&mut Vec<u8>) -> bool,
) -> bool {
    let start = buffer.len();
    // The prefix depends on the body, so it is filled in last.
    buffer.extend_from_slice(&[0; PREFIX_BYTES]);
    buffer.extend_from_slice(&group.0.to_le_bytes());
    buffer.push(kind as u8);

    let is_encoded = encode(buffer);
    let is_complete = is_encoded && buffer.get_mut(start..).is_some_and(|frame| fill_prefix(frame, length_max));
    if !is_complete {
        buffer.truncate(start);
    }
    is_complete
}

/// Writes the prefix for the content that follows it. Returns `false` if the content is too long.
#[inline]
fn fill_prefix(frame: &mut [u8], length_max: usize) -> bool {
    let Some((length_field, rest)) = frame.split_first_chunk_mut() else { return false };
    let Some((checksum_field, content)) = rest.split_first_chunk_mut() else { return false };
    let Ok(length) = u32::try_from(content.len()) else { return false };
    if content.len() > length_max {
        return false;
    }
    *length_field = length.to_le_bytes();
    *checksum_field = checksum(content).to_le_bytes();
    true
}

/// Checks the first frame of `stream`. Returns `None` while it is incomplete. A wrong length is refused without waiting
/// for the content.
#[inline]
fn check_first(stream: &[u8], length_max: usize) -> Result<Option<Header>, FrameError> {
    let Some((&length_field, rest)) = stream.split_first_chunk() else { return Ok(None) };
    let Some((&checksum_field, rest)) = rest.split_first_chunk() else { return Ok(None) };
    let length = usize::try_from(u32::from_le_bytes(length_field)).unwrap_or(usize::MAX);
    if length > length_max {
        return Err(FrameError::TooLong { length, length_max });
    }
    if length < GROUP_AND_KIND_BYTES {
        return Err(FrameError::TooShort { length });
    }

    let Some(&[group @ .., kind]) = rest.first_chunk::<GROUP_AND_KIND_BYTES>() else { return Ok(None) };
    let Some(content) = rest.get(..length) else { return Ok(None) };
    if checksum(content) != u32::from_le_bytes(checksum_field) {
        return Err(FrameError::Checksum);
    }
    let kind = FrameKind::from_byte(kind).ok_or(FrameError::UnknownKind { kind })?;
    Ok(Some(Header { group: GroupId(u64::from_le_bytes(group)), kind, length }))
}

/// CRC-32C, also known as CRC-32/iSCSI.
#[inline]
fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the size that the first frame of `stream` announces. Nothing is checked.
pub(crate) fn peek_size(stream: &[u8]) -> Option<usize> {
    let (&length, _) = stream.split_first_chunk::<4>()?;
    usize::try_from(u32::from_le_bytes(length)).ok()?.checked_add(PREFIX_BYTES)
}

/// Returns the group that the first frame of `stream` announces. Nothing is checked.
pub(crate) fn peek_group(stream: &[u8]) -> Option<GroupId> {
    Some(GroupId(u64::from_le_bytes(*stream.get(PREFIX_BYTES..)?.first_chunk()?)))
}

impl FrameKind {
    fn from_byte(kind: u8) -> Option<Self> {
        [Self::Hello, Self::Refusal, Self::Message, Self::Request, Self::Response, Self::Ping, Self::Goodbye]
            .into_iter()
            .find(|known| *known as u8 == kind)
    }
}

/// Limit for frames between servers. It covers the [largest message](raft_core::replica::Limits::max_message_bytes)
/// with commands of 6 MiB.
pub const PEER_FRAME_BYTES_MAX: usize = 8 << 20;

/// Limit for requests and responses. The largest is a part of a backup, with 512 KiB of entries and then a command of
/// 6 MiB. It must stay below the limit for servers, because the buffers tell the two kinds apart by their limits.
pub const CLIENT_FRAME_BYTES_MAX: usize = 7 << 20;

/// Limit for frames of the handshake. It is small, because the other side is not identified yet.
pub const HANDSHAKE_FRAME_BYTES_MAX: usize = 512;

/// The fields `length` and `crc32c`.
const PREFIX_BYTES: usize = 8;

/// The fields `group` and `kind`, and so the smallest valid length.
pub(super) const GROUP_AND_KIND_BYTES: usize = 9;
