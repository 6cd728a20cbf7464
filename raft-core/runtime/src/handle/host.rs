//! Many groups in one process. `event_loop/thread.rs` starts a host, and `event_loop.rs` runs its groups.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use raft_core::GroupId;
use raft_core::error::Fault;
use raft_core::host::Groups;
use raft_typed::Replicated;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::error::{Cause, ServerError};
use crate::event_loop::thread::{self, RunningHost};
use crate::group::supervisor::{self, Parts};
use crate::handle::raft::Raft;
use crate::inbox::ServerState;
use crate::inbox::host::{HostInbox, HostKind, HostShared};
use crate::inbox::host_status::HostStatus;
use crate::options::RaftOptions;
use crate::storage::{HostStorage, StoredGroups};
use crate::threads::lock;
use crate::transport::HostTransport;

mod delete;
pub(crate) mod group;
mod group_type;

use delete::{Deletion, LastOpen};
use group::Group;

/// Runs the groups of one server. They share its threads, its transport, and the [budgets](RaftOptions::limits).
///
/// Each group has its own members, log and state. A fault, a panic or a command that hangs stops only its group.
///
/// Clones refer to the same host. It stops when the last clone and the last handle of a group are dropped.
pub struct Host<S> {
    inbox: HostInbox,
    running: Arc<RunningHost>,
    /// The thread of the host owns the storage, so that a shutdown releases it.
    storage: Weak<S>,
    types: Arc<Mutex<BTreeMap<GroupId, String>>>,
    last_opens: Arc<Mutex<BTreeMap<GroupId, LastOpen>>>,
    deletions: Arc<Mutex<BTreeMap<GroupId, Deletion>>>,
}

impl<S: HostStorage> Host<S> {
    /// Starts a host without open groups. The [members](RaftOptions::members) in `options` give the addresses of the servers. With
    /// [`join`](RaftOptions::join), every group [joins](Group::join).
    ///
    /// `transport` runs once, as for [`Builder::transport`](crate::Builder::transport).
    ///
    /// # Errors
    /// The options are invalid, or the transport or the storage cannot be opened.
    pub async fn start<T: HostTransport + 'static>(
        options: RaftOptions,
        mut storage: S,
        transport: impl FnOnce(HostInbox) -> Result<T, Cause> + Send + 'static,
    ) -> Result<Self, ServerError> {
        options.check()?;
        let (host, tasks) = HostShared::new(options, HostKind::ManyGroups);
        let (sender, opened) = oneshot::channel();
        let open_storage = move |host: &HostShared| {
            let StoredGroups { stored, deleted, types } = storage.open()?;
            *host.groups() = Groups::new(stored, deleted);
            let storage = Arc::new(storage);
            drop(sender.send((Arc::downgrade(&storage), Arc::new(Mutex::new(types)))));
            Ok(storage)
        };
        let running = thread::spawn(host.clone(), tasks, transport, open_storage)?;
        let Ok((storage, types)) = opened.await else { return Err(host.stopped().await) };
        Ok(Self {
            inbox: HostInbox(host),
            running,
            storage,
            types,
            last_opens: Arc::default(),
            deletions: Arc::default(),
        })
    }

    /// Creates a group or continues it, and waits until it has restored its state. `initial` is as for
    /// [`Builder::start`](crate::Builder::start). Many calls can run at once.
    ///
    /// The group stays open until it is [shut down](Raft::shutdown), or its last handle is dropped.
    ///
    /// # Errors
    /// The group is [open or deleted](ServerError::Group), its [storage](ServerError::Storage) belongs to another group, or `A`
    /// is not its type: it has [another name](Group::type_name), [cannot decode](ServerError::Start) the log, or computes
    /// [other results](Fault::ReplayDiffers) from it.
    pub async fn open<A: Replicated>(&self, group: Group, initial: A) -> Result<Raft<A>, ServerError> {
        let type_name = group.type_name.clone().unwrap_or_else(group_type::default_name::<A>);
        let options = group.options(&self.inbox.0)?;
        let id = options.group;
        // A group whose handles were dropped stops in the background.
        if let Some(previous) = self.inbox.group(id).filter(|inbox| inbox.shared.is_stopping())
            && !lock(&self.deletions).contains_key(&id)
        {
            drop(previous.shared.shutdown().await);
        }
        self.check_type(id, &type_name)?;
        let parts = Parts::new(initial, self.storage.upgrade().ok_or(ServerError::ShutDown)?.group(id))?;
        let initial = parts.initial.clone();
        let raft = Raft::new(supervisor::open(&self.inbox.0, options, parts)?, self.running.clone());
        raft.started().await?;
        let differs = match &*raft.inbox.shared.state.borrow() {
            ServerState::Halted(error @ ServerError::Halted(Fault::ReplayDiffers { .. })) => Some(error.clone()),
            _ => None,
        };
        if let Some(error) = differs {
            drop(raft.shutdown().await);
            return Err(error);
        }
        // Only now is the database in `initial` known to belong to this group, so that a delete may clear it.
        lock(&self.last_opens).insert(id, LastOpen::new(&raft, initial.clone()));
        self.store_type(raft.inbox.shared.clone(), type_name, initial).await;
        Ok(raft)
    }

    /// Runs work that may block. A shutdown waits for it if it has begun, and cancels it otherwise.
    async fn with_storage(
        &self,
        group: GroupId,
        work: impl FnOnce(&S) -> Result<(), ServerError> + Send + 'static,
    ) -> Result<(), ServerError> {
        let host = self.inbox.0.clone();
        let storage = self.storage.clone();
        let run = move || work(&*storage.upgrade().filter(|_| !host.is_stopping()).ok_or(ServerError::ShutDown)?);
        self.inbox.0.pools.storage.call(group, run).await?
    }
}

