//! The service Watch, which sends the changes of keys to a client.
//!
//! A client opens one stream, and creates and cancels any number of *watches* on it. Each watch follows one range of
//! keys, and receives an *event* for each put or delete, in the order of the revisions. `routes.rs` calls
//! `Handler::watch`, which serves the stream in one task.
//!
//! A watch is only a position in the history of the store. The task reads one *page* of events at a time, and waits
//! until the client has room for it. A page also has the position after it: the revision `next`, of which `skip`
//! changes are read already. Its `revision` is the current one of the store. So a slow client needs no queue: it falls
//! behind, and its watch is cancelled once the history has lost an event that it may need.
//!
//! Clients depend on two rules:
//!
//! * After a reconnect, a client resumes a watch after the last revision that it has received. A *progress
//!   notification* is a response without events that advances this revision. It must follow all events up to its
//!   revision, or the client could miss them.
//! * The events of one revision arrive in one response. A revision that is too large for that is split into
//!   *fragments*: consecutive responses, of which all but the last have the flag `fragment`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use raft_kv::internals::EventFilter;
use raft_kv::store::{EventDetail, EventPage, KeyEvent, StoreError, TEXT_BYTES_MAX};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::Status;

use super::call::{Call, Output};
use super::connection::Reservation;
use super::kv::{key_bytes, key_range, key_value, record_bytes, signed, unsigned};
use super::messages::{Event, EventType, KeyValue, WatchCreateRequest, WatchFilter, WatchRequest, WatchResponse};
use super::{Handler, error};
use crate::local::watchers::{WatchGroup, Watcher};
use crate::local::{Consistency, LocalError};

/// The state of one stream.
struct WatchStream<'a> {
    handler: &'a Handler,
    output: &'a mut Output,
    /// The running watches, by the id that the client uses. Ascending ids leave the map's nodes half empty, so boxes
    /// save memory.
    watches: BTreeMap<i64, Box<Watch>>,
    /// Reports the watches that may have events. Their labels are their ids.
    group: Arc<WatchGroup>,
    /// The id of the watch that had the last turn to send events.
    last_served: i64,
    /// The next id for a watch whose client has not chosen one.
    next_id: i64,
    /// Small responses wait here while further watches have events, so that they share a frame of HTTP/2.
    unsent: Vec<WatchResponse>,
    /// Invariant: the encoded size of `unsent`.
    unsent_bytes: usize,
}

/// One watch of a stream.
struct Watch {
    /// Reads the events, and keeps the position in the history.
    watcher: Watcher,
    /// The first revision that the client still needs: the start of the watch, or the one after the last response with
    /// events.
    resumes_at: u64,
    /// The revision at which the history was compacted when the watch began. A later compaction does not count, because
    /// Kubernetes lists all objects again if an event of a running watch lacks its `prev_kv`.
    compact_revision: u64,
    /// The events of a revision are split into responses of this size. `usize::MAX` unless the client has asked for
    /// fragments.
    fragment_bytes: usize,
    /// Whether the client has asked for periodic progress notifications.
    notifies_progress: bool,
    /// The revision in the header of the last response with events.
    last_sent: Option<u64>,
    /// Whether the watch has sent events since the last round of periodic notifications.
    has_sent: bool,
    /// Counts the watch towards the memory budget of all clients.
    _memory: Reservation,
}

impl Handler {
    /// Serves one stream, until the client cancels it, or has ended its requests and has no watch left.
    pub(super) async fn watch(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        input.read_ahead();
        self.server().cluster.caught_up().await?;
        output.begin_stream()?;

        let mut stream = WatchStream::new(self, output);
        let mut timer = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

        // The watches outlive the requests: a client of the JSON gateway sends all its requests before the first
        // response.
        let mut has_requests = true;
        while has_requests || !stream.watches.is_empty() {
            tokio::select! {
                request = input.next(), if has_requests => match request? {
                    Some(request) => stream.handle(request).await?,
                    None => has_requests = false,
                },
                ids = stream.group.changed(stream.last_served, WATCHES_PER_TIME_SLICE) => stream.send_changes(ids).await?,
                _ = timer.tick() => stream.notify_quiet_watches().await?,
                cancelled = stream.output.cancelled() => return Err(cancelled),
            }
            stream.flush().await?;
            // A busy stream may never have to wait, so it lets the other tasks of this thread run.
            consume_budget().await;
        }
        Ok(())
    }
}

