//! The work of the state machine, which may run on another thread.
//!
//! A command may take longer than an election timeout, and must not cost a leader its leadership (fault P4). So a
//! [`Replica`] hands out this work as [`MachineTask`]s, and continues with the protocol while a task runs:
//!
//! ```text
//!   event loop     next_task ───┐     continues with the protocol     ┌──> Input::Finished
//!   other thread                └──────────────> run ─────────────────┘
//! ```
//!
//! At most one task exists at a time, because it owns the state machine. A task
//!
//! 1. *freezes* the state for a snapshot or a backup, if one is due: it takes a view that later commands do not change.
//!    This comes first, because the replica has already recorded which entry that view covers;
//! 2. applies committed entries, restores a received snapshot, computes a digest for a comparison, or makes a dry run.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;

use super::applier::{Applier, Commit, CommittedEntry};
use super::backup::BackupCapture;
use super::digests::OwnDigests;
use super::dry_run::DryRunReport;
use super::panics::catch_inspection;
use crate::replica::Replica;
use crate::replica::request::{Outcome, Reply};
use crate::replica::snapshot::Phase;
use crate::replica::snapshot::task::{SnapshotId, SnapshotRequest};
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::{Fault, RestoreError, StorageError};
use crate::types::event::Event;
use crate::types::message::{SnapshotMeta, StateDigest, StateReport};
use crate::types::notice::Notice;
use crate::types::{Digest, LogIndex, Payload, Term};

/// Work of a state machine: see [`Task`](crate::replica::Task).
#[derive(Debug)]
pub struct MachineTask<M> {
    applier: Applier<M>,
    /// The snapshot for which the task freezes the state.
    snapshot: Option<SnapshotId>,
    /// The digest and the frozen state, once the task has run.
    frozen: Option<(Digest, FrozenState)>,
    backup: Option<Box<BackupCapture>>,
    work: TaskWork,
    /// The placeholder to install if the work succeeds: a snapshot without bytes, which compacts the log of a state
    /// that is in a database.
    placeholder: Option<Box<SnapshotMeta>>,
    /// The replies to the requests of this server whose commands are in the task.
    replies: VecDeque<Reply>,
    /// The fault, if the state could not be frozen.
    events: VecDeque<Event>,
}

/// The second part of a task. `run` replaces each kind of work with its result.
#[derive(Debug)]
enum TaskWork {
    /// The task at most freezes the state.
    None,
    /// Entries to apply. With an error, such as a failed read of the log, none is applied.
    Apply(Vec<CommittedEntry>, Result<Commit, Fault>),
    /// The event for the node: the entries are applied, or a fault. A digest that fails also ends here.
    Applied(Event),
    /// A received snapshot to restore, with the position for a database.
    Restore(Box<SnapshotMeta>, Bytes),
    /// The event for the node: the snapshot is restored, or a fault.
    Restored(Event),
    /// The state machine has rejected the snapshot of this entry, and its state is unchanged.
    RestoreRejected(LogIndex, RestoreError),
    /// A digest to compute. The current state is that after this entry.
    Digest(LogIndex),
    /// The report with the comparable part of the digest, and the whole digest.
    Digested(StateReport, Digest),
    /// The migrations up to this version to try. The current state is that after this entry.
    DryRun(u32, LogIndex),
    /// That version, and the result.
    DryRunEnded(u32, DryRunReport),
}

/// Work that the node has ordered, and that no task has taken yet.
#[derive(Debug)]
pub(crate) enum WaitingWork {
    Apply { first: LogIndex, last: LogIndex },
    Restore(Box<SnapshotMeta>),
}

impl<M: StateMachine> MachineTask<M> {
    /// Does the work. A restore reads its snapshot through `serve`.
    pub(in crate::replica) fn run(
        mut self,
        serve: &mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>,
    ) -> Self {
        if let Some((index, _)) = self.snapshot {
            // The new snapshot holds no data yet that has left the state.
            self.applier.facts.usage.retained_size = 0;
            let Applier { machine, facts, version, .. } = &self.applier;
            match catch_inspection(index, "the digest", || machine.digest().comparable(facts.versions, *version)) {
                Ok(digest) => self.frozen = Some((digest, machine.snapshot())),
                Err(fault) => self.events.push_back(fault.into()),
            }
        }

        if let Some(backup) = self.backup.take() {
            backup.run(&self.applier);
        }

        let work = core::mem::replace(&mut self.work, TaskWork::None);
        match work {
            TaskWork::None
            | TaskWork::Applied(_)
            | TaskWork::Restored(_)
            | TaskWork::RestoreRejected(..)
            | TaskWork::Digested(..)
            | TaskWork::DryRunEnded(..) => {}
            TaskWork::DryRun(version, index) => {
                self.work = TaskWork::DryRunEnded(version, self.applier.dry_run(index, version));
            }
            TaskWork::Digest(index) => self.work = self.digest(index),
            TaskWork::Apply(entries, commit) => self.work = TaskWork::Applied(self.apply(entries, commit)),
            TaskWork::Restore(meta, position) => {
                // A received snapshot has the attempt number 0.
                let mut read = |offset| serve(SnapshotRequest::read((meta.last_included_index, 0), offset));
                self.work = match self.applier.restore_received(&meta, &position, &mut read) {
                    Ok(event) => TaskWork::Restored(event),
                    Err(error) => TaskWork::RestoreRejected(meta.last_included_index, error),
                };
            }
        }
        self
    }