impl<S> Host<S> {
    /// The stored groups, open or not, in the order of their ids.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.inbox.0.groups().stored().collect()
    }

    /// A summary of the open groups. [`Raft::status`] has the details of one.
    #[must_use]
    pub fn status(&self) -> HostStatus {
        self.inbox.0.status()
    }

    /// See [`Raft::address`].
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        self.inbox.0.address()
    }

    /// The inputs of the host, for tools.
    #[must_use]
    pub const fn inbox(&self) -> &HostInbox {
        &self.inbox
    }

    /// [Shuts down](Raft::shutdown) all groups at once, and waits until the storage and the transport are closed.
    ///
    /// # Errors
    /// The host had stopped before, for this reason. Or the database of a group stays [busy](ServerError::DatabaseBusy). Or no group
    /// has closed for 60 election timeouts: after this [timeout](ServerError::ShutdownTimeout), the shutdown continues.
    pub async fn shutdown(&self) -> Result<(), ServerError> {
        self.inbox.0.stop();
        let host = self.inbox.0.clone();
        let (expire, expired) = oneshot::channel();
        // The caller's runtime may have no timers.
        self.inbox.spawn(async move || {
            let mut open = None;
            while open.replace(host.open_groups()) != open {
                // A busy database is reported first.
                sleep(host.options.close_timeout().saturating_mul(2)).await;
            }
            drop(expire.send(ServerError::ShutdownTimeout));
        });
        tokio::select! {
            biased;
            result = self.closed() => result,
            Ok(error) = expired => Err(error),
        }
    }

    async fn closed(&self) -> Result<(), ServerError> {
        for group in self.inbox.groups() {
            if let busy @ Err(ServerError::DatabaseBusy) = group.shared.shutdown().await {
                return busy;
            }
        }
        self.inbox.0.stopped().await.unless_shut_down()
    }
}

impl<S> Clone for Host<S> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            running: self.running.clone(),
            storage: self.storage.clone(),
            types: self.types.clone(),
            last_opens: self.last_opens.clone(),
            deletions: self.deletions.clone(),
        }
    }
}

impl<S> fmt::Debug for Host<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("id", &self.inbox.options().id).finish_non_exhaustive()
    }
}
