//! The JSON gateway: the same calls as in gRPC, as POST requests. It also answers the probes, such as `GET /health`.
//!
//! `gateway/http1.rs` and `gateway/http2.rs` call `respond` for each request, so both versions of HTTP pass the same
//! checks. That starts a task for the call, which reads the whole request, and then passes its responses back through a
//! channel. Each response is one *line* of the body. The first line decides the HTTP status, so an error in a running
//! stream is only a last line.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::{Body as _, Incoming};
use serde_json::{Deserializer, Value, json};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::call::{Call, FIELD_BYTES, FIELDS_MAX, Input, Output, Wire, reserve_call};
use super::call_options::CallOptions;
use super::cluster::{CLUSTER_VERSION, SERVER_VERSION};
use super::connection::{Connection, Payload, Reservation};
use super::error;
use super::grpc::MESSAGE_BYTES_MAX;
use super::http2::Source;
use super::routes::Route;
use crate::monitor::json_response;

pub(super) mod http1;
pub(super) mod http2;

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

/// The body of an HTTP request.
enum RequestBody {
    Http1(Incoming),
    Http2(Source),
}

/// Answers a probe, or starts the task of a call. Returns as soon as the HTTP status is known, and the body follows.
async fn respond(connection: &Rc<Connection>, request: Request<RequestBody>) -> Response<Lines> {
    let (lines, mut rest) = mpsc::channel(1);
    let mut content_type = HeaderValue::from_static("application/json");
    let first = if matches!(*request.method(), Method::GET | Method::HEAD) && is_probe(request.uri().path()) {
        // A probe ignores the body, which must not pile up in the HTTP library meanwhile.
        let uri = request.map(drop).into_parts().0.uri;
        // Without the box, each request would have room for this state.
        let (mut head, body) = Box::pin(probe(connection, &uri)).await.into_parts();
        content_type = head.headers.remove(CONTENT_TYPE).unwrap_or(content_type);
        match Payload::new(&connection.reservation(), body.into()) {
            Ok(body) => Some((head.status, body)),
            // The answer does not fit into the memory budget.
            Err(error) => Some((http_status(error.code()), Payload::uncounted(connection, error.message().into()))),
        }
    } else {
        let output = JsonOutput { connection: connection.clone(), lines, is_stream: false, sent_bytes: 0 };
        spawn_local(handle(request, output));
        rest.recv().await
    };

    // Every call sends a line, unless its task is aborted.
    let (status, first) = first.unzip();
    let mut response = Response::new(Lines { first, rest });
    *response.status_mut() = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn is_probe(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("version" | "livez" | "readyz" | "health" | "metrics"))
}

/// Answers `/version`, a health probe or `/metrics`.
async fn probe(connection: &Connection, uri: &Uri) -> Response<String> {
    let path = uri.path();
    if path == "/version" {
        let body = json!({"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION});
        return json_response(body.to_string());
    }
    let _guard = if path == "/metrics" { Some(connection.metrics_lock.lock().await) } else { None };
    connection.server.monitor.respond(path, uri.query().unwrap_or_default()).await
}

/// The task of one call: finds its route, reads its body, and runs it.
async fn handle(request: Request<RequestBody>, output: JsonOutput) {
    let (head, body) = request.into_parts();
    let connection = output.connection.clone();
    let options = CallOptions::new(&head.headers, const { HeaderName::from_static("grpc-metadata-hasleader") });
    let handler = connection.handler(&head.headers);
    drop(head.headers);

    let path = head.uri.path();
    let route = Route::of_json_path(path);
    // The user is recognized before the body is read, because a large body may not fit into the budget for
    // unauthenticated clients.
    if let Some(route) = route {
        handler.recognize(route.guard).await;
    }

    // The body is read even for an unknown path. An error in the body takes precedence.
    let unknown = || format!("this server does not implement {} {path}", head.method);
    match (JsonInput::read(&connection, body).await, route) {
        (Err(error), _) => output.fail(&error).await,
        (Ok(input), Some(route)) if head.method == Method::POST => {
            let call = Call { input: Input::Json(input), output: Output::Json(output) };
            handler.handle(route.method, options, call).await;
        }
        (Ok(_), None) if !is_probe(path) => output.fail(&Status::not_found(unknown())).await,
        (Ok(_), _) => output.fail_with(StatusCode::METHOD_NOT_ALLOWED, &Status::unimplemented(unknown())).await,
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

impl RequestBody {
    /// Returns the next piece of the body, or `None` at its end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        match self {
            Self::Http1(body) => {
                let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
                let frame = frame.transpose().map_err(|_| error::incomplete())?;
                Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
            }
            Self::Http2(source) => source.next().await.transpose(),
        }
    }
}

impl JsonInput {
    /// Reads the whole body. Fails if it stalls, or exceeds a limit or the memory budget.
    async fn read(connection: &Rc<Connection>, mut body: RequestBody) -> Result<Self, Status> {
        let memory = reserve_call(connection)?;
        let stall_max = connection.server.limits.client_stall_max;
        let mut all = Vec::new();
        let mut fields = 0;
        while let Some(data) = timeout(stall_max, body.next()).await.map_err(|_| error::incomplete())?? {
            // The limit is that of gRPC, but base64 needs 4 bytes for 3.
            if all.len() + data.len() > MESSAGE_BYTES_MAX / 3 * 4 {
                return Err(error::too_large());
            }
            // A tiny field can decode to hundreds of bytes, so the fields are counted before the parser runs. Each
            // follows one of these characters, which base64 does not contain.
            fields += data.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count();
            if fields > FIELDS_MAX + LIST_FIELDS_MAX {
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

    /// Ends when the response is dropped, because the client has cancelled the request or disconnected.
    pub(super) async fn closed(&self) {
        self.lines.closed().await;
    }

    /// Ends the call with an error, in the form that etcd's gateway uses for a stream or for a single response.
    pub(super) async fn fail(self, error: &Status) {
        self.fail_with(http_status(error.code()), error).await;
    }

    /// Sends an error as the last line, even if the memory budget is used up.
    async fn fail_with(self, status: StatusCode, error: &Status) {
        let code = error.code() as i32;
        let text = error.message();
        let body = if self.is_stream {
            let name = status.canonical_reason();
            // etcd 3.6 has only `code` and `message`. Clients that were written for 3.5 need the other fields.
            json!({"error": {
                "code": code, "message": text, "grpc_code": code, "http_code": status.as_u16(), "http_status": name,
            }})
        } else {
            json!({"error": text, "code": code, "message": text})
        };
        let line = format!("{body}{}", if self.is_stream { "\n" } else { "" });
        drop(self.lines.send((status, Payload::uncounted(&self.connection, line.into()))).await);
    }
}

impl Lines {
    /// Returns the next line, or `None` after the last one.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Payload>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => self.rest.poll_recv(context).map(|next| next.map(|(_, line)| line)),
        }
    }
}

/// Returns the HTTP status for a gRPC error code, as in grpc-gateway 1.16, which etcd 3.5 uses.
const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Unlike protobuf, JSON has a field for a list itself, and an empty list counts once more. This allows for the three
/// lists of a Txn.
const LIST_FIELDS_MAX: usize = 3 * 2;
