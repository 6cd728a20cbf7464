//! Serves one request for the gateway on a stream that `etcd/http2.rs` has accepted.

use std::future::poll_fn;
use std::rc::Rc;

use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::header::EXPECT;
use http::{Method, Request, Response, StatusCode};
use tonic::Status;

use super::{Lines, RequestBody, http_status, respond};
use crate::etcd::connection::{Connection, Payload, Reservation};
use crate::etcd::error;
use crate::etcd::http2::{Source, wait_for_room};

/// The task of one request. `memory` is the reservation from `reserve_call`. Errors of sending are ignored: they mean
/// that the client is gone.
pub(in crate::etcd) async fn handle(
    request: Request<RecvStream>,
    mut sender: SendResponse<Payload>,
    memory: Reservation,
) {
    // A proxy passes this header on from a client that holds its body back until it gets the interim response.
    if request.headers().get(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        drop(sender.send_informational(head_of(StatusCode::CONTINUE)));
    }

    let has_body = request.method() != Method::HEAD;
    let request = request.map(|stream| RequestBody::Http2(Source::Stream(stream)));
    let (head, lines) = tokio::select! {
        biased;
        response = respond(&memory.connection, request) => response.into_parts(),
        // Dropping the future cancels the call.
        _ = poll_fn(|context| sender.poll_reset(context)) => return,
    };
    let Ok(stream) = sender.send_response(Response::from_parts(head, ()), !has_body) else { return };
    if has_body {
        drop(send_body(&memory.connection, lines, stream).await);
    }
}

/// Refuses a request for which the memory budget has no room. The response has no body, because `h2` would hold that
/// for as long as the client doesn't read it.
pub(in crate::etcd) fn refuse(mut sender: SendResponse<Payload>, error: &Status) {
    drop(sender.send_response(head_of(http_status(error.code())), true));
}

/// Sends all lines, and ends the stream. Fails as soon as the client cancels the request.
async fn send_body(
    connection: &Rc<Connection>,
    mut lines: Lines,
    mut stream: SendStream<Payload>,
) -> Result<(), Status> {
    loop {
        let line = tokio::select! {
            biased;
            line = poll_fn(|context| lines.poll_next(context)) => line,
            _ = poll_fn(|context| stream.poll_reset(context)) => return Err(error::cancelled()),
        };
        // This also precedes the end of the stream, so a request stays in the budget while its client doesn't read.
        wait_for_room(&mut stream).await?;
        let is_end = line.is_none();
        let payload = line.unwrap_or_else(|| Payload::uncounted(connection, Vec::new()));
        stream.send_data(payload, is_end).map_err(|_| error::cancelled())?;
        if is_end {
            return Ok(());
        }
    }
}

fn head_of(status: StatusCode) -> Response<()> {
    let mut head = Response::new(());
    *head.status_mut() = status;
    head
}
