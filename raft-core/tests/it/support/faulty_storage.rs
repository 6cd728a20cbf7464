//! A complete storage with one selected fault, to test the conformance suite. It keeps its content after each write, so
//! that it can simulate every crash.

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, Snapshot, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Bytes, Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage, Term};
use raft_suite::internals::short_hash;
use raft_suite::{Clause, StorageHarness};

use StorageFault::*;

/// The fault of a storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageFault {
    NoFault,
    NewWithVote,
    HasNoIncarnation,
    ConstantIncarnation,
    ForgetsItsIncarnation,
    AcceptsGaps,
    AcceptsDecreasingTerms,
    AcceptsAnyId,
    AcceptsAnyTruncation,
    KeepsHalfOfARefusedAppend,
    ReportsEarly,
    ReportsFutureWrites,
    ReportsDecrease,
    NeverReports,
    ForgetsTruncations,
    TearsAppends,
    WritesHardStateFirst,
    ForgetsVotes,
    DoesNotOpen,
    ContinuesIds,
    OpensWithoutSync,
    ZeroTermForCompacted,
    ZeroTermBeyondTheEnd,
    EmptyBeyondTheEnd,
    EmptyCommandsBecomeNoops,
    OldTermAfterTruncation,
    StopsBeforeTheLimit,
    StopsAnEntryLate,
    LinksSometimes,
    LinksWithoutTerm,
    KeepsOldDigests,
    KeepsWritingAfterAFailure,
    RetriesAFailedSync,
    AcceptsChunksInAnyOrder,
    MixesSnapshots,
    KeepsDiscardedSnapshots,
    AcceptsOldSnapshots,
    InstallsUnfinishedSnapshots,
    KeepsConflictingEntries,
    TruncatesCoveredEntries,
    ReturnsTheOldState,
    TruncatesTheState,
    ReadsBeyondTheEnd,
    InstallsHalf,
    InstallsTooEarly,
    LosesTheConfiguration,
    LosesTrailingEntries,
    KeepsReplacedEntries,
    ForgetsThePreviousDigest,
}

/// Every fault, grouped by the clause that it violates.
pub const FAULTS: &[(Clause, &[StorageFault])] = &[
    (Clause::New, &[NewWithVote]),
    (Clause::Incarnation, &[HasNoIncarnation, ConstantIncarnation, ForgetsItsIncarnation]),
    (Clause::Order, &[AcceptsAnyId, AcceptsGaps, AcceptsDecreasingTerms, KeepsHalfOfARefusedAppend]),
    (Clause::Order, &[AcceptsAnyTruncation, TruncatesCoveredEntries]),
    (Clause::Order, &[AcceptsChunksInAnyOrder, MixesSnapshots, AcceptsOldSnapshots]),
    (Clause::Order, &[InstallsUnfinishedSnapshots, KeepsConflictingEntries]),
    (Clause::Reports, &[ReportsEarly, ReportsFutureWrites, ReportsDecrease, NeverReports, ForgetsTruncations]),
    (Clause::Crash, &[TearsAppends, WritesHardStateFirst, ForgetsVotes, DoesNotOpen]),
    (Clause::Reopen, &[ContinuesIds, OpensWithoutSync]),
    (Clause::Reads, &[ZeroTermForCompacted, ZeroTermBeyondTheEnd, OldTermAfterTruncation]),
    (Clause::Reads, &[EmptyBeyondTheEnd, EmptyCommandsBecomeNoops, KeepsReplacedEntries]),
    (Clause::Limits, &[StopsBeforeTheLimit, StopsAnEntryLate]),
    (Clause::Digests, &[LinksSometimes, LinksWithoutTerm, KeepsOldDigests, ForgetsThePreviousDigest]),
    (Clause::Failure, &[KeepsWritingAfterAFailure, RetriesAFailedSync]),
    (Clause::Snapshots, &[KeepsDiscardedSnapshots, ReturnsTheOldState, TruncatesTheState, ReadsBeyondTheEnd]),
    (Clause::Install, &[InstallsHalf, InstallsTooEarly, LosesTheConfiguration, LosesTrailingEntries]),
];

