//! A server that completes the handshake, and leaves all responses to the test.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raft_core::GroupId;
use raft_net_tcp::internals::frame::{self, CLIENT_FRAME_BYTES_MAX, FrameKind, FrameReader};
use raft_net_tcp::internals::handshake::{Hello, PROTOCOL_VERSION, Role};
use raft_net_tcp::internals::protocol::{RequestBody, Response, ResponseBody};
use raft_typed::codec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::cluster::{PATIENCE, cluster_id};

pub(crate) struct FakeServer {
    socket: TcpStream,
    frames: FrameReader,
}

impl FakeServer {
    /// Answers all requests of a client in the background, and returns the address.
    pub(crate) async fn spawn(
        server: u32,
        client: u64,
        respond: impl FnMut(RequestBody<'_>) -> ResponseBody + Send + 'static,
    ) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let respond = Arc::new(Mutex::new(respond));
        tokio::spawn(async move {
            loop {
                let mut connection = Self::accept(&listener, server.into(), client).await;
                let respond = respond.clone();
                tokio::spawn(async move {
                    while let Some((number, body)) = connection.next_request().await {
                        let response = (respond.lock().unwrap())(codec::decode(&body).unwrap());
                        connection.respond(number, response).await;
                    }
                });
            }
        });
        address
    }

    pub(crate) async fn accept(listener: &TcpListener, server: u64, client: u64) -> Self {
        let (socket, _) = timeout(PATIENCE, listener.accept()).await.expect("a client connects").unwrap();
        let mut connection = Self { socket, frames: FrameReader::new(CLIENT_FRAME_BYTES_MAX) };
        // A client may give up a connection before its hello.
        let Some((kind, _)) = connection.receive().await else {
            return Box::pin(Self::accept(listener, server, client)).await;
        };
        assert_eq!(kind, FrameKind::Hello);
        connection.socket.write_all(&hello(server, client, Role::Server)).await.unwrap();
        connection
    }

    /// Completes a second handshake, as the server at the far end of a tunnel.
    pub(crate) async fn accept_in_tunnel(&mut self, server: u64, client: u64) {
        assert_eq!(self.receive().await.unwrap().0, FrameKind::Hello);
        self.socket.write_all(&hello(server, client, Role::Server)).await.unwrap();
    }

    pub(crate) async fn next_request(&mut self) -> Option<(u64, Bytes)> {
        let (kind, body) = self.receive().await?;
        assert_eq!(kind, FrameKind::Request);
        let number = u64::from_le_bytes(body[..8].try_into().unwrap());
        Some((number, body.slice(8..)))
    }

    pub(crate) async fn respond(&mut self, number: u64, body: ResponseBody) {
        self.socket.write_all(&framed(FrameKind::Response, &Response { number, body })).await.unwrap();
    }

    async fn receive(&mut self) -> Option<(FrameKind, Bytes)> {
        loop {
            if let Some(frame) = self.frames.next_frame().unwrap() {
                return Some((frame.kind, Bytes::copy_from_slice(frame.body)));
            }
            let reading = self.socket.read_buf(self.frames.read_buffer());
            if timeout(PATIENCE, reading).await.expect("the client sends something").unwrap() == 0 {
                return None;
            }
        }
    }
}

/// The first frame of a connection.
pub(crate) fn hello(sender: u64, receiver: u64, role: Role) -> Vec<u8> {
    let hello = Hello {
        version: PROTOCOL_VERSION,
        cluster: cluster_id(),
        sender,
        receiver: Some(receiver),
        role,
        group: GroupId(0),
        process: 1,
    };
    framed(FrameKind::Hello, &hello)
}

pub(crate) fn framed(kind: FrameKind, value: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    assert!(frame::encode_into(kind, value, frame::PEER_FRAME_BYTES_MAX, &mut bytes));
    bytes
}
