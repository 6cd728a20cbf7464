//! Tracks the snapshot files of a log: the installed snapshot, and one that is being received.
//!
//! A snapshot arrives in *chunks*, from the leader or from this server's own state machine. The chunks go to a
//! temporary file, which is renamed when the snapshot is installed. This module keeps the place and the checksum of
//! each chunk, and reads them back. It never writes: it returns the bytes and the file names, and `write.rs` submits
//! them to the disk.
//!
//! The offset of a chunk counts the bytes of the state, without the header of the file.

use bytes::Bytes;
use raft_core::LogIndex;
use raft_core::error::StorageError;
use raft_core::storage::{SnapshotChunk, SnapshotMeta};

use super::segments::snapshot_name;
use crate::crc::crc32c;
use crate::disk::Disk;
use file::{SnapshotLayout, StoredChunk};

pub(crate) mod file;

/// The two snapshots that a log can have.
#[derive(Clone, Debug)]
pub(super) struct SnapshotFiles {
    /// Before the first snapshot, this is a placeholder for block 0, without a file.
    installed: SnapshotFile,
    /// A snapshot that is not installed yet, complete or not.
    receiving: Option<SnapshotFile>,
}

#[derive(Clone, Debug)]
struct SnapshotFile {
    meta: SnapshotMeta,
    /// The name of the file; empty for the placeholder.
    file: String,
    /// Offset in the file at which the state begins.
    state_at: u64,
    /// In ascending order, without gaps. None of them is empty.
    chunks: Vec<StoredChunk>,
    /// Whether the last chunk has arrived.
    is_complete: bool,
}

impl SnapshotFiles {
    pub(super) const fn new(genesis: SnapshotMeta) -> Self {
        let installed =
            SnapshotFile { meta: genesis, file: String::new(), state_at: 0, chunks: Vec::new(), is_complete: true };
        Self { installed, receiving: None }
    }

    /// The file of the installed snapshot, if there is one.
    pub(super) fn file(&self) -> Option<&str> {
        let file = self.installed.file.as_str();
        if file.is_empty() { None } else { Some(file) }
    }

    /// Records a snapshot that recovery has found in the log. It can be read only after `load_layout`, because a later
    /// snapshot may have replaced its file.
    pub(super) fn set_installed(&mut self, meta: SnapshotMeta) {
        let file = snapshot_name(meta.last_included_index);
        self.installed = SnapshotFile { meta, file, state_at: 0, chunks: Vec::new(), is_complete: true };
    }

    /// Reads the table of chunks from the installed snapshot's file, and checks that the file is the one that the log
    /// describes.
    pub(super) fn load_layout(&mut self, disk: &impl Disk) -> Result<(), StorageError> {
        let Some(file) = self.file() else { return Ok(()) };
        let SnapshotLayout { meta, state_at, chunks } = file::read(disk, file)?;
        if meta != self.installed.meta {
            let what = String::from("this is not the installed snapshot");
            return Err(StorageError::Damaged { place: disk.place_of(file), what });
        }
        self.installed.state_at = state_at;
        self.installed.chunks = chunks;
        Ok(())
    }

    pub(super) const fn installed(&self) -> &SnapshotMeta {
        &self.installed.meta
    }

    /// Returns the description of the received snapshot, if it is complete and ends with block `index`.
    pub(super) fn received(&self, index: LogIndex) -> Option<&SnapshotMeta> {
        let received = self.receiving.as_ref()?;
        if received.is_complete && received.meta.last_included_index == index { Some(&received.meta) } else { None }
    }

    /// Checks contract 6 of [`Storage`](raft_core::Storage): a chunk begins a snapshot that is newer than the installed
    /// one, or continues the current one. The error describes what was expected.
    pub(super) fn check_chunk(&self, meta: &SnapshotMeta, offset: u64) -> Result<(), String> {
        let installed = self.installed.meta.last_included_index;
        if meta.last_included_index <= installed {
            return Err(format!("a snapshot after block {installed}"));
        }
        let continues = |it: &SnapshotFile| it.meta == *meta && it.len() == offset && !it.is_complete;
        if offset == 0 || self.receiving.as_ref().is_some_and(continues) {
            return Ok(());
        }
        Err(String::from("a chunk at offset 0, or the next chunk"))
    }

    /// Begins to receive a snapshot in `file`. Returns the file of the one that was being received, which the caller
    /// deletes.
    pub(super) fn begin(&mut self, meta: SnapshotMeta, file: String) -> Option<String> {
        let begun = SnapshotFile { meta, file, state_at: 0, chunks: Vec::new(), is_complete: false };
        self.receiving.replace(begun).map(|discarded| discarded.file)
    }

