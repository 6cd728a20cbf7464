//! Serves the gateway on a connection that uses HTTP/1.1, through the library `hyper`. `connection.rs` calls `serve`.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raft_net_tcp::internals::StopGuard;

use super::{Lines, RequestBody, respond};
use crate::etcd::connection::{Connection, HEAD_BYTES_MAX, Payload, SharedSocket};

/// Serves the requests of a connection until it ends, or the server stops.
pub(in crate::etcd) async fn serve(connection: &Rc<Connection>, socket: SharedSocket, stop: &mut StopGuard) {
    let service = service_fn(|request| handle(connection, request));
    // Without `writev`, the library would copy each response into a buffer that the budget does not count.
    let served =
        http1::Builder::new().max_buf_size(HEAD_BYTES_MAX).writev(true).serve_connection(TokioIo::new(socket), service);
    let mut served = pin!(served);
    tokio::select! {
        biased;
        _ = &mut served => return,
        () = stop.requested() => {}
    }
    // The server stops. This completes the current request, and closes an idle connection at once (fault K3).
    served.as_mut().graceful_shutdown();
    drop(served.await);
}

/// Answers one request, and asks the client to reconnect if it should try another server.
async fn handle(connection: &Rc<Connection>, request: Request<Incoming>) -> Result<Response<Lines>, Infallible> {
    let mut response = respond(connection, request.map(RequestBody::Http1)).await;
    // Closing an idle connection could race with the client's next request, so only a failed response announces it.
    if response.status() == StatusCode::SERVICE_UNAVAILABLE
        && connection.reconnect.due(&connection.server).now_or_never().is_some()
    {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

impl Body for Lines {
    type Data = Payload;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Payload>, Infallible>>> {
        self.poll_next(context).map(|line| line.map(|line| Ok(Frame::data(line))))
    }
}
