//! Routes the inputs of a host to its groups, and wakes its event loop.
//!
//! A *host* is one server process with its threads, its transport and its storage. It runs one or many Raft groups.
//! `HostShared` has the table of these groups, and the `Work` that other threads leave for the event loop. `HostInbox`
//! is its public side, to which the transport passes received messages.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use raft_core::internals::{Groups, OpenMode, Route, share};
use raft_core::{Configuration, GroupId, Message, NodeId};
use tokio::sync::{Notify, SetOnce, oneshot};
use tokio::task::spawn_local;

use crate::error::ServerError;
use crate::inbox::client_thread::{ClientThread, ClientThreads};
use crate::inbox::loop_context::StartGroup;
use crate::inbox::stop_guard::StopGuards;
use crate::inbox::{Inbox, ServerState, Shared};
use crate::options::RaftOptions;
use crate::policy::message_queue::MESSAGES_MAX;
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
    /// See [`HostInbox::set_restart_check`].
    pub(crate) restart_check: OnceLock<RestartCheck>,
    /// See [`HostInbox::set_reconnect_check`].
    pub(crate) reconnect_check: OnceLock<ReconnectCheck>,
    /// See [`HostInbox::set_address_check`].
    address_check: OnceLock<AddressCheck>,
    /// The last known members of the groups that have left this host, with their addresses.
    pub(super) successors: Mutex<BTreeMap<NodeId, String>>,
    /// See [`HostInbox::transport_state`].
    transport_state: OnceLock<Box<dyn Any + Send + Sync>>,
    /// Take this lock before that of a group, and before `work`.
    groups: Mutex<Groups<Arc<Shared>>>,
    /// The number of open groups, which can be read without a lock. It changes only under the lock of `groups`.
    open_groups: AtomicUsize,
    /// Changes only under the lock of `groups`, so that no group opens after the others were asked to stop.
    is_stopping: AtomicBool,
    pub(crate) work: Mutex<Work>,
    /// Wakes the event loop when there is `work`, or when the host stops.
    pub(crate) woken: Notify,
    pub(crate) pools: Pools,
    /// Held while a new group claims its database, so that two groups cannot both find it empty.
    pub(crate) database_claim: Mutex<()>,
    /// Asks the clients to leave, and shows when they have left.
    pub(crate) stop_guards: StopGuards,
    /// The threads that serve the remote clients.
    pub(super) client_threads: ClientThreads,
    /// The reason for which the host has stopped. Set once the storage and the transport are closed.
    end: SetOnce<ServerError>,
}

type RestartCheck = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

type AddressCheck = fn(&str) -> Result<(), String>;

type ReconnectCheck = Box<dyn Fn(Inbox, NodeId) -> oneshot::Receiver<Result<(), String>> + Send + Sync>;

/// How a host was started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostKind {
    /// From a [`Builder`](crate::Builder). The host stops together with its group.
    OneGroup,
    /// From a [`Host`](crate::Host). Groups open and close while it runs.
    ManyGroups,
}

/// The work for the next pass of the event loop.
#[derive(Default)]
pub(crate) struct Work {
    /// The groups that the loop must start.
    pub(crate) opened: Vec<(Arc<Shared>, StartGroup)>,
    /// The groups that need a poll, in the order in which they were woken.
    pub(crate) ready: Vec<GroupId>,
    /// The responses to send on behalf of groups that have no replica.
    pub(crate) responses: Vec<(GroupId, Message)>,
    /// The callers of [`HostInbox::ping`].
    pub(crate) pings: Vec<oneshot::Sender<()>>,
}

