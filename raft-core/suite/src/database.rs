//! The conformance suite for a [`Database`] (fault S12).
//!
//! A first run without crashes records the replies and the content after each batch of commands. Each test then crashes
//! another database at one step, opens it again, and compares its data and its position with that run. Finally, it applies the
//! remaining batches as a server would, so each command must have applied exactly once.

use raft_typed::{Cause, Database};

use super::{Clause, Violation, ensure};

mod run;

use run::{BATCHES, Countdown, Expected, Failure, Run};

/// Connects a [`Database`] with the [conformance suite](super::database()).
///
/// A crash drops the database without a commit. The suite causes it between two calls, and by unwinding from the metadata rows and
/// the snapshot that it passes to `commit` and `restore`. It cannot stop a call that has consumed both. Only a
/// [`power_failure`](Self::power_failure) reveals two transactions there.
pub trait DatabaseHarness {
    /// The database under test.
    type Database: Database;

    /// Opens the database with this number, and creates it at the first call. Each number needs its own files.
    fn open(&mut self, number: u32) -> Result<Self::Database, Cause>;

    /// The command with this number, from 0. The suite applies the first 12 in order, with the newest version active. Choose
    /// commands that add data each time they are applied, such as inserts without a unique key. Mix in all other kinds.
    fn command(&self, number: u32) -> <Self::Database as Database>::Command;

    /// All data without the metadata rows, in a fixed order. A new database may return an error, because it is not migrated yet.
    /// The suite also passes the [reader](Database::reader).
    fn content(&self, database: &Self::Database) -> Result<String, Cause>;

    /// Undoes the last `writes` writes of a closed database, as far as they are not durable. Default: does nothing.
    fn power_failure(&mut self, number: u32, writes: u32) {
        let _ = (number, writes);
    }
}

/// Checks a database against the contract of [`Database`].
///
/// # Errors
/// The first broken rule.
pub fn check_database<H: DatabaseHarness>(harness: H) -> Result<(), Violation> {
    let mut run = Run::record(harness)?;
    run.test("a second database", Clause::Deterministic, Run::apply_remaining)?;
    for step in 0.. {
        if !run.test(format!("a crash at step {step} of the batches"), Clause::Transaction, |run| crash(run, step))? {
            break;
        }
    }
    for writes in 0..LOST_WRITES_MAX {
        let name = format!("a power failure that undoes {writes} writes");
        run.test(name, Clause::Transaction, |run| power_failure(run, writes))?;
    }
    let snapshot = run.test("a snapshot", Clause::Frozen, |run| {
        run.apply_until(SNAPSHOT_BATCH)?;
        run.freeze().and_then(|view| run.write(view))
    })?;
    for batch in [0, BATCHES] {
        run.test(format!("a restore after batch {batch}"), Clause::Replace, |run| restore(run, batch, &snapshot))?;
    }
    for failure in [Failure::Crash, Failure::ReadError] {
        for step in 0.. {
            let name = format!("{failure} at step {step} of a restore");
            if !run.test(name, Clause::AtomicRestore, |run| failed_restore(run, &snapshot, failure, step))? {
                break;
            }
        }
    }
    let snapshot = run.test("changes during a snapshot", Clause::Frozen, snapshot_during_changes)?;
    run.test("a restore of a snapshot that was written after later batches", Clause::Frozen, |run| {
        restore(run, 0, &snapshot)
    })?;
    run.test("a reader", Clause::Reader, |run| reader(run, &snapshot))?;
    run.test("clear", Clause::Clear, clear)?;
    run.test("data from before the replication", Clause::ExistingData, existing_data)
}

/// Returns `false` if the batches have fewer steps.
fn crash<H: DatabaseHarness>(run: &mut Run<H>, step: u32) -> Result<bool, Violation> {
    let countdown = Countdown::new(Failure::Crash, step);
    let result = countdown.catch(|| {
        (1..=BATCHES).try_for_each(|batch| {
            run.apply(&countdown)?;
            if batch == 1 { run.flush() } else { Ok(()) }
        })
    });
    let has_crashed = result.transpose()?.is_none();
    run.reopen(None)?;
    run.apply_remaining().map(|()| has_crashed)
}

