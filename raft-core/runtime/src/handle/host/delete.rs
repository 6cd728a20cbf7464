//! Deletes the replica of a group from this host: it stops the group, clears its database, and erases its storage.
//!
//! A member that loses its log may take acknowledged writes with it. So a delete needs a confirmed removal from the
//! group, unless it is forced; `Groups` in `raft-core` decides that. The work runs as a task of the host,
//! and so continues if its caller gives up.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;

use raft_core::error::{DatabaseError, StartError};
use raft_core::internals::is_unused;
use raft_core::{Configuration, GroupId};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tracing::info;

use super::Host;
use super::group::Group;
use crate::error::ServerError;
use crate::group::application::MachineFactory;
#[cfg(doc)]
use crate::handle::raft::Raft;
use crate::inbox::Shared;
use crate::inbox::host::HostShared;
use crate::storage::{HostStorage, OpenStorage, StorageContext};

/// The parts of a group's last open that a delete needs. They are kept after the group has closed, because only
/// [`Host::open`] has the type of its state, and so can reach its database.
#[derive(Clone)]
pub(super) struct LastOpen {
    shared: Arc<Shared>,
    factory: Arc<dyn MachineFactory>,
}

/// Receives the result of a delete; `None` while that is in progress. All its callers share it.
pub(super) type Deletion = watch::Receiver<Option<Result<(), ServerError>>>;

/// The call that has begun a delete.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// It needs a leader's confirmation, so the group has begun.
    Removed,
    /// It opens the storage, to find out whether the group has begun.
    Forced,
    /// It only opens a storage that has been opened before. Any other might hang or panic.
    ForcedWithoutOpen,
}

impl<S: HostStorage> Host<S> {
    /// Deletes a group on this server, after the server was [removed](Raft::remove_member) from it. This stops the
    /// replica, clears its [`Database`](crate::Database), and deletes its storage. From then on, this server cannot
    /// create the group, but may [open](Self::open) it to be added again.
    ///
    /// The group's leader has to confirm the removal, so repeat the call for a few seconds, or wait until
    /// [`Raft::stopped`] returns [`ServerError::Removed`]. After a restart, open the group first: only a running replica
    /// asks the leader. The same goes for an empty replica that was never added.
    ///
    /// # Errors
    /// The host [refuses](ServerError::Group), because it lacks the group or may still be a member. After a
    /// [timeout](ServerError::DeleteTimeout) of 30 election timeouts, the delete continues. After any other error,
    /// repeat the call.
    pub async fn delete(&self, group: impl Into<GroupId>) -> Result<(), ServerError> {
        self.delete_in_time(group.into(), Mode::Removed).await
    }

    /// Like [`delete`](Self::delete), but also for a member. Call it on all members to end a group.
    ///
    /// If the group has never begun on this host, its id can be created again afterwards. That helps if an initial
    /// member is lost before it has opened the group.
    ///
    /// # Errors
    /// Also fails if the group [has a database](ServerError::DatabaseUnknown), and was not open since the start of this
    /// host.
    pub async fn force_delete(&self, group: impl Into<GroupId>) -> Result<(), ServerError> {
        let group = group.into();
        // Without an open, the host cannot reach the database, and would leave its data behind.
        if !self.stored.last_opens.lock().contains_key(&group) && self.stored.has_database(group) {
            return Err(ServerError::DatabaseUnknown { group });
        }
        self.delete_in_time(group, Mode::Forced).await
    }

    /// Like [`force_delete`](Self::force_delete), but also for a group that cannot be opened. Delete its database
    /// yourself then. The id of such a group can't be created again.
    pub async fn force_delete_storage(&self, group: impl Into<GroupId>) -> Result<(), ServerError> {
        self.delete_in_time(group.into(), Mode::ForcedWithoutOpen).await
    }

    /// Begins a delete, and waits for its result or the timeout.
    async fn delete_in_time(&self, group: GroupId, mode: Mode) -> Result<(), ServerError> {
        let mut deletion = self.begin_delete(group, mode)?;
        let limit = self.inbox.options().close_timeout();
        let (expire, expired) = oneshot::channel();
        // The timer runs on a thread of the host, because the caller's runtime may have no timers.
        self.inbox.spawn(async move || {
            sleep(limit).await;
            drop(expire.send(ServerError::DeleteTimeout { group }));
        });
        tokio::select! {
            biased;
            Ok(result) = deletion.wait_for(Option::is_some) => result.clone().unwrap_or(Ok(())),
            // If the host stops first, it drops the timer.
            error = expired => Err(error.unwrap_or(ServerError::ShutDown)),
        }
    }

