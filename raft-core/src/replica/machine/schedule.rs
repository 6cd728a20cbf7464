//! Chooses the work of the next task of the state machine, and takes back its results. `task.rs` does the work.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;

use super::Machine;
use super::applier::{Commit, CommittedEntry};
use super::database::StoredPosition;
use super::task::{MachineTask, TaskWork};
use crate::node::Node;
use crate::replica::chunks::{SnapshotId, describe_state};
use crate::replica::effects::Effects;
use crate::replica::request::Requests;
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::types::entry::origins::Origins;
use crate::types::entry::skip::ApplyStep;
use crate::types::error::{Fault, StorageError};
use crate::types::event::Event;
use crate::types::message::SnapshotMeta;
use crate::types::notice::Notice;
use crate::types::{Digest, Entry, LogIndex, Term};

/// Work that the node has ordered, and that no task has taken yet.
#[derive(Debug)]
pub(super) enum WaitingWork {
    Apply { first: LogIndex, last: LogIndex },
    Restore(Box<SnapshotMeta>),
}

/// The inputs from other parts for scheduling the next task.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Demand {
    pub(in crate::replica) uptime: Duration,
    /// Whether several groups of the host are writing.
    pub(in crate::replica) is_host_busy: bool,
    /// Whether a caller is waiting.
    pub(in crate::replica) is_awaited: bool,
    /// The snapshot for which the state must be frozen.
    pub(in crate::replica) to_freeze: Option<SnapshotId>,
    /// Whether a snapshot is being created, or a cancelled one may still hold its frozen state.
    pub(in crate::replica) has_snapshot_work: bool,
}

/// The committed entries that a task should apply, and that aren't read yet.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct UnreadEntries {
    first: LogIndex,
    last: LogIndex,
    /// The next entry after which a digest is due.
    next_digest: Option<LogIndex>,
}

/// The progress towards the next compaction, at the beginning of a task that applies entries.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Interval {
    /// The size of the entries since the last compaction, which a database stores with its position.
    pub(in crate::replica) applied_bytes: usize,
    /// Whether the database must flush in this task, so that the log can be compacted.
    pub(in crate::replica) must_flush: bool,
}

/// The results of a task that concern the snapshots.
pub(in crate::replica) struct TaskResult {
    /// The work of its commands, as a size of entries.
    pub(in crate::replica) work_bytes: usize,
    /// The database has flushed, so the log may now be compacted up to this placeholder.
    pub(in crate::replica) flushed: Option<Box<SnapshotMeta>>,
    /// The state that it has frozen for a snapshot, with its digest.
    pub(in crate::replica) frozen: Option<(SnapshotId, Digest, FrozenState)>,
}

impl<M: StateMachine> Machine<M> {
    /// Takes the next work of the state machine. Returns `None` if none is due, or if another task is not finished.
    /// Pass the unread entries, if there are any, to [`add_entries`](Self::add_entries).
    pub(in crate::replica) fn take_task(
        &mut self,
        node: &Node<impl Storage>,
        demand: Demand,
    ) -> Option<(MachineTask<M>, Option<UnreadEntries>)> {
        if node.is_halted() || self.is_away() || !self.is_task_due(node, demand) {
            return None;
        }

        let next_digest = self.applier.as_ref()?.digests.as_ref().and_then(|own| self.comparisons.next_digest(own));
        let due_digest = next_digest.filter(|index| *index <= node.last_applied());
        let is_frozen = demand.has_snapshot_work || self.is_database_in_backup();
        // A due digest goes first, because further entries would replace the state that it must describe.
        let dry_run = if due_digest.is_none() && !is_frozen { self.dry_runs.start_next() } else { None };
        let applies_nothing = due_digest.is_some() || dry_run.is_some();
        let work = if applies_nothing { None } else { self.next_work(node) };

        // A dry run drops a database, which a frozen state might keep open. And while the server starts, its database
        // may be ahead of the last applied entry, which describes the backup.
        let is_database_busy = || self.facts.is_durable && (is_frozen || self.is_starting(node));
        let may_back_up = self.backups.is_waiting() && dry_run.is_none() && !is_database_busy();
        let backup =
            if may_back_up { self.backups.capture(describe_state(node, &self.apply_state).ok()) } else { None };
        if demand.to_freeze.is_none() && backup.is_none() && !applies_nothing && work.is_none() {
            return None;
        }

        let mut last_entry = node.last_applied();
        let mut unread = None;
        let work = match (due_digest, dry_run, work) {
            (Some(index), ..) => {
                self.comparisons.begin_digest(node);
                TaskWork::Digest(index)
            }
            (_, Some(version), _) => TaskWork::DryRun(version, last_entry),
            (.., Some(WaitingWork::Restore(meta))) => {
                last_entry = meta.last_included_index;
                let position = StoredPosition::of_snapshot(node, &meta).to_bytes();
                TaskWork::Restore(meta, position)
            }
            (.., Some(WaitingWork::Apply { first, last })) => {
                unread = Some(UnreadEntries { first, last, next_digest });
                TaskWork::None
            }
            (None, None, None) => TaskWork::None,
        };
        self.timer.start(last_entry);
        let interval = if demand.is_host_busy { BUSY_TASK_INTERVAL } else { TASK_INTERVAL };
        self.next_task_at = demand.uptime.saturating_add(interval);
        let task = MachineTask {
            applier: self.applier.take()?,
            snapshot: demand.to_freeze,
            frozen: None,
            backup,
            work,
            placeholder: None,
            replies: VecDeque::new(),
            events: VecDeque::new(),
        };
        Some((task, unread))
    }

