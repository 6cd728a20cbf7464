//! A [`Storage`] on top of an embedded database whose calls block, such as redb or RocksDB.
//!
//! ```text
//!   Storage::write ──> layout.rs: checks the order, ──> writer.rs: a pool thread commits ──> BlockingBackend
//!                      and derives keys and values      all waiting writes at once
//! ```
//!
//! It needs only reads and an atomic commit, because every embedded database has these two.

use std::error::Error;
use std::ops::Range;

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId};
use raft_core::{Bytes, Digest, Entry, LogIndex, Storage, Term};
use raft_typed::codec;

use crate::storage::StorageContext;

mod layout;
#[cfg(test)]
mod tests;
mod writer;

use layout::{Key, Layout, PAGE_BYTES};
use writer::Writer;

/// An ordered key-value database, which [`BlockingStorage`] turns into a [`Storage`]. It owns all keys, so give it a table
/// of its own, one per group.
pub trait BlockingBackend: Send + Sync + 'static {
    /// The error of the database.
    type Error: Error;

    /// The value that the last commit has left under `key`. The server's loop calls this, also during a commit, so it should
    /// not wait for one.
    ///
    /// # Errors
    /// The database cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Self::Error>;

    /// Applies the changes in their order, and returns when they are durable. A crash must keep all of them or none. One
    /// thread at a time calls this, and it may block.
    ///
    /// # Errors
    /// The changes may not be durable. This method is not called again, and the server stops (fault D3).
    fn commit(&self, changes: &[BackendChange]) -> Result<(), Self::Error>;
}

/// A change to a [`BlockingBackend`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackendChange {
    /// Inserts or replaces a value.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The value.
        value: Bytes,
    },
    /// Removes all keys in this range, in lexicographic order. The range is never empty, but may contain no key.
    Delete(Range<Vec<u8>>),
}

/// A [`Storage`] in a [`BlockingBackend`]. It adds writes in the background, group commit and checksums. It has no hash chain.
///
/// Dropping it waits for the writes in progress, and then drops the backend.
pub struct BlockingStorage<B> {
    /// Includes the writes that are not durable yet.
    layout: Layout,
    address_book: Bytes,
    writer: Writer<B>,
}

impl<B: BlockingBackend> BlockingStorage<B> {
    /// Opens the storage in `backend`, or creates it if `backend` is empty.
    ///
    /// # Errors
    /// The backend cannot be read or written, or belongs to another cluster or group.
    pub fn open(backend: B, context: &StorageContext) -> Result<Self, StorageError> {
        let stored = writer::get(&backend, Key::Layout)?;
        let mut layout = stored.map_or_else(|| Ok(Layout::new(context)), |bytes| Layout::decode(&bytes, context))?;
        let changes = [layout.discard_snapshot(), layout.to_change()];
        backend.commit(&changes).map_err(writer::io_error)?;
        let address_book = match writer::get(&backend, Key::AddressBook) {
            // The server then relies on its list.
            Err(StorageError::Damaged { .. }) => Bytes::new(),
            stored => stored?.unwrap_or_default(),
        };
        Ok(Self { layout, address_book, writer: Writer::new(backend, context) })
    }

    fn value(&self, key: Key) -> Result<Bytes, StorageError> {
        self.writer.get(key)?.ok_or_else(|| key.damaged("it is missing"))
    }
}

impl<B: BlockingBackend> Storage for BlockingStorage<B> {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(self.layout.hard_state)
    }

    fn incarnation(&self) -> Incarnation {
        self.layout.incarnation
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(self.layout.snapshot.meta.clone())
    }

    fn first_index(&self) -> LogIndex {
        self.layout.first
    }

    fn last_index(&self) -> LogIndex {
        self.layout.last
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        let length = self.layout.snapshot_bytes(index).filter(|length| offset <= *length);
        let end =
            length.ok_or(StorageError::NoSnapshot { index, offset })?.min(offset.saturating_add(max_bytes as u64));
        let mut data = Vec::new();
        let mut position = offset;
        while position < end {
            let key = Key::Page(index, position / PAGE_BYTES);
            let start = position % PAGE_BYTES;
            let count = (PAGE_BYTES - start).min(end - position);
            let page = self.value(key)?;
            let part = page.get(start as usize..(start + count) as usize);
            data.extend_from_slice(part.ok_or_else(|| key.damaged("it is too short"))?);
            position += count;
        }
        Ok(data.into())
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        self.layout.term(index)
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        self.term(index).map(|_| None)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        if first > last {
            return Ok(Vec::new());
        }
        self.layout.check_contains(first)?;
        self.layout.check_contains(last)?;
        let mut entries = Vec::new();
        let mut bytes = 0_usize;
        for key in (first.0..=last.0).map(|index| Key::Entry(LogIndex(index))) {
            let entry: Entry = codec::decode(&self.value(key)?).map_err(|error| key.damaged(error))?;
            bytes = bytes.saturating_add(entry.counted_bytes());
            entries.push(entry);
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    fn address_book(&self) -> Bytes {
        self.address_book.clone()
    }

    fn store_address_book(&mut self, bytes: Bytes) {
        self.writer.commit(vec![Key::AddressBook.put(bytes.to_vec())], self.layout.to_change());
        self.address_book = bytes;
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        self.writer.check_next(write.id)?;
        let changes = self.layout.apply(write.op)?;
        self.writer.submit(changes, self.layout.to_change());
        Ok(())
    }

    fn queue_position(&self) -> Option<u64> {
        self.writer.queue_position()
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        self.writer.persisted()
    }
}
