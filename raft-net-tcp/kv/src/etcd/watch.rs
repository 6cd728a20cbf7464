//! Watch: one stream with any number of watches.
//!
//! The task of the stream reads one page of events at a time, and only when the client has room for it. So a slow client needs no queue.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use prost::Message as _;
use raft_kv::store::{EventDetail, EventPage, KeyEvent, StoreError, TEXT_BYTES_MAX};
use raft_kv::watch::EventFilter;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::Status;

use super::call::{Call, Output};
use super::connection::Reservation;
use super::kv::{key_bytes, key_range, key_value, record_bytes, signed, unsigned};
use super::messages::{Event, EventType, KeyValue, WatchCreateRequest, WatchFilter, WatchRequest, WatchResponse};
use super::{Handler, error};
use crate::local::watchers::Watcher;
use crate::local::{Consistency, LocalError};

struct WatchStream<'a> {
    handler: &'a Handler,
    output: &'a mut Output,
    watches: BTreeMap<i64, Watch>,
    /// One future per watch, which returns its id and its number when it may have events.
    changed: FuturesUnordered<LocalBoxFuture<'static, (i64, u64)>>,
    /// The next id for a watch whose client has not chosen one.
    next_id: i64,
    created: u64,
    /// Small responses wait here while further watches have events, so that they share a frame.
    unsent: Vec<WatchResponse>,
    unsent_bytes: usize,
}

struct Watch {
    watcher: Watcher,
    /// Distinguishes it from a cancelled watch with the same id.
    number: u64,
    /// The client has requested no earlier revision, or has received it.
    resumes_at: u64,
    /// The events of a revision are split into responses of this size.
    fragment_bytes: usize,
    notifies_progress: bool,
    /// The revision of the last events. Older Go clients would receive them twice after a notification with that revision.
    last_sent: Option<u64>,
    /// Whether it has sent events since the last periodic notification.
    has_sent: bool,
    _memory: Reservation,
}

impl Handler {
    pub(super) async fn watch(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        input.read_ahead();
        self.server.cluster.caught_up().await?;
        output.begin_stream()?;
        let (watches, changed, unsent) = Default::default();
        let mut stream =
            WatchStream { handler: self, output, watches, changed, next_id: 0, created: 0, unsent, unsent_bytes: 0 };
        let mut timer = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_requests = true;
        while has_requests || !stream.watches.is_empty() {
            tokio::select! {
                request = input.next(), if has_requests => match request? {
                    Some(request) => stream.handle(request).await?,
                    None => has_requests = false,
                },
                Some(first) = stream.changed.next() => stream.send_changes(first).await?,
                _ = timer.tick() => stream.notify_quiet_watches().await?,
                cancelled = stream.output.cancelled() => return Err(cancelled),
            }
            stream.flush().await?;
            consume_budget().await;
        }
        Ok(())
    }
}

