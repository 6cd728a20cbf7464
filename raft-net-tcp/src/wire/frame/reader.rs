//! Collects received bytes until they form a frame.
//!
//! The owner of a socket reads into `read_buffer`, and then calls `next_frame` until that returns `None`.
//!
//! ```text
//!             0                 consumed                    len            capacity
//!   buffer    | returned frames | unread frames, or a part  | free space   |
//! ```
//!
//! The buffer grows with the bytes received, not with the length that a frame announces: otherwise a few bytes could
//! allocate megabytes (fault N1). Only a *peer* (another server, after its handshake) gets a limited amount of memory
//! in advance.
//!
//! The entries in a Raft message outlive its frame, because the log caches them. A large message therefore takes its
//! memory out of the buffer, without a copy. The entries of a small one are copied: they would otherwise keep the whole
//! buffer alive.

use bytes::{Buf, Bytes, BytesMut};
use raft_core::GroupId;

use super::{
    CLIENT_FRAME_BYTES_MAX, FrameError, FrameKind, GROUP_AND_KIND_BYTES, Header, PREFIX_BYTES, check_first, peek_group,
    peek_size,
};
use crate::buffer_budget::shrink;

/// Extracts frames from a stream that arrives in pieces of any size.
#[derive(Debug)]
pub struct FrameReader {
    buffer: BytesMut,
    /// The number of bytes at the front of `buffer` whose frames were returned.
    consumed: usize,
    length_max: usize,
    /// Owns the memory that [`BufferUse::Body`] borrows.
    shared_body: Option<Bytes>,
    /// The unused rest of the allocation for [`BufferUse::Pool`].
    pool: BytesMut,
}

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

/// The memory for the parts of a body that outlive their frame.
#[derive(Debug, PartialEq, Eq)]
pub enum BufferUse<'a> {
    /// They share the memory of this body.
    Body(&'a Bytes),
    /// They are copied into a *pool*: one allocation for many small copies.
    Pool(&'a mut BytesMut),
}

impl FrameReader {
    /// Creates a reader that refuses longer frames.
    #[must_use]
    pub fn new(length_max: usize) -> Self {
        Self { buffer: BytesMut::new(), consumed: 0, length_max, shared_body: None, pool: BytesMut::new() }
    }

    /// Changes the limit, after the handshake.
    pub(crate) fn set_length_max(&mut self, length_max: usize) {
        self.length_max = length_max;
    }

    /// Returns the unread bytes, with free space after them. Append received bytes to it.
    pub fn read_buffer(&mut self) -> &mut BytesMut {
        self.discard_consumed();
        self.release_spare_memory();

        let free_space = match peek_size(&self.buffer) {
            // Make room for the rest of a peer's frame and the next read at once, which saves copies.
            Some(size) if size <= PEER_RESERVED_MAX && self.is_for_peer() => {
                size.saturating_add(READ_BYTES_MIN).saturating_sub(self.buffer.len())
            }
            // Ignore the announced size, and make room for as many bytes as have arrived.
            _ => self.buffer.len(),
        };
        self.buffer.reserve(READ_BYTES_MIN.max(free_space));
        &mut self.buffer
    }

    /// Returns the next frame, or `None` until it is complete. After an error, the connection must close.
    pub fn next_frame(&mut self) -> Result<Option<WireFrame<'_>>, FrameError> {
        let Some(Header { group, kind, length }) = check_first(self.unread(), self.length_max)? else {
            return Ok(None);
        };
        let content_start = self.consumed.saturating_add(PREFIX_BYTES);
        let body_start = content_start.saturating_add(GROUP_AND_KIND_BYTES);
        let end = content_start.saturating_add(length);

        // A message that shares the buffer keeps all of it alive, so it must fill at least half. Only Raft messages
        // have parts that outlive their frame.
        let is_large = length >= SHARED_BODY_MIN && length >= self.buffer.capacity() / 2;
        if kind == FrameKind::Message && is_large {
            let taken = self.buffer.split_to(end).freeze();
            self.consumed = 0;
            let body = &*self.shared_body.insert(taken.slice(body_start..));
            Ok(Some(WireFrame { group, kind, body, memory: BufferUse::Body(body) }))
        } else {
            self.consumed = end;
            let body = self.buffer.get(body_start..end).unwrap_or_default();
            Ok(Some(WireFrame { group, kind, body, memory: BufferUse::Pool(&mut self.pool) }))
        }
    }

    /// The number of received bytes after the last returned frame.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.unread().len()
    }

    /// Returns the group of the incomplete frame, if that is large enough to carry entries or a snapshot. The checksum
    /// has not confirmed the group yet.
    ///
    /// Small frames do not count: a read often ends within the heartbeats of many groups, which is no sign of a slow
    /// link (fault N12).
    pub(crate) fn arriving_data(&self) -> Option<GroupId> {
        let frame = self.unread();
        if peek_size(frame)? >= DATA_BYTES_MIN { peek_group(frame) } else { None }
    }

    /// Returns whether the other side is a server. Only those may send frames above the limit of clients.
    fn is_for_peer(&self) -> bool {
        self.length_max > CLIENT_FRAME_BYTES_MAX
    }

    fn unread(&self) -> &[u8] {
        self.buffer.get(self.consumed..).unwrap_or_default()
    }

    /// Removes the frames that were returned from the buffer.
    fn discard_consumed(&mut self) {
        self.shared_body = None;
        if self.consumed < self.buffer.len() {
            self.buffer.advance(self.consumed);
        } else {
            // Unlike `advance`, this keeps the capacity.
            self.buffer.clear();
        }
        self.consumed = 0;
    }

    /// Frees a buffer that is much larger than its content. A server has many clients but few peers, so the reader for
    /// a peer may keep more.
    fn release_spare_memory(&mut self) {
        if !self.is_for_peer() {
            shrink(&mut self.buffer);
        } else if self.buffer.is_empty() && self.buffer.capacity() > PEER_IDLE_CAPACITY_MAX {
            self.buffer = BytesMut::new();
        }
    }
}

