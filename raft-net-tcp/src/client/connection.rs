//! A client's connection to one server: writes requests as frames, and reads the frames of the responses.
//!
//! Each request gets a number, which its response repeats. This file has no retries, and no time limits for requests:
//! `cached_connection.rs` adds the limits, and `pool.rs` shares a connection between clients. For them, it notes the
//! signs that a slow request still makes progress.

use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_core::error::Refusal;
use raft_core::{GroupId, NodeId};
use raft_typed::codec::{self, CodecError};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::streams::Streams;
use crate::tls::{Socket, Tls};
use crate::wire::frame::{self, CLIENT_FRAME_BYTES_MAX, FrameError, FrameKind, FrameReader};
use crate::wire::handshake::{self, HandshakeError, Hello, PROTOCOL_VERSION, Role, ServerConnection};
use crate::wire::protocol::{ClientRequest, CloseReason, RequestBody, RequestProgress, Response, ResponseBody};

/// A connection to one server, with any number of requests in flight.
///
/// Responses arrive in any order. `flush` and `receive` are cancel safe.
#[derive(Debug)]
pub struct ClientConnection {
    socket: Socket,
    frames: FrameReader,
    requests: RequestBuffer,
    /// The number of bytes at the start of `requests.unsent` that the socket has already accepted.
    sent: usize,
    pub(super) info: Arc<ConnectionInfo>,
}

/// The part of a connection that all its users see.
#[derive(Debug)]
pub(super) struct ConnectionInfo {
    /// The id that the server has given in the handshake.
    pub(super) server: NodeId,
    /// Measured once, during the handshake.
    pub(super) round_trip: Duration,
    /// Whether the connection leads through another server.
    pub(super) is_tunnel: bool,
    pub(super) activity: Mutex<Activity>,
}

/// Signs of progress other than complete responses. They keep a client from timing out while a large or slow request is
/// under way (fault N12).
#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    /// When a ping of the server or a part of a response last arrived.
    pub(super) last_sign: Instant,
    /// When a part of a request last reached the server, according to its ping, or a part of a response arrived here.
    pub(super) last_transfer: Instant,
}

/// Numbers requests, and collects their frames for one write.
#[derive(Debug, Default)]
pub(crate) struct RequestBuffer {
    last_number: u64,
    unsent: Vec<u8>,
}

/// How a client identifies itself to servers.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The id of the cluster.
    pub cluster: [u8; 16],
    /// The group of its requests.
    pub group: GroupId,
    /// The client's id.
    pub client: u64,
    /// [`Role::Client`] or [`Role::Admin`].
    pub role: Role,
    /// The certificate.
    pub tls: Option<Tls>,
    /// The service's connections, if it uses those instead of TCP.
    pub streams: Option<Streams>,
}

