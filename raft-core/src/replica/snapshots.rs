//! Snapshots and disk space: compacts the log (§7), and keeps the disk from filling up.
//!
//! This part owns the snapshot that is being created, the interval until the next one, and the reports of low disks. It
//! promises that only a verified snapshot replaces the log, and that a lack of space refuses or drops data before a
//! write can fail. The two belong together, because a snapshot both needs space and frees it.
//!
//! | file | content |
//! |---|---|
//! | `compaction.rs` | decides when the log is compacted, and when a snapshot is needed |
//! | `creation.rs` | the phases of one snapshot |
//! | `task.rs`, `pace.rs` | its work on other threads, and how fast it's written |
//! | `growth.rs` | refuses writes that add data while deletes and a snapshot still fit, and enforces the quota |
//! | `free_space.rs` | drops all data once the disk is full |

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::chunks::SnapshotId;
use super::permit::Permit;
use super::request::Limits;
use crate::traits::state_machine::{CheckCommand, MachineUsage};
use crate::types::NodeId;
use crate::types::message::SnapshotMeta;
use crate::types::version::Versions;
use compaction::Compaction;
use creation::{NewSnapshot, Phase};
use growth::Growth;
use task::SnapshotTask;

mod compaction;
mod creation;
mod free_space;
mod growth;
mod pace;
pub(super) mod task;

/// The snapshots and the disk space of one replica.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// Its interval between two snapshots is this group's share of the host's.
    limits: Limits,
    /// Whether the state is in a database.
    is_durable: bool,
    /// Shows whether the commands in a received entry may grow the state.
    check_command: CheckCommand,
    versions: Versions,
    /// For creating or receiving a snapshot.
    permit: Permit,
    /// The snapshot that this server is creating.
    new: Option<NewSnapshot>,
    /// Whether a snapshot was requested while it could not begin.
    is_requested: bool,
    /// The number of snapshots begun since the start. It tells apart two attempts at the same index.
    attempts: u64,
    /// Tasks that free the states of cancelled snapshots. That takes too long for the event loop (fault P9).
    discard_tasks: Vec<SnapshotTask>,
    /// The number of tasks that were taken, and are not finished.
    running_tasks: usize,
    /// The bytes of the received snapshot that the current restore has read.
    restored_bytes: u64,
    compaction: Compaction,
    growth: Growth,
    /// Whether this server has tried to give up its leadership since its disk became full.
    transferred_when_full: bool,
    /// Whether the last message with entries or a chunk was dropped for lack of space.
    is_dropping_data: bool,
}

/// The state machine at the start of the server.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadedState {
    pub(super) is_durable: bool,
    pub(super) check_command: CheckCommand,
    pub(super) versions: Versions,
    /// The size of the installed snapshot, or 0 if that's unknown.
    pub(super) snapshot_bytes: u64,
    /// The size of the entries that it has applied since the last compaction.
    pub(super) applied_bytes: usize,
}

/// The state machine's status, from which the timing of a snapshot follows.
#[derive(Clone, Copy, Debug)]
pub(super) struct MachineState {
    pub(super) usage: MachineUsage,
    /// Whether a task on another thread has it. Its state may be changing then.
    pub(super) is_away: bool,
    /// Whether the state is still being loaded or checked after the start.
    pub(super) is_starting: bool,
    /// Whether a backup holds the one frozen state that a database may have.
    pub(super) is_in_backup: bool,
    /// Whether a dry run waits for the running snapshot.
    pub(super) is_dry_run_ready: bool,
    /// Whether the servers' digests differ, or are still to be compared.
    pub(super) is_unverified: bool,
}

impl Snapshots {
    pub(super) fn new(limits: Limits, installed: &SnapshotMeta, state: LoadedState) -> Self {
        Self {
            limits,
            is_durable: state.is_durable,
            check_command: state.check_command,
            versions: state.versions,
            permit: Permit::default(),
            new: None,
            is_requested: false,
            attempts: 0,
            discard_tasks: Vec::new(),
            running_tasks: 0,
            restored_bytes: 0,
            compaction: Compaction::new(installed, state.snapshot_bytes, state.applied_bytes),
            growth: Growth::default(),
            transferred_when_full: false,
            is_dropping_data: false,
        }
    }

    /// Sets the size of the applied entries after which the log is compacted.
    pub(super) const fn set_interval(&mut self, bytes: Option<usize>) {
        self.limits.snapshot_every_bytes = bytes;
    }

    pub(super) const fn permit(&self) -> Permit {
        self.permit
    }

    pub(super) const fn permit_mut(&mut self) -> &mut Permit {
        &mut self.permit
    }

    /// Lets the running snapshot write its next round.
    pub(super) const fn tick(&mut self) {
        if let Some(snapshot) = &mut self.new {
            snapshot.pace.tick();
        }
    }

    pub(super) const fn is_creating(&self) -> bool {
        self.new.is_some()
    }

    /// The snapshot that waits for the state machine to freeze its state.
    pub(super) fn to_freeze(&self) -> Option<SnapshotId> {
        self.new.as_ref().filter(|snapshot| snapshot.phase == Phase::Freezing).map(|snapshot| snapshot.id)
    }

    pub(super) fn next_task(&mut self) -> Option<SnapshotTask> {
        let task = self.discard_tasks.pop().or_else(|| self.new.as_mut()?.task.take())?;
        self.running_tasks += 1;
        Some(task)
    }

    /// The size of the entries that were applied since the last compaction.
    pub(super) const fn applied_bytes(&self) -> usize {
        self.compaction.applied_bytes
    }

    /// Brings the next compaction closer by this size.
    pub(super) const fn count_applied(&mut self, bytes: usize) {
        self.compaction.applied_bytes = self.compaction.applied_bytes.saturating_add(bytes);
    }

    /// Records that the database has flushed, so that the log may be compacted up to this placeholder.
    pub(super) fn on_flushed(&mut self, placeholder: Box<SnapshotMeta>) {
        self.compaction.flushed = Some(placeholder);
    }

    /// Records that the state machine is about to restore a received snapshot.
    pub(super) const fn begin_restore(&mut self) {
        self.restored_bytes = 0;
    }

    /// Begins the next interval after a restore of this size, at the same entry as that of the `leader`.
    pub(super) const fn on_restored(&mut self, bytes: u64, leader: Option<NodeId>) {
        self.compaction.applied_bytes = 0;
        self.compaction.snapshot_bytes = bytes;
        self.compaction.in_step_with = leader;
    }

    pub(super) fn on_leader_changed(&mut self) {
        self.growth.forget_reports();
        self.is_dropping_data = false;
    }
}

/// The space that a snapshot needs. `None` if the state machine reports no size.
fn total_size(usage: &MachineUsage) -> Option<u64> {
    usage.size.map(|size| size.saturating_add(usage.reclaimable_size))
}
