//! Encodes and decodes the bytes of a *segment*, one file of the block log. This module does no I/O.
//!
//! A segment is a header of 32 bytes followed by *frames*. Each frame is one write to the log, and has checksums, so
//! that recovery can tell where the valid data ends. A *block* is a log entry with its hash. Numbers are little-endian,
//! and the number after a field is its length in bytes.
//!
//! ```text
//! segment header  magic 8 | version 4 | number 8 | start 8 | crc32c 4 (of the 28 bytes before)
//! frame header    magic 4 | body length 4 | synced 8 | body xxh3 4 | header crc32c 4 (of the frame's position,
//!                 8 bytes, and the 20 bytes before)
//! frame body      0 checkpoint  incarnation 8 | hard state 21 | last block: height 8 | term 8 | hash 32 |
//!                               genesis length 4 | genesis: the payload of block 0, then any initial members |
//!                               has a snapshot 1 | its description | membership blocks 4 |
//!                               for each: height 8 | length 4 | configuration
//!                 1 hard state  term 8 | flags 1 (1: has voted, 2: has joined) | vote 4 | lineage 8
//!                 2 truncate    first height removed 8 | the block before it: term 8 | hash 32
//!                 3 append      blocks, to the end of the body
//!                 4 install     keeps blocks 1 | the first of them 8 | description of the snapshot
//! description     last block: height 8 | term 8 | hash 32 | has a state digest 1 | digest 32 |
//!                 configuration length 4 | configuration | apply state length 4 | apply state
//! block           height 8 | term 8 | kind 1 | payload length 4 | hash 32 | payload crc32c 4 | crc32c 4 (of the 57
//!                 bytes before) | payload
//! ```
//!
//! A frame's position is the segment's `start` plus its distance from the end of the segment header. `synced` is the
//! end of the last frame that was known to be durable when this frame was written.
//!
//! A frame's checksum covers its position. This invalidates old frames in a reused segment file, and bytes in a
//! client's payload that look like a frame.
//!
//! A vote for an id above `u32::MAX` has 12 bytes instead of 4: four zeros, and then the id.
//!
//! A block does not store its `prev_hash`: that is the hash of the block before it.

use bytes::Bytes;
use raft_core::replica::ApplyState;
use raft_core::storage::{HardState, Incarnation, LineageId, SnapshotMeta};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Term};
use twox_hash::XxHash3_128;

use crate::block::{Genesis, payload};
use crate::crc::{crc32c, crc32c_of_both};

pub(super) const SEGMENT_HEADER_LEN: usize = 32;
pub(super) const FRAME_HEADER_LEN: usize = 24;
pub(super) const BLOCK_HEADER_LEN: usize = 61;

/// The format version of segments and snapshot files. A log of another version is refused. Version 15 is
/// taken by the marker of the journal.
pub(super) const VERSION: u32 = 14;

/// The longest body of a frame. Longer writes are refused. The limit also bounds the memory that a length in a header
/// can make a reader allocate.
pub(super) const MAX_BODY_LEN: usize = 1 << 30;

/// Begins each frame. A search for frames computes a checksum only where it finds these bytes.
const FRAME_MAGIC: [u8; 4] = [0xb1, 0x0c, 0xf7, 0x3d];

pub(crate) const SEGMENT_MAGIC: [u8; 8] = *b"raftseg\n";

/// The result of reading the first bytes of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentHeader {
    /// An intact header of this format version. `start` is the position of the segment's first frame.
    Known { number: u64, start: u64 },
    /// An intact header of this other format version.
    OtherVersion(u32),
    /// The header is incomplete or damaged.
    Invalid,
}

impl SegmentHeader {
    pub(super) fn encode(number: u64, start: u64, out: &mut Vec<u8>) {
        let begin = out.len();
        out.extend(SEGMENT_MAGIC);
        out.extend(VERSION.to_le_bytes());
        out.extend(number.to_le_bytes());
        out.extend(start.to_le_bytes());
        let crc = crc32c(out.get(begin..).unwrap_or_default());
        out.extend(crc.to_le_bytes());
    }

    /// Decodes a header. Returns `None` if it is incomplete or damaged.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut fields = FieldReader(bytes);
        let magic = fields.array()?;
        let version = fields.u32()?;
        let number = fields.u64()?;
        let start = fields.u64()?;
        let is_intact = magic == SEGMENT_MAGIC && fields.u32()? == crc32c(bytes.get(..28)?);
        if !is_intact {
            return None;
        }
        Some(if version == VERSION { Self::Known { number, start } } else { Self::OtherVersion(version) })
    }
}

