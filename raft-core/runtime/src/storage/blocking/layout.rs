//! The keys and values of a [`BlockingStorage`](super::BlockingStorage), and the rules for the order of writes.
//!
//! A value is its data, followed by the CRC-32C of key and data.

use std::fmt::Display;

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotChunk, SnapshotMeta, WriteOp};
use raft_core::{Bytes, Entry, GroupId, LogIndex, Term};
use raft_typed::codec;
use serde::{Deserialize, Serialize};

use super::BackendChange;
use crate::storage::StorageContext;

/// Everything except the entries and the bytes of snapshots. Each commit stores it.
#[derive(Serialize, Deserialize)]
pub(super) struct Layout {
    format: u32,
    cluster: String,
    group: GroupId,
    pub(super) incarnation: Incarnation,
    pub(super) hard_state: HardState,
    pub(super) snapshot: StoredSnapshot,
    pub(super) first: LogIndex,
    pub(super) last: LogIndex,
    /// Each term with the index at which it begins, ascending. Covers the entries from `first - 1` to `last`.
    terms: Vec<(LogIndex, Term)>,
    /// Always newer than `snapshot`. It begins again after a restart (fault S3).
    #[serde(skip)]
    unfinished: Option<UnfinishedSnapshot>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredSnapshot {
    pub(super) meta: SnapshotMeta,
    bytes: u64,
}

struct UnfinishedSnapshot {
    snapshot: StoredSnapshot,
    /// The bytes after the last full page. The next chunk writes that page again.
    last_page: Vec<u8>,
    is_complete: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Key {
    Layout,
    Entry(LogIndex),
    /// The last entry that a snapshot covers, and the number of a page of it.
    Page(LogIndex, u64),
    AddressBook,
}

impl Layout {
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

    /// A storage of another release, cluster or group is not damaged, so that the server stops and keeps it.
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

    pub(super) fn to_change(&self) -> BackendChange {
        Key::Layout.put(codec::encode(self))
    }

    pub(super) fn check_contains(&self, index: LogIndex) -> Result<(), StorageError> {
        let Self { first, last, .. } = *self;
        match index {
            _ if index < first => Err(StorageError::Compacted { index, first }),
            _ if index > last => Err(StorageError::OutOfRange { index, last }),
            _ => Ok(()),
        }
    }

    pub(super) fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        if index != self.first.prev() {
            self.check_contains(index)?;
        }
        let found = self.terms.iter().rfind(|(start, _)| *start <= index);
        found.map(|(_, term)| *term).ok_or_else(|| Key::Layout.damaged("a term is missing"))
    }

    /// The length of the installed or the unfinished snapshot that ends at `index`.
    pub(super) fn snapshot_bytes(&self, index: LogIndex) -> Option<u64> {
        let mut snapshots = self.unfinished.iter().map(|unfinished| &unfinished.snapshot).chain([&self.snapshot]);
        let found = snapshots.find(|snapshot| snapshot.meta.last_included_index == index && index > LogIndex(0));
        found.map(|snapshot| snapshot.bytes)
    }

    /// Returns the changes of entries and pages. A write that is refused changes nothing (contract 1).
    pub(super) fn apply(&mut self, op: WriteOp) -> Result<Vec<BackendChange>, StorageError> {
        match op {
            WriteOp::HardState(hard_state) => {
                self.hard_state = hard_state;
                Ok(Vec::new())
            }
            WriteOp::Append { entries, .. } => self.append(&entries),
            WriteOp::Truncate(from) => self.truncate(from),
            WriteOp::SnapshotChunk(chunk) => self.receive(*chunk),
            WriteOp::DiscardSnapshot => Ok(vec![self.discard_snapshot()]),
            WriteOp::InstallSnapshot { index, keep_from } => self.install(index, keep_from),
        }
    }

    pub(super) fn discard_snapshot(&mut self) -> BackendChange {
        self.unfinished = None;
        delete(Key::Page(self.snapshot.meta.last_included_index.next(), 0), LAST_PAGE)
    }

