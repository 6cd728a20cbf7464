//! Simulated disks, and a storage in memory.

use std::cell::{Ref, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId};
use raft_core::{Configuration, Digest, Entry, LogIndex, MemStorage, Storage, Term};
use raft_suite::internals::{BufferedStorage, ClusterStorage};
use rand::RngExt;

use crate::time::Rng;

/// The disk below a simulated storage. The storage uses one handle; the world uses another to decide when writes become
/// durable and what fails.
pub trait SimulatedDisk {
    /// An empty disk. Error messages contain `name`.
    fn new(name: String) -> Self
    where
        Self: Sized;

    /// Starts to make all submitted writes durable. Returns the amount of unsynced data, or `None` if no sync begins.
    fn begin_sync(&self) -> Option<u64>;

    /// Ends the running sync, if any: its writes are durable, or the disk has failed.
    fn end_sync(&self);

    /// The number of writes so far. A restart does not reset it.
    fn writes(&self) -> u64;

    /// The running sync fails, or else the next one. After that the storage accepts no write until it is opened again.
    fn fail_sync(&self, message: String);

    /// Makes all reads fail, or succeed again.
    fn fail_reads(&self, fail: bool);

    /// Makes only those reads fail that reach the newest part of the log, until [`fail_reads`](Self::fail_reads) is
    /// called.
    fn fail_late_reads(&self) {
        self.fail_reads(true);
    }

    /// Leaves no free space, or provides it again.
    fn set_full(&self, full: bool);

    /// Ends pending failures, failing reads and a full disk.
    fn repair(&self);

    /// The process crashes. Durable writes survive; any part of the others may survive too.
    fn crash(&self, rng: &mut Rng);

    /// The process crashes while it creates its files, before any of them is durable.
    fn crash_during_creation(&self, rng: &mut Rng);

    /// Damages durable data in a way that the storage can detect. Returns `false` if there is no such data.
    fn corrupt(&self, rng: &mut Rng) -> bool;

    /// All files are lost.
    fn wipe(&self);

    /// Replaces all files by new ones with the same contents, as `cp` does. Returns whether the storage will then
    /// report that it [is a copy](Storage::is_copy). Default: does nothing.
    fn copy_files(&self) -> bool {
        false
    }
}

/// A storage in memory that loses unsynced writes in a crash. It is its own disk: a clone is another handle.
#[derive(Clone, Debug)]
pub struct SimStorage {
    device: Rc<RefCell<Device>>,
}

#[derive(Debug)]
struct Device {
    name: String,
    /// It has a hash chain, so that the oracle notices two entries that differ only in their payload.
    storage: BufferedStorage,
    /// The number of writes that the running sync covers.
    syncing: Option<usize>,
    is_created: bool,
    is_damaged: bool,
    is_full: bool,
    reads_fail: bool,
    failing: Option<String>,
    failed: Option<String>,
    writes: u64,
}

impl SimStorage {
    /// Opens the storage at the start of a server. An empty disk gets this configuration and incarnation.
    ///
    /// # Errors
    /// The disk is damaged, or its reads fail.
    pub fn open(self, configuration: Configuration, incarnation: Incarnation) -> Result<Self, String> {
        let mut device = self.device.borrow_mut();
        if device.is_damaged {
            return Err(format!("{}: damaged", device.name));
        }
        device.check_reads().map_err(|error| error.to_string())?;
        if !device.is_created {
            device.storage = MemStorage::new(configuration, incarnation).into();
            device.is_created = true;
        }
        device.reopen(0);
        drop(device);
        Ok(self)
    }

    /// The process crashes: the first `kept` of the unsynced writes survive.
    pub(crate) fn crash_keeping(&self, kept: usize) {
        self.device.borrow_mut().reopen(kept);
    }

    /// The number of unsynced writes.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.device.borrow().storage.pending()
    }

    /// A copy of the disk with its durable writes only.
    #[must_use]
    pub fn durable_copy(&self) -> Self {
        let device = self.device.borrow();
        let mut copy = Device::new(device.name.clone(), device.storage.durable().clone().reopen());
        copy.is_created = device.is_created;
        Self { device: Rc::new(RefCell::new(copy)) }
    }

    fn storage(&self) -> Ref<'_, BufferedStorage> {
        Ref::map(self.device.borrow(), |device| &device.storage)
    }
}

impl Device {
    fn new(name: String, storage: MemStorage) -> Self {
        Self {
            name,
            storage: storage.into(),
            syncing: None,
            is_created: false,
            is_damaged: false,
            is_full: false,
            reads_fail: false,
            failing: None,
            failed: None,
            writes: 0,
        }
    }

    /// Keeps the first `kept` unsynced writes. Write ids begin again at 1, and a failure of a write is over.
    fn reopen(&mut self, kept: usize) {
        self.storage = self.storage.clone().crash(kept);
        self.syncing = None;
        self.failing = None;
        self.failed = None;
    }

