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
//! Memory grows with the bytes received, not with the announced length (fault N1). `group` is the group of a Raft
//! message, and 0 in all other frames.

use bytes::{Buf, Bytes, BytesMut};
use raft_core::{GroupId, Message};
use serde::Serialize;

use crate::buffer_budget::shrink;
use crate::codec;
use crate::wire::message;

/// A complete frame with a valid checksum.
#[derive(Debug, PartialEq, Eq)]
pub struct WireFrame<'a> {
    /// The group of a Raft message.
    pub group: GroupId,
    /// The type of the body.
    pub kind: FrameKind,
    /// The encoded value.
    pub body: &'a [u8],
    /// Keeps parts of the body beyond the lifetime of this frame.
    pub memory: BufferUse<'a>,
}

/// Whether data from a frame is shared or copied.
#[derive(Debug, PartialEq, Eq)]
pub enum BufferUse<'a> {
    /// Shares the memory. Used for Raft messages of at least [`SHARED_BODY_MIN`] bytes that fill half of the read
    /// buffer.
    Body(&'a Bytes),
    /// Copies the data.
    Pool(&'a mut BytesMut),
}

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
    /// Keeps an idle connection alive. Between servers, it also measures the round trip.
    Ping = 6,
    /// [`CloseReason`](crate::wire::protocol::CloseReason): sent before the connection closes.
    Goodbye = 7,
}

/// Reasons why a frame is invalid. The connection must close, because the next frame cannot be found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length exceeds the limit.
    #[error("a frame of {length} bytes exceeds the limit of {cap}")]
    TooLong {
        /// The announced length.
        length: usize,
        /// The limit.
        cap: usize,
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

/// Extracts frames from a stream that arrives in pieces of any size.
#[derive(Debug)]
pub struct FrameReader {
    buffer: BytesMut,
    at: usize,
    cap: usize,
    body: Option<Bytes>,
    pool: BytesMut,
}

impl FrameReader {
    /// Creates a reader for frames whose `length` is at most `cap`.
    #[must_use]
    pub fn new(cap: usize) -> Self {
        Self { buffer: BytesMut::new(), at: 0, cap, body: None, pool: BytesMut::new() }
    }

    /// Changes the limit.
    pub fn set_cap(&mut self, cap: usize) {
        self.cap = cap;
    }

    /// Returns the read buffer: append received bytes to it.
    pub fn read_buffer(&mut self) -> &mut BytesMut {
        self.body = None;
        if self.at < self.buffer.len() {
            self.buffer.advance(self.at);
        } else {
            self.buffer.clear();
        }
        self.at = 0;
        if self.cap <= CLIENT_FRAME_BYTES_MAX {
            shrink(&mut self.buffer);
        } else if self.buffer.is_empty() && self.buffer.capacity() > PEER_IDLE_CAPACITY_MAX {
            self.buffer = BytesMut::new();
        }
        let missing = match front_bytes(&self.buffer) {
            Some(frame_bytes @ ..=PEER_RESERVED_MAX) if self.cap > CLIENT_FRAME_BYTES_MAX => {
                frame_bytes.saturating_add(READ_BYTES_MIN).saturating_sub(self.buffer.len())
            }
            _ => self.buffer.len(),
        };
        self.buffer.reserve(READ_BYTES_MIN.max(missing));
        &mut self.buffer
    }

    /// The number of received bytes after the last returned frame.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.buffer.len().saturating_sub(self.at)
    }

    /// The group of the incomplete frame, if it may carry data. The checksum has not confirmed it yet.
    ///
    /// A read often ends within the heartbeats of many groups. That is no sign of a slow link.
    pub(crate) fn arriving_data(&self) -> Option<GroupId> {
        let frame = self.buffer.get(self.at..)?;
        front_bytes(frame).filter(|bytes| *bytes >= DATA_BYTES_MIN).and(front_group(frame))
    }

    /// Returns the next complete frame.
    pub fn next_frame(&mut self) -> Result<Option<WireFrame<'_>>, FrameError> {
        let Some((group, kind, length)) = self.find_frame()? else { return Ok(None) };
        let end = self.at.saturating_add(PREFIX_BYTES).saturating_add(length);
        let start = self.at.saturating_add(PREFIX_BYTES.saturating_add(ADDRESS_BYTES));
        if kind != FrameKind::Message || length < SHARED_BODY_MIN || length < self.buffer.capacity() / 2 {
            self.at = end;
            let body = self.buffer.get(start..end).unwrap_or_default();
            return Ok(Some(WireFrame { group, kind, body, memory: BufferUse::Pool(&mut self.pool) }));
        }
        self.at = 0;
        let body = &*self.body.insert(self.buffer.split_to(end).freeze().slice(start..));
        Ok(Some(WireFrame { group, kind, body, memory: BufferUse::Body(body) }))
    }

    fn find_frame(&self) -> Result<Option<(GroupId, FrameKind, usize)>, FrameError> {
        let Some((head, rest)) = self.buffer.get(self.at..).and_then(|left| left.split_first_chunk::<PREFIX_BYTES>())
        else {
            return Ok(None);
        };
        let [l0, l1, l2, l3, c0, c1, c2, c3] = *head;
        let length = usize::try_from(u32::from_le_bytes([l0, l1, l2, l3])).unwrap_or(usize::MAX);
        if length > self.cap {
            return Err(FrameError::TooLong { length, cap: self.cap });
        }
        let Some(checked) = rest.get(..length) else {
            return if length < ADDRESS_BYTES { Err(FrameError::TooShort { length }) } else { Ok(None) };
        };
        let Some((&[group @ .., kind], _)) = checked.split_first_chunk::<ADDRESS_BYTES>() else {
            return Err(FrameError::TooShort { length });
        };
        if checksum(checked) != u32::from_le_bytes([c0, c1, c2, c3]) {
            return Err(FrameError::Checksum);
        }
        let kind = FrameKind::from_byte(kind).ok_or(FrameError::UnknownKind { kind })?;
        Ok(Some((GroupId(u64::from_le_bytes(group)), kind, length)))
    }
}