/// The verified header of a frame. The body may still be torn or damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    /// Length of the body in bytes.
    pub len: usize,
    /// The log was durable up to this position when the frame was written.
    pub synced: u64,
    body_checksum: u32,
}

impl FrameHeader {
    /// Decodes a header. Returns `None` unless these bytes were written for position `at`.
    pub(super) fn parse(at: u64, bytes: &[u8; FRAME_HEADER_LEN]) -> Option<Self> {
        let mut fields = FieldReader(bytes);
        let magic = fields.array()?;
        let len = fields.u32()?;
        let synced = fields.u64()?;
        let body_checksum = fields.u32()?;
        let crc = fields.u32()?;
        let len = usize::try_from(len).ok()?;

        let is_intact = magic == FRAME_MAGIC && crc == crc32c_of_both(&at.to_le_bytes(), bytes.get(..20)?);
        // The log never writes other values, so they reveal bytes whose checksum matches by chance.
        let is_plausible = synced <= at && len <= MAX_BODY_LEN;
        if is_intact && is_plausible { Some(Self { len, synced, body_checksum }) } else { None }
    }

    /// Tries each offset of `bytes`, which begin at `position`, and returns all valid headers with their positions.
    pub(super) fn find_all(position: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, Self)> + '_ {
        bytes.windows(FRAME_HEADER_LEN).zip(position..).filter_map(|(candidate, at)| {
            if !candidate.starts_with(&FRAME_MAGIC) {
                return None;
            }
            Some((at, Self::parse(at, candidate.first_chunk()?)?))
        })
    }

    /// Whether `body` has the length and the checksum that this header records.
    pub(super) fn matches(&self, body: &[u8]) -> bool {
        body.len() == self.len && checksum_of_body(body) == self.body_checksum
    }
}

/// Returns the lowest 32 bits of the body's XXH3-128 hash.
///
/// A CRC would not do: bytes that end with their own CRC, such as the header of a block, cancel out of a CRC around
/// them. After a torn write to a reused file, an old block could pass for the new one (fault D1).
fn checksum_of_body(body: &[u8]) -> u32 {
    let [a, b, c, d, ..] = XxHash3_128::oneshot(body).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Appends a frame for position `at` to `out`. `body` appends its body. Returns `None` if the body is too long.
pub(super) fn encode_frame(at: u64, synced: u64, out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) -> Option<()> {
    // The header depends on the body, so zeros hold its place until the body is encoded.
    let start = out.len();
    out.extend([0; FRAME_HEADER_LEN]);
    body(out);
    let (header, body) = out.get_mut(start..)?.split_first_chunk_mut::<FRAME_HEADER_LEN>()?;
    if body.len() > MAX_BODY_LEN {
        return None;
    }

    let len = u32::try_from(body.len()).ok()?;
    let fields = FRAME_MAGIC.into_iter().chain(len.to_le_bytes()).chain(synced.to_le_bytes());
    header.iter_mut().zip(fields.chain(checksum_of_body(body).to_le_bytes())).for_each(|(to, from)| *to = from);

    // The last 4 bytes are the checksum of the position and of the 20 bytes before them.
    let crc = crc32c_of_both(&at.to_le_bytes(), header.get(..20)?);
    header.iter_mut().skip(20).zip(crc.to_le_bytes()).for_each(|(to, from)| *to = from);
    Some(())
}

/// Identifies a block, without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockRef {
    pub height: LogIndex,
    pub term: Term,
    pub hash: Digest,
}

impl BlockRef {
    /// Returns the last block that a snapshot covers. The snapshot must have a hash: `BlockLog` refuses other
    /// snapshots.
    pub(super) fn last_in(snapshot: &SnapshotMeta) -> Self {
        let hash = snapshot.digest.unwrap_or(Digest([0; 32]));
        Self { height: snapshot.last_included_index, term: snapshot.last_included_term, hash }
    }
}

