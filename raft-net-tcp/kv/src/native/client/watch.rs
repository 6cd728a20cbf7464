//! The methods of [`KvClient`] that follow the changes of keys, and read their earlier ones.
//!
//! The store numbers its changes with *revisions*, and keeps the recent ones in its *history*. A [`KeyWatch`] is a
//! position in that history. It asks one server for the events after that position, and the server responds once it has
//! some (`long_poll.rs`). All servers have the same history, so after a failure the watch continues on another one.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use raft_core::NodeId;
use raft_kv::store::{CanonicalKey, EventDetail, KeyEvent, KeyRange, KeyRecord, RangeQuery, StoreError};
use raft_net_tcp::{ClientError, ClientResponse};
use raft_typed::codec;
use tokio::time::sleep;

use super::KvClient;
use crate::native::error::KvError;
use crate::native::long_poll::POLL_WAIT;
use crate::native::request::{PollRequest, PollResponse, StoreRequest};

/// The changes of a range of keys: in order, without gaps and without repeats, also if servers fail.
///
/// ```no_run
/// # use raft_net_kv::{EventDetail, KeyRange};
/// # async fn example(mut client: raft_net_kv::KvClient) -> Result<(), raft_net_kv::KvError> {
/// let keys = KeyRange::prefix("services/");
/// let present = client.range(keys.clone()).await?.value;
/// let mut watch = client.watch(keys, Some(present.revision + 1), EventDetail::Values).await?;
/// loop {
///     for event in watch.next().await? {
///         println!("{:?} is now {:?}", event.key, event.new);
///     }
/// }
/// # }
/// ```
///
/// It is also a [`Stream`] of the results of [`next`](Self::next), which ends after [`KvError::WatchBehind`].
///
/// # Panics
/// Waiting for events panics outside a Tokio runtime. As for a [`KvClient`], enable its I/O and time drivers.
pub struct KeyWatch {
    /// The request for the next page. It is kept here, so that it continues if the caller drops the future of `next`.
    running: NextPage,
    next_revision: u64,
    has_fallen_behind: bool,
}

/// Returns its cursor together with the result.
type NextPage = Pin<Box<dyn Future<Output = (Cursor, Result<Vec<KeyEvent>, KvError>)> + Send + Sync>>;

/// A position in the history, and the server from which it reads.
struct Cursor {
    /// A client with the timeouts of the user. Its clones search for a server.
    template: KvClient,
    /// The server that is polled. `None` after a failure, until another one is found.
    source: Option<Source>,
    /// The next request, which contains the position of the watch.
    request: PollRequest,
    /// The first events of the revision `request.from`, if that is too large for one page. They are held back until the
    /// revision is complete.
    incomplete: Vec<KeyEvent>,
}

/// A server, and a client whose timeouts allow for a long poll.
#[derive(Debug)]
struct Source {
    server: NodeId,
    client: KvClient,
}

/// The values that a key has had.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyHistory {
    /// The oldest first. The first one may be from before `complete_since`: it has the value that the key had then.
    pub events: Vec<KeyEvent>,
    /// Changes before this revision may be missing, because they were compacted. It is 1 if none are.
    pub complete_since: u64,
}

impl KvClient {
    /// Watches `keys` from the revision `from` on, or with `None`, from the next change. The watch uses a
    /// [clone](Clone) of this client.
    pub async fn watch(&mut self, keys: KeyRange, from: Option<u64>, detail: EventDetail) -> Result<KeyWatch, KvError> {
        Ok(KeyWatch::new(self.cursor(keys, from, detail).await?))
    }

    /// Finds a server, and returns the position at which such a watch begins.
    async fn cursor(&mut self, keys: KeyRange, from: Option<u64>, detail: EventDetail) -> Result<Cursor, KvError> {
        let ClientResponse { server, value: status, .. } = self.store_status().await?;
        let from = from.unwrap_or(status.revision.saturating_add(1));
        let request = PollRequest { keys, detail, from, skip: 0, waits: true };
        let source = Some(Source::new(server, self.clone()));
        Ok(Cursor { template: self.clone(), source, request, incomplete: Vec::new() })
    }

    /// Returns the changes of `key` that are still in the history.
    pub async fn history(&mut self, key: impl Into<CanonicalKey>) -> Result<KeyHistory, KvError> {
        let (pages, complete_since) = self.history_pages(key.into(), |events| events).await?;
        Ok(KeyHistory { events: pages.into_iter().flatten().collect(), complete_since })
    }

