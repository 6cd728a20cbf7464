//! The storage of a test cluster: maps in memory that outlive their servers.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_core::{Bytes, GroupId};

use crate::error::Cause;
use crate::storage::blocking::{BackendChange, BlockingBackend, BlockingStorage};
use crate::storage::{HostStorage, OpenStorage, StorageContext, StoredGroups};

/// The storage of a host in [`TestHosts`](crate::TestHosts). It's in memory, and survives a restart.
#[derive(Clone, Default)]
pub struct TestDisk(Arc<Mutex<DiskContents>>);

#[derive(Default)]
struct DiskContents {
    groups: BTreeMap<GroupId, MemoryBackend>,
    deleted: BTreeSet<GroupId>,
    types: BTreeMap<GroupId, String>,
}

/// The data of one replica. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryBackend(Arc<Mutex<BTreeMap<Vec<u8>, Bytes>>>);

impl HostStorage for TestDisk {
    type Group = MemoryBackend;

    fn open(&mut self) -> Result<StoredGroups, Cause> {
        let DiskContents { groups, deleted, types } = &*self.0.lock();
        // A group only has data once it has been opened.
        let stored = groups.iter().filter(|(_, data)| !data.0.lock().is_empty()).map(|(id, _)| *id).collect();
        Ok(StoredGroups { stored, deleted: deleted.clone(), types: types.clone() })
    }

    fn group(&self, id: GroupId) -> MemoryBackend {
        self.0.lock().groups.entry(id).or_default().clone()
    }

    fn store_type(&self, id: GroupId, text: &str) -> Result<(), Cause> {
        self.0.lock().types.insert(id, text.into());
        Ok(())
    }

    fn delete(&self, id: GroupId) -> Result<(), Cause> {
        let mut contents = self.0.lock();
        contents.groups.remove(&id);
        contents.types.remove(&id);
        contents.deleted.insert(id);
        Ok(())
    }

    fn forget_deleted(&self, id: GroupId) -> Result<bool, Cause> {
        self.0.lock().deleted.remove(&id);
        Ok(true)
    }
}

impl OpenStorage for MemoryBackend {
    type Storage = BlockingStorage<Self>;

    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        Ok(BlockingStorage::open(self.clone(), context)?)
    }
}

impl BlockingBackend for MemoryBackend {
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.0.lock().get(key).map(|value| value.to_vec()))
    }

    fn commit(&self, changes: &[BackendChange]) -> Result<(), Infallible> {
        let mut values = self.0.lock();
        for change in changes {
            match change {
                BackendChange::Put { key, value } => drop(values.insert(key.clone(), value.clone())),
                BackendChange::Delete(range) => values.extract_if(range.clone(), |_, _| true).for_each(drop),
            }
        }
        Ok(())
    }
}

impl fmt::Debug for TestDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestDisk").finish_non_exhaustive()
    }
}
