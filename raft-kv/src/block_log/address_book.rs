//! The file `addresses`, which holds the [address book](raft_core::Storage::address_book) of this server.
//!
//! It is not part of the log, because a reset must keep it: the server has to find the others in order to rejoin them. The file has a
//! checksum (crc32c, 4 bytes) and then the book. A new version is written under another name, and replaces the old one at once.

use bytes::Bytes;
use raft_core::error::StorageError;

use super::BlockLog;
use super::segments::PARTIAL;
use crate::crc::crc32c;
use crate::disk::{Disk, DiskError, FileOperation};

pub(super) const ADDRESSES: &str = "addresses";

/// A longer file is damaged.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The address book in this directory. A missing or damaged one is empty: the server then relies on its list.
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
        read => read.unwrap_or_default(),
    };
    let intact = content.split_first_chunk().filter(|(checksum, book)| **checksum == crc32c(book).to_le_bytes());
    Ok(intact.map(|(_, book)| Bytes::copy_from_slice(book)).unwrap_or_default())
}

impl<D: Disk> BlockLog<D> {
    pub(super) fn write_address_book(&mut self, book: Bytes) -> Result<(), StorageError> {
        self.refresh()?;
        // A write that fails would stop the log, and the server tries again later.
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