impl BufferUse<'_> {
    /// Returns `bytes`, which must be a part of the body, in memory that outlives the frame.
    pub(crate) fn keep(&mut self, bytes: &[u8]) -> Bytes {
        match self {
            Self::Body(body) => body.slice_ref(bytes),
            // Otherwise later small copies would keep a large block of memory alive.
            Self::Pool(_) if bytes.len() > POOL_BYTES => Bytes::copy_from_slice(bytes),
            Self::Pool(pool) => {
                // Earlier copies are split off the pool, so its capacity is the unused rest.
                if pool.capacity() < bytes.len() {
                    pool.reserve(POOL_BYTES);
                }
                pool.extend_from_slice(bytes);
                pool.split().freeze()
            }
        }
    }
}

/// A frame of this size counts as data. Heartbeats and their responses have smaller frames.
const DATA_BYTES_MIN: usize = 128;

/// Shorter messages are copied, so that the read buffer can be reused.
const SHARED_BODY_MIN: usize = 8 << 10;

/// The size of one allocation of the pool. A larger one is needed less often, but one small copy keeps all of it alive.
const POOL_BYTES: usize = 16 << 10;

/// Each read from the socket has at least this much free space.
const READ_BYTES_MIN: usize = 16 << 10;

/// A peer's frame up to this size gets its memory at once, which saves copies. Otherwise the buffer doubles as the
/// bytes arrive.
const PEER_RESERVED_MAX: usize = 2 << 20;

/// A larger read buffer of a peer is freed when it is empty, so that one large frame does not hold its memory for good.
const PEER_IDLE_CAPACITY_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use proptest::sample::select;
    use raft_core::message::{Body, Heartbeat};
    use raft_core::{LogIndex, Message, NodeId, Term};

    use super::*;
    use crate::wire::frame::{checksum, encode_into, encode_message_into};
    use raft_typed::codec;

    const LENGTH_MAX: usize = 1 << 20;

    fn frame(kind: FrameKind, body: &Bytes) -> Vec<u8> {
        let mut buffer = Vec::new();
        assert!(encode_into(kind, body, LENGTH_MAX, &mut buffer));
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
        let mut frames = FrameReader::new(LENGTH_MAX);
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
        assert_eq!(peek_size(&bytes), Some(bytes.len()));
    }

    #[test]
    fn n12_a_part_of_data_is_progress_of_its_group_but_a_part_of_a_heartbeat_is_none() {
        let group = GroupId(u64::MAX - 1);
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(1), round: 1 });
        let mut bytes = Vec::new();
        assert!(encode_message_into(group, &Message::new(NodeId(1), NodeId(2), Term(1), body), LENGTH_MAX, &mut bytes));
        assert_eq!(reader(&bytes).next_frame().unwrap().unwrap().group, group);
        assert_eq!(reader(&bytes[..30]).arriving_data(), None);
        bytes[..4].copy_from_slice(&1000_u32.to_le_bytes());
        assert_eq!(reader(&bytes[..30]).arriving_data(), Some(group));
    }

    #[test]
    fn n1_a_length_above_the_limit_is_refused_before_any_allocation() {
        let mut frames = reader(&[0xff; 8]);
        assert_eq!(frames.next_frame(), Err(FrameError::TooLong { length: 0xffff_ffff, length_max: LENGTH_MAX }));
        assert!(frames.buffer.capacity() <= 2 * READ_BYTES_MIN);
    }

    #[test]
    fn n1_memory_grows_with_received_bytes_not_with_the_announced_length() {
        let mut frames = reader(&(LENGTH_MAX as u32).to_le_bytes());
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
        let mut frames = reader(&stream);
        let mut kept = Vec::new();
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
        assert!(!encode_into(FrameKind::Message, &Bytes::from(vec![0; LENGTH_MAX]), LENGTH_MAX, &mut buffer));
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
            let (mut frames, mut got) = (FrameReader::new(LENGTH_MAX), Vec::new());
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
