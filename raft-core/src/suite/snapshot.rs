//! Tests of snapshots: receiving, refusing, installing and reading them.

use alloc::format;
use alloc::vec::Vec;

use bytes::Bytes;
use rand::RngExt;

use super::model::{ExpectedState, WriteGenerator};
use super::run::StorageRun;
use super::storage::{check_ranges, generator, refuse_all, run_test};
use super::{Clause, StorageHarness, Violation, ensure};
use crate::action::WriteOp;
use crate::error::StorageError;
use crate::message::{SnapshotChunk, SnapshotMeta};
use crate::storage::{Snapshot, Storage};
use crate::types::{Digest, LogIndex, Term};

const LOG_LEN: u64 = 6;

/// Contract 6, and reads after it (contract 4).
pub(super) fn check_snapshots<H: StorageHarness>(harness: &mut H) -> Result<(), Violation> {
    for first in 1..=5 {
        let keep_from = LogIndex(first);
        let name = format!("snapshot of entry 4 of {LOG_LEN}, with entries kept from {first} on");
        run_test(harness, &name, |run| install_over_log(run, LogIndex(4), keep_from))?;
    }
    let last = LogIndex(LOG_LEN);
    run_test(harness, "snapshot of the last entry", |run| install_over_log(run, last, last.next()))?;
    for index in [3, LOG_LEN, LOG_LEN + 1, LOG_LEN + 9] {
        let name = format!("snapshot {index} that replaces a log of {LOG_LEN} entries");
        run_test(harness, &name, |run| replace_log(run, LogIndex(index)))?;
    }
    run_test(harness, "discarded snapshot", discard)?;
    run_test(harness, "empty snapshots and empty chunks", install_empty)
}

fn fill_log<H: StorageHarness>(run: &mut StorageRun<'_, H>) -> Result<WriteGenerator, Violation> {
    let mut generator = generator(4);
    for _ in 0..LOG_LEN {
        run.write(&generator.hard_state(&run.now, 2))?;
        run.write(&generator.append(&run.now, 1))?;
    }
    run.wait_until_durable()?;
    Ok(generator)
}

/// `first` is the first entry that the log keeps.
fn install_over_log<H: StorageHarness>(
    run: &mut StorageRun<'_, H>,
    index: LogIndex,
    first: LogIndex,
) -> Result<(), Violation> {
    let mut generator = fill_log(run)?;
    run.write(&generator.first_chunk(&run.now, LogIndex(2), Some(7)))?;
    receive(run, &mut generator, index)?;
    refuse_all(run, &mut generator)?;
    run.write(&install(index, Some(first)))?;
    run.check_reads()?;
    run.wait_until_durable()?;
    check_installed(run, &mut generator)?;
    let last = run.now.last_index();
    receive(run, &mut generator, last.prev())?;
    run.write(&install(last.prev(), Some(last)))?;
    run.wait_until_durable()?;
    check_installed(run, &mut generator)
}

/// Installs a snapshot whose last entry the log does not contain.
fn replace_log<H: StorageHarness>(run: &mut StorageRun<'_, H>, index: LogIndex) -> Result<(), Violation> {
    let mut generator = fill_log(run)?;
    let other_term = run.now.last_term().next();
    let chunk = generator.first_foreign_chunk(&run.now, index, other_term, Some(100));
    run.write(&chunk)?;
    refuse_all(run, &mut generator)?;
    run.write(&generator.last_chunk(&run.now))?;
    refuse_all(run, &mut generator)?;
    run.write(&generator.hard_state(&run.now, 1))?;
    run.write(&install(index, None))?;
    run.check_reads()?;
    // In the other cases, the next append begins while the installation is still in progress.
    if index <= LogIndex(LOG_LEN) {
        run.wait_until_durable()?;
        run.check_reads()?;
    }
    run.write(&generator.append(&run.now, 2))?;
    run.wait_until_durable()?;
    check_installed(run, &mut generator)
}

