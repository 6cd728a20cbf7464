//! The contents of a log in memory, as its frames describe them.

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta};
use raft_core::{Configuration, Digest, Entry, LogIndex, Payload, Term};

use super::frame::{BlockRef, Checkpoint};
use super::index::BlockIndex;
use super::snapshot::SnapshotFiles;
use crate::block::Genesis;

#[derive(Clone, Debug)]
pub(super) struct Contents {
    pub hard_state: HardState,
    pub index: BlockIndex,
    pub snapshots: SnapshotFiles,
    pub before_hash: Digest,
    last_hash: Digest,
    configurations: Vec<(LogIndex, Bytes)>,
}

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
    pub(super) fn from_checkpoint(checkpoint: &Checkpoint) -> Self {
        let Checkpoint { genesis, hard_state, last, snapshot, configurations, .. } = checkpoint;
        let meta = SnapshotMeta::genesis(genesis.configuration.clone());
        let mut snapshots = SnapshotFiles::new(SnapshotMeta { digest: Some(genesis.block().hash), ..meta });
        snapshot.iter().for_each(|meta| snapshots.set_installed(meta.clone()));
        Self {
            hard_state: *hard_state,
            index: BlockIndex::after(last.height, last.term),
            snapshots,
            before_hash: last.hash,
            last_hash: last.hash,
            configurations: configurations.clone(),
        }
    }

    pub(super) fn checkpoint(&self, genesis: &Genesis, incarnation: Incarnation) -> Checkpoint {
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

    pub(super) fn last(&self) -> BlockRef {
        BlockRef { height: self.index.last(), term: self.index.last_term(), hash: self.last_hash }
    }

    pub(super) fn check_append<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) -> Result<(), String> {
        let mut index = self.index.last();
        let mut term = self.index.last_term();
        for entry in entries {
            if entry.index != index.next() || entry.term < term {
                return Err(format!("entry {} of term {term} or above", index.next()));
            }
            (index, term) = (entry.index, entry.term);
        }
        Ok(())
    }

    pub(super) fn append(&mut self, position: u64, entry: &Entry, hash: Digest) {
        self.index.push(position, entry.term);
        self.last_hash = hash;
        if let Payload::Configuration(bytes) = &entry.payload {
            self.configurations.push((entry.index, Bytes::copy_from_slice(bytes)));
        }
    }

    pub(super) fn check_truncate(&self, from: LogIndex) -> Result<(), String> {
        let snapshot = self.snapshots.installed().last_included_index;
        let last = self.index.last();
        let is_there = snapshot < from && from <= last;
        if is_there { Ok(()) } else { Err(format!("a truncation between {} and {last}", snapshot.next())) }
    }

    /// If the remaining segments begin after `before`, the log is then empty and continues from there.
    pub(super) fn truncate(&mut self, before: &BlockRef) {
        if before.height < self.index.before().0 {
            self.index = BlockIndex::after(before.height, before.term);
            self.before_hash = before.hash;
        }
        self.index.truncate(before.height.next());
        self.last_hash = before.hash;
        self.configurations.retain(|(index, _)| *index <= before.height);
    }

    /// If blocks are kept, the caller must also check that the block at `index` has the snapshot's hash.
    pub(super) fn check_install(&self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<&SnapshotMeta, String> {
        let meta =
            self.snapshots.received(index).ok_or_else(|| String::from("a snapshot that was received completely"))?;
        let first = self.index.first();
        let held = self.index.locate(index).is_some_and(|(_, term)| term == meta.last_included_term);
        if keep_from.is_some_and(|kept| !held || kept < first || kept > index.next()) {
            return Err(format!("a first kept block between {first} and {}", index.next()));
        }
        Ok(meta)
    }

    /// `before` is the block before the first one that is kept; `None` if no block is kept.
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
            Some(_) => {}
            None => {
                self.index = BlockIndex::after(index, term);
                self.before_hash = anchor.unwrap_or(self.before_hash);
                self.last_hash = self.before_hash;
            }
        }
        let last = self.index.last();
        self.configurations.retain(|(at, _)| index < *at && *at <= last);
    }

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