    /// The state machine, for reads while the task waits for its thread.
    #[must_use]
    pub const fn machine(&self) -> &M {
        &self.applier.machine
    }

    /// Whether the state must not be read: the task has yet to check it against a recorded digest, or has found it
    /// wrong.
    #[must_use]
    #[doc(hidden)]
    pub fn is_state_unverified(&self) -> bool {
        match &self.work {
            // Only these faults show that the state differs from that of the other servers.
            TaskWork::Applied(Event::MachineFailed(fault)) => {
                matches!(**fault, Fault::ReplayDiffers { .. } | Fault::StateDiverged { .. })
            }
            TaskWork::Apply(..) => self.applier.digests.as_ref().is_some_and(OwnDigests::is_replaying),
            TaskWork::Restore(..) | TaskWork::DryRun(..) => true,
            TaskWork::DryRunEnded(_, report) => report.fault.is_some(),
            // An unsupported version is detected before the restore changes the state. Any other fault may leave a
            // wrong one.
            TaskWork::Restored(Event::MachineFailed(fault)) => !matches!(**fault, Fault::Version(_)),
            _ => false,
        }
    }

    /// Computes the digest of the state after the entry at `index`, for the report to the leader.
    fn digest(&mut self, index: LogIndex) -> TaskWork {
        match (self.applier.digest(index), &mut self.applier.digests) {
            (Ok(whole), Some(digests)) => {
                let state = whole.comparable(self.applier.facts.versions, self.applier.version);
                TaskWork::Digested(digests.report(StateDigest { index, state }), whole)
            }
            (Ok(_), None) => TaskWork::None,
            (Err(fault), _) => TaskWork::Applied(fault.into()),
        }
    }

