//! Encodes and decodes the body of a frame that carries a [`Message`] between servers.
//!
//! The bytes are those of `raft_typed::codec`. `AppendEntries` and its acceptance, the most frequent messages, are
//! encoded field by field. These are the instructions to encode and decode one frame, counted with callgrind:
//!
//! | message | this file | serde |
//! |---|---|---|
//! | an entry of 256 bytes | 2,331 | 5,157 |
//! | an entry of 16 KiB | 46,419 | 81,838 |
//! | an acceptance | 636 | 900 |
//!
//! With serde, a single short write on three servers would need about 7 % more than the sum of its paths in
//! `benches/instructions`.
//!
//! ```text
//!   every message    from id | to id | term u64 | lineage u64 | settings u64
//!                    | from_incarnation u64 | to_incarnation u64 | type u32 | ...
//!   AppendEntries    prev_log_index u64 | prev_log_term u64 | 0 u8, or 1 u8 and prev_log_hash [32]
//!                    | leader_commit u64 | count u64 | entries
//!   an entry         index u64 | term u64 | kind u32 | unless it is a no-op: length u64 | bytes
//!   Accepted         0 u32 | match_index u64
//!   an id            u32, or 0 u32 and u64
//! ```
//!
//! # Memory of payloads
//!
//! Stored payloads share buffers, so each one keeps those that arrived with it, or just before it, in memory. A log
//! drops entries in the order of their arrival, so this at most doubles the memory of its cache. Copy a small payload
//! before storing it for long.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, Entries};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Digest, Entry, LogIndex, Message, NodeId, Payload, Term};
use raft_typed::codec::{self, CodecError};

use crate::wire::frame::{BufferUse, WireFrame};

/// Appends the encoding of a message. Returns `false` if it has none.
pub(crate) fn write(message: &Message, buffer: &mut Vec<u8>) -> bool {
    match &message.body {
        Body::AppendEntries(request) => {
            write_head(message, APPEND_ENTRIES, buffer);
            write_append(request, buffer);
        }
        Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
            write_head(message, APPEND_ENTRIES_RESPONSE, buffer);
            buffer.extend_from_slice(&ACCEPTED.to_le_bytes());
            buffer.extend_from_slice(&match_index.0.to_le_bytes());
        }
        _ => return codec::encode_into(message, buffer),
    }
    true
}

/// Decodes the message in a frame. The payloads of its entries are kept in the frame's `memory`.
pub(crate) fn read(mut frame: WireFrame<'_>) -> Result<Message, CodecError> {
    let mut rest = frame.body;
    let from = read_id(&mut rest)?;
    let to = read_id(&mut rest)?;
    let term = Term(rest.try_get_u64_le()?);
    let lineage = LineageId(rest.try_get_u64_le()?);
    let settings = rest.try_get_u64_le()?;
    let from_incarnation = Incarnation(rest.try_get_u64_le()?);
    let to_incarnation = Incarnation(rest.try_get_u64_le()?);
    let message_type = rest.try_get_u32_le()?;

    // Only the two frequent messages are decoded here. For all others, serde starts again at the beginning of the body.
    let body = match message_type {
        APPEND_ENTRIES => Body::AppendEntries(read_append(&mut rest, &mut frame.memory)?),
        APPEND_ENTRIES_RESPONSE => {
            if rest.try_get_u32_le()? != ACCEPTED {
                return codec::decode(frame.body);
            }
            let match_index = LogIndex(rest.try_get_u64_le()?);
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index })
        }
        _ => return codec::decode(frame.body),
    };
    match rest.len() {
        0 => Ok(Message { from, to, term, lineage, settings, from_incarnation, to_incarnation, body }),
        bytes => Err(CodecError::Trailing { bytes }),
    }
}

