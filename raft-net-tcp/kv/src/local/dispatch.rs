//! The task that wakes the watchers of a server.
//!
//! A watch is *idle* once it has read the whole history, and *active* otherwise. Whenever entries were applied, this task lets the
//! [`Dispatcher`] look up the new changes, and wakes the watches that become active. It runs only while there are watches.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_kv::KvMachine;
use raft_kv::store::{EventPage, StoreError};
use raft_kv::watch::{Dispatcher, EventFilter, EventQuery, WatchId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::local::{Consistency, LocalStore, lock};

/// One watch in the dispatcher. Dropping this removes it.
#[derive(Debug)]
pub(super) struct Subscription {
    task: Arc<DispatchTask>,
    id: WatchId,
    /// Notified when the watch is no longer idle.
    wakeup: Arc<Notify>,
}

/// The subscriptions own the task together, so it ends with the last of them.
#[derive(Debug)]
pub(crate) struct DispatchTask {
    watches: Arc<Mutex<Watches>>,
    _abort_on_drop: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Watches {
    dispatcher: Dispatcher,
    /// Invariant: has the same watches as `dispatcher`.
    wakeups: BTreeMap<WatchId, Arc<Notify>>,
    /// The revision of the users at the last dispatch; `None` if users were off.
    users_revision: Option<u64>,
}

impl LocalStore {
    /// Adds an active watch. Checks no permission.
    pub(super) fn subscribe(&self, query: EventQuery, filter: EventFilter) -> Subscription {
        let task = self.get_or_start_task();
        let wakeup = Arc::new(Notify::new());
        let id = lock(&task.watches).add(query, filter, wakeup.clone());
        Subscription { task, id, wakeup }
    }

    fn get_or_start_task(&self) -> Arc<DispatchTask> {
        let mut running = lock(&self.dispatcher);
        if let Some(task) = running.upgrade() {
            return task;
        }
        let watches = Arc::default();
        let mut spawned = JoinSet::new();
        spawned.spawn(self.for_client().run_dispatcher(Arc::clone(&watches)));
        let task = Arc::new(DispatchTask { watches, _abort_on_drop: spawned });
        *running = Arc::downgrade(&task);
        task
    }

    async fn run_dispatcher(self, watches: Arc<Mutex<Watches>>) {
        loop {
            // The wait begins before the read, so that it misses no entry.
            let applied = self.inbox.applied();
            // After an error, the server is unavailable until it applies entries again.
            drop(self.read(Consistency::Local, |store| lock(&watches).dispatch(store)).await);
            applied.await;
        }
    }
}

impl Subscription {
    /// Waits until the watch is active or removed.
    pub(super) fn active(&self) -> impl Future<Output = ()> + use<> {
        let watches = self.task.watches.clone();
        let wakeup = self.wakeup.clone();
        let id = self.id;
        async move {
            while lock(&watches).dispatcher.is_idle(id) {
                wakeup.notified().await;
            }
        }
    }

    /// See [`Dispatcher::read`].
    pub(super) fn read(&self, store: &KvMachine, last: u64) -> Result<Option<EventPage>, StoreError> {
        let page = lock(&self.task.watches).dispatcher.read(self.id, store, last)?;
        let has_more = page.as_ref().is_some_and(|page| page.next <= page.revision);
        if has_more {
            // This read may have made an idle watch active, so the task will not wake it.
            self.wakeup.notify_one();
        }
        Ok(page)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        lock(&self.task.watches).remove(self.id);
        self.wakeup.notify_one();
    }
}

impl Watches {
    fn add(&mut self, query: EventQuery, filter: EventFilter, wakeup: Arc<Notify>) -> WatchId {
        let id = self.dispatcher.add(query, filter);
        self.wakeups.insert(id, wakeup);
        id
    }

    fn remove(&mut self, id: WatchId) {
        self.dispatcher.remove(id);
        self.wakeups.remove(&id);
    }

    /// Dispatches all new changes, which is faster than applying them. With one page per call, costly reads of other clients would
    /// leave the dispatcher behind the history, and end all watches (fault P8).
    fn dispatch(&mut self, store: &KvMachine) {
        let wake = |id| {
            if let Some(wakeup) = self.wakeups.get(&id) {
                wakeup.notify_one();
            }
        };
        let users_revision = store.users().is_enabled().then(|| store.users().revision());
        if self.users_revision != users_revision {
            self.users_revision = users_revision;
            // Each watcher must check its permissions again.
            self.dispatcher.wake_all(wake);
        }
        while self.dispatcher.dispatch(store, wake) {}
    }
}
