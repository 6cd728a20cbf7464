//! A connection of an etcd client: its admission, its socket, and its share of the memory of all clients.
//!
//! The listener calls `admit` for each new socket. That reads the first bytes, and hands the connection to `http2.rs`
//! or `gateway/http1.rs`.
//!
//! A client can send large requests, and then not read the responses. So that it cannot fill the memory, all clients
//! share a *budget* (fault N5). Each part of a call that holds memory has a `Reservation`, and the connection reports
//! their sum to the budget. A call fails if its reservation cannot grow.
//!
//! A connection is *unauthenticated* until a user has called on it. Such connections share a small part of the budget,
//! and are closed first when the port is full. So they cannot lock out the users (fault N14).

use std::cell::{Cell, RefCell};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{Buf, Bytes};
use http::HeaderMap;
use raft_net_tcp::internals::{AcceptedSocket, ConnectionPlace};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf, copy, sink};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tonic::Status;

use super::lease::schedule::RenewalActivity;
use super::reconnect::Reconnect;
use super::{CallFacts, EtcdServer, Handler, call_options, error, gateway, http2};
use crate::local::LocalStore;
use crate::local::download_log::DownloadLog;

/// The state that the calls of one connection share.
pub(super) struct Connection {
    pub(super) server: Arc<EtcdServer>,
    /// The token of the last call, and the store for its user. Further calls with the same token reuse the store.
    last_caller: RefCell<(Vec<u8>, Rc<LocalStore>)>,
    /// A random number that identifies this client, so that the queues of writes and logins can serve the clients
    /// round-robin.
    pub(super) id: u64,
    pub(super) downloads: DownloadLog,
    pub(super) reconnect: Reconnect,
    pub(super) renewals: RenewalActivity,
    /// Held while the metrics are collected for this client. The budget doesn't count them until they are complete, so
    /// concurrent requests over HTTP/2 must take turns.
    pub(super) metrics_lock: Mutex<()>,
    socket: RefCell<AcceptedSocket>,
    /// The entry in the table of open connections, which a new connection may take if the port is full.
    place: ConnectionPlace,
    /// Whether no user has called yet.
    is_unauthenticated: Cell<bool>,
    /// Invariant: the sum of all reservations.
    reserved_bytes: Cell<usize>,
    /// Invariant: the remaining bytes of all payloads.
    unsent_bytes: Cell<usize>,
    /// Whether a part of a payload was sent since the last check in `stalled`.
    has_sent: Cell<bool>,
    /// The input that the socket may still return. It pauses at 0, and wakes no task: the protocol must then raise this
    /// number, and read again.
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

/// The socket for the HTTP library.
pub(super) struct SharedSocket {
    connection: Rc<Connection>,
    /// The bytes that were read to select the protocol. The input begins with them.
    head: Bytes,
}

/// Waits for the head of the first request, and then starts the task of the connection. Closes the socket if no head
/// arrives, or if the port has no room.
pub(super) async fn admit(server: Arc<EtcdServer>, mut socket: AcceptedSocket) {
    let Some(head) = read_head(&mut socket).await else { return };
    let id = rand::random();
    // The connection begins as unauthenticated, because the user is known only with a call.
    let Some(place) = server.open.admit(id, false) else { return };
    let store = server.store.for_client().with_client_address(format!("{} (etcd)", socket.address()));
    let opened = Instant::now();
    let connection = Connection {
        server: server.clone(),
        last_caller: RefCell::new((Vec::new(), store.for_socket(&socket, None).into())),
        id,
        downloads: DownloadLog::default(),
        reconnect: Reconnect::new(opened),
        renewals: RenewalActivity::new(opened),
        metrics_lock: Mutex::new(()),
        socket: socket.into(),
        place,
        is_unauthenticated: Cell::new(true),
        reserved_bytes: Cell::new(0),
        unsent_bytes: Cell::new(0),
        has_sent: Cell::new(false),
        readable_bytes: Cell::new(usize::MAX),
    };

    // The guard delays a stop of the server, so that the connection can complete its calls.
    let mut stop = server.store.inbox.stop_guard();
    spawn_local(async move {
        let connection = Rc::new(connection);
        // Every connection of HTTP/2 begins with this text.
        let is_http2 = head.starts_with(b"PRI * HTTP/2.0");
        let socket = SharedSocket { connection: connection.clone(), head };
        let serve = async {
            if is_http2 {
                http2::serve(&connection, socket, &mut stop).await
            } else {
                gateway::http1::serve(&connection, socket, &mut stop).await
            }
        };
        tokio::select! {
            () = serve => {}
            () = connection.stalled() => {}
            () = connection.place.evicted() => {}
        }
    });
}

/// Reads until an empty line, and returns all bytes so far. That line ends the head of HTTP/1.1, and also the first
/// part of the preface of HTTP/2. Returns `None` if the input ends first, or the head is too long.
async fn read_head(socket: &mut AcceptedSocket) -> Option<Bytes> {
    let mut head = Vec::with_capacity(512);
    let mut searched = 0;
    while !head.get(searched..)?.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        // The four bytes may be split between two reads, so the next search includes the last three.
        searched = head.len().saturating_sub(3);
        let room = HEAD_BYTES_MAX.saturating_sub(head.len());
        let count = socket.take(room as u64).read_buf(&mut head).await.ok()?;
        if count == 0 {
            return None;
        }
    }
    Some(head.into())
}

