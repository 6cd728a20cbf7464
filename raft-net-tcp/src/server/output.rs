//! The send queue of one connection, to a server or to a client. `connection.rs` writes it to the socket.
//!
//! Frames are encoded once, directly into the bytes that the socket receives. A frame is *released* when it may be
//! sent. That is at once, unless the queue simulates a slow network with an artificial delay (`TcpOptions::delay`).
//!
//! ```text
//!   0          sent         released                bytes.len()
//!   | sent     | ready      | waits for its delay   |
//! ```
//!
//! Invariant: `bytes` begins at a frame boundary, so that complete frames can be found and dropped.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft_core::{GroupId, Message};
use serde::Serialize;

use crate::buffer_budget::IDLE_CAPACITY_MAX;
use crate::time::deadline_after;
use crate::wire::frame::{self, FrameKind};

/// Encoded frames that wait for a socket. All positions are offsets into `bytes`.
#[derive(Debug)]
pub(super) struct SendQueue {
    bytes: Vec<u8>,
    sent: usize,
    released: usize,
    /// For each frame that is not released: the time at which it is due, and its end. Empty without a delay.
    delayed: VecDeque<(Instant, usize)>,
    delay: Duration,
    frame_bytes_max: usize,
    /// The limit of the unsent bytes.
    budget_bytes: usize,
}

impl SendQueue {
    pub(super) const fn new(delay: Duration, frame_bytes_max: usize, budget_bytes: usize) -> Self {
        Self { bytes: Vec::new(), sent: 0, released: 0, delayed: VecDeque::new(), delay, frame_bytes_max, budget_bytes }
    }

    /// Queues a frame. Returns `false` if it is too large or exceeds the budget.
    pub(super) fn push<T: Serialize + ?Sized>(&mut self, kind: FrameKind, value: &T) -> bool {
        self.push_frame(|cap, bytes| frame::encode_into(kind, value, cap, bytes))
    }

    /// Like `push`, for a Raft message.
    pub(super) fn push_message(&mut self, group: GroupId, message: &Message) -> bool {
        self.push_frame(|cap, bytes| frame::encode_message_into(group, message, cap, bytes))
    }

    /// Queues the frame that `encode` appends to the buffer. `encode` also gets the limit for the frame's length.
    fn push_frame(&mut self, encode: impl FnOnce(usize, &mut Vec<u8>) -> bool) -> bool {
        // A full queue saves the work of encoding.
        if self.queued_bytes() >= self.budget_bytes {
            return false;
        }
        let before = self.bytes.len();
        let is_encoded = encode(self.frame_bytes_max, &mut self.bytes);
        if !is_encoded {
            return false;
        }
        // The size of a frame is known only after it is encoded.
        if self.queued_bytes() > self.budget_bytes {
            self.bytes.truncate(before);
            return false;
        }

        if self.delay.is_zero() {
            self.released = self.bytes.len();
        } else {
            self.delayed.push_back((deadline_after(self.delay), self.bytes.len()));
        }
        true
    }

    /// Returns the number of unsent bytes, released or not.
    pub(super) const fn queued_bytes(&self) -> usize {
        self.bytes.len().saturating_sub(self.sent)
    }

    /// Returns the number of queued bytes that wait only for the socket.
    pub(super) const fn ready_bytes(&self) -> usize {
        self.released.saturating_sub(self.sent)
    }

    /// Drops the unsent frames of the groups that `is_discarded` selects. A frame that is partly sent stays, because
    /// the receiver could not find the next frame without its rest.
    pub(super) fn discard(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        let first_unsent = self.frame_boundaries().find(|end| *end >= self.sent).unwrap_or(self.bytes.len());
        // A partly sent frame was released as a whole, so this releases nothing new.
        self.released = first_unsent;

        // Take all unsent frames out of the queue, and append those that stay again, with their old due times.
        let mut old_delayed = std::mem::take(&mut self.delayed);
        let mut unsent = &*self.bytes.split_off(first_unsent);
        let mut old_end = first_unsent;
        while let Some(frame) = frame::peek_size(unsent).and_then(|bytes| unsent.split_off(..bytes)) {
            old_end = old_end.saturating_add(frame.len());
            let delay = old_delayed.pop_front_if(|(_, end)| *end == old_end);
            if frame::peek_group(frame).is_some_and(&is_discarded) {
                continue;
            }
            self.bytes.extend_from_slice(frame);
            match delay {
                Some((due, _)) => self.delayed.push_back((due, self.bytes.len())),
                None => self.released = self.bytes.len(),
            }
        }
        self.remove_sent();
    }