impl WatchStream<'_> {
    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        if let Some(request) = request.create_request {
            self.create(request).await
        } else if let Some(request) = request.cancel_request.filter(|it| self.watches.remove(&it.watch_id).is_some()) {
            let revision = self.revision().await?;
            self.send(revision, WatchResponse { watch_id: request.watch_id, canceled: true, ..Default::default() })
                .await
        } else if request.progress_request.is_some() {
            self.report_progress().await
        } else {
            Ok(())
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let keys = key_range(if request.key.is_empty() { &[0] } else { &request.key }, &request.range_end);
        let memory = self.handler.memory.connection.reservation();
        let refusal = if keys.end.as_ref().is_some_and(|end| *end <= keys.start) {
            Some("mvcc: watcher range is empty".into())
        } else if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream".into())
        } else {
            let reserved = memory.grow(WATCH_BYTES + 2 * (request.key.len() + request.range_end.len()));
            reserved.err().map(|error| error.message().to_owned())
        };
        if let Some(reason) = refusal {
            return self.refuse(reason).await;
        }
        let from = (request.start_revision != 0).then(|| unsigned(request.start_revision));
        let detail = if request.prev_kv { EventDetail::PreviousValues } else { EventDetail::Values };
        let has = |filter| request.filters.contains(&(filter as i32));
        let filter = EventFilter { omits_puts: has(WatchFilter::NoPut), omits_deletes: has(WatchFilter::NoDelete) };
        let (watcher, revision) = match self.handler.store.watch(keys, from.map(Into::into), detail, filter).await {
            Err(LocalError::Store(StoreError::User(denial))) => return self.refuse(error::cancel_reason(denial)).await,
            created => created?,
        };
        let id = if request.watch_id == 0 { self.unused_id() } else { request.watch_id };
        self.created += 1;
        let watch = Watch {
            watcher,
            number: self.created,
            resumes_at: from.unwrap_or(revision.saturating_add(1)),
            fragment_bytes: if request.fragment { TEXT_BYTES_MAX } else { usize::MAX },
            notifies_progress: request.progress_notify,
            last_sent: None,
            has_sent: false,
            _memory: memory,
        };
        self.watches.insert(id, watch);
        self.wait_for_change(id);
        self.send(revision, WatchResponse { watch_id: id, created: true, ..Default::default() }).await
    }

    async fn refuse(&mut self, cancel_reason: String) -> Result<(), Status> {
        let refused =
            WatchResponse { watch_id: NO_ID, created: true, canceled: true, cancel_reason, ..Default::default() };
        self.send(self.revision().await?, refused).await
    }

    fn unused_id(&mut self) -> i64 {
        let id = (self.next_id..).find(|id| !self.watches.contains_key(id)).unwrap_or_default();
        self.next_id = id + 1;
        id
    }

    fn wait_for_change(&mut self, id: i64) {
        if let Some(watch) = self.watches.get(&id) {
            let changed = watch.watcher.changed();
            let number = watch.number;
            self.changed.push(Box::pin(async move {
                changed.await;
                (id, number)
            }));
        }
    }

    /// Sends the events of this watch, and of some others that have changed.
    async fn send_changes(&mut self, first: (i64, u64)) -> Result<(), Status> {
        let others = std::iter::from_fn(|| self.changed.next().now_or_never().flatten()).take(WATCHES_PER_TIME_SLICE);
        for (id, number) in [first].into_iter().chain(others).collect::<Vec<_>>() {
            if self.watches.get(&id).is_some_and(|watch| watch.number == number) {
                self.send_page(id, u64::MAX).await?;
                self.wait_for_change(id);
            }
        }
        Ok(())
    }

    /// Sends the next events up to the revision `last`. Returns whether further ones up to it may exist.
    async fn send_page(&mut self, id: i64, last: u64) -> Result<bool, Status> {
        let mut follows_fragment = false;
        while let Some(watch) = self.watches.get_mut(&id) {
            let page = match watch.read_revisions(last, self.handler).await {
                Err(LocalError::Store(StoreError::Compacted { oldest })) => {
                    let reason = WatchResponse { compact_revision: signed(oldest), ..Default::default() };
                    return self.cancel(id, reason).await.map(|()| false);
                }
                Err(LocalError::Store(StoreError::User(denial))) => {
                    let reason = WatchResponse { cancel_reason: error::cancel_reason(denial), ..Default::default() };
                    return self.cancel(id, reason).await.map(|()| false);
                }
                page => page?,
            };
            let fragment = page.skip > 0;
            if !page.events.is_empty() || follows_fragment {
                let revision = page.revision.min(last).min(page.next.saturating_sub((!fragment).into()));
                watch.has_sent = true;
                watch.resumes_at = revision.saturating_add(1);
                watch.last_sent = Some(revision);
                let events = page.events.into_iter().map(event).collect();
                for response in fragments(events, watch.fragment_bytes) {
                    let fragment = fragment || response.fragment;
                    self.send(revision, WatchResponse { watch_id: id, fragment, ..response }).await?;
                }
                follows_fragment = fragment;
            }
            self.handler.memory.release();
            if page.next <= page.revision {
                yield_now().await;
            }
            // A client joins only consecutive fragments.
            if !fragment {
                return Ok(page.next <= last.min(page.revision));
            }
        }
        Ok(false)
    }

    async fn cancel(&mut self, id: i64, reason: WatchResponse) -> Result<(), Status> {
        self.watches.remove(&id);
        self.send(self.revision().await?, WatchResponse { watch_id: id, canceled: true, ..reason }).await
    }

    /// Sends all events up to `revision`, and no later ones. Returns whether the client may resume the watch after it.
    async fn catch_up(&mut self, id: i64, revision: u64) -> Result<bool, Status> {
        while self.send_page(id, revision).await? {}
        consume_budget().await;
        Ok(self.watches.get(&id).is_none_or(|watch| watch.resumes_at <= revision.saturating_add(1)))
    }

    /// A client resumes its watches after the reported revision. So there is no report while a watch begins later than that.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let revision = self.revision().await?;
        let mut may_report = true;
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            may_report &= self.catch_up(id, revision).await?;
        }
        if may_report {
            self.send(revision, WatchResponse { watch_id: NO_ID, ..Default::default() }).await
        } else {
            Ok(())
        }
    }

    async fn notify_quiet_watches(&mut self) -> Result<(), Status> {
        let revision = self.revision().await?;
        let quiet = self
            .watches
            .iter_mut()
            .filter_map(|(id, watch)| (!std::mem::take(&mut watch.has_sent) && watch.notifies_progress).then_some(*id));
        for id in quiet.collect::<Vec<_>>() {
            if self.catch_up(id, revision).await?
                && self.watches.get(&id).is_some_and(|it| it.last_sent != Some(revision))
            {
                self.send(revision, WatchResponse { watch_id: id, ..Default::default() }).await?;
            }
        }
        Ok(())
    }

    async fn revision(&self) -> Result<u64, Status> {
        Ok(self.handler.server.store.status(Consistency::Local).await?.revision)
    }

    async fn send(&mut self, revision: u64, response: WatchResponse) -> Result<(), Status> {
        let response = WatchResponse { header: self.handler.header(revision), ..response };
        self.unsent_bytes += response.encoded_len();
        self.unsent.push(response);
        if self.unsent_bytes > UNSENT_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<(), Status> {
        self.unsent_bytes = 0;
        if self.unsent.is_empty() {
            return Ok(());
        }
        // The handler still counts the later fragments of a revision.
        let own = self.handler.memory.connection.reservation();
        let memory = if self.unsent.last().is_some_and(|last| last.fragment) { &own } else { &self.handler.memory };
        self.output.send(std::mem::take(&mut self.unsent), memory).await
    }
}

