//! The work of the state machine, which may run on another thread.
//!
//! A command may take longer than an election timeout, and must not cost a leader its leadership (fault P4). So a
//! [`Replica`](crate::Replica) hands out this work as [`MachineTask`]s, and continues with the protocol while a task
//! runs:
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
use crate::replica::chunks::{SnapshotId, SnapshotRequest};
use crate::replica::request::{Outcome, Reply};
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::StateMachine;
use crate::types::error::{Fault, RestoreError, StorageError};
use crate::types::event::Event;
use crate::types::message::{SnapshotMeta, StateDigest, StateReport};
use crate::types::{Digest, LogIndex};

/// Work of a state machine: see [`Task`](crate::replica::Task).
#[derive(Debug)]
pub struct MachineTask<M> {
    pub(super) applier: Applier<M>,
    /// The snapshot for which the task freezes the state.
    pub(super) snapshot: Option<SnapshotId>,
    /// The digest and the frozen state, once the task has run.
    pub(super) frozen: Option<(Digest, FrozenState)>,
    pub(super) backup: Option<Box<BackupCapture>>,
    pub(super) work: TaskWork,
    /// The placeholder to install if the work succeeds: a snapshot without bytes, which compacts the log of a state
    /// that is in a database.
    pub(super) placeholder: Option<Box<SnapshotMeta>>,
    /// The replies to the requests of this server whose commands are in the task.
    pub(super) replies: VecDeque<Reply>,
    /// The fault, if the state could not be frozen.
    pub(super) events: VecDeque<Event>,
}

/// The second part of a task. `run` replaces each kind of work with its result.
#[derive(Debug)]
pub(super) enum TaskWork {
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
