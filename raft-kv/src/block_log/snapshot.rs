//! The snapshot files of a log: the installed snapshot, and one that is being received.

use bytes::Bytes;
use raft_core::LogIndex;
use raft_core::error::StorageError;
use raft_core::storage::{SnapshotChunk, SnapshotMeta};

use super::segments::snapshot_name;
use crate::crc::crc32c;
use crate::disk::Disk;
use file::{SnapshotLayout, StoredChunk};

pub(crate) mod file;

#[derive(Clone, Debug)]
pub(super) struct SnapshotFiles {
    installed: SnapshotFile,
    receiving: Option<SnapshotFile>,
}

#[derive(Clone, Debug)]
struct SnapshotFile {
    meta: SnapshotMeta,
    file: String,
    state_at: u64,
    chunks: Vec<StoredChunk>,
    is_complete: bool,
}

impl SnapshotFiles {
    pub(super) const fn new(genesis: SnapshotMeta) -> Self {
        let installed =
            SnapshotFile { meta: genesis, file: String::new(), state_at: 0, chunks: Vec::new(), is_complete: true };
        Self { installed, receiving: None }
    }

    pub(super) fn file(&self) -> Option<&str> {
        Some(self.installed.file.as_str()).filter(|file| !file.is_empty())
    }

    pub(super) fn set_installed(&mut self, meta: SnapshotMeta) {
        let file = snapshot_name(meta.last_included_index);
        self.installed = SnapshotFile { meta, file, state_at: 0, chunks: Vec::new(), is_complete: true };
    }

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

    pub(super) fn received(&self, index: LogIndex) -> Option<&SnapshotMeta> {
        let all = self.receiving.as_ref().filter(|received| received.is_complete);
        all.map(|received| &received.meta).filter(|meta| meta.last_included_index == index)
    }

    /// Contract 6 of [`Storage`](raft_core::Storage): a chunk begins a new snapshot, or continues the current one.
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

    /// Returns the file of an unfinished snapshot, which is to be deleted.
    pub(super) fn begin(&mut self, meta: SnapshotMeta, file: String) -> Option<String> {
        let begun = SnapshotFile { meta, file, state_at: 0, chunks: Vec::new(), is_complete: false };
        self.receiving.replace(begun).map(|discarded| discarded.file)
    }

    /// Returns the file to delete.
    pub(super) fn discard(&mut self) -> Option<String> {
        self.receiving.take().map(|discarded| discarded.file)
    }

    /// Appends the bytes to write to `out`, and returns the file and the offset for them.
    pub(super) fn receive(&mut self, chunk: &SnapshotChunk, out: &mut Vec<u8>) -> Option<(&str, u64)> {
        let receiving = self.receiving.as_mut()?;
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

    pub(super) fn received_file(&self) -> Option<(String, String)> {
        let received = self.receiving.as_ref()?;
        Some((received.file.clone(), snapshot_name(received.meta.last_included_index)))
    }

    pub(super) fn install(&mut self) {
        if let Some(received) = self.receiving.take() {
            let file = snapshot_name(received.meta.last_included_index);
            self.installed = SnapshotFile { file, ..received };
        }
    }

    /// Each chunk is read as a whole, because its checksum covers all of it.
    pub(super) fn read(
        &self,
        disk: &impl Disk,
        index: LogIndex,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Bytes, StorageError> {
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
            let skipped = usize::try_from(offset.saturating_sub(stored_chunk.offset)).unwrap_or(usize::MAX);
            bytes.drain(..skipped.min(bytes.len()));
        }
        bytes.truncate(wanted);
        Ok(bytes.into())
    }
}

impl SnapshotFile {
    fn len(&self) -> u64 {
        self.chunks.last().map_or(0, StoredChunk::end)
    }

    fn read_into(&self, disk: &impl Disk, stored_chunk: &StoredChunk, out: &mut Vec<u8>) -> Result<(), StorageError> {
        stored_chunk.read_into(disk, &self.file, self.state_at, out)?.then_some(()).ok_or_else(|| {
            let at = self.state_at.saturating_add(stored_chunk.offset);
            let place = format!("{} at byte {at}", disk.place_of(&self.file));
            StorageError::Damaged { place, what: String::from("a chunk of the snapshot has an invalid checksum") }
        })
    }
}

#[cfg(test)]
mod tests;
