//! A connection of an etcd client, and its share of the memory of all clients (fault N5).

use std::cell::{Cell, RefCell};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{Buf, Bytes};
use http::HeaderMap;
use raft_net_tcp::{AcceptedSocket, ConnectionPlace};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf, copy, sink};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tonic::Status;

use super::authority::AuthorityRepair;
use super::{EtcdServer, Handler, call_options, gateway, grpc};
use crate::local::LocalStore;

pub(super) struct Connection {
    pub(super) server: Rc<EtcdServer>,
    /// The token of the last call, and the store for its user.
    last_caller: RefCell<(Vec<u8>, Rc<LocalStore>)>,
    /// A random number.
    pub(super) id: u64,
    socket: RefCell<AcceptedSocket>,
    place: ConnectionPlace,
    /// Whether no user has called yet.
    is_unauthenticated: Cell<bool>,
    /// Invariant: the sum of all reservations.
    reserved_bytes: Cell<usize>,
    /// Invariant: the remaining bytes of all payloads.
    unsent_bytes: Cell<usize>,
    /// Whether a part of a payload was sent since the last check.
    has_sent: Cell<bool>,
    /// The input pauses at 0. The protocol must then raise this number, and read again.
    pub(super) readable_bytes: Cell<usize>,
}

/// Memory that counts towards the budget until this value is dropped. A connection without reservations is idle.
pub(super) struct Reservation {
    pub(super) connection: Rc<Connection>,
    bytes: Cell<usize>,
}

/// An encoded message. It counts towards the budget while the HTTP library holds it.
pub(super) struct Payload {
    bytes: Bytes,
    memory: Reservation,
}

/// The socket for the HTTP library. Its input begins with the bytes that were read to select the protocol.
pub(super) struct SharedSocket {
    connection: Rc<Connection>,
    head: Bytes,
    repair: AuthorityRepair,
}

/// Waits for the head of the first request, and then starts the task of the connection. It counts as unauthenticated until a user calls
/// (fault N14).
pub(super) async fn admit(server: Rc<EtcdServer>, mut socket: AcceptedSocket) {
    let Some(head) = read_head(&mut socket).await else { return };
    let id = rand::random();
    let Some(place) = server.open.admit(id, false) else { return };
    let (reserved_bytes, unsent_bytes, has_sent) = Default::default();
    let connection = Connection {
        server: server.clone(),
        last_caller: RefCell::new((Vec::new(), server.store.for_client().for_socket(&socket, None).into())),
        id,
        socket: socket.into(),
        place,
        is_unauthenticated: true.into(),
        reserved_bytes,
        unsent_bytes,
        has_sent,
        readable_bytes: usize::MAX.into(),
    };
    let mut stop = server.store.inbox.stop_guard();
    spawn_local(async move {
        let connection = Rc::new(connection);
        let is_grpc = head.starts_with(b"PRI * HTTP/2.0");
        let socket = SharedSocket { connection: connection.clone(), head, repair: AuthorityRepair::new(is_grpc) };
        let serve = async {
            if is_grpc {
                grpc::serve(&connection, socket, &mut stop).await
            } else {
                gateway::serve(&connection, socket, &mut stop).await
            }
        };
        tokio::select! {
            () = serve => {}
            () = connection.stalled() => {}
            () = connection.place.evicted() => {}
        }
    });
}

/// An empty line ends the head of HTTP/1.1, and also the first part of the preface of HTTP/2.
async fn read_head(socket: &mut AcceptedSocket) -> Option<Bytes> {
    let mut head = Vec::with_capacity(512);
    let mut searched = 0;
    while !head.get(searched..)?.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        searched = head.len().saturating_sub(3);
        let room = HEAD_BYTES_MAX.saturating_sub(head.len());
        socket.take(room as u64).read_buf(&mut head).await.ok().filter(|count| *count > 0)?;
    }
    Some(head.into())
}

impl Connection {
    pub(super) fn reservation(self: &Rc<Self>) -> Reservation {
        Reservation { connection: self.clone(), bytes: Cell::new(0) }
    }

    pub(super) fn handler(self: &Rc<Self>, headers: &HeaderMap) -> Handler {
        let token = call_options::token(headers);
        let (last_token, store) = &mut *self.last_caller.borrow_mut();
        if token != last_token {
            *store = store.for_socket(&self.socket.borrow(), (!token.is_empty()).then_some(token)).into();
            *last_token = token.into();
        }
        Handler {
            server: self.server.clone(),
            store: store.clone(),
            memory: self.reservation(),
            may_have_written: Cell::new(false),
        }
    }

    pub(super) fn host(&self) -> IpAddr {
        self.socket.borrow().host()
    }

    /// Whether the connection has no call and no unsent response.
    pub(super) fn is_idle(&self) -> bool {
        self.reserved_bytes.get() == 0
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        self.is_unauthenticated.get()
    }

