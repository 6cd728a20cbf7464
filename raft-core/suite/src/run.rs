//! One run of a storage, from opening it to a crash, compared with the expected states.
//!
//! Several states are possible while writes are in progress: a crash may leave any of those since the last reported
//! write. Where all possible states agree, a read must return exactly their value.

use std::collections::VecDeque;
use std::fmt::Debug;

use raft_core::error::StorageError;
use raft_core::storage::{Write, WriteId, WriteOp};
use raft_core::{Entry, LogIndex, Storage};

use super::model::{ExpectedRead, ExpectedState, write_summary};
use super::{Clause, NEXT_STEP, StorageHarness, Violation, ensure};

/// Calls of [`StorageHarness::advance`] after which a write that is not reported counts as lost.
const ADVANCES_MAX: u32 = 20_000;

const STEPS_MAX: usize = 16;

pub(super) struct StorageRun<'a, H: StorageHarness> {
    pub(super) harness: &'a mut H,
    pub(super) storage: H::Storage,
    /// The expected state after all writes.
    pub(super) now: ExpectedState,
    /// The state before each write, oldest first.
    past: VecDeque<ExpectedState>,
    reported: WriteId,
    steps: VecDeque<String>,
    /// Snapshots that were being received at the last crash. Their chunks may still exist.
    pub(super) unfinished: Vec<LogIndex>,
}

impl<'a, H: StorageHarness> StorageRun<'a, H> {
    pub(super) fn new(harness: &'a mut H, storage: H::Storage, state: ExpectedState) -> Self {
        let past = VecDeque::new();
        let steps = VecDeque::new();
        let unfinished = Vec::new();
        Self { harness, storage, now: state, past, reported: WriteId(0), steps, unfinished }
    }

    pub(super) fn last_write(&self) -> WriteId {
        WriteId(self.past.len() as u64)
    }

    pub(super) fn record(&mut self, step: String) {
        self.steps.push_back(step);
        if self.steps.len() > STEPS_MAX {
            self.steps.pop_front();
        }
    }

    fn steps(&self) -> String {
        let steps: Vec<&str> = self.steps.iter().map(String::as_str).collect();
        steps.join(NEXT_STEP)
    }

    pub(super) fn traced<T>(&mut self, part: impl FnOnce(&mut Self) -> Result<T, Violation>) -> Result<T, Violation> {
        part(self).map_err(|violation| violation.after(self.steps()))
    }

    /// The states that a crash may leave now.
    pub(super) fn possible_states(&self) -> impl Iterator<Item = &ExpectedState> {
        let from = usize::try_from(self.reported.0).unwrap_or(usize::MAX);
        self.past.iter().skip(from).chain([&self.now])
    }

    pub(super) fn write(&mut self, write: &WriteOp) -> Result<(), Violation> {
        let id = self.last_write().next();
        self.record(format!("write {}: {}", id.0, write_summary(write)));
        let (op, next) = self.now.prepare(&self.storage, write)?;
        let result = self.storage.write(Write { id, op });
        ensure(result.is_ok(), || {
            Violation::new(Clause::Order, "write() of a valid write", "Ok", format_args!("{result:?}"))
        })?;
        self.began(next);
        Ok(())
    }

    pub(super) fn began(&mut self, next: ExpectedState) {
        self.past.push_back(std::mem::replace(&mut self.now, next));
    }

    pub(super) fn refuse(&mut self, id: WriteId, write: &WriteOp, reason: &str) -> Result<(), Violation> {
        // Earlier errors are not the fault of this write.
        self.check_reads()?;
        self.poll()?;
        self.record(format!("invalid write {} ({reason}): {}", id.0, write_summary(write)));
        let (op, _) = self.now.prepare(&self.storage, write)?;
        let result = self.storage.write(Write { id, op });
        ensure(matches!(result, Err(StorageError::OutOfOrder { .. })), || {
            let check = format_args!("write() of an invalid write: {reason}");
            Violation::new(Clause::Order, check, "Err(OutOfOrder)", format_args!("{result:?}"))
        })?;
        let unchanged = self.check_reads().and_then(|()| self.poll());
        unchanged.map_err(|violation| Violation {
            clause: Clause::Order,
            check: format!("{} after a refused write ({reason}), which must not have an effect", violation.check),
            ..violation
        })
    }

    pub(super) fn poll(&mut self) -> Result<(), Violation> {
        let result = self.storage.persisted();
        let last = self.last_write();
        let id = match result {
            Ok(id) if (self.reported..=last).contains(&id) => id,
            _ => {
                let expected = format!("from {} (the last report) to {} (the last write)", self.reported.0, last.0);
                return Err(Violation::new(Clause::Reports, "persisted()", expected, format_args!("{result:?}")));
            }
        };
        if id > self.reported {
            self.record(format!("persisted {}", id.0));
        }
        self.reported = id;
        Ok(())
    }

