//! A connection on a *further port*: one that an application opens with `Tcp::listen` for another protocol, such as
//! that of Redis.
//!
//! The application reads and writes it like any socket, with or without TLS. It also gets the identity of the client,
//! and a share of the memory budget of all clients (`buffer_budget.rs`).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

use super::anonymous::client_ip;
use super::listener::{LINGER, discard};
use super::thread_choice::ThreadPlace;
use crate::buffer_budget::{self, BufferShare};
use crate::tls::Socket;

/// A connection from [`Tcp::listen`](crate::Tcp::listen), after the TLS handshake if there is one.
#[derive(Debug)]
pub struct AcceptedSocket {
    pub(super) socket: Socket,
    pub(super) address: SocketAddr,
    pub(super) name: Option<String>,
    pub(super) needs_password: bool,
    pub(super) buffers: BufferShare,
    pub(super) _thread: ThreadPlace,
}

impl AcceptedSocket {
    /// An empty buffer may keep this capacity without [counting](Self::count_buffers) it.
    pub const IDLE_CAPACITY_MAX: usize = buffer_budget::IDLE_CAPACITY_MAX;

    /// Returns the address of the client, or its /64 network in IPv6. Use it to share a resource between IP addresses.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        client_ip(self.address.ip())
    }

    /// Returns the exact address and the port of the client.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The common name in the verified certificate of the client.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Whether your protocol must authenticate the client: other machines can reach the port, it asks for no
    /// certificate, and the server is not [insecure](crate::TcpOptions::insecure).
    #[must_use]
    pub const fn needs_password(&self) -> bool {
        self.needs_password
    }

    /// Records the size of this connection's buffers in [the budget](crate::port::ConnectionLimits::client_buffers_bytes_max)
    /// of all clients. Returns `false` if they have grown too large: close the connection then.
    #[must_use]
    pub fn count_buffers(&mut self, bytes: usize) -> bool {
        self.buffers.resize(bytes)
    }

    /// Moves unread input out of a much larger allocation, so that its length is a fair measure of its memory.
    pub fn shrink(input: &mut BytesMut) {
        buffer_budget::shrink(input);
    }

    /// Ends the output, and waits a short time for the other side to receive it.
    pub async fn close(&mut self) {
        drop(timeout(LINGER, self.socket.shutdown()).await);
        // Unread input would reset the connection, and the client could lose the last output.
        discard(&mut self.socket).await;
    }
}

impl AsyncRead for AcceptedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for AcceptedSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
