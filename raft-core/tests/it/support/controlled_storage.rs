//! The storage of the replicas in these tests.

use raft_core::error::StorageError;
use raft_core::storage::{HardState, SnapshotMeta, Write, WriteId};
use raft_core::{Action, Bytes, Digest, Entry, Event, LogIndex, MemStorage, Storage, Term};

/// A storage whose writes become durable when the test decides. It can fail, and run out of space.
pub struct ControlledStorage {
    pub inner: MemStorage,
    /// Whether writes do not become durable.
    pub hangs: bool,
    /// Whether writes fail.
    pub fail: bool,
    /// Free space for snapshots, in bytes.
    pub free_bytes: u64,
    /// The size of the state from which the disk has no space for growth.
    pub growth_bytes: u64,
    /// Whether the disk has no space for commands.
    pub is_full: bool,
    /// Whether the sync of an earlier write has failed.
    pub poisoned: bool,
    /// The error of each read of a snapshot.
    pub snapshot_error: Option<StorageError>,
    /// The events and the actions of all steps of the node. `None` until a step has ended.
    pub steps: Vec<(Event, Option<Vec<Action>>)>,
    pub seals: usize,
    pub is_copy: bool,
    reported: WriteId,
}

impl ControlledStorage {
    pub fn new(inner: MemStorage) -> Self {
        let free_bytes = u64::MAX;
        let steps = Vec::new();
        let reported = WriteId(0);
        Self {
            inner,
            hangs: false,
            fail: false,
            free_bytes,
            growth_bytes: u64::MAX,
            is_full: false,
            poisoned: false,
            snapshot_error: None,
            steps,
            seals: 0,
            is_copy: false,
            reported,
        }
    }

    /// Makes the writes so far durable, although the storage hangs.
    pub fn sync(&mut self) {
        self.reported = self.inner.persisted().unwrap();
    }

    pub fn record_event(&mut self, event: &Event) {
        self.steps.push((event.clone(), None));
    }

    pub fn record_actions(&mut self, actions: &[Action]) {
        let (_, recorded) = self.steps.last_mut().expect("a step has begun");
        assert_eq!(recorded.replace(actions.to_vec()), None, "steps do not overlap");
    }
}

impl Storage for ControlledStorage {
    delegate::delegate! {
        to self.inner {
            fn hard_state(&self) -> Result<HardState, StorageError>;
            fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError>;
            fn incarnation(&self) -> raft_core::storage::Incarnation;
            fn address_book(&self) -> Bytes;
            fn store_address_book(&mut self, bytes: Bytes);
            fn first_index(&self) -> LogIndex;
            fn last_index(&self) -> LogIndex;
            fn term(&self, index: LogIndex) -> Result<Term, StorageError>;
            fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError>;
            fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest>;
            fn entries(&self, a: LogIndex, b: LogIndex, max: usize) -> Result<Vec<Entry>, StorageError>;
        }
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        self.snapshot_error.clone().map_or_else(|| self.inner.snapshot_chunk(index, offset, max_bytes), Err)
    }
    fn has_free_space(&self) -> bool {
        !self.is_full
    }
    fn has_space_for_snapshot(&self, bytes: u64) -> bool {
        bytes <= self.free_bytes
    }
    fn has_space_for_growth(&self, bytes: u64) -> bool {
        bytes < self.growth_bytes
    }
    fn is_copy(&self) -> bool {
        self.is_copy
    }
    fn accept_copy(&mut self) {
        self.is_copy = false;
    }
    fn seal(&mut self, _: LogIndex) {
        self.seals += 1;
    }
    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        if self.fail {
            return Err(StorageError::Io { what: "no space left".into() });
        }
        self.inner.write(write)
    }
    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        if self.poisoned {
            return Err(StorageError::Poisoned { what: "fdatasync".into() });
        }
        if !self.hangs {
            self.reported = self.inner.persisted()?;
        }
        Ok(self.reported)
    }
}
