//! The send queue of one connection. Frames are encoded once, directly into the bytes that the socket receives.
//!
//! ```text
//!   0          sent         released                bytes.len()
//!   | sent     | ready      | waits for its delay   |
//! ```
//!
//! Invariant: `bytes` begins at a frame boundary, so that complete frames can be dropped.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use raft_core::Message;
use serde::Serialize;
use tokio::io::{AsyncWrite, WriteHalf};

use crate::buffer_budget::IDLE_CAPACITY_MAX;
use crate::frame::{self, FrameKind};
use crate::tls::Socket;

#[derive(Debug)]
pub(crate) struct SocketWriter {
    socket: WriteHalf<Socket>,
    queue: SendQueue,
    stalled_since: Option<Instant>,
}

#[derive(Debug)]
pub(crate) enum FlushResult {
    Empty,
    Pending(Option<Instant>),
    Failed(io::Error),
}

#[derive(Debug)]
pub(crate) struct SendQueue {
    bytes: Vec<u8>,
    sent: usize,
    released: usize,
    /// Times at which everything up to a position is released. Empty without a delay.
    delayed: VecDeque<(Instant, usize)>,
    delay: Duration,
    frame_bytes_max: usize,
    budget_bytes: usize,
}

impl SocketWriter {
    pub(crate) const fn new(socket: WriteHalf<Socket>, queue: SendQueue) -> Self {
        Self { socket, queue, stalled_since: None }
    }

    pub(crate) const fn queue_mut(&mut self) -> &mut SendQueue {
        &mut self.queue
    }

    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        self.stalled_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Tells the other side that nothing follows. Returns `false` if the socket does not accept this now.
    pub(crate) fn shut_down(&mut self, context: &mut Context<'_>) -> bool {
        Pin::new(&mut self.socket).poll_shutdown(context).is_ready()
    }

    pub(crate) fn poll_flush(&mut self, context: &mut Context<'_>, now: Instant) -> FlushResult {
        loop {
            let ready = self.queue.ready(now);
            if ready.is_empty() {
                // TLS may still have the end of the last frame.
                return match Pin::new(&mut self.socket).poll_flush(context) {
                    Poll::Ready(Ok(())) => {
                        self.stalled_since = None;
                        self.queue.next_due().map_or(FlushResult::Empty, |due| FlushResult::Pending(Some(due)))
                    }
                    Poll::Ready(Err(error)) => FlushResult::Failed(error),
                    Poll::Pending => {
                        self.stalled_since.get_or_insert(now);
                        FlushResult::Pending(self.queue.next_due())
                    }
                };
            }
            match Pin::new(&mut self.socket).poll_write(context, ready) {
                Poll::Ready(Ok(0)) => return FlushResult::Failed(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(count)) => {
                    self.queue.mark_sent(count);
                    self.stalled_since = None;
                }
                Poll::Ready(Err(error)) => return FlushResult::Failed(error),
                Poll::Pending => {
                    self.stalled_since.get_or_insert(now);
                    return FlushResult::Pending(self.queue.next_due());
                }
            }
        }
    }
}

impl SendQueue {
    pub(crate) const fn new(delay: Duration, frame_bytes_max: usize, budget_bytes: usize) -> Self {
        Self { bytes: Vec::new(), sent: 0, released: 0, delayed: VecDeque::new(), delay, frame_bytes_max, budget_bytes }
    }

    /// Returns `false` if the frame is too large or exceeds the budget.
    pub(crate) fn push<T: Serialize + ?Sized>(&mut self, kind: FrameKind, value: &T) -> bool {
        self.push_frame(|cap, bytes| frame::encode_into(kind, value, cap, bytes))
    }

    pub(crate) fn push_message(&mut self, message: &Message) -> bool {
        self.push_frame(|cap, bytes| frame::encode_message_into(message, cap, bytes))
    }

    fn push_frame(&mut self, encode: impl FnOnce(usize, &mut Vec<u8>) -> bool) -> bool {
        let before = self.bytes.len();
        if self.queued_bytes() >= self.budget_bytes || !encode(self.frame_bytes_max, &mut self.bytes) {
            return false;
        }
        if self.queued_bytes() > self.budget_bytes {
            self.bytes.truncate(before);
            return false;
        }
        if self.delay.is_zero() {
            self.released = self.bytes.len();
        } else {
            self.delayed.push_back((after(Instant::now(), self.delay), self.bytes.len()));
        }
        true
    }

    pub(crate) const fn queued_bytes(&self) -> usize {
        self.bytes.len().saturating_sub(self.sent)
    }

    /// Drops all frames except one that is partly sent.
    pub(crate) fn discard(&mut self) {
        let keep = if self.sent == 0 { 0 } else { self.frame_boundary(|end| end < self.sent) };
        self.bytes.truncate(keep);
        // A partly sent frame was released as a whole, so `keep` is at most `released`.
        self.released = keep;
        self.delayed.clear();
        self.remove_sent();
    }

    fn ready(&mut self, now: Instant) -> &[u8] {
        while let Some((_, end)) = self.delayed.pop_front_if(|(due, _)| *due <= now) {
            self.released = end;
        }
        self.bytes.get(self.sent..self.released).unwrap_or_default()
    }

    fn next_due(&self) -> Option<Instant> {
        self.delayed.front().map(|(due, _)| *due)
    }

    fn mark_sent(&mut self, count: usize) {
        self.sent = self.sent.saturating_add(count).min(self.released);
        self.remove_sent();
    }

    fn remove_sent(&mut self) {
        if self.sent == self.bytes.len() {
            self.bytes.clear();
            let is_peer = self.frame_bytes_max > frame::CLIENT_FRAME_BYTES_MAX;
            self.bytes.shrink_to(if is_peer { PEER_IDLE_CAPACITY_MAX } else { IDLE_CAPACITY_MAX });
            (self.sent, self.released) = (0, 0);
        } else if self.sent > REMOVED_BYTES_MIN && self.sent > self.bytes.len() / 2 {
            let mut done = 0;
            self.frame_boundary(|end| {
                if end <= self.sent {
                    done = end;
                }
                end <= self.sent
            });
            self.bytes.drain(..done);
            self.sent = self.sent.saturating_sub(done);
            self.released = self.released.saturating_sub(done);
            for (_, end) in &mut self.delayed {
                *end = end.saturating_sub(done);
            }
        }
    }

    /// Returns the first end of a frame for which `continues` is false, or else the end of the queue.
    fn frame_boundary(&self, mut continues: impl FnMut(usize) -> bool) -> usize {
        let mut end = 0_usize;
        while let Some(bytes) = self.bytes.get(end..).and_then(frame::front_bytes) {
            end = end.saturating_add(bytes);
            if !continues(end) {
                return end.min(self.bytes.len());
            }
        }
        self.bytes.len()
    }
}

fn after(now: Instant, duration: Duration) -> Instant {
    now.checked_add(duration).unwrap_or(now)
}

const PEER_IDLE_CAPACITY_MAX: usize = 1 << 20;

/// Sent bytes are removed once they exceed this size and half of the queue.
const REMOVED_BYTES_MIN: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::frame::FrameReader;

    const HEADER: usize = 8 + 5 + 8;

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
                    1 => queue.discard(),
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
