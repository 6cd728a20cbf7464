//! The reference for storages: the expected content after each write.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::storage::{HardState, LineageId, Snapshot, SnapshotChunk, SnapshotMeta, WriteOp};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage, Term};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{Clause, Violation, ensure};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ExpectedState {
    pub(super) hard_state: HardState,
    /// The installed snapshot, or the genesis.
    pub(super) snapshot: Snapshot,
    /// The entry before the first.
    pub(super) before: CompactedEntry,
    pub(super) entries: Vec<(Entry, Option<Digest>)>,
    /// A snapshot that is being received, and whether it is complete.
    pub(super) receiving: Option<(Snapshot, bool)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedRead<T> {
    Compacted,
    Value(T),
    OutOfRange,
}

impl<T> ExpectedRead<T> {
    pub(super) fn map<U>(self, f: impl FnOnce(T) -> U) -> ExpectedRead<U> {
        match self {
            Self::Compacted => ExpectedRead::Compacted,
            Self::Value(value) => ExpectedRead::Value(f(value)),
            Self::OutOfRange => ExpectedRead::OutOfRange,
        }
    }
}

/// A storage keeps these fields of the last entry that it has compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CompactedEntry {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) digest: Option<Digest>,
}

impl CompactedEntry {
    const fn last_of(snapshot: &SnapshotMeta) -> Self {
        Self { index: snapshot.last_included_index, term: snapshot.last_included_term, digest: snapshot.digest }
    }
}

impl ExpectedState {
    pub(super) fn new(genesis: SnapshotMeta) -> Self {
        let hard_state = HardState::default();
        let before = CompactedEntry::last_of(&genesis);
        let snapshot = Snapshot { meta: genesis, state: Bytes::new() };
        Self { hard_state, snapshot, before, entries: Vec::new(), receiving: None }
    }

    /// Failed reads violate `clause`.
    pub(super) fn read(storage: &impl Storage, clause: Clause) -> Result<Self, Violation> {
        let failed = |error| Violation::new(clause, "reading everything", "no error", error);
        let hard_state = storage.hard_state().map_err(failed)?;
        let meta = storage.snapshot_meta().map_err(failed)?;
        let first = storage.first_index();
        let index = first.prev();
        let term = storage.term(index).map_err(failed)?;
        let digest = storage.digest(index).map_err(failed)?;
        let state = match meta.last_included_index {
            LogIndex(0) => Bytes::new(),
            index => storage.snapshot_chunk(index, 0, usize::MAX).map_err(failed)?,
        };
        let read = storage.entries(first, storage.last_index(), usize::MAX).map_err(failed)?;
        let mut entries = Vec::new();
        for entry in read {
            let digest = storage.digest(entry.index).map_err(failed)?;
            entries.push((entry, digest));
        }
        let snapshot = Snapshot { meta, state };
        let before = CompactedEntry { index, term, digest };
        Ok(Self { hard_state, snapshot, before, entries, receiving: None })
    }

    /// A crash must preserve everything except an unfinished snapshot.
    pub(super) fn after_crash(&self) -> Self {
        Self { receiving: None, ..self.clone() }
    }

    pub(super) const fn first_index(&self) -> LogIndex {
        self.before.index.next()
    }

    pub(super) const fn snapshot_index(&self) -> LogIndex {
        self.snapshot.meta.last_included_index
    }

    pub(super) fn last_index(&self) -> LogIndex {
        self.entries.last().map_or(self.before.index, |(entry, _)| entry.index)
    }

    pub(super) fn last_term(&self) -> Term {
        self.entries.last().map_or(self.before.term, |(entry, _)| entry.term)
    }

    fn last_digest(&self) -> Option<Digest> {
        self.entries.last().map_or(self.before.digest, |(_, digest)| *digest)
    }

