//! Watches of a [`KvClient`](crate::KvClient): it asks one server for the next events, and the server responds as soon as it has some.
//!
//! A request names its position in the history, so the server keeps no state between requests, and any server can answer the next one.

use std::sync::Arc;
use std::time::Duration;

use raft_core::error::Refusal;
use raft_core::status::Readiness;
use raft_kv::store::EventPage;
use raft_kv::watch::{EventFilter, EventPosition};
use raft_net_tcp::{Error, Rejection};
use raft_typed::codec;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::local::{Consistency, LocalError, LocalStore};
use crate::native::request::{PollRequest, PollResponse};

#[derive(Clone)]
pub(crate) struct LongPolls {
    /// One permit per byte that the pending requests may occupy.
    memory: Arc<Semaphore>,
}

impl LongPolls {
    pub(crate) fn new() -> Self {
        Self { memory: Arc::new(Semaphore::new(PENDING_BYTES_MAX)) }
    }

    /// Returns the encoded [`PollResponse`].
    pub(crate) fn respond(
        &self,
        store: &LocalStore,
        request: PollRequest,
        request_bytes: usize,
    ) -> impl Future<Output = Result<Vec<u8>, Error>> + use<> {
        let bytes = u32::try_from(request_bytes.saturating_add(PENDING_OVERHEAD_BYTES)).unwrap_or(u32::MAX);
        let store = store.clone();
        let permit = self.memory.clone().try_acquire_many_owned(bytes);
        async move {
            let _permit = permit.map_err(|_| Rejection::Refused(Refusal::Overloaded))?;
            let response: PollResponse = match poll(&store, request).await {
                Ok(page) => Ok(page),
                Err(LocalError::Store(error)) => Err(error),
                Err(LocalError::Server(error)) => return Err(error),
            };
            Ok(codec::encode(&response))
        }
    }
}

async fn poll(store: &LocalStore, request: PollRequest) -> Result<EventPage, LocalError> {
    let PollRequest { keys, detail, from, skip, waits } = request;
    catch_up(store).await?;
    let position = EventPosition { revision: from, skip };
    let (mut watcher, revision) = store.watch(keys, Some(position), detail, EventFilter::default()).await?;
    // The rest of a revision may be empty.
    if !waits || skip > 0 && from <= revision {
        return watcher.read().await;
    }
    match timeout(POLL_WAIT, watcher.next()).await {
        Ok(page) => page,
        // A server that is cut off from the leader has no events either. The client must turn to another one.
        Err(_) if !is_ready(store) => Err(Error::from(Rejection::Timeout).into()),
        Err(_) => watcher.read().await,
    }
}

/// A new or restarted server passes through old states, whose users must not decide who may read.
async fn catch_up(store: &LocalStore) -> Result<(), Error> {
    if is_ready(store) { Ok(()) } else { Box::pin(store.read(Consistency::Linearizable, |_| ())).await }
}

fn is_ready(store: &LocalStore) -> bool {
    store.inbox.status().borrow().as_ref().is_some_and(|status| status.readiness == Readiness::Ready)
}

/// After this time without events, the server responds anyway. So the client notices a server that hangs.
pub(crate) const POLL_WAIT: Duration = Duration::from_secs(2);

/// For all clients together (fault N7).
const PENDING_BYTES_MAX: usize = 64 << 20;

/// The future and the watcher of a request.
const PENDING_OVERHEAD_BYTES: usize = 2 << 10;