impl Watch {
    /// Returns whole revisions, unless one needs the memory of several fragments, or a large part of that for all clients.
    async fn read_revisions(
        &mut self,
        last: u64,
        Handler { server, memory, .. }: &Handler,
    ) -> Result<EventPage, LocalError> {
        let bytes_max = self.fragment_bytes.saturating_mul(4).min(server.limits.client_buffers_bytes_max / 4);
        let mut events = Vec::new();
        let mut bytes = 0;
        loop {
            let mut page = self.watcher.read_until(last).await?;
            let added = page.events.iter().map(event_bytes).sum();
            bytes += added;
            events.append(&mut page.events);
            if page.skip == 0 || bytes > bytes_max || memory.grow(added).is_err() {
                return Ok(EventPage { events, ..page });
            }
        }
    }
}

/// Returns at least one response. Only a single event exceeds `bytes_max`.
fn fragments(events: Vec<Event>, bytes_max: usize) -> impl Iterator<Item = WatchResponse> {
    let mut unsent = Some(events);
    std::iter::from_fn(move || {
        let mut events = unsent.take()?;
        let mut bytes = 0;
        let fitting = events.iter().take_while(|event| {
            bytes += event.encoded_len();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        unsent = (count < events.len()).then(|| events.split_off(count));
        Some(WatchResponse { events, fragment: unsent.is_some(), ..Default::default() })
    })
}

fn event_bytes(KeyEvent { key, new, previous, .. }: &KeyEvent) -> usize {
    size_of::<KeyEvent>() + key.canonical.len() + new.iter().chain(previous).map(record_bytes).sum::<usize>()
}

fn event(KeyEvent { revision, key, new, previous }: KeyEvent) -> Event {
    let (kind, kv) = match new {
        Some(record) => (EventType::Put, key_value(record)),
        None => {
            let kv = KeyValue { key: key_bytes(&key.canonical), mod_revision: signed(revision), ..KeyValue::default() };
            (EventType::Delete, kv)
        }
    };
    Event { kind: kind as i32, kv: Some(kv), prev_kv: previous.map(key_value) }
}

/// The id of a response that concerns all watches, or none.
const NO_ID: i64 = -1;

const WATCHES_PER_TIME_SLICE: usize = 32;
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// The memory of a watch without its keys.
const WATCH_BYTES: usize = 1 << 10;

/// Far shorter than in etcd, so that a quiet watch can resume on another server although the history is bounded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
