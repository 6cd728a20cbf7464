//! The keys and values of a [`BlockingStorage`](super::BlockingStorage), and the rules for the order of writes.
//!
//! The storage passes each write to [`Layout::apply`], which checks it against the contract of `Storage`, and
//! translates it to changes of the backend. This file does no I/O. The keys sort in this order, so one range deletes
//! the beginning or the end of the log, or a snapshot:
//!
//! | key | data |
//! |---|---|
//! | `0` | the [`Layout`] |
//! | `1`, index | one entry |
//! | `2`, index, number | one *page*: `PAGE_BYTES` of the snapshot that ends at that index, or its last bytes |
//! | `3` | the address book |
//!
//! A value is its data, followed by the CRC-32C of key and data. So a value under a wrong key is detected too.

use std::fmt::Display;

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotChunk, SnapshotMeta, WriteOp};
use raft_core::{Bytes, Entry, GroupId, LogIndex, Term};
use raft_typed::codec;
use serde::{Deserialize, Serialize};

use super::BackendChange;
use crate::storage::StorageContext;

/// The summary of a storage: everything except the entries, the bytes of snapshots and the address book. It stays in
/// memory, and each commit stores it.
#[derive(Serialize, Deserialize)]
pub(super) struct Layout {
    format: u32,
    cluster: String,
    group: GroupId,
    pub(super) incarnation: Incarnation,
    pub(super) hard_state: HardState,
    /// The installed snapshot. In a new storage it covers no entry, and has only the initial members.
    pub(super) snapshot: StoredSnapshot,
    /// The first entry of the log. It is `last + 1` if the log is empty.
    pub(super) first: LogIndex,
    pub(super) last: LogIndex,
    /// Each term with the index at which it begins, ascending. Covers the entries from `first - 1` to `last`.
    terms: Vec<(LogIndex, Term)>,
    /// Always newer than `snapshot`. It is not stored, so its transfer begins again after a restart (fault S3).
    #[serde(skip)]
    unfinished: Option<UnfinishedSnapshot>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredSnapshot {
    pub(super) meta: SnapshotMeta,
    /// The total length of its pages.
    bytes: u64,
}

/// A snapshot that is being written, or that waits for its installation.
struct UnfinishedSnapshot {
    snapshot: StoredSnapshot,
    /// The bytes after the last full page. The next chunk writes that page again.
    last_page: Vec<u8>,
    /// Whether its last chunk has arrived.
    is_complete: bool,
}

/// A key in the backend.
#[derive(Clone, Copy, Debug)]
pub(super) enum Key {
    Layout,
    Entry(LogIndex),
    /// The last entry that a snapshot covers, and the number of a page of it.
    Page(LogIndex, u64),
    AddressBook,
}

impl Layout {
    /// Returns the layout of an empty storage.
    pub(super) fn new(context: &StorageContext) -> Self {
        Self {
            format: FORMAT,
            cluster: context.cluster.clone(),
            group: context.group,
            incarnation: context.incarnation,
            hard_state: HardState::default(),
            snapshot: StoredSnapshot { meta: SnapshotMeta::genesis(context.configuration.clone()), bytes: 0 },
            first: LogIndex(1),
            last: LogIndex(0),
            terms: vec![(LogIndex(0), Term(0))],
            unfinished: None,
        }
    }

    /// Decodes a stored layout, and checks that it belongs to this release, cluster and group. The error is never
    /// `Damaged`, which could lead to a reset: the server must stop, and keep such a storage.
    pub(super) fn decode(bytes: &[u8], context: &StorageContext) -> Result<Self, StorageError> {
        let refuse = |what| Err(StorageError::Io { what });
        match codec::decode::<Self>(bytes) {
            Ok(Self { format: FORMAT, cluster, .. }) if cluster != context.cluster => {
                refuse(format!("the storage belongs to the cluster {cluster:?}, not to {:?}", context.cluster))
            }
            Ok(Self { format: FORMAT, group, .. }) if group != context.group => {
                refuse(format!("the storage belongs to group {group}, not to group {}", context.group))
            }
            Ok(layout @ Self { format: FORMAT, .. }) => Ok(layout),
            _ => refuse("the storage has another format: start the release that wrote it".into()),
        }
    }

    /// Returns the change that stores this layout.
    pub(super) fn to_change(&self) -> BackendChange {
        Key::Layout.put(codec::encode(self))
    }

    /// Fails unless the log has the entry at `index`.
    pub(super) fn check_contains(&self, index: LogIndex) -> Result<(), StorageError> {
        if index < self.first {
            Err(StorageError::Compacted { index, first: self.first })
        } else if index > self.last {
            Err(StorageError::OutOfRange { index, last: self.last })
        } else {
            Ok(())
        }
    }