fn power_failure<H: DatabaseHarness>(run: &mut Run<H>, writes: u32) -> Result<(), Violation> {
    run.apply_until(SNAPSHOT_BATCH)?;
    run.flush()?;
    run.apply_until(BATCHES)?;
    run.reopen(Some(writes))?;
    run.apply_remaining()
}

/// After all batches, the database has data that the snapshot lacks. A server may still be writing its own snapshot.
fn restore<H: DatabaseHarness>(run: &mut Run<H>, batch: u8, snapshot: &[u8]) -> Result<(), Violation> {
    run.apply_until(batch)?;
    let view = run.freeze()?;
    run.restore(SNAPSHOT_BATCH, snapshot, &Countdown::never())?;
    run.expect("after `restore`", Expected::Restored(SNAPSHOT_BATCH))?;
    drop(view);
    run.apply_until(SNAPSHOT_BATCH.saturating_add(1))?;
    run.flush()?;
    run.reopen(Some(LOST_WRITES_MAX))?;
    run.apply_remaining()
}

/// Returns `false` if the restore has fewer steps.
fn failed_restore<H: DatabaseHarness>(
    run: &mut Run<H>,
    snapshot: &[u8],
    failure: Failure,
    step: u32,
) -> Result<bool, Violation> {
    run.apply_until(1)?;
    run.flush()?;
    let countdown = Countdown::new(failure, step);
    let result = countdown.catch(|| run.restore(SNAPSHOT_BATCH, snapshot, &countdown));
    if !countdown.has_expired() {
        // A power failure may still reveal several transactions.
        result.transpose()?;
        return run.reopen(Some(1)).map(|()| false);
    }
    ensure(result != Some(Ok(())), || {
        Violation::new(Clause::AtomicRestore, "`restore` with a snapshot that cannot be read", "an error", "Ok")
    })?;
    run.reopen(None)?;
    run.apply_remaining().map(|()| true)
}

/// The snapshot is written after one more commit, and during the next transaction.
fn snapshot_during_changes<H: DatabaseHarness>(run: &mut Run<H>) -> Result<Vec<u8>, Violation> {
    run.apply_until(SNAPSHOT_BATCH)?;
    let view = run.freeze()?;
    run.apply(&Countdown::never())?;
    run.flush()?;
    run.change(&Countdown::never())?;
    run.write(view)
}

fn reader<H: DatabaseHarness>(run: &mut Run<H>, snapshot: &[u8]) -> Result<(), Violation> {
    let Some(reader) = run.call("reader", |database| database.reader())? else { return Ok(()) };
    run.apply_until(1)?;
    run.expect_of_reader(&reader, "after `commit`", 1)?;
    run.restore(SNAPSHOT_BATCH, snapshot, &Countdown::never())?;
    run.expect_of_reader(&reader, "after `restore`", SNAPSHOT_BATCH)?;
    run.change(&Countdown::never())?;
    run.expect_of_reader(&reader, "during a transaction", SNAPSHOT_BATCH)
}

fn clear<H: DatabaseHarness>(run: &mut Run<H>) -> Result<(), Violation> {
    run.apply_until(BATCHES)?;
    run.flush()?;
    run.clear()?;
    run.flush()?;
    run.reopen(Some(LOST_WRITES_MAX))?;
    run.apply_remaining()
}

fn existing_data<H: DatabaseHarness>(run: &mut Run<H>) -> Result<(), Violation> {
    let expect = |run: &mut Run<H>, when: &str, expected: bool| {
        let found = run.call("has_data", |database| database.has_data())?;
        ensure(found == expected, || Violation::new(Clause::ExistingData, format!("has_data {when}"), expected, found))
    };
    expect(run, "of a new database", false)?;
    run.open()?;
    expect(run, "of a new database that is opened again", false)?;

    run.change(&Countdown::never())?;
    run.call("commit", |database| database.commit(std::iter::empty()))?;
    run.flush()?;
    run.open()?;
    expect(run, "after a batch without metadata rows", true)?;

    run.clear()?;
    expect(run, "after `clear`", false)
}

const SNAPSHOT_BATCH: u8 = 2;

const LOST_WRITES_MAX: u32 = 8;
