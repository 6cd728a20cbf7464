//! The task that wakes the watchers of a server (`watchers.rs`) when their keys change.
//!
//! A watch is a position in the history, the store's list of recent changes. It is *idle* once it has read the whole
//! history, and *active* otherwise. If every write woke every idle watch, its cost would grow with the number of
//! watches. Instead, one task lets the [`Dispatcher`] look up the new changes whenever entries were applied, and wakes
//! only the watches that they concern. It runs only while there are watches.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::gauge;
use parking_lot::Mutex;
use raft_kv::KvMachine;
use raft_kv::internals::{Dispatcher, EventFilter, EventQuery, WatchId};
use raft_kv::store::{EventPage, StoreError};
use tokio::sync::{Notify, oneshot};

use crate::local::{Consistency, LocalStore};

/// One watch in the dispatcher. Dropping this removes it.
#[derive(Debug)]
pub(super) struct Subscription {
    task: Arc<DispatchTask>,
    id: WatchId,
    /// Notified when the watch is no longer idle.
    wakeup: Arc<Notify>,
}

/// The running task. The subscriptions own it together, so it ends with the last of them.
#[derive(Debug)]
pub(crate) struct DispatchTask {
    watches: Arc<Mutex<Watches>>,
    _abort_on_drop: oneshot::Receiver<()>,
}

/// The state that the task shares with the subscriptions.
#[derive(Debug, Default)]
struct Watches {
    dispatcher: Dispatcher,
    /// The signal that wakes each watcher. Invariant: has the same watches as `dispatcher`.
    wakeups: BTreeMap<WatchId, Arc<Notify>>,
    /// The revision of the users at the last dispatch; `None` if users were off.
    users_revision: Option<u64>,
}

impl LocalStore {
    /// Adds an active watch. Checks no permission.
    pub(super) fn subscribe(&self, query: EventQuery, filter: EventFilter) -> Subscription {
        let task = self.get_or_start_task();
        let wakeup = Arc::new(Notify::new());
        let id = task.watches.lock().add(query, filter, wakeup.clone());
        gauge!("raft_store_watches").increment(1);
        Subscription { task, id, wakeup }
    }

    fn get_or_start_task(&self) -> Arc<DispatchTask> {
        let mut running = self.dispatcher.lock();
        if let Some(task) = running.upgrade() {
            return task;
        }
        let watches = Arc::default();
        let dispatcher = self.for_client().run_dispatcher(Arc::clone(&watches));
        // The task may outlast this connection, so it runs on the first thread, like the other tasks of the server.
        let spawned = self.inbox.host().run_on(0, || dispatcher);
        let task = Arc::new(DispatchTask { watches, _abort_on_drop: spawned });
        *running = Arc::downgrade(&task);
        task
    }

    /// Dispatches the new changes whenever the server has applied entries, until the task is aborted.
    async fn run_dispatcher(self, watches: Arc<Mutex<Watches>>) {
        loop {
            // The wait begins before the read, so that it misses no entry.
            let applied = self.inbox.applied();
            // After an error, the server is unavailable until it applies entries again. The next pass then catches up.
            drop(self.read(Consistency::Local, |store| watches.lock().dispatch(store)).await);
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
            // `Notify` stores a wakeup that nobody waited for, so a wakeup may be stale.
            while watches.lock().dispatcher.is_idle(id) {
                wakeup.notified().await;
            }
        }
    }

    /// See [`Dispatcher::is_proving`].
    pub(super) fn is_proving(&self) -> bool {
        self.task.watches.lock().dispatcher.is_proving(self.id)
    }

    /// Returns the next page of this watch, without events after the revision `last`. See [`Dispatcher::read`].
    pub(super) fn read(&self, store: &KvMachine, last: u64) -> Result<Option<EventPage>, StoreError> {
        // The lock is free while the page is built. Otherwise this read would block the other client threads.
        let Some(mut read) = self.task.watches.lock().dispatcher.begin_read(self.id) else { return Ok(None) };
        let page = read.page(store, last)?;
        self.task.watches.lock().dispatcher.end_read(read, &page);

        let has_more = page.next <= page.revision;
        if has_more {
            // This read may have made an idle watch active, so the task will not wake it.
            self.wakeup.notify_one();
        }
        Ok(Some(page))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.watches.lock().remove(self.id);
        gauge!("raft_store_watches").decrement(1);
        // A future from `active` can outlive the subscription, and would otherwise wait forever.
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

    /// Wakes the idle watches whose keys have changed, or all of them if the users have changed.
    fn dispatch(&mut self, store: &KvMachine) {
        let wake = |id| {
            if let Some(wakeup) = self.wakeups.get(&id) {
                wakeup.notify_one();
            }
        };

        let users = store.users();
        let users_revision = if users.is_enabled() { Some(users.revision()) } else { None };
        if self.users_revision != users_revision {
            self.users_revision = users_revision;
            // A watcher may have lost its permission. Its next read checks that, and ends the watch.
            self.dispatcher.wake_all(wake);
        }

        // Dispatch all pages at once, which is faster than applying their changes was. With one page per call, costly
        // reads of other clients could delay the dispatcher until the history has lost its position. That would end all
        // watches (fault P8).
        while self.dispatcher.dispatch(store, wake) {}
    }
}