    pub(super) fn entry(&self, index: LogIndex) -> Option<&(Entry, Option<Digest>)> {
        let position = index.0.checked_sub(self.first_index().0)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    pub(super) fn entry_read(&self, index: LogIndex) -> ExpectedRead<&(Entry, Option<Digest>)> {
        match self.entry(index) {
            Some(entry) => ExpectedRead::Value(entry),
            None if index < self.first_index() => ExpectedRead::Compacted,
            None => ExpectedRead::OutOfRange,
        }
    }

    /// `term` and `digest` also exist for the entry before the first.
    pub(super) fn meta_read(&self, index: LogIndex) -> ExpectedRead<(Term, Option<Digest>)> {
        if index == self.before.index {
            return ExpectedRead::Value((self.before.term, self.before.digest));
        }
        self.entry_read(index).map(|(entry, digest)| (entry.term, *digest))
    }

    pub(super) fn contains(&self, meta: &SnapshotMeta) -> bool {
        let last_included = (meta.last_included_term, meta.digest);
        self.entry(meta.last_included_index).is_some_and(|(entry, digest)| (entry.term, *digest) == last_included)
    }

    pub(super) fn snapshot_bytes(&self, index: LogIndex) -> Option<&Bytes> {
        let received = self.receiving.as_ref().map(|(snapshot, _)| snapshot);
        let mut snapshots = [received, Some(&self.snapshot)].into_iter().flatten();
        let found = snapshots.find(|snapshot| snapshot.meta.last_included_index == index && index.0 > 0);
        found.map(|snapshot| &snapshot.state)
    }

    pub(super) fn configurations(&self) -> Vec<(LogIndex, Configuration)> {
        let after = self.entries.iter().map(|(entry, _)| entry).filter(|entry| entry.index > self.snapshot_index());
        let configuration = |entry: &Entry| match &entry.payload {
            Payload::Configuration(bytes) => Some((entry.index, Configuration::from_bytes(bytes)?)),
            Payload::Noop | Payload::Command(_) | Payload::StateDigest(_) => None,
        };
        after.filter_map(configuration).collect()
    }

    /// Returns the write with the digests of its entries, and the state after it.
    pub(super) fn prepare(&self, storage: &impl Storage, write: &WriteOp) -> Result<(WriteOp, Self), Violation> {
        let mut op = write.clone();
        let mut next = self.clone();
        match &mut op {
            WriteOp::HardState(hard_state) => next.hard_state = *hard_state,
            WriteOp::Truncate(from) => next.entries.retain(|(entry, _)| entry.index < *from),
            WriteOp::Append { entries, digests } => *digests = next.append(storage, entries)?,
            WriteOp::SnapshotChunk(chunk) => next.receive(chunk),
            WriteOp::InstallSnapshot { keep_from, .. } => next.install(*keep_from),
            WriteOp::DiscardSnapshot => next.receiving = None,
        }
        Ok((op, next))
    }

    fn append(&mut self, storage: &impl Storage, entries: &[Entry]) -> Result<Option<Arc<[Digest]>>, Violation> {
        let mut digests = Vec::new();
        for entry in entries {
            let prev = self.last_digest();
            let digest = prev.and_then(|prev| storage.link(&prev, entry));
            ensure(digest.is_some() == prev.is_some(), || {
                let check = format!("link() of entry {}", summary(entry));
                Violation::new(Clause::Digests, check, "a digest, because the previous entry has one", "None")
            })?;
            digests.extend(digest);
            self.entries.push((entry.clone(), digest));
        }
        Ok((!digests.is_empty()).then(|| digests.into()))
    }

    fn receive(&mut self, chunk: &SnapshotChunk) {
        let mut state = match &self.receiving {
            Some((snapshot, _)) if chunk.offset > 0 => snapshot.state.to_vec(),
            _ => Vec::new(),
        };
        state.extend_from_slice(&chunk.data);
        self.receiving = Some((Snapshot { meta: chunk.meta.clone(), state: state.into() }, chunk.done));
    }

    fn install(&mut self, keep_from: Option<LogIndex>) {
        let Some((snapshot, _)) = self.receiving.take() else { return };
        let kept = keep_from.and_then(|first| match self.meta_read(first.prev()) {
            ExpectedRead::Value((term, digest)) => Some(CompactedEntry { index: first.prev(), term, digest }),
            ExpectedRead::Compacted | ExpectedRead::OutOfRange => None,
        });
        if kept.is_none() {
            self.entries.clear();
        }
        self.before = kept.unwrap_or(CompactedEntry::last_of(&snapshot.meta));
        self.entries.retain(|(entry, _)| entry.index > self.before.index);
        self.snapshot = snapshot;
    }

    pub(super) fn entries_within(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Vec<Entry> {
        let mut bytes = 0_usize;
        let mut entries = Vec::new();
        for (entry, _) in self.entries.iter().filter(|(entry, _)| (first..=last).contains(&entry.index)) {
            if bytes >= max_bytes && !entries.is_empty() {
                break;
            }
            bytes = bytes.saturating_add(entry.counted_bytes());
            entries.push(entry.clone());
        }
        entries
    }

    pub(super) fn summary(&self) -> String {
        let entries: Vec<String> = self.entries.iter().map(|(entry, _)| summary(entry)).collect();
        let hard_state = hard_state_summary(self.hard_state);
        let snapshot = self.snapshot_index();
        let bytes = self.snapshot.state.len();
        let first = self.first_index();
        let snapshot = format!("snapshot up to {snapshot} with {bytes} bytes");
        format!("{hard_state}, {snapshot}, entries from {first} on: [{}]", entries.join(" "))
    }
}

/// `7@2:20B:1a2b3c` is entry 7 of term 2, with 20 bytes that begin with `1a2b3c`.
pub(super) fn summary(entry: &Entry) -> String {
    let bytes = entry.payload.bytes();
    let head: Vec<String> = bytes.iter().take(3).map(|byte| format!("{byte:02x}")).collect();
    format!("{}@{}:{}B:{}", entry.index, entry.term, bytes.len(), head.concat())
}

fn hard_state_summary(HardState { current_term, voted_for, lineage, has_joined }: HardState) -> String {
    let vote = voted_for.map_or_else(|| String::from("no vote"), |id| format!("vote for {id}"));
    format!("term {current_term}, {vote}, lineage {lineage}{}", if has_joined { ", has joined" } else { "" })
}

pub(super) fn write_summary(write: &WriteOp) -> String {
    match write {
        WriteOp::HardState(hard_state) => hard_state_summary(*hard_state),
        WriteOp::Truncate(from) => format!("truncate from {from} on"),
        WriteOp::Append { entries, .. } => {
            format!("append {}", entries.iter().map(summary).collect::<Vec<_>>().join(" "))
        }
        WriteOp::SnapshotChunk(chunk) => {
            let SnapshotChunk { meta, offset, data, done } = &**chunk;
            let index = meta.last_included_index;
            let term = meta.last_included_term;
            let kind = if *done { "last chunk" } else { "chunk" };
            format!("{kind} of snapshot {index}@{term}: {} bytes at offset {offset}", data.len())
        }
        WriteOp::InstallSnapshot { index, keep_from: Some(first) } => {
            format!("install snapshot {index}, keep entries from {first} on")
        }
        WriteOp::InstallSnapshot { index, keep_from: None } => format!("install snapshot {index}, remove all entries"),
        WriteOp::DiscardSnapshot => String::from("discard the received chunks"),
    }
}

/// Generates random writes that are valid in a given state.
#[derive(Debug)]
pub(super) struct WriteGenerator {
    pub(super) rng: ChaCha8Rng,
    /// The snapshot whose chunks are being written.
    pub(super) sending: Option<Snapshot>,
}

impl WriteGenerator {
    pub(super) fn hard_state(&mut self, state: &ExpectedState, terms: u64) -> WriteOp {
        let current_term = Term(state.hard_state.current_term.0.saturating_add(terms));
        let voted_for = self.rng.random_bool(0.7).then(|| server_id(self.rng.random_range(1..4)));
        WriteOp::HardState(HardState {
            current_term,
            voted_for,
            lineage: LineageId(!current_term.0),
            has_joined: current_term.0 % 2 == 1,
        })
    }

    /// In term 0, which has no entries, begins term 1 instead.
    pub(super) fn append(&mut self, state: &ExpectedState, count: usize) -> WriteOp {
        if state.hard_state.current_term == Term(0) {
            return self.hard_state(state, 1);
        }
        let (mut index, mut term) = (state.last_index(), state.last_term());
        let mut entries = Vec::new();
        for _ in 0..count {
            index = index.next();
            term = Term(self.rng.random_range(term.0.max(1)..=state.hard_state.current_term.0.max(term.0)));
            entries.push(self.entry(index, term));
        }
        WriteOp::Append { entries: entries.into(), digests: None }
    }

    pub(super) fn truncate(&mut self, state: &ExpectedState) -> Option<WriteOp> {
        let first = state.snapshot_index().next();
        let last = state.last_index();
        (first <= last).then(|| WriteOp::Truncate(LogIndex(self.rng.random_range(first.0..=last.0))))
    }

    pub(super) fn entry(&mut self, index: LogIndex, term: Term) -> Entry {
        let payload = match self.rng.random_range(0..12) {
            0 => Payload::Noop,
            1 => Payload::Configuration(self.configuration().to_bytes().into()),
            2 => Payload::Command(Bytes::new()),
            3 => Payload::Command(self.bytes(500, 1500)),
            _ => Payload::Command(self.bytes(1, 60)),
        };
        Entry { index, term, payload }
    }

    pub(super) fn configuration(&mut self) -> Configuration {
        Configuration::new((1..=self.rng.random_range(1..9)).map(server_id))
    }

    pub(super) fn bytes(&mut self, min: usize, end: usize) -> Bytes {
        let len = self.rng.random_range(min..end);
        (0..len).map(|_| self.rng.random_range(0..=u8::MAX)).collect()
    }
}

/// Gives every third server an id that needs all 64 bits.
fn server_id(number: u32) -> NodeId {
    if number.is_multiple_of(3) { NodeId(!u64::from(number)) } else { number.into() }
}
