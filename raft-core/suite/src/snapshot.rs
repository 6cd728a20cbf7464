//! Tests of snapshots: receiving, refusing, installing and reading them.

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{Snapshot, SnapshotChunk, SnapshotMeta, WriteOp};
use raft_core::{Digest, LogIndex, Storage, Term};
use rand::RngExt;

use super::model::{ExpectedState, WriteGenerator};
use super::run::StorageRun;
use super::storage::{generator, run_test};
use super::{Clause, StorageHarness, Violation, ensure};

const LOG_LEN: u64 = 6;

/// Contract 6, and reads after it (contract 4).
pub(super) fn check_snapshots<H: StorageHarness>(harness: &mut H) -> Result<(), Violation> {
    for first in 1..=5 {
        let keep_from = LogIndex(first);
        let name = format!("snapshot of entry 4 of {LOG_LEN}, with entries kept from {first} on");
        run_test(harness, &name, |run| run.install_over_log(LogIndex(4), keep_from))?;
    }
    let last = LogIndex(LOG_LEN);
    run_test(harness, "snapshot of the last entry", |run| run.install_over_log(last, last.next()))?;
    for index in [3, LOG_LEN, LOG_LEN + 1, LOG_LEN + 9] {
        let name = format!("snapshot {index} that replaces a log of {LOG_LEN} entries");
        run_test(harness, &name, |run| run.replace_log(LogIndex(index)))?;
    }
    run_test(harness, "discarded snapshot", StorageRun::discard)?;
    run_test(harness, "empty snapshots and empty chunks", StorageRun::install_empty)
}

