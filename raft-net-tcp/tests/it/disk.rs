//! A [`MemStorage`] that survives a restart of its server.

use std::sync::{Arc, Mutex};

use raft_core::{
    Bytes, Configuration, Digest, Entry, HardState, LogIndex, MemStorage, SnapshotMeta, Storage, StorageError, Term,
    Write, WriteId,
};

#[derive(Clone)]
pub(crate) struct Disk(Arc<Mutex<MemStorage>>);

impl Disk {
    pub(crate) fn new(configuration: Configuration) -> Self {
        Self(Arc::new(Mutex::new(MemStorage::new(configuration))))
    }

    pub(crate) fn reopen(&self) -> Self {
        let mut storage = self.0.lock().unwrap();
        *storage = storage.clone().reopen();
        self.clone()
    }
}

impl Storage for Disk {
    delegate::delegate! {
        to self.0.lock().unwrap() {
            fn hard_state(&self) -> Result<HardState, StorageError>;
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