/// Appends a frame with the encoded `value`. Returns `false`, without any effect, if its length exceeds `cap`.
pub fn encode_into<T: Serialize + ?Sized>(kind: FrameKind, value: &T, cap: usize, buffer: &mut Vec<u8>) -> bool {
    frame_into(GroupId(0), kind, cap, buffer, |buffer| codec::encode_into(value, buffer))
}

/// Like [`encode_into`], for a Raft message.
pub fn encode_message_into(group: GroupId, message: &Message, cap: usize, buffer: &mut Vec<u8>) -> bool {
    frame_into(group, FrameKind::Message, cap, buffer, |buffer| message::write(message, buffer))
}

fn frame_into(
    group: GroupId,
    kind: FrameKind,
    cap: usize,
    buffer: &mut Vec<u8>,
    encode: impl FnOnce(&mut Vec<u8>) -> bool,
) -> bool {
    let start = buffer.len();
    let [g0, g1, g2, g3, g4, g5, g6, g7] = group.0.to_le_bytes();
    // The length and the checksum follow later.
    buffer.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 0, g0, g1, g2, g3, g4, g5, g6, g7, kind as u8]);
    if encode(buffer)
        && let Some((head, checked)) =
            buffer.get_mut(start..).and_then(|frame| frame.split_first_chunk_mut::<PREFIX_BYTES>())
        && checked.len() <= cap
        && let Ok(length) = u32::try_from(checked.len())
    {
        let ([l0, l1, l2, l3], [c0, c1, c2, c3]) = (length.to_le_bytes(), checksum(checked).to_le_bytes());
        *head = [l0, l1, l2, l3, c0, c1, c2, c3];
        return true;
    }
    buffer.truncate(start);
    false
}

/// CRC-32C, also known as CRC-32/iSCSI.
#[inline]
fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Only for trusted streams: the length is not checked.
pub(crate) fn front_bytes(stream: &[u8]) -> Option<usize> {
    let (&length, _) = stream.split_first_chunk::<4>()?;
    usize::try_from(u32::from_le_bytes(length)).ok()?.checked_add(PREFIX_BYTES)
}

pub(crate) fn front_group(stream: &[u8]) -> Option<GroupId> {
    Some(GroupId(u64::from_le_bytes(*stream.get(PREFIX_BYTES..)?.first_chunk()?)))
}

/// Limit for frames between servers. An `AppendEntries` message has about 1 MiB, plus at most a batch of 1 MiB and the
/// largest command.
pub const PEER_FRAME_BYTES_MAX: usize = 8 << 20;

/// Limit for requests and responses. The largest command of the key-value machine is a compare-and-swap with two values
/// of 1 MiB.
pub const CLIENT_FRAME_BYTES_MAX: usize = 4 << 20;

/// Limit for frames of the handshake.
pub const HANDSHAKE_FRAME_BYTES_MAX: usize = 512;

