//! Verifies snapshot files, for an inspection, a repair and the scrub.
//!
//! Unlike recovery, these checks read the whole state. It is stored in *chunks*, each with its own checksum. A snapshot
//! is *installed* if the log has a frame that says so. The server does not need any other snapshot file.

use raft_core::error::StorageError;
use raft_core::storage::SnapshotMeta;
use raft_core::{Digest, LogIndex};

use super::super::block_reader::BlockReader;
use super::super::frame::BlockRef;
use super::super::segments::{RECEIVING, find_segment, is_snapshot, snapshot_name};
use super::FindingSeverity;
use super::walk::SegmentWalk;
use crate::block_log::snapshot::file::{self, SnapshotLayout, StoredChunk};
use crate::disk::Disk;

/// Returns the snapshot's description if every byte is intact, and the file has the right name.
pub(in super::super) fn intact(disk: &impl Disk, file: &str) -> Option<SnapshotMeta> {
    intact_while(disk, file, |_| true)
}

/// Like [`intact`], but calls `may_go_on` with the length of each chunk. Returns `None` once that returns `false`.
pub(in super::super) fn intact_while(
    disk: &impl Disk,
    file: &str,
    mut may_go_on: impl FnMut(u64) -> bool,
) -> Option<SnapshotMeta> {
    let layout = file::read(disk, file).ok()?;
    let is_named = snapshot_name(layout.meta.last_included_index) == file;
    let is_intact = |chunk: &StoredChunk| {
        matches!(chunk.read_into(disk, file, layout.state_at, &mut Vec::new()), Ok(true)) && may_go_on(chunk.len as u64)
    };
    if is_named && layout.chunks.iter().all(is_intact) { Some(layout.meta) } else { None }
}

/// Reads and verifies the whole state of the state machine.
pub(super) fn state(disk: &impl Disk, file: &str) -> Result<Vec<u8>, StorageError> {
    let SnapshotLayout { state_at, chunks, .. } = file::read(disk, file)?;
    let mut state = Vec::new();
    for chunk in &chunks {
        let place = format!("{} at byte {}", disk.place_of(file), state_at.saturating_add(chunk.offset));
        let is_intact = chunk.read_into(disk, file, state_at, &mut state)?;
        if !is_intact {
            return Err(StorageError::Damaged { place, what: invalid_checksum(chunk) });
        }
    }
    Ok(state)
}

fn invalid_checksum(chunk: &StoredChunk) -> String {
    format!("a chunk of {} bytes has an invalid checksum", chunk.len)
}

impl<P: FnMut(u64, u64)> SegmentWalk<'_, P> {
    /// Applies a frame that installs a snapshot. Blocks that it covers stay in the map, because they can still be read.
    pub(super) fn install(&mut self, meta: SnapshotMeta, keep_from: Option<LogIndex>) {
        let index = meta.last_included_index;
        if keep_from.is_none() {
            // The log discarded all blocks. If they were another chain, a gap must separate them from the later ones,
            // or they would be reported as committed (fault C9).
            let is_same_chain = self.hash_of(index) == meta.digest;
            self.map.truncate(if is_same_chain { index.next() } else { index });
            self.last = Some(BlockRef::last_in(&meta));
        }

        // A snapshot covers only committed blocks.
        self.map.commit(index);
        self.installed = Some(meta);
    }

    /// Verifies all snapshot files, and reports leftover and missing ones. The segments must have been read, because
    /// they show which snapshot is installed.
    pub(super) fn snapshots(&mut self) {
        let files = self.disk.files();
        let installed = self.installed.clone();
        let wanted = installed.as_ref().map(|meta| snapshot_name(meta.last_included_index));
        for file in files.iter().filter(|file| is_snapshot(file)) {
            let is_wanted = wanted.as_ref() == Some(file);
            self.counts.snapshots = self.counts.snapshots.saturating_add(1);

            // After damage to the log, it is unknown which snapshot is installed.
            if !is_wanted && !self.has_lost_replay() {
                let what = "a snapshot that is not installed; the next start deletes it";
                self.report(FindingSeverity::Harmless, file, None, what.into());
            }
            let expected = if is_wanted { installed.as_ref() } else { None };
            self.snapshot(file, expected, is_wanted);
        }

        for file in files.iter().filter(|file| file.starts_with(RECEIVING)) {
            let what = "a partly received snapshot; the next start deletes it";
            self.report(FindingSeverity::Harmless, file, None, what.into());
        }
        if let Some(file) = wanted.filter(|file| !files.contains(file)) {
            self.report(FindingSeverity::Damage, &file, None, "the installed snapshot is missing".into());
        }
    }

    /// Verifies one snapshot file. If it `is_wanted`, the log has installed it, and `installed` is the description in
    /// the log.
    fn snapshot(&mut self, file: &str, installed: Option<&SnapshotMeta>, is_wanted: bool) {
        // Damage matters only in the installed snapshot. After damage to the log, that may be any of them.
        let severity =
            if is_wanted || self.has_lost_replay() { FindingSeverity::Damage } else { FindingSeverity::Harmless };
        let SnapshotLayout { meta, state_at, chunks } = match file::read(self.disk, file) {
            Ok(layout) => layout,
            Err(StorageError::Damaged { what, .. }) => return self.report(severity, file, None, what),
            Err(error) => return self.report(severity, file, None, error.to_string()),
        };

        if installed.is_some_and(|installed| *installed != meta) {
            self.report(severity, file, None, "this is not the installed snapshot".into());
        }
        let index = meta.last_included_index;
        if is_wanted && self.hash_of(index).is_some_and(|hash| Some(hash) != meta.digest) {
            let what = format!("its hash of block {index} differs from the log");
            self.report(severity, file, None, what);
        }

        for chunk in &chunks {
            let at = state_at.saturating_add(chunk.offset);
            match chunk.read_into(self.disk, file, state_at, &mut Vec::new()) {
                Ok(true) => {}
                Ok(false) => self.report(severity, file, Some(at), invalid_checksum(chunk)),
                Err(error) => self.report(severity, file, Some(at), error.to_string()),
            }
            self.advance(chunk.len as u64);
        }
    }

    /// Returns the stored hash of the block at this height, if it was found and can be read.
    fn hash_of(&self, height: LogIndex) -> Option<Digest> {
        let (position, _) = self.map.locate(height)?;
        let reader = BlockReader::new(self.disk, find_segment(&self.segments, position)?, position, height);
        Some(reader.header().ok()?.hash)
    }
}
