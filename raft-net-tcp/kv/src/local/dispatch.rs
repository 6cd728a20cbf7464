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
use tokio::sync::oneshot;

use crate::local::active_watches::{ActiveWatches, WatchLabel};
use crate::local::{Consistency, LocalStore};

/// One watch in the dispatcher. Dropping this removes it.
#[derive(Debug)]
pub(super) struct Subscription {
    task: Arc<DispatchTask>,
    id: WatchId,
}

/// Where a watch is listed while it is active.
#[derive(Debug)]
pub(super) struct Wakeup {
    pub(super) active: Arc<ActiveWatches>,
    pub(super) label: WatchLabel,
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
    /// Invariant: has the same watches as `dispatcher`. Between its reads, a watch is listed exactly if it is active.
    wakeups: BTreeMap<WatchId, Wakeup>,
    /// The revision of the users at the last dispatch; `None` if users were off.
    users_revision: Option<u64>,
}

impl LocalStore {
    /// Adds an active watch. Checks no permission.
    pub(super) fn subscribe(&self, query: EventQuery, filter: EventFilter, wakeup: Wakeup) -> Subscription {
        let task = self.get_or_start_task();
        let id = task.watches.lock().add(query, filter, wakeup);
        gauge!("raft_store_watches").increment(1);
        Subscription { task, id }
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
    /// See [`Dispatcher::is_proving`].
    pub(super) fn is_proving(&self) -> bool {
        self.task.watches.lock().dispatcher.is_proving(self.id)
    }

    /// Returns the next page of this watch, without events after the revision `last`. See [`Dispatcher::read`].
    pub(super) fn read(&self, store: &KvMachine, last: u64) -> Result<Option<EventPage>, StoreError> {
        // The lock is free while the page is built. Otherwise this read would block the other client threads.
        let Some(mut read) = self.task.watches.lock().dispatcher.begin_read(self.id) else { return Ok(None) };
        let page = read.page(store, last);

        let mut watches = self.task.watches.lock();
        if let Ok(page) = &page {
            watches.dispatcher.end_read(read, page);
        }
        // Even a failed read makes an idle watch active, and the task wakes only idle ones.
        watches.update_listing(self.id);
        page.map(Some)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.watches.lock().remove(self.id);
        gauge!("raft_store_watches").decrement(1);
    }
}

impl Watches {
    fn add(&mut self, query: EventQuery, filter: EventFilter, wakeup: Wakeup) -> WatchId {
        let id = self.dispatcher.add(query, filter);
        wakeup.active.insert(wakeup.label);
        self.wakeups.insert(id, wakeup);
        id
    }

    fn remove(&mut self, id: WatchId) {
        self.dispatcher.remove(id);
        if let Some(Wakeup { active, label }) = self.wakeups.remove(&id) {
            active.remove(label);
        }
    }

    /// Lists a watch as active or not, as a read has left it.
    fn update_listing(&self, id: WatchId) {
        let Some(Wakeup { active, label }) = self.wakeups.get(&id) else { return };
        if self.dispatcher.is_idle(id) { active.remove(*label) } else { active.insert(*label) }
    }

    /// Wakes the idle watches whose keys have changed, or all of them if the users have changed.
    fn dispatch(&mut self, store: &KvMachine) {
        let wake = |id| {
            if let Some(Wakeup { active, label }) = self.wakeups.get(&id) {
                active.insert(*label);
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