/// Appends the fields that every message begins with.
fn write_head(message: &Message, message_type: u32, buffer: &mut Vec<u8>) {
    message.from.encode_into(buffer);
    message.to.encode_into(buffer);
    buffer.extend_from_slice(&message.term.0.to_le_bytes());
    buffer.extend_from_slice(&message.lineage.0.to_le_bytes());
    buffer.extend_from_slice(&message.settings.to_le_bytes());
    buffer.extend_from_slice(&message.from_incarnation.0.to_le_bytes());
    buffer.extend_from_slice(&message.to_incarnation.0.to_le_bytes());
    buffer.extend_from_slice(&message_type.to_le_bytes());
}

fn write_append(request: &AppendEntries, buffer: &mut Vec<u8>) {
    buffer.extend_from_slice(&request.prev_log_index.0.to_le_bytes());
    buffer.extend_from_slice(&request.prev_log_term.0.to_le_bytes());
    match &request.prev_log_hash {
        None => buffer.push(0),
        Some(hash) => {
            buffer.push(1);
            buffer.extend_from_slice(&hash.0);
        }
    }
    buffer.extend_from_slice(&request.leader_commit.0.to_le_bytes());
    buffer.extend_from_slice(&(request.entries.len() as u64).to_le_bytes());
    for entry in request.entries.iter() {
        buffer.extend_from_slice(&entry.index.0.to_le_bytes());
        buffer.extend_from_slice(&entry.term.0.to_le_bytes());
        // The kind that a block's hash covers is also the variant's number in the encoding.
        buffer.extend_from_slice(&u32::from(entry.payload.kind()).to_le_bytes());
        if !matches!(entry.payload, Payload::Noop) {
            let bytes = entry.payload.bytes();
            buffer.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
            buffer.extend_from_slice(bytes);
        }
    }
}

#[inline]
fn read_id(rest: &mut &[u8]) -> Result<NodeId, CodecError> {
    NodeId::decode(rest).ok_or_else(|| malformed("an invalid server id"))
}

/// Decodes an `AppendEntries` from the front of `rest`, and advances `rest` past it.
fn read_append(rest: &mut &[u8], memory: &mut BufferUse<'_>) -> Result<AppendEntries, CodecError> {
    let prev_log_index = LogIndex(rest.try_get_u64_le()?);
    let prev_log_term = Term(rest.try_get_u64_le()?);
    let prev_log_hash = match rest.try_get_u8()? {
        0 => None,
        1 => {
            let mut hash = [0; 32];
            rest.try_copy_to_slice(&mut hash)?;
            Some(Arc::new(Digest(hash)))
        }
        _ => return Err(malformed("prev_log_hash is neither present nor absent")),
    };
    let leader_commit = LogIndex(rest.try_get_u64_le()?);

    let count = rest.try_get_u64_le()?;
    // Check the claimed number against the bytes, or a short message could allocate any amount of memory (fault N1).
    let count = usize::try_from(count).ok().filter(|count| count.saturating_mul(ENTRY_BYTES_MIN) <= rest.len());
    let count = count.ok_or_else(|| malformed("more entries than bytes"))?;

    let entries = if count > 1 {
        // Keep the bytes of all entries in one step, with at most one copy. Each payload is a slice of them.
        let all = memory.keep(rest);
        let mut stored = &all[..];
        let entries = read_entries(&mut stored, count, |bytes| all.slice_ref(bytes));
        // The entries were read from `stored`, so skip the same bytes in `rest`.
        rest.advance(rest.len().saturating_sub(stored.len()));
        entries
    } else {
        // Of a single entry, only the payload is kept.
        read_entries(rest, count, |bytes| memory.keep(bytes))
    }?;
    Ok(AppendEntries { prev_log_index, prev_log_term, prev_log_hash, leader_commit, entries })
}

/// Decodes `count` entries. `store` moves a payload into memory that outlives the frame.
fn read_entries<'a>(
    rest: &mut &'a [u8],
    count: usize,
    mut store: impl FnMut(&'a [u8]) -> Bytes,
) -> Result<Entries, CodecError> {
    // A single allocation requires an iterator of known length, which cannot stop early. So a malformed entry becomes a
    // placeholder, and its error is returned afterwards.
    let mut failed = None;
    let entries = (0..count).map(|_| {
        read_entry(rest, &mut store).unwrap_or_else(|error| {
            failed = Some(error);
            Entry { index: LogIndex(0), term: Term(0), payload: Payload::Noop }
        })
    });
    let entries = entries.collect();
    match failed {
        Some(error) => Err(error),
        None => Ok(entries),
    }
}