impl<H: StorageHarness> StorageRun<'_, H> {
    fn fill_log(&mut self) -> Result<WriteGenerator, Violation> {
        let mut generator = generator(4);
        for _ in 0..LOG_LEN {
            self.write(&generator.hard_state(&self.now, 2))?;
            self.write(&generator.append(&self.now, 1))?;
        }
        self.wait_until_durable()?;
        Ok(generator)
    }

    /// `first` is the first entry that the log keeps.
    fn install_over_log(&mut self, index: LogIndex, first: LogIndex) -> Result<(), Violation> {
        let mut generator = self.fill_log()?;
        self.write(&generator.first_chunk(&self.now, LogIndex(2), Some(7)))?;
        self.receive(&mut generator, index)?;
        self.refuse_all(&mut generator)?;
        self.write(&install(index, Some(first)))?;
        self.check_reads()?;
        self.check_installed(&mut generator)?;
        let last = self.now.last_index();
        self.receive(&mut generator, last.prev())?;
        self.write(&install(last.prev(), Some(last)))?;
        self.check_installed(&mut generator)
    }

    /// Installs a snapshot whose last entry the log does not contain.
    fn replace_log(&mut self, index: LogIndex) -> Result<(), Violation> {
        let mut generator = self.fill_log()?;
        let other_term = self.now.last_term().next();
        self.write(&generator.first_foreign_chunk(&self.now, index, other_term, Some(100)))?;
        self.refuse_all(&mut generator)?;
        self.write(&generator.last_chunk(&self.now))?;
        self.refuse_all(&mut generator)?;
        self.write(&generator.hard_state(&self.now, 1))?;
        self.write(&install(index, None))?;
        self.check_reads()?;
        // In the other cases, the next append begins while the installation is still in progress.
        if index <= LogIndex(LOG_LEN) {
            self.check_durable_reads()?;
        }
        self.write(&generator.append(&self.now, 2))?;
        self.check_installed(&mut generator)
    }

    /// Neither the bytes of a discarded snapshot nor later chunks may be accepted.
    fn discard(&mut self) -> Result<(), Violation> {
        let mut generator = self.fill_log()?;
        self.write(&WriteOp::DiscardSnapshot)?;
        for is_durable in [false, true] {
            self.write(&generator.first_chunk(&self.now, LogIndex(2), Some(7)))?;
            if is_durable {
                self.wait_until_durable()?;
            }
            let rest = generator.last_chunk(&self.now);
            self.write(&WriteOp::DiscardSnapshot)?;
            self.check_reads()?;
            self.wait_until_durable()?;
            self.check_chunks(LogIndex(2))?;
            self.refuse(self.last_write().next(), &rest, "a chunk of a discarded snapshot")?;
            self.refuse_all(&mut generator)?;
        }
        self.receive(&mut generator, LogIndex(2))?;
        self.write(&install(LogIndex(2), Some(LogIndex(3))))?;
        self.check_installed(&mut generator)
    }

    fn install_empty(&mut self) -> Result<(), Violation> {
        let mut generator = self.fill_log()?;
        for (index, state) in [(1, &b""[..]), (2, b"abc")] {
            let meta = generator.snapshot_meta(&self.now, LogIndex(index));
            self.write(&chunk(&meta, 0, b"", false))?;
            self.write(&chunk(&meta, 0, state, state.is_empty()))?;
            if !state.is_empty() {
                self.write(&chunk(&meta, 3, b"", true))?;
            }
            self.check_durable_reads()?;
            self.write(&install(LogIndex(index), Some(LogIndex(index).next())))?;
            self.check_durable_reads()?;
        }
        Ok(())
    }

    fn receive(&mut self, generator: &mut WriteGenerator, index: LogIndex) -> Result<(), Violation> {
        self.write(&generator.first_chunk(&self.now, index, Some(600)))?;
        self.check_reads()?;
        self.refuse_all(generator)?;
        self.check_durable_reads()?;
        self.write(&generator.last_chunk(&self.now))?;
        self.check_reads()
    }

    fn check_installed(&mut self, generator: &mut WriteGenerator) -> Result<(), Violation> {
        self.check_durable_reads()?;
        self.check_ranges()?;
        self.refuse_all(generator)?;
        self.write(&generator.append(&self.now, 3))?;
        self.write(&WriteOp::Truncate(self.now.last_index()))?;
        self.write(&generator.append(&self.now, 2))?;
        self.check_durable_reads()?;
        self.check_ranges()
    }

    /// Also checks snapshots that do not exist.
    pub(super) fn check_snapshots(&self) -> Result<(), Violation> {
        let meta = self.storage.snapshot_meta();
        let first = self.storage.first_index();
        let is_expected = |state: &ExpectedState| meta.as_ref() == Ok(&state.snapshot.meta);
        self.check_any(Clause::Install, "snapshot_meta()", &meta, is_expected, |state| state.snapshot.meta.clone())?;
        let is_expected = |state: &ExpectedState| first == state.first_index();
        self.check_any(Clause::Install, "first_index()", &first, is_expected, ExpectedState::first_index)?;
        let mut indexes = Vec::from([LogIndex(0), LogIndex(u64::MAX)]);
        for state in self.possible_states() {
            let received = state.receiving.as_ref().map(|(snapshot, _)| snapshot.meta.last_included_index);
            for index in [Some(state.snapshot_index()), received].into_iter().flatten() {
                indexes.extend([index.prev(), index, index.next()]);
            }
        }
        indexes.sort_unstable();
        indexes.dedup();
        indexes.into_iter().try_for_each(|index| self.check_chunks(index))
    }

    fn check_chunks(&self, index: LogIndex) -> Result<(), Violation> {
        let written: Vec<Option<&Bytes>> = self.possible_states().map(|state| state.snapshot_bytes(index)).collect();
        let Some(len) = written.iter().flatten().map(|state| state.len()).max() else {
            let may_exist = self.unfinished.contains(&index);
            return if may_exist { Ok(()) } else { self.check_chunk(index, 0, usize::MAX, &written) };
        };
        let middle = len / 2;
        for offset in [0, 1, middle, len.saturating_sub(1), len, len.saturating_add(1), usize::MAX] {
            for max_bytes in [0, 1, middle, usize::MAX] {
                self.check_chunk(index, offset, max_bytes, &written)?;
            }
        }
        Ok(())
    }

    /// `written` has the bytes in each possible state.
    fn check_chunk(
        &self,
        index: LogIndex,
        offset: usize,
        max_bytes: usize,
        written: &[Option<&Bytes>],
    ) -> Result<(), Violation> {
        let chunk_of = |state: &Option<&Bytes>| {
            let rest = state.as_ref()?.slice_ref(state.as_ref()?.get(offset..)?);
            Some(rest.slice(..rest.len().min(max_bytes)))
        };
        let result = self.storage.snapshot_chunk(index, offset as u64, max_bytes);
        let expected: Vec<Option<Bytes>> = written.iter().map(chunk_of).collect();
        let missing = StorageError::NoSnapshot { index, offset: offset as u64 };
        let is_correct = match expected.split_first() {
            Some((one, others)) if others.iter().all(|other| other == one) => match (&result, one) {
                (Ok(found), Some(written)) => found == written,
                (Err(error), None) => *error == missing,
                _ => false,
            },
            // The chunks are neither durable nor certainly removed: any error is correct, and all bytes that were
            // written.
            _ => result.as_ref().map_or(true, |found| expected.iter().flatten().any(|written| written == found)),
        };
        ensure(is_correct, || {
            let describe = |chunk: &Option<Bytes>| match chunk {
                Some(bytes) => format!("{} bytes that begin with {:?}", bytes.len(), bytes.slice(..bytes.len().min(8))),
                None => format!("{missing:?}"),
            };
            let mut expected: Vec<_> = expected.iter().map(describe).collect();
            expected.dedup();
            let found = result.map_or_else(|error| format!("{error:?}"), |bytes| describe(&Some(bytes)));
            let check = format!("snapshot_chunk({index}, {offset}, {max_bytes})");
            Violation::new(Clause::Snapshots, check, expected.join(", or "), found)
        })
    }
}

