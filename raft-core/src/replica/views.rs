//! What the router computes from several parts: the views for callers, and the values that one part needs from others.

use core::time::Duration;

use super::Replica;
use super::clocks::Timers;
use super::machine::Machine;
use super::machine::backup::BackupReceiver;
use super::permit::Permit;
use super::reads::Freshness;
use super::snapshots::MachineState;
use crate::node::Node;
use crate::node::status::SnapshotProgress;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::Stamp;

// The views for callers.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Returns how far the log time is behind the clock of this leader, if a timer needs a new entry. Returns `None` if
    /// none does, or if this server does not lead.
    #[must_use]
    pub fn timer_lag(&self) -> Option<Duration> {
        self.clocks.timer_lag(&self.node, timers(&self.machine, &self.node))
    }

    /// The time since 1970 by the voters' wall clocks, as of the last [`poll`](Self::poll). It's this server's own
    /// clock while it has no other reading.
    #[must_use]
    #[doc(hidden)]
    pub fn unix_time(&self) -> Duration {
        self.clocks.unix_time()
    }

    /// Whether the state machine provides [its own state for backups](StateMachine::backup).
    #[must_use]
    #[doc(hidden)]
    pub const fn has_backup_state(&self) -> bool {
        self.machine.facts().has_backup_state
    }

    /// Makes one of the next tasks pass that state to `receiver`. It includes all entries that are applied now.
    #[doc(hidden)]
    pub fn capture_backup(&mut self, receiver: BackupReceiver) {
        if !self.node.is_halted() {
            self.machine.request_backup(receiver);
        }
    }

    /// Whether a snapshot or a backup is in progress that has frozen the state, or is about to.
    #[must_use]
    #[doc(hidden)]
    pub fn has_frozen_state(&self) -> bool {
        self.snapshots.has_work() || self.machine.is_frozen_for_backup()
    }

    /// Keeps the snapshot and the log for a backup, as [`snapshot_chunk`](Self::snapshot_chunk) does.
    #[doc(hidden)]
    pub fn delay_compaction(&mut self) {
        // Such a backup needs neither, and the request would make the database write a snapshot to the storage.
        if self.machine.facts().is_durable && self.machine.facts().has_backup_state {
            return;
        }
        // Reading any chunk keeps them for a while, so one byte is enough.
        drop(self.snapshot_chunk(0, 1));
    }
}

// The values for the parts.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The stamp for the batches that this leader appends now.
    pub(super) fn stamp(&self) -> Stamp {
        let adopts_new_rules = self.machine.apply_state().version() == 0;
        Stamp { version: self.version_for_stamp(), adopts_new_rules, ..self.clocks.stamp() }
    }

    pub(super) fn freshness(&self) -> Freshness {
        // A halted server reports the halt instead of a dispute, as it does for a write: the node refuses the read.
        if self.node.is_halted() {
            return Freshness { awaits_leader_time: false, refusal: None };
        }
        // A server with a full disk cannot store the entry with the time of the leader.
        let awaits_leader_time = self.machine.has_time_of_earlier_term(&self.node) && self.node.has_free_space();
        Freshness { awaits_leader_time, refusal: self.machine.dispute() }
    }

    pub(super) fn machine_state(&self) -> MachineState {
        let Self { node, machine, .. } = self;
        MachineState {
            usage: machine.facts().usage,
            is_away: machine.is_away(),
            is_starting: machine.is_starting(node),
            is_in_backup: machine.is_database_in_backup(),
            is_dry_run_ready: machine.is_dry_run_ready(),
            is_unverified: machine.dispute().is_some() || machine.awaits_digest_entry(node),
        }
    }

    pub(crate) fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.snapshots.progress(&self.node)
    }

    pub(crate) const fn snapshot_permit_mut(&mut self) -> &mut Permit {
        self.snapshots.permit_mut()
    }

    pub(super) fn is_timer_due(&self) -> bool {
        self.clocks.is_timer_due(&self.node, timers(&self.machine, &self.node))
    }
}

/// The timers of the applied state.
pub(super) fn timers<'a>(machine: &'a Machine<impl StateMachine>, node: &Node<impl Storage>) -> Timers<'a> {
    Timers {
        state: machine.apply_state(),
        next_deadline: machine.facts().next_deadline,
        has_time_of_earlier_term: machine.has_time_of_earlier_term(node),
        state_bytes: machine.facts().usage.size,
    }
}