    /// Returns the term of an entry, without reading it.
    pub(super) fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        // The entry before the first one keeps its term, which the consistency check of an append needs.
        if index != self.first.prev() {
            self.check_contains(index)?;
        }
        let found = self.terms.iter().rfind(|(start, _)| *start <= index);
        found.map(|(_, term)| *term).ok_or_else(|| Key::Layout.damaged("a term is missing"))
    }

    /// Returns the length of the installed or the unfinished snapshot that ends at `index`. The placeholder of a new
    /// storage, at index 0, does not count.
    pub(super) fn snapshot_bytes(&self, index: LogIndex) -> Option<u64> {
        let mut snapshots = self.unfinished.iter().map(|unfinished| &unfinished.snapshot).chain([&self.snapshot]);
        let found = snapshots.find(|snapshot| snapshot.meta.last_included_index == index && index > LogIndex(0));
        found.map(|snapshot| snapshot.bytes)
    }

    /// Applies a write to the layout, and returns the changes of entries and pages that it needs. A write that does not
    /// continue the log is refused, and changes nothing.
    pub(super) fn apply(&mut self, op: WriteOp) -> Result<Vec<BackendChange>, StorageError> {
        match op {
            WriteOp::HardState(hard_state) => {
                self.hard_state = hard_state;
                Ok(Vec::new())
            }
            WriteOp::Append { entries, .. } => self.append(&entries),
            WriteOp::Truncate(from) => self.truncate(from),
            WriteOp::SnapshotChunk(chunk) => self.add_chunk(*chunk),
            WriteOp::DiscardSnapshot => Ok(vec![self.discard_snapshot()]),
            WriteOp::InstallSnapshot { index, keep_from } => self.install(index, keep_from),
        }
    }

    /// Forgets the unfinished snapshot. Returns the change that deletes all pages after those of the installed one, so
    /// it also covers pages from before a restart.
    pub(super) fn discard_snapshot(&mut self) -> BackendChange {
        self.unfinished = None;
        delete(Key::Page(self.snapshot.meta.last_included_index.next(), 0), LAST_PAGE)
    }

    /// Appends entries. They must directly follow the log, and their terms must not decrease.
    fn append(&mut self, entries: &[Entry]) -> Result<Vec<BackendChange>, StorageError> {
        // Check all entries before the layout changes.
        let mut last = self.last;
        let mut term = self.term(self.last)?;
        let mut new_terms = Vec::new();
        for entry in entries {
            if entry.index != last.next() || entry.term < term {
                return out_of_order(format!("entry {} does not follow entry {last} of term {term}", entry.index));
            }
            if entry.term > term {
                new_terms.push((entry.index, entry.term));
            }
            last = entry.index;
            term = entry.term;
        }

        self.last = last;
        self.terms.extend(new_terms);
        Ok(entries.iter().map(|entry| Key::Entry(entry.index).put(codec::encode(entry))).collect())
    }

    /// Removes the entry `from` and all later ones. The entries that the snapshot covers are committed, and must stay.
    fn truncate(&mut self, from: LogIndex) -> Result<Vec<BackendChange>, StorageError> {
        if from <= self.snapshot.meta.last_included_index || from > self.last {
            return out_of_order(format!("cannot truncate entry {from}: it is not in the log after the snapshot"));
        }
        self.last = from.prev();
        self.terms.retain(|(start, _)| *start < from);
        Ok(vec![delete(Key::Entry(from), FIRST_PAGE)])
    }

    /// Adds a chunk to the unfinished snapshot. A chunk at offset 0 begins a new one instead.
    fn add_chunk(&mut self, chunk: SnapshotChunk) -> Result<Vec<BackendChange>, StorageError> {
        let SnapshotChunk { meta, offset, data, done } = chunk;
        let index = meta.last_included_index;
        let mut changes = Vec::new();
        if index <= self.snapshot.meta.last_included_index {
            return out_of_order(format!("the snapshot of entry {index} is not newer than the installed one"));
        }

        // Chunks need not end where pages do. So `bytes` begins at the start of the page that contains `offset`.
        let continues = |old: &mut UnfinishedSnapshot| {
            !old.is_complete && old.snapshot.meta == meta && old.snapshot.bytes == offset
        };
        let mut bytes = if offset == 0 {
            changes.push(self.discard_snapshot());
            Vec::new()
        } else if let Some(old) = self.unfinished.take_if(continues) {
            old.last_page
        } else {
            return out_of_order(format!("the snapshot chunk at offset {offset} does not continue the previous one"));
        };
        bytes.extend_from_slice(&data);

        let first_page = offset / PAGE_BYTES;
        let pages = bytes.chunks(PAGE_BYTES as usize).zip(first_page..);
        changes.extend(pages.map(|(page, number)| Key::Page(index, number).put(page.to_vec())));

        let last_page = bytes.as_chunks::<{ PAGE_BYTES as usize }>().1.to_vec();
        let snapshot = StoredSnapshot { meta, bytes: offset.saturating_add(data.len() as u64) };
        self.unfinished = Some(UnfinishedSnapshot { snapshot, last_page, is_complete: done });
        Ok(changes)
    }

