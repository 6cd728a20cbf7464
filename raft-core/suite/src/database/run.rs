//! Drives one database at a time, and compares it with the first run.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use bytes::Bytes;
use raft_core::LogIndex;
use raft_core::error::RestoreError;
use raft_core::machine::{LogTime, SnapshotReader};
use raft_typed::internals::reply_hash;
use raft_typed::{Cause, Database, LogPosition, MetadataRow, encode};

use super::DatabaseHarness;
use crate::{Clause, NEXT_STEP, Violation, ensure};

pub(super) struct Run<H: DatabaseHarness> {
    harness: H,
    /// The results of the first run. Batch 0 is the new database.
    batches: Vec<BatchResult>,
    /// The rule that the current test checks.
    clause: Clause,
    number: u32,
    database: Option<H::Database>,
    /// The last batch that the database has.
    batch: u8,
    /// The states that a crash may leave, from the last flush on.
    possible: Vec<Expected>,
    steps: Vec<String>,
}

#[derive(Debug, PartialEq)]
struct BatchResult {
    /// Their hashes, which do not depend on the order of a `HashMap`.
    replies: Vec<u64>,
    content: String,
    /// The content without the next deadline.
    data: String,
    checksum: u64,
}

/// The data after a batch, with the metadata rows that a commit or a restore has stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    Committed(u8),
    Restored(u8),
}

/// Causes a failure after a number of steps.
pub(super) struct Countdown {
    failure: Option<Failure>,
    /// `None` after the failure.
    steps: Cell<Option<u32>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Crash,
    ReadError,
}

type View = Box<dyn FnOnce(&mut dyn Write) -> Result<(), Cause> + Send>;

impl<H: DatabaseHarness> Run<H> {
    /// Performs the first run.
    pub(super) fn record(harness: H) -> Result<Self, Violation> {
        let batches = Vec::new();
        let possible = Vec::new();
        let steps = Vec::new();
        let mut run =
            Self { harness, batches, clause: Clause::Workload, number: 0, database: None, batch: 0, possible, steps };
        run.test("the first run", Clause::Workload, |run| {
            let mut replies = Vec::new();
            loop {
                let content = run.content();
                ensure(run.batch_with(&content).is_none(), || {
                    Violation::new(Clause::Workload, "the content after the last batch", "a new one", &content)
                })?;
                let result = run.result(replies)?;
                run.batches.push(result);
                run.expect("before a crash", Expected::Committed(run.batch))?;
                if run.batch == BATCHES {
                    return run.check_checksums_differ();
                }
                replies = run.apply(&Countdown::never())?;
            }
        })?;
        Ok(run)
    }

    /// Runs a test on a new database.
    pub(super) fn test<R>(
        &mut self,
        name: impl Display,
        clause: Clause,
        test: impl FnOnce(&mut Self) -> Result<R, Violation>,
    ) -> Result<R, Violation> {
        self.clause = clause;
        self.number = self.number.saturating_add(1);
        self.batch = 0;
        self.possible = vec![Expected::Committed(0)];
        self.steps = Vec::new();
        let result = self.open().and_then(|()| test(self));
        self.database = None;
        result.map_err(|violation| violation.after(self.steps.join(NEXT_STEP)).in_test(name))
    }

    /// Applies and commits the next batch, and returns its replies.
    pub(super) fn apply(&mut self, countdown: &Countdown) -> Result<Vec<u64>, Violation> {
        let replies = self.change(countdown)?;
        let checksum = self.checksum()?;
        let previous = self.possible.last().copied();
        let next = Expected::Committed(self.batch);
        let stored = previous.map(Expected::metadata_rows).unwrap_or_default();
        self.possible.push(next);
        let changed = next.metadata_rows().into_iter().filter(|(key, value)| stored.get(key) != Some(value));
        self.call("commit", |database| database.commit(countdown.metadata_rows(changed.collect())))?;
        self.expect_checksum("before and after `commit`", checksum)?;
        countdown.step();
        Ok(replies)
    }