    /// Applies the entries until one fails, and returns the event for the node.
    fn apply(&mut self, mut entries: Vec<CommittedEntry>, commit: Result<Commit, Fault>) -> Event {
        let result = commit.and_then(|commit| {
            for entry in &mut entries {
                self.applier.apply(entry, &mut self.replies)?;
            }
            Ok(commit)
        });

        // Requests are left only after a fault. Their entries are committed, so other servers may still apply them.
        let not_applied = entries.into_iter().flat_map(|entry| entry.requests).flatten();
        self.replies.extend(not_applied.map(|request| Reply { request, outcome: Outcome::Unknown }));
        self.applier.commit(result, &mut self.replies)
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Takes the next work of the state machine. Returns `None` if there is none, or if another task is not finished.
    pub(in crate::replica) fn take_task(&mut self) -> Option<MachineTask<M>> {
        if self.node.is_halted() || self.is_machine_away() {
            return None;
        }

        let snapshot = self.snapshot.as_ref().filter(|own| own.phase == Phase::Freezing).map(|own| own.id);
        let next_digest = self.next_digest();
        let due_digest = next_digest.filter(|index| *index <= self.node.last_applied());
        // A due digest goes first, because further entries would replace the state that it must describe.
        let dry_run = if due_digest.is_none() { self.begin_dry_run() } else { None };
        let applies_nothing = due_digest.is_some() || dry_run.is_some();
        let work = if applies_nothing { None } else { self.next_work() };
        // A dry run drops a database, which a frozen state might keep open.
        let backup = if dry_run.is_none() { self.next_backup() } else { None };
        if snapshot.is_none() && backup.is_none() && !applies_nothing && work.is_none() {
            return None;
        }

        let mut task = MachineTask {
            applier: self.applier.take()?,
            snapshot,
            frozen: None,
            backup,
            work: TaskWork::None,
            placeholder: None,
            replies: VecDeque::new(),
            events: VecDeque::new(),
        };
        if let Some(index) = due_digest {
            self.begin_digest();
            task.work = TaskWork::Digest(index);
        }
        if let Some(version) = dry_run {
            task.work = TaskWork::DryRun(version, self.node.last_applied());
        }
        let skipped_before = self.apply_state.skipped.steps.len();
        match work {
            None => {}
            Some(WaitingWork::Apply { first, last }) => self.add_entries_to_task(&mut task, first, last, next_digest),
            Some(WaitingWork::Restore(meta)) => {
                let position = self.position_of_snapshot(&meta);
                task.work = TaskWork::Restore(meta, position);
            }
        }
        self.announce_skips(skipped_before);

        // The timer detects a state machine that is slow or hangs (`apply/stall.rs`).
        let last_entry = match &task.work {
            TaskWork::Apply(_, Ok(commit)) => commit.last,
            TaskWork::Restore(meta, _) => meta.last_included_index,
            _ => self.node.last_applied(),
        };
        self.start_task_timer(last_entry);
        Some(task)
    }

    /// Takes back the state machine, and the results of its work.
    pub(in crate::replica) fn finish_task(&mut self, task: MachineTask<M>) {
        let MachineTask { applier, snapshot, frozen, work, placeholder, mut replies, mut events, backup: _ } = task;
        let work_done = applier.facts.usage.work_done.wrapping_sub(self.facts.usage.work_done);
        self.facts = applier.facts;
        self.own_writes.pending_cost.finish_applying();
        self.applier = Some(applier);
        self.effects.replies.append(&mut replies);
        self.effects.events.append(&mut events);
        // This follows the replies, because a dispute revokes them.
        self.update_digest_progress();
        match work {
            TaskWork::Applied(applied @ Event::Applied(_)) => {
                // A restart repeats the work since the last snapshot. So costly commands bring the next snapshot
                // closer, even if they are small (fault P6).
                let work_bytes = usize::try_from(work_done / WORK_PER_BYTE).unwrap_or(usize::MAX);
                self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(work_bytes);
                self.effects.tell_node(applied);
                // The database has flushed, so the log may now be compacted up to the placeholder.
                if placeholder.is_some() {
                    self.compaction.flushed = placeholder;
                }
            }
            // A fault comes first, so that the node appends no report of a wrong state.
            TaskWork::Applied(fault) => self.effects.halt_node(fault),
            TaskWork::Restored(event) => self.effects.tell_node(event),
            TaskWork::RestoreRejected(index, error) => {
                self.effects.notice(Notice::SnapshotNotRestored { index, reason: error.what });
                self.effects.tell_node(Event::RestoreFailed(index));
            }
            TaskWork::Digested(report, whole) => self.finish_digest(report, whole),
            TaskWork::DryRunEnded(version, report) => self.finish_dry_run(version, report),
            // There was no such work, or the task has not run.
            TaskWork::None
            | TaskWork::Apply(..)
            | TaskWork::Restore(..)
            | TaskWork::Digest(_)
            | TaskWork::DryRun(..) => {}
        }

        if let Some((id, (state, frozen))) = snapshot.zip(frozen) {
            self.snapshot_frozen(id, state, frozen);
        }
        self.run();
    }

    /// Whether a task has the state machine.
    pub(crate) const fn is_machine_away(&self) -> bool {
        self.applier.is_none()
    }

    /// Makes `task` apply the committed entries from `first` to `last`, or as many of them as one task may have.
    fn add_entries_to_task(
        &mut self,
        task: &mut MachineTask<M>,
        first: LogIndex,
        last: LogIndex,
        next_digest: Option<LogIndex>,
    ) {
        let mut entries = Vec::new();
        // An error also goes into the task, which then replies to the requests of the entries admitted so far.
        let commit = self.next_placeholder().map_err(Fault::from).and_then(|placeholder| {
            task.placeholder = placeholder.map(Box::new);
            let (last, term) = self.admit_entries(first, last, next_digest, &mut entries)?;
            // The log may only drop entries that a crash cannot take from the database, so a placeholder needs a flush.
            Ok(Commit { last, position: self.position_after(last, term), must_flush: task.placeholder.is_some() })
        });
        task.applier.expect_last_digest_entry(&entries);
        task.work = TaskWork::Apply(entries, commit);
    }

    /// Reads the committed entries from `first` to `last`, decides how each applies, and adds them to `admitted`.
    /// Returns the index and term of the last one added. If there are too many for one task, or a digest is due, the
    /// others wait for the next one.
    fn admit_entries(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        next_digest: Option<LogIndex>,
        admitted: &mut Vec<CommittedEntry>,
    ) -> Result<(LogIndex, Term), Fault> {
        let mut next = first;
        let mut bytes = 0_usize;
        loop {
            // One read may return only a part of the range. If it returned nothing, this loop would never end.
            let entries = self.node.entries(next, last)?;
            entries.first().ok_or(StorageError::OutOfRange { index: next, last: next.prev() })?;
            for entry in entries.iter() {
                let digest = self.node.digest(entry.index)?;
                let skipped =
                    self.panics.admit(entry, &mut self.apply_state.skipped).map_err(|step| self.skip_missed(step))?;
                let (batch, requests) = self.own_writes.admit(&mut self.apply_state, entry);
                if matches!(entry.payload, Payload::Configuration(_)) {
                    self.own_writes.refuse_if_removed(
                        entry.index,
                        &self.apply_state.origins,
                        &mut self.effects.replies,
                    );
                }

                // An upgrade makes a snapshot due at once, so that a later release need not support the previous
                // version.
                let counted_bytes =
                    if batch.is_some_and(|batch| batch.is_upgrade()) { usize::MAX } else { entry.counted_bytes() };
                self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(counted_bytes);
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
}

/// Limits the memory for the entries of a task. A single larger entry is still applied.
const ENTRY_BYTES_MAX: usize = 16 << 20;

/// This much [work](crate::machine::MachineUsage::work_done) counts as one byte towards the next snapshot. An interval
/// of 64 MiB then stands for about five seconds of replay after a restart.
const WORK_PER_BYTE: u64 = 64;
