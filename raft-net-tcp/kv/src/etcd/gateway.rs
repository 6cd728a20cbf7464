//! Serves a connection that uses the JSON gateway: the same calls as in gRPC, as POST requests of HTTP/1.1. It also
//! answers the probes, such as `GET /health`. `connection.rs` calls `serve`.
//!
//! The library `hyper` calls `respond` for each request. That starts a task for the call, which reads the whole
//! request, and then passes its responses back through a channel. Each response is one *line* of the body. The first
//! line decides the HTTP status, so an error in a running stream is only a last line.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raft_net_tcp::internals::StopGuard;
use serde_json::{Deserializer, Value, json};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::call::{Call, FIELD_BYTES, FIELDS_MAX, Input, Output, Wire, reserve_call};
use super::call_options::CallOptions;
use super::cluster::{CLUSTER_VERSION, SERVER_VERSION};
use super::connection::{Connection, HEAD_BYTES_MAX, Payload, Reservation, SharedSocket};
use super::error;
use super::grpc::MESSAGE_BYTES_MAX;
use super::routes::Route;
use crate::monitor::json_response;

/// The requests of a call: a sequence of JSON values.
pub(super) struct JsonInput {
    /// The rest of the body.
    body: Bytes,
    /// Counts the call, its body and the decoded requests towards the memory budget.
    _memory: Reservation,
}

/// The end of the channel at which a call sends its responses.
pub(super) struct JsonOutput {
    connection: Rc<Connection>,
    /// The status of the first line becomes that of the response.
    lines: mpsc::Sender<(StatusCode, Payload)>,
    /// Whether the call may have several responses. Responses and errors then have another form.
    pub(super) is_stream: bool,
    pub(super) sent_bytes: usize,
}

/// The body of an HTTP response.
struct Lines {
    /// The line that `respond` has taken from the channel to learn the status, or the answer to a probe.
    first: Option<Payload>,
    rest: mpsc::Receiver<(StatusCode, Payload)>,
}