impl<'a> WatchStream<'a> {
    fn new(handler: &'a Handler, output: &'a mut Output) -> Self {
        Self {
            handler,
            output,
            watches: BTreeMap::new(),
            group: handler.store.watch_group(),
            last_served: NO_ID,
            next_id: 0,
            unsent: Vec::new(),
            unsent_bytes: 0,
        }
    }

    /// Handles one request of the client. An empty request and the cancellation of an unknown watch get no response.
    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        if let Some(create) = request.create_request {
            self.create(create).await
        } else if let Some(cancel) = request.cancel_request
            && self.watches.contains_key(&cancel.watch_id)
        {
            self.cancel(cancel.watch_id, WatchResponse::default()).await
        } else if request.progress_request.is_some() {
            self.report_progress().await
        } else {
            Ok(())
        }
    }

    /// Starts a watch and confirms it to the client, or refuses it.
    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        if request.start_revision < 0 {
            return self.refuse(error::of_store(StoreError::Compacted { oldest: 0 }).message().into()).await;
        }

        // etcd has no empty key. In a watch, it stands for the smallest key.
        let first_key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        let keys = key_range(first_key, &request.range_end);
        let is_empty_range = keys.end.as_ref().is_some_and(|end| *end <= keys.start);
        if is_empty_range {
            return self.refuse("mvcc: watcher range is empty".into()).await;
        }

        let client_chose_id = request.watch_id != 0;
        if client_chose_id && self.watches.contains_key(&request.watch_id) {
            return self.refuse("mvcc: duplicate watch ID provided on the WatchStream".into()).await;
        }

        let memory = self.handler.memory.connection.reservation();
        let bytes = WATCH_BYTES + 2 * (request.key.len() + request.range_end.len());
        let reserved = memory.grow(bytes).map_err(|error| error.message().to_owned());
        if let Err(reason) = reserved {
            return self.refuse(reason).await;
        }

        // Without a start revision, the watch begins with the next change.
        let from = if request.start_revision == 0 { None } else { Some(unsigned(request.start_revision)) };
        let detail = if request.prev_kv { EventDetail::PreviousValues } else { EventDetail::Values };
        let filter = EventFilter {
            omits_puts: request.filters.contains(&(WatchFilter::NoPut as i32)),
            omits_deletes: request.filters.contains(&(WatchFilter::NoDelete as i32)),
        };
        let compact_revision = self.handler.store.status(Consistency::Local).await?.compact_revision;
        let id = if client_chose_id { request.watch_id } else { self.unused_id() };
        let (watcher, revision) = match self.group.watch(id, keys, from.map(Into::into), detail, filter).await {
            Ok(started) => started,
            // A missing permission concerns only this watch. Any other error ends the stream.
            Err(LocalError::Store(StoreError::User(denial))) => return self.refuse(error::cancel_reason(denial)).await,
            Err(error) => return Err(error.into()),
        };

        // As in etcd, a refused watch uses up no id.
        if !client_chose_id {
            self.next_id = id + 1;
        }
        let watch = Watch {
            watcher,
            resumes_at: from.unwrap_or(revision.saturating_add(1)),
            compact_revision,
            // etcd splits at the size of its largest request, which is also that of our largest value.
            fragment_bytes: if request.fragment { TEXT_BYTES_MAX } else { usize::MAX },
            notifies_progress: request.progress_notify,
            last_sent: None,
            has_sent: false,
            _memory: memory,
        };
        self.watches.insert(id, Box::new(watch));
        self.send(revision, WatchResponse { watch_id: id, created: true, ..Default::default() }).await
    }

    /// Refuses a new watch as etcd does: the response is both `created` and `canceled`. The stream continues.
    async fn refuse(&mut self, cancel_reason: String) -> Result<(), Status> {
        let refused =
            WatchResponse { watch_id: NO_ID, created: true, canceled: true, cancel_reason, ..Default::default() };
        let revision = self.revision().await?;
        self.send(revision, refused).await
    }

    /// Removes a watch, and reports that to the client. `reason` has the fields that explain why.
    async fn cancel(&mut self, id: i64, reason: WatchResponse) -> Result<(), Status> {
        self.watches.remove(&id);
        let revision = self.revision().await?;
        self.send(revision, WatchResponse { watch_id: id, canceled: true, ..reason }).await
    }

    /// Chooses the id of a new watch. It skips the ids that the client has chosen for running watches.
    fn unused_id(&self) -> i64 {
        (self.next_id..).find(|id| !self.watches.contains_key(id)).unwrap_or_default()
    }

    /// Sends one page of events for each of these watches.
    async fn send_changes(&mut self, ids: Vec<i64>) -> Result<(), Status> {
        for id in ids {
            // No revision limits the page. If more events remain, the watch gets another turn after the others.
            self.send_page(id, u64::MAX).await?;
            self.last_served = id;
        }
        Ok(())
    }

    /// Sends the next page of events of a watch, but no event after the revision `last`. Returns whether the watch may
    /// have further events up to `last`.
    ///
    /// If the page ends inside a revision, this also sends the rest of that revision, because a client joins only
    /// consecutive fragments.
    async fn send_page(&mut self, id: i64, last: u64) -> Result<bool, Status> {
        let mut follows_fragment = false;
        while let Some(watch) = self.watches.get_mut(&id) {
            let page = match watch.read_revisions(last, self.handler).await {
                Ok(page) => page,
                Err(error) => {
                    let reason = cancellation_for(error)?;
                    self.cancel(id, reason).await?;
                    return Ok(false);
                }
            };
            let ends_inside_revision = page.skip > 0;
            let is_behind_store = page.next <= page.revision;
            let has_more = is_behind_store && page.next <= last;

            // A page is empty if its changes concern other keys. It is sent only after a fragment, because the client
            // holds the fragments back until a response without that flag arrives.
            if !page.events.is_empty() || follows_fragment {
                let revision = header_revision(&page, last);
                watch.record_sent(revision);
                let events = page.events.into_iter().map(|it| event(it, watch.compact_revision)).collect();
                for response in fragments(events, watch.fragment_bytes) {
                    let fragment = ends_inside_revision || response.fragment;
                    self.send(revision, WatchResponse { watch_id: id, fragment, ..response }).await?;
                }
                follows_fragment = ends_inside_revision;
            }
            // `read_revisions` has reserved memory for the events.
            self.handler.memory.release();

            // A watch that is far behind reads many pages without waiting. Other clients must run between them.
            if is_behind_store {
                yield_now().await;
            }
            if !ends_inside_revision {
                return Ok(has_more);
            }
        }
        Ok(false)
    }

    /// Sends all events of a watch up to `revision`, and no later ones. Returns whether progress may be reported at
    /// `revision`.
    async fn catch_up(&mut self, id: i64, revision: u64) -> Result<bool, Status> {
        let mut has_more = true;
        while has_more {
            has_more = self.send_page(id, revision).await?;
        }
        consume_budget().await;

        // A watch may start at a future revision. After a report of an earlier one, the client would resume there, and
        // receive events that it has not asked for.
        let starts_later = self.watches.get(&id).is_some_and(|watch| watch.resumes_at > revision.saturating_add(1));
        Ok(!starts_later)
    }

    /// Answers a progress request: brings all watches up to the current revision, and then sends one notification for
    /// all of them. Sends none if a watch starts later than that.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let revision = self.revision().await?;
        let ids: Vec<i64> = self.watches.keys().copied().collect();
        let mut may_report = true;
        for id in ids {
            may_report &= self.catch_up(id, revision).await?;
        }

        if may_report {
            self.send(revision, WatchResponse { watch_id: NO_ID, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Sends a progress notification to each watch that has asked for them, and has had no events since the previous
    /// round.
    async fn notify_quiet_watches(&mut self) -> Result<(), Status> {
        let revision = self.revision().await?;
        let mut quiet = Vec::new();
        for (id, watch) in &mut self.watches {
            if watch.notifies_progress && !watch.has_sent {
                quiet.push(*id);
            }
            watch.has_sent = false;
        }

        for id in quiet {
            let may_report = self.catch_up(id, revision).await?;
            // Catching up may have cancelled the watch.
            let Some(watch) = self.watches.get(&id) else { continue };
            // Older Go clients resume at the revision of a notification, not after it. They would receive its events
            // twice.
            let has_sent_revision = watch.last_sent == Some(revision);
            if may_report && !has_sent_revision {
                self.send(revision, WatchResponse { watch_id: id, ..Default::default() }).await?;
            }
        }
        Ok(())
    }

    /// Returns the current revision of the store on this server.
    async fn revision(&self) -> Result<u64, Status> {
        Ok(self.handler.server().store.status(Consistency::Local).await?.revision)
    }

    /// Queues a response with `revision` in its header, and flushes the queue if it has become large.
    async fn send(&mut self, revision: u64, response: WatchResponse) -> Result<(), Status> {
        let response = WatchResponse { header: self.handler.header(revision), ..response };
        self.unsent_bytes += response.encoded_len();
        self.unsent.push(response);
        if self.unsent_bytes > UNSENT_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    /// Sends the queued responses together. Waits while the client does not read the earlier ones.
    async fn flush(&mut self) -> Result<(), Status> {
        self.unsent_bytes = 0;
        let Some(last) = self.unsent.last() else { return Ok(()) };

        // `Output::send` releases the reservation that it gets. After a fragment, the one of the handler must stay,
        // because it also counts the later fragments of the revision.
        let separate = self.handler.memory.connection.reservation();
        let memory = if last.fragment { &separate } else { &self.handler.memory };
        self.output.send(std::mem::take(&mut self.unsent), memory).await
    }
}

impl Watch {
    /// Reads the next events, up to the revision `last`.
    ///
    /// The store splits a large revision into several pages. This joins them, so that the client gets the revision in
    /// one response. The result ends inside a revision only if that needs too much memory.
    async fn read_revisions(&mut self, last: u64, handler: &Handler) -> Result<EventPage, LocalError> {
        // One revision may hold the memory of a few fragments, and at most a quarter of the budget of all clients.
        let bytes_max = self.fragment_bytes.saturating_mul(4).min(handler.server().limits.client_buffers_bytes_max / 4);
        let mut events = Vec::new();
        let mut bytes = 0;
        loop {
            let mut page = self.watcher.read_until(last).await?;
            let page_bytes: usize = page.events.iter().map(event_bytes).sum();
            bytes += page_bytes;
            events.append(&mut page.events);

            let is_whole_revision = page.skip == 0;
            if is_whole_revision || bytes > bytes_max {
                return Ok(EventPage { events, ..page });
            }
            // These events stay in memory while the next page is read. If the budget is used up, they leave as a
            // fragment instead.
            let reserved = handler.memory.grow(page_bytes);
            if reserved.is_err() {
                return Ok(EventPage { events, ..page });
            }
        }
    }

    /// Records that the client receives events in a response with `revision` in its header.
    fn record_sent(&mut self, revision: u64) {
        self.has_sent = true;
        self.resumes_at = revision.saturating_add(1);
        self.last_sent = Some(revision);
    }
}

/// Returns the reason with which a failed read cancels its watch. Fails if the error concerns the whole stream.
fn cancellation_for(error: LocalError) -> Result<WatchResponse, Status> {
    match error {
        // The history no longer has the position of the watch.
        LocalError::Store(StoreError::Compacted { oldest }) => {
            Ok(WatchResponse { compact_revision: signed(oldest), ..Default::default() })
        }
        // The permission or the token of the user has ended.
        LocalError::Store(StoreError::User(denial)) => {
            Ok(WatchResponse { cancel_reason: error::cancel_reason(denial), ..Default::default() })
        }
        other => Err(other.into()),
    }
}

/// Returns the revision for the header of the responses with this page, which was read up to `last`.
fn header_revision(page: &EventPage, last: u64) -> u64 {
    // A client may resume after the revision in the header, so the header must not run ahead of the events.
    let ends_inside_revision = page.skip > 0;
    let reached = if ends_inside_revision { page.next } else { page.next.saturating_sub(1) };
    reached.min(page.revision).min(last)
}

/// Splits events into responses of up to `bytes_max`, of which all but the last are marked as fragments. Returns one
/// response even without events.
fn fragments(events: Vec<Event>, bytes_max: usize) -> impl Iterator<Item = WatchResponse> {
    let mut rest = Some(events);
    std::iter::from_fn(move || {
        let mut events = rest.take()?;
        // An event cannot be split, so one that exceeds the limit gets a response of its own.
        let count = count_fitting(&events, bytes_max).max(1);
        let has_rest = count < events.len();
        if has_rest {
            rest = Some(events.split_off(count));
        }
        Some(WatchResponse { events, fragment: has_rest, ..Default::default() })
    })
}

/// Returns how many of the first events fit into `bytes_max` together.
fn count_fitting(events: &[Event], bytes_max: usize) -> usize {
    let mut bytes = 0;
    for (index, event) in events.iter().enumerate() {
        bytes += event.encoded_len();
        if bytes > bytes_max {
            return index;
        }
    }
    events.len()
}

/// Estimates the memory of an event.
fn event_bytes(KeyEvent { key, new, previous, .. }: &KeyEvent) -> usize {
    size_of::<KeyEvent>() + key.canonical.as_raw().len() + new.iter().chain(previous).map(record_bytes).sum::<usize>()
}

/// Translates an event of the store to one of etcd. A deletion has only the key, and the revision that deleted it.
fn event(KeyEvent { revision, key, new, previous }: KeyEvent, compact_revision: u64) -> Event {
    let (kind, kv) = match new {
        Some(record) => (EventType::Put, key_value(record)),
        None => {
            let kv = KeyValue { key: key_bytes(&key.canonical), mod_revision: signed(revision), ..KeyValue::default() };
            (EventType::Delete, kv)
        }
    };
    // etcd reads the previous pair at the revision before the event, and omits it if that is compacted.
    let prev_kv = if revision > compact_revision { previous.map(key_value) } else { None };
    Event { kind: kind as i32, kv: Some(kv), prev_kv }
}

/// The id of a response that concerns all watches, or none.
const NO_ID: i64 = -1;

/// The most watches that one wakeup serves. With more, more responses share a frame, but the requests of the
/// stream wait longer.
const WATCHES_PER_TIME_SLICE: usize = 32;

/// The queued responses are sent above this size. It is the default size of a frame of HTTP/2, so waiting for more
/// would save little.
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// An estimate of the memory of a watch without its keys.
const WATCH_BYTES: usize = 1 << 10;

/// The time between two rounds of progress notifications. It is far shorter than in etcd, because our history is
/// bounded: a quiet watch that resumes from an old revision needs a proof that it has missed nothing, which may fail.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