fn read_entry<'a>(rest: &mut &'a [u8], store: impl FnOnce(&'a [u8]) -> Bytes) -> Result<Entry, CodecError> {
    let index = LogIndex(rest.try_get_u64_le()?);
    let term = Term(rest.try_get_u64_le()?);
    let payload = match rest.try_get_u32_le()? {
        0 => Payload::Noop,
        1 => Payload::Command(store(read_bytes(rest)?)),
        2 => Payload::Configuration(store(read_bytes(rest)?)),
        3 => Payload::StateDigest(store(read_bytes(rest)?)),
        _ => return Err(malformed("an entry of an unknown kind")),
    };
    Ok(Entry { index, term, payload })
}

/// Decodes a length, and returns that number of the following bytes.
fn read_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], CodecError> {
    let length = usize::try_from(rest.try_get_u64_le()?).unwrap_or(usize::MAX);
    rest.split_off(..length).ok_or_else(|| malformed("a payload ends early"))
}

#[cold]
fn malformed(what: &str) -> CodecError {
    CodecError::Malformed { what: what.into() }
}

// The numbers that serde gives these variants of `Body` and `AppendEntriesResponse`. A test compares both encodings.
const APPEND_ENTRIES: u32 = 4;
const APPEND_ENTRIES_RESPONSE: u32 = 5;
const ACCEPTED: u32 = 0;

