//! Collects the writes of `h2`, the HTTP/2 library, so that the responses of one poll share a system call.
//!
//! `h2` writes the head and the body of each response of 1 KiB or more separately, and then flushes. `BufWriter` would
//! send at each flush. This socket ignores flushes instead, and `http2.rs` sends the collected bytes once `h2` has
//! nothing more to write. The input passes through `authority.rs`.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::etcd::authority::AuthorityRepair;
use crate::etcd::connection::{Reservation, SharedSocket};

/// A socket that ignores flushes. `h2` owns a clone, and the task of the connection calls [`Self::poll_send`] after
/// each poll of `h2`.
#[derive(Clone)]
pub(super) struct BufferedSocket(Rc<RefCell<SocketState>>);

/// The socket, the filter for its input, and the collected bytes that it has not accepted yet.
struct SocketState {
    socket: SharedSocket,
    repair: AuthorityRepair,
    unsent: Vec<u8>,
    /// Invariant: counts the capacity of `unsent`.
    memory: Reservation,
}

impl BufferedSocket {
    pub(super) fn new(socket: SharedSocket, memory: Reservation) -> Self {
        Self(Rc::new(RefCell::new(SocketState { socket, repair: AuthorityRepair::new(), unsent: Vec::new(), memory })))
    }

    /// Sends the collected bytes, and frees their buffer.
    pub(super) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.0.borrow_mut();
        ready!(buffer.poll_drain(context))?;
        buffer.unsent = Vec::new();
        buffer.memory.release();
        Pin::new(&mut buffer.socket).poll_flush(context)
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, input: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let SocketState { socket, repair, .. } = &mut *self.0.borrow_mut();
        repair.poll_read(input, |input| Pin::new(&mut *socket).poll_read(context, input))
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut buffer = self.0.borrow_mut();
        buffer.grow_for(bytes);
        // If the buffer could not grow, the collected bytes must leave first, to make room and to keep the order.
        if !buffer.has_room_for(bytes) {
            ready!(buffer.poll_drain(context))?;
        }
        if buffer.has_room_for(bytes) {
            buffer.unsent.extend_from_slice(bytes);
            Poll::Ready(Ok(bytes.len()))
        } else {
            // Even the empty buffer is too small, so the bytes bypass it.
            Pin::new(&mut buffer.socket).poll_write(context, bytes)
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.0.borrow_mut().socket).poll_shutdown(context)
    }
}

impl SocketState {
    fn has_room_for(&self, bytes: &[u8]) -> bool {
        self.unsent.len() + bytes.len() <= self.unsent.capacity()
    }

    /// Makes room for these bytes if the limit and the budget allow it. A refusal costs only system calls.
    fn grow_for(&mut self, bytes: &[u8]) {
        let capacity = (self.unsent.len() + bytes.len()).next_power_of_two();
        if self.has_room_for(bytes) || capacity > CAPACITY_MAX {
            return;
        }
        // An idle connection has no further response to collect. A reservation for the answer to a ping would reset its
        // idle time.
        if self.memory.connection.is_idle() {
            return;
        }

        let growth = capacity - self.unsent.capacity();
        match self.memory.grow(growth) {
            Ok(()) => self.unsent.reserve_exact(capacity - self.unsent.len()),
            // A reservation also counts the bytes that were refused.
            Err(_) => self.memory.shrink(growth),
        }
    }

    /// Writes all collected bytes to the socket, and keeps the capacity of the buffer.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let count = ready!(Pin::new(&mut self.socket).poll_write(context, &self.unsent))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.drain(..count);
        }
        Poll::Ready(Ok(()))
    }
}

/// The largest buffer. About 30 responses of 2 kB share a send, which `benches/sends` counts. A client that stops
/// reading holds this much of the budget.
const CAPACITY_MAX: usize = 64 << 10;