    pub(super) fn advance(&mut self) -> Result<(), Violation> {
        self.harness.advance(&mut self.storage);
        self.poll()
    }

    pub(super) fn wait_until_durable(&mut self) -> Result<(), Violation> {
        self.poll()?;
        for _ in 0..ADVANCES_MAX {
            if self.reported == self.last_write() {
                return Ok(());
            }
            self.advance()?;
        }
        let check = format!("persisted() after {ADVANCES_MAX} calls of StorageHarness::advance");
        let last = self.last_write().0;
        let reported = self.reported.0;
        Err(Violation::new(
            Clause::Reports,
            check,
            format_args!("write {last}"),
            format_args!("still write {reported}"),
        ))
    }

    pub(super) fn crash(mut self, point: u64) -> Result<Self, Violation> {
        self.record(format!("crash at point {point}, {} of {} writes reported", self.reported.0, self.last_write().0));
        let steps = self.steps();
        self.reopen(point).map_err(|violation| violation.after(steps))
    }

    fn reopen(self, point: u64) -> Result<Self, Violation> {
        let possible: Vec<ExpectedState> = self.possible_states().map(ExpectedState::after_crash).collect();
        let earlier = self.past.len().saturating_add(1).saturating_sub(possible.len());
        let earlier: Vec<ExpectedState> = self.past.iter().take(earlier).map(ExpectedState::after_crash).collect();
        let receiving = self.possible_states().filter_map(|state| state.receiving.as_ref());
        let unfinished = receiving.map(|(snapshot, _)| snapshot.meta.last_included_index).collect();
        let Self { harness, storage, steps, .. } = self;
        let failed = |error| Violation::new(Clause::Crash, "opening the storage after a crash", "no error", error);
        let before = storage.incarnation();
        let mut storage = harness.crash(storage, point).map_err(failed)?;
        ensure(storage.incarnation() == before, || {
            Violation::new(Clause::Incarnation, "incarnation() after a crash", before.0, storage.incarnation().0)
        })?;
        let found = ExpectedState::read(&storage, Clause::Crash)?;
        if !possible.contains(&found) {
            return Err(explain_loss(&found, &possible, &earlier));
        }
        let persisted = storage.persisted();
        ensure(persisted == Ok(WriteId(0)), || {
            let check = "persisted() after reopening, before the first write";
            Violation::new(Clause::Reopen, check, "Ok(WriteId(0))", format_args!("{persisted:?}"))
        })?;
        let next = Self { steps, unfinished, ..Self::new(harness, storage, found) };
        next.check_reads()?;
        Ok(next)
    }
}

impl<H: StorageHarness> StorageRun<'_, H> {
    pub(super) fn check_reads(&self) -> Result<(), Violation> {
        let hard_state = self.storage.hard_state();
        let is_expected = |state: &ExpectedState| hard_state == Ok(state.hard_state);
        self.check_any(Clause::Reads, "hard_state()", &hard_state, is_expected, |state| state.hard_state)?;
        self.check_snapshots()?;
        let last = self.storage.last_index();
        let is_expected = |state: &ExpectedState| last == state.last_index();
        self.check_any(Clause::Reads, "last_index()", &last, is_expected, ExpectedState::last_index)?;
        let end = self.possible_states().map(ExpectedState::last_index).max().unwrap_or_default();
        for index in (0..=end.0.saturating_add(2)).chain([u64::MAX]) {
            self.check_index(LogIndex(index))?;
        }
        let configurations = self.storage.configurations();
        // While writes are in progress, the storage may also mix the configurations of the possible states.
        if self.past.is_empty() || self.reported == self.last_write() {
            let is_expected = |state: &ExpectedState| configurations == Ok(state.configurations());
            let expected = ExpectedState::configurations;
            self.check_any(Clause::Reads, "configurations()", &configurations, is_expected, expected)?;
        }
        Ok(())
    }

    pub(super) fn check_any<T: Debug>(
        &self,
        clause: Clause,
        check: &str,
        found: &impl Debug,
        is_expected: impl Fn(&ExpectedState) -> bool,
        expected: impl FnOnce(&ExpectedState) -> T,
    ) -> Result<(), Violation> {
        ensure(self.possible_states().any(is_expected), || {
            let expected = expected(&self.now);
            Violation::new(clause, check, format_args!("{expected:?}"), format_args!("{found:?}"))
        })
    }

    fn check_index(&self, index: LogIndex) -> Result<(), Violation> {
        let entries: Vec<_> =
            self.possible_states().map(|state| state.entry_read(index).map(|(entry, _)| entry.clone())).collect();
        let read = self.storage.entries(index, index, usize::MAX);
        let entry = read.and_then(|entries| match &entries[..] {
            [entry] => Ok(entry.clone()),
            _ => Err(StorageError::Io { what: format!("{} entries instead of one", entries.len()) }),
        });
        check_read(Clause::Reads, format!("entries({index}, {index})"), index, entry, &entries)?;
        let metas: Vec<_> = self.possible_states().map(|state| state.meta_read(index)).collect();
        let terms: Vec<_> = metas.iter().map(|meta| meta.map(|(term, _)| term)).collect();
        check_read(Clause::Reads, format!("term({index})"), index, self.storage.term(index), &terms)?;
        let digests: Vec<_> = metas.iter().map(|meta| meta.map(|(_, digest)| digest)).collect();
        check_read(Clause::Digests, format!("digest({index})"), index, self.storage.digest(index), &digests)
    }

    /// All writes must be durable.
    pub(super) fn check_range(&self, first: LogIndex, last: LogIndex) -> Result<(), Violation> {
        let state = &self.now;
        let mut limits: Vec<usize> = [0, 1, usize::MAX].into();
        let mut sum = 0_usize;
        for entry in state.entries_within(first, last, usize::MAX) {
            sum = sum.saturating_add(entry.counted_bytes());
            limits.extend([sum.saturating_sub(1), sum, sum.saturating_add(1)]);
        }
        for limit in limits {
            let result = self.storage.entries(first, last, limit);
            let expected = state.entries_within(first, last, limit);
            ensure(result.as_deref() == Ok(&expected), || {
                let check = format!("entries({first}, {last}, {limit})");
                Violation::new(Clause::Limits, check, summary(&Ok(expected)), summary(&result))
            })?;
        }
        Ok(())
    }

    pub(super) fn check_bounds(&self) -> Result<(), Violation> {
        let before = self.now.before.index;
        let last = self.now.last_index();
        let read = |first, last| (format!("entries({first}, {last})"), self.storage.entries(first, last, usize::MAX));
        let (check, result) = read(before, last);
        ensure(matches!(result, Err(StorageError::Compacted { .. })), || {
            Violation::new(Clause::Reads, check, "Compacted", summary(&result))
        })?;
        let (check, result) = read(before.next(), last.next());
        ensure(matches!(result, Err(StorageError::OutOfRange { .. })), || {
            Violation::new(Clause::Reads, check, "OutOfRange", summary(&result))
        })?;
        let (check, result) = read(last.next(), last);
        ensure(result == Ok(Vec::new()), || Violation::new(Clause::Limits, check, "no entries", summary(&result)))
    }
}

