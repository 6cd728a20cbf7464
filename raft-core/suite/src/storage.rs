//! The suite for storages, except the crash tests.

use raft_core::error::StorageError;
use raft_core::storage::{Incarnation, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage, Term};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::crash::{check_random, check_scripts};
use super::model::{ExpectedState, WriteGenerator};
use super::run::StorageRun;
use super::snapshot::check_snapshots;
use super::{Clause, Violation, ensure};

/// Gives the suite access to a storage. Any `FnMut(Configuration, Incarnation) -> impl Storage` is a harness without
/// crashes and failures.
pub trait StorageHarness {
    /// The storage to check.
    type Storage: Storage;

    /// Creates an empty storage for a new cluster, with this incarnation or a random one.
    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> Self::Storage;

    /// Gives the storage time to complete writes. Default: does nothing, for storages whose writes are durable when
    /// `write` returns.
    fn advance(&mut self, storage: &mut Self::Storage) {
        let _ = storage;
    }

    /// Number of different outcomes that a crash may have now. Default: 0, which disables all crash tests.
    fn crash_points(&self, storage: &Self::Storage) -> u64 {
        let _ = storage;
        0
    }

    /// Simulates a crash of the process, and opens the storage again. `point` is below
    /// [`crash_points`](Self::crash_points): 0 loses everything that is not durable, and the highest point loses as
    /// little as possible.
    ///
    /// # Errors
    /// The storage cannot be opened.
    fn crash(&mut self, storage: Self::Storage, point: u64) -> Result<Self::Storage, String> {
        let _ = (storage, point);
        Err(String::from("this harness cannot simulate a crash"))
    }

    /// Makes the next write or sync of the disk fail. Default: returns `false`, which disables these tests.
    fn fail(&mut self, storage: &mut Self::Storage) -> bool {
        let _ = storage;
        false
    }

    /// Number of random runs. Default: 64.
    fn seeds(&self) -> u64 {
        64
    }
}

impl<S: Storage, F: FnMut(Configuration, Incarnation) -> S> StorageHarness for F {
    type Storage = S;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> S {
        self(genesis, incarnation)
    }
}

/// Checks a storage against the contract of [`Storage`].
///
/// # Errors
/// The first rule that the storage breaks.
pub fn check_storage(mut harness: impl StorageHarness) -> Result<(), Violation> {
    check_incarnations(&mut harness).map_err(|violation| violation.in_test("two new storages"))?;
    check_links(&mut harness).map_err(|violation| violation.in_test("digests of different entries"))?;
    check_order(&mut harness)?;
    check_limits(&mut harness)?;
    check_snapshots(&mut harness)?;
    check_scripts(&mut harness)?;
    for seed in 0..harness.seeds() {
        check_random(&mut harness, seed)
            .map_err(|violation| violation.in_test(format_args!("random run with seed {seed}")))?;
    }
    check_failure(&mut harness).map_err(|violation| violation.in_test("failing disk"))
}

pub(super) fn create<H: StorageHarness>(harness: &mut H) -> Result<StorageRun<'_, H>, Violation> {
    let configuration = Configuration::new([1, 2, 3].map(NodeId));
    let mut storage = harness.create(configuration.clone(), Incarnation(1));
    let found = ExpectedState::read(&storage, Clause::New)?;
    let genesis = SnapshotMeta { digest: found.snapshot.meta.digest, ..SnapshotMeta::genesis(configuration) };
    let empty = ExpectedState::new(genesis);
    ensure(found == empty, || {
        let describe = |state: &ExpectedState| format!("{}, {:?}", state.summary(), state.snapshot.meta);
        Violation::new(Clause::New, "content of a new storage", describe(&empty), describe(&found))
    })?;
    let persisted = storage.persisted();
    ensure(persisted == Ok(WriteId(0)), || {
        let check = "persisted() of a new storage, before the first write";
        Violation::new(Clause::New, check, "Ok(WriteId(0))", format_args!("{persisted:?}"))
    })?;
    let run = StorageRun::new(harness, storage, empty);
    run.check_reads()?;
    Ok(run)
}

pub(super) fn run_test<'h, H: StorageHarness>(
    harness: &'h mut H,
    name: &str,
    part: impl FnOnce(&mut StorageRun<'h, H>) -> Result<(), Violation>,
) -> Result<(), Violation> {
    create(harness).and_then(|mut run| run.traced(part)).map_err(|violation| violation.in_test(name))
}

