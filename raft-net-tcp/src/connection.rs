//! One open connection: its send queue and its timeouts.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use raft_core::Message;
use serde::Serialize;
use tokio::io::{AsyncWrite as _, WriteHalf};
use tokio::task::AbortHandle;

use crate::frame::FrameKind;
use crate::output::SendQueue;
use crate::protocol::CloseReason;
use crate::tls::Socket;

/// The number is never reused, the slot (an index into a table of connections) is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    pub(crate) number: u64,
    pub(crate) slot: usize,
}

/// The sending half of a connection. A reading task owns the other half. It is aborted when this value is dropped,
/// except after it has sent the reason for which it [closes](Self::close).
#[derive(Debug)]
pub(crate) struct OpenConnection {
    pub(crate) id: ConnectionId,
    socket: WriteHalf<Socket>,
    queue: SendQueue,
    /// Since this time, the socket has refused waiting bytes.
    stalled_since: Option<Instant>,
    reader: Option<AbortHandle>,
    last_received: Instant,
    /// When the queue last became empty after a new frame.
    last_sent: Instant,
    has_new_frames: bool,
    /// Once this is set, no more frames are queued.
    closing: Option<CloseReason>,
}

#[derive(Debug)]
pub(crate) enum AfterFlush {
    /// Everything is sent.
    Done,
    /// Flush again when the socket becomes writable, or at this time, when a delayed frame is due.
    Continue(Option<Instant>),
    Remove(CloseReason),
}

impl OpenConnection {
    pub(crate) const fn new(id: ConnectionId, socket: WriteHalf<Socket>, queue: SendQueue, now: Instant) -> Self {
        Self {
            id,
            socket,
            queue,
            stalled_since: None,
            reader: None,
            last_received: now,
            last_sent: now,
            has_new_frames: false,
            closing: None,
        }
    }

    pub(crate) fn set_reader(&mut self, reader: AbortHandle) {
        self.reader = Some(reader);
    }

    pub(crate) const fn mark_received(&mut self, now: Instant) {
        self.last_received = now;
    }

    /// Returns `false` if the queue is full or the connection is closing.
    pub(crate) fn push<T: Serialize + ?Sized>(&mut self, kind: FrameKind, value: &T) -> bool {
        self.push_with(|queue| queue.push(kind, value))
    }

    pub(crate) fn push_message(&mut self, message: &Message) -> bool {
        self.push_with(|queue| queue.push_message(message))
    }

    fn push_with(&mut self, push: impl FnOnce(&mut SendQueue) -> bool) -> bool {
        let is_queued = self.closing.is_none() && push(&mut self.queue);
        self.has_new_frames |= is_queued;
        is_queued
    }

    /// Drops the frames that are not sent yet, except one that is partly sent.
    pub(crate) fn discard_unsent(&mut self) {
        self.queue.discard();
    }

    /// Sends the reason if the queue has space for it; [`flush`](Self::flush) then returns [`AfterFlush::Remove`].
    pub(crate) fn close(&mut self, reason: &CloseReason) {
        self.push(FrameKind::Goodbye, reason);
        self.closing.get_or_insert_with(|| reason.clone());
    }

    pub(crate) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> AfterFlush {
        match self.poll_send(context, now) {
            Poll::Ready(Ok(())) => self.stalled_since = None,
            Poll::Ready(Err(error)) => return AfterFlush::Remove(CloseReason::Closed { what: error.to_string() }),
            Poll::Pending => self.stalled_since = self.stalled_since.or(Some(now)),
        }
        if self.stalled_since.is_some() || self.queue.next_due().is_some() {
            return AfterFlush::Continue(self.queue.next_due());
        }
        if core::mem::take(&mut self.has_new_frames) {
            self.last_sent = now;
        }
        let Some(reason) = self.closing.take() else { return AfterFlush::Done };
        if Pin::new(&mut self.socket).poll_shutdown(context).is_ready() {
            // The reading task continues: if input were left unread, the operating system would reset the connection, and
            // the reason might not arrive.
            self.reader = None;
        }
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

    pub(crate) const fn queued_bytes(&self) -> usize {
        self.queue.queued_bytes()
    }

    pub(crate) fn timed_out(&self, now: Instant, idle_max: Duration, stall_max: Duration) -> Option<CloseReason> {
        if self.stalled_since.is_some_and(|since| now.saturating_duration_since(since) > stall_max) {
            Some(CloseReason::TooSlow)
        } else if self.idle_for(now) > idle_max {
            Some(CloseReason::Idle)
        } else {
            None
        }
    }

    pub(crate) const fn is_closing(&self) -> bool {
        self.closing.is_some()
    }

    pub(crate) fn idle_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_received)
    }

    pub(crate) fn needs_ping(&self, now: Instant, interval: Duration) -> bool {
        now.saturating_duration_since(self.last_sent) >= interval
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.abort();
        }
    }
}
