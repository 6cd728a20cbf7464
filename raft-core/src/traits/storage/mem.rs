//! A storage in memory, for tests and examples.
//!
//! It checks the order of the writes as the contract of [`Storage`] demands, so it also shows what each write means.
//!
//! The log is a queue of the slices in which the entries were appended. These are shared with the node, so an append
//! copies no entries. Log compaction drops only whole slices, so the first one may still contain compacted entries.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Snapshot, Storage};
use crate::types::action::{HardState, Write, WriteOp};
use crate::types::error::StorageError;
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::quorum::Configuration;
use crate::types::{Digest, Entries, Entry, EntryMeta, Incarnation, LineageId, LogIndex, Term, WriteId};

/// A storage in memory. Writes are durable immediately: [`reopen`](Self::reopen) keeps them.
#[derive(Clone, Debug)]
pub struct MemStorage {
    hard_state: HardState,
    /// The installed snapshot.
    snapshot: Snapshot,
    /// The entry before the first one: the last compacted entry, or index 0.
    before: EntryMeta,
    /// The log, in order and without gaps.
    slices: VecDeque<SharedEntries>,
    receiving: Option<UnfinishedSnapshot>,
    persisted: WriteId,
    incarnation: Incarnation,
    address_book: Bytes,
    /// Computes the digest of an entry. `None` without a hash chain.
    link: Option<fn(&Digest, &Entry) -> Digest>,
}

/// A snapshot whose chunks are being written, and that is not installed yet.
#[derive(Clone, Debug)]
struct UnfinishedSnapshot {
    meta: SnapshotMeta,
    /// The chunks so far.
    state: Vec<u8>,
    has_last_chunk: bool,
}

/// Entries that were written together, shared with the node. Never empty.
#[derive(Clone, Debug)]
struct SharedEntries {
    first: LogIndex,
    entries: Entries,
    digests: Option<Arc<[Digest]>>,
}

impl UnfinishedSnapshot {
    /// Whether the next chunk is the one at `offset` of the snapshot `meta`.
    fn expects(&self, meta: &SnapshotMeta, offset: u64) -> bool {
        !self.has_last_chunk && self.meta == *meta && u64::try_from(self.state.len()) == Ok(offset)
    }
}

impl SharedEntries {
    /// Returns the index after the last entry.
    fn end(&self) -> LogIndex {
        LogIndex(self.first.0.saturating_add(u64::try_from(self.entries.len()).unwrap_or(u64::MAX)))
    }
}

impl MemStorage {
    /// Creates an empty storage with these initial members. `incarnation` must be a new random number each time: by it,
    /// the other servers [notice](Storage::incarnation) that a restart has erased this storage.
    #[must_use]
    pub const fn new(configuration: Configuration, incarnation: Incarnation) -> Self {
        let snapshot = Snapshot { meta: SnapshotMeta::genesis(configuration), state: Bytes::new() };
        Self {
            hard_state: HardState {
                current_term: Term(0),
                voted_for: None,
                lineage: LineageId::UNKNOWN,
                has_joined: false,
            },
            snapshot,
            before: EntryMeta { index: LogIndex(0), term: Term(0), digest: None },
            slices: VecDeque::new(),
            receiving: None,
            persisted: WriteId(0),
            incarnation,
            address_book: Bytes::new(),
            link: None,
        }
    }

    /// Chains the entries of a new, empty storage by digests: see [`Storage::link`].
    #[must_use]
    pub fn with_hash_chain(mut self, link: fn(&Digest, &Entry) -> Digest) -> Self {
        let start = Digest([0; 32]);
        self.before.digest.get_or_insert(start);
        self.snapshot.meta.digest.get_or_insert(start);
        self.link = Some(link);
        self
    }

    /// Gives a new storage a log, as after a restart.
    ///
    /// # Errors
    /// The indexes are not 1, 2, 3, …, or a term decreases, or a term is above that of the hard state.
    pub fn with_log(self, hard_state: HardState, entries: Vec<Entry>) -> Result<Self, StorageError> {
        let mut storage = Self { hard_state, ..self };
        if let Some(last) = entries.last() {
            check_term(last.term, hard_state)?;
        }
        storage.append(entries.into(), None)?;
        Ok(storage)
    }

    /// Gives a new storage a snapshot and no later entries.
    ///
    /// # Errors
    /// The term of the snapshot is above that of the hard state.
    pub fn with_snapshot(self, hard_state: HardState, snapshot: Snapshot) -> Result<Self, StorageError> {
        check_term(snapshot.meta.last_included_term, hard_state)?;
        let before = snapshot.meta.last_entry();
        Ok(Self { hard_state, snapshot, before, ..self })
    }

