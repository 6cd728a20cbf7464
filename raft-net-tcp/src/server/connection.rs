//! One open connection: its send queue and its timeouts.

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

/// The sending half of a connection.
#[derive(Debug)]
pub(super) struct OpenConnection {
    socket: WriteHalf<Socket>,
    queue: SendQueue,
    /// Since this time, the socket has refused waiting bytes.
    stalled_since: Option<Instant>,
    last_received: Instant,
    /// Once this is set, no more frames are queued.
    closing: Option<CloseReason>,
}

#[derive(Debug)]
pub(super) enum AfterFlush {
    /// Everything is sent.
    Done,
    /// Flush again when the socket becomes writable, or at this time, when a delayed frame is due.
    Continue(Option<Instant>),
    Remove(CloseReason),
}

impl OpenConnection {
    pub(super) const fn new(socket: WriteHalf<Socket>, queue: SendQueue, now: Instant) -> Self {
        Self { socket, queue, stalled_since: None, last_received: now, closing: None }
    }

    pub(super) const fn mark_received(&mut self, now: Instant) {
        self.last_received = now;
    }

    /// The other side receives bytes, although the socket may need long to accept more.
    pub(super) fn mark_arriving(&mut self, now: Instant) {
        self.stalled_since = self.stalled_since.and(Some(now));
    }

    /// Returns `false` if the queue is full or the connection is closing.
    pub(super) fn push<T: Serialize + ?Sized>(&mut self, kind: FrameKind, value: &T) -> bool {
        self.closing.is_none() && self.queue.push(kind, value)
    }

    pub(super) fn push_message(&mut self, group: GroupId, message: &Message) -> bool {
        self.closing.is_none() && self.queue.push_message(group, message)
    }

    /// Drops the unsent frames of these groups, except one that is partly sent.
    pub(super) fn discard_unsent(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        self.queue.discard(is_discarded);
    }

    /// Sends the reason if the queue has space for it; [`flush`](Self::flush) then returns [`AfterFlush::Remove`].
    pub(super) fn close(&mut self, reason: &CloseReason) {
        self.push(FrameKind::Goodbye, reason);
        self.closing.get_or_insert_with(|| reason.clone());
    }

    pub(super) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> AfterFlush {
        match self.poll_send(context, now) {
            Poll::Ready(Ok(())) => self.stalled_since = None,
            Poll::Ready(Err(error)) => return AfterFlush::Remove(CloseReason::Closed { what: error.to_string() }),
            Poll::Pending => self.stalled_since = self.stalled_since.or(Some(now)),
        }
        if self.stalled_since.is_some() || self.queue.next_due().is_some() {
            return AfterFlush::Continue(self.queue.next_due());
        }
        let Some(reason) = self.closing.take() else { return AfterFlush::Done };
        // The connection ends in any case.
        let _ = Pin::new(&mut self.socket).poll_shutdown(context);
        AfterFlush::Remove(reason)
    }

    /// Sends all frames that are due.
    fn poll_send(&mut self, context: &mut Context<'_>, now: Instant) -> Poll<io::Result<()>> {
        while let bytes @ [_, ..] = self.queue.ready(now) {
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
