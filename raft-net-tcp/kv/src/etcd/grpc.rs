//! gRPC over HTTP/2. Each call has a task of its own.
//!
//! This file frames the messages itself, because the server of `tonic` neither counts its buffers, nor lets another thread encode.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use raft_net_tcp::StopGuard;
use tokio::task::coop::consume_budget;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tonic::Status;

use super::call::{Call, Input, Output, reserve_call};
use super::call_options::CallOptions;
use super::connection::{Connection, HEAD_BYTES_MAX, Payload, Reservation, SharedSocket};
use super::error;

mod buffered_socket;
mod source;

use buffered_socket::BufferedSocket;
use source::Source;

pub(super) struct GrpcInput {
    source: Source,
    /// The received bytes that were not returned yet.
    buffer: BytesMut,
    memory: Reservation,
    /// The size of the previous message, which is in use until the next one is requested.
    returned_bytes: usize,
}

pub(super) struct GrpcOutput {
    respond: SendResponse<Payload>,
    /// `None` until the headers are sent.
    stream: Option<SendStream<Payload>>,
}

type Calls = h2::server::Connection<BufferedSocket, Payload>;

pub(super) async fn serve(connection: &Rc<Connection>, socket: SharedSocket, stop: &mut StopGuard) {
    let socket = BufferedSocket::new(socket, connection.reservation());
    let handshake = Builder::new()
        .max_concurrent_streams(CALLS_MAX)
        // The input per time slice limits both. A client may cancel all its calls, or renew all its leases, at once (fault N16).
        .max_pending_accept_reset_streams(usize::MAX)
        .data_frame_budget(WINDOW_BYTES as usize)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_window_size(WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .handshake(socket.clone());
    connection.readable_bytes.set(INPUT_BYTES_PER_TIME_SLICE);
    let Ok(mut calls) = handshake.await else { return };
    tokio::select! {
        () = accept_all(connection, &socket, &mut calls) => return,
        () = stop.requested() => {}
    }
    // This sends GOAWAY, and accepts calls until the client has confirmed it (fault K3). An idle client may not read its socket.
    calls.graceful_shutdown();
    while timeout(ROUND_TRIP_MAX, accept_all(connection, &socket, &mut calls)).await.is_err() {
        if !calls.has_streams() {
            calls.abrupt_shutdown(Reason::NO_ERROR);
            return accept_all(connection, &socket, &mut calls).await;
        }
    }
    // Input to a closed socket would reset the connection, and discard the last responses.
    drop(timeout(ROUND_TRIP_MAX, connection.discard_input()).await);
}

/// Returns when the connection has ended. Dropping the future loses nothing.
async fn accept_all(connection: &Rc<Connection>, socket: &BufferedSocket, calls: &mut Calls) {
    // `h2` reads all input before it returns a call. So the input pauses until the calls are accepted, and their tasks have run.
    let mut poll_accept = |context: &mut Context<'_>| {
        let accepted = calls.poll_accept(context);
        // A full socket wakes this task later. Calls are accepted meanwhile.
        let sent = socket.poll_send(context);
        if let Poll::Ready(Err(_)) = sent {
            return Poll::Ready(None);
        }
        if accepted.is_pending() && connection.readable_bytes.replace(INPUT_BYTES_PER_TIME_SLICE) == 0 {
            context.waker().wake_by_ref();
        }
        accepted
    };
    while let Some(Ok((request, respond))) = poll_fn(&mut poll_accept).await {
        let output = GrpcOutput { respond, stream: None };
        match reserve_call(connection) {
            // Without the box, Tokio would copy the state of the call several times.
            Ok(memory) => drop(spawn_local(Box::pin(handle(request, output, memory)))),
            Err(error) => output.finish(Err(error)),
        }
        consume_budget().await;
    }
}

async fn handle(request: Request<RecvStream>, output: GrpcOutput, memory: Reservation) {
    let (head, stream) = request.into_parts();
    let options = CallOptions::new(&head.headers, HAS_LEADER);
    let handler = memory.connection.handler(&head.headers);
    drop(head.headers);
    let input = GrpcInput { source: Source::Stream(stream), buffer: BytesMut::new(), memory, returned_bytes: 0 };
    handler.handle(head.uri.path(), options, Call { input: Input::Grpc(input), output: Output::Grpc(output) }).await;
}