impl BufferUse<'_> {
    /// `bytes` must be part of the body.
    pub(crate) fn keep(&mut self, bytes: &[u8]) -> Bytes {
        match self {
            Self::Body(body) => body.slice_ref(bytes),
            // Otherwise later small copies would keep a large block of memory alive.
            Self::Pool(_) if bytes.len() > POOL_BYTES => Bytes::copy_from_slice(bytes),
            Self::Pool(pool) => {
                if pool.capacity() < bytes.len() {
                    pool.reserve(POOL_BYTES);
                }
                pool.extend_from_slice(bytes);
                pool.split().freeze()
            }
        }
    }
}

impl FrameKind {
    fn from_byte(kind: u8) -> Option<Self> {
        [Self::Hello, Self::Refusal, Self::Message, Self::Request, Self::Response, Self::Ping, Self::Goodbye]
            .into_iter()
            .find(|known| *known as u8 == kind)
    }
}

/// Heartbeats and their responses have shorter frames.
const DATA_BYTES_MIN: usize = 128;

/// Size of `length` and `crc32c`.
const PREFIX_BYTES: usize = 8;

/// Size of `group` and `kind`.
const ADDRESS_BYTES: usize = 9;

/// Shorter messages are copied, so that the read buffer can be reused.
pub const SHARED_BODY_MIN: usize = 8 << 10;

const POOL_BYTES: usize = 16 << 10;

const READ_BYTES_MIN: usize = 16 << 10;

/// A peer's frame up to this size gets its memory at once, which saves copies. Otherwise the buffer doubles as the bytes arrive.
const PEER_RESERVED_MAX: usize = 2 << 20;

