//! A storage whose writes become durable one by one, when the checker decides.

use std::fmt;

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Bytes, Configuration, Digest, Entry, LogIndex, MemStorage, Payload, Storage, Term};
use raft_suite::internals::{BufferedStorage, ClusterStorage};

use crate::Defect;

#[derive(Clone)]
pub(crate) struct ModelDisk {
    storage: BufferedStorage,
    written: WriteId,
    reported: WriteId,
    has_truncated: bool,
    has_reverted_configuration: bool,
    forgets_configurations: bool,
}

impl ModelDisk {
    pub(crate) fn new(storage: MemStorage) -> Self {
        Self {
            storage: BufferedStorage::new(storage),
            written: WriteId(0),
            reported: WriteId(0),
            has_truncated: false,
            has_reverted_configuration: false,
            forgets_configurations: false,
        }
    }

    pub(crate) fn pending(&self) -> usize {
        self.storage.pending()
    }

    pub(crate) fn persist(&mut self, count: usize) -> WriteId {
        self.storage.sync(count);
        self.reported = self.reported.max(self.storage.persisted().unwrap());
        self.reported
    }

    /// Reports the last write as durable before it is.
    pub(crate) fn report_early(&mut self) -> Option<WriteId> {
        let is_new = self.written > self.reported;
        self.reported = self.written;
        is_new.then_some(self.written)
    }

    /// Returns the disk after a crash at which `also` more writes were on disk.
    pub(crate) fn crash(mut self, also: usize, defect: Defect) -> Self {
        self.persist(also);
        let mut storage = self.storage.durable().clone().reopen();
        let stored = storage.hard_state().unwrap();
        let remembered = match defect {
            Defect::ForgetsVote => HardState { voted_for: None, ..stored },
            Defect::ForgetsPromise => HardState { lineage: stored.adopted_lineage(), ..stored },
            _ => stored,
        };
        if remembered != stored {
            storage.write(Write { id: WriteId(1), op: WriteOp::HardState(remembered) }).unwrap();
            storage = storage.reopen();
        }
        Self { forgets_configurations: defect == Defect::ForgetsConfigurations, ..Self::new(storage) }
    }

    pub(crate) fn has_truncated(&self) -> bool {
        self.has_truncated
    }

    pub(crate) fn has_reverted_configuration(&self) -> bool {
        self.has_reverted_configuration
    }

    pub(crate) fn log(&self) -> Vec<Entry> {
        self.storage.entries(LogIndex(1), self.storage.last_index(), usize::MAX).unwrap()
    }

    pub(crate) fn durable_hard_state(&self) -> HardState {
        self.storage.durable().hard_state().unwrap()
    }

    pub(crate) fn durable_term(&self, index: LogIndex) -> Option<Term> {
        self.storage.durable().term(index).ok()
    }
}

/// Prints everything that determines the future of the disk, or that the properties use.
impl fmt::Debug for ModelDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (&self.storage, self.has_truncated, self.has_reverted_configuration).fmt(f)
    }
}

impl ClusterStorage for ModelDisk {
    fn sync(&mut self, writes: usize) {
        self.persist(writes);
    }
}

impl Storage for ModelDisk {
    delegate::delegate! {
        to self.storage {
            fn hard_state(&self) -> Result<HardState, StorageError>;
            fn incarnation(&self) -> Incarnation;
            fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError>;
            fn first_index(&self) -> LogIndex;
            fn last_index(&self) -> LogIndex;
            fn snapshot_chunk(&self, index: LogIndex, offset: u64, bytes: usize) -> Result<Bytes, StorageError>;
            fn term(&self, index: LogIndex) -> Result<Term, StorageError>;
            fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError>;
            fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError>;
        }
    }

    fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, StorageError> {
        let mut configurations = self.storage.configurations()?;
        if self.forgets_configurations {
            // Without any recorded disks, the server would not campaign.
            configurations.truncate(1);
        }
        Ok(configurations)
    }
    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        if let WriteOp::Truncate(from) = write.op {
            self.has_truncated = true;
            let is_configuration = |entry: &Entry| matches!(entry.payload, Payload::Configuration(_));
            self.has_reverted_configuration |=
                self.log().iter().any(|entry| entry.index >= from && is_configuration(entry));
        }
        self.written = write.id;
        self.storage.write(write)
    }
    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        Ok(self.reported)
    }
}
