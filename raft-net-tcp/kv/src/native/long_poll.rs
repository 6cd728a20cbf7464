//! Watches of a [`KvClient`](crate::KvClient): it asks one server for the next events, and the server responds as soon as it has some.
//!
//! A request names its position in the history, so the server keeps no state between requests, and any server can answer the next one.

use std::time::Duration;

use raft_core::status::Readiness;
use raft_kv::store::EventPage;
use raft_kv::watch::{EventFilter, EventPosition};
use raft_net_tcp::{Error, Rejection};
use tokio::time::timeout;

use crate::local::{Consistency, LocalError, LocalStore};
use crate::native::request::PollRequest;

/// Returns the next events of a watch, or an empty page if there are none in time.
pub(super) async fn poll(store: &LocalStore, request: PollRequest) -> Result<EventPage, LocalError> {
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
        // A server that is cut off from the leader has no events either. The client must switch to another one.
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