    /// Releases the frames that are due, and returns the bytes to write to the socket.
    pub(super) fn ready(&mut self, now: Instant) -> &[u8] {
        while let Some((_, end)) = self.delayed.pop_front_if(|(due, _)| *due <= now) {
            self.released = end;
        }
        self.bytes.get(self.sent..self.released).unwrap_or_default()
    }

    /// Returns the time at which the next delayed frame is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.front().map(|(due, _)| *due)
    }

    /// Records that the socket has accepted `count` of the ready bytes.
    pub(super) fn mark_sent(&mut self, count: usize) {
        self.sent = self.sent.saturating_add(count).min(self.released);
        self.remove_sent();
    }

    /// Frees the space of the sent bytes, if that is cheap enough.
    fn remove_sent(&mut self) {
        if self.sent == self.bytes.len() {
            self.bytes.clear();
            // Only a connection to a server allows frames this large.
            let is_peer = self.frame_bytes_max > frame::CLIENT_FRAME_BYTES_MAX;
            self.bytes.shrink_to(if is_peer { PEER_IDLE_CAPACITY_MAX } else { IDLE_CAPACITY_MAX });
            self.sent = 0;
            self.released = 0;
        } else if self.sent > REMOVED_BYTES_MIN && self.sent > self.bytes.len() / 2 {
            // The queue of a busy connection may never become empty. Removing its front moves the rest, so it waits
            // until the rest is the smaller part. Only whole frames are removed.
            let done = self.frame_boundaries().take_while(|end| *end <= self.sent).last().unwrap_or(0);
            self.bytes.drain(..done);
            self.sent = self.sent.saturating_sub(done);
            self.released = self.released.saturating_sub(done);
            for (_, end) in &mut self.delayed {
                *end = end.saturating_sub(done);
            }
        }
    }

    /// Returns position 0, and the end of each frame.
    fn frame_boundaries(&self) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(0), |start| frame::peek_size(self.bytes.get(*start..)?)?.checked_add(*start))
    }
}

/// The capacity that an empty queue to a server keeps: about one full `AppendEntries`. A server has few peers, so they
/// may keep more than clients.
const PEER_IDLE_CAPACITY_MAX: usize = 1 << 20;

/// Sent bytes are removed once they exceed this size and half of the queue. Fewer are not worth moving the rest.
const REMOVED_BYTES_MIN: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::wire::frame::FrameReader;

    const HEADER: usize = 8 + 9 + 8;

    fn queue(delay_ms: u64, budget_bytes: usize) -> SendQueue {
        SendQueue::new(Duration::from_millis(delay_ms), 1 << 20, budget_bytes)
    }

    fn body(byte: u8, len: usize) -> Bytes {
        Bytes::from(vec![byte; len])
    }

    #[test]
    fn n5_frames_beyond_the_budget_are_refused() {
        let mut queue = queue(0, 100);
        assert!(queue.push(FrameKind::Message, &body(1, 50)));
        assert!(!queue.push(FrameKind::Message, &body(2, 50)));
        assert_eq!(queue.queued_bytes(), HEADER + 50);
        let sent = queue.ready(Instant::now()).len();
        queue.mark_sent(sent);
        assert!(queue.push(FrameKind::Message, &body(2, 50)));
    }

    #[test]
    fn a_delay_postpones_frames_and_keeps_their_order() {
        let mut queue = queue(1000, 1 << 20);
        let before = Instant::now();
        assert!(queue.push(FrameKind::Message, &body(1, 1)));
        assert!(queue.push(FrameKind::Message, &body(2, 1)));
        queue.discard(|group| group == GroupId(1));
        assert!(queue.ready(before).is_empty());
        let due = queue.next_due().unwrap();
        assert!(due >= before + Duration::from_secs(1));
        assert_eq!(queue.ready(due + Duration::from_secs(1)).len(), 2 * (HEADER + 1));
        assert_eq!(queue.next_due(), None);
    }

    proptest! {
        #[test]
        fn only_complete_frames_are_discarded(
            steps in prop::collection::vec((0_u8..3, 1_usize..90_000), 1..60),
        ) {
            let mut queue = queue(0, 1 << 20);
            let mut frames = FrameReader::new(1 << 20);
            for (step, size) in steps {
                match step {
                    0 => drop(queue.push(FrameKind::Message, &body(7, size))),
                    1 => queue.discard(|_| size % 4 > 0),
                    _ => {
                        let ready = queue.ready(Instant::now());
                        let count = size.min(ready.len());
                        frames.read_buffer().extend_from_slice(&ready[..count]);
                        queue.mark_sent(count);
                    }
                }
            }
            frames.read_buffer().extend_from_slice(queue.ready(Instant::now()));
            while frames.next_frame().unwrap().is_some() {}
            prop_assert!(frames.read_buffer().is_empty());
        }
    }
}