    /// A task costs two context switches. So while nobody waits for the committed entries, they accumulate for a moment.
    fn is_task_due(&self, node: &Node<impl Storage>, demand: Demand) -> bool {
        demand.uptime >= self.next_task_at
            || demand.is_awaited
            || node.is_watched()
            || self.startup.is_replaying(node)
            || self.awaits_digest_entry(node)
    }

    /// Takes the next work of the state machine that needs no decision. Returns `None` if there is none.
    fn next_work(&mut self, node: &Node<impl Storage>) -> Option<WaitingWork> {
        match (self.waiting_work.front_mut()?, self.panics.first_undecided(node)) {
            // The very next entry must wait. Only a received snapshot can overtake it, because that replaces the
            // entries.
            (WaitingWork::Apply { first, .. }, Some(undecided)) if undecided <= *first => {
                self.waiting_work.pop_back_if(|work| matches!(work, WaitingWork::Restore(_)))
            }
            // The range is split: the entries before the undecided one are applied, and the others stay queued.
            (WaitingWork::Apply { first, last }, Some(undecided)) if undecided <= *last => {
                let decided = WaitingWork::Apply { first: *first, last: undecided.prev() };
                *first = undecided;
                Some(decided)
            }
            _ => self.waiting_work.pop_front(),
        }
    }

    /// Makes `task` apply these entries, or as many of them as one task may have. Returns the size by which they bring
    /// the next compaction closer.
    ///
    /// `claim` gets each entry, whether it has a batch that applies, and the origins after it. It returns the requests
    /// that wait for the entry's commands.
    pub(in crate::replica) fn add_entries(
        &mut self,
        node: &Node<impl Storage>,
        task: &mut MachineTask<M>,
        unread: UnreadEntries,
        interval: Interval,
        claim: impl FnMut(&Entry, bool, &Origins, &mut Effects) -> Requests,
        effects: &mut Effects,
    ) -> usize {
        let skipped_before = self.apply_state.skipped.steps.len();
        let placeholder = interval.must_flush.then(|| describe_state(node, &self.apply_state)).transpose();
        let mut entries = Vec::new();
        // An error also goes into the task, which then replies to the requests of the entries admitted so far.
        let admitted = placeholder.map_err(Fault::from).and_then(|placeholder| {
            task.placeholder = placeholder.map(Box::new);
            self.admit_entries(node, unread, &mut entries, claim, effects)
        });
        for step in self.apply_state.skipped.steps.iter().skip(skipped_before) {
            effects.notice(Notice::Skipped(*step));
        }

        let bytes = entries.iter().map(bytes_towards_compaction).fold(0, usize::saturating_add);
        let commit = admitted.map(|(last, term)| {
            self.timer.start(last);
            let position = self.position_after(node, last, term, interval.applied_bytes.saturating_add(bytes));
            // The log may only drop entries that a crash cannot take from the database, so a placeholder needs a flush.
            Commit { last, position, must_flush: task.placeholder.is_some() }
        });
        task.applier.expect_last_digest_entry(&entries);
        task.work = TaskWork::Apply(entries, commit);
        bytes
    }

    /// Reads the entries, decides how each applies, and adds them to `admitted`. Returns the index and term of the last
    /// one added. If there are too many for one task, or a digest is due, the others wait for the next one.
    fn admit_entries(
        &mut self,
        node: &Node<impl Storage>,
        UnreadEntries { first, last, next_digest }: UnreadEntries,
        admitted: &mut Vec<CommittedEntry>,
        mut claim: impl FnMut(&Entry, bool, &Origins, &mut Effects) -> Requests,
        effects: &mut Effects,
    ) -> Result<(LogIndex, Term), Fault> {
        let mut next = first;
        let mut bytes = 0_usize;
        loop {
            // One read may return only a part of the range. If it returned nothing, this loop would never end.
            let entries = node.entries(next, last)?;
            entries.first().ok_or(StorageError::OutOfRange { index: next, last: next.prev() })?;
            for entry in entries.iter() {
                let digest = node.digest(entry.index)?;
                let skipped = self
                    .panics
                    .admit(entry, &mut self.apply_state.skipped)
                    .map_err(|step| self.skip_missed(node, step))?;
                let batch = self.apply_state.admit_batch(entry);
                let requests = claim(entry, batch.is_some(), &self.apply_state.origins, effects);
                admitted.push(CommittedEntry { entry: entry.clone(), digest, batch, requests, skipped });

                next = entry.index.next();
                bytes = bytes.saturating_add(entry.counted_bytes());
                if next > last {
                    return Ok((entry.index, entry.term));
                }
                // A digest needs the state after exactly its entry, so the task must end there.
                if bytes >= ENTRY_BYTES_MAX || next_digest == Some(entry.index) {
                    self.waiting_work.push_front(WaitingWork::Apply { first: next, last });
                    return Ok((entry.index, entry.term));
                }
            }
        }
    }

