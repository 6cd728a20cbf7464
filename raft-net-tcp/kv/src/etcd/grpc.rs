//! Serves a connection that uses gRPC over HTTP/2. `connection.rs` calls `serve`.
//!
//! The crate `h2` implements HTTP/2. Each call is one of its streams, and gets a task of its own. On the stream, each
//! message has a prefix with its length. The status of the call follows the last response, in the trailers.
//!
//! This file frames the messages itself, because the server of `tonic` neither counts its buffers towards our memory
//! budget, nor lets another thread encode.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use raft_net_tcp::internals::StopGuard;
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

/// Splits the received bytes of a call into messages.
pub(super) struct GrpcInput {
    source: Source,
    /// The received bytes that were not returned yet.
    buffer: BytesMut,
    /// Counts the call itself, `buffer` and `returned_bytes`.
    memory: Reservation,
    /// The size of the previous message, which is in use until the next one is requested.
    returned_bytes: usize,
}

/// Sends the responses and the status of a call.
pub(super) struct GrpcOutput {
    /// Sends the headers.
    respond: SendResponse<Payload>,
    /// Sends the messages and the trailers. `None` until the headers are sent.
    stream: Option<SendStream<Payload>>,
    pub(super) sent_bytes: usize,
}

/// A connection of HTTP/2, which yields the calls of the client.
type Calls = h2::server::Connection<BufferedSocket, Payload>;

/// Serves the calls of a connection until it ends. If the server stops, the accepted calls are completed first.
pub(super) async fn serve(connection: &Rc<Connection>, socket: SharedSocket, stop: &mut StopGuard) {
    let socket = BufferedSocket::new(socket, connection.reservation());
    let handshake = Builder::new()
        .max_concurrent_streams(CALLS_MAX)
        // By default, `h2` closes a connection after a burst of cancellations or of small frames. But an ordinary
        // client may cancel all its calls, or renew all its leases, at once (fault N16). The input per time slice
        // limits both instead.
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
        () = serve_until_closed(connection, &socket, &mut calls) => return,
        () = stop.requested() => {}
    }

    // The server stops. This sends GOAWAY, and accepts calls until the client has confirmed it, so that calls on their
    // way do not fail (fault K3).
    calls.graceful_shutdown();
    while timeout(ROUND_TRIP_MAX, accept_all(connection, &socket, &mut calls)).await.is_err() {
        // An idle client may not read its socket, and then never confirms. It has no call to lose.
        if !calls.has_streams() {
            calls.abrupt_shutdown(Reason::NO_ERROR);
            return accept_all(connection, &socket, &mut calls).await;
        }
    }

    // Input to a closed socket would reset the connection, and discard the last responses. So the client gets a moment
    // to close first.
    drop(timeout(ROUND_TRIP_MAX, connection.discard_input()).await);
}

/// Serves the calls of a connection until it ends, and sends GOAWAY if the client should try another server.
async fn serve_until_closed(connection: &Rc<Connection>, socket: &BufferedSocket, calls: &mut Calls) {
    tokio::select! {
        () = accept_all(connection, socket, calls) => return,
        () = connection.reconnect.due(&connection.server) => {}
    }

    // Unlike a stop, this has no deadline, so running calls such as a backup can take as long as they need.
    calls.graceful_shutdown();
    accept_all(connection, socket, calls).await;
    // The kernel may still hold megabytes for a slow client, and would discard them if input reached a closed socket.
    connection.discard_input().await;
}

/// Drives the connection, and starts a task for each new call. Returns when the connection has ended. Dropping the
/// future loses nothing.
async fn accept_all(connection: &Rc<Connection>, socket: &BufferedSocket, calls: &mut Calls) {
    // `h2` reads all available input before it returns a call, and the budget does not count its buffers. So the socket
    // pauses after a fixed amount of input, until the calls in it are accepted, and their tasks have run.
    let mut poll_accept = |context: &mut Context<'_>| {
        let accepted = calls.poll_accept(context);
        // Only a failed send ends the connection. A full socket wakes this task later, and calls are accepted
        // meanwhile.
        let sent = socket.poll_send(context);
        if let Poll::Ready(Err(_)) = sent {
            return Poll::Ready(None);
        }

        // All calls so far are accepted, so the next time slice of input may follow.
        if accepted.is_pending() {
            let was_paused = connection.readable_bytes.replace(INPUT_BYTES_PER_TIME_SLICE) == 0;
            // A paused socket has registered no waker, so this task must wake itself.
            if was_paused {
                context.waker().wake_by_ref();
            }
        }
        accepted
    };

    while let Some(Ok((request, respond))) = poll_fn(&mut poll_accept).await {
        let output = GrpcOutput { respond, stream: None, sent_bytes: 0 };
        match reserve_call(connection) {
            // Without the box, Tokio would copy the state of the call several times.
            Ok(memory) => drop(spawn_local(Box::pin(handle(request, output, memory)))),
            Err(error) => output.finish(Err(error)),
        }
        consume_budget().await;
    }
}

