//! Connects the [`Dispatcher`] of watches with the server: a task dispatches the applied changes, and wakes the tasks of the watchers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_kv::KvMachine;
use raft_kv::store::{EventDetail, EventPage, KeyRange, StoreError, StoreStatus};
use raft_kv::users::{Access, Right, UserError};
use raft_kv::watch::{Dispatcher, EventFilter, EventPosition, EventQuery, EventSource as _, WatchId};
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};

use crate::local::{Consistency, LocalError, LocalStore, lock, unexpected_reply};

/// Follows the changes of a range of keys on this server, as long as its caller may read them.
#[derive(Debug)]
pub(crate) struct Watcher {
    store: LocalStore,
    task: Arc<DispatchTask>,
    id: WatchId,
    keys: KeyRange,
    woken: Arc<Notify>,
    /// The result of each read, if the watch began at a compacted revision.
    failure: Option<StoreError>,
}

/// Runs while there are watchers.
#[derive(Debug)]
pub(crate) struct DispatchTask {
    watchers: Arc<Mutex<Watchers>>,
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Watchers {
    dispatcher: Dispatcher,
    woken: BTreeMap<WatchId, Arc<Notify>>,
    /// The revision of the users, if they were on, when the watchers were last woken to check their permissions.
    checked_users: Option<u64>,
}

impl LocalStore {
    /// Watches from `from` on, or with `None`, from the next change on this server. Also returns the current revision.
    pub(crate) async fn watch(
        &self,
        keys: KeyRange,
        from: Option<EventPosition>,
        detail: EventDetail,
        filter: EventFilter,
    ) -> Result<(Watcher, u64), LocalError> {
        self.inbox.check_available()?;
        let begin = |store: &KvMachine| {
            self.check_watch(store, &keys)?;
            Ok((store.revision(), from.and_then(|from| compaction_error(store, from))))
        };
        let (revision, failure) = self.read_checked(Consistency::Local, begin).await?;
        let from = from.unwrap_or(revision.saturating_add(1).into());
        let task = self.dispatch_task();
        let id = lock(&task.watchers).dispatcher.add(EventQuery { keys: keys.clone(), from, detail }, filter);
        let woken = lock(&task.watchers).woken.entry(id).or_default().clone();
        Ok((Watcher { store: self.clone(), task, id, keys, woken, failure }, revision))
    }

    fn check_watch(&self, store: &KvMachine, keys: &KeyRange) -> Result<(), UserError> {
        store.users().authorize(&self.caller, Right::Keys(keys, Access::Read))
    }

    fn dispatch_task(&self) -> Arc<DispatchTask> {
        let mut running = lock(&self.dispatcher);
        running.upgrade().unwrap_or_else(|| {
            let watchers = Arc::default();
            let task = JoinSet::from_iter([self.for_client().dispatch(Arc::clone(&watchers))]);
            let started = Arc::new(DispatchTask { watchers, _task: task });
            *running = Arc::downgrade(&started);
            started
        })
    }

    /// Each turn dispatches all new changes, which is faster than applying them. With a page per turn, costly reads of other clients
    /// would leave the dispatcher behind the history, and end all watches (fault P8).
    async fn dispatch(self, watchers: Arc<Mutex<Watchers>>) {
        let dispatch_all = |store: &KvMachine| {
            let Watchers { dispatcher, woken, checked_users } = &mut *lock(&watchers);
            let wake = |id| woken.get(&id).into_iter().for_each(|watcher| watcher.notify_one());
            let users = store.users().is_enabled().then(|| store.users().revision());
            if std::mem::replace(checked_users, users) != users {
                dispatcher.wake_all(wake);
            }
            while dispatcher.dispatch(store, wake) {}
        };
        loop {
            let applied = self.inbox.applied();
            // After an error, the server is unavailable until it applies entries again.
            drop(self.read(Consistency::Local, dispatch_all).await);
            applied.await;
        }
    }
}

impl Watcher {
    /// Waits for events, as long as the server is available (fault K3). Dropping the future loses none.
    pub(crate) async fn next(&mut self) -> Result<EventPage, LocalError> {
        loop {
            tokio::select! {
                biased;
                () = self.changed() => {}
                error = self.store.inbox.unavailable() => return Err(error.into()),
            }
            match self.read().await? {
                page if page.events.is_empty() => yield_now().await,
                page => return Ok(page),
            }
        }
    }

    /// Ends when a read may return events, or when the watcher is dropped.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let watchers = self.task.watchers.clone();
        let woken = self.woken.clone();
        let id = self.id;
        async move {
            while lock(&watchers).dispatcher.is_idle(id) {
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
        self.failure.map_or(Ok(()), Err)?;
        let read = |store: &KvMachine| {
            self.store.check_watch(store, &self.keys)?;
            lock(&self.task.watchers).dispatcher.read(self.id, store, last)
        };
        let page = self.store.read(Consistency::Local, read).await??.ok_or_else(unexpected_reply)?;
        if page.next <= page.revision {
            // The watch may have been idle before this read.
            self.woken.notify_one();
        }
        Ok(page)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut watchers = lock(&self.task.watchers);
        watchers.dispatcher.remove(self.id);
        watchers.woken.remove(&self.id);
        self.woken.notify_one();
    }
}

/// The history keeps compacted revisions for a moment, but only for the watches that began earlier.
fn compaction_error(store: &KvMachine, from: EventPosition) -> Option<StoreError> {
    let StoreStatus { compact_revision: oldest, .. } = store.status();
    // This query fails with a later revision if the history has lost that one too.
    let query = EventQuery { keys: KeyRange::ALL, from: oldest.into(), detail: EventDetail::Keys };
    (from.revision.max(1) < oldest).then(|| store.events(&query).err().unwrap_or(StoreError::Compacted { oldest }))
}
