//! Connections that many clients share: one per route to a server.
//!
//! One task per connection sends all requests, so concurrent requests share one write and one read.
//!
//! If a client times out, and no response has arrived since its request, new requests use a new connection. Requests on
//! the old one can still complete.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio::task::{AbortHandle, yield_now};

use crate::client::connection::{ClientConnection, ConnectionError, ConnectionInfo, RequestBuffer, too_large_response};
use crate::client::routes::Route;
use crate::sync::lock;
use crate::wire::handshake::HandshakeError;
use crate::wire::protocol::{RequestBody, Response, ResponseBody};

/// Connections that clients share. Clones use the same connections. Their tasks run on the Tokio runtime of the client
/// that opens them.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionPool(Arc<Mutex<BTreeMap<Route, ConnectionSlot>>>);

/// Locked during the handshake, so that only one client opens a connection.
type ConnectionSlot = Arc<tokio::sync::Mutex<Option<SharedConnection>>>;

#[derive(Clone, Debug)]
pub(super) struct SharedConnection(Arc<ConnectionTask>);

#[derive(Debug)]
struct ConnectionTask {
    requests: Arc<SharedRequests>,
    info: Arc<ConnectionInfo>,
    task: AbortHandle,
}

#[derive(Debug)]
struct SharedRequests {
    state: Mutex<SharedRequestsState>,
    has_requests: Notify,
}

#[derive(Debug)]
struct SharedRequestsState {
    is_open: bool,
    unsent: RequestBuffer,
    waiting: BTreeMap<u64, oneshot::Sender<ResponseBody>>,
    last_response: Instant,
    silent_since: Option<Instant>,
}

impl ConnectionPool {
    pub(super) async fn get_or_connect(
        &self,
        route: &Route,
        connecting: impl Future<Output = Result<ClientConnection, HandshakeError>>,
    ) -> Result<SharedConnection, HandshakeError> {
        let slot = lock(&self.0).entry(route.clone()).or_default().clone();
        let mut slot = slot.lock().await;
        if let Some(connection) = slot.as_ref().filter(|connection| connection.is_open()) {
            return Ok(connection.clone());
        }
        Ok(slot.insert(SharedConnection::new(connecting.await?)).clone())
    }
}

impl SharedConnection {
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

    /// Returns `false` after [`SILENCE_MAX`] without a response or progress, even if every client gives up sooner (fault N4).
    pub(super) fn is_open(&self) -> bool {
        self.0.update(|state| {
            let is_recent = |time: Instant| time.elapsed() < SILENCE_MAX;
            state.is_open &=
                state.silent_since.is_none_or(is_recent) || is_recent(lock(&self.0.info.activity).last_sign);
            state.is_open
        })
    }

    pub(super) async fn request(&self, body: RequestBody<'_>) -> Option<ResponseBody> {
        let requests = &*self.0.requests;
        let (sender, response) = oneshot::channel();
        let number = {
            let mut state = requests.lock();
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

    /// If no response has arrived since `sent`, the connection accepts no new requests.
    pub(super) fn report_timeout(&self, sent: Instant) {
        self.0.update(|state| state.is_open &= state.last_response >= sent);
    }
}

impl ConnectionTask {
    fn update<R>(&self, update: impl FnOnce(&mut SharedRequestsState) -> R) -> R {
        let (result, is_unused) = {
            let mut state = self.requests.lock();
            (update(&mut state), !state.is_open && state.waiting.is_empty())
        };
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
    fn lock(&self) -> MutexGuard<'_, SharedRequestsState> {
        lock(&self.state)
    }

    fn complete(&self, Response { number, body }: Response) {
        if let Some(sender) = self.lock().waiting.remove(&number) {
            // The client may have stopped waiting.
            let _ = sender.send(body);
        }
    }

    fn record_response(&self) {
        let mut state = self.lock();
        let now = Instant::now();
        state.last_response = now;
        state.silent_since = (!state.waiting.is_empty()).then_some(now);
    }
}

struct RequestGuard<'a> {
    connection: &'a ConnectionTask,
    number: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.connection.update(|state| state.waiting.remove(&self.number));
    }
}

struct CloseOnDrop(Arc<SharedRequests>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_open = false;
        state.waiting.clear();
    }
}

async fn run(mut connection: ClientConnection, requests: CloseOnDrop) -> Result<(), ConnectionError> {
    let requests = &*requests.0;
    loop {
        tokio::select! {
            () = requests.has_requests.notified() => {
                // Lets other clients add their requests to the same write.
                yield_now().await;
                connection.enqueue_all(&mut requests.lock().unsent);
            }
            response = connection.receive() => {
                requests.complete(response?);
                while let Some(response) = connection.received()? {
                    requests.complete(response);
                }
                requests.record_response();
            }
        }
    }
}

/// After this time without a response, a connection accepts no new requests.
const SILENCE_MAX: Duration = Duration::from_secs(3);
