//! The server's side of the watches of a [`KvClient`](crate::KvClient). They use long polling: the client asks one
//! server for the next events, and the server responds as soon as it has some.
//!
//! A request names its position in the history, the store's list of recent changes. So the server keeps no state
//! between requests, and any server can answer the next one.

use std::time::Duration;

use raft_core::status::Readiness;
use raft_kv::internals::{EventFilter, EventPosition};
use raft_kv::store::EventPage;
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

    // A large revision takes several pages, and the client holds its events back until it has the last page. The rest
    // may have no event for these keys, so waiting for one would delay those that the client already has.
    let continues_revision = skip > 0 && from <= revision;
    if !waits || continues_revision {
        return watcher.read().await;
    }

    match timeout(POLL_WAIT, watcher.next()).await {
        Ok(page) => page,
        // A server that is cut off from the leader has no events either. The client must switch to another one.
        Err(_) if !is_ready(store) => Err(Error::from(Rejection::Timeout).into()),
        // An empty page still moves the client past the changes of other keys, before the history loses them.
        Err(_) => watcher.read().await,
    }
}

/// Waits until this server has all completed writes, unless it is ready. A new or restarted server passes through old
/// states, whose users must not decide who may read.
async fn catch_up(store: &LocalStore) -> Result<(), Error> {
    if is_ready(store) { Ok(()) } else { Box::pin(store.read(Consistency::Linearizable, |_| ())).await }
}

/// Whether this server has a leader, and has caught up.
fn is_ready(store: &LocalStore) -> bool {
    store.inbox.status().borrow().as_ref().is_some_and(|status| status.read_readiness == Readiness::Ready)
}

/// After this time without events, the server responds anyway. So the client notices a server that hangs.
pub(crate) const POLL_WAIT: Duration = Duration::from_secs(2);
