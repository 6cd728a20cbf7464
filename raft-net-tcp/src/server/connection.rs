//! The sending half of one connection, to a server (`peers.rs`) or to a client (`clients.rs`).
//!
//! The owner pushes frames into the send queue, and then calls `flush`, which never blocks. Two timeouts detect a dead
//! connection: it is *idle* while nothing arrives, and *stalled* while the socket refuses bytes that wait.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use raft_core::{GroupId, Message};
use serde::Serialize;
use tokio::io::{AsyncWrite as _, WriteHalf};

use super::output::SendQueue;
use crate::tls::Socket;
use crate::wire::frame::FrameKind;
use crate::wire::protocol::CloseReason;

/// A socket with its send queue and the state of its timeouts.
#[derive(Debug)]
pub(super) struct OpenConnection {
    socket: WriteHalf<Socket>,
    queue: SendQueue,
    /// Since this time, the socket has refused waiting bytes.
    stalled_since: Option<Instant>,
    last_received: Instant,
    /// The reason for closing. Once this is set, no more frames are queued.
    closing: Option<CloseReason>,
}

/// The next step for the owner of a connection after a flush.
#[derive(Debug)]
pub(super) enum AfterFlush {
    /// Everything is sent.
    Done,
    /// Flush again when the socket becomes writable, or at this time, when a delayed frame is due.
    Continue(Option<Instant>),
    /// Drop the connection: it has failed, or has finished closing.
    Remove(CloseReason),
}

impl OpenConnection {
    pub(super) const fn new(socket: WriteHalf<Socket>, queue: SendQueue, now: Instant) -> Self {
        Self { socket, queue, stalled_since: None, last_received: now, closing: None }
    }

    /// Restarts the idle timeout.
    pub(super) const fn mark_received(&mut self, now: Instant) {
        self.last_received = now;
    }

    /// Restarts the stall timeout, because the other side reports that it receives bytes. On a slow link, a full socket
    /// may need long to accept more.
    pub(super) fn mark_arriving(&mut self, now: Instant) {
        if self.stalled_since.is_some() {
            self.stalled_since = Some(now);
        }
    }

    /// Queues a frame. Returns `false` if it does not fit or the connection is closing.
    pub(super) fn push<T: Serialize + ?Sized>(&mut self, kind: FrameKind, value: &T) -> bool {
        self.closing.is_none() && self.queue.push(kind, value)
    }

    /// Like `push`, for a Raft message.
    pub(super) fn push_message(&mut self, group: GroupId, message: &Message) -> bool {
        self.closing.is_none() && self.queue.push_message(group, message)
    }

    /// Drops the unsent frames of these groups, except one that is partly sent.
    pub(super) fn discard_unsent(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        self.queue.discard(is_discarded);
    }

    /// Begins to close: queues the reason if there is space for it, and no frame after it. Once the queue is sent,
    /// [`flush`](Self::flush) returns [`AfterFlush::Remove`].
    pub(super) fn close(&mut self, reason: &CloseReason) {
        self.push(FrameKind::Goodbye, reason);
        self.closing.get_or_insert_with(|| reason.clone());
    }

    /// Writes as much as the socket accepts. A full socket wakes `context` when it accepts more.
    pub(super) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> AfterFlush {
        match self.poll_send(context, now) {
            Poll::Ready(Ok(())) => self.stalled_since = None,
            Poll::Ready(Err(error)) => return AfterFlush::Remove(CloseReason::Closed { what: error.to_string() }),
            // A stall counts from its beginning. `poll_send` ends it with each write that succeeds.
            Poll::Pending => self.stalled_since = self.stalled_since.or(Some(now)),
        }
        if self.stalled_since.is_some() || self.queue.next_due().is_some() {
            return AfterFlush::Continue(self.queue.next_due());
        }

        // Everything is sent, so a connection that is closing can end now.
        let Some(reason) = self.closing.take() else { return AfterFlush::Done };
        // The connection ends in any case, so the result does not matter.
        let _ = Pin::new(&mut self.socket).poll_shutdown(context);
        AfterFlush::Remove(reason)
    }

    /// Sends all frames that are due.
    fn poll_send(&mut self, context: &mut Context<'_>, now: Instant) -> Poll<io::Result<()>> {
        loop {
            let bytes = self.queue.ready(now);
            if bytes.is_empty() {
                break;
            }
            match ready!(Pin::new(&mut self.socket).poll_write(context, bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.queue.mark_sent(count),
            }
            self.stalled_since = None;
        }
        // TLS may still have the end of the last frame.
        Pin::new(&mut self.socket).poll_flush(context)
    }

    pub(super) const fn queued_bytes(&self) -> usize {
        self.queue.queued_bytes()
    }

    pub(super) const fn ready_bytes(&self) -> usize {
        self.queue.ready_bytes()
    }

    /// Whether the socket has refused bytes in the last flush.
    pub(super) const fn is_stalled(&self) -> bool {
        self.stalled_since.is_some()
    }

    /// Returns the reason to drop the connection, if it has been stalled or idle for too long.
    pub(super) fn timed_out(&self, now: Instant, idle_max: Duration, stall_max: Duration) -> Option<CloseReason> {
        if self.stalled_since.is_some_and(|since| now.saturating_duration_since(since) > stall_max) {
            Some(CloseReason::TooSlow)
        } else if self.idle_for(now) > idle_max {
            Some(CloseReason::Idle)
        } else {
            None
        }
    }

    pub(super) fn idle_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_received)
    }
}
