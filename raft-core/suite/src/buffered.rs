//! Writes that become durable when the test decides.
#![allow(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "tests fail by panicking, and only tests use this module"
)]

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Digest, Entry, LogIndex, MemStorage, Storage, Term};

use super::cluster::ClusterStorage;

/// A storage in memory whose writes become durable only when [`sync`](ClusterStorage::sync) is called.
#[derive(Clone)]
pub struct BufferedStorage {
    /// Includes writes that are not durable.
    current: MemStorage,
    durable: MemStorage,
    pending: VecDeque<Write>,
}

impl BufferedStorage {
    /// Buffers the writes to a new or reopened storage.
    #[must_use]
    pub fn new(storage: MemStorage) -> Self {
        Self { durable: storage.clone(), current: storage, pending: VecDeque::new() }
    }

    /// Number of writes that are not durable.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The content that survives a crash.
    #[must_use]
    pub const fn durable(&self) -> &MemStorage {
        &self.durable
    }

    /// The storage after a crash. The oldest `writes` of its pending writes survive.
    #[must_use]
    pub fn crash(mut self, writes: usize) -> Self {
        self.sync(writes);
        Self::new(self.durable.reopen())
    }
}

/// Chains the entries with [`short_hash`], including those that the log already has.
impl From<MemStorage> for BufferedStorage {
    fn from(storage: MemStorage) -> Self {
        Self::new(link_log(storage).with_hash_chain(short_hash))
    }
}

/// Omits the current content, which follows from the rest.
impl fmt::Debug for BufferedStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.durable, self.pending)
    }
}

fn link_log(storage: MemStorage) -> MemStorage {
    let first = storage.first_index();
    let entries = storage.entries(first, storage.last_index(), usize::MAX).unwrap();
    if entries.is_empty() || storage.digest(first).unwrap().is_some() {
        return storage;
    }
    let mut linked = MemStorage::new(storage.snapshot_meta().unwrap().configuration, storage.incarnation());
    let hard_state = WriteOp::HardState(storage.hard_state().unwrap());
    let mut digest = GENESIS;
    let link = |entry| {
        digest = short_hash(&digest, entry);
        digest
    };
    let append = WriteOp::Append { digests: Some(entries.iter().map(link).collect()), entries: entries.into() };
    for (op, id) in [hard_state, append].into_iter().zip(1..) {
        linked.write(Write { id: WriteId(id), op }).unwrap();
    }
    linked.reopen()
}

const GENESIS: Digest = Digest([0; 32]);

/// The digest of an entry that follows `prev`, with 64 bits of FNV-1a.
#[must_use]
pub fn short_hash(prev: &Digest, entry: &Entry) -> Digest {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let numbers = [entry.index.0, entry.term.0, u64::from(entry.payload.kind())];
    let bytes = prev.0.iter().copied().chain(numbers.into_iter().flat_map(u64::to_le_bytes));
    for byte in bytes.chain(entry.payload.bytes().iter().copied()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    let mut digest = [0; 32];
    digest[..8].copy_from_slice(&hash.to_le_bytes());
    Digest(digest)
}

impl ClusterStorage for BufferedStorage {
    fn sync(&mut self, writes: usize) {
        for write in self.pending.drain(..writes.min(self.pending.len())) {
            self.durable.write(write).unwrap();
        }
    }
}

impl Storage for BufferedStorage {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        self.current.hard_state()
    }

    fn incarnation(&self) -> Incarnation {
        self.current.incarnation()
    }

    fn address_book(&self) -> Bytes {
        self.current.address_book()
    }

    fn store_address_book(&mut self, bytes: Bytes) {
        self.current.store_address_book(bytes.clone());
        self.durable.store_address_book(bytes);
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        self.current.snapshot_meta()
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        self.current.snapshot_chunk(index, offset, max_bytes)
    }

    fn first_index(&self) -> LogIndex {
        self.current.first_index()
    }

    fn last_index(&self) -> LogIndex {
        self.current.last_index()
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        self.current.term(index)
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        self.current.digest(index)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        self.current.entries(first, last, max_bytes)
    }

    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        self.current.link(prev, entry)
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        self.current.write(write.clone())?;
        self.pending.push_back(write);
        Ok(())
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        self.durable.persisted()
    }
}