/// The content of a storage.
#[derive(Clone, Debug)]
struct StorageState {
    hard_state: HardState,
    snapshot: Snapshot,
    /// The entry before the first.
    before: (LogIndex, Term, Option<Digest>),
    entries: Vec<(Entry, Option<Digest>)>,
    receiving: Option<(Snapshot, bool)>,
}

#[derive(Clone, Debug)]
pub struct FaultyStorage {
    fault: StorageFault,
    incarnation: Incarnation,
    /// The content when the storage was opened, and then after each write.
    states: Vec<StorageState>,
    /// The last durable write since the storage was opened.
    durable: usize,
    /// The durable content before the last crash.
    before_crash: Option<StorageState>,
    first_id: u64,
    fails: bool,
    failure_reported: bool,
    /// The first entry that was ever written at each index.
    first_ever: Vec<(LogIndex, Term, Option<Digest>)>,
}

pub struct FaultyHarness {
    pub fault: StorageFault,
    pub links: bool,
}

impl FaultyStorage {
    fn open(fault: StorageFault, incarnation: Incarnation, entry: StorageState) -> Self {
        let states = vec![entry];
        let before_crash = None;
        let first_ever = Vec::new();
        Self {
            fault,
            incarnation,
            states,
            durable: 0,
            before_crash,
            first_id: 0,
            fails: false,
            failure_reported: false,
            first_ever,
        }
    }

    fn current(&self) -> &StorageState {
        &self.states[self.states.len() - 1]
    }

    fn snapshot_index(&self) -> LogIndex {
        self.current().snapshot.meta.last_included_index
    }

    fn is(&self, fault: StorageFault) -> bool {
        self.fault == fault
    }

    fn entry(&self, index: LogIndex) -> Result<&(Entry, Option<Digest>), StorageError> {
        let first = self.first_index();
        if index < first {
            return Err(StorageError::Compacted { index, first });
        }
        let out = StorageError::OutOfRange { index, last: self.last_index() };
        self.current().entries.get((index.0 - first.0) as usize).ok_or(out)
    }

    fn first_ever(&self, index: LogIndex) -> Option<&(LogIndex, Term, Option<Digest>)> {
        self.first_ever.iter().find(|(at, ..)| *at == index)
    }