    pub(super) fn count_as_client(&self) {
        if self.is_unauthenticated.get() {
            self.is_unauthenticated.set(false);
            self.place.authenticate();
            self.server.unauthenticated_bytes.update(|all| all.saturating_sub(self.reserved_bytes.get()));
        }
    }

    /// Ends when the client has closed the connection.
    pub(super) async fn discard_input(self: &Rc<Self>) {
        self.readable_bytes.set(usize::MAX);
        let mut socket =
            SharedSocket { connection: self.clone(), head: Bytes::new(), repair: AuthorityRepair::new(false) };
        drop(copy(&mut socket, &mut sink()).await);
    }

    /// Ends when the client has stopped reading large responses. A slow watcher has only a small one, so it stays connected.
    async fn stalled(&self) {
        let limits = &self.server.limits;
        let mut was_full = false;
        loop {
            sleep(limits.client_stall_max).await;
            let is_full = self.unsent_bytes.get() > limits.client_queue_bytes_max;
            if !self.has_sent.take() && was_full && is_full {
                return;
            }
            was_full = is_full;
        }
    }

    fn set_reserved(&self, bytes: usize) -> bool {
        let previous = self.reserved_bytes.replace(bytes);
        self.place.set_idle_since((bytes == 0).then(Instant::now));
        let fits = self.socket.borrow_mut().count_buffers(bytes);
        if !self.is_unauthenticated() {
            return fits;
        }
        let EtcdServer { unauthenticated_bytes, limits, .. } = &*self.server;
        unauthenticated_bytes.update(|all| all.saturating_sub(previous).saturating_add(bytes));
        // Other unauthenticated clients must not prevent a login.
        fits && (bytes <= HEAD_BYTES_MAX || unauthenticated_bytes.get() <= limits.client_buffers_bytes_max / 8)
    }
}

impl Reservation {
    /// Fails with Unavailable: after any other error, clients would give up their watches, or take a write for refused.
    pub(super) fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.bytes.update(|own| own.saturating_add(bytes));
        if self.connection.set_reserved(self.connection.reserved_bytes.get().saturating_add(bytes)) {
            return Ok(());
        }
        Err(Status::unavailable(
            "the requests, responses and watches of all clients need too much memory: read large ranges with a limit, or retry later",
        ))
    }

    pub(super) fn shrink(&self, bytes: usize) {
        let bytes = bytes.min(self.bytes.get());
        if bytes > 0 {
            self.bytes.update(|own| own - bytes);
            self.connection.set_reserved(self.connection.reserved_bytes.get().saturating_sub(bytes));
        }
    }

    pub(super) fn release(&self) {
        self.shrink(usize::MAX);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

impl Payload {
    pub(super) fn new(connection: &Rc<Connection>, bytes: Vec<u8>) -> Result<Self, Status> {
        let payload = Self::uncounted(connection, bytes);
        match payload.memory.grow(payload.bytes.len()) {
            Err(error) if payload.bytes.len() > ALWAYS_SENT_BYTES_MAX => Err(error),
            _ => Ok(payload),
        }
    }

    /// For a short text that must be sent even if the budget is used up.
    pub(super) fn uncounted(connection: &Rc<Connection>, bytes: Vec<u8>) -> Self {
        connection.unsent_bytes.update(|unsent| unsent.saturating_add(bytes.len()));
        Self { bytes: bytes.into(), memory: connection.reservation() }
    }
}

impl Buf for Payload {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.memory.connection.unsent_bytes.update(|unsent| unsent.saturating_sub(count));
        self.memory.connection.has_sent.set(true);
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.memory.connection.unsent_bytes.update(|unsent| unsent.saturating_sub(self.bytes.len()));
    }
}

impl AsyncRead for SharedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        if self.connection.readable_bytes.get() == 0 {
            return Poll::Pending;
        } else if self.head.is_empty() {
            ready!(Pin::new(&mut *self.connection.socket.borrow_mut()).poll_read(context, buffer))?;
        } else {
            let count = self.head.len().min(buffer.remaining());
            buffer.put_slice(&self.head.split_to(count));
        }
        self.connection.readable_bytes.update(|bytes| bytes.saturating_sub(buffer.filled().len() - start));
        self.repair.apply(buffer.filled_mut().get_mut(start..).unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SharedSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.connection.socket.borrow_mut()).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.connection.socket.borrow_mut()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.connection.socket.borrow_mut()).poll_shutdown(context)
    }
}

/// The response to a plain write is not refused, because that would hide its outcome.
const ALWAYS_SENT_BYTES_MAX: usize = 256;

/// The headers of a request, in both protocols.
pub(super) const HEAD_BYTES_MAX: usize = 16 << 10;
