//! Routes the inputs of a host to its groups, and wakes its event loop.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use raft_core::host::{Groups, OpenMode, Route, share};
use raft_core::{GroupId, Message, NodeId};
use tokio::sync::{Notify, SetOnce, mpsc, watch};
use tokio::task::spawn_local;

use crate::error::ServerError;
use crate::inbox::loop_context::StartGroup;
use crate::inbox::{Inbox, MESSAGES_MAX, ServerState, Shared, StartTask};
use crate::options::RaftOptions;
use crate::threads::lock;
use crate::threads::pool::Pools;

/// The inputs of a [`Host`](crate::Host), for its transport. Clones refer to the same host, and do not keep it running.
#[derive(Clone)]
pub struct HostInbox(pub(crate) Arc<HostShared>);

/// The state that the threads and the groups of a host share.
pub(crate) struct HostShared {
    pub(crate) options: RaftOptions,
    pub(crate) kind: HostKind,
    /// The address of this server, once its transport has started.
    pub(crate) address: OnceLock<String>,
    /// Take this lock before that of a group, and before `work`.
    groups: Mutex<Groups<Arc<Shared>>>,
    /// These two change only under the lock of `groups`.
    open_groups: AtomicUsize,
    is_stopping: AtomicBool,
    pub(crate) work: Mutex<Work>,
    pub(crate) woken: Notify,
    pub(crate) pools: Pools,
    /// Held while a new group claims its database.
    pub(crate) database_claim: Mutex<()>,
    /// Whether the clients are asked to leave. Each receiver is a [`StopGuard`](crate::StopGuard).
    pub(crate) draining: watch::Sender<bool>,
    client_tasks: mpsc::UnboundedSender<StartTask>,
    /// Set once the storage and the transport are closed.
    end: SetOnce<ServerError>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostKind {
    /// From a [`Builder`](crate::Builder). The host stops together with its group.
    OneGroup,
    ManyGroups,
}

/// For the next pass of the event loop.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) opened: Vec<(Arc<Shared>, StartGroup)>,
    /// In the order in which they were woken.
    pub(crate) ready: Vec<GroupId>,
    /// Of groups without a replica.
    pub(crate) responses: Vec<(GroupId, Message)>,
}

impl HostInbox {
    /// Like [`Inbox::receive`], for any group. A message never creates or opens a group.
    pub fn receive(&self, group: GroupId, message: Message) {
        match self.0.groups().route(group, &message) {
            Route::Deliver(shared) => shared.receive(message),
            Route::Respond(response) => self.0.respond(group, response),
            Route::Drop => {}
        }
    }

    /// See [`Inbox::receiving`].
    pub fn receiving(&self, group: GroupId, peer: NodeId) {
        self.group(group).inspect(|inbox| inbox.receiving(peer));
    }

    /// See [`Inbox::unreachable`].
    pub fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.group(group).inspect(|inbox| inbox.unreachable(peer));
    }

    /// The inbox of a group, if it is open. A group that is opened again has a new inbox.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<Inbox> {
        self.0.groups().get(group).cloned().map(Inbox::new)
    }

    /// Whether the host has this group, open or not.
    #[must_use]
    pub fn is_stored(&self, group: GroupId) -> bool {
        self.0.groups().stored().any(|stored| stored == group)
    }

    /// The inboxes of all open groups.
    #[must_use]
    pub fn groups(&self) -> Vec<Inbox> {
        self.0.groups().iter_mut().map(|(_, shared)| Inbox::new(shared.clone())).collect()
    }

    /// The options of the host.
    #[must_use]
    pub fn options(&self) -> &RaftOptions {
        &self.0.options
    }

    /// See [`Inbox::spawn`].
    pub fn spawn<F: Future<Output = ()> + 'static>(&self, task: impl FnOnce() -> F + Send + 'static) {
        self.0.on_client_thread(|| drop(spawn_local(async { task().await })));
    }
}