impl WriteGenerator {
    /// If the log does not contain the entry at `index`, the snapshot is of a different log.
    fn snapshot_meta(&mut self, state: &ExpectedState, index: LogIndex) -> SnapshotMeta {
        let in_log = state.entry(index).map(|(entry, digest)| (entry.term, *digest));
        let has_chain = state.before.digest.is_some();
        let foreign = (state.hard_state.current_term, has_chain.then(|| self.digest()));
        let (last_included_term, digest) = in_log.unwrap_or(foreign);
        let configuration = self.configuration();
        let state = Some(self.digest());
        let apply_state = raft_core::replica::ApplyState::from_bytes(&[7; 56]).unwrap_or_default();
        SnapshotMeta { last_included_index: index, last_included_term, digest, configuration, state, apply_state }
    }

    /// A snapshot write that a storage must refuse, and the reason. `None` if this state has none of this kind.
    pub(super) fn invalid_snapshot_write(&mut self, now: &ExpectedState, kind: u32) -> Option<(WriteOp, &'static str)> {
        let far = LogIndex(now.last_index().0.saturating_add(50));
        Some(match kind {
            11 => (any_chunk(&self.snapshot_meta(now, far), 4), "a later chunk of a snapshot without its first chunk"),
            12 => (any_chunk(&now.snapshot.meta, 0), "a snapshot that is already installed"),
            13 => (install(far, None), "an installation without chunks"),
            14 => (install(now.snapshot_index(), None), "an installation of the installed snapshot"),
            15 if now.first_index() <= now.snapshot_index() => {
                (WriteOp::Truncate(now.first_index()), "a truncation of trailing entries, which the snapshot covers")
            }
            _ => invalid_continuation(now, kind)?,
        })
    }

    fn digest(&mut self) -> Digest {
        Digest(std::array::from_fn(|_| self.rng.random_range(0..=u8::MAX)))
    }

    /// A chunk of `len` bytes, or the whole snapshot.
    pub(super) fn first_chunk(&mut self, state: &ExpectedState, index: LogIndex, len: Option<usize>) -> WriteOp {
        let meta = self.snapshot_meta(state, index);
        self.first_chunk_of(meta, len)
    }

    /// Like [`first_chunk`](Self::first_chunk), for an entry with this term in a different log.
    fn first_foreign_chunk(
        &mut self,
        state: &ExpectedState,
        index: LogIndex,
        term: Term,
        len: Option<usize>,
    ) -> WriteOp {
        let foreign = self.snapshot_meta(state, LogIndex(u64::MAX));
        let meta = SnapshotMeta { last_included_index: index, last_included_term: term, ..foreign };
        self.first_chunk_of(meta, len)
    }