    fn check(&mut self, write: &Write) -> Result<(), &'static str> {
        let last = self.last_index();
        let last_term = self.term(self.last_index()).unwrap();
        if write.id.0 != self.states.len() as u64 && !self.is(AcceptsAnyId) {
            return Err("unexpected write id");
        }
        match &write.op {
            WriteOp::Truncate(from) if *from > last && self.is(AcceptsAnyTruncation) => Ok(()),
            WriteOp::Truncate(from) if *from <= self.snapshot_index() && !self.is(TruncatesCoveredEntries) => {
                Err("cannot truncate: the snapshot covers the entry")
            }
            WriteOp::Truncate(from) => {
                self.entry(*from).map(drop).map_err(|_| "cannot truncate: there is no such entry")
            }
            WriteOp::Append { entries, .. } => {
                let (mut index, mut term) = (last, last_term);
                for (at, entry) in entries.iter().enumerate() {
                    let gap = entry.index != index.next() && !self.is(AcceptsGaps);
                    let falls = entry.term < term && !self.is(AcceptsDecreasingTerms);
                    if gap || falls {
                        if self.is(KeepsHalfOfARefusedAppend) {
                            let end = self.states.len() - 1;
                            let half = entries[..at].iter().map(|entry| (entry.clone(), None));
                            self.states[end].entries.extend(half);
                        }
                        return Err("expected the next entry");
                    }
                    (index, term) = (entry.index, entry.term);
                }
                Ok(())
            }
            WriteOp::HardState(_) | WriteOp::DiscardSnapshot => Ok(()),
            WriteOp::SnapshotChunk(chunk) => self.check_chunk(chunk),
            WriteOp::InstallSnapshot { index, keep_from } => self.check_install(*index, *keep_from),
        }
    }

    fn check_chunk(&self, chunk: &SnapshotChunk) -> Result<(), &'static str> {
        if chunk.meta.last_included_index <= self.snapshot_index() && !self.is(AcceptsOldSnapshots) {
            return Err("expected a newer snapshot");
        }
        match &self.current().receiving {
            _ if chunk.offset == 0 => Ok(()),
            Some((snapshot, false)) => {
                let other = snapshot.meta != chunk.meta && !self.is(MixesSnapshots);
                let gap = snapshot.state.len() as u64 != chunk.offset && !self.is(AcceptsChunksInAnyOrder);
                if other || gap { Err("expected the next chunk") } else { Ok(()) }
            }
            _ => Err("expected the first chunk"),
        }
    }

    fn check_install(&self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<(), &'static str> {
        let received =
            self.current().receiving.as_ref().filter(|(snapshot, _)| snapshot.meta.last_included_index == index);
        let Some((Snapshot { meta, .. }, done)) = received else { return Err("there is no such snapshot") };
        if !done && !self.is(InstallsUnfinishedSnapshots) {
            return Err("the snapshot is incomplete");
        }
        let Some(first) = keep_from.filter(|_| !self.is(KeepsConflictingEntries)) else { return Ok(()) };
        let has_entry =
            self.entry(index).is_ok_and(|(e, digest)| (e.term, *digest) == (meta.last_included_term, meta.digest));
        let follows = (self.first_index()..=index.next()).contains(&first);
        if has_entry && follows { Ok(()) } else { Err("cannot keep these entries") }
    }

    fn receive(next: &mut StorageState, SnapshotChunk { meta, offset, data, done }: SnapshotChunk) {
        let mut state = match &next.receiving {
            Some((snapshot, _)) if offset > 0 => snapshot.state.to_vec(),
            _ => Vec::new(),
        };
        state.extend_from_slice(&data);
        next.receiving = Some((Snapshot { meta, state: state.into() }, done));
    }

    fn install(&self, next: &mut StorageState, keep_from: Option<LogIndex>) {
        let (mut snapshot, _) = next.receiving.take().unwrap();
        let last = snapshot.meta.last_included_index;
        let keep_from = keep_from.filter(|first| self.entry(*first).is_ok() || self.entry(first.prev()).is_ok());
        let keep_from = keep_from.map(|first| if self.is(LosesTrailingEntries) { last.next() } else { first });
        next.before = match keep_from {
            Some(first) => (first.prev(), self.term(first.prev()).unwrap(), self.digest(first.prev()).unwrap()),
            None => (last, snapshot.meta.last_included_term, snapshot.meta.digest),
        };
        if self.is(ForgetsThePreviousDigest) {
            next.before.2 = None;
        }
        let kept = keep_from.or(self.is(KeepsReplacedEntries).then_some(last.next()));
        next.entries.retain(|(entry, _)| kept.is_some_and(|first| entry.index >= first));
        match self.fault {
            ReturnsTheOldState => snapshot.state = next.snapshot.state.clone(),
            TruncatesTheState => snapshot.state.truncate(snapshot.state.len().saturating_sub(1)),
            _ => {}
        }
        next.snapshot = snapshot;
    }

    /// The content after a crash when `point` unreported writes were durable.
    fn after_crash(&self, point: usize) -> StorageState {
        let at = self.durable + point;
        let mut state = self.states[at].clone();
        match self.fault {
            ForgetsVotes => state.hard_state.voted_for = None,
            WritesHardStateFirst => state.hard_state = self.current().hard_state,
            ForgetsTruncations if at > 0 && state.entries.len() < self.states[at - 1].entries.len() => {
                state.entries = self.states[at - 1].entries.clone();
            }
            TearsAppends if point > 0 && state.entries.len() > self.states[at - 1].entries.len() + 1 => {
                state.entries.pop();
            }
            InstallsHalf if at > 0 && state.snapshot != self.states[at - 1].snapshot => {
                state.entries = self.states[at - 1].entries.clone();
                state.before = self.states[at - 1].before;
            }
            InstallsTooEarly => {
                if let Some((snapshot, true)) = state.receiving.take() {
                    state.snapshot = snapshot;
                }
            }
            LosesTheConfiguration if state.snapshot.meta.last_included_index.0 > 0 => {
                state.snapshot.meta.configuration = Configuration::new([NodeId(1)]);
            }
            OpensWithoutSync if point == 0 && self.states.len() == 1 => {
                state = self.before_crash.clone().unwrap_or(state);
            }
            _ => {}
        }
        state.receiving = None;
        state
    }
}