    /// Returns the fault for a step that this server has applied, although it had to be skipped.
    fn skip_missed(&self, node: &Node<impl Storage>, step: ApplyStep) -> Fault {
        // If a database or a snapshot has the effect of the step, a restart alone does not undo it.
        let is_stored = self.facts.is_durable || step.index <= node.log().snapshot_index();
        Fault::SkipMissed { step, is_stored }
    }

    /// Encodes the position after the entry that was admitted last, which has this index and term. Empty unless the
    /// state is in a database.
    fn position_after(&self, node: &Node<impl Storage>, index: LogIndex, term: Term, applied_bytes: usize) -> Bytes {
        if !self.facts.is_durable {
            return Bytes::new();
        }
        let mut position = StoredPosition::new(node, index, term, &self.apply_state);
        position.applied_bytes = applied_bytes;
        position.to_bytes()
    }

    /// Takes back the state machine, and the results of its work.
    pub(in crate::replica) fn finish_task(
        &mut self,
        node: &Node<impl Storage>,
        task: MachineTask<M>,
        effects: &mut Effects,
    ) -> TaskResult {
        let MachineTask { applier, snapshot, frozen, work, placeholder, mut replies, mut events, backup: _ } = task;
        let work_done = applier.facts.usage.work_done.wrapping_sub(self.facts.usage.work_done);
        self.facts = applier.facts;
        self.applier = Some(applier);
        self.timer.stop();
        effects.replies.append(&mut replies);
        effects.events.append(&mut events);
        self.update_comparisons(node, effects);

        let frozen = snapshot.zip(frozen).map(|(id, (digest, state))| (id, digest, state));
        let mut result = TaskResult { work_bytes: 0, flushed: None, frozen };
        match work {
            TaskWork::Applied(applied @ Event::Applied(_)) => {
                // A restart repeats the work since the last snapshot. So costly commands bring the next snapshot
                // closer, even if they are small (fault P6).
                result.work_bytes = usize::try_from(work_done / WORK_PER_BYTE).unwrap_or(usize::MAX);
                result.flushed = placeholder;
                effects.tell_node(applied);
            }
            // A fault comes first, so that the node appends no report of a wrong state.
            TaskWork::Applied(fault) => effects.halt_node(fault),
            TaskWork::Restored(event) => effects.tell_node(event),
            TaskWork::RestoreRejected(index, error) => {
                effects.notice(Notice::SnapshotNotRestored { index, reason: error.what });
                effects.tell_node(Event::RestoreFailed(index));
            }
            TaskWork::Digested(report, whole) => self.comparisons.finish_digest(node, report, whole, effects),
            TaskWork::DryRunEnded(version, report) => self.dry_runs.finish(version, report, effects),
            // There was no such work, or the task has not run.
            TaskWork::None
            | TaskWork::Apply(..)
            | TaskWork::Restore(..)
            | TaskWork::Digest(_)
            | TaskWork::DryRun(..) => {}
        }
        result
    }
}

/// An upgrade makes a snapshot due at once, so that a later release need not support the previous version.
fn bytes_towards_compaction(committed: &CommittedEntry) -> usize {
    if committed.batch.is_some_and(|batch| batch.is_upgrade()) { usize::MAX } else { committed.entry.counted_bytes() }
}

/// The least time between two tasks that nobody waits for. No timer ends it: the next input or tick does.
const TASK_INTERVAL: Duration = Duration::from_millis(5);

/// The same on a busy host, where each group gets entries less often. With 256 groups, this saves a tenth of the CPU
/// time.
const BUSY_TASK_INTERVAL: Duration = Duration::from_millis(60);

/// Limits the memory for the entries of a task. A single larger entry is still applied.
const ENTRY_BYTES_MAX: usize = 16 << 20;

/// This much [work](crate::machine::MachineUsage::work_done) counts as one byte towards the next snapshot. An interval
/// of 64 MiB then stands for about five seconds of replay after a restart.
const WORK_PER_BYTE: u64 = 64;
