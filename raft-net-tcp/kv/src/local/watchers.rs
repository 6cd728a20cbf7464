//! Follows the changes of a range of keys on this server.
//!
//! A watcher is only a position in the history of the store, which is the same on every server. So it has no gaps and no repeats, also
//! after a snapshot, and a slow one needs no queue. It fails once the history no longer has its position.
//!
//! A watcher that has read everything is *idle*. One dispatcher reads the keys of all changes, and wakes only the idle watchers that they
//! concern. These skip the revisions in between, so a watcher of quiet keys never falls behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_kv::store::{EventDetail, EventPage, KeyRange, KvQuery, QueryReply, StoreError, StoreStatus};
use raft_net_tcp::{Error, Rejection};
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep;

use crate::local::{Consistency, LocalError, LocalStore, unexpected_reply};

#[derive(Debug)]
pub(crate) struct Watcher {
    store: LocalStore,
    dispatcher: Arc<Dispatcher>,
    id: u64,
    keys: KeyRange,
    detail: EventDetail,
    /// The first revision whose events were not all returned yet.
    next: u64,
    /// The number of its events that were returned.
    pub(crate) skip: u32,
    /// The oldest revision when the watch began. The history keeps earlier ones for a moment, but only for earlier watchers.
    compacted: u64,
    /// Whether this server had an older state at the last read than the dispatcher has seen.
    is_stalled: bool,
    woken: Arc<Notify>,
}

/// Runs while there are watchers.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    registry: Arc<Mutex<Registry>>,
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Registry {
    /// The idle watchers have no events up to this revision.
    dispatched: u64,
    watchers: BTreeMap<u64, Registration>,
    /// The watchers of single keys.
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    of_ranges: BTreeMap<u64, KeyRange>,
    last_id: u64,
    /// The last small page with events, and its keys, first revision and detail. Many watchers of one key read the same one.
    shared_page: Option<((KeyRange, u64, EventDetail), EventPage)>,
}

#[derive(Debug)]
struct Registration {
    state: WatcherState,
    woken: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatcherState {
    Idle,
    /// It has no events before this revision.
    Reading {
        from: u64,
    },
}

impl LocalStore {
    /// Watches from the revision `from` on, or with `None`, from the next change on this server. Also returns the current revision.
    pub(crate) async fn watch(
        &self,
        keys: KeyRange,
        from: Option<u64>,
        detail: EventDetail,
    ) -> Result<(Watcher, u64), LocalError> {
        let StoreStatus { revision, compact_revision: compacted, .. } = self.status(Consistency::Local).await?;
        let dispatcher = self.start_dispatcher(revision);
        let (next, woken) = (from.unwrap_or(revision.saturating_add(1)), Arc::<Notify>::default());
        let id = lock(&dispatcher.registry).add(&keys, woken.clone());
        let store = self.clone();
        Ok((
            Watcher { store, dispatcher, id, keys, detail, next, skip: 0, compacted, is_stalled: false, woken },
            revision,
        ))
    }

    fn start_dispatcher(&self, revision: u64) -> Arc<Dispatcher> {
        let mut running = lock(&self.dispatcher);
        running.upgrade().unwrap_or_else(|| {
            let (registry, mut task) =
                (Arc::new(Mutex::new(Registry { dispatched: revision, ..Registry::default() })), JoinSet::new());
            task.spawn(self.clone().dispatch(registry.clone()));
            let dispatcher = Arc::new(Dispatcher { registry, _task: task });
            *running = Arc::downgrade(&dispatcher);
            dispatcher
        })
    }

    async fn dispatch(self, registry: Arc<Mutex<Registry>>) {
        let mut status = self.inbox.status();
        loop {
            let applied = self.inbox.applied();
            let from = lock(&registry).dispatched.saturating_add(1);
            match self.changed_keys(from).await {
                Ok(page) => {
                    lock(&registry).dispatch(&page);
                    if page.next <= page.revision {
                        yield_now().await;
                        continue;
                    }
                }
                Err(LocalError::Store(StoreError::Compacted { oldest })) => {
                    lock(&registry).wake_all(oldest.saturating_sub(1));
                    continue;
                }
                // Each watcher then gets the error itself.
                Err(_) => lock(&registry).wake_all(0),
            }
            // The status also changes when the server halts or stops.
            tokio::select! {
                () = applied => {}
                Ok(()) = status.changed() => {}
            }
        }
    }

    /// Returns whole revisions.
    async fn changed_keys(&self, from: u64) -> Result<EventPage, LocalError> {
        let mut page = self.events(&KeyRange::ALL, (from, 0), EventDetail::Keys).await?;
        while page.skip > 0 {
            let mut rest = self.events(&KeyRange::ALL, (page.next, page.skip), EventDetail::Keys).await?;
            page.events.append(&mut rest.events);
            page = EventPage { events: page.events, ..rest };
        }
        Ok(page)
    }

