//! A connection to one server.

use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use raft_core::{NodeId, Refusal};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::codec::{self, CodecError};
use crate::tls::{Socket, Tls};
use crate::wire::frame::{self, CLIENT_FRAME_BYTES_MAX, FrameError, FrameKind, FrameReader};
use crate::wire::handshake::{self, HandshakeError, Hello, PROTOCOL_VERSION, Role, ServerConnection};
use crate::wire::protocol::{ClientRequest, CloseReason, RequestBody, Response, ResponseBody};

/// A connection to one server, with any number of requests in flight.
///
/// Responses arrive in any order. `flush` and `receive` are cancel safe.
#[derive(Debug)]
pub struct ClientConnection {
    socket: Socket,
    frames: FrameReader,
    requests: RequestBuffer,
    sent: usize,
}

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
    /// The client's id.
    pub client: u64,
    /// [`Role::Client`] or [`Role::Admin`].
    pub role: Role,
    /// The certificate.
    pub tls: Option<Tls>,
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
        let hello = Hello {
            version: PROTOCOL_VERSION,
            cluster: identity.cluster,
            sender: identity.client,
            receiver: server.map(|id| u64::from(id.0)),
            role: identity.role,
        };
        let connected = timeout(deadline, handshake::connect(address, server, identity.tls.as_ref(), hello)).await;
        let ServerConnection { socket, mut frames, .. } = connected.unwrap_or(Err(HandshakeError::Deadline))?;
        frames.set_cap(CLIENT_FRAME_BYTES_MAX);
        Ok(Self { socket, frames, requests: RequestBuffer::default(), sent: 0 })
    }

    /// Adds a request to the next flush. Returns its number, or `None` if it is too large.
    pub fn enqueue(&mut self, body: RequestBody<'_>) -> Option<u64> {
        self.requests.add(body)
    }

    /// Do not combine this with [`enqueue`](Self::enqueue): both would use the same numbers.
    pub(crate) fn enqueue_all(&mut self, requests: &mut RequestBuffer) {
        if self.requests.unsent.is_empty() {
            std::mem::swap(&mut self.requests.unsent, &mut requests.unsent);
        } else {
            self.requests.unsent.append(&mut requests.unsent);
        }
    }

    /// Sends the enqueued requests.
    ///
    /// # Errors
    /// Some of the requests may have been sent.
    pub async fn flush(&mut self) -> Result<(), ConnectionError> {
        while let Some(left) = self.requests.unsent.get(self.sent..).filter(|left| !left.is_empty()) {
            let count = self.socket.write(left).await?;
            self.sent = self.sent.saturating_add(count);
        }
        self.socket.flush().await?;
        self.requests.unsent.clear();
        self.sent = 0;
        Ok(())
    }

    /// Waits for the next response.
    pub async fn receive(&mut self) -> Result<Response, ConnectionError> {
        loop {
            if let Some(response) = self.received()? {
                return Ok(response);
            }
            if self.socket.read_buf(self.frames.read_buffer()).await? == 0 {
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
                FrameKind::Hello | FrameKind::Refusal | FrameKind::Message | FrameKind::Request | FrameKind::Ping => {}
            }
        }
        Ok(None)
    }

    /// Whether the connection seems to be open.
    pub async fn is_open(&mut self) -> bool {
        // Tokio polls its sockets only between tasks.
        yield_now().await;
        loop {
            let mut read = pin!(self.socket.read_buf(self.frames.read_buffer()));
            match poll_fn(|context| Poll::Ready(read.as_mut().poll(context))).await {
                Poll::Ready(Ok(0) | Err(_)) => return false,
                Poll::Ready(Ok(_)) => {}
                Poll::Pending => return true,
            }
        }
    }
}

impl RequestBuffer {
    pub(crate) fn add(&mut self, body: RequestBody<'_>) -> Option<u64> {
        let number = self.last_number.wrapping_add(1);
        let request = ClientRequest { number, body };
        if !frame::encode_into(FrameKind::Request, &request, CLIENT_FRAME_BYTES_MAX, &mut self.unsent) {
            return None;
        }
        self.last_number = number;
        Some(number)
    }
}

pub(crate) fn too_large_response() -> ResponseBody {
    let limit = u64::try_from(CLIENT_FRAME_BYTES_MAX).unwrap_or(u64::MAX);
    ResponseBody::Refused(Refusal::TooLarge { limit })
}
