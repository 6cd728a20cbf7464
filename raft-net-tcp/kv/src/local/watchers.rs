//! A [`Watcher`] follows the changes of a range of keys for one client. The watches of our own protocol and of the etcd
//! port are built on it.
//!
//! A watcher has no queue, so a slow client needs no extra memory. It reads pages of events from the history, the
//! store's list of recent changes, in the task of its client. At the end of the history it sleeps, until the task in
//! `dispatch.rs` finds a change of its keys. Each read checks the permissions again.
//!
//! A task with many watchers creates them in one [`WatchGroup`], and waits for all of them at once.

use std::sync::Arc;

use raft_kv::KvMachine;
use raft_kv::internals::{EventFilter, EventPosition, EventQuery, EventSource as _, Right};
use raft_kv::store::{EventDetail, EventPage, KeyRange, StoreError};
use raft_kv::users::{Access, UserError};
use tokio::task::yield_now;

use crate::local::active_watches::{ActiveWatches, WatchLabel};
use crate::local::dispatch::{Subscription, Wakeup};
use crate::local::{Consistency, LocalError, LocalStore, unexpected_reply};

/// Follows the changes of a range of keys on this server, as long as its caller may read them.
#[derive(Debug)]
pub(crate) struct Watcher {
    group: Arc<WatchGroup>,
    keys: KeyRange,
    subscription: Subscription,
    /// If the watch began at a compacted revision, each read returns this error.
    start_error: Option<Box<StoreError>>,
}

/// The state that the watchers of one task share.
#[derive(Debug)]
pub(crate) struct WatchGroup {
    store: LocalStore,
    active: Arc<ActiveWatches>,
}

impl LocalStore {
    /// Starts a watcher in a group of its own. See [`WatchGroup::watch`].
    pub(crate) async fn watch(
        &self,
        keys: KeyRange,
        from: Option<EventPosition>,
        detail: EventDetail,
        filter: EventFilter,
    ) -> Result<(Watcher, u64), LocalError> {
        self.watch_group().watch(0, keys, from, detail, filter).await
    }

    /// Returns an empty group, whose watchers have the permissions of this caller.
    pub(crate) fn watch_group(&self) -> Arc<WatchGroup> {
        Arc::new(WatchGroup { store: self.clone(), active: Arc::default() })
    }

    /// Checks that the caller may read all of `keys`.
    fn check_watch(&self, store: &KvMachine, keys: &KeyRange) -> Result<(), UserError> {
        store.users().authorize(&self.caller, Right::Keys(keys, Access::Read))
    }
}

impl WatchGroup {
    /// Watches from `from` on, or with `None`, from the next change on this server. Also returns the current revision.
    /// No other watcher of the group may have this label.
    pub(crate) async fn watch(
        self: &Arc<Self>,
        label: WatchLabel,
        keys: KeyRange,
        from: Option<EventPosition>,
        detail: EventDetail,
        filter: EventFilter,
    ) -> Result<(Watcher, u64), LocalError> {
        self.store.inbox.check_available()?;
        let begin = |store: &KvMachine| {
            self.store.check_watch(store, &keys)?;
            Ok((store.revision(), from.and_then(|from| compaction_error(store, from)).map(Box::new)))
        };
        let begun = self.store.read_checked(Consistency::Local, begin).await;
        let (revision, start_error) =
            begun.inspect_err(|error| self.store.log_denial("watch", keys.start.as_raw(), error))?;

        let from = from.unwrap_or(revision.saturating_add(1).into());
        let wakeup = Wakeup { active: self.active.clone(), label };
        let subscription = self.store.subscribe(EventQuery { keys: keys.clone(), from, detail }, filter, wakeup);
        Ok((Watcher { group: self.clone(), keys, subscription, start_error }, revision))
    }

    /// Waits until some watchers may have events, and returns the labels of up to `count_max` of them. They take turns,
    /// beginning after the label `previous`. A watcher is returned again until it has read all its events, so dropping
    /// the future loses nothing.
    pub(crate) async fn changed(&self, previous: WatchLabel, count_max: usize) -> Vec<WatchLabel> {
        self.active.wait().await;
        self.active.after(previous, count_max)
    }
}

impl Watcher {
    /// Waits for the next page that has events, if this watcher is alone in its group. Dropping the future loses none.
    pub(crate) async fn next(&mut self) -> Result<EventPage, LocalError> {
        loop {
            tokio::select! {
                biased;
                _ = self.group.changed(0, 1) => {}
                // A server that cannot apply entries gets no events. The error lets the client switch to another server
                // (fault K3).
                error = self.group.store.inbox.unavailable() => return Err(error.into()),
            }
            match self.read().await? {
                // A page covers a limited number of changes, which may all concern other keys.
                page if page.events.is_empty() => yield_now().await,
                page => return Ok(page),
            }
        }
    }

    /// Returns the next page without waiting for events. All events before [`EventPage::next`] have then been returned.
    pub(crate) async fn read(&mut self) -> Result<EventPage, LocalError> {
        self.read_until(u64::MAX).await
    }

    /// Like [`read`](Self::read), but leaves the events after the revision `last` for a later call.
    pub(crate) async fn read_until(&mut self, last: u64) -> Result<EventPage, LocalError> {
        if let Some(error) = self.start_error.as_deref() {
            return Err((*error).into());
        }
        loop {
            let page = self.read_once(last).await?;
            // A long poll has a new watcher for each request, which would begin the proof again. So the proof that an
            // old watch has missed nothing is completed here, while other clients run between its slices.
            let may_be_proving = page.events.is_empty() && page.next <= page.revision;
            if !may_be_proving || !self.subscription.is_proving() {
                return Ok(page);
            }
            yield_now().await;
        }
    }

    /// Checks the permissions, and reads one page or one slice of a proof.
    async fn read_once(&self, last: u64) -> Result<EventPage, LocalError> {
        let local = &self.group.store;
        let read = |store: &KvMachine| {
            local.check_watch(store, &self.keys)?;
            self.subscription.read(store, last)
        };
        let page = local.read(Consistency::Local, read).await?.map_err(LocalError::from);
        page.inspect_err(|error| local.log_denial("watch", self.keys.start.as_raw(), error))?
            .ok_or_else(unexpected_reply)
    }
}

/// Returns the error for a new watch that begins at a compacted revision, unless its first read may prove that it
/// has missed nothing.
///
/// The reads of such a watch might succeed, because the history keeps compacted revisions for a moment. But that grace
/// period is only meant for the watches that began earlier.
fn compaction_error(store: &KvMachine, from: EventPosition) -> Option<StoreError> {
    let oldest = store.status().compact_revision;
    // Revisions begin at 1, so a watch from 0 needs no more history than one from 1.
    let start = from.revision.max(1);
    if start >= oldest || store.may_resume_from(start) {
        return None;
    }
    // The error must name a revision that can be watched. If the events of `oldest` are lost too, this query names a
    // later one.
    let query = EventQuery { keys: KeyRange::ALL, from: oldest.into(), detail: EventDetail::Keys };
    Some(store.events(&query).err().unwrap_or(StoreError::Compacted { oldest }))
}