    /// Abandons the snapshot that is being received. Returns its file, which the caller deletes.
    pub(super) fn discard(&mut self) -> Option<String> {
        self.receiving.take().map(|discarded| discarded.file)
    }

    /// Records a chunk, and appends the bytes to write to `out`. Returns the file and the offset for them, or `None` if
    /// no snapshot was begun.
    pub(super) fn receive(&mut self, chunk: &SnapshotChunk, out: &mut Vec<u8>) -> Option<(&str, u64)> {
        let receiving = self.receiving.as_mut()?;

        // The first chunk is written together with the header of the file, and the last one with the table and the
        // trailer.
        let at = if chunk.offset == 0 { 0 } else { receiving.state_at.saturating_add(chunk.offset) };
        if chunk.offset == 0 {
            file::encode_header(&chunk.meta, out);
            receiving.state_at = out.len() as u64;
        }

        out.extend_from_slice(&chunk.data);
        if !chunk.data.is_empty() {
            let stored_chunk = StoredChunk { offset: chunk.offset, len: chunk.data.len(), crc: crc32c(&chunk.data) };
            receiving.chunks.push(stored_chunk);
        }
        receiving.is_complete = chunk.done;
        if chunk.done {
            file::encode_end(&receiving.chunks, out);
        }
        Some((&receiving.file, at))
    }

    /// Returns the temporary and the final name of the received snapshot's file.
    pub(super) fn received_file(&self) -> Option<(String, String)> {
        let received = self.receiving.as_ref()?;
        Some((received.file.clone(), snapshot_name(received.meta.last_included_index)))
    }

    /// Makes the received snapshot the installed one. The caller renames the file.
    pub(super) fn install(&mut self) {
        if let Some(received) = self.receiving.take() {
            let file = snapshot_name(received.meta.last_included_index);
            self.installed = SnapshotFile { file, ..received };
        }
    }

    /// Reads up to `max_bytes` at `offset` of the state in the snapshot that ends with block `index`.
    ///
    /// Each chunk is read as a whole, because its checksum covers all of it.
    pub(super) fn read(
        &self,
        disk: &impl Disk,
        index: LogIndex,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Bytes, StorageError> {
        // Index 0 is the placeholder, which has no state.
        let mut known = self.receiving.iter().chain([&self.installed]);
        let found = known.find(|stored| stored.meta.last_included_index == index && index > LogIndex(0));
        let Some((stored, rest)) = found.and_then(|stored| Some((stored, stored.len().checked_sub(offset)?))) else {
            return Err(StorageError::NoSnapshot { index, offset });
        };

        let wanted = usize::try_from(rest).unwrap_or(usize::MAX).min(max_bytes);
        let end = offset.saturating_add(wanted as u64);
        let mut bytes = Vec::with_capacity(wanted);
        let first = stored.chunks.partition_point(|stored_chunk| stored_chunk.end() <= offset);
        for stored_chunk in stored.chunks.iter().skip(first).take_while(|it| wanted > 0 && it.offset < end) {
            stored.read_into(disk, stored_chunk, &mut bytes)?;

            // Only the first chunk can begin before `offset`. For the others, nothing is skipped.
            let skipped = usize::try_from(offset.saturating_sub(stored_chunk.offset)).unwrap_or(usize::MAX);
            bytes.drain(..skipped.min(bytes.len()));
        }

        // The last chunk may reach beyond the requested range.
        bytes.truncate(wanted);
        Ok(bytes.into())
    }
}

impl SnapshotFile {
    /// The length of the state so far, in bytes.
    fn len(&self) -> u64 {
        self.chunks.last().map_or(0, StoredChunk::end)
    }

    /// Appends a chunk to `out`. An invalid checksum is reported as damage.
    fn read_into(&self, disk: &impl Disk, stored_chunk: &StoredChunk, out: &mut Vec<u8>) -> Result<(), StorageError> {
        let is_intact = stored_chunk.read_into(disk, &self.file, self.state_at, out)?;
        if is_intact {
            return Ok(());
        }
        let at = self.state_at.saturating_add(stored_chunk.offset);
        let place = format!("{} at byte {at}", disk.place_of(&self.file));
        Err(StorageError::Damaged { place, what: String::from("a chunk of the snapshot has an invalid checksum") })
    }
}

#[cfg(test)]
mod tests;