/// The first frame of each segment: the result of all earlier segments, except for their blocks. Recovery can therefore
/// begin with any segment, and older ones can be deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub incarnation: Incarnation,
    pub genesis: Genesis,
    pub hard_state: HardState,
    /// The last block before this segment.
    pub last: BlockRef,
    /// The installed snapshot.
    pub snapshot: Option<SnapshotMeta>,
    /// The height and the payload of each membership block after the snapshot.
    pub configurations: Vec<(LogIndex, Bytes)>,
}

/// The lengths of a hard state's body: the kind and 21 bytes, or more with a vote for a large id. No other body has
/// one of them, so the length alone shows whether a damaged frame may have contained a vote.
pub(super) const HARD_STATE_LENS: [usize; 2] = [22, 22 + NodeId::LONG_FORM_EXTRA_LEN];

pub(super) fn encode_checkpoint(checkpoint: &Checkpoint, out: &mut Vec<u8>) {
    let Checkpoint { incarnation, genesis, hard_state, last, snapshot, configurations } = checkpoint;
    out.push(0);
    out.extend(incarnation.0.to_le_bytes());
    put_hard_state(*hard_state, out);
    put_block_ref(last, out);
    put_sized(&genesis.to_bytes(), out);
    out.push(u8::from(snapshot.is_some()));
    if let Some(meta) = snapshot {
        encode_snapshot_meta(meta, out);
    }
    out.extend(len_field(configurations.len()).to_le_bytes());
    for (height, bytes) in configurations {
        out.extend(height.0.to_le_bytes());
        put_sized(bytes, out);
    }
}

pub(super) fn encode_hard_state(hard_state: HardState, out: &mut Vec<u8>) {
    out.push(1);
    put_hard_state(hard_state, out);
}

/// Encodes the removal of all blocks after `before`. The stored height is that of the first removed block.
pub(super) fn encode_truncate(before: &BlockRef, out: &mut Vec<u8>) {
    out.push(2);
    put_block_ref(&BlockRef { height: before.height.next(), ..*before }, out);
}

/// Begins the body of an append. The caller adds the blocks with `encode_block`.
pub(super) fn encode_append(out: &mut Vec<u8>) {
    out.push(3);
}

/// Encodes an entry as a block. It has its own checksums, so it can be read without the rest of its frame.
pub(super) fn encode_block(entry: &Entry, hash: &Digest, out: &mut Vec<u8>) {
    let start = out.len();
    let payload = entry.payload.bytes();
    out.extend(entry.index.0.to_le_bytes());
    out.extend(entry.term.0.to_le_bytes());
    out.push(entry.payload.kind());
    out.extend(len_field(payload.len()).to_le_bytes());
    out.extend(hash.0);
    out.extend(crc32c(payload).to_le_bytes());
    let crc = crc32c(out.get(start..).unwrap_or_default());
    out.extend(crc.to_le_bytes());
    out.extend_from_slice(payload);
}

/// Encodes the installation of a snapshot. The log keeps its blocks from `keep_from` on, or none.
pub(super) fn encode_install(meta: &SnapshotMeta, keep_from: Option<LogIndex>, out: &mut Vec<u8>) {
    out.push(4);
    out.push(u8::from(keep_from.is_some()));
    out.extend(keep_from.map_or(0, |first| first.0).to_le_bytes());
    encode_snapshot_meta(meta, out);
}

/// Encodes the description of a snapshot, for a frame or for the header of the snapshot's file.
pub(super) fn encode_snapshot_meta(meta: &SnapshotMeta, out: &mut Vec<u8>) {
    put_block_ref(&BlockRef::last_in(meta), out);
    out.push(u8::from(meta.state.is_some()));
    out.extend(meta.state.map_or([0; 32], |digest| digest.0));
    put_sized(&meta.configuration.to_bytes(), out);
    put_sized(&meta.apply_state.to_bytes(), out);
}

/// Decodes the description of a snapshot, which must fill all of `bytes`.
pub(super) fn parse_snapshot_meta(bytes: &[u8]) -> Option<SnapshotMeta> {
    let mut fields = FieldReader(bytes);
    let meta = fields.snapshot_meta()?;
    if fields.0.is_empty() { Some(meta) } else { None }
}

pub(super) fn put_hard_state(hard_state: HardState, out: &mut Vec<u8>) {
    out.extend(hard_state.current_term.0.to_le_bytes());
    out.push(u8::from(hard_state.voted_for.is_some()) | (u8::from(hard_state.has_joined) << 1));
    match hard_state.voted_for {
        Some(candidate) => candidate.encode_into(out),
        None => out.extend([0; 4]),
    }
    out.extend(hard_state.lineage.0.to_le_bytes());
}

