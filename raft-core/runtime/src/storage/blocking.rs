//! A [`Storage`] on top of an embedded database whose calls block, such as redb or RocksDB.
//!
//! ```text
//!   Storage::write ──> layout.rs: checks the order, ──> writer.rs: a pool thread commits ──> BlockingBackend
//!                      and derives keys and values      all waiting writes at once
//! ```
//!
//! The event loop calls the storage, and must not wait for a sync. So a write only changes the *layout*, a summary of
//! the log in memory, and queues its changes for another thread. Reads see a write at once, and `persisted` reports it
//! after its commit. Each commit includes the layout, so a crash leaves a layout that matches the stored entries.
//!
//! The backend needs only reads and an atomic commit, because every embedded database has these two.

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

/// An ordered key-value database, which [`BlockingStorage`] turns into a [`Storage`]. It owns all keys, so give it a
/// table of its own, one per group.
pub trait BlockingBackend: Send + Sync + 'static {
    /// The error of the database.
    type Error: Error;

    /// Returns the value that the last commit has left under `key`. The server's loop calls this, also during a commit,
    /// so it should not wait for one.
    ///
    /// # Errors
    /// The database cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Self::Error>;

    /// Applies the changes in their order, and returns when they are durable. A crash must keep all of them or none.
    /// One thread at a time calls this, and it may block.
    ///
    /// # Errors
    /// The changes may not be durable. This method is not called again, and the server stops: after a failed sync, the
    /// next one may succeed although data is lost (fault D3).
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

/// A [`Storage`] in a [`BlockingBackend`]. It adds writes in the background, group commit and checksums. It has no
/// hash chain.
///
/// Dropping it waits for the writes in progress, and then drops the backend.
pub struct BlockingStorage<B> {
    /// The summary of the log. It includes the writes that are not durable yet.
    layout: Layout,
    /// The addresses of the other servers, as last stored.
    address_book: Bytes,
    writer: Writer<B>,
}

impl<B: BlockingBackend> BlockingStorage<B> {
    /// Opens the storage in `backend`, or creates it if `backend` is empty.
    ///
    /// # Errors
    /// The backend cannot be read or written, or belongs to another cluster or group.
    pub fn open(backend: B, context: &StorageContext) -> Result<Self, StorageError> {
        let mut layout = match writer::get(&backend, Key::Layout)? {
            Some(bytes) => Layout::decode(&bytes, context)?,
            None => Layout::new(context),
        };

        // Delete the pages of a snapshot that the last run has not installed. For a new storage, this commit also makes
        // the layout durable, and with it the incarnation.
        let changes = [layout.discard_snapshot(), layout.to_change()];
        backend.commit(&changes).map_err(writer::io_error)?;

        let address_book = match writer::get(&backend, Key::AddressBook) {
            // The address book is not worth a halt: without it, the server relies on its configured list of addresses.
            Err(StorageError::Damaged { .. }) => Bytes::new(),
            stored => stored?.unwrap_or_default(),
        };
        Ok(Self { layout, address_book, writer: Writer::new(backend, context) })
    }

    /// Reads a value that must exist according to the layout, so that its absence is damage.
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
        let length = match self.layout.snapshot_bytes(index) {
            Some(length) if offset <= length => length,
            _ => return Err(StorageError::NoSnapshot { index, offset }),
        };
        let end = length.min(offset.saturating_add(max_bytes as u64));

        // The range may span several pages, and may begin and end within one.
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
        // There are no hashes, but an index outside of the log must fail as it does for `term`.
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
            // The check follows the push, so that even an entry above the limit is returned.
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
        // This is not a numbered write, because nothing waits until it is durable.
        self.writer.enqueue(vec![Key::AddressBook.put(bytes.to_vec())], self.layout.to_change());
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