pub(crate) fn frame<A: prost::Message>(message: &A, out: &mut Vec<u8>) {
    out.push(0);
    out.extend(u32::try_from(message.encoded_len()).unwrap_or(u32::MAX).to_be_bytes());
    // A vector always has room.
    let _ = message.encode(out);
}

impl GrpcInput {
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.memory.shrink(std::mem::take(&mut self.returned_bytes));
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }
            let stall_max = self.memory.connection.server.limits.client_stall_max;
            let received = if self.buffer.is_empty() {
                self.source.next().await
            } else {
                timeout(stall_max, self.source.next()).await.map_err(|_| incomplete())?
            };
            let Some(data) = received.transpose()? else {
                return if self.buffer.is_empty() { Ok(None) } else { Err(incomplete()) };
            };
            self.memory.grow(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }

    pub(super) fn read_ahead(&mut self) {
        self.source.read_ahead(&self.memory);
    }

    pub(super) fn discard_rest(&mut self) {
        self.source = Source::Discarded;
    }

    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(([is_compressed, length @ ..], rest)) = self.buffer.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if *is_compressed != 0 {
            return Err(error::unimplemented("compression"));
        } else if length > MESSAGE_BYTES_MAX {
            let text = format!("grpc: received message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
            return Err(Status::resource_exhausted(text));
        } else if rest.len() < length {
            return Ok(None);
        }
        self.returned_bytes = PREFIX_BYTES + length;
        let mut message = if self.buffer.len() == self.returned_bytes {
            // This also frees the capacity of the buffer.
            std::mem::take(&mut self.buffer)
        } else {
            self.buffer.split_to(self.returned_bytes)
        };
        message.advance(PREFIX_BYTES);
        Ok(Some(message.freeze()))
    }
}

impl GrpcOutput {
    pub(super) fn begin(&mut self) -> Result<(), Status> {
        self.stream = Some(self.respond.send_response(response_head(), false).map_err(|_| error::cancelled())?);
        Ok(())
    }

    pub(super) async fn send(&mut self, payload: Payload) -> Result<(), Status> {
        match &mut self.stream {
            None => self.begin()?,
            Some(stream) => {
                stream.reserve_capacity(1);
                while stream.capacity() == 0 {
                    poll_fn(|context| stream.poll_capacity(context))
                        .await
                        .and_then(Result::ok)
                        .ok_or_else(error::cancelled)?;
                }
            }
        }
        self.stream.as_mut().and_then(|stream| stream.send_data(payload, false).ok()).ok_or_else(error::cancelled)
    }

    pub(super) async fn reset(&mut self) {
        let reset = poll_fn(|context| match &mut self.stream {
            Some(stream) => stream.poll_reset(context),
            None => self.respond.poll_reset(context),
        });
        drop(reset.await);
    }

    /// Errors are ignored: they mean that the client is gone.
    pub(super) fn finish(mut self, result: Result<(), Status>) {
        let add_status = |headers: &mut HeaderMap| match result {
            Ok(()) => drop(headers.insert(GRPC_STATUS, OK)),
            Err(error) => drop(error.add_header(headers)),
        };
        if let Some(mut stream) = self.stream {
            let mut trailers = HeaderMap::new();
            add_status(&mut trailers);
            drop(stream.send_trailers(trailers));
        } else {
            let mut head = response_head();
            add_status(head.headers_mut());
            drop(self.respond.send_response(head, true));
        }
    }
}

fn response_head() -> Response<()> {
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") });
    head
}

fn incomplete() -> Status {
    Status::invalid_argument("the request is incomplete")
}

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
const OK: HeaderValue = HeaderValue::from_static("0");

/// A flag for compression, and the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// As in etcd.
pub(super) const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// A client waits without an error at this limit, so the memory budget should end first.
const CALLS_MAX: u32 = 1 << 17;

/// The input that a client may send per round trip. The window of etcd grows to the same size.
const WINDOW_BYTES: u32 = 16 << 20;

/// `h2` holds about this much input of a connection, which the budget does not count.
const INPUT_BYTES_PER_TIME_SLICE: usize = 64 << 10;

const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A stream takes no further response while this much of it is unsent.
const SEND_BUFFER_BYTES: usize = 64 << 10;