    /// Applies the next batch without a commit.
    pub(super) fn change(&mut self, countdown: &Countdown) -> Result<Vec<u64>, Violation> {
        let first = u32::from(self.batch).saturating_mul(BATCH_COMMANDS);
        self.batch = self.batch.saturating_add(1);
        self.steps.push(format!("batch {}:", self.batch));
        self.call("begin", Database::begin)?;
        for version in (2..=H::Database::VERSION).filter(|_| first == 0) {
            countdown.step();
            self.call("migrate", |database| database.migrate(version))?;
        }
        countdown.step();
        let now = BATCH_INTERVAL.saturating_mul(self.batch.into());
        self.call("advance", |database| {
            database.advance(LogTime { now, unix: UNIX_START.saturating_add(now), gap: None })
        })?;
        let mut replies = Vec::new();
        for number in first..first.saturating_add(BATCH_COMMANDS) {
            countdown.step();
            let position = LogPosition { index: LogIndex(self.batch.into()), number: number - first };
            self.call("before_apply", |database| database.before_apply(position))?;
            let command = self.harness.command(number);
            replies.push(reply_hash(&self.call("apply", |database| Ok(encode(&database.apply(command)?)?))?));
        }
        countdown.step();
        Ok(replies)
    }

    pub(super) fn apply_remaining(&mut self) -> Result<(), Violation> {
        self.apply_until(BATCHES)
    }

