//! The file `addresses`, which holds the [address book](raft_core::Storage::address_book) of this server.
//!
//! It is not part of the log, because a reset must keep it: the server has to find the others in order to rejoin them.
//! The file has a checksum (crc32c, 4 bytes) and then the book. A new version is written under another name, and
//! replaces the old one at once.

use bytes::Bytes;
use raft_core::error::StorageError;

use super::BlockLog;
use super::segments::PARTIAL;
use crate::crc::crc32c;
use crate::disk::{Disk, DiskError, FileOperation};

pub(super) const ADDRESSES: &str = "addresses";

/// Limits the memory for reading the file. A book has a few hundred bytes, so a longer file is damaged.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads the address book in this directory. A missing or damaged one is empty: the server then relies on its
/// configured list of addresses.
///
/// # Errors
/// The process lacks file descriptors or memory, so the file may be intact.
pub fn read_address_book(disk: &impl Disk) -> Result<Bytes, DiskError> {
    if !disk.holds(ADDRESSES) {
        return Ok(Bytes::new());
    }
    let read = disk.len(ADDRESSES).and_then(|len| {
        let mut content = vec![0; usize::try_from(len.min(FILE_BYTES_MAX)).unwrap_or_default()];
        disk.read_at(ADDRESSES, 0, &mut content).map(|()| content)
    });
    let content = match read {
        Err(error @ DiskError::Exhausted { .. }) => return Err(error),
        // Any other error counts as damage: empty content has no valid checksum.
        read => read.unwrap_or_default(),
    };

    let intact = content.split_first_chunk().filter(|(checksum, book)| **checksum == crc32c(book).to_le_bytes());
    Ok(intact.map(|(_, book)| Bytes::copy_from_slice(book)).unwrap_or_default())
}

impl<D: Disk> BlockLog<D> {
    /// Begins to replace the file, unless the disk is almost full. Does not wait until it is durable.
    pub(super) fn write_address_book(&mut self, book: Bytes) -> Result<(), StorageError> {
        self.refresh()?;

        // A write that fails would stop the log. Skipping it is harmless, because the server tries again later.
        if !self.has_space_for_commands() || !self.disk.has_space_for(FILE_BYTES_MAX) {
            return Ok(());
        }

        let file = &format!("{PARTIAL}{ADDRESSES}");
        let bytes = &[&crc32c(&book).to_le_bytes()[..], &book].concat();
        self.submit(FileOperation::Create { file })?;
        self.submit(FileOperation::Write { file, offset: 0, bytes })?;
        self.submit(FileOperation::Rename { from: file, to: ADDRESSES })?;
        self.address_book = book;
        Ok(())
    }
}