    fn append(&mut self, entries: &[Entry]) -> Result<Vec<BackendChange>, StorageError> {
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

    fn truncate(&mut self, from: LogIndex) -> Result<Vec<BackendChange>, StorageError> {
        if from <= self.snapshot.meta.last_included_index || from > self.last {
            return out_of_order(format!("cannot truncate entry {from}: it is not in the log after the snapshot"));
        }
        self.last = from.prev();
        self.terms.retain(|(start, _)| *start < from);
        Ok(vec![delete(Key::Entry(from), FIRST_PAGE)])
    }

    fn receive(&mut self, chunk: SnapshotChunk) -> Result<Vec<BackendChange>, StorageError> {
        let SnapshotChunk { meta, offset, data, done } = chunk;
        let index = meta.last_included_index;
        let mut changes = Vec::new();
        if index <= self.snapshot.meta.last_included_index {
            return out_of_order(format!("the snapshot of entry {index} is not newer than the installed one"));
        }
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
        let pages = bytes.chunks(PAGE_BYTES as usize).zip(offset / PAGE_BYTES..);
        changes.extend(pages.map(|(page, number)| Key::Page(index, number).put(page.to_vec())));
        let last_page = bytes.chunks_exact(PAGE_BYTES as usize).remainder().to_vec();
        let snapshot = StoredSnapshot { meta, bytes: offset.saturating_add(data.len() as u64) };
        self.unfinished = Some(UnfinishedSnapshot { snapshot, last_page, is_complete: done });
        Ok(changes)
    }

    fn install(&mut self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<Vec<BackendChange>, StorageError> {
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
            let begun = self.terms.partition_point(|(start, _)| *start < first);
            self.terms.drain(..begun.saturating_sub(1));
        } else {
            self.terms = vec![(index, snapshot.meta.last_included_term)];
            self.last = index;
        }
        self.first = keep_from.unwrap_or(index.next());
        self.snapshot = snapshot;
        let entries = delete(Key::Entry(LogIndex(0)), keep_from.map_or(FIRST_PAGE, Key::Entry));
        Ok(vec![entries, delete(FIRST_PAGE, Key::Page(index, 0))])
    }
}

impl Key {
    /// Numbers are big-endian, so that the keys sort like them.
    pub(super) fn to_bytes(self) -> Vec<u8> {
        match self {
            Self::Layout => vec![0],
            Self::Entry(index) => [&[1][..], &index.0.to_be_bytes()].concat(),
            Self::Page(index, number) => [&[2][..], &index.0.to_be_bytes(), &number.to_be_bytes()].concat(),
            Self::AddressBook => vec![3],
        }
    }

    /// Returns the data in a value of this key.
    pub(super) fn verify(self, value: Bytes) -> Result<Bytes, StorageError> {
        match value.split_last_chunk() {
            Some((data, stored)) if *stored == checksum(&self.to_bytes(), data) => Ok(value.slice(..data.len())),
            _ => Err(self.damaged("it has a wrong checksum")),
        }
    }

    pub(super) fn damaged(self, what: impl Display) -> StorageError {
        let place = match self {
            Self::Layout => "the description of the log".into(),
            Self::Entry(index) => format!("entry {index}"),
            Self::Page(index, number) => format!("page {number} of the snapshot of entry {index}"),
            Self::AddressBook => "the address book".into(),
        };
        StorageError::Damaged { place, what: what.to_string() }
    }

    pub(super) fn put(self, mut data: Vec<u8>) -> BackendChange {
        let key = self.to_bytes();
        data.extend(checksum(&key, &data));
        BackendChange::Put { key, value: data.into() }
    }
}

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

/// Snapshots are stored in pages of this size, so that a read can compute their keys. With its key and checksum, a page stays
/// below a power of two, to which databases round their allocations.
pub(super) const PAGE_BYTES: u64 = 63 << 10;

/// Sorts after all entries.
const FIRST_PAGE: Key = Key::Page(LogIndex(0), 0);

const LAST_PAGE: Key = Key::Page(LogIndex(u64::MAX), u64::MAX);

const FORMAT: u32 = 6;