    /// Starts the task that deletes a group, if that is allowed. Returns the delete in progress, if there already is
    /// one.
    fn begin_delete(&self, group: GroupId, mode: Mode) -> Result<Deletion, ServerError> {
        let mut deletions = self.stored.deletions.lock();
        if let Some(deletion) = deletions.get(&group) {
            return Ok(deletion.clone());
        }

        // A removed replica stops by itself. Then only its last open shows that a leader has confirmed the removal.
        let last = self.stored.last_opens.lock().get(&group).map(|last| last.shared.clone());
        let mut groups = self.inbox.0.groups();
        let replica = groups.get(group).cloned().or(last);
        if replica.as_ref().is_some_and(|replica| replica.may_be_deleted.load(Relaxed)) {
            groups.record_removal(group);
        }
        groups.begin_delete(group, mode != Mode::Removed)?;

        let (sender, deletion) = watch::channel(None);
        deletions.insert(group, deletion.clone());
        let host = self.clone();
        self.inbox.spawn(async move || {
            let result = host.stop_and_erase(group, replica, mode).await;
            host.stored.deletions.lock().remove(&group);
            // This clone would keep the host running after the caller has had the result and has dropped its own.
            drop(host);
            sender.send_replace(Some(result));
        });
        Ok(deletion)
    }

    /// Stops the replica, waits until nothing uses its data any more, and erases that data.
    async fn stop_and_erase(
        &self,
        group: GroupId,
        replica: Option<Arc<Shared>>,
        mode: Mode,
    ) -> Result<(), ServerError> {
        if let Some(replica) = replica {
            // A shutdown normally records a digest of the state for the next start. There will be none.
            replica.queues().skips_digest_entry = true;
            replica.stop();
            replica.stopped().await;
            // A task may outlast its replica, and still use the database or the storage.
            replica.workers.closed().await;
        }

        let last = self.stored.last_opens.lock().get(&group).cloned();
        let host = self.inbox.0.clone();
        let erase = move |storage: &S| {
            let may_open = mode == Mode::Forced || (mode == Mode::ForcedWithoutOpen && last.is_some());
            let may_be_unused = may_open && !host.groups().was_deleted(group);
            let is_disk_unused = may_be_unused && is_disk_unused(storage.group(group), &host, group);
            let needs_mark = host.groups().decide_mark(group, is_disk_unused);

            // The database goes first, so that a crash leaves no database without its group.
            if let Some(last) = last {
                last.clear_database().map_err(StartError::from)?;
            }
            storage.delete(group).map_err(ServerError::from_storage)?;
            Ok(needs_mark || !storage.forget_deleted(group).map_err(ServerError::from_storage)?)
        };
        let has_mark = self.stored.with_storage(group, erase).await?;

        self.stored.types.lock().remove(&group);
        self.stored.last_opens.lock().remove(&group);
        self.inbox.0.groups().finish_delete(group, has_mark);
        info!("deleted group {group}");
        Ok(())
    }
}

/// Whether the storage of a closed group [was never used](is_unused). One that can't be opened counts as used. May block.
fn is_disk_unused(mut opener: impl OpenStorage, host: &HostShared, group: GroupId) -> bool {
    let options = Group::new(group).options(host, Configuration::new([]));
    let context =
        StorageContext { writers: host.pools.writer.clone(), ..StorageContext::new(&options, Waker::noop().clone()) };
    let Ok(mut storage) = opener.open(&context) else { return false };
    // A reset empties the storage of a member.
    let is_unused = is_unused(&storage) && opener.former_membership(&storage).is_none();
    opener.close(&mut storage);
    is_unused
}

impl LastOpen {
    pub(super) fn new(shared: Arc<Shared>, factory: Arc<dyn MachineFactory>) -> Self {
        Self { shared, factory }
    }

    fn clear_database(&self) -> Result<(), DatabaseError> {
        let mut machine = self.factory.machine();
        // A state in memory has nothing to clear.
        let Some(database) = machine.durable() else { return Ok(()) };
        // The application may have put other data at this path since the group has run.
        if database.open()?.is_from(*self.shared.incarnation.lock()) {
            database.clear()?;
        }
        database.flush()
    }
}