/// Serves the requests of a connection until it ends, or the server stops.
pub(super) async fn serve(connection: &Rc<Connection>, socket: SharedSocket, stop: &mut StopGuard) {
    let service = service_fn(|request| respond(connection.clone(), request));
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

/// Answers a probe, or starts the task of a call. Returns as soon as the HTTP status is known, and the body follows.
async fn respond(connection: Rc<Connection>, request: Request<Incoming>) -> Result<Response<Lines>, Infallible> {
    let (lines, mut rest) = mpsc::channel(1);
    let mut content_type = HeaderValue::from_static("application/json");
    let first = if matches!(*request.method(), Method::GET | Method::HEAD)
        && let Some(probed) = probe(&connection, request.uri()).await
    {
        let (mut head, body) = probed.into_parts();
        content_type = head.headers.remove(CONTENT_TYPE).unwrap_or(content_type);
        match Payload::new(&connection, body.into()) {
            Ok(body) => Some((head.status, body)),
            // The answer does not fit into the memory budget.
            Err(error) => Some((http_status(error.code()), Payload::uncounted(&connection, error.message().into()))),
        }
    } else {
        let output = JsonOutput { connection: connection.clone(), lines, is_stream: false, sent_bytes: 0 };
        spawn_local(handle(request, output));
        rest.recv().await
    };

    // A stream may end without any line. Its status is then OK.
    let (status, first) = first.unzip();
    let mut response = Response::new(Lines { first, rest });
    *response.status_mut() = status.unwrap_or(StatusCode::OK);
    response.headers_mut().insert(CONTENT_TYPE, content_type);

    // Closing an idle connection could race with the client's next request, so only a failed response announces it.
    if status == Some(StatusCode::SERVICE_UNAVAILABLE)
        && connection.reconnect.due(&connection.server).now_or_never().is_some()
    {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Answers `/version`, a health probe or `/metrics`. Returns `None` for any other path.
async fn probe(connection: &Connection, uri: &Uri) -> Option<Response<String>> {
    match uri.path() {
        "/version" => {
            Some(json_response(json!({"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION}).to_string()))
        }
        // Without the box, each request would have room for this state.
        path @ ("/livez" | "/readyz" | "/health" | "/metrics") => {
            Some(Box::pin(connection.server.monitor.respond(path, uri.query().unwrap_or_default())).await)
        }
        _ => None,
    }
}

/// The task of one call: finds its route, reads its body, and runs it.
async fn handle(request: Request<Incoming>, output: JsonOutput) {
    let (head, body) = request.into_parts();
    let connection = output.connection.clone();
    let options = CallOptions::new(&head.headers, const { HeaderName::from_static("grpc-metadata-hasleader") });
    let handler = connection.handler(&head.headers);

    let route = if head.method == Method::POST { Route::of_json_path(head.uri.path()) } else { None };
    // The user is recognized before the body is read, because a large body may not fit into the budget for
    // unauthenticated clients.
    if let Some(route) = route {
        handler.recognize(route.guard).await;
    }
    let method = route.map(|route| route.method).ok_or_else(|| {
        Status::not_found(format!("this server does not implement {} {}", head.method, head.uri.path()))
    });

    // The body is read even for an unknown path. An error in the body takes precedence.
    match JsonInput::read(&connection, body).await.and_then(|input| Ok((method?, input))) {
        Ok((method, input)) => {
            let call = Call { input: Input::Json(input), output: Output::Json(output) };
            handler.handle(method, options, call).await;
        }
        Err(error) => output.fail(&error).await,
    }
}

/// Appends the only response of a call.
pub(super) fn line<A: Wire>(message: &A, out: &mut Vec<u8>) {
    message.write(&[], out);
}

/// Appends one response of a stream, in the wrapper that etcd's gateway uses.
pub(super) fn line_of_stream<A: Wire>(message: &A, out: &mut Vec<u8>) {
    out.extend(b"{\"result\":");
    message.write(&[], out);
    out.extend(b"}\n");
}

impl JsonInput {
    /// Reads the whole body. Fails if it stalls, or exceeds a limit or the memory budget.
    async fn read(connection: &Rc<Connection>, mut body: Incoming) -> Result<Self, Status> {
        let memory = reserve_call(connection)?;
        let stall_max = connection.server.limits.client_stall_max;
        let incomplete = || Status::invalid_argument("the request is incomplete");
        let mut all = Vec::new();
        let mut fields = 0;
        loop {
            let next_frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
            let Some(frame) = timeout(stall_max, next_frame).await.map_err(|_| incomplete())? else { break };
            let data = frame.map_err(|_| incomplete())?.into_data().unwrap_or_default();

            // The limit is that of gRPC, but base64 needs 4 bytes for 3.
            if all.len() + data.len() > MESSAGE_BYTES_MAX / 3 * 4 {
                return Err(error::too_large());
            }
            // A tiny field can decode to hundreds of bytes, so the fields are counted before the parser runs. Each
            // follows one of these characters, which base64 does not contain.
            fields += data.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count();
            if fields > FIELDS_MAX {
                return Err(error::too_many_operations());
            }
            memory.grow(data.len())?;
            all.extend_from_slice(&data);
        }

        // The decoded request needs memory besides the body: 3 bytes for 4 of base64, and its fields.
        memory.grow(all.len() / 4 * 3 + fields * FIELD_BYTES)?;
        Ok(Self { body: all.into(), _memory: memory })
    }

    /// Parses the next request. Returns `None` at the end of the body.
    pub(super) fn next<Q: Wire>(&mut self) -> Result<Option<Q>, Status> {
        let mut values = Deserializer::from_slice(&self.body).into_iter::<Value>();
        let Some(value) = values.next() else { return Ok(None) };
        let length = values.byte_offset();
        self.body.advance(length);
        let request = value.map_err(|error| error.to_string()).and_then(|value| Q::read(value, &[]));
        request.map(Some).map_err(Status::invalid_argument)
    }
}

impl JsonOutput {
    /// Passes a line to the connection. Waits while the channel still has the previous one.
    pub(super) async fn send(&self, line: Payload) -> Result<(), Status> {
        self.lines.send((StatusCode::OK, line)).await.map_err(|_| error::cancelled())
    }

    /// Ends when `hyper` has dropped the response, because the connection has ended.
    pub(super) async fn closed(&self) {
        self.lines.closed().await;
    }

    /// Ends the call with an error, in the form that etcd's gateway uses for a stream or for a single response.
    pub(super) async fn fail(self, error: &Status) {
        let status = http_status(error.code());
        let code = error.code() as i32;
        let text = error.message();
        let body = if self.is_stream {
            let name = status.canonical_reason();
            json!({"error": {"grpc_code": code, "http_code": status.as_u16(), "message": text, "http_status": name}})
        } else {
            json!({"error": text, "code": code, "message": text})
        };
        self.send_last(status, &body).await;
    }

    /// Sends the last line, even if the memory budget is used up.
    async fn send_last(self, status: StatusCode, body: &Value) {
        let line = format!("{body}{}", if self.is_stream { "\n" } else { "" });
        drop(self.lines.send((status, Payload::uncounted(&self.connection, line.into()))).await);
    }
}

impl Body for Lines {
    type Data = Payload;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Payload>, Infallible>>> {
        let line = match self.first.take() {
            Some(first) => Some(first),
            None => std::task::ready!(self.rest.poll_recv(context)).map(|(_, line)| line),
        };
        Poll::Ready(line.map(|line| Ok(Frame::data(line))))
    }
}

/// Returns the HTTP status for an error code of gRPC.
const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