/// A server that has lost its disk must not pass for the member that it was (fault M10).
fn check_incarnations(harness: &mut impl StorageHarness) -> Result<(), Violation> {
    let members = Configuration::new([1, 2, 3].map(NodeId));
    let [first, second] = [1, 2].map(|number| harness.create(members.clone(), Incarnation(number)).incarnation());
    ensure(first.is_known() && second.is_known() && first != second, || {
        let found = format_args!("{first:?} and {second:?}");
        Violation::new(Clause::Incarnation, "incarnation()", "two different numbers, and no 0", found)
    })
}

/// `link` must always or never return a digest, which must depend on every field of the entry and on the previous
/// digest.
fn check_links(harness: &mut impl StorageHarness) -> Result<(), Violation> {
    let run = create(harness)?;
    let storage = &run.storage;
    let genesis = run.now.before.digest;
    let entry = |index, term, payload| Entry { index: LogIndex(index), term: Term(term), payload };
    let command = |bytes: &'static [u8]| Payload::Command(bytes.into());
    let entries = [
        entry(1, 1, command(b"a")),
        entry(2, 1, command(b"a")),
        entry(1, 2, command(b"a")),
        entry(1, 1, command(b"b")),
        entry(1, 1, command(b"aa")),
        entry(1, 1, command(b"")),
        entry(1, 1, Payload::Noop),
    ];
    let violation = |entry: &Entry, expected: &str, found: Option<Digest>| {
        Violation::new(Clause::Digests, format_args!("link() of {entry:?}"), expected, format_args!("{found:?}"))
    };
    let Some(prev) = genesis else {
        return entries.iter().try_for_each(|entry| {
            let digest = storage.link(&Digest([7; 32]), entry);
            ensure(digest.is_none(), || violation(entry, "None, because the genesis has no digest", digest))
        });
    };
    let mut earlier = Vec::new();
    for entry in &entries {
        let digest = storage.link(&prev, entry);
        ensure(digest.is_some(), || violation(entry, "a digest, because the genesis has one", digest))?;
        let again = storage.link(&prev, entry);
        ensure(again == digest, || violation(entry, &format!("{digest:?} as in the previous call"), again))?;
        ensure(!earlier.contains(&digest), || violation(entry, "another digest than that of any other entry", digest))?;
        let after_other = digest.as_ref().and_then(|other| storage.link(other, entry));
        ensure(after_other != digest, || {
            violation(entry, "another digest after another previous digest", after_other)
        })?;
        earlier.push(digest);
    }
    Ok(())
}

/// Contract 1, both while earlier writes are in progress and when they are durable.
fn check_order<H: StorageHarness>(harness: &mut H) -> Result<(), Violation> {
    run_test(harness, "invalid writes", |run| {
        let mut generator = generator(0);
        run.refuse_all(&mut generator)?;
        for step in 0..4 {
            run.write(&generator.hard_state(&run.now, 2))?;
            run.write(&generator.append(&run.now, 3))?;
            run.refuse_all(&mut generator)?;
            if step % 2 == 1 {
                run.wait_until_durable()?;
                run.refuse_all(&mut generator)?;
            }
        }
        run.check_durable_reads()
    })
}

/// Kinds from 11 on are about snapshots.
pub(super) const INVALID_WRITES: u32 = 23;

pub(super) fn refuse<H: StorageHarness>(
    run: &mut StorageRun<'_, H>,
    generator: &mut WriteGenerator,
    kind: u32,
) -> Result<(), Violation> {
    let now = run.now.clone();
    let begun = run.last_write();
    let id = run.last_write().next();
    let snapshot = now.snapshot_index();
    let last = now.last_index();
    let term = now.last_term();
    let hard_state = generator.hard_state(&now, 0);
    let mut append = |indexes: &[LogIndex], terms: &[Term]| {
        let entries = indexes.iter().zip(terms).map(|(index, term)| generator.entry(*index, *term));
        WriteOp::Append { entries: entries.collect(), digests: None }
    };
    let one = last.next();
    let two = last.next().next();
    let three = last.next().next().next();
    let below = Term(term.0.saturating_sub(1));
    let above = term.next();
    match kind {
        0 => run.refuse(id.next(), &hard_state, "it skips a write id"),
        1 => run.refuse(begun, &hard_state, "it repeats a write id"),
        2 => run.refuse(id.next(), &append(&[one], &[term]), "an append that skips a write id"),
        3 => run.refuse(id, &append(&[two], &[term]), "a gap between the log and the first entry"),
        4 => run.refuse(id, &append(&[last], &[term]), "the first entry has the index of the last one in the log"),
        5 => run.refuse(id, &append(&[one, three], &[term, term]), "a gap between two entries"),
        6 => run.refuse(id, &append(&[one, one], &[term, term]), "two entries with the same index"),
        7 if below < term => run.refuse(id, &append(&[one], &[below]), "a lower term than that of the last entry"),
        8 => run.refuse(id, &append(&[one, two], &[above, term]), "terms that decrease between two entries"),
        9 => run.refuse(id, &WriteOp::Truncate(last.next()), "a truncation above the last entry"),
        10 => run.refuse(id, &WriteOp::Truncate(snapshot), "a truncation of entries that the snapshot covers"),
        _ => generator.invalid_snapshot_write(&now, kind).map_or(Ok(()), |(op, why)| run.refuse(id, &op, why)),
    }
}

