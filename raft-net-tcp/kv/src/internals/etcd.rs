//! A small gRPC client for the tests and benchmarks, which works with etcd and with our servers.
//!
//! It uses HTTP/2 directly. Each call is one stream. Each message on it has a prefix of five bytes: a flag for
//! compression, and the length. The status of the call is in the trailers, or in the headers if the call has no
//! response.

use bytes::{Buf as _, Bytes, BytesMut};
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use prost::Message;
use tokio::net::TcpStream;
pub use tonic::{Code, Status};

pub use crate::etcd::authority::repair_authorities;
use crate::etcd::grpc::frame;
use crate::etcd::json::Json;
pub use crate::etcd::messages::*;
pub use crate::etcd::routes::{ROUTES, Route};

/// A connection to an etcd port. Clones share it.
#[derive(Clone, Debug)]
pub struct EtcdClient {
    requests: SendRequest<Bytes>,
    /// Further headers of each call.
    pub metadata: HeaderMap,
}

/// A call in progress. Dropping it cancels the call.
#[derive(Debug)]
pub struct EtcdCall {
    requests: SendStream<Bytes>,
    /// Yields the headers of the response.
    head: ResponseFuture,
    /// The body of the response; `None` until the headers have arrived.
    responses: Option<RecvStream>,
    /// The received bytes that were not returned yet.
    buffer: BytesMut,
}

impl EtcdClient {
    /// Connects to a port of this machine, with the default window of HTTP/2.
    pub async fn connect(port: u16) -> Result<Self, Status> {
        Self::connect_with_window(port, 65_535).await
    }

    /// Connects, and lets the server send `window_bytes` per call before the client reads them.
    pub async fn connect_with_window(port: u16, window_bytes: u32) -> Result<Self, Status> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await.map_err(unavailable)?;
        socket.set_nodelay(true).map_err(unavailable)?;
        let handshake =
            Builder::new().initial_window_size(window_bytes).initial_connection_window_size(16 << 20).handshake(socket);
        let (requests, connection) = handshake.await.map_err(unavailable)?;
        tokio::spawn(connection);
        Ok(Self { requests, metadata: HeaderMap::new() })
    }

    /// Sends the token of this user with all later calls.
    pub async fn log_in(&mut self, name: &str, password: &str) -> Result<(), Status> {
        let request = AuthenticateRequest { name: name.into(), password: password.into() };
        let response: AuthenticateResponse = self.call("/etcdserverpb.Auth/Authenticate", &request).await?;
        self.metadata.insert("token", response.token.parse().map_err(unavailable)?);
        Ok(())
    }

    /// Makes a call with one request and one response. `method` is a path such as `/etcdserverpb.KV/Put`.
    pub async fn call<A: Message + Default>(&self, method: &'static str, request: &impl Message) -> Result<A, Status> {
        let mut call = self.open(method).await?;
        call.requests.send_data(framed(request), true).map_err(unavailable)?;
        let response = call.next().await?.ok_or_else(|| Status::internal("the call has no response"))?;
        // The status follows the response, and may still be an error.
        call.next::<()>().await.map(|_| response)
    }

    /// Begins a call with any number of messages.
    pub async fn open(&self, method: &'static str) -> Result<EtcdCall, Status> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(Authority::from_static("localhost"));
        let mut request =
            Request::post(uri.path_and_query(method).build().map_err(unavailable)?).body(()).map_err(unavailable)?;
        request.headers_mut().clone_from(&self.metadata);
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
        let mut sender = self.requests.clone().ready().await.map_err(unavailable)?;
        let (head, requests) = sender.send_request(request, false).map_err(unavailable)?;
        Ok(EtcdCall { requests, head, responses: None, buffer: BytesMut::new() })
    }

    /// Sends a request that isn't gRPC on the same connection, as a proxy does for the gateway and the probes.
    pub async fn http(&self, method: &str, path: &str, body: &str) -> Result<Response<RecvStream>, Status> {
        let request = Request::builder().method(method).uri(format!("http://localhost{path}"));
        let mut request = request.body(()).map_err(unavailable)?;
        request.headers_mut().clone_from(&self.metadata);
        let mut sender = self.requests.clone().ready().await.map_err(unavailable)?;
        let (response, mut stream) = sender.send_request(request, false).map_err(unavailable)?;
        // The server may have answered and closed the stream already.
        drop(stream.send_data(body.to_owned().into(), true));
        response.await.map_err(unavailable)
    }
}

impl EtcdCall {
    /// Queues a request.
    pub fn send(&mut self, request: &impl Message) -> Result<(), Status> {
        self.requests.send_data(framed(request), false).map_err(unavailable)
    }

    /// Returns the next response, or `None` after the last one. Dropping the future loses nothing.
    pub async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Status> {
        let responses = match &mut self.responses {
            Some(responses) => responses,
            // The first call waits for the headers. They have the status if the call has failed at once.
            none => {
                let (head, responses) = (&mut self.head).await.map_err(unavailable)?.into_parts();
                check(&head.headers)?;
                none.insert(responses)
            }
        };
        loop {
            // The buffer may already have a whole message.
            if let Some(([_, length @ ..], rest)) = self.buffer.split_first_chunk::<5>()
                && let length = u32::from_be_bytes(*length) as usize
                && rest.len() >= length
            {
                self.buffer.advance(5);
                return A::decode(self.buffer.split_to(length).freeze()).map(Some).map_err(unavailable);
            }

            let Some(data) = responses.data().await.transpose().map_err(unavailable)? else {
                let trailers = responses.trailers().await.map_err(unavailable)?.unwrap_or_default();
                check(&trailers)?;
                return Ok(None);
            };
            // This reopens the window of HTTP/2, so that the server can send more.
            responses.flow_control().release_capacity(data.len()).map_err(unavailable)?;
            self.buffer.extend_from_slice(&data);
        }
    }
}

/// Encodes a request as the body for the JSON gateway.
#[expect(private_bounds, reason = "all messages of this module implement it")]
pub fn to_json(request: &impl Json) -> Vec<u8> {
    let mut body = Vec::new();
    request.write(&[], &mut body);
    body
}

/// Encodes a request with its prefix.
fn framed(request: &impl Message) -> Bytes {
    let mut bytes = Vec::with_capacity(5 + request.encoded_len());
    frame(request, &mut bytes);
    bytes.into()
}

/// Fails if these headers or trailers have a status of gRPC other than OK.
fn check(headers: &HeaderMap) -> Result<(), Status> {
    let is_ok = headers.get("grpc-status").is_none_or(|code| code == "0");
    if is_ok { Ok(()) } else { Status::from_header_map(headers).map_or(Ok(()), Err) }
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