/// The size of a no-op: index (8), term (8) and kind (4).
const ENTRY_BYTES_MIN: usize = 20;

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;
    use raft_core::GroupId;

    use super::*;
    use crate::wire::frame::FrameKind;

    fn encode(message: &Message) -> Vec<u8> {
        let mut bytes = Vec::new();
        assert!(write(message, &mut bytes));
        bytes
    }

    fn any_id() -> impl Strategy<Value = u64> {
        prop_oneof![any::<u32>().prop_map(u64::from), any::<u64>()]
    }

    fn read_body(body: &[u8]) -> Result<Message, CodecError> {
        read(WireFrame {
            group: GroupId(0),
            kind: FrameKind::Message,
            body,
            memory: BufferUse::Pool(&mut BytesMut::new()),
        })
    }

    fn read_shared(body: &Bytes) -> Result<Message, CodecError> {
        read(WireFrame { group: GroupId(0), kind: FrameKind::Message, body, memory: BufferUse::Body(body) })
    }

    fn any_entry() -> impl Strategy<Value = Entry> {
        let bytes = prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        (any::<u64>(), any::<u64>(), 0..4, bytes).prop_map(|(index, term, kind, bytes)| {
            let payload = match kind {
                0 => Payload::Noop,
                1 => Payload::Command(bytes),
                2 => Payload::Configuration(bytes),
                _ => Payload::StateDigest(bytes),
            };
            Entry { index: LogIndex(index), term: Term(term), payload }
        })
    }

    fn any_append() -> impl Strategy<Value = Message> {
        let hash = prop::option::of(any::<[u8; 32]>().prop_map(|bytes| Arc::new(Digest(bytes))));
        let numbers = (any_id(), any_id(), any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>());
        (numbers, hash, prop::collection::vec(any_entry(), 0..5)).prop_map(|(numbers, prev_log_hash, entries)| {
            let (from, to, term, prev_log_index, prev_log_term, leader_commit) = numbers;
            let request = AppendEntries {
                prev_log_index: LogIndex(prev_log_index),
                prev_log_term: Term(prev_log_term),
                prev_log_hash,
                leader_commit: LogIndex(leader_commit),
                entries: entries.into(),
            };
            let lineage = LineageId(!term);
            let settings = term / 3;
            let body = Body::AppendEntries(request);
            let to_incarnation = Incarnation(term / 5);
            Message { lineage, settings, to_incarnation, ..Message::new(NodeId(from), NodeId(to), Term(term), body) }
        })
    }

    fn any_acknowledgement() -> impl Strategy<Value = Message> {
        ([any_id(), any_id()], any::<[u64; 5]>(), 0..3).prop_map(|([from, to], [term, own, a, b, c], kind)| {
            let prev_log_index = LogIndex(a);
            let hint_index = LogIndex(b);
            let hint_term = Term(c);
            let response = match kind {
                0 => AppendEntriesResponse::Accepted { match_index: LogIndex(a) },
                1 => AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term },
                _ => AppendEntriesResponse::Diverged { prev_log_index },
            };
            let body = Body::AppendEntriesResponse(response);
            let plain = Message::new(NodeId(from), NodeId(to), Term(term), body);
            Message { lineage: LineageId(b), settings: c, from_incarnation: Incarnation(own), ..plain }
        })
    }

    fn any_message() -> impl Strategy<Value = Message> {
        prop_oneof![3 => any_append(), 1 => any_acknowledgement()]
    }

    proptest! {
        #[test]
        fn the_bytes_are_those_of_the_codec(message in any_message()) {
            prop_assert_eq!(encode(&message), codec::encode(&message));
        }

        #[test]
        fn decoding_reverses_encoding(message in any_message()) {
            let bytes = Bytes::from(encode(&message));
            for read in [read_body(&bytes), read_shared(&bytes)] {
                prop_assert_eq!(read.as_ref(), Ok(&message));
            }
        }

        #[test]
        fn n1_damaged_bytes_are_decoded_or_refused_as_by_the_codec(
            message in any_message(), at in any::<prop::sample::Index>(), byte in any::<u8>(), change in 0..3,
        ) {
            let mut bytes = encode(&message);
            let at = at.index(bytes.len());
            match change {
                0 => bytes.truncate(at),
                1 => bytes[at] = byte,
                _ => bytes.push(byte),
            }
            let bytes = Bytes::from(bytes);
            let decoded = codec::decode::<Message>(&bytes);
            for read in [read_body(&bytes), read_shared(&bytes)] {
                prop_assert_eq!(read.as_ref().ok(), decoded.as_ref().ok(), "{:?}, {:?}", read, decoded);
            }
        }
    }

    #[test]
    fn n1_a_claimed_number_of_entries_is_refused_before_it_is_allocated() {
        for claimed in [2, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = [0; 8 + 8 + 1 + 8].to_vec();
            bytes.extend(claimed.to_le_bytes());
            bytes.extend([0; 2 * ENTRY_BYTES_MIN - 1]);
            let refused = read_append(&mut &bytes[..], &mut BufferUse::Pool(&mut BytesMut::new()));
            assert_eq!(refused, Err(CodecError::Malformed { what: String::from("more entries than bytes") }));
        }
    }

    #[test]
    fn payloads_of_one_message_share_a_buffer() {
        let payload = |byte| Payload::Command(vec![byte; 7].into());
        let entry = |index, byte| Entry { index: LogIndex(index), term: Term(1), payload: payload(byte) };
        let request = AppendEntries {
            prev_log_index: LogIndex(0),
            prev_log_term: Term(0),
            prev_log_hash: None,
            leader_commit: LogIndex(0),
            entries: [entry(1, b'a'), entry(2, b'b')].into(),
        };
        let sent = Message::new(NodeId(1), NodeId(2), Term(1), Body::AppendEntries(request));
        let Ok(Message { body: Body::AppendEntries(read), .. }) = read_body(&encode(&sent)) else {
            panic!("no append")
        };
        let [first, second] = [0, 1].map(|at| read.entries[at].payload.bytes().as_ptr_range());
        assert_eq!(
            second.start.addr() - first.end.addr(),
            8 + 8 + 4 + 8,
            "only index, term, kind and length are between them"
        );
    }
}