impl HostInbox {
    /// Like [`Inbox::receive`], for any group. A message never creates or opens a group.
    pub fn receive(&self, group: GroupId, message: Message) {
        match self.0.groups().route(group, &message) {
            Route::Deliver(shared) => shared.receive(message),
            // The group is not open, but the sender must learn that. For example, an empty server must not create a
            // group of which this host has data.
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

    /// See [`Inbox::peer_stopped`]. Call it for each group that uses the address which has refused the connection.
    pub fn peer_stopped(&self, group: GroupId, peer: NodeId) {
        self.group(group).inspect(|inbox| inbox.peer_stopped(peer));
    }

    /// The inbox of a group, if it is open. A group that is opened again has a new inbox, so look it up for each request.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<Inbox> {
        self.0.groups().get(group).cloned().map(Inbox::new)
    }

    /// Whether the host has this group, open or not.
    #[must_use]
    #[doc(hidden)]
    pub fn is_stored(&self, group: GroupId) -> bool {
        self.0.groups().stored().any(|stored| stored == group)
    }

    /// The inboxes of all open groups.
    #[must_use]
    #[doc(hidden)]
    pub fn groups(&self) -> Vec<Inbox> {
        self.0.groups().iter_mut().map(|(_, shared)| Inbox::new(shared.clone())).collect()
    }

    /// The options of the host.
    #[must_use]
    pub fn options(&self) -> &RaftOptions {
        &self.0.options
    }

    /// Whether this is a [`Host`](crate::Host), rather than a server with only group 0.
    #[must_use]
    #[doc(hidden)]
    pub fn has_many_groups(&self) -> bool {
        self.0.kind == HostKind::ManyGroups
    }

    /// Waits until the event loop responds. Fails if the host has stopped.
    #[doc(hidden)]
    pub async fn ping(&self) -> Result<(), ServerError> {
        let (sender, pong) = oneshot::channel();
        self.0.push(|work| {
            // The callers that have given up must not pile up while the event loop hangs.
            work.pings.retain(|ping| !ping.is_closed());
            work.pings.push(sender);
        });
        tokio::select! {
            biased;
            reason = self.0.stopped() => Err(reason),
            Ok(()) = pong => Ok(()),
        }
    }

    /// The place for a value that the transport's crate needs to find from a [`Host`](crate::Host). It must not own a
    /// `HostInbox`, or the host would never be freed.
    #[must_use]
    #[doc(hidden)]
    pub fn transport_state(&self) -> &OnceLock<Box<dyn Any + Send + Sync>> {
        &self.0.transport_state
    }

    /// Lets the transport refuse an address that it could never dial, before that enters the log. Only the first call
    /// has an effect.
    #[doc(hidden)]
    pub fn set_address_check(&self, check: fn(&str) -> Result<(), String>) {
        self.0.address_check.get_or_init(|| check);
    }

    /// Lets the transport report that this server could not connect again after a restart, for example because its
    /// certificate has expired. While `check` fails, so does [`check_stoppable`](crate::Raft::check_stoppable), with its
    /// reason. Only the first call has an effect.
    pub fn set_restart_check(&self, check: impl Fn() -> Result<(), String> + Send + Sync + 'static) {
        self.0.restart_check.get_or_init(|| Box::new(check));
    }

    /// Like [`set_restart_check`](Self::set_restart_check), for a check that connects to the other servers. It gets the
    /// inbox of the group and the server that is to be stopped, and runs on the first client thread.
    #[doc(hidden)]
    pub fn set_reconnect_check<F: Future<Output = Result<(), String>> + 'static>(
        &self,
        check: impl Fn(Inbox, NodeId) -> F + Clone + Send + Sync + 'static,
    ) {
        let begin = move |inbox: Inbox, server| {
            let check = check.clone();
            inbox.host().run_on(ClientThread::FIRST, move || check(inbox, server))
        };
        self.0.reconnect_check.get_or_init(|| Box::new(begin));
    }

    /// See [`Inbox::spawn`].
    #[doc(hidden)]
    pub fn spawn<F: Future<Output = ()> + 'static>(&self, task: impl FnOnce() -> F + Send + 'static) {
        self.0.client_threads.run(ClientThread::FIRST, || drop(spawn_local(async { task().await })));
    }

    /// The number of [client threads](RaftOptions::client_threads) that this host runs.
    #[must_use]
    #[doc(hidden)]
    pub fn client_threads(&self) -> usize {
        self.0.options.client_thread_count()
    }

    /// Like [`spawn`](Self::spawn), on the client thread with this number, counted from 0. The task begins after that
    /// thread has received all earlier replies of the server.
    ///
    /// Returns the channel for its result. Dropping that cancels the task. The channel fails if the host stops first,
    /// or has no such thread.
    #[must_use]
    #[doc(hidden)]
    pub fn run_on<R: Send + 'static, F: Future<Output = R> + 'static>(
        &self,
        thread: usize,
        task: impl FnOnce() -> F + Send + 'static,
    ) -> oneshot::Receiver<R> {
        let (mut sender, result) = oneshot::channel();
        self.0.client_threads.run(thread, || {
            spawn_local(async move {
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    result = task() => drop(sender.send(result)),
                }
            });
        });
        result
    }
}

