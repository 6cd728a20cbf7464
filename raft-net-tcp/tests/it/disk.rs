//! A [`MemStorage`] that survives a restart of its server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId};
use raft_core::{Bytes, Digest, Entry, LogIndex, MemStorage, Storage, Term};
use raft_net_tcp::{Cause, OpenStorage, StorageContext};

#[derive(Clone, Default)]
pub(crate) struct Disk {
    storage: Arc<OnceLock<Mutex<MemStorage>>>,
    pub(crate) is_full: Arc<AtomicBool>,
}

impl OpenStorage for Disk {
    type Storage = Self;

    fn open(&mut self, context: &StorageContext) -> Result<Self, Cause> {
        let mut storage = self
            .storage
            .get_or_init(|| MemStorage::new(context.configuration.clone(), context.incarnation).into())
            .lock()
            .unwrap();
        *storage = storage.clone().reopen();
        Ok(self.clone())
    }
}

impl Storage for Disk {
    fn has_free_space(&self) -> bool {
        !self.is_full.load(Ordering::Relaxed)
    }

    fn has_space_for_snapshot(&self, _bytes: u64) -> bool {
        self.has_free_space()
    }

    delegate::delegate! {
        to self.storage.get().unwrap().lock().unwrap() {
            fn hard_state(&self) -> Result<HardState, StorageError>;
            fn incarnation(&self) -> Incarnation;
            fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError>;
            fn first_index(&self) -> LogIndex;
            fn last_index(&self) -> LogIndex;
            fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError>;
            fn term(&self, index: LogIndex) -> Result<Term, StorageError>;
            fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError>;
            fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError>;
            fn write(&mut self, write: Write) -> Result<(), StorageError>;
            fn persisted(&mut self) -> Result<WriteId, StorageError>;
        }
    }
}