/// `expected` has one element per possible state.
fn check_read<T: Clone + PartialEq + Debug>(
    clause: Clause,
    check: String,
    index: LogIndex,
    result: Result<T, StorageError>,
    expected: &[ExpectedRead<T>],
) -> Result<(), Violation> {
    let is_correct = match expected.split_first() {
        Some((one, others)) if others.iter().all(|other| other == one) => match (&result, one) {
            (Ok(found), ExpectedRead::Value(written)) => found == written,
            (Err(StorageError::Compacted { index: reported, .. }), ExpectedRead::Compacted)
            | (Err(StorageError::OutOfRange { index: reported, .. }), ExpectedRead::OutOfRange) => *reported == index,
            _ => false,
        },
        // The entry is neither durable nor certainly removed: any error is correct, and every value that was written.
        _ => result.clone().map_or(true, |found| expected.contains(&ExpectedRead::Value(found))),
    };
    ensure(is_correct, || {
        let mut possible = expected.to_vec();
        possible.dedup();
        let expected =
            if let [one] = &possible[..] { format!("{one:?}") } else { format!("an error or one of {possible:?}") };
        Violation::new(clause, check, expected, format_args!("{result:?}"))
    })
}

fn explain_loss(found: &ExpectedState, possible: &[ExpectedState], earlier: &[ExpectedState]) -> Violation {
    let (clause, comment) = if earlier.contains(found) {
        (Clause::Reports, "an older state, so a reported write is lost")
    } else if is_half_installed(found, possible) {
        (Clause::Install, "a partly installed snapshot")
    } else {
        (Clause::Crash, "not the state after any write")
    };
    let least = possible.first().map(ExpectedState::summary).unwrap_or_default();
    let expected = format!("{least}, or the state after a later write");
    Violation::new(clause, "content after a crash", expected, format_args!("{comment}: {}", found.summary()))
}

/// Whether the snapshot belongs to no possible state, or to another one than the log.
fn is_half_installed(found: &ExpectedState, possible: &[ExpectedState]) -> bool {
    let same_snapshot = |state: &&ExpectedState| (&state.snapshot, state.before) == (&found.snapshot, found.before);
    let only_same_log = |state: &ExpectedState| state.entries == found.entries && !same_snapshot(&state);
    !possible.iter().any(|state| same_snapshot(&state)) || possible.iter().any(only_same_log)
}

fn summary(result: &Result<Vec<Entry>, StorageError>) -> String {
    match result {
        Ok(entries) => {
            let entries: Vec<String> = entries.iter().map(super::model::summary).collect();
            format!("{} entries: [{}]", entries.len(), entries.join(" "))
        }
        Err(error) => format!("the error: {error}"),
    }
}