impl HostShared {
    /// Also returns the tasks for the client thread.
    pub(crate) fn new(options: RaftOptions, kind: HostKind) -> (Arc<Self>, mpsc::UnboundedReceiver<StartTask>) {
        let (client_tasks, started) = mpsc::unbounded_channel();
        let host = Self {
            pools: Pools::new(options.id),
            options,
            kind,
            address: OnceLock::new(),
            groups: Mutex::new(Groups::new([], [])),
            open_groups: 0.into(),
            is_stopping: false.into(),
            work: Mutex::default(),
            woken: Notify::new(),
            database_claim: Mutex::default(),
            draining: watch::Sender::new(false),
            client_tasks,
            end: SetOnce::new(),
        };
        (Arc::new(host), started)
    }

    pub(crate) fn address(&self) -> Option<&str> {
        self.address.get().map(String::as_str)
    }

    pub(crate) fn groups(&self) -> MutexGuard<'_, Groups<Arc<Shared>>> {
        lock(&self.groups)
    }

    pub(crate) fn open_groups(&self) -> usize {
        self.open_groups.load(Relaxed)
    }

    /// The part of a budget that each group may use.
    pub(crate) fn share(&self, budget: usize) -> usize {
        share(budget, self.open_groups())
    }

    pub(crate) fn open_group(
        &self,
        shared: &Arc<Shared>,
        mode: OpenMode,
        start: StartGroup,
    ) -> Result<(), ServerError> {
        let mut groups = self.groups();
        if self.is_stopping() {
            return Err(ServerError::ShutDown);
        }
        groups.open(shared.options.group, mode, shared.clone())?;
        self.open_groups.fetch_add(1, Relaxed);
        self.push(|work| work.opened.push((shared.clone(), start)));
        Ok(())
    }

    /// Call this after the group has closed its storage.
    pub(crate) fn close_group(&self, group: GroupId, reason: ServerError) {
        let mut groups = self.groups();
        let is_stored = groups.get(group).is_some_and(|shared| shared.has_storage.load(Relaxed));
        let closed = if is_stored { groups.close(group) } else { groups.cancel_open(group) };
        let Some(shared) = closed else { return };
        self.open_groups.fetch_sub(1, Relaxed);
        drop(groups);
        shared.close(&reason.clone().into());
        shared.queues().messages = Vec::new();
        shared.status.send_replace(Arc::new(None));
        shared.end_run(ServerState::Stopped(reason));
        // After an open that has failed, there may be no group that could have halted.
        if is_stored {
            shared.record_gauges();
        }
    }

    pub(crate) fn wake_group(&self, group: GroupId) {
        self.push(|work| work.ready.push(group));
    }

    pub(crate) fn respond(&self, group: GroupId, response: Message) {
        self.push(|work| {
            if work.responses.len() < MESSAGES_MAX {
                work.responses.push((group, response));
            }
        });
    }

    /// The closures run in the order of the calls.
    pub(crate) fn on_client_thread(&self, run: impl FnOnce() + Send + 'static) {
        // Fails once the host has stopped.
        drop(self.client_tasks.send(Box::new(run)));
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    pub(crate) fn stop(&self) {
        let mut groups = self.groups();
        self.is_stopping.store(true, Relaxed);
        groups.iter_mut().for_each(|(_, shared)| shared.stop());
        self.woken.notify_one();
    }

    /// Call this after the event loop has ended, and the transport is closed.
    pub(crate) fn close(&self, reason: ServerError) {
        self.stop();
        let unstarted = std::mem::take(&mut lock(&self.work).opened);
        drop(unstarted);
        self.pools.close();
        let remaining: Vec<GroupId> = self.groups().iter_mut().map(|(group, _)| group).collect();
        remaining.into_iter().for_each(|group| self.close_group(group, reason.clone()));
        drop(self.end.set(reason));
    }

    pub(crate) async fn stopped(&self) -> ServerError {
        self.end.wait().await.clone()
    }

    fn push(&self, push: impl FnOnce(&mut Work)) {
        push(&mut lock(&self.work));
        self.woken.notify_one();
    }
}

impl fmt::Debug for HostInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostInbox").field("id", &self.0.options.id).finish_non_exhaustive()
    }
}