impl Storage for FaultyStorage {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(self.current().hard_state)
    }

    fn incarnation(&self) -> Incarnation {
        match self.fault {
            HasNoIncarnation => Incarnation::UNKNOWN,
            ConstantIncarnation => Incarnation(7),
            ForgetsItsIncarnation if self.before_crash.is_some() => Incarnation(7),
            _ => self.incarnation,
        }
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(self.current().snapshot.meta.clone())
    }

    fn first_index(&self) -> LogIndex {
        self.current().before.0.next()
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        let received = self.current().receiving.as_ref().map(|(snapshot, _)| snapshot);
        let mut known = [received, Some(&self.current().snapshot)].into_iter().flatten();
        let found = known.find(|known| known.meta.last_included_index == index && index.0 > 0);
        let rest = found.and_then(|found| match found.state.get(offset as usize..) {
            None if self.is(ReadsBeyondTheEnd) => Some(&[][..]),
            rest => rest,
        });
        let rest = rest.ok_or(StorageError::NoSnapshot { index, offset })?;
        Ok(Bytes::copy_from_slice(rest.get(..max_bytes).unwrap_or(rest)))
    }

    fn last_index(&self) -> LogIndex {
        LogIndex(self.current().before.0.0 + self.current().entries.len() as u64)
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        if index == self.current().before.0 {
            return Ok(self.current().before.1);
        }
        match self.entry(index) {
            Ok(_) if self.is(OldTermAfterTruncation) => Ok(self.first_ever(index).unwrap().1),
            Ok((entry, _)) => Ok(entry.term),
            Err(StorageError::Compacted { .. }) if self.is(ZeroTermForCompacted) => Ok(Term(0)),
            Err(StorageError::OutOfRange { .. }) if self.is(ZeroTermBeyondTheEnd) => Ok(Term(0)),
            Err(error) => Err(error),
        }
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        if index == self.current().before.0 {
            return Ok(self.current().before.2);
        }
        let digest = self.entry(index).map(|(_, digest)| *digest)?;
        let first = self.first_ever(index).filter(|_| self.is(KeepsOldDigests));
        Ok(first.map_or(digest, |(.., digest)| *digest))
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        if first > last || (self.is(EmptyBeyondTheEnd) && first > self.last_index()) {
            return Ok(Vec::new());
        }
        self.entry(first)?;
        self.entry(last)?;
        let mut bytes = 0_usize;
        let mut late = self.is(StopsAnEntryLate);
        let mut entries = Vec::new();
        for index in first.0..=last.0 {
            let mut entry = self.entry(LogIndex(index))?.0.clone();
            bytes = bytes.saturating_add(entry.counted_bytes());
            if bytes > max_bytes && self.is(StopsBeforeTheLimit) {
                break;
            }
            if entry.payload.bytes().is_empty() && self.is(EmptyCommandsBecomeNoops) {
                entry.payload = Payload::Noop;
            }
            entries.push(entry);
            if bytes >= max_bytes && !std::mem::take(&mut late) {
                break;
            }
        }
        Ok(entries)
    }

    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        self.current().snapshot.meta.digest?;
        if self.is(LinksSometimes) && entry.payload == Payload::Noop {
            return None;
        }
        let term = if self.is(LinksWithoutTerm) { Term(0) } else { entry.term };
        Some(short_hash(prev, &Entry { term, ..entry.clone() }))
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        if self.fails && !matches!(self.fault, KeepsWritingAfterAFailure | RetriesAFailedSync) {
            return Err(StorageError::Poisoned { what: String::from("a write failed") });
        }
        self.check(&write).map_err(|what| StorageError::OutOfOrder { what: what.into() })?;
        let mut next = self.current().clone();
        match write.op {
            WriteOp::HardState(hard_state) => next.hard_state = hard_state,
            WriteOp::Truncate(from) => next.entries.retain(|(entry, _)| entry.index < from),
            WriteOp::Append { entries, digests } => {
                for (at, entry) in entries.iter().enumerate() {
                    let digest = digests.as_ref().map(|digests| digests[at]);
                    if self.first_ever(entry.index).is_none() {
                        self.first_ever.push((entry.index, entry.term, digest));
                    }
                    next.entries.push((entry.clone(), digest));
                }
            }
            WriteOp::DiscardSnapshot if self.is(KeepsDiscardedSnapshots) => {}
            WriteOp::DiscardSnapshot => next.receiving = None,
            WriteOp::SnapshotChunk(chunk) => Self::receive(&mut next, *chunk),
            WriteOp::InstallSnapshot { keep_from, .. } => self.install(&mut next, keep_from),
        }
        self.states.push(next);
        Ok(())
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        let retries = self.is(RetriesAFailedSync);
        if self.fails && !std::mem::replace(&mut self.failure_reported, retries) {
            return Err(StorageError::Poisoned { what: String::from("a sync failed") });
        }
        let durable = self.durable as u64 + self.first_id;
        Ok(WriteId(match self.fault {
            ReportsEarly => self.states.len() as u64 - 1,
            ReportsFutureWrites if durable > 0 => self.states.len() as u64,
            ReportsDecrease if durable % 4 == 3 => durable - 2,
            NeverReports => 0,
            _ => durable,
        }))
    }
}