    /// Returns the storage as after a restart: write ids begin again, and an unfinished snapshot is lost.
    #[must_use]
    pub fn reopen(self) -> Self {
        Self { persisted: WriteId(0), receiving: None, ..self }
    }

    /// Appends the entries if they continue the log. Otherwise it changes nothing.
    fn append(&mut self, entries: Entries, digests: Option<Arc<[Digest]>>) -> Result<(), StorageError> {
        let first = self.last_index().next();
        let mut last_index = self.last_index();
        let last = self.slices.back().and_then(|slice| slice.entries.last());
        let mut last_term = last.map_or(self.before.term, |entry| entry.term);
        for entry in entries.iter() {
            if entry.index != last_index.next() || entry.term < last_term {
                return out_of_order(format!(
                    "expected entry {} with a term of at least {last_term}, got entry {} with term {}",
                    last_index.next(),
                    entry.index,
                    entry.term
                ));
            }
            last_index = entry.index;
            last_term = entry.term;
        }
        if !entries.is_empty() {
            self.slices.push_back(SharedEntries { first, entries, digests });
        }
        Ok(())
    }

    /// Adds a chunk to the unfinished snapshot. A chunk at offset 0 begins a new one.
    fn receive(&mut self, chunk: SnapshotChunk) -> Result<(), StorageError> {
        let SnapshotChunk { meta, offset, data, done } = chunk;
        let new = meta.last_included_index;
        let installed = self.snapshot.meta.last_included_index;
        if new <= installed {
            return out_of_order(format!("the snapshot ends at entry {new}, but one up to {installed} is installed"));
        }
        if offset == 0 {
            self.receiving = Some(UnfinishedSnapshot { meta, state: data.to_vec(), has_last_chunk: done });
            return Ok(());
        }
        match &mut self.receiving {
            Some(unfinished) if unfinished.expects(&meta, offset) => {
                unfinished.state.extend_from_slice(&data);
                unfinished.has_last_chunk = done;
                Ok(())
            }
            _ => out_of_order(format!("the snapshot chunk at offset {offset} does not continue the previous one")),
        }
    }

    /// Installs the snapshot that ends at `index`, and removes the entries before `keep_from`, or all entries.
    fn install(&mut self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<(), StorageError> {
        let last_included = match &self.receiving {
            Some(UnfinishedSnapshot { meta, has_last_chunk: true, .. }) if meta.last_included_index == index => {
                meta.last_entry()
            }
            _ => return out_of_order(format!("there is no complete snapshot up to entry {index} to install")),
        };

        if let Some(first) = keep_from {
            // The log continues the snapshot only if it has the snapshot's last entry (§7).
            if self.meta(index) != Ok(last_included) {
                return out_of_order(format!("cannot keep entries: the log does not contain entry {index}"));
            }
            // Compacted entries cannot return, and no gap may remain between the snapshot and the log.
            if first < self.first_index() || first > index.next() {
                let least = self.first_index();
                let most = index.next();
                return out_of_order(format!("cannot keep entries from {first} on: expected {least} to {most}"));
            }
            self.before = self.meta(first.prev())?;
            while self.slices.front().is_some_and(|slice| slice.end() <= first) {
                self.slices.pop_front();
            }
        } else {
            self.before = last_included;
            self.slices.clear();
        }

        if let Some(UnfinishedSnapshot { meta, state, .. }) = self.receiving.take() {
            self.snapshot = Snapshot { meta, state: state.into() };
        }
        Ok(())
    }

    fn meta(&self, index: LogIndex) -> Result<EntryMeta, StorageError> {
        Ok(EntryMeta { index, term: self.term(index)?, digest: self.digest(index)? })
    }

    /// Returns the position of the slice that contains this entry, and the position of the entry in that slice.
    fn find(&self, index: LogIndex) -> Result<(usize, usize), StorageError> {
        let first = self.first_index();
        let last = self.last_index();
        if index < first {
            return Err(StorageError::Compacted { index, first });
        }
        let at = self.slices.partition_point(|slice| slice.end() <= index);
        let Some(slice) = self.slices.get(at) else { return Err(StorageError::OutOfRange { index, last }) };
        let distance = index.0.saturating_sub(slice.first.0);
        let position = usize::try_from(distance).map_err(|_| StorageError::OutOfRange { index, last })?;
        Ok((at, position))
    }

    /// Removes the entry `from` and all later ones.
    fn truncate(&mut self, from: LogIndex) -> Result<(), StorageError> {
        let (at, position) = self.find(from)?;
        self.slices.truncate(at.saturating_add(1));
        let Some(slice) = self.slices.pop_back() else { return Ok(()) };
        // The slice that contains `from` is shared and cannot shrink, so a copy of its earlier entries replaces it.
        if position > 0 {
            let kept = |digests: Arc<[Digest]>| digests.get(..position).unwrap_or_default().into();
            let entries = slice.entries.get(..position).unwrap_or_default().into();
            self.slices.push_back(SharedEntries { entries, digests: slice.digests.map(kept), ..slice });
        }
        Ok(())
    }
}

impl Storage for MemStorage {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(self.hard_state)
    }

    fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(self.snapshot.meta.clone())
    }

    fn first_index(&self) -> LogIndex {
        self.before.index.next()
    }

    fn last_index(&self) -> LogIndex {
        self.slices.back().map_or(self.before.index, |slice| slice.end().prev())
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        let read = |state: &[u8]| {
            let rest = state.get(usize::try_from(offset).ok()?..)?;
            Some(Bytes::copy_from_slice(rest.get(..max_bytes).unwrap_or(rest)))
        };
        let chunk = match &self.receiving {
            Some(unfinished) if unfinished.meta.last_included_index == index => read(&unfinished.state),
            // Index 0 is the initial state of the cluster, which has no snapshot to read.
            _ if self.snapshot.meta.last_included_index == index && index.0 > 0 => read(&self.snapshot.state),
            _ => None,
        };
        chunk.ok_or(StorageError::NoSnapshot { index, offset })
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        if index == self.before.index {
            return Ok(self.before.term);
        }
        let (at, position) = self.find(index)?;
        let entry = self.slices.get(at).and_then(|slice| slice.entries.get(position));
        entry.map(|entry| entry.term).ok_or(StorageError::OutOfRange { index, last: self.last_index() })
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        if index == self.before.index {
            return Ok(self.before.digest);
        }
        let (at, position) = self.find(index)?;
        Ok(self.slices.get(at).and_then(|slice| slice.digests.as_ref()?.get(position).copied()))
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        if first > last {
            return Ok(Vec::new());
        }
        let (at, position) = self.find(first)?;
        // A range beyond the log is an error, even if `max_bytes` would end the result before that.
        let _ = self.find(last)?;
        let found = self.slices.iter().skip(at).flat_map(|slice| slice.entries.iter()).skip(position);
        let mut bytes = 0_usize;
        let mut entries = Vec::new();
        for entry in found.take_while(|entry| entry.index <= last) {
            entries.push(entry.clone());
            bytes = bytes.saturating_add(entry.counted_bytes());
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        self.link.map(|link| link(prev, entry))
    }

    fn address_book(&self) -> Bytes {
        self.address_book.clone()
    }

    fn store_address_book(&mut self, bytes: Bytes) {
        self.address_book = bytes;
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        if write.id != self.persisted.next() {
            return out_of_order(format!("expected write {}, got write {}", self.persisted.next().0, write.id.0));
        }
        match write.op {
            WriteOp::HardState(hard_state) => self.hard_state = hard_state,
            WriteOp::Truncate(from) => {
                let snapshot = self.snapshot.meta.last_included_index;
                if from <= snapshot {
                    return out_of_order(format!("cannot truncate entry {from}: the snapshot covers it"));
                }
                // The contract has only one error for a write that does not fit the state.
                self.truncate(from).or_else(|error| out_of_order(error.to_string()))?;
            }
            WriteOp::Append { entries, digests } => self.append(entries, digests)?,
            WriteOp::SnapshotChunk(chunk) => self.receive(*chunk)?,
            WriteOp::InstallSnapshot { index, keep_from } => self.install(index, keep_from)?,
            WriteOp::DiscardSnapshot => self.receiving = None,
        }
        self.persisted = write.id;
        Ok(())
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        Ok(self.persisted)
    }
}

/// Checks that the log has no term above the current one. A server stores a term before any entry of that term.
fn check_term(term: Term, HardState { current_term, .. }: HardState) -> Result<(), StorageError> {
    if term > current_term {
        return out_of_order(format!("the log has term {term}, but the hard state has only term {current_term}"));
    }
    Ok(())
}

fn out_of_order<T>(what: String) -> Result<T, StorageError> {
    Err(StorageError::OutOfOrder { what })
}