impl Connection {
    /// Returns an empty reservation.
    pub(super) fn reservation(self: &Rc<Self>) -> Reservation {
        Reservation { connection: self.clone(), bytes: Cell::new(0) }
    }

    /// Returns the context for a new call. Its user is that of the token in `headers`, or else that of the client's
    /// certificate.
    pub(super) fn handler(self: &Rc<Self>, headers: &HeaderMap) -> Handler {
        let token = call_options::token(headers);
        let (last_token, store) = &mut *self.last_caller.borrow_mut();
        if token != last_token {
            let given_token = if token.is_empty() { None } else { Some(token) };
            *store = store.for_socket(&self.socket.borrow(), given_token).into();
            *last_token = token.into();
        }
        Handler {
            store: store.clone(),
            memory: self.reservation(),
            may_have_written: Cell::new(false),
            facts: CallFacts::new(),
        }
    }

    pub(super) fn ip(&self) -> IpAddr {
        self.socket.borrow().ip()
    }

    /// Whether the connection has no call and no unsent response.
    pub(super) fn is_idle(&self) -> bool {
        self.reserved_bytes.get() == 0
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        self.is_unauthenticated.get()
    }

    /// Marks the connection as authenticated, and takes its memory out of the budget for unauthenticated ones.
    pub(super) fn count_as_client(&self) {
        if self.is_unauthenticated.get() {
            self.is_unauthenticated.set(false);
            self.place.authenticate();
            self.server.unauthenticated_bytes.fetch_sub(self.reserved_bytes.get(), Relaxed);
        }
    }

    /// Reads and drops all input, until the client closes the connection.
    pub(super) async fn discard_input(self: &Rc<Self>) {
        // Nobody would end a pause of the input here, so lift its limit.
        self.readable_bytes.set(usize::MAX);
        let mut socket = SharedSocket { connection: self.clone(), head: Bytes::new() };
        drop(copy(&mut socket, &mut sink()).await);
    }

    /// Ends when the client has read nothing of its large responses for a whole period. A slow watcher has only a small
    /// response waiting, so it stays connected.
    async fn stalled(&self) {
        let limits = &self.server.limits;
        let mut was_full = false;
        loop {
            sleep(limits.client_stall_max).await;
            let is_full = self.unsent_bytes.get() > limits.client_queue_bytes_max;
            let has_sent = self.has_sent.take();
            // One check is not enough: the responses may have been queued just before it.
            if was_full && is_full && !has_sent {
                return;
            }
            was_full = is_full;
        }
    }