/// A larger read buffer is freed when it is empty.
const PEER_IDLE_CAPACITY_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use proptest::sample::select;
    use raft_core::message::{Body, Heartbeat};
    use raft_core::{LogIndex, NodeId, Term};

    use super::*;

    const CAP: usize = 1 << 20;

    fn frame(kind: FrameKind, body: &Bytes) -> Vec<u8> {
        let mut buffer = Vec::new();
        assert!(encode_into(kind, body, CAP, &mut buffer));
        buffer
    }

    fn drain(frames: &mut FrameReader) -> Result<Vec<(FrameKind, Bytes)>, FrameError> {
        let mut found = Vec::new();
        while let Some(frame) = frames.next_frame()? {
            found.push((frame.kind, codec::decode(frame.body).unwrap()));
        }
        Ok(found)
    }

    fn reader(bytes: &[u8]) -> FrameReader {
        let mut frames = FrameReader::new(CAP);
        frames.read_buffer().extend_from_slice(bytes);
        frames
    }

    #[test]
    fn the_layout_of_a_frame_is_stable() {
        let bytes = frame(FrameKind::Message, &Bytes::from_static(b"a"));
        assert_eq!(bytes[..4], [18, 0, 0, 0]);
        assert_eq!(bytes[4..8], checksum(&bytes[8..]).to_le_bytes());
        assert_eq!(checksum(b"123456789"), 0xe306_9283, "the check value of CRC-32C");
        assert_eq!(bytes[8..], [0, 0, 0, 0, 0, 0, 0, 0, 3, 1, 0, 0, 0, 0, 0, 0, 0, b'a']);
        assert_eq!(front_bytes(&bytes), Some(bytes.len()));
    }

    #[test]
    fn n12_a_part_of_data_is_progress_of_its_group_but_a_part_of_a_heartbeat_is_none() {
        let group = GroupId(u64::MAX - 1);
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(1), round: 1 });
        let mut bytes = Vec::new();
        assert!(encode_message_into(group, &Message::new(NodeId(1), NodeId(2), Term(1), body), CAP, &mut bytes));
        assert_eq!(reader(&bytes).next_frame().unwrap().unwrap().group, group);
        assert_eq!(reader(&bytes[..30]).arriving_data(), None);
        bytes[..4].copy_from_slice(&1000_u32.to_le_bytes());
        assert_eq!(reader(&bytes[..30]).arriving_data(), Some(group));
    }

    #[test]
    fn n1_a_length_above_the_limit_is_refused_before_any_allocation() {
        let mut frames = reader(&[0xff; 8]);
        assert_eq!(frames.next_frame(), Err(FrameError::TooLong { length: 0xffff_ffff, cap: CAP }));
        assert!(frames.buffer.capacity() <= 2 * READ_BYTES_MIN);
    }

    #[test]
    fn n1_memory_grows_with_received_bytes_not_with_the_announced_length() {
        let mut frames = reader(&(CAP as u32).to_le_bytes());
        frames.read_buffer().extend_from_slice(&[0; 100]);
        assert_eq!(frames.next_frame(), Ok(None));
        assert!(frames.read_buffer().capacity() <= 4 * READ_BYTES_MIN);
    }

    #[test]
    fn n2_each_invalid_field_has_its_own_error() {
        let good = frame(FrameKind::Ping, &Bytes::new());
        let reason = |at: usize, byte: u8| {
            let mut bytes = good.clone();
            bytes[at] = byte;
            let checksum = checksum(&bytes[8..]).to_le_bytes();
            if at != 4 {
                bytes[4..8].copy_from_slice(&checksum);
            }
            reader(&bytes).next_frame().unwrap_err()
        };
        assert_eq!(reason(0, 4), FrameError::TooShort { length: 4 });
        assert_eq!(reason(4, !good[4]), FrameError::Checksum);
        assert_eq!(reason(16, 99), FrameError::UnknownKind { kind: 99 });
    }

    #[test]
    fn a_message_that_fills_half_of_the_buffer_keeps_its_memory() {
        let bodies = [SHARED_BODY_MIN / 2, 2 * READ_BYTES_MIN, SHARED_BODY_MIN / 2, SHARED_BODY_MIN];
        let kinds = [FrameKind::Message, FrameKind::Message, FrameKind::Message, FrameKind::Request];
        let bodies = [1, 2, 3, 4].into_iter().zip(bodies).map(|(byte, len)| Bytes::from(vec![byte; len]));
        let sent: Vec<_> = kinds.into_iter().zip(bodies).collect();
        let stream: Vec<u8> = sent.iter().flat_map(|(kind, body)| frame(*kind, body)).collect();
        let (mut frames, mut kept) = (reader(&stream), Vec::new());
        while let Some(mut frame) = frames.next_frame().unwrap() {
            let shares_memory = matches!(&frame.memory, BufferUse::Body(body) if *body == frame.body);
            kept.push((shares_memory, frame.memory.keep(&frame.body[8..])));
        }
        frames.read_buffer().extend_from_slice(&[5; 2 * READ_BYTES_MIN]);
        for (at, ((shares_memory, bytes), (_, body))) in kept.iter().zip(&sent).enumerate() {
            assert_eq!((*shares_memory, bytes), (at == 1, body));
        }
        assert_eq!(kept.len(), sent.len());
    }

    #[test]
    fn a_small_copy_does_not_keep_a_large_block_of_memory() {
        let mut pool = BytesMut::new();
        drop(BufferUse::Pool(&mut pool).keep(&vec![1; 1 << 20]));
        let small = BufferUse::Pool(&mut pool).keep(b"small");
        assert_eq!(small, b"small"[..]);
        assert!(pool.capacity() <= POOL_BYTES, "{} bytes beside a small copy", pool.capacity());
    }

    #[test]
    fn a_value_above_the_limit_is_not_encoded() {
        let mut buffer = vec![1, 2, 3];
        assert!(!encode_into(FrameKind::Message, &Bytes::from(vec![0; CAP]), CAP, &mut buffer));
        assert_eq!(buffer, [1, 2, 3]);
    }

    fn bodies() -> impl Strategy<Value = Vec<(FrameKind, Bytes)>> {
        let kind = select(&[FrameKind::Message, FrameKind::Request, FrameKind::Response, FrameKind::Hello]);
        let body = prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
        prop::collection::vec((kind, body), 0..8)
    }

    proptest! {
        #[test]
        fn frames_are_read_from_any_split_of_the_stream(
            sent in bodies(), cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
        ) {
            let stream: Vec<u8> = sent.iter().flat_map(|(kind, body)| frame(*kind, body)).collect();
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(stream.len() + 1)).collect();
            cuts.extend([0, stream.len()]);
            cuts.sort_unstable();
            let (mut frames, mut got) = (FrameReader::new(CAP), Vec::new());
            for piece in cuts.windows(2) {
                frames.read_buffer().extend_from_slice(&stream[piece[0]..piece[1]]);
                got.extend(drain(&mut frames).unwrap());
            }
            prop_assert_eq!(got, sent);
        }

        #[test]
        fn n2_random_bytes_are_refused_and_use_little_memory(bytes in prop::collection::vec(any::<u8>(), 0..4000)) {
            let mut frames = reader(&bytes);
            while let Ok(Some(_)) = frames.next_frame() {}
            prop_assert!(frames.read_buffer().capacity() <= 4 * READ_BYTES_MIN);
        }

        #[test]
        fn n2_a_damaged_frame_is_never_accepted(
            body in prop::collection::vec(any::<u8>(), 0..300), at in any::<prop::sample::Index>(), bits in 1_u8..,
        ) {
            let mut bytes = frame(FrameKind::Message, &Bytes::from(body));
            let at = at.index(bytes.len());
            bytes[at] ^= bits;
            prop_assert!(!matches!(reader(&bytes).next_frame(), Ok(Some(_))));
        }
    }
}
