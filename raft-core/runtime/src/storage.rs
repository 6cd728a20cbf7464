//! The traits by which a server opens a storage that the user provides.
//!
//! A server needs more than one open [`Storage`]: after a fault it closes the storage, may repair or reset it, and
//! opens it again. So the user provides an *opener*, an [`OpenStorage`], of which only `open` is required. A host with
//! several groups gets one opener per group from a [`HostStorage`].
//!
//! A *run* is the time from one opening until the fault or the shutdown that ends it. A *reset* replaces a storage that
//! cannot be repaired by an empty one, with which the server rejoins the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::Waker;

use raft_core::error::StorageError;
use raft_core::storage::{DamagedStorage, FormerMembership, Incarnation};
use raft_core::{Configuration, GroupId, NodeId, Storage};

use crate::error::Cause;
use crate::options::RaftOptions;
use crate::threads::pool::Pool;

pub(crate) mod blocking;

/// Opens the storage of a server: at its start, and again after a fault. A closure `|context: &StorageContext|` that
/// returns a `Result` implements this trait.
pub trait OpenStorage: Send + 'static {
    /// The open storage.
    type Storage: Storage + Send + 'static;

    /// Opens the storage, or creates it from `context`. May block.
    ///
    /// # Errors
    /// If the error is a [`StorageError`], the server repairs a `Damaged` storage, and tries again after `Exhausted`.
    /// Any other error stops it.
    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause>;

    /// Returns where the open storage keeps its data, such as an absolute path. The server logs it when it creates a new
    /// cluster. Default: `None`.
    fn location(&self) -> Option<String> {
        None
    }

    /// Closes the storage at the end of a run. May block. Default: drops it.
    fn close(&mut self, storage: &mut Self::Storage) {
        let _ = storage;
    }

    /// Returns the next result of a check that runs in the background, as a remark in the status. Called in
    /// each iteration of the event loop, so it must be fast. Default: there is no check.
    ///
    /// # Errors
    /// An error ends the run. After [`StorageError::Damaged`], the storage is repaired.
    fn check(&mut self, storage: &Self::Storage) -> Result<Option<String>, StorageError> {
        let _ = storage;
        Ok(None)
    }

    /// Begins the [check](Self::check) of all data now, on an operator's request. It must be fast.
    ///
    /// # Errors
    /// The reason why there is no check, for the operator. That is the default.
    fn restart_check(&mut self) -> Result<(), String> {
        Err("this storage has no check".into())
    }

    /// Opens the closed storage for a repair or a reset. Default: `None`, so damage stops the server.
    fn open_damaged(&mut self, context: &StorageContext) -> Result<Option<Box<dyn DamagedStorage + Send>>, Cause> {
        let _ = context;
        Ok(None)
    }

    /// Returns the membership to which the server returns with a new disk: the last argument of a
    /// [reset](DamagedStorage::reset) or of [`store_former_membership`](Self::store_former_membership). Default: `None`.
    fn former_membership(&self, storage: &Self::Storage) -> Option<FormerMembership> {
        let _ = storage;
        None
    }

    /// Stores that membership durably, or deletes it at the end of the rejoin. Default: does nothing, so a server that
    /// restarts during its rejoin begins it again.
    fn store_former_membership(&mut self, former: Option<FormerMembership>) -> Result<(), Cause> {
        let _ = former;
        Ok(())
    }

    /// Opens the storage for a [restore](crate::Builder::restore). Override this and
    /// [`finish_restore`](Self::finish_restore) to replace what an interrupted restore has left. Default: opens it.
    fn begin_restore(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        self.open(context)
    }

    /// Closes the storage after all writes of a restore are durable. Default: closes it.
    fn finish_restore(&mut self, mut storage: Self::Storage) -> Result<(), Cause> {
        self.close(&mut storage);
        Ok(())
    }
}

/// Keeps a storage for each group of a [`Host`](crate::Host). The host drops it when it stops.
pub trait HostStorage: Send + Sync + 'static {
    /// Opens the storage of one group.
    type Group: OpenStorage;

    /// Finishes interrupted deletes, and lists the groups. The host calls this once, before the other methods. May
    /// block.
    fn open(&mut self) -> Result<StoredGroups, Cause>;

    /// Returns the opener for a group. It must not block, and must create nothing yet.
    fn group(&self, id: GroupId) -> Self::Group;

    /// Stores a short text durably, which describes the [type](crate::Group::type_name) of this open group. May block.
    fn store_type(&self, id: GroupId, text: &str) -> Result<(), Cause>;

    /// Records durably that this closed group is deleted, and frees its data and its type. A crash must keep either all
    /// data or the fact of the deletion, because the group could otherwise be created a second time. May block, and may
    /// be repeated after an error.
    fn delete(&self, id: GroupId) -> Result<(), Cause>;

    /// Durably removes the record that [`delete`](Self::delete) has just made, and returns `true`. The host calls this
    /// for a group that has never begun, so that its id can be used again. May block. Default: keeps the record, and
    /// returns `false`.
    fn forget_deleted(&self, id: GroupId) -> Result<bool, Cause> {
        let _ = id;
        Ok(false)
    }
}

/// The groups in a [`HostStorage`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredGroups {
    /// The groups that have a storage.
    pub stored: BTreeSet<GroupId>,
    /// All groups that have a record of a delete, also if they have a storage again.
    pub deleted: BTreeSet<GroupId>,
    /// The last text that [`store_type`](HostStorage::store_type) has received for each group.
    pub types: BTreeMap<GroupId, String>,
}

/// The parameters that a server passes to its storage when it opens it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StorageContext {
    /// The server.
    pub id: NodeId,
    /// The group; 0 without a [`Host`](crate::Host).
    pub group: GroupId,
    /// The name of its cluster.
    pub cluster: String,
    /// The initial members, for a new storage. There are none if the server joins a cluster.
    pub configuration: Configuration,
    /// A random identifier, for a new storage. By it, the other servers notice that a member has lost its disk, and
    /// with it its votes and entries (fault M10).
    pub incarnation: Incarnation,
    /// A storage that writes in the background wakes this whenever a write has become durable, or has failed.
    pub waker: Waker,
    /// The threads on which a `BlockingStorage` commits. The groups of a host share them.
    pub(crate) writers: Arc<Pool>,
}

impl StorageContext {
    /// Returns the parameters for a server with these options, and a new incarnation. Tests of a storage need this.
    #[must_use]
    pub fn new(options: &RaftOptions, waker: Waker) -> Self {
        Self {
            id: options.id,
            group: options.group,
            cluster: options.cluster.clone(),
            configuration: options.initial_configuration(),
            incarnation: Incarnation(options.executor.random::<NonZeroU64>().get()),
            waker,
            writers: Pool::without_host(options.id),
        }
    }
}

impl<S: Storage + Send + 'static, F: FnMut(&StorageContext) -> Result<S, Cause> + Send + 'static> OpenStorage for F {
    type Storage = S;

    fn open(&mut self, context: &StorageContext) -> Result<S, Cause> {
        self(context)
    }
}