    /// Records the new sum of all reservations. Returns whether it fits into the budget. The sum is recorded in either
    /// case.
    fn set_reserved(&self, bytes: usize) -> bool {
        let previous = self.reserved_bytes.replace(bytes);
        // A full port closes idle connections to make room.
        let idle_since = if bytes == 0 { Some(Instant::now()) } else { None };
        self.place.set_idle_since(idle_since);
        let fits = self.socket.borrow_mut().count_buffers(bytes);
        if !self.is_unauthenticated() {
            return fits;
        }

        let EtcdServer { unauthenticated_bytes, limits, .. } = &*self.server;
        unauthenticated_bytes.update(Relaxed, Relaxed, |all| all.saturating_sub(previous).saturating_add(bytes));
        // All unauthenticated connections together get an eighth of the budget. The rest stays free for the users.
        let fits_shared_part = unauthenticated_bytes.load(Relaxed) <= limits.client_buffers_bytes_max / 8;
        // A small amount is exempt, so that other unauthenticated clients cannot prevent a login.
        let is_small = bytes <= HEAD_BYTES_MAX;
        fits && (is_small || fits_shared_part)
    }
}

impl Reservation {
    /// Adds `bytes` to this reservation, and fails if the budget is exceeded. The bytes count even then, until they are
    /// released.
    ///
    /// The error is Unavailable. After any other one, clients would give up their watches, or assume that a write was
    /// refused.
    pub(super) fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.bytes.update(|own| own.saturating_add(bytes));
        let fits = self.connection.set_reserved(self.connection.reserved_bytes.get().saturating_add(bytes));
        if fits { Ok(()) } else { Err(error::out_of_memory()) }
    }

    /// Like [`grow`](Self::grow), up to a size of `bytes`. Never fails if this reservation has that size already.
    pub(super) fn grow_to(&self, bytes: usize) -> Result<(), Status> {
        let missing = bytes.saturating_sub(self.bytes.get());
        if missing == 0 { Ok(()) } else { self.grow(missing) }
    }

    /// Returns up to `bytes` of this reservation to the budget.
    pub(super) fn shrink(&self, bytes: usize) {
        let bytes = bytes.min(self.bytes.get());
        if bytes > 0 {
            self.bytes.update(|own| own - bytes);
            self.connection.set_reserved(self.connection.reserved_bytes.get().saturating_sub(bytes));
        }
    }

    /// Returns the whole reservation to the budget. It can grow again afterwards.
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
    /// Counts an encoded message towards the budget, in place of `reserved`, which is empty afterwards. Fails if the
    /// message needs more than that and does not fit, unless it is very short.
    pub(super) fn new(reserved: &Reservation, bytes: Vec<u8>) -> Result<Self, Status> {
        let payload = Self::uncounted(&reserved.connection, bytes);
        payload.memory.bytes.swap(&reserved.bytes);
        payload.memory.shrink(payload.memory.bytes.get().saturating_sub(payload.bytes.len()));
        match payload.memory.grow_to(payload.bytes.len()) {
            Err(error) if payload.bytes.len() > ALWAYS_SENT_BYTES_MAX => Err(error),
            _ => Ok(payload),
        }
    }

    /// Wraps a short text, such as an error, that must be sent even if the budget is used up.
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
        // `http2.rs` ends this pause, and wakes the task itself.
        if self.connection.readable_bytes.get() == 0 {
            return Poll::Pending;
        }

        if self.head.is_empty() {
            ready!(Pin::new(&mut *self.connection.socket.borrow_mut()).poll_read(context, buffer))?;
        } else {
            let count = self.head.len().min(buffer.remaining());
            buffer.put_slice(&self.head.split_to(count));
        }

        self.connection.readable_bytes.update(|bytes| bytes.saturating_sub(buffer.filled().len() - start));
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

/// A response up to this size is sent even if the budget is used up. That covers the response to a plain write, whose
/// outcome a refusal would hide.
const ALWAYS_SENT_BYTES_MAX: usize = 256;

/// The most bytes in the headers of a request, in both protocols.
pub(super) const HEAD_BYTES_MAX: usize = 16 << 10;