/// The task of one call. `memory` is the reservation from `reserve_call`.
async fn handle(request: Request<RecvStream>, output: GrpcOutput, memory: Reservation) {
    let (head, stream) = request.into_parts();
    let options = CallOptions::new(&head.headers, HAS_LEADER);
    let handler = memory.connection.handler(&head.headers);
    drop(head.headers);
    let input = GrpcInput { source: Source::Stream(stream), buffer: BytesMut::new(), memory, returned_bytes: 0 };
    handler.handle(head.uri.path(), options, Call { input: Input::Grpc(input), output: Output::Grpc(output) }).await;
}

/// Appends a message with its prefix: a zero for "not compressed", and the length.
pub(crate) fn frame<A: prost::Message>(message: &A, out: &mut Vec<u8>) {
    out.push(0);
    out.extend(u32::try_from(message.encoded_len()).unwrap_or(u32::MAX).to_be_bytes());
    // A vector always has room.
    let _ = message.encode(out);
}

impl GrpcInput {
    /// Returns the next message without its prefix, or `None` after the last one.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        // The caller has finished with the previous message.
        self.memory.shrink(std::mem::take(&mut self.returned_bytes));
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }

            // A stream may be quiet between messages for any time. But a part of a message holds memory, so the rest
            // must follow soon.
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

    /// Starts a task that receives the requests while the call is busy.
    pub(super) fn read_ahead(&mut self) {
        self.source.read_ahead(&self.memory);
    }

    /// Drops the stream of requests, so that `h2` keeps no further input of this call.
    pub(super) fn discard_rest(&mut self) {
        self.source = Source::Discarded;
    }

    /// Removes the first message from the buffer. Returns `None` if it is incomplete.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(([is_compressed, length @ ..], rest)) = self.buffer.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if *is_compressed != 0 {
            return Err(error::unimplemented("compression"));
        }
        if length > MESSAGE_BYTES_MAX {
            let text = format!("grpc: received message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
            return Err(Status::resource_exhausted(text));
        }
        if rest.len() < length {
            return Ok(None);
        }

        self.returned_bytes = PREFIX_BYTES + length;
        let mut message = if self.buffer.len() == self.returned_bytes {
            // Unlike `split_to`, this leaves no capacity behind, which a quiet stream would hold for a long time.
            std::mem::take(&mut self.buffer)
        } else {
            self.buffer.split_to(self.returned_bytes)
        };
        message.advance(PREFIX_BYTES);
        Ok(Some(message.freeze()))
    }
}

impl GrpcOutput {
    /// Sends the headers of the response.
    pub(super) fn begin(&mut self) -> Result<(), Status> {
        self.stream = Some(self.respond.send_response(response_head(), false).map_err(|_| error::cancelled())?);
        Ok(())
    }

    /// Queues encoded messages for sending. Waits while the client does not read the earlier ones.
    pub(super) async fn send(&mut self, payload: Payload) -> Result<(), Status> {
        match &mut self.stream {
            // Nothing was sent yet, so there is nothing to wait for.
            None => self.begin()?,
            Some(stream) => {
                // `h2` would queue any amount. Room for one byte shows that it has sent most of the earlier responses.
                stream.reserve_capacity(1);
                while stream.capacity() == 0 {
                    let Some(Ok(_)) = poll_fn(|context| stream.poll_capacity(context)).await else {
                        return Err(error::cancelled());
                    };
                }
            }
        }
        let stream = self.stream.as_mut().ok_or_else(error::cancelled)?;
        stream.send_data(payload, false).map_err(|_| error::cancelled())
    }

    /// Waits until the client resets the stream, or the connection ends.
    pub(super) async fn reset(&mut self) {
        let reset = poll_fn(|context| match &mut self.stream {
            Some(stream) => stream.poll_reset(context),
            None => self.respond.poll_reset(context),
        });
        drop(reset.await);
    }

    /// Ends the call with the status for `result`. Errors of sending are ignored: they mean that the client is gone.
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
            // Without a response, gRPC puts the status into the headers ("Trailers-Only").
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

/// The prefix of a message: one byte for compression, and four for the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The largest message that a client may send, as in etcd.
pub(super) const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// The most concurrent calls per connection. It is high, because a client waits without an error at this limit. The
/// memory budget should end first.
const CALLS_MAX: u32 = 1 << 17;

/// The input that a client may send per round trip. The window of etcd grows to the same size.
const WINDOW_BYTES: u32 = 16 << 20;

/// The input after which the socket pauses. `h2` holds about this much per connection, which the budget does not count.
const INPUT_BYTES_PER_TIME_SLICE: usize = 64 << 10;

/// How long a stopping server waits for a reaction of the client.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A stream takes no further response while this much of it is unsent.
const SEND_BUFFER_BYTES: usize = 64 << 10;