    fn check_reads(&self) -> Result<(), StorageError> {
        if self.reads_fail {
            return Err(StorageError::Io { what: format!("read {}: injected failure", self.name) });
        }
        Ok(())
    }

    fn check_writes(&self) -> Result<(), StorageError> {
        self.failed.clone().map_or(Ok(()), |what| Err(StorageError::Poisoned { what }))
    }
}

impl SimulatedDisk for SimStorage {
    fn new(name: String) -> Self {
        let device = Device::new(name, MemStorage::new(Configuration::new([]), Incarnation::UNKNOWN));
        Self { device: Rc::new(RefCell::new(device)) }
    }

    fn begin_sync(&self) -> Option<u64> {
        let mut device = self.device.borrow_mut();
        if device.syncing.is_some() || device.failed.is_some() {
            return None;
        }
        device.syncing = Some(device.storage.pending()).filter(|writes| *writes > 0);
        u64::try_from(device.syncing?).ok()
    }

    fn end_sync(&self) {
        let device = &mut *self.device.borrow_mut();
        let Some(writes) = device.syncing.take() else { return };
        device.failed = device.failing.take();
        if device.failed.is_none() {
            device.storage.sync(writes);
        }
    }

    fn writes(&self) -> u64 {
        self.device.borrow().writes
    }

    fn fail_sync(&self, message: String) {
        self.device.borrow_mut().failing.get_or_insert(message);
    }

    fn fail_reads(&self, fail: bool) {
        self.device.borrow_mut().reads_fail = fail;
    }

    fn set_full(&self, full: bool) {
        self.device.borrow_mut().is_full = full;
    }

    fn repair(&self) {
        let mut device = self.device.borrow_mut();
        device.is_full = false;
        device.reads_fail = false;
        device.failing = None;
    }

    fn crash(&self, rng: &mut Rng) {
        self.crash_keeping(rng.random_range(0..=self.unsynced()));
    }

    fn crash_during_creation(&self, _rng: &mut Rng) {
        self.wipe();
    }

    fn corrupt(&self, _rng: &mut Rng) -> bool {
        self.device.borrow_mut().is_damaged = true;
        true
    }

    fn wipe(&self) {
        let mut device = self.device.borrow_mut();
        device.is_created = false;
        device.is_damaged = false;
    }
}

impl Storage for SimStorage {
    delegate::delegate! {
        to self.storage() {
            fn hard_state(&self) -> Result<HardState, StorageError>;
            fn incarnation(&self) -> Incarnation;
            fn address_book(&self) -> Bytes;
            fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError>;
            fn first_index(&self) -> LogIndex;
            fn last_index(&self) -> LogIndex;
            fn term(&self, index: LogIndex) -> Result<Term, StorageError>;
            fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError>;
            fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest>;
        }
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        self.device.borrow().check_reads()?;
        self.storage().snapshot_chunk(index, offset, max_bytes)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        self.device.borrow().check_reads()?;
        self.storage().entries(first, last, max_bytes)
    }

    fn has_free_space(&self) -> bool {
        !self.device.borrow().is_full
    }

    fn has_space_for_snapshot(&self, _bytes: u64) -> bool {
        self.has_free_space()
    }

    fn store_address_book(&mut self, bytes: Bytes) {
        self.device.borrow_mut().storage.store_address_book(bytes);
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        let mut device = self.device.borrow_mut();
        device.check_writes()?;
        device.storage.write(write)?;
        device.writes = device.writes.saturating_add(1);
        Ok(())
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        let mut device = self.device.borrow_mut();
        device.check_writes()?;
        device.storage.persisted()
    }
}

#[cfg(test)]
mod tests {
    use raft_suite::StorageHarness;

    use super::*;

    struct Harness;

    impl StorageHarness for Harness {
        type Storage = SimStorage;

        fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> SimStorage {
            SimStorage::new(String::from("disk")).open(genesis, incarnation).unwrap()
        }

        fn advance(&mut self, storage: &mut SimStorage) {
            storage.begin_sync();
            storage.end_sync();
        }

        fn crash_points(&self, storage: &SimStorage) -> u64 {
            storage.unsynced() as u64 + 1
        }

        fn crash(&mut self, storage: SimStorage, point: u64) -> Result<SimStorage, String> {
            storage.crash_keeping(usize::try_from(point).unwrap());
            storage.open(Configuration::new([]), Incarnation(2))
        }

        fn fail(&mut self, storage: &mut SimStorage) -> bool {
            storage.fail_sync(String::from("injected failure"));
            true
        }
    }

    #[test]
    fn the_storage_in_memory_keeps_the_contract_of_storages() {
        raft_suite::storage(Harness);
    }
}
