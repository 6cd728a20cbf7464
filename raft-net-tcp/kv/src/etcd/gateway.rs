//! The JSON gateway: the same calls as POST requests of HTTP/1.1. A stream of responses has one per line.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use raft_net_tcp::StopGuard;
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
use crate::monitor::MonitorResponse;

pub(super) struct JsonInput {
    /// The rest of the body.
    body: Bytes,
    _memory: Reservation,
}

pub(super) struct JsonOutput {
    connection: Rc<Connection>,
    /// The status of the first line becomes that of the response.
    lines: mpsc::Sender<(StatusCode, Payload)>,
    pub(super) is_stream: bool,
}

struct Lines {
    first: Option<Payload>,
    rest: mpsc::Receiver<(StatusCode, Payload)>,
}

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
    // This completes the current request, and closes an idle connection at once (fault K3).
    served.as_mut().graceful_shutdown();
    drop(served.await);
}

async fn respond(connection: Rc<Connection>, request: Request<Incoming>) -> Result<Response<Lines>, Infallible> {
    let (lines, mut rest) = mpsc::channel(1);
    let mut content_type = "application/json";
    let first = if matches!(*request.method(), Method::GET | Method::HEAD)
        && let Some(probed) = probe(&connection, request.uri()).await
    {
        let status = if probed.is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        content_type = probed.content_type;
        match Payload::new(&connection, probed.body.into()) {
            Ok(body) => Some((status, body)),
            Err(error) => Some((http_status(error.code()), Payload::uncounted(&connection, error.message().into()))),
        }
    } else {
        spawn_local(handle(request, JsonOutput { connection, lines, is_stream: false }));
        rest.recv().await
    };
    let (status, first) = first.unzip();
    let mut response = Response::new(Lines { first, rest });
    *response.status_mut() = status.unwrap_or(StatusCode::OK);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(response)
}

async fn probe(connection: &Connection, uri: &Uri) -> Option<MonitorResponse> {
    if uri.path() == "/version" {
        let body = json!({"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION}).to_string();
        return Some(MonitorResponse { is_ok: true, content_type: "application/json", body });
    }
    // Without the box, each request would have room for this state.
    Box::pin(connection.server.monitor.respond(uri.path(), uri.query().unwrap_or_default())).await
}

async fn handle(request: Request<Incoming>, output: JsonOutput) {
    let (head, body) = request.into_parts();
    let connection = output.connection.clone();
    let options = CallOptions::new(&head.headers, const { HeaderName::from_static("grpc-metadata-hasleader") });
    let handler = connection.handler(&head.headers);
    let route = Route::of_json_path(head.uri.path()).filter(|_| head.method == Method::POST);
    if let Some(route) = route {
        handler.recognize(route.guard).await;
    }
    let method = route.map(|route| route.method).ok_or_else(|| {
        Status::not_found(format!("this server does not implement {} {}", head.method, head.uri.path()))
    });
    match JsonInput::read(&connection, body).await.and_then(|input| Ok((method?, input))) {
        Ok((method, input)) => {
            let call = Call { input: Input::Json(input), output: Output::Json(output) };
            handler.handle(method, options, call).await;
        }
        Err(error) => output.fail(&error).await,
    }
}

pub(super) fn line<A: Wire>(message: &A, out: &mut Vec<u8>) {
    message.write(&[], out);
}

pub(super) fn line_of_stream<A: Wire>(message: &A, out: &mut Vec<u8>) {
    out.extend(b"{\"result\":");
    message.write(&[], out);
    out.extend(b"}\n");
}

impl JsonInput {
    async fn read(connection: &Rc<Connection>, mut body: Incoming) -> Result<Self, Status> {
        let memory = reserve_call(connection)?;
        let mut all = Vec::new();
        let stall_max = connection.server.limits.client_stall_max;
        let incomplete = || Status::invalid_argument("the request is incomplete");
        let mut fields = 0;
        while let Some(frame) = timeout(stall_max, poll_fn(|context| Pin::new(&mut body).poll_frame(context)))
            .await
            .map_err(|_| incomplete())?
        {
            let data = frame.map_err(|_| incomplete())?.into_data().unwrap_or_default();
            // Base64 has none of these characters.
            fields += data.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count();
            if all.len() + data.len() > MESSAGE_BYTES_MAX / 3 * 4 {
                return Err(error::too_large());
            } else if fields > FIELDS_MAX {
                return Err(error::too_many_operations());
            }
            memory.grow(data.len())?;
            all.extend_from_slice(&data);
        }
        // The decoded request.
        memory.grow(all.len() / 4 * 3 + fields * FIELD_BYTES)?;
        Ok(Self { body: all.into(), _memory: memory })
    }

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
    pub(super) async fn send(&self, line: Payload) -> Result<(), Status> {
        self.lines.send((StatusCode::OK, line)).await.map_err(|_| error::cancelled())
    }

    pub(super) async fn closed(&self) {
        self.lines.closed().await;
    }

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
