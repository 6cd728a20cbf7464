//! Input that arrives while a connection waits for its client to read replies.
//!
//! Many clients send a whole pipeline before they read. If the server stopped reading too, both sides would wait
//! forever (fault C4). The parser later gets this input in small parts, so that it does not delay other clients.

use std::future::Future as _;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use raft_net_tcp::internals::AcceptedSocket;
use tokio::io::AsyncReadExt as _;

use super::connection::ConnectionClosed;
use super::parser::{READ_BYTES, RespParser};

/// The input of one connection that the parser has not got yet.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    bytes: BytesMut,
    /// Whether the client has closed its sending side.
    has_ended: bool,
}

impl ReadAhead {
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Reads more input from the socket. Never becomes ready if the buffer is full or the input has ended, so the
    /// caller then waits only for its write.
    pub(super) fn poll_read_from(
        &mut self,
        socket: &mut AcceptedSocket,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionClosed>> {
        if self.has_ended || self.len() >= BYTES_MAX {
            return Poll::Pending;
        }
        self.bytes.reserve(READ_BYTES);
        let count = ready!(pin!(socket.read_buf(&mut self.bytes)).poll(context)).map_err(|_| ConnectionClosed)?;
        self.has_ended = count == 0;
        Poll::Ready(Ok(()))
    }

    /// Moves the next part to the parser. Returns `false` if there is none.
    pub(super) fn pop_into(&mut self, parser: &mut RespParser) -> bool {
        if self.bytes.is_empty() {
            return false;
        }
        parser.read_buffer().extend_from_slice(&self.bytes.split_to(self.len().min(READ_BYTES)));
        AcceptedSocket::shrink(&mut self.bytes);
        true
    }
}

/// About two million `GET` commands. A client that sends more must read replies meanwhile.
const BYTES_MAX: usize = 64 << 20;