    pub(super) fn apply_until(&mut self, last: u8) -> Result<(), Violation> {
        while self.batch < last {
            let replies = self.apply(&Countdown::never())?;
            let found = self.result(replies)?;
            let Some(expected) = self.batches.get(usize::from(self.batch)) else { break };
            ensure(found.content == expected.content, || {
                Violation::new(Clause::Deterministic, "the content after the batch", &expected.content, &found.content)
            })?;
            ensure(found.replies == expected.replies, || {
                Violation::new(Clause::Deterministic, "the replies of the batch", "those of the first run", "others")
            })?;
            self.expect_checksum("after the batch", expected.checksum)?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), Violation> {
        self.call("flush", Database::flush)?;
        self.possible = self.possible.pop().into_iter().collect();
        Ok(())
    }

    pub(super) fn freeze(&mut self) -> Result<View, Violation> {
        self.call("snapshot", |database| Ok(Box::new(database.snapshot()?) as View))
    }

    /// Writes a snapshot on another thread, as a server does.
    pub(super) fn write(&mut self, view: View) -> Result<Vec<u8>, Violation> {
        let mut bytes = Vec::new();
        let thread = std::thread::spawn(move || view(&mut bytes).map(|()| bytes));
        self.call("write the snapshot", |_| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// `snapshot` has the data after `batch`.
    pub(super) fn restore(&mut self, batch: u8, snapshot: &[u8], countdown: &Countdown) -> Result<(), Violation> {
        let mut parts = snapshot.chunks(snapshot.len().div_ceil(SNAPSHOT_PARTS).max(1));
        let mut reader = SnapshotReader::new(|| {
            countdown.read_step()?;
            Ok(Bytes::copy_from_slice(parts.next().unwrap_or_default()))
        });
        self.batch = batch;
        self.possible.push(Expected::Restored(batch));
        let metadata_rows = countdown.metadata_rows(Expected::Restored(batch).metadata_rows());
        self.call("restore", |database| database.restore(&mut reader, metadata_rows))
    }

    pub(super) fn clear(&mut self) -> Result<(), Violation> {
        self.batch = 0;
        self.possible.push(Expected::Committed(0));
        self.call("clear", Database::clear)?;
        self.expect("after `clear`", Expected::Committed(0))
    }

    /// Drops the database, and opens it again. It must be in one of the possible states.
    pub(super) fn reopen(&mut self, lost_writes: Option<u32>) -> Result<(), Violation> {
        self.database = None;
        let event = if lost_writes.is_some() { "after a power failure" } else { "after a crash" };
        self.steps.push(format!("{event}:"));
        if let Some(writes) = lost_writes {
            self.harness.power_failure(self.number, writes);
        }
        self.open()?;
        let content = self.content();
        let metadata_rows = self.metadata_rows()?;
        let all = (0..=BATCHES).flat_map(|batch| [Expected::Committed(batch), Expected::Restored(batch)]);
        let position = all.into_iter().find(|state| state.mismatch(&metadata_rows).is_none());
        let found = match (self.batch_with(&content), position) {
            (Some(data), Some(state)) if data == state.batch() => {
                ensure(self.possible.contains(&state), || {
                    Violation::new(Clause::Flush, event, "all flushed batches", format!("only those up to {data}"))
                })?;
                self.batch = data;
                self.possible = vec![state];
                return self.expect_checksum(event, self.recorded_checksum());
            }
            (Some(data), Some(state)) => {
                let effect = if data > state.batch() { "would apply twice" } else { "would be lost" };
                format!("the data of batch {data} with the position of batch {}: commands {effect}", state.batch())
            }
            (None, _) => {
                format!("a part of a batch or of a snapshot, so commands would apply twice or never: {content}")
            }
            (_, None) => {
                "a part of the metadata rows of a transaction, so commands would be lost or apply twice".into()
            }
        };
        Err(Violation::new(self.clause, event, "the data and the position of the same batch", found))
    }

    pub(super) fn expect(&mut self, when: &str, state: Expected) -> Result<(), Violation> {
        let content = self.content();
        let metadata_rows = self.metadata_rows()?;
        let expected = self.batches.get(usize::from(state.batch())).map_or("", |batch| &batch.content);
        ensure(content == expected, || Violation::new(self.clause, format!("the content {when}"), expected, &content))?;
        let Some(key) = state.mismatch(&metadata_rows) else {
            return self.expect_checksum(when, self.recorded_checksum());
        };
        let clause = if self.clause == Clause::Clear { Clause::Clear } else { Clause::Metadata };
        let describe = |value: Option<&Vec<u8>>| {
            value.map_or("none".into(), |value| format!("{} bytes, beginning with {:?}", value.len(), value.first()))
        };
        let expected = describe(state.metadata_rows().get(&key));
        let found = describe(metadata_rows.get(&key));
        Err(Violation::new(clause, format!("metadata row {key} {when}"), expected, found))
    }

    pub(super) fn expect_of_reader(&self, reader: &H::Database, when: &str, batch: u8) -> Result<(), Violation> {
        let expected = self.batches.get(usize::from(batch)).map_or("", |batch| &batch.data);
        let found = self.data(reader);
        ensure(found == expected, || Violation::new(Clause::Reader, format!("its content {when}"), expected, &found))
    }

    fn expect_checksum(&self, when: &str, expected: u64) -> Result<(), Violation> {
        let found = self.checksum()?;
        ensure(found == expected, || Violation::new(Clause::Checksum, format!("the checksum {when}"), expected, found))
    }

    /// A database without a checksum always returns 0.
    fn check_checksums_differ(&self) -> Result<(), Violation> {
        let checksums = BTreeSet::from_iter(self.batches.iter().skip(1).map(|batch| batch.checksum));
        ensure(checksums.len() == usize::from(BATCHES) || checksums.last() == Some(&0), || {
            Violation::new(Clause::Checksum, "the checksums of different data", "different ones", "equal ones")
        })
    }

    /// A server needs no checksum before the first command.
    fn checksum(&self) -> Result<u64, Violation> {
        let checksum = self.database.as_ref().filter(|_| self.batch > 0).map_or(Ok(0), Database::checksum);
        checksum.map_err(|cause| Violation::new(Clause::Checksum, "checksum", "Ok", cause))
    }

    fn recorded_checksum(&self) -> u64 {
        self.batches.get(usize::from(self.batch)).map_or(0, |batch| batch.checksum)
    }

    fn result(&self, replies: Vec<u64>) -> Result<BatchResult, Violation> {
        let data = self.database.as_ref().map(|database| self.data(database)).unwrap_or_default();
        Ok(BatchResult { replies, content: self.content(), data, checksum: self.checksum()? })
    }

    /// Drops the database if it is open, and opens it.
    pub(super) fn open(&mut self) -> Result<(), Violation> {
        self.database = None;
        self.steps.push("open".into());
        let opened = self.harness.open(self.number);
        self.database = Some(opened.map_err(|cause| Violation::new(self.clause, "open", "Ok", cause))?);
        Ok(())
    }

    pub(super) fn call<R>(
        &mut self,
        name: &str,
        call: impl FnOnce(&mut H::Database) -> Result<R, Cause>,
    ) -> Result<R, Violation> {
        if let Some(line) = self.steps.last_mut() {
            line.extend([" ", name]);
        }
        let result = self.database.as_mut().ok_or_else(|| "the database is closed".into()).and_then(call);
        result.map_err(|cause| Violation::new(self.clause, name, "Ok", cause))
    }

    fn metadata_rows(&mut self) -> Result<BTreeMap<u32, Vec<u8>>, Violation> {
        self.call("metadata_rows", |database| database.metadata_rows()).map(BTreeMap::from_iter)
    }

    /// The next deadline is a part of the content.
    fn content(&self) -> String {
        let Some(database) = &self.database else { return String::new() };
        let content = self.data(database);
        match database.next_deadline().map_err(|cause| cause.to_string()) {
            Ok(None) => content,
            deadline => format!("{content}; next deadline: {deadline:?}"),
        }
    }

    fn data(&self, database: &H::Database) -> String {
        self.harness.content(database).unwrap_or_else(|cause| format!("error: {cause}"))
    }

    fn batch_with(&self, content: &str) -> Option<u8> {
        (0..).zip(&self.batches).find(|(_, result)| result.content == content).map(|(batch, _)| batch)
    }
}

impl Expected {
    const fn batch(self) -> u8 {
        let (Self::Committed(batch) | Self::Restored(batch)) = self;
        batch
    }

    /// Row 0 is the position. The others are constant, large, and empty in every other batch. A restore has other values than
    /// those in its snapshot.
    fn metadata_rows(self) -> BTreeMap<u32, Vec<u8>> {
        let value = match self {
            Self::Committed(0) => return BTreeMap::new(),
            Self::Committed(batch) => batch,
            Self::Restored(batch) => !batch,
        };
        [(0, vec![value; 100]), (1, vec![0]), (2, vec![value; 10_000]), (3, vec![value; usize::from(value % 2)])].into()
    }

    /// The first key with another value.
    fn mismatch(self, found: &BTreeMap<u32, Vec<u8>>) -> Option<u32> {
        let expected = self.metadata_rows();
        expected.keys().chain(found.keys()).copied().find(|key| expected.get(key) != found.get(key))
    }
}

impl Countdown {
    pub(super) const fn never() -> Self {
        Self { failure: None, steps: Cell::new(Some(0)) }
    }

    pub(super) const fn new(failure: Failure, steps: u32) -> Self {
        Self { failure: Some(failure), steps: Cell::new(Some(steps)) }
    }

    pub(super) fn has_expired(&self) -> bool {
        self.steps.get().is_none()
    }

    /// Returns `None` after a crash. A panic of the database passes through.
    pub(super) fn catch<R>(&self, call: impl FnOnce() -> R) -> Option<R> {
        match catch_unwind(AssertUnwindSafe(call)) {
            Err(panic) if !self.has_expired() => resume_unwind(panic),
            result => result.ok(),
        }
    }

    /// Unlike a panic, `resume_unwind` prints nothing.
    fn step(&self) {
        if self.is_due(Failure::Crash) {
            resume_unwind(Box::new(()));
        }
    }

    fn read_step(&self) -> Result<(), RestoreError> {
        self.step();
        if self.is_due(Failure::ReadError) { Err(RestoreError::new("the disk has failed")) } else { Ok(()) }
    }

    /// There is a step before each row, and after the last one.
    fn metadata_rows(&self, metadata_rows: BTreeMap<u32, Vec<u8>>) -> impl Iterator<Item = MetadataRow> {
        let mut metadata_rows = metadata_rows.into_iter();
        std::iter::from_fn(move || {
            self.step();
            metadata_rows.next_back()
        })
    }

    fn is_due(&self, failure: Failure) -> bool {
        if self.failure == Some(failure) {
            self.steps.update(|steps| steps?.checked_sub(1));
        }
        self.failure == Some(failure) && self.has_expired()
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Crash { "a crash" } else { "a read error" })
    }
}

pub(super) const BATCHES: u8 = 4;

const BATCH_COMMANDS: u32 = 3;

/// The log time between two batches.
const BATCH_INTERVAL: Duration = Duration::from_secs(60);

const UNIX_START: Duration = Duration::from_secs(1_800_000_000);

const SNAPSHOT_PARTS: usize = 8;
