//! Overwrites the header `:authority` of each gRPC call with a valid host name, before `h2` reads it.
//!
//! etcd ignores this header, so its clients send URLs, lists of addresses and other texts in it. The HTTP/2 library
//! `h2` would reset these calls. This port ignores the header too, so valid values need no exception.
//!
//! The headers of a call form a *block*: one HEADERS frame, and any CONTINUATION frames (RFC 9113, section 4.3). This
//! file finds the blocks in the input, and `hpack.rs` changes them in place. Reporting malformed input is left to `h2`.

use std::task::{Poll, ready};
use std::{io, iter, mem};

use bytes::Bytes;
use tokio::io::ReadBuf;

use super::connection::HEAD_BYTES_MAX;

mod hpack;
#[cfg(test)]
mod tests;

use hpack::HeaderTable;

/// A filter for the input of one connection. It copies input only if a read ends inside a block or a frame's head.
pub(super) struct AuthorityRepair {
    table: HeaderTable,
    /// The number of bytes that pass unchanged before the next frame begins.
    skip_bytes: usize,
    /// Repaired input that was not returned yet.
    repaired: Bytes,
    /// The input after `repaired`: the beginning of a block, or of the head of a frame.
    incomplete: Vec<u8>,
}

/// The item at the start of some input. Sizes are in bytes, and include the heads of the frames.
enum NextItem {
    Block(usize),
    /// A frame without headers. Its payload may not have arrived yet.
    OtherFrame(usize),
    /// A block that is too long, or is interrupted by another frame.
    InvalidBlock,
}

/// The head of a frame (RFC 9113, section 4.1).
struct FrameHead {
    /// The size of the frame, including this head.
    frame_bytes: usize,
    kind: u8,
    flags: u8,
}

impl AuthorityRepair {
    pub(super) fn new() -> Self {
        Self {
            table: HeaderTable::default(),
            skip_bytes: PREFACE_BYTES,
            repaired: Bytes::new(),
            incomplete: Vec::new(),
        }
    }

    /// Appends repaired input to `buffer`, or nothing at the end of the input. `read` reads from the socket.
    pub(super) fn poll_read(
        &mut self,
        buffer: &mut ReadBuf<'_>,
        mut read: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.repaired.is_empty() {
            ready!(read(buffer))?;
            let (_, received) = buffer.filled_mut().split_at_mut(start);
            if received.is_empty() {
                return Poll::Ready(Ok(()));
            }

            if self.incomplete.is_empty() {
                let count = self.repair(received);
                buffer.set_filled(start + count);
                // An empty result would mean that the client has closed the connection.
                if count > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                self.incomplete.extend_from_slice(received);
                buffer.set_filled(start);
                self.resume();
            }
        }

        let count = self.repaired.len().min(buffer.remaining());
        buffer.put_slice(&self.repaired.split_to(count));
        Poll::Ready(Ok(()))
    }

    /// Moves input from `incomplete` to `repaired`, once its first item is complete.
    fn resume(&mut self) {
        if next_item(&self.incomplete).is_some() {
            let mut input = mem::take(&mut self.incomplete);
            let count = self.repair(&mut input);
            input.truncate(count);
            self.repaired = input.into();
        }
    }

    /// Repairs the complete blocks in `input`. Returns the number of finished bytes, and copies the others to
    /// `incomplete`.
    fn repair(&mut self, input: &mut [u8]) -> usize {
        let mut finished = 0;
        loop {
            let skipped = self.skip_bytes.min(input.len() - finished);
            self.skip_bytes -= skipped;
            finished += skipped;

            let (_, rest) = input.split_at_mut(finished);
            self.skip_bytes = match next_item(rest) {
                Some(NextItem::Block(bytes)) => {
                    let (block, _) = rest.split_at_mut(bytes);
                    self.table.repair_block(fragments(block).flatten());
                    bytes
                }
                Some(NextItem::OtherFrame(bytes)) => bytes,
                // `h2` closes the connection when it reads this block, so all further input passes unchanged.
                Some(NextItem::InvalidBlock) => usize::MAX,
                None => {
                    self.incomplete.extend_from_slice(rest);
                    return finished;
                }
            };
        }
    }
}

impl FrameHead {
    /// Parses the start of `input`. Returns `None` if it is too short.
    fn parse(input: &[u8]) -> Option<Self> {
        let [high, middle, low, kind, flags, ..] = *input.first_chunk::<FRAME_HEAD_BYTES>()?;
        let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some(Self { frame_bytes: FRAME_HEAD_BYTES + payload_bytes, kind, flags })
    }
}

/// Classifies the start of `input`, which is the start of a frame. Returns `None` if that needs more input.
fn next_item(input: &[u8]) -> Option<NextItem> {
    let mut head = FrameHead::parse(input)?;
    if head.kind != HEADERS {
        return Some(NextItem::OtherFrame(head.frame_bytes));
    }

    let mut block_bytes = 0;
    for _ in 0..BLOCK_FRAMES_MAX {
        block_bytes += head.frame_bytes;
        if block_bytes > BLOCK_BYTES_MAX {
            break;
        }
        let rest = input.get(block_bytes..)?;
        if head.flags & END_HEADERS != 0 {
            return Some(NextItem::Block(block_bytes));
        }
        head = FrameHead::parse(rest)?;
        if head.kind != CONTINUATION {
            break;
        }
    }
    Some(NextItem::InvalidBlock)
}

/// Returns the encoded headers in each frame of a block (RFC 9113, section 6.2). Ends at a malformed frame.
fn fragments(mut block: &mut [u8]) -> impl Iterator<Item = &mut [u8]> {
    iter::from_fn(move || {
        let head = FrameHead::parse(block)?;
        let mut payload = block.split_off_mut(..head.frame_bytes)?.get_mut(FRAME_HEAD_BYTES..)?;
        if head.kind == HEADERS && head.flags & PADDED != 0 {
            let (padding_bytes, rest) = payload.split_first_mut()?;
            let end = rest.len().checked_sub(usize::from(*padding_bytes))?;
            payload = rest.get_mut(..end)?;
        }
        if head.kind == HEADERS && head.flags & PRIORITY != 0 {
            payload = payload.get_mut(PRIORITY_BYTES..)?;
        }
        Some(payload)
    })
}

/// Returns the bytes that `h2` gets from a connection with this input, if a read has at most `read_bytes`.
#[cfg(any(test, feature = "internals"))]
pub fn repair_authorities(input: &[u8], read_bytes: usize) -> Vec<u8> {
    let mut repair = AuthorityRepair::new();
    let mut reads = input.chunks(read_bytes);
    let mut space = vec![0; read_bytes];
    let mut output = Vec::new();
    loop {
        let mut buffer = ReadBuf::new(&mut space);
        let result = repair.poll_read(&mut buffer, |buffer| {
            let Some(bytes) = reads.next() else { return Poll::Pending };
            buffer.put_slice(bytes);
            Poll::Ready(Ok(()))
        });
        if result.is_pending() || buffer.filled().is_empty() {
            return output;
        }
        output.extend_from_slice(buffer.filled());
    }
}

/// The fixed text that a client sends before its first frame (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const PRIORITY_BYTES: usize = 5;

// The kinds of frames in a block.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;

// The flags of these frames.
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// Limits the memory for an incomplete block. Up to this size, `h2` refuses only the call, and keeps the connection.
const BLOCK_BYTES_MAX: usize = 4 * HEAD_BYTES_MAX;

/// Limits the work per read for an incomplete block. `h2` accepts no more frames either.
const BLOCK_FRAMES_MAX: usize = 7;