/// Neither the bytes of a discarded snapshot nor later chunks may be accepted.
fn discard<H: StorageHarness>(run: &mut StorageRun<'_, H>) -> Result<(), Violation> {
    let mut generator = fill_log(run)?;
    run.write(&WriteOp::DiscardSnapshot)?;
    for is_durable in [false, true] {
        run.write(&generator.first_chunk(&run.now, LogIndex(2), Some(7)))?;
        if is_durable {
            run.wait_until_durable()?;
        }
        let rest = generator.last_chunk(&run.now);
        run.write(&WriteOp::DiscardSnapshot)?;
        run.check_reads()?;
        run.wait_until_durable()?;
        run.check_chunks(LogIndex(2))?;
        run.refuse(run.last_write().next(), &rest, "a chunk of a discarded snapshot")?;
        refuse_all(run, &mut generator)?;
    }
    receive(run, &mut generator, LogIndex(2))?;
    run.write(&install(LogIndex(2), Some(LogIndex(3))))?;
    run.wait_until_durable()?;
    check_installed(run, &mut generator)
}

fn install_empty<H: StorageHarness>(run: &mut StorageRun<'_, H>) -> Result<(), Violation> {
    let mut generator = fill_log(run)?;
    for (index, state) in [(1, &b""[..]), (2, b"abc")] {
        let meta = generator.snapshot_meta(&run.now, LogIndex(index));
        let chunk =
            |offset, data: &'static [u8], done| SnapshotChunk { meta: meta.clone(), offset, data: data.into(), done };
        run.write(&WriteOp::SnapshotChunk(chunk(0, b"", false).into()))?;
        run.write(&WriteOp::SnapshotChunk(chunk(0, state, state.is_empty()).into()))?;
        if !state.is_empty() {
            run.write(&WriteOp::SnapshotChunk(chunk(3, b"", true).into()))?;
        }
        run.wait_until_durable()?;
        run.check_reads()?;
        run.write(&install(LogIndex(index), Some(LogIndex(index).next())))?;
        run.wait_until_durable()?;
        run.check_reads()?;
    }
    Ok(())
}

fn receive<H: StorageHarness>(
    run: &mut StorageRun<'_, H>,
    generator: &mut WriteGenerator,
    index: LogIndex,
) -> Result<(), Violation> {
    run.write(&generator.first_chunk(&run.now, index, Some(600)))?;
    run.check_reads()?;
    refuse_all(run, generator)?;
    run.wait_until_durable()?;
    run.check_reads()?;
    run.write(&generator.last_chunk(&run.now))?;
    run.check_reads()
}

fn check_installed<H: StorageHarness>(
    run: &mut StorageRun<'_, H>,
    generator: &mut WriteGenerator,
) -> Result<(), Violation> {
    run.check_reads()?;
    check_ranges(run)?;
    refuse_all(run, generator)?;
    run.write(&generator.append(&run.now, 3))?;
    run.write(&WriteOp::Truncate(run.now.last_index()))?;
    run.write(&generator.append(&run.now, 2))?;
    run.wait_until_durable()?;
    run.check_reads()?;
    check_ranges(run)
}