    /// Like [`history`](Self::history), but keeps only the result of `convert` for each page of events. Also returns
    /// [`KeyHistory::complete_since`].
    #[doc(hidden)]
    pub async fn history_pages<T>(
        &mut self,
        key: CanonicalKey,
        convert: impl Fn(Vec<KeyEvent>) -> T,
    ) -> Result<(Vec<T>, u64), KvError> {
        let keys = KeyRange::key(key);
        let current = self.range(RangeQuery::new(keys.clone())).await?.value;
        let mut cursor = self.cursor(keys, Some(1), EventDetail::PreviousValues).await?;
        cursor.request.waits = false;

        let mut pages = Vec::new();
        let mut complete_since = 1;
        let mut margin = 0_u64;
        loop {
            match cursor.poll().await {
                Ok(mut events) => {
                    // The last page may reach beyond the revision that was read at the start.
                    events.retain(|event| event.revision <= current.revision);
                    // Begin with the value that the key had before these events.
                    if pages.is_empty() {
                        let oldest = events.first().and_then(|first| first.previous.clone());
                        events.splice(..0, oldest.map(event_of));
                    }
                    if !events.is_empty() {
                        pages.push(convert(events));
                    }
                }
                // The history no longer has our position, so begin again at its oldest revision. A busy store loses
                // revisions all the time, and may overtake the watch again. So each attempt skips a larger margin.
                Err(KvError::WatchBehind { oldest, .. }) => {
                    pages.clear();
                    complete_since = oldest.saturating_add(margin);
                    cursor.request.from = complete_since;
                    cursor.request.skip = 0;
                    cursor.incomplete = Vec::new();
                    margin = margin.saturating_mul(4).max(16);
                }
                Err(error) => return Err(error),
            }
            if cursor.request.from > current.revision {
                break;
            }
        }

        // Without any event, the key has had its current value all along.
        if pages.is_empty() {
            pages.push(convert(current.records.into_iter().map(event_of).collect()));
        }
        Ok((pages, complete_since))
    }
}

impl KeyWatch {
    fn new(mut cursor: Cursor) -> Self {
        let next_revision = cursor.request.from;
        let running = Box::pin(async move {
            let result = cursor.poll().await;
            (cursor, result)
        });
        Self { running, next_revision, has_fallen_behind: false }
    }

    /// Waits for the next changes. The result is never empty, and has only whole revisions.
    ///
    /// # Errors
    /// [`KvError::WatchBehind`] is final. After another error, such as a long time without a leader, the next call
    /// continues.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If another branch of `tokio::select!` completes first, no change is lost, and the
    /// next call continues the same request.
    pub async fn next(&mut self) -> Result<Vec<KeyEvent>, KvError> {
        poll_fn(|context| self.poll_events(context)).await
    }

    /// The first revision whose events have not been returned. Another watch can continue from there.
    #[must_use]
    pub const fn next_revision(&self) -> u64 {
        self.next_revision
    }

    /// Drives the requests until one has events, or fails.
    fn poll_events(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<KeyEvent>, KvError>> {
        loop {
            let (cursor, result) = ready!(self.running.as_mut().poll(context));
            *self = Self { has_fallen_behind: matches!(result, Err(KvError::WatchBehind { .. })), ..Self::new(cursor) };
            // An empty page only moves the position past the changes of other keys.
            if !result.as_ref().is_ok_and(Vec::is_empty) {
                return Poll::Ready(result);
            }
        }
    }
}

impl Stream for KeyWatch {
    type Item = Result<Vec<KeyEvent>, KvError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_fallen_behind { Poll::Ready(None) } else { self.poll_events(context).map(Some) }
    }
}

impl fmt::Debug for KeyWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyWatch").field("next_revision", &self.next_revision).finish_non_exhaustive()
    }
}

impl Cursor {
    /// Gets one page and advances the position. Returns the events of the revisions that are now complete, possibly
    /// none.
    async fn poll(&mut self) -> Result<Vec<KeyEvent>, KvError> {
        let page = self.ask().await?.map_err(|error| match error {
            StoreError::Compacted { oldest } => KvError::WatchBehind { next: self.request.from, oldest },
            error => error.into(),
        })?;
        self.request.from = page.next;
        self.request.skip = page.skip;
        self.incomplete.extend(page.events);
        let complete = self.incomplete.partition_point(|event| event.revision < page.next);
        Ok(self.incomplete.drain(..complete).collect())
    }

    /// Sends the request for the next page. If the server fails, finds another one and repeats the request.
    async fn ask(&mut self) -> Result<PollResponse, KvError> {
        let request = codec::encode(&StoreRequest::Poll(self.request.clone()));
        let mut failures = 0_u32;
        loop {
            let Some(Source { server, client }) = &mut self.source else {
                // Find a server with a cheap query. Only one that is in contact with the leader answers it.
                let mut client = self.template.clone();
                let server = client.store_status().await?.server;
                self.template = client.clone();
                self.source = Some(Source::new(server, client));
                continue;
            };
            let error = match client.client.ask(*server, &request).await {
                Ok(response) => return Ok(codec::decode(&response).map_err(|_| ClientError::UnexpectedReply)?),
                Err(error) => error,
            };

            self.source = None;
            if failures == RETRIES_MAX {
                return Err(error.into());
            }
            sleep(RETRY_PAUSE * failures).await;
            failures += 1;
        }
    }
}

impl Source {
    fn new(server: NodeId, mut client: KvClient) -> Self {
        client.client.set_timeouts(POLL_WAIT + RESPONSE_TIMEOUT, RESPONSE_TIMEOUT);
        Self { server, client }
    }
}

/// Returns the event that wrote this record, without the previous value.
fn event_of(record: KeyRecord) -> KeyEvent {
    KeyEvent { revision: record.meta.mod_revision, key: record.key.clone(), new: Some(record), previous: None }
}

/// The time for a server to respond, beyond that for which it may wait.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The watch returns an error after this many retries on servers that do answer queries, for example
/// because they have too many watches. The pauses between them add up to about 4 s.
const RETRIES_MAX: u32 = 20;

/// The first retry has no pause. Each further one waits this much longer than the one before.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
