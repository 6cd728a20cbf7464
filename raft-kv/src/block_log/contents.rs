//! The contents of a log in memory: term and vote, the position of each block, and the snapshots. Payloads stay on
//! disk.
//!
//! Each frame of the log describes one change to these contents. A running log applies the change when it submits the
//! frame (`write.rs`), and recovery applies it when it reads the frame (`frame_replay.rs`). The methods named `check_…`
//! tell whether a change is allowed; their error describes what was expected instead.
//!
//! A *checkpoint* stores the contents, without the positions, at the beginning of each segment file.

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta};
use raft_core::{Configuration, Digest, Entry, LogIndex, Payload, Term};

use super::frame::{BlockRef, Checkpoint};
use super::index::BlockIndex;
use super::snapshot::SnapshotFiles;
use crate::block::Genesis;

/// The result of all frames so far.
#[derive(Clone, Debug)]
pub(super) struct Contents {
    pub hard_state: HardState,
    pub index: BlockIndex,
    pub snapshots: SnapshotFiles,
    /// Hash of the block before the first one in `index`.
    pub before_hash: Digest,
    /// Hash of the last block. Equals `before_hash` if `index` is empty.
    last_hash: Digest,
    /// The height and the payload of each membership block after the snapshot, in ascending order.
    configurations: Vec<(LogIndex, Bytes)>,
}

/// The checkpoint of a new log, whose chain has only block 0.
pub(super) fn initial_checkpoint(genesis: &Genesis, incarnation: Incarnation) -> Checkpoint {
    Checkpoint {
        incarnation,
        genesis: genesis.clone(),
        hard_state: HardState::default(),
        last: BlockRef { height: LogIndex(0), term: Term(0), hash: genesis.block().hash },
        snapshot: None,
        configurations: Vec::new(),
    }
}

impl Contents {
    /// The contents at the beginning of a segment. The blocks before it are not in the index.
    pub(super) fn from_checkpoint(checkpoint: &Checkpoint) -> Self {
        let Checkpoint { genesis, hard_state, last, snapshot, configurations, .. } = checkpoint;

        // Until a snapshot is installed, block 0 and the initial members take its place.
        let meta = SnapshotMeta::genesis(genesis.configuration.clone());
        let mut snapshots = SnapshotFiles::new(SnapshotMeta { digest: Some(genesis.block().hash), ..meta });
        if let Some(meta) = snapshot {
            snapshots.set_installed(meta.clone());
        }

        Self {
            hard_state: *hard_state,
            index: BlockIndex::after(last.height, last.term),
            snapshots,
            before_hash: last.hash,
            last_hash: last.hash,
            configurations: configurations.clone(),
        }
    }

    /// Summarizes the contents for the beginning of a new segment.
    pub(super) fn checkpoint(&self, genesis: &Genesis, incarnation: Incarnation) -> Checkpoint {
        // Only a real snapshot has a file. The placeholder for block 0 is not stored.
        let snapshot = self.snapshots.file().map(|_| self.snapshots.installed().clone());
        Checkpoint {
            incarnation,
            genesis: genesis.clone(),
            hard_state: self.hard_state,
            last: self.last(),
            snapshot,
            configurations: self.configurations.clone(),
        }
    }

    /// The last block, or the block before the log if that is empty.
    pub(super) fn last(&self) -> BlockRef {
        BlockRef { height: self.index.last(), term: self.index.last_term(), hash: self.last_hash }
    }

    /// Checks that the entries continue the log: their heights have no gap, and their terms do not decrease.
    pub(super) fn check_append<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) -> Result<(), String> {
        let mut index = self.index.last();
        let mut term = self.index.last_term();
        for entry in entries {
            if entry.index != index.next() || entry.term < term {
                return Err(format!("entry {} of term {term} or above", index.next()));
            }
            index = entry.index;
            term = entry.term;
        }
        Ok(())
    }

    /// Adds the block at this position in the stream of frames.
    pub(super) fn append(&mut self, position: u64, entry: &Entry, hash: Digest) {
        self.index.push(position, entry.term);
        self.last_hash = hash;
        if let Payload::Configuration(bytes) = &entry.payload {
            self.configurations.push((entry.index, Bytes::copy_from_slice(bytes)));
        }
    }

    /// Checks that block `from` exists, and that the snapshot does not cover it: those blocks are committed.
    pub(super) fn check_truncate(&self, from: LogIndex) -> Result<(), String> {
        let snapshot = self.snapshots.installed().last_included_index;
        let last = self.index.last();
        let is_removable = snapshot < from && from <= last;
        if is_removable { Ok(()) } else { Err(format!("a truncation between {} and {last}", snapshot.next())) }
    }

    /// Removes all blocks after `before`.
    pub(super) fn truncate(&mut self, before: &BlockRef) {
        // Recovery begins with the oldest remaining segment, so it may replay a truncation that reaches into deleted
        // ones. The log is then empty, and continues after `before`.
        if before.height < self.index.before().0 {
            self.index = BlockIndex::after(before.height, before.term);
            self.before_hash = before.hash;
        }
        self.index.truncate(before.height.next());
        self.last_hash = before.hash;
        self.configurations.retain(|(index, _)| *index <= before.height);
    }

    /// Checks that the snapshot at `index` was received completely, and that the blocks from `keep_from` on can be
    /// kept. Returns its description.
    ///
    /// If blocks are kept, the caller must also check that the block at `index` has the snapshot's hash.
    pub(super) fn check_install(&self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<&SnapshotMeta, String> {
        let meta =
            self.snapshots.received(index).ok_or_else(|| String::from("a snapshot that was received completely"))?;

        // Blocks can be kept only if the log agrees with the snapshot, and if no gap remains between the two.
        let first = self.index.first();
        let has_last_block = self.index.locate(index).is_some_and(|(_, term)| term == meta.last_included_term);
        if keep_from.is_some_and(|kept| !has_last_block || kept < first || kept > index.next()) {
            return Err(format!("a first kept block between {first} and {}", index.next()));
        }
        Ok(meta)
    }

    /// Drops the blocks that the newly installed snapshot replaces. `before` is the block before the first one that is
    /// kept; `None` if no block is kept.
    pub(super) fn follow_snapshot(&mut self, before: Option<(LogIndex, Digest)>) {
        let SnapshotMeta { last_included_index, last_included_term, digest, .. } = self.snapshots.installed();
        let index = *last_included_index;
        let term = *last_included_term;
        let anchor = *digest;

        match before {
            Some((height, hash)) if height > self.index.before().0 => {
                self.index.keep_from(height.next());
                self.before_hash = hash;
            }
            // The log has no blocks before the first kept one.
            Some(_) => {}
            // The log is empty now, and continues after the snapshot.
            None => {
                self.index = BlockIndex::after(index, term);
                self.before_hash = anchor.unwrap_or(self.before_hash);
                self.last_hash = self.before_hash;
            }
        }

        // The snapshot has its own configuration, which replaces those up to its height.
        let last = self.index.last();
        self.configurations.retain(|(at, _)| index < *at && *at <= last);
    }

    /// Decodes the membership blocks after the snapshot.
    pub(super) fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, StorageError> {
        let read = |(index, bytes): &(LogIndex, Bytes)| {
            let damaged = || StorageError::Damaged {
                place: format!("entry {index}"),
                what: String::from("it has no valid configuration"),
            };
            Ok((*index, Configuration::from_bytes(bytes).ok_or_else(damaged)?))
        };
        self.configurations.iter().map(read).collect()
    }
}