    /// Replaces the installed snapshot by the complete one that ends at `index`. Removes the entries before
    /// `keep_from`, or all entries if that is `None`.
    fn install(&mut self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<Vec<BackendChange>, StorageError> {
        // Kept entries must exist, and leave no gap after the snapshot. They also must belong to the same history: the
        // log must have the snapshot's last entry, with the same term.
        let term_in_log = self.term(index).ok();
        let can_keep = keep_from.is_none_or(|first| (self.first..=index.next()).contains(&first));
        let is_installable = |new: &mut UnfinishedSnapshot| {
            let meta = &new.snapshot.meta;
            let fits_log = keep_from.is_none() || term_in_log == Some(meta.last_included_term);
            new.is_complete && meta.last_included_index == index && fits_log && can_keep
        };
        let Some(UnfinishedSnapshot { snapshot, .. }) = self.unfinished.take_if(is_installable) else {
            return out_of_order(format!("there is no complete snapshot of entry {index} that fits the kept entries"));
        };

        if let Some(first) = keep_from {
            // Of the terms that begin before the new first entry, the last one stays: it is the term of `first - 1`.
            let begun = self.terms.partition_point(|(start, _)| *start < first);
            self.terms.drain(..begun.saturating_sub(1));
        } else {
            self.terms = vec![(index, snapshot.meta.last_included_term)];
            self.last = index;
        }
        self.first = keep_from.unwrap_or(index.next());
        self.snapshot = snapshot;

        let old_entries = delete(Key::Entry(LogIndex(0)), keep_from.map_or(FIRST_PAGE, Key::Entry));
        let old_pages = delete(FIRST_PAGE, Key::Page(index, 0));
        Ok(vec![old_entries, old_pages])
    }
}

impl Key {
    /// Encodes the key. Numbers are big-endian, so that the keys sort like them.
    pub(super) fn to_bytes(self) -> Vec<u8> {
        match self {
            Self::Layout => vec![0],
            Self::Entry(index) => [&[1][..], &index.0.to_be_bytes()].concat(),
            Self::Page(index, number) => [&[2][..], &index.0.to_be_bytes(), &number.to_be_bytes()].concat(),
            Self::AddressBook => vec![3],
        }
    }

    /// Verifies the checksum of a value of this key, and returns the data without it.
    pub(super) fn verify(self, value: Bytes) -> Result<Bytes, StorageError> {
        match value.split_last_chunk() {
            Some((data, stored)) if *stored == checksum(&self.to_bytes(), data) => Ok(value.slice(..data.len())),
            _ => Err(self.damaged("it has a wrong checksum")),
        }
    }

    /// Returns the error for damage to the value of this key.
    pub(super) fn damaged(self, what: impl Display) -> StorageError {
        let place = match self {
            Self::Layout => "the description of the log".into(),
            Self::Entry(index) => format!("entry {index}"),
            Self::Page(index, number) => format!("page {number} of the snapshot of entry {index}"),
            Self::AddressBook => "the address book".into(),
        };
        StorageError::Damaged { place, what: what.to_string() }
    }

    /// Returns the change that stores `data` under this key, with its checksum.
    pub(super) fn put(self, mut data: Vec<u8>) -> BackendChange {
        let key = self.to_bytes();
        data.extend(checksum(&key, &data));
        BackendChange::Put { key, value: data.into() }
    }
}

/// Returns the change that deletes the keys from `start` up to, but not including, `end`.
fn delete(start: Key, end: Key) -> BackendChange {
    BackendChange::Delete(start.to_bytes()..end.to_bytes())
}

fn checksum(key: &[u8], data: &[u8]) -> [u8; 4] {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(key);
    digest.update(data);
    (digest.finalize() as u32).to_le_bytes()
}

fn out_of_order<T>(what: String) -> Result<T, StorageError> {
    Err(StorageError::OutOfOrder { what })
}

/// Snapshots are stored in pages of this size, so that a read can compute their keys. With its key and checksum, a page
/// stays below a power of two, to which databases round their allocations.
pub(super) const PAGE_BYTES: u64 = 63 << 10;

/// Sorts after all entries and before all pages, so it ends a range of the former or begins one of the latter.
const FIRST_PAGE: Key = Key::Page(LogIndex(0), 0);

/// Sorts after all real pages, and before the address book.
const LAST_PAGE: Key = Key::Page(LogIndex(u64::MAX), u64::MAX);

/// The version of the keys and values. Raise it whenever their encoding changes: other versions are refused.
const FORMAT: u32 = 6;