pub(super) fn refuse_snapshot<H: StorageHarness>(
    run: &mut StorageRun<'_, H>,
    generator: &mut WriteGenerator,
    kind: u32,
) -> Result<(), Violation> {
    let (now, id) = (run.now.clone(), run.last_write().next());
    let far = LogIndex(now.last_index().0.saturating_add(50));
    let chunk = |meta: &SnapshotMeta, offset| {
        let chunk = SnapshotChunk { meta: meta.clone(), offset, data: Bytes::from_static(b"data"), done: false };
        WriteOp::SnapshotChunk(chunk.into())
    };
    match kind {
        11 => {
            let other = generator.snapshot_meta(&now, far);
            return run.refuse(id, &chunk(&other, 4), "a later chunk of a snapshot without its first chunk");
        }
        12 => return run.refuse(id, &chunk(&now.snapshot.meta, 0), "a snapshot that is already installed"),
        13 => return run.refuse(id, &install(far, None), "an installation without chunks"),
        14 => return run.refuse(id, &install(now.snapshot_index(), None), "an installation of the installed snapshot"),
        15 if now.first_index() <= now.snapshot_index() => {
            let truncate = WriteOp::Truncate(now.first_index());
            return run.refuse(id, &truncate, "a truncation of trailing entries, which the snapshot covers");
        }
        _ => {}
    }
    let Some((Snapshot { meta, state }, done)) = &now.receiving else { return Ok(()) };
    let (index, len) = (meta.last_included_index, state.len() as u64);
    let other = SnapshotMeta { state: Some(Digest([0xff; 32])), ..meta.clone() };
    let is_in_log = now.contains(meta);
    match kind {
        16 => run.refuse(id, &chunk(meta, len.saturating_add(1)), "a gap between two chunks"),
        17 if len > 1 => run.refuse(id, &chunk(meta, len.saturating_sub(1)), "two chunks that overlap"),
        18 if len > 0 => run.refuse(id, &chunk(&other, len), "a chunk of a different snapshot of the same entry"),
        19 if *done && len > 0 => run.refuse(id, &chunk(meta, len), "a chunk after the last one"),
        20 if !*done => run.refuse(id, &install(index, None), "an installation before the last chunk"),
        21 if *done => {
            let keep_from = if is_in_log { index.next().next() } else { now.first_index() };
            run.refuse(
                id,
                &install(index, Some(keep_from)),
                "an installation that keeps entries unrelated to the snapshot",
            )
        }
        22 if *done && is_in_log => {
            let keep_from = now.before.index;
            run.refuse(id, &install(index, Some(keep_from)), "an installation that keeps a compacted entry")
        }
        _ => Ok(()),
    }
}

const fn install(index: LogIndex, keep_from: Option<LogIndex>) -> WriteOp {
    WriteOp::InstallSnapshot { index, keep_from }
}

impl<H: StorageHarness> StorageRun<'_, H> {
    /// Also checks snapshots that do not exist.
    pub(super) fn check_snapshots(&self) -> Result<(), Violation> {
        let (meta, first) = (self.storage.snapshot_meta(), self.storage.first_index());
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
        let (configuration, state) = (self.configuration(), Some(self.digest()));
        SnapshotMeta { last_included_index: index, last_included_term, digest, configuration, state }
    }

    fn digest(&mut self) -> Digest {
        Digest(core::array::from_fn(|_| self.rng.random_range(0..=u8::MAX)))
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
        let data = state.get(..len.unwrap_or(state.len())).map(Bytes::copy_from_slice).unwrap_or_default();
        let chunk = SnapshotChunk { meta: meta.clone(), offset: 0, data, done: len.is_none() };
        self.sending = Some(Snapshot { meta, state });
        WriteOp::SnapshotChunk(chunk.into())
    }

    pub(super) fn last_chunk(&mut self, state: &ExpectedState) -> WriteOp {
        self.next_chunk(state, usize::MAX).unwrap_or(WriteOp::HardState(state.hard_state))
    }

    fn next_chunk(&mut self, state: &ExpectedState, max_bytes: usize) -> Option<WriteOp> {
        let (received, done) = state.receiving.as_ref()?;
        let sending = self.sending.as_ref().filter(|sending| sending.meta == received.meta && !*done)?;
        let rest = sending.state.get(received.state.len()..)?;
        let data = Bytes::copy_from_slice(rest.get(..max_bytes).unwrap_or(rest));
        let (offset, done) = (received.state.len() as u64, data.len() == rest.len());
        Some(WriteOp::SnapshotChunk(SnapshotChunk { meta: sending.meta.clone(), offset, data, done }.into()))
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
