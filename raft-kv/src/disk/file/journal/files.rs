//! The files of the journal: a [`BlockLog`] with one block per batch.
//!
//! The journal needs all that a group's log has: checksums, a seal that tells a torn write from damage, preallocated
//! segments, and a way to delete its beginning. So it is one, in a directory of its own. Its *incarnation* is the id of
//! the journal, and an empty snapshot marks the batches that are no longer needed.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{Incarnation, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Entry, LogIndex, NodeId, Payload, Storage as _, Term};

use super::super::directory::create_dir;
use super::super::resources::Resources;
use super::record::JournalContents;
use crate::BlockLog;
use crate::disk::{DiskError, FileDisk};
use crate::log::{ClusterId, Genesis, LogOptions, OpenError};

/// The open journal. Each method returns when its change is durable.
#[derive(Debug)]
pub(super) struct JournalFiles {
    log: BlockLog<FileDisk>,
    last_write: WriteId,
}

/// A journal that an earlier process has left.
#[derive(Debug)]
pub(super) struct StoredJournal {
    pub id: u64,
    pub contents: JournalContents,
}

impl JournalFiles {
    /// Creates an empty journal with a new id in a directory that doesn't exist.
    pub(super) fn create(dir: &Path, segment_bytes: u64, resources: &Arc<Resources>) -> Result<Self, OpenError> {
        create_dir(dir)?;
        let id = Incarnation(RandomState::new().hash_one(dir));
        let options = LogOptions { segment_bytes, archive: false };
        let log = BlockLog::create(FileDisk::blocking(dir, resources)?, genesis(), id, options)?;
        Ok(Self { log, last_write: WriteId(0) })
    }

    pub(super) fn id(&self) -> u64 {
        self.log.incarnation().0
    }

    /// Appends a batch. The first one has the number 1.
    pub(super) fn append(&mut self, batch: Vec<u8>) -> Result<(), StorageError> {
        let entry = Entry { index: self.log.last_index().next(), term: TERM, payload: Payload::Command(batch.into()) };
        self.write(WriteOp::Append { entries: [entry].into(), digests: None })
    }

    /// Records where the journal ends, so that damage to its last batches isn't taken for a torn write. Fails if
    /// somebody has deleted one of its files, which a write wouldn't reveal (fault D12).
    pub(super) fn seal(&mut self) -> Result<(), StorageError> {
        self.log.seal(LogIndex(0));
        self.log.persisted()?;
        match self.log.check_files() {
            Err(error @ (DiskError::NoFile { .. } | DiskError::PastEnd { .. })) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Gives up the batches up to this number. Each later call of a method deletes or reuses one of their files.
    pub(super) fn discard_through(&mut self, batch: u64) -> Result<(), StorageError> {
        let index = LogIndex(batch);
        if index < self.log.first_index() {
            return Ok(());
        }
        let meta = SnapshotMeta {
            last_included_index: index,
            last_included_term: TERM,
            digest: self.log.digest(index)?,
            ..SnapshotMeta::genesis(Configuration::new([VOTER]))
        };
        self.write(WriteOp::SnapshotChunk(SnapshotChunk { meta, offset: 0, data: Bytes::new(), done: true }.into()))?;
        self.write(WriteOp::InstallSnapshot { index, keep_from: Some(index.next()) })
    }

    fn write(&mut self, op: WriteOp) -> Result<(), StorageError> {
        self.last_write = self.last_write.next();
        self.log.write(Write { id: self.last_write, op })?;
        // The disk has blocked until the write was complete, so this only reports its result.
        self.log.persisted().map(drop)
    }
}

impl StoredJournal {
    /// Reads the journal in this directory, without a torn write at its end.
    pub(super) fn read(dir: &Path, segment_bytes: u64, resources: &Arc<Resources>) -> Result<Self, OpenError> {
        let options = LogOptions { segment_bytes, archive: false };
        let log = BlockLog::open(FileDisk::blocking(dir, resources)?, genesis(), options)?;

        // The oldest segment may begin with discarded batches. They do no harm, because later records cancel theirs.
        let mut contents = JournalContents::default();
        let mut next = log.first_index();
        while next <= log.last_index() {
            for Entry { index, payload, .. } in log.entries(next, log.last_index(), READ_BYTES)? {
                contents.apply(payload.bytes()).ok_or_else(|| StorageError::Damaged {
                    place: dir.display().to_string(),
                    what: format!("batch {index} has an invalid record"),
                })?;
                next = index.next();
            }
        }
        Ok(Self { id: log.incarnation().0, contents })
    }
}

/// Converts an error of the journal for its host.
pub(super) fn disk_error(error: impl Into<OpenError>) -> DiskError {
    match error.into() {
        OpenError::Disk(error) => error,
        OpenError::Storage(StorageError::Exhausted { what }) => DiskError::Exhausted { what },
        OpenError::Storage(StorageError::Poisoned { what }) => DiskError::Io { what },
        error => DiskError::Io { what: error.to_string() },
    }
}

/// Block 0 of each journal. A journal with other records would get another name, so that this release can't misread it.
fn genesis() -> Genesis {
    Genesis::new(ClusterId(*b"host journal 001"), Configuration::new([]))
}

// A block needs a term, and a snapshot needs a voter. Neither has a meaning here.
const TERM: Term = Term(1);
const VOTER: NodeId = NodeId(1);

/// Bounds the batches that a replay has in memory, beside the writes that they contain.
const READ_BYTES: usize = 1 << 20;
