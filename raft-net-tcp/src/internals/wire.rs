//! The wire formats, for the tests, fuzz targets and benchmarks of this repository (feature `internals`).
//!
//! Besides exporting private modules, this file runs the decoders and both sides of the handshake on bytes in memory,
//! so that a fuzz target needs neither a socket nor a runtime.

use std::io::Cursor;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use raft_core::{Message, NodeId};
use raft_typed::codec;
use tokio::io::{join, sink};

pub use crate::client::connection::{ClientConnection, ConnectionError, Identity};
use crate::wire::frame::{FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX, WireFrame};
use crate::wire::handshake::{HandshakeError, HandshakePolicy, HandshakeRefusal, Hello};
use crate::wire::message;
use crate::wire::protocol::{ClientRequest, CloseReason, Response};
pub use crate::wire::{frame, handshake, protocol};

/// The decoded body of a frame.
#[derive(Debug)]
pub enum WireBody<'a> {
    /// A Raft message.
    Message(Message),
    /// A client's request.
    Request(ClientRequest<'a>),
    /// A server's response.
    Response(Box<Response>),
    /// The reason for closing a connection.
    Goodbye(CloseReason),
    /// A ping, or a frame of the handshake.
    Other,
}

/// Decodes the body of a frame.
pub fn read_body(frame: WireFrame<'_>) -> Result<WireBody<'_>, codec::CodecError> {
    let body = frame.body;
    Ok(match frame.kind {
        FrameKind::Message => WireBody::Message(message::read(frame)?),
        FrameKind::Request => WireBody::Request(codec::decode(body)?),
        FrameKind::Response => WireBody::Response(Box::new(codec::decode(body)?)),
        FrameKind::Goodbye => WireBody::Goodbye(codec::decode(body)?),
        FrameKind::Hello | FrameKind::Refusal | FrameKind::Ping => WireBody::Other,
    })
}

/// Runs the acceptor's side of a handshake, as server `this` without TLS. `sent` has the bytes of the dialer. Returns
/// its hello if that is accepted.
pub fn admit(sent: &[u8], cluster: [u8; 16], this: NodeId) -> Result<Hello, HandshakeError> {
    let mut socket = join(Cursor::new(sent.to_vec()), sink());
    let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
    let hello = run_ready(handshake::receive_hello(&mut socket, &mut frames))?;
    HandshakePolicy { cluster, this, process: 0 }.admit(&hello, None).map_err(HandshakeError::Refusing)?;
    Ok(hello)
}

/// Runs the dialer's side of a handshake. `sent` has the bytes of the acceptor. Returns the id in its response.
pub fn dial(sent: &[u8], hello: &Hello) -> Result<u64, HandshakeError> {
    let mut socket = join(Cursor::new(sent.to_vec()), sink());
    let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
    run_ready(handshake::dial(&mut socket, &mut frames, hello)).map(|response| response.sender)
}

/// Runs a future without a runtime. One poll is enough, because a socket in memory never waits.
fn run_ready<T>(future: impl Future<Output = Result<T, HandshakeError>>) -> Result<T, HandshakeError> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => Err(HandshakeError::Refusing(HandshakeRefusal::NoHello)),
    }
}