impl HostShared {
    /// Fails with the transport's reason if it refuses one of these addresses.
    pub(crate) fn check_addresses<'a>(&self, addresses: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
        self.address_check.get().map_or(Ok(()), |check| addresses.into_iter().try_for_each(check))
    }

    /// Like [`check_addresses`](Self::check_addresses), for those of `members`.
    pub(crate) fn check_members(&self, members: &Configuration) -> Result<(), String> {
        self.check_addresses(members.members().into_iter().filter_map(|id| members.address(id)))
    }

    /// Returns a host without groups, and its client threads, which the caller starts.
    pub(crate) fn new(options: RaftOptions, kind: HostKind) -> (Arc<Self>, Vec<ClientThread>) {
        let (client_threads, unstarted) = ClientThreads::new(options.client_thread_count());
        let host = Self {
            pools: Pools::new(options.id, &options.executor),
            stop_guards: StopGuards::new(options.client_thread_count()),
            groups: Mutex::new(Groups::new(options.id, [], [])),
            options,
            kind,
            address: OnceLock::new(),
            restart_check: OnceLock::new(),
            reconnect_check: OnceLock::new(),
            address_check: OnceLock::new(),
            successors: Mutex::default(),
            transport_state: OnceLock::new(),
            open_groups: 0.into(),
            is_stopping: false.into(),
            work: Mutex::default(),
            woken: Notify::new(),
            database_claim: Mutex::default(),
            client_threads,
            end: SetOnce::new(),
        };
        (Arc::new(host), unstarted)
    }

    pub(crate) fn address(&self) -> Option<&str> {
        self.address.get().map(String::as_str)
    }

    pub(crate) fn groups(&self) -> MutexGuard<'_, Groups<Arc<Shared>>> {
        self.groups.lock()
    }

    pub(crate) fn open_groups(&self) -> usize {
        self.open_groups.load(Relaxed)
    }

    /// The part of a budget that each group may use.
    pub(crate) fn share(&self, budget: usize) -> usize {
        share(budget, self.open_groups())
    }

    /// Registers a group, and lets the event loop call `start`. Fails if the host is stopping, if the group is open or
    /// being deleted, or if `mode` does not allow it.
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

    /// Unregisters a group, fails its remaining requests, and publishes `reason`. Call this after the group has closed
    /// its storage.
    pub(crate) fn close_group(&self, group: GroupId, reason: ServerError) {
        let mut groups = self.groups();
        let is_stored = groups.get(group).is_some_and(|shared| shared.has_storage.load(Relaxed));
        // A group that never had a storage has left no files, so the host must not list it as stored.
        let closed = if is_stored { groups.close(group) } else { groups.cancel_open(group) };
        let Some(shared) = closed else { return };
        if shared.has_left.load(Relaxed) && shared.may_be_deleted.load(Relaxed) {
            groups.record_removal(group);
        }
        self.open_groups.fetch_sub(1, Relaxed);
        drop(groups);

        if shared.has_left.load(Relaxed) {
            self.successors.lock().extend(shared.member_addresses());
        }
        shared.close(&reason.clone().into());
        // Handles may keep `shared` alive for long, so free the messages now.
        shared.queues().messages.take_all();
        shared.status.send_replace(Arc::new(None));
        shared.end_run(ServerState::Stopped(reason));

        // The periodic update covers only open groups, so record the end now. After a failed open, the group may not
        // exist at all, and must not be reported as halted.
        if is_stored {
            shared.record_gauges();
        }
    }

    /// Schedules a poll of a group. Use `Shared::request_poll`, which avoids duplicates.
    pub(crate) fn wake_group(&self, group: GroupId) {
        self.push(|work| work.ready.push(group));
    }

    /// Queues a response on behalf of a group that has no replica. Drops it if too many wait.
    pub(crate) fn respond(&self, group: GroupId, response: Message) {
        self.push(|work| {
            if work.responses.len() < MESSAGES_MAX {
                work.responses.push((group, response));
            }
        });
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    /// Asks the connections to end, and returns whether any are left. They stay if only one group among many stops.
    pub(crate) fn drain_connections(&self) -> bool {
        let must_wait = (self.kind == HostKind::OneGroup || self.is_stopping()) && !self.stop_guards.are_all_dropped();
        if must_wait {
            self.stop_guards.request_stop();
        }
        must_wait
    }

    /// Asks all groups and the event loop to stop, without waiting for them.
    pub(crate) fn stop(&self) {
        let mut groups = self.groups();
        self.is_stopping.store(true, Relaxed);
        groups.iter_mut().for_each(|(_, shared)| shared.stop());
        self.woken.notify_one();
    }

    /// Closes the remaining groups and the pools, and publishes `reason`. Call this after the event loop has ended, and
    /// the transport is closed.
    pub(crate) fn close(&self, reason: ServerError) {
        self.stop();
        // These closures own the parts of groups that never started. Drop them outside the lock, and before the end is
        // published.
        let unstarted = std::mem::take(&mut self.work.lock().opened);
        drop(unstarted);
        // Groups remain if the host could not start, has panicked, or has stopped together with its only group.
        let remaining: Vec<GroupId> = self.groups().iter_mut().map(|(group, _)| group).collect();
        remaining.into_iter().for_each(|group| self.close_group(group, reason.clone()));
        self.pools.close();
        drop(self.end.set(reason));
    }

    /// Waits until the host is closed, and returns the reason.
    pub(crate) async fn stopped(&self) -> ServerError {
        self.end.wait().await.clone()
    }

    /// Adds work, and wakes the event loop.
    fn push(&self, push: impl FnOnce(&mut Work)) {
        push(&mut self.work.lock());
        self.woken.notify_one();
    }
}

impl fmt::Debug for HostInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostInbox").field("id", &self.0.options.id).finish_non_exhaustive()
    }
}