    async fn events(
        &self,
        keys: &KeyRange,
        (from, skip): (u64, u32),
        detail: EventDetail,
    ) -> Result<EventPage, LocalError> {
        match self.query(&KvQuery::Events { keys: keys.clone(), from, skip, detail }, Consistency::Local).await? {
            QueryReply::Events(page) => Ok(*page),
            _ => Err(unexpected_reply()),
        }
    }
}

impl Watcher {
    /// Waits for events, also while the server is repaired. Dropping the future loses none.
    pub(crate) async fn next(&mut self) -> Result<EventPage, LocalError> {
        loop {
            self.changed().await;
            match self.read().await {
                Ok(page) if !page.events.is_empty() => return Ok(page),
                Ok(_) => yield_now().await,
                Err(LocalError::Server(Error::NotApplied(Rejection::Recovering))) => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Ends when a read may return events, or when the watcher is dropped.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let (registry, id, woken, is_stalled) =
            (self.dispatcher.registry.clone(), self.id, self.woken.clone(), self.is_stalled);
        async move {
            if is_stalled {
                sleep(RETRY_PAUSE).await;
            }
            while lock(&registry).is_idle(id) {
                woken.notified().await;
            }
        }
    }

    /// Returns the next page without waiting for events. All events before [`EventPage::next`] have then been returned.
    pub(crate) async fn read(&mut self) -> Result<EventPage, LocalError> {
        self.read_until(u64::MAX).await
    }

    /// Like [`read`](Self::read), but leaves the events after the revision `last` for a later call.
    pub(crate) async fn read_until(&mut self, last: u64) -> Result<EventPage, LocalError> {
        self.next = self.next.max(lock(&self.dispatcher.registry).start_reading(self.id));
        if self.next.max(1) < self.compacted {
            // This fails with a later revision if the history has lost that one too.
            self.store.events(&self.keys, (self.compacted, 0), EventDetail::Keys).await?;
            return Err(StoreError::Compacted { oldest: self.compacted }.into());
        }
        let mut page = self.page(last).await?;
        let count = page.events.partition_point(|event| event.revision <= last);
        if let Some(later) = page.events.get(count) {
            (page.next, page.skip) = (later.revision, self.skip);
        }
        page.events.truncate(count);
        (self.next, self.skip) = (page.next, page.skip);
        let is_at_end = page.next > page.revision;
        let mut registry = lock(&self.dispatcher.registry);
        if is_at_end {
            registry.become_idle(self.id, page.next);
        }
        self.is_stalled = is_at_end && !registry.is_idle(self.id);
        if !registry.is_idle(self.id) {
            self.woken.notify_one();
        }
        Ok(page)
    }

    /// A shared page may be from an earlier state, so it cannot show that all events up to `last` were read.
    async fn page(&self, last: u64) -> Result<EventPage, LocalError> {
        let may_share = last == u64::MAX && self.skip == 0;
        if let Some(((keys, from, detail), page)) = &lock(&self.dispatcher.registry).shared_page
            && may_share
            && (keys, *from, *detail) == (&self.keys, self.next, self.detail)
        {
            return Ok(page.clone());
        }
        let page = self.store.events(&self.keys, (self.next, self.skip), self.detail).await?;
        if may_share && (1..=SHARED_EVENTS_MAX).contains(&page.events.len()) {
            lock(&self.dispatcher.registry).shared_page =
                Some(((self.keys.clone(), self.next, self.detail), page.clone()));
        }
        Ok(page)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        lock(&self.dispatcher.registry).remove(self.id, &self.keys);
        self.woken.notify_one();
    }
}

impl Registry {
    fn add(&mut self, keys: &KeyRange, woken: Arc<Notify>) -> u64 {
        self.last_id = self.last_id.saturating_add(1);
        self.watchers.insert(self.last_id, Registration { state: WatcherState::Reading { from: 0 }, woken });
        if keys.single().is_some() {
            self.by_key.entry(keys.start.clone()).or_default().insert(self.last_id);
        } else {
            self.of_ranges.insert(self.last_id, keys.clone());
        }
        self.last_id
    }

    fn remove(&mut self, id: u64, keys: &KeyRange) {
        self.watchers.remove(&id);
        self.of_ranges.remove(&id);
        if self.by_key.get_mut(&keys.start).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.by_key.remove(&keys.start);
        }
    }

    fn is_idle(&self, id: u64) -> bool {
        self.watchers.get(&id).is_some_and(|watcher| watcher.state == WatcherState::Idle)
    }

    /// Returns a revision before which the watcher has no new events.
    fn start_reading(&mut self, id: u64) -> u64 {
        let Some(watcher) = self.watchers.get_mut(&id) else { return 0 };
        let from =
            if let WatcherState::Reading { from } = watcher.state { from } else { self.dispatched.saturating_add(1) };
        watcher.state = WatcherState::Reading { from };
        from
    }

    /// Has no effect if the dispatcher has already passed the revision `next`.
    fn become_idle(&mut self, id: u64, next: u64) {
        if let Some(watcher) = self.watchers.get_mut(&id).filter(|_| next > self.dispatched) {
            watcher.state = WatcherState::Idle;
        }
    }

    fn dispatch(&mut self, page: &EventPage) {
        self.shared_page = None;
        for event in &page.events {
            for id in self.by_key.get(&event.key.canonical).into_iter().flatten() {
                self.watchers.entry(*id).and_modify(|watcher| watcher.wake(event.revision));
            }
        }
        // Sorting first keeps many ranges and many events from multiplying (fault P4).
        let keys: BTreeSet<&[u8]> =
            page.events.iter().filter(|_| !self.of_ranges.is_empty()).map(|it| &it.key.canonical[..]).collect();
        let first = self.dispatched.saturating_add(1);
        for (id, range) in self.of_ranges.iter().filter(|_| !keys.is_empty()) {
            if keys.range(&range.start[..]..).next().is_some_and(|key| range.contains(key)) {
                self.watchers.entry(*id).and_modify(|watcher| watcher.wake(first));
            }
        }
        self.dispatched = page.next.saturating_sub(1);
    }

    /// The dispatcher cannot read the next changes. It continues after the revision `lost`.
    fn wake_all(&mut self, lost: u64) {
        self.shared_page = None;
        let first = self.dispatched.saturating_add(1);
        self.watchers.values_mut().for_each(|watcher| watcher.wake(first));
        self.dispatched = self.dispatched.max(lost);
    }
}

impl Registration {
    fn wake(&mut self, from: u64) {
        if self.state == WatcherState::Idle {
            self.state = WatcherState::Reading { from };
            self.woken.notify_one();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Copying a shared page does not count towards the time limit of queries.
const SHARED_EVENTS_MAX: usize = 64;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use raft_kv::store::{Key, KeyEvent};

    use super::*;

    /// Idle watchers of these keys, with ids from 1, after revision 10.
    fn idle(ranges: &[KeyRange]) -> Registry {
        let mut registry = Registry { dispatched: 10, ..Registry::default() };
        for keys in ranges {
            let id = registry.add(keys, Arc::default());
            registry.become_idle(id, 11);
        }
        registry
    }

    fn page(changes: &[(u64, &'static str)], next: u64) -> EventPage {
        let event = |(revision, key): &(u64, &'static str)| {
            let key = Key { canonical: Bytes::from(*key), literal: None };
            KeyEvent { revision: *revision, key, new: None, previous: None }
        };
        EventPage { events: changes.iter().map(event).collect(), next, skip: 0, revision: next - 1 }
    }

    fn woken(registry: &Registry) -> Vec<u64> {
        registry.watchers.keys().copied().filter(|id| !registry.is_idle(*id)).collect()
    }

    #[test]
    fn a_change_wakes_only_the_watchers_of_its_key() {
        let between = KeyRange { start: "ab".into(), end: Some("c".into()) };
        let mut registry =
            idle(&[KeyRange::key(b"a"), KeyRange::key(b"aa"), KeyRange::prefix(b"a"), between, KeyRange::ALL]);
        registry.dispatch(&page(&[], 11));
        assert!(woken(&registry).is_empty());
        registry.dispatch(&page(&[(11, "c"), (12, "aa")], 13));
        assert_eq!(woken(&registry), [2, 3, 5]);
    }

    #[test]
    fn a_woken_watcher_skips_other_revisions_but_none_of_its_own() {
        let mut registry = idle(&[KeyRange::key(b"a"), KeyRange::prefix(b"a"), KeyRange::key(b"quiet")]);
        registry.dispatch(&page(&[(11, "x")], 12));
        registry.dispatch(&page(&[(12, "x"), (13, "a"), (14, "a")], 15));
        registry.dispatch(&page(&[(15, "a")], 16));
        assert_eq!([1, 2, 3].map(|id| registry.start_reading(id)), [13, 12, 16]);
    }

    #[test]
    fn a_watcher_does_not_become_idle_after_the_dispatcher_has_passed_it() {
        let mut registry = idle(&[KeyRange::key(b"a")]);
        assert_eq!(registry.start_reading(1), 11);
        registry.dispatch(&page(&[(11, "a")], 12));
        registry.become_idle(1, 11);
        assert_eq!((registry.is_idle(1), registry.start_reading(1)), (false, 11));
        registry.become_idle(1, 12);
        assert!(registry.is_idle(1));
    }

    #[test]
    fn no_watcher_skips_the_revisions_that_the_dispatcher_has_missed() {
        let mut registry = idle(&[KeyRange::key(b"a"), KeyRange::ALL]);
        registry.wake_all(20);
        assert_eq!((woken(&registry), registry.dispatched), (vec![1, 2], 20));
        assert_eq!([1, 2].map(|id| registry.start_reading(id)), [11, 11]);
    }

    #[test]
    fn a_removed_watcher_leaves_nothing_behind() {
        let ranges = [KeyRange::key(b"a"), KeyRange::prefix(b"a"), KeyRange::key(b"a")];
        let mut registry = idle(&ranges);
        registry.remove(1, &ranges[0]);
        registry.remove(2, &ranges[1]);
        registry.dispatch(&page(&[(11, "a")], 12));
        assert_eq!(woken(&registry), [3]);
        registry.remove(3, &ranges[2]);
        assert!(registry.watchers.is_empty() && registry.by_key.is_empty() && registry.of_ranges.is_empty());
    }
}