pub(super) fn put_block_ref(block: &BlockRef, out: &mut Vec<u8>) {
    out.extend(block.height.0.to_le_bytes());
    out.extend(block.term.0.to_le_bytes());
    out.extend(block.hash.0);
}

/// Appends a length of 4 bytes, and then the bytes.
fn put_sized(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend(len_field(bytes.len()).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Converts a length for a field of 4 bytes. One that does not fit makes the frame too long, and the write is refused.
fn len_field(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// The decoded body of a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FrameBody<'a> {
    Checkpoint(Box<Checkpoint>),
    HardState(HardState),
    /// Removes all blocks after this one.
    Truncate(BlockRef),
    Append(FrameBlocks<'a>),
    /// Installs a snapshot, and keeps the blocks from `keep_from` on, or none.
    Install {
        meta: Box<SnapshotMeta>,
        keep_from: Option<LogIndex>,
    },
}

impl<'a> FrameBody<'a> {
    /// Decodes a body. Returns `None` if its kind is unknown, or if bytes are missing or left over.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first()?;
        let mut fields = FieldReader(rest);
        let body = match tag {
            0 => Self::Checkpoint(Box::new(fields.checkpoint()?)),
            1 => Self::HardState(fields.hard_state()?),
            2 => {
                // The frame has the height of the first removed block, but the term and the hash of the one before it.
                let stored = fields.block_ref()?;
                Self::Truncate(BlockRef { height: LogIndex(stored.height.0.checked_sub(1)?), ..stored })
            }
            // The blocks fill the rest of the body. They are decoded and verified one by one, by the iterator.
            // They begin at offset 1, after the kind.
            3 => return Some(Self::Append(FrameBlocks { rest, at: 1 })),
            4 => {
                let keeps = fields.u8()?;
                let first = LogIndex(fields.u64()?);
                let keep_from = if keeps != 0 { Some(first) } else { None };
                Self::Install { meta: Box::new(fields.snapshot_meta()?), keep_from }
            }
            _ => return None,
        };
        if fields.0.is_empty() { Some(body) } else { None }
    }
}

/// Iterates over the blocks of an append frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FrameBlocks<'a> {
    rest: &'a [u8],
    /// Offset of `rest` in the frame's body.
    at: usize,
}

impl Iterator for FrameBlocks<'_> {
    /// The offset of a block in the frame's body, its entry and its hash. The inner `None` stands for an invalid block.
    type Item = Option<(usize, Entry, Digest)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }

        // Only a valid block sets `rest` again, so the iteration ends after an invalid one.
        let bytes = std::mem::take(&mut self.rest);
        let block = bytes.split_first_chunk().and_then(|(header, after)| {
            let header = BlockHeader::parse(header)?;
            let (payload, rest) = after.split_at_checked(header.len)?;
            let entry = header.entry(Bytes::copy_from_slice(payload))?;
            let at = self.at;
            self.rest = rest;
            self.at = at.saturating_add(BLOCK_HEADER_LEN).saturating_add(header.len);
            Some((at, entry, header.hash))
        });
        Some(block)
    }
}

/// The verified header of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockHeader {
    pub height: LogIndex,
    pub term: Term,
    pub kind: u8,
    /// Length of the payload in bytes.
    pub len: usize,
    pub hash: Digest,
    payload_crc: u32,
}

impl BlockHeader {
    /// Decodes a header. Returns `None` if it is damaged.
    pub(super) fn parse(bytes: &[u8; BLOCK_HEADER_LEN]) -> Option<Self> {
        let mut fields = FieldReader(bytes);
        let height = LogIndex(fields.u64()?);
        let term = Term(fields.u64()?);
        let kind = fields.u8()?;
        let len = fields.u32()?;
        let hash = Digest(fields.array()?);
        let payload_crc = fields.u32()?;
        let len = usize::try_from(len).ok()?;
        let intact = fields.u32()? == crc32c(bytes.get(..57)?) && len <= MAX_BODY_LEN;
        if intact { Some(Self { height, term, kind, len, hash, payload_crc }) } else { None }
    }