impl StorageHarness for FaultyHarness {
    type Storage = FaultyStorage;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> FaultyStorage {
        let voted_for = (self.fault == NewWithVote).then_some(NodeId(1));
        let hard_state = HardState { current_term: Term(0), voted_for, ..HardState::default() };
        let meta = SnapshotMeta { digest: self.links.then_some(Digest([9; 32])), ..SnapshotMeta::genesis(genesis) };
        let before = (LogIndex(0), Term(0), meta.digest);
        let snapshot = Snapshot { meta, state: Bytes::new() };
        let state = StorageState { hard_state, snapshot, before, entries: Vec::new(), receiving: None };
        FaultyStorage::open(self.fault, incarnation, state)
    }

    fn advance(&mut self, storage: &mut FaultyStorage) {
        let more = storage.durable + 1 < storage.states.len();
        let stuck = storage.fails && !storage.is(RetriesAFailedSync);
        storage.durable += usize::from(more && !stuck);
    }

    fn crash_points(&self, storage: &FaultyStorage) -> u64 {
        (storage.states.len() - storage.durable) as u64
    }

    fn crash(&mut self, storage: FaultyStorage, point: u64) -> Result<FaultyStorage, String> {
        if storage.is(DoesNotOpen) && point == 1 {
            return Err(String::from("a torn tail"));
        }
        let mut opened = FaultyStorage::open(storage.fault, storage.incarnation, storage.after_crash(point as usize));
        opened.before_crash = Some(storage.states[0].clone());
        opened.first_id = if storage.is(ContinuesIds) { storage.durable as u64 } else { 0 };
        opened.first_ever = opened.current().entries.iter().map(|(e, digest)| (e.index, e.term, *digest)).collect();
        Ok(opened)
    }

    fn fail(&mut self, storage: &mut FaultyStorage) -> bool {
        storage.fails = true;
        true
    }
}
