//! What the router computes from several parts: the views for callers, and the values that one part needs from others.

use core::time::Duration;

use super::Replica;
use super::clocks::Timers;
use super::machine::Machine;
use super::machine::backup::BackupReceiver;
use super::permit::Permit;
use super::reads::Freshness;
use super::request::Outcome;
use super::snapshots::MachineState;
use super::writes::{FollowerState, LeaderState, TargetState};
use crate::node::Node;
use crate::node::status::SnapshotProgress;
use crate::traits::state_machine::CommandNeeds;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::Stamp;
use crate::types::error::Obstacle;
use alloc::boxed::Box;

// The views for callers.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Returns how far the log time is behind the clock of this leader, if a timer needs a new entry. Returns `None` if
    /// none does, or if this server does not lead.
    #[must_use]
    pub fn timer_lag(&self) -> Option<Duration> {
        self.clocks.timer_lag(&self.node, timers(&self.machine, &self.node))
    }

    /// Whether to pass a write of this size to the replica now. Otherwise keep it until earlier ones are applied: it
    /// would be refused as [`Overloaded`](crate::error::Refusal::Overloaded), or would delay the
    /// [urgent](CommandNeeds::is_urgent) commands behind it. There is always room for a write that would be refused
    /// anyway, because it's too large or because this server refuses all writes.
    #[must_use]
    pub fn has_room(&self, bytes: usize, needs: &CommandNeeds) -> bool {
        self.writes.has_room(&self.node, bytes, needs, self.target_state())
    }

    /// Returns the *cost* of a command: one number for its work, its size and its growth.
    #[must_use]
    #[doc(hidden)]
    pub fn cost_of(&self, bytes: usize, needs: &CommandNeeds) -> u64 {
        self.writes.cost_of(bytes, needs, self.target_state())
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
        Stamp {
            version: self.upgrades.version_for_stamp(&self.node, self.machine.apply_state()),
            adopts_new_rules,
            ..self.clocks.stamp()
        }
    }

    /// Returns the outcome of an activation that ends now, if this server has the entry that activates `version`, or a
    /// leader has confirmed it. It must not suggest that nothing was done.
    pub(super) fn outcome_of_activation(&self, version: u32, is_confirmed: bool) -> Option<Outcome> {
        if version <= self.machine.migrated_version() {
            return Some(Outcome::Done);
        }
        let version = if is_confirmed || version <= self.machine.active_version() {
            version
        } else if self.machine.has_failed_to_migrate(&self.node) && self.machine.facts().versions.contains(version) {
            // An activation is committed, but perhaps of a lower version than the requested one.
            self.machine.migrated_version() + 1
        } else {
            return None;
        };
        let id = self.node.id();
        let obstacle = match self.machine.fault(&self.node) {
            Some(fault) => Obstacle::Halted { id, version, fault: Box::new(fault) },
            None => Obstacle::Migrating { id, version },
        };
        Some(Outcome::Blocked(Box::new(obstacle)))
    }

    pub(super) fn target_state(&self) -> TargetState {
        TargetState {
            refusal: self.machine.refusal(&self.node),
            active_version: self.machine.active_version(),
            has_size: self.machine.facts().usage.size.is_some(),
        }
    }

    pub(super) fn leader_state(&self) -> LeaderState {
        let Self { node, machine, clocks, .. } = self;
        LeaderState {
            is_blocked: machine.blocked_at(node).is_some(),
            is_machine_behind: machine.is_behind(node),
            has_date: !clocks.awaits_second_clock(node),
            is_disk_writing: self.stepper.is_writing(),
            is_timer_due: clocks.is_timer_due(node, timers(machine, node)),
        }
    }

    pub(super) fn follower_state(&self) -> FollowerState {
        FollowerState { time: self.clocks.monotonic(), is_leaving: self.is_leaving() }
    }

    /// Returns the size of the batches that may be proposed or forwarded now.
    pub(super) fn due_bytes(&self) -> usize {
        match self.node.as_leader() {
            Some(_) => self.writes.bytes_to_propose(&self.node, self.leader_state()),
            None => self.writes.bytes_to_forward(&self.node, self.follower_state()),
        }
    }

    /// Returns the size of all entries that wait for this leader's log, or 0 on another server.
    pub(super) fn proposal_bytes(&self) -> usize {
        self.node.as_leader().map_or(0, |_| self.writes.proposal_bytes(self.leader_state()))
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