    /// Combines this header and its payload into an entry. Returns `None` if the payload is damaged or the kind is
    /// unknown.
    pub(super) fn entry(&self, bytes: Bytes) -> Option<Entry> {
        let intact = bytes.len() == self.len && crc32c(&bytes) == self.payload_crc;
        if !intact {
            return None;
        }
        let payload = payload(self.kind, bytes)?;
        Some(Entry { index: self.height, term: self.term, payload })
    }
}

/// Reads fields from the front of a slice, and holds the unread rest. Each method returns `None` if too few bytes
/// remain, or if they are invalid.
pub(crate) struct FieldReader<'a>(pub &'a [u8]);

impl<'a> FieldReader<'a> {
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*field)
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a length of 4 bytes, and then that many bytes.
    fn sized(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.u32()?).ok()?;
        let (field, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(field)
    }

    pub(super) fn hard_state(&mut self) -> Option<HardState> {
        let current_term = Term(self.u64()?);
        let flags = self.u8()?;
        let voted_for = if flags & 1 != 0 {
            Some(NodeId::decode(&mut self.0)?)
        } else {
            // These zeros don't begin a large id.
            self.u32()?;
            None
        };
        let has_joined = flags & 2 != 0;
        Some(HardState { current_term, voted_for, lineage: LineageId(self.u64()?), has_joined })
    }

    pub(super) fn block_ref(&mut self) -> Option<BlockRef> {
        Some(BlockRef { height: LogIndex(self.u64()?), term: Term(self.u64()?), hash: Digest(self.array()?) })
    }

    fn snapshot_meta(&mut self) -> Option<SnapshotMeta> {
        let BlockRef { height: last_included_index, term: last_included_term, hash } = self.block_ref()?;
        let has_state = self.u8()?;
        let state = Digest(self.array()?);
        let state = if has_state != 0 { Some(state) } else { None };
        let configuration = Configuration::from_bytes(self.sized()?)?;
        let digest = Some(hash);
        let apply_state = ApplyState::from_bytes(self.sized()?)?;
        Some(SnapshotMeta { last_included_index, last_included_term, digest, configuration, state, apply_state })
    }

    fn checkpoint(&mut self) -> Option<Checkpoint> {
        let incarnation = Incarnation(self.u64()?);
        let hard_state = self.hard_state()?;
        let last = self.block_ref()?;
        let genesis = Genesis::from_bytes(self.sized()?)?;
        let snapshot = if self.u8()? == 0 { None } else { Some(self.snapshot_meta()?) };
        let mut configurations = Vec::new();
        for _ in 0..self.u32()? {
            configurations.push((LogIndex(self.u64()?), Bytes::copy_from_slice(self.sized()?)));
        }
        Some(Checkpoint { incarnation, genesis, hard_state, last, snapshot, configurations })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_core::Payload;

    use super::*;

    fn framed(at: u64, synced: u64, entries: &[Entry]) -> Vec<u8> {
        let mut out = Vec::new();
        let body = |out: &mut Vec<u8>| {
            encode_append(out);
            entries.iter().for_each(|entry| encode_block(entry, &Digest([7; 32]), out));
        };
        encode_frame(at, synced, &mut out, body).unwrap();
        out
    }

    fn entries() -> impl Strategy<Value = Vec<Entry>> {
        let payload = prop::option::of(prop::collection::vec(any::<u8>(), 0..40));
        prop::collection::vec((any::<u64>(), any::<u64>(), payload), 0..5).prop_map(|entries| {
            let entry = |(index, term, payload): (u64, u64, Option<Vec<u8>>)| Entry {
                index: LogIndex(index),
                term: Term(term),
                payload: payload.map_or(Payload::Noop, |bytes| Payload::Command(Bytes::from(bytes))),
            };
            entries.into_iter().map(entry).collect()
        })
    }

    #[test]
    fn the_widths_match_the_documentation() {
        let mut header = Vec::new();
        SegmentHeader::encode(7, 9, &mut header);
        assert_eq!(header.len(), SEGMENT_HEADER_LEN);
        assert_eq!(SegmentHeader::parse(&header), Some(SegmentHeader::Known { number: 7, start: 9 }));
        assert_eq!(framed(0, 0, &[]).len(), FRAME_HEADER_LEN + 1);
        let noop = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Noop };
        assert_eq!(framed(0, 0, &[noop]).len(), FRAME_HEADER_LEN + 1 + BLOCK_HEADER_LEN);
    }

    #[test]
    fn a_hard_state_has_one_of_two_lengths() {
        let [short, long] = HARD_STATE_LENS;
        for (vote, len) in [(None, short), (Some(u32::MAX.into()), short), (Some(1 << 32), long)] {
            let hard_state = HardState { voted_for: vote.map(NodeId), lineage: LineageId(!0), ..HardState::default() };
            let mut body = Vec::new();
            encode_hard_state(hard_state, &mut body);
            assert_eq!((body.len(), FrameBody::parse(&body)), (len, Some(FrameBody::HardState(hard_state))));
        }
    }

    #[test]
    fn d1_an_old_block_behind_a_new_frame_header_is_a_torn_write() {
        // Like the header of its block, this command ends with its own CRC.
        let command = |byte| Payload::Command([&[byte][..], &crc32c(&[byte]).to_le_bytes()].concat().into());
        for (old, new) in [(Payload::Noop, Payload::Noop), (command(1), command(2))] {
            let old = framed(0, 0, &[Entry { index: LogIndex(17), term: Term(4), payload: old }]);
            let new = framed(5000, 0, &[Entry { index: LogIndex(168), term: Term(32), payload: new }]);
            let header = FrameHeader::parse(5000, new.first_chunk().unwrap()).unwrap();
            assert!(header.matches(&new[FRAME_HEADER_LEN..]) && !header.matches(&old[FRAME_HEADER_LEN..]));
        }
    }

    proptest! {
        #[test]
        fn a_frame_can_be_decoded(at in 0..u64::MAX, entries in entries()) {
            let bytes = framed(at, at, &entries);
            let (header, body) = bytes.split_first_chunk().unwrap();
            let header = FrameHeader::parse(at, header).unwrap();
            prop_assert!(header.matches(body) && header.synced == at);
            let Some(FrameBody::Append(blocks)) = FrameBody::parse(body) else { panic!("not an append") };
            let mut read = Vec::new();
            for block in blocks {
                let (place, entry, _) = block.unwrap();
                prop_assert_eq!(BlockHeader::parse(body[place..].first_chunk().unwrap()).unwrap().height, entry.index);
                read.push(entry);
            }
            prop_assert_eq!(read, entries);
        }

        #[test]
        fn a_frame_at_another_position_or_with_a_changed_bit_is_invalid(entries in entries(), bit in any::<prop::sample::Index>()) {
            let mut bytes = framed(5000, 100, &entries);
            let parse = |at, bytes: &[u8]| {
                let (header, body) = bytes.split_first_chunk().unwrap();
                FrameHeader::parse(at, header).is_some_and(|header| header.matches(body))
            };
            prop_assert!(parse(5000, &bytes) && !parse(5001, &bytes));
            let bit = bit.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(!parse(5000, &bytes));
        }

        #[test]
        fn a_checkpoint_can_be_decoded(height in any::<u64>(), vote in prop::option::of(prop_oneof![1..9_u64, any::<u64>()]), count in 0_usize..3) {
            let configuration = Configuration::new([1, 2].map(NodeId));
            let meta = SnapshotMeta {
                digest: Some(Digest([3; 32])),
                state: vote.map(|_| Digest([4; 32])),
                last_included_index: LogIndex(height),
                ..SnapshotMeta::genesis(configuration.clone())
            };
            let checkpoint = Checkpoint {
                incarnation: Incarnation(height),
                genesis: Genesis::new(crate::log::ClusterId([5; 16]), configuration),
                hard_state: HardState { current_term: Term(height), voted_for: vote.map(NodeId), lineage: LineageId(!height), has_joined: count == 1 },
                last: BlockRef { height: LogIndex(height), term: Term(8), hash: Digest([9; 32]) },
                snapshot: (count > 0).then_some(meta),
                configurations: vec![(LogIndex(height), Bytes::from_static(b"any")); count],
            };
            let mut body = Vec::new();
            encode_checkpoint(&checkpoint, &mut body);
            prop_assert_eq!(FrameBody::parse(&body[..body.len() - 1]), None);
            prop_assert_eq!(FrameBody::parse(&body), Some(FrameBody::Checkpoint(Box::new(checkpoint))));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Some(FrameBody::Append(blocks)) = FrameBody::parse(&bytes) {
                prop_assert!(blocks.count() <= bytes.len());
            }
        }
    }
}