/// Why a connection has failed. Requests without a response may have taken effect.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The server closed the connection.
    #[error("{0}")]
    Closed(CloseReason),
    /// The server sent an invalid frame.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// A frame cannot be decoded.
    #[error("{0}")]
    Codec(#[from] CodecError),
    /// The network failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl ClientConnection {
    /// Connects to the server at `address`, and checks its id if `server` is given.
    pub async fn connect(
        address: &str,
        server: Option<NodeId>,
        identity: &Identity,
        deadline: Duration,
    ) -> Result<Self, HandshakeError> {
        let connecting = identity.connect(address, server, identity.hello(server));
        Ok(Self::new(timeout(deadline, connecting).await.unwrap_or(Err(HandshakeError::Deadline))?, false))
    }

    /// Connects to `server` through a tunnel of the server at `address`, whose id is `gateway` if that is known. Calls
    /// `on_tunnel` as soon as the tunnel is open.
    ///
    /// There are two handshakes: the first asks the gateway for the tunnel, and the second runs inside it with
    /// `server`.
    pub async fn connect_through(
        address: &str,
        gateway: Option<NodeId>,
        server: NodeId,
        identity: &Identity,
        on_tunnel: impl Fn(),
    ) -> Result<Self, HandshakeError> {
        let hello = identity.hello(Some(server));
        Ok(Self::new(identity.connect_through(address, gateway, server, hello, on_tunnel).await?, true))
    }

    fn new(connection: ServerConnection, is_tunnel: bool) -> Self {
        let ServerConnection { socket, mut frames, server, round_trip, .. } = connection;
        // The handshake has allowed only small frames.
        frames.set_length_max(CLIENT_FRAME_BYTES_MAX);
        let now = Instant::now();
        let activity = Mutex::new(Activity { last_sign: now, last_transfer: now });
        let info = Arc::new(ConnectionInfo { server, round_trip, is_tunnel, activity });
        Self { socket, frames, requests: RequestBuffer::default(), sent: 0, info }
    }

    /// Adds a request to the next flush. Returns its number, or `None` if it is too large.
    pub fn enqueue(&mut self, body: RequestBody<'_>) -> Option<u64> {
        self.requests.add(body)
    }

    /// Moves all frames of `requests` to the next flush.
    ///
    /// Do not combine this with [`enqueue`](Self::enqueue): both would use the same numbers.
    pub(crate) fn enqueue_all(&mut self, requests: &mut RequestBuffer) {
        if self.requests.unsent.is_empty() {
            // Swapping the buffers saves a copy.
            std::mem::swap(&mut self.requests.unsent, &mut requests.unsent);
        } else {
            // Under steady traffic, a flush may never reach the end and clear the buffer. So the sent bytes are removed
            // here, but only once they are the larger part, because that moves the rest.
            if self.sent > self.requests.unsent.len() / 2 {
                self.requests.unsent.drain(..self.sent);
                self.sent = 0;
            }
            self.requests.unsent.append(&mut requests.unsent);
        }
    }

    /// Sends the enqueued requests without waiting for a response.
    ///
    /// # Errors
    /// Some of the requests may have been sent.
    #[cfg(feature = "internals")]
    pub async fn flush(&mut self) -> Result<(), ConnectionError> {
        Ok(poll_fn(|context| self.poll_flush(context)).await?)
    }

    /// Writes the enqueued bytes, as far as the socket accepts them. Clears the buffer once all of them are flushed.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(left) = self.requests.unsent.get(self.sent..).filter(|left| !left.is_empty()) {
            let count = ready!(Pin::new(&mut self.socket).poll_write(context, left))?;
            self.sent = self.sent.saturating_add(count);
        }
        ready!(Pin::new(&mut self.socket).poll_flush(context))?;
        self.requests.unsent.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Waits for the next response, and sends the enqueued requests meanwhile.
    pub async fn receive(&mut self) -> Result<Response, ConnectionError> {
        let mut has_read = false;
        loop {
            if let Some(response) = self.received()? {
                return Ok(response);
            }
            // Bytes have arrived, but their frame is incomplete: a large response is being transferred.
            if has_read && self.frames.unread_bytes() > 0 {
                self.info.record(RequestProgress::Receiving);
            }

            let reading = poll_fn(|context| {
                // A write that blocks must not keep us from reading: the responses to earlier requests and the pings of
                // the server arrive meanwhile.
                if !self.requests.unsent.is_empty() {
                    let _ = self.poll_flush(context)?;
                }
                pin!(self.socket.read_buf(self.frames.read_buffer())).poll(context)
            });
            has_read = reading.await? > 0;
            if !has_read {
                return Err(ConnectionError::Io(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Returns the next response if it has already been read.
    pub fn received(&mut self) -> Result<Option<Response>, ConnectionError> {
        while let Some(frame) = self.frames.next_frame()? {
            match frame.kind {
                FrameKind::Response => return Ok(Some(codec::decode(frame.body)?)),
                FrameKind::Goodbye => return Err(ConnectionError::Closed(codec::decode(frame.body)?)),
                FrameKind::Ping => self.info.record(codec::decode(frame.body)?),
                // A server sends none of these to a client after the handshake.
                FrameKind::Hello | FrameKind::Refusal | FrameKind::Message | FrameKind::Request => {}
            }
        }
        Ok(None)
    }

    /// Returns whether the connection seems to be open, without waiting for the server.
    pub async fn is_open(&mut self) -> bool {
        // Tokio polls its sockets only between tasks. Without this, it may not have noticed that the server has closed
        // the connection.
        yield_now().await;
        loop {
            let mut read = pin!(self.socket.read_buf(self.frames.read_buffer()));
            match poll_fn(|context| Poll::Ready(read.as_mut().poll(context))).await {
                Poll::Ready(Ok(0) | Err(_)) => return false,
                // The end of the stream may follow these bytes. They stay in the buffer for `receive`.
                Poll::Ready(Ok(_)) => {}
                Poll::Pending => return true,
            }
        }
    }
}

impl ConnectionInfo {
    /// Notes a sign of progress at the current time.
    fn record(&self, progress: RequestProgress) {
        let mut activity = self.activity.lock();
        let now = Instant::now();
        activity.last_sign = now;
        if progress == RequestProgress::Receiving {
            activity.last_transfer = now;
        }
    }
}

impl Identity {
    async fn connect(
        &self,
        address: &str,
        server: Option<NodeId>,
        hello: Hello,
    ) -> Result<ServerConnection, HandshakeError> {
        handshake::connect(address, server, self.tls.as_ref(), self.streams.as_ref(), hello).await
    }

    /// Opens a tunnel, and sends `hello` to `server` inside it.
    async fn connect_through(
        &self,
        address: &str,
        gateway: Option<NodeId>,
        server: NodeId,
        mut hello: Hello,
        on_tunnel: impl Fn(),
    ) -> Result<ServerConnection, HandshakeError> {
        let outer = Hello { role: Role::Tunnel(server), ..self.hello(gateway) };
        loop {
            let tunnel = self.connect(address, gateway, outer).await?;
            on_tunnel();
            hello.process = tunnel.server.0;
            match handshake::establish(tunnel.socket, address, Some(server), self.tls.as_ref(), hello).await {
                // The refusal has closed the tunnel, so the second dial needs another one.
                Err(error) if let Some(version) = hello.fallback_version(&error) => hello.version = version,
                result => return result,
            }
        }
    }

    /// Returns the first frame of a handshake with `server`, or with any server.
    fn hello(&self, server: Option<NodeId>) -> Hello {
        let receiver = server.map(|id| id.0);
        let Self { cluster, group, client, role, .. } = *self;
        // Only servers have a process number, so a client sends 0.
        Hello { version: PROTOCOL_VERSION, cluster, sender: client, receiver, role, group, process: 0 }
    }
}

impl RequestBuffer {
    /// Appends the frame of a request, and returns its number. Returns `None`, and adds nothing, if it is too large.
    pub(crate) fn add(&mut self, body: RequestBody<'_>) -> Option<u64> {
        let number = self.last_number.wrapping_add(1);
        let request = ClientRequest { number, body };
        let fits = frame::encode_into(FrameKind::Request, &request, CLIENT_FRAME_BYTES_MAX, &mut self.unsent);
        if !fits {
            return None;
        }
        self.last_number = number;
        Some(number)
    }
}

/// Returns the refusal of a request that does not fit into a frame. The client creates it itself, because a server
/// would close the connection, and the outcome would seem unknown.
pub(crate) fn too_large_response() -> ResponseBody {
    let limit = u64::try_from(CLIENT_FRAME_BYTES_MAX).unwrap_or(u64::MAX);
    ResponseBody::Refused(Refusal::TooLarge { limit })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::handshake::tests::{PATIENCE, greet, listen};

    #[tokio::test]
    async fn a_newer_client_opens_a_second_tunnel_for_the_version_of_the_server() {
        let (listener, address) = listen().await;
        let accept = async || {
            let socket = &mut listener.accept().await.unwrap().0;
            assert_eq!(greet(socket, 1).await.unwrap().role, Role::Tunnel(NodeId(2)));
            greet(socket, 2).await.map(|hello| hello.version)
        };
        let servers = async { [accept().await, accept().await] };
        let identity =
            Identity { cluster: [7; 16], group: GroupId(0), client: 9, role: Role::Client, tls: None, streams: None };
        let newer = Hello { version: PROTOCOL_VERSION + 1, ..identity.hello(Some(NodeId(2))) };
        let client = async { identity.connect_through(&address, None, NodeId(2), newer, || {}).await.unwrap().server };
        let outcome = timeout(PATIENCE, async { tokio::join!(client, servers) }).await.unwrap();
        assert_eq!(outcome, (NodeId(2), [None, Some(PROTOCOL_VERSION)]));
    }
}
