//! Serves one gRPC call, which `http2.rs` has accepted.
//!
//! On the call's stream, each message has a prefix with its length. The status of the call follows the last response,
//! in the trailers.
//!
//! This file frames the messages itself, because the server of `tonic` neither counts its buffers towards our memory
//! budget, nor lets another thread encode.

use std::future::poll_fn;

use bytes::{Buf as _, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use tokio::time::timeout;
use tonic::Status;

use super::call::{Call, Input, Output};
use super::call_options::CallOptions;
use super::connection::{Payload, Reservation};
use super::error;
use super::http2::{Source, wait_for_room};
use super::routes::Route;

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

/// Whether a request is a gRPC call. Even a failed call has the HTTP status 200, which any other client would take for
/// success. So a request for the gateway or a probe is never a gRPC call, whatever its content type.
pub(super) fn is_call(request: &Request<RecvStream>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    // A subtype or a parameter may follow, as in `application/grpc+proto`.
    matches!(content_type.strip_prefix(b"application/grpc"), Some([] | [b'+' | b';', ..]))
        && request.method() == Method::POST
        && Route::of_json_path(request.uri().path()).is_none()
}

/// The task of one call. `memory` is the reservation from `reserve_call`.
pub(super) async fn handle(request: Request<RecvStream>, output: GrpcOutput, memory: Reservation) {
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
                timeout(stall_max, self.source.next()).await.map_err(|_| error::incomplete())?
            };
            let Some(data) = received.transpose()? else {
                return if self.buffer.is_empty() { Ok(None) } else { Err(error::incomplete()) };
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
    pub(super) const fn new(respond: SendResponse<Payload>) -> Self {
        Self { respond, stream: None, sent_bytes: 0 }
    }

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
            Some(stream) => wait_for_room(stream).await?,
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

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
const OK: HeaderValue = HeaderValue::from_static("0");

/// The prefix of a message: one byte for compression, and four for the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The largest message that a client may send, as in etcd.
pub(super) const MESSAGE_BYTES_MAX: usize = 2 << 20;
