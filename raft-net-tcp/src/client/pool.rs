//! Connections that many clients share (`Client::share`): one per route to a server.
//!
//! A client sends one request at a time, so with a connection of its own it pays a write and a read for each request.
//! Here, clients put their requests into a common buffer. One task per connection sends that buffer, and passes each
//! response to the client that waits for its number. Concurrent requests thus share one write and one read.
//!
//! A client cannot simply close a connection that seems to hang, because other clients wait on it. So if a client times
//! out, and no response has arrived since its request, the connection only stops accepting requests. New requests use a
//! new connection, and the task of the old one ends when no client waits on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::{AbortHandle, yield_now};

use crate::client::connection::{ClientConnection, ConnectionError, ConnectionInfo, RequestBuffer, too_large_response};
use crate::client::routes::Route;
use crate::wire::handshake::HandshakeError;
use crate::wire::protocol::{RequestBody, Response, ResponseBody};

/// Connections that clients share. Clones use the same connections. Their tasks run on the Tokio runtime of the client
/// that opens them.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionPool(Arc<Mutex<BTreeMap<Route, ConnectionSlot>>>);

/// The current connection of a route. It is locked during the handshake, so that only one client opens a connection.
type ConnectionSlot = Arc<tokio::sync::Mutex<Option<SharedConnection>>>;

/// A handle of a shared connection.
#[derive(Clone, Debug)]
pub(super) struct SharedConnection(Arc<ConnectionTask>);

/// The task that owns the socket, and the state that it shares with the clients. Dropping this aborts the task.
#[derive(Debug)]
struct ConnectionTask {
    requests: Arc<SharedRequests>,
    info: Arc<ConnectionInfo>,
    task: AbortHandle,
}

/// The requests that the clients pass to the task.
#[derive(Debug)]
struct SharedRequests {
    state: Mutex<SharedRequestsState>,
    /// Wakes the task after a client has added a request.
    has_requests: Notify,
}

#[derive(Debug)]
struct SharedRequestsState {
    /// Whether new requests are accepted. Once it is `false`, it stays so.
    is_open: bool,
    unsent: RequestBuffer,
    /// The clients that wait for a response, by the number of their request.
    waiting: BTreeMap<u64, oneshot::Sender<ResponseBody>>,
    /// When the last response arrived, or else when the connection was opened.
    last_response: Instant,
    /// Since when a response has been due without any arriving. It stays set if the waiting clients give up.
    silent_since: Option<Instant>,
}

impl ConnectionPool {
    /// Returns the open connection of `route`. If there is none, opens one by awaiting `connecting`.
    pub(super) async fn get_or_connect(
        &self,
        route: &Route,
        connecting: impl Future<Output = Result<ClientConnection, HandshakeError>>,
    ) -> Result<SharedConnection, HandshakeError> {
        let slot = self.0.lock().entry(route.clone()).or_default().clone();
        let mut slot = slot.lock().await;
        if let Some(connection) = slot.as_ref().filter(|connection| connection.is_open()) {
            return Ok(connection.clone());
        }

        let connection = SharedConnection::new(connecting.await?);
        Ok(slot.insert(connection).clone())
    }
}

impl SharedConnection {
    /// Starts the task that serves `connection`.
    fn new(connection: ClientConnection) -> Self {
        let state = SharedRequestsState {
            is_open: true,
            unsent: RequestBuffer::default(),
            waiting: BTreeMap::new(),
            last_response: Instant::now(),
            silent_since: None,
        };
        let requests = Arc::new(SharedRequests { state: Mutex::new(state), has_requests: Notify::new() });
        let info = connection.info.clone();
        let task = tokio::spawn(run(connection, CloseOnDrop(requests.clone()))).abort_handle();
        Self(Arc::new(ConnectionTask { requests, info, task }))
    }

    pub(super) fn info(&self) -> Arc<ConnectionInfo> {
        self.0.info.clone()
    }