fn check_limits<H: StorageHarness>(harness: &mut H) -> Result<(), Violation> {
    run_test(harness, "ranges and limits", |run| {
        let mut generator = generator(1);
        run.check_bounds()?;
        for _ in 0..4 {
            run.write(&generator.hard_state(&run.now, 1))?;
            run.write(&generator.append(&run.now, 2))?;
            run.check_reads()?;
        }
        run.wait_until_durable()?;
        run.check_ranges()?;
        run.write(&generator.append(&run.now, 2))?;
        run.check_durable_reads()
    })
}

/// Contract 5.
fn check_failure<H: StorageHarness>(harness: &mut H) -> Result<(), Violation> {
    for (appends, loses_writes) in [(0, true), (1, false), (1, true), (3, false), (3, true)] {
        let mut run = create(harness)?;
        let has_failed = run.traced(|run| run.fail(appends))?;
        let points = run.harness.crash_points(&run.storage);
        if has_failed && points > 0 {
            run.crash(if loses_writes { 0 } else { points.saturating_sub(1) })?;
        }
    }
    Ok(())
}

impl<H: StorageHarness> StorageRun<'_, H> {
    pub(super) fn check_durable_reads(&mut self) -> Result<(), Violation> {
        self.wait_until_durable()?;
        self.check_reads()
    }

    pub(super) fn refuse_all(&mut self, generator: &mut WriteGenerator) -> Result<(), Violation> {
        (0..INVALID_WRITES).try_for_each(|kind| refuse(self, generator, kind))
    }

    pub(super) fn check_ranges(&self) -> Result<(), Violation> {
        let first = self.now.first_index();
        let end = self.now.last_index();
        for from in first.0..=end.0 {
            for to in from..=end.0 {
                self.check_range(LogIndex(from), LogIndex(to))?;
            }
        }
        self.check_bounds()
    }

    /// Returns `false` if the harness cannot make a disk fail.
    fn fail(&mut self, appends: u64) -> Result<bool, Violation> {
        let mut generator = generator(3);
        for _ in 0..appends {
            self.write(&generator.append(&self.now, 2))?;
        }
        self.wait_until_durable()?;
        if !self.harness.fail(&mut self.storage) {
            return Ok(false);
        }
        self.record(String::from("the next write or sync of the disk fails"));
        self.wait_for_failure(&mut generator)?;
        for _ in 0..3 {
            self.harness.advance(&mut self.storage);
            let persisted = self.storage.persisted();
            ensure(matches!(persisted, Err(StorageError::Poisoned { .. })), || {
                let found = format_args!("{persisted:?}");
                Violation::new(Clause::Failure, "persisted() after a failure", "Err(Poisoned)", found)
            })?;
            let (op, _) = self.now.prepare(&self.storage, &generator.hard_state(&self.now, 1))?;
            let result = self.storage.write(Write { id: self.last_write().next(), op });
            ensure(matches!(result, Err(StorageError::Poisoned { .. })), || {
                let found = format_args!("{result:?}");
                Violation::new(Clause::Failure, "write() after a failure", "Err(Poisoned)", found)
            })?;
        }
        Ok(true)
    }

    fn wait_for_failure(&mut self, generator: &mut WriteGenerator) -> Result<(), Violation> {
        for _ in 0..WRITES_UNTIL_FAILURE_MAX {
            let id = self.last_write().next();
            let (op, next) = self.now.prepare(&self.storage, &generator.hard_state(&self.now, 1))?;
            if let Err(error) = self.storage.write(Write { id, op }) {
                self.record(format!("write {} fails: {error}", id.0));
                return Ok(());
            }
            self.began(next);
            self.harness.advance(&mut self.storage);
            if let Err(error) = self.storage.persisted() {
                self.record(format!("persisted fails: {error}"));
                return Ok(());
            }
            self.poll()?;
        }
        let check = format!("{WRITES_UNTIL_FAILURE_MAX} writes after the disk was made to fail");
        Err(Violation::new(Clause::Failure, check, "an error from write() or persisted()", "no error"))
    }
}

const WRITES_UNTIL_FAILURE_MAX: u32 = 100;

pub(super) fn generator(seed: u64) -> WriteGenerator {
    WriteGenerator { rng: ChaCha8Rng::seed_from_u64(seed), sending: None }
}