    fn first_chunk_of(&mut self, meta: SnapshotMeta, len: Option<usize>) -> WriteOp {
        let state = match len {
            Some(len) => self.bytes(len.saturating_add(1), len.saturating_add(700)),
            None => self.bytes(0, 50),
        };
        let write = chunk(&meta, 0, state.get(..len.unwrap_or(state.len())).unwrap_or_default(), len.is_none());
        self.sending = Some(Snapshot { meta, state });
        write
    }

    pub(super) fn last_chunk(&mut self, state: &ExpectedState) -> WriteOp {
        self.next_chunk(state, usize::MAX).unwrap_or(WriteOp::HardState(state.hard_state))
    }

    fn next_chunk(&mut self, state: &ExpectedState, max_bytes: usize) -> Option<WriteOp> {
        let (received, done) = state.receiving.as_ref()?;
        let sending = self.sending.as_ref().filter(|sending| sending.meta == received.meta && !*done)?;
        let rest = sending.state.get(received.state.len()..)?;
        let data = rest.get(..max_bytes).unwrap_or(rest);
        Some(chunk(&sending.meta, received.state.len() as u64, data, data.len() == rest.len()))
    }

    /// `None` in term 0, which has no entries.
    pub(super) fn snapshot_write(&mut self, state: &ExpectedState) -> Option<WriteOp> {
        if state.hard_state.current_term == Term(0) {
            return None;
        }
        if self.rng.random_ratio(5, 6) {
            let max_bytes = self.rng.random_range(0..400);
            if let Some(write) = self.next_chunk(state, max_bytes) {
                return Some(write);
            }
            if let Some((snapshot, true)) = &state.receiving {
                let index = snapshot.meta.last_included_index;
                let first = self.rng.random_range(state.first_index().0..=index.next().0);
                let keeps = state.contains(&snapshot.meta) && self.rng.random_ratio(5, 6);
                return Some(install(index, keeps.then_some(LogIndex(first))));
            }
        }
        let snapshot = state.snapshot_index().0;
        // Close to the old snapshot, so that the log usually contains the entry.
        let index = LogIndex(self.rng.random_range(snapshot.saturating_add(1)..=snapshot.saturating_add(5)));
        let len = self.rng.random_bool(0.7).then(|| self.rng.random_range(1..300));
        let term = state.hard_state.current_term;
        Some(if self.rng.random_ratio(1, 4) {
            self.first_foreign_chunk(state, index, term, len)
        } else {
            self.first_chunk(state, index, len)
        })
    }
}

/// The kinds of invalid writes that require a snapshot that is being received.
fn invalid_continuation(now: &ExpectedState, kind: u32) -> Option<(WriteOp, &'static str)> {
    let (Snapshot { meta, state }, done) = now.receiving.as_ref()?;
    let index = meta.last_included_index;
    let len = state.len() as u64;
    let other = SnapshotMeta { state: Some(Digest([0xff; 32])), ..meta.clone() };
    let is_in_log = now.contains(meta);
    let unrelated = Some(if is_in_log { index.next().next() } else { now.first_index() });
    let compacted = Some(now.before.index);
    Some(match kind {
        16 => (any_chunk(meta, len.saturating_add(1)), "a gap between two chunks"),
        17 if len > 1 => (any_chunk(meta, len.saturating_sub(1)), "two chunks that overlap"),
        18 if len > 0 => (any_chunk(&other, len), "a chunk of a different snapshot of the same entry"),
        19 if *done && len > 0 => (any_chunk(meta, len), "a chunk after the last one"),
        20 if !*done => (install(index, None), "an installation before the last chunk"),
        21 if *done => (install(index, unrelated), "an installation that keeps entries unrelated to the snapshot"),
        22 if *done && is_in_log => (install(index, compacted), "an installation that keeps a compacted entry"),
        _ => return None,
    })
}

fn any_chunk(meta: &SnapshotMeta, offset: u64) -> WriteOp {
    chunk(meta, offset, b"data", false)
}

fn chunk(meta: &SnapshotMeta, offset: u64, data: &[u8], done: bool) -> WriteOp {
    let data = Bytes::copy_from_slice(data);
    WriteOp::SnapshotChunk(SnapshotChunk { meta: meta.clone(), offset, data, done }.into())
}

const fn install(index: LogIndex, keep_from: Option<LogIndex>) -> WriteOp {
    WriteOp::InstallSnapshot { index, keep_from }
}