    /// Returns whether the connection accepts new requests. That ends after [`SILENCE_MAX`] without a response or
    /// progress. Otherwise clients that all cancel their requests before a timeout would use a half-open connection
    /// forever (fault N4).
    pub(super) fn is_open(&self) -> bool {
        self.0.update(|state| {
            let is_recent = |time: Instant| time.elapsed() < SILENCE_MAX;
            let is_responsive =
                state.silent_since.is_none_or(is_recent) || is_recent(self.0.info.activity.lock().last_sign);
            state.is_open &= is_responsive;
            state.is_open
        })
    }

    /// Sends a request, and waits for its response without a time limit. Returns `None` if the connection accepts no
    /// requests, or breaks.
    pub(super) async fn request(&self, body: RequestBody<'_>) -> Option<ResponseBody> {
        let requests = &*self.0.requests;
        let (sender, response) = oneshot::channel();
        let number = {
            let mut state = requests.state.lock();
            if !state.is_open {
                return None;
            }
            let Some(number) = state.unsent.add(body) else { return Some(too_large_response()) };
            state.waiting.insert(number, sender);
            state.silent_since.get_or_insert_with(Instant::now);
            number
        };
        requests.has_requests.notify_one();

        let _guard = RequestGuard { connection: &self.0, number };
        response.await.ok()
    }

    /// Reports that a request from the time `sent` has timed out. If no response has arrived since then, the connection
    /// accepts no new requests. Otherwise the connection works, and only this request is slow.
    pub(super) fn report_timeout(&self, sent: Instant) {
        self.0.update(|state| state.is_open &= state.last_response >= sent);
    }
}

impl ConnectionTask {
    /// Changes the state. Then aborts the task, which closes the socket, if the connection accepts no new requests and
    /// no client waits on it.
    fn update<R>(&self, update: impl FnOnce(&mut SharedRequestsState) -> R) -> R {
        let mut state = self.requests.state.lock();
        let result = update(&mut state);
        let is_unused = !state.is_open && state.waiting.is_empty();
        drop(state);
        if is_unused {
            self.task.abort();
        }
        result
    }
}

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SharedRequests {
    /// Passes a response to the client that waits for it.
    fn complete(&self, Response { number, body }: Response) {
        if let Some(sender) = self.state.lock().waiting.remove(&number) {
            // The client may have stopped waiting.
            let _ = sender.send(body);
        }
    }

    /// Notes that responses have arrived. For the requests that still wait, the silence begins again.
    fn record_response(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.last_response = now;
        state.silent_since = if state.waiting.is_empty() { None } else { Some(now) };
    }
}

/// Removes a request from `waiting` when its client stops waiting, also after a timeout or a cancellation.
struct RequestGuard<'a> {
    connection: &'a ConnectionTask,
    number: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.connection.update(|state| state.waiting.remove(&self.number));
    }
}

/// Fails all waiting requests when the task ends, whether by an error or because it is aborted.
struct CloseOnDrop(Arc<SharedRequests>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_open = false;
        state.waiting.clear();
    }
}

/// The task of a connection: sends the requests of all clients and distributes the responses, until the connection
/// fails.
async fn run(mut connection: ClientConnection, requests: CloseOnDrop) -> Result<(), ConnectionError> {
    let requests = &*requests.0;
    loop {
        tokio::select! {
            () = requests.has_requests.notified() => {
                // Lets other clients add their requests to the same write.
                yield_now().await;
                connection.enqueue_all(&mut requests.state.lock().unsent);
            }
            // `receive` also writes the enqueued requests.
            response = connection.receive() => {
                requests.complete(response?);
                // One read may have brought many responses.
                while let Some(response) = connection.received()? {
                    requests.complete(response);
                }
                requests.record_response();
            }
        }
    }
}

/// After this time without a response or progress, a connection accepts no new requests. It is well above the default
/// `attempt_max` of 1 s, so that normally the timeout of a client decides.
const SILENCE_MAX: Duration = Duration::from_secs(3);
