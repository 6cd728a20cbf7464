//! The values that combine several parts: the views for callers, and the inputs of each part.

use core::time::Duration;

use super::Replica;
use super::clocks::Timers;
use super::hosting::Rest;
use super::machine::Machine;
use super::machine::backup::BackupReceiver;
use super::members::Fitness;
use super::members::origin::Migration;
use super::outputs::LoopStatus;
use super::permit::Permit;
use super::readiness::Hindrances;
use super::reads::Freshness;
use super::request::{Deadline, StateAccess};
use super::snapshots::MachineState;
use super::stop::OpenWork;
use super::writes::{FollowerState, LeaderState, TargetState};
use crate::node::Node;
use crate::node::status::SnapshotProgress;
use crate::node::status::Status;
use crate::traits::state_machine::CommandNeeds;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::address_book::PeerAddress;
use crate::types::config::FormerMembership;
use crate::types::entry::batch::Stamp;
use crate::types::error::Refusal;
use crate::types::readiness::Readiness;
use alloc::collections::BTreeMap;

// The views for callers.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The status, for operators and metrics.
    #[must_use]
    pub fn status(&self) -> Status {
        let status = self.node.status();
        // Whether the quota or a lack of space stops writes that add data, with 0 further bytes pending.
        let growth_refusal = self.snapshots.growth_refusal(&self.node, 0, &self.machine.facts().usage);
        Status {
            readiness: self.readiness(),
            read_readiness: self.read_readiness(),
            has_free_space: status.has_free_space && growth_refusal != Some(Refusal::DiskFull),
            state_bytes: self.machine.facts().usage.size,
            growth_refusal,
            members: self.members.statuses(&self.node),
            is_changing: self.members.is_changing(&self.node),
            snapshot_progress: self.snapshots.progress(&self.node),
            version: self.machine.apply_state().version(),
            upgrade: self.upgrades.pending_upgrade(&self.node, self.machine.apply_state()),
            skipped: self.machine.apply_state().skipped.clone(),
            fault: self.machine.fault(&self.node),
            ..status
        }
    }

    /// The status for the runtime, after a poll.
    #[must_use]
    #[doc(hidden)]
    #[inline]
    pub fn loop_status(&self) -> LoopStatus {
        LoopStatus {
            unix_time: self.clocks.unix_time(),
            state_updates: self.machine.facts().updates,
            idle_ticks: self.hosting.idle_ticks(),
            may_be_deleted: self.members.may_be_deleted(&self.node),
            has_backup_state: self.machine.facts().has_backup_state,
            has_frozen_state: self.snapshots.has_work() || self.machine.is_frozen_for_backup(),
        }
    }

    /// The protocol state and the log.
    #[must_use]
    pub const fn node(&self) -> &Node<S> {
        &self.node
    }

    /// The storage, for example to flush or close it. Only the replica may write to it.
    pub const fn storage_mut(&mut self) -> &mut S {
        self.node.storage_mut()
    }

    /// The state machine, as of the last applied entry. `None` while a [`MachineTask`](super::MachineTask) has it.
    #[must_use]
    pub fn machine(&self) -> Option<&M> {
        self.machine.get()
    }

    /// The number of commands applied since the start, without those of a running [`MachineTask`](super::MachineTask).
    #[must_use]
    pub const fn applied_commands(&self) -> u64 {
        self.machine.facts().commands
    }

    /// The transport.
    pub const fn transport_mut(&mut self) -> &mut T {
        &mut self.transport
    }

    /// The commands that are not proposed or forwarded yet, oldest first.
    #[doc(hidden)]
    pub fn queued_commands(&self) -> impl Iterator<Item = &[u8]> {
        self.writes.unsent_commands()
    }

    /// Whether no write is in progress, no command is ready to be sent, and the state machine has no work. Always
    /// `true` once the server has halted.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.node.is_halted()
            || (!self.stepper.is_writing() && self.due_bytes() == 0 && self.machine.is_idle(&self.node))
    }

    /// Whether the state machine may be read now. It's [`Starting`](StateAccess::Starting) at first.
    #[must_use]
    pub fn access(&self) -> StateAccess {
        self.machine.access(&self.node)
    }

    /// Whether this server has a leader, has caught up, and takes part in writes. Unlike [`status`](Self::status), this
    /// allocates nothing.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        self.readiness.readiness(&self.node, self.hindrances(), self.members.awaits_former_vote(&self.node))
    }

    /// Whether a request with this deadline would end now. Use it for the writes that wait for [room](Self::has_room).
    #[must_use]
    pub fn is_overdue(&self, deadline: Deadline) -> bool {
        self.callers.is_overdue(&self.node, deadline, self.clocks.uptime())
    }

    /// Returns how far the log time is behind the clock of this leader, if a timer needs a new entry. Returns `None` if
    /// none does, or if this server does not lead.
    #[must_use]
    pub fn timer_lag(&self) -> Option<Duration> {
        self.clocks.timer_lag(&self.node, timers(&self.machine, &self.node))
    }

    /// The addresses of all other servers to which this one may send: the members, the leader, and up to 16 servers
    /// that have recently contacted it or were removed. The replica passes them to [`Transport::set_peers`].
    #[must_use]
    pub fn peers(&self) -> BTreeMap<NodeId, PeerAddress> {
        self.members.peers(&self.node)
    }

    /// Whether this server was removed from the cluster or [replaced](Self::is_replaced), and leaders have confirmed
    /// that for 33 election timeouts. Stop it then. A server with an empty log waits to be added instead.
    #[must_use]
    pub const fn is_removed(&self) -> bool {
        self.members.is_removed()
    }

    /// Whether this server was a member and no longer is, so that it refuses reads and writes. It may still be added
    /// again.
    #[must_use]
    #[doc(hidden)]
    pub fn has_left(&self) -> bool {
        self.members.has_left(&self.node)
    }

    /// Whether this server is empty, has no leader, and founds no cluster by itself. It may have to be added first.
    #[must_use]
    #[doc(hidden)]
    pub fn waits_to_join(&self) -> bool {
        let joins = self.node.is_empty() && self.node.hard_state().has_joined && self.node.leader().is_none();
        joins || self.members.is_outsider(&self.node)
    }

    /// Whether another disk responds as the member with this server's id, by the last response of a leader of its
    /// lineage.
    #[must_use]
    pub const fn is_replaced(&self) -> bool {
        self.members.is_replaced()
    }

    /// Returns the membership to which this server is returning with a new disk, or the one that has halted it with
    /// [`Fault::OtherCluster`](crate::error::Fault::OtherCluster). Store it when it changes, and pass it to the next start
    /// as [`Config::rejoin`](crate::Config::rejoin). Otherwise a restart delays the rejoin, or undoes the halt.
    #[must_use]
    pub const fn former_membership(&self) -> Option<FormerMembership> {
        self.members.former_membership(&self.node)
    }

    /// Whether this server has a new disk, and does not have its role again yet.
    #[must_use]
    pub const fn is_rejoining(&self) -> bool {
        self.members.is_rejoining(&self.node)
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
    pub(crate) fn cost_of(&self, bytes: usize, needs: &CommandNeeds) -> u64 {
        self.writes.cost_of(bytes, needs, self.target_state())
    }

    /// Makes one of the next tasks pass the [state for a backup](StateMachine::backup) to `receiver`. It includes all
    /// entries that are applied now.
    #[doc(hidden)]
    pub fn capture_backup(&mut self, receiver: BackupReceiver) {
        if !self.node.is_halted() {
            self.machine.request_backup(receiver);
        }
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

// The views for the scheduler of a host.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    pub(crate) fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.snapshots.progress(&self.node)
    }

    pub(crate) const fn snapshot_permit_mut(&mut self) -> &mut Permit {
        self.snapshots.permit_mut()
    }

    pub(crate) fn is_seeking_leadership(&self) -> bool {
        self.members.is_seeking_leadership()
    }

    pub(crate) const fn transfer_permit_mut(&mut self) -> &mut Permit {
        self.members.transfer_permit_mut()
    }

    /// The size of the commands that wait in this server.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.writes.pending_bytes().max(self.proposal_bytes())
    }

    /// Whether a write is in progress, or is about to begin.
    pub(crate) fn is_writing(&self) -> bool {
        (self.stepper.is_writing() || self.proposal_bytes() > 0) && !self.node.is_halted()
    }

    /// Plans the rest of this replica, which has received the ticks of its host up to `last`.
    pub(crate) fn rest(&self, last: u64) -> Rest {
        // Each tick checks the deadline of a stop, the timers, and the work that needs a permit. A routine snapshot
        // may wait for minutes, so the scheduler decides about that.
        let needs_each_tick = self.stop.has_begun()
            || self.machine.facts().next_deadline.is_some()
            || self.members.is_seeking_leadership()
            || self.members.transfer_permit().is_in_use()
            || self.snapshots.permit() == Permit::Urgent
            || self.snapshot_progress().is_some();
        if needs_each_tick {
            return Rest::default();
        }
        self.hosting.rest(&self.node, last, !self.callers.is_empty(), !self.is_idle())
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
        FollowerState { time: self.clocks.monotonic(), is_leaving: self.members.is_leaving(&self.node) }
    }

    /// Returns the size of the batches that may be proposed or forwarded now.
    pub(super) fn due_bytes(&self) -> usize {
        match self.node.as_leader() {
            Some(_) => self.writes.bytes_to_propose(&self.node, self.leader_state()),
            None => self.writes.bytes_to_forward(&self.node, self.follower_state()),
        }
    }

    /// Returns the size of all entries that wait for this leader's log, or 0 on another server.
    fn proposal_bytes(&self) -> usize {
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

    pub(super) fn fitness(&self) -> Fitness {
        let Self { node, snapshots, .. } = self;
        let is_ready = self.read_readiness() == Readiness::Ready && !self.readiness.has_write_stall();
        Fitness {
            is_working: is_ready && !self.machine.is_stalled(node) && node.has_free_space(),
            is_low: snapshots.is_low(),
            is_low_alone: snapshots.is_low_alone(node),
        }
    }

    pub(super) fn migration(&self) -> Migration {
        let Self { node, machine, .. } = self;
        Migration {
            id: node.id(),
            supported: machine.facts().versions,
            active: machine.active_version(),
            migrated: machine.migrated_version(),
            has_failed: machine.has_failed_to_migrate(node),
            fault: machine.fault(node),
        }
    }

    fn hindrances(&self) -> Hindrances {
        Hindrances {
            is_blocked: self.machine.blocked_at(&self.node).is_some(),
            is_disputed: self.machine.dispute().is_some(),
            awaits_comparison: self.machine.awaits_digest_entry(&self.node),
            has_left: self.has_left(),
        }
    }

    pub(super) fn read_readiness(&self) -> Readiness {
        self.readiness.read_readiness(&self.node, self.hindrances())
    }

    pub(super) fn open_work(&self) -> OpenWork {
        let clients = self.callers.clients();
        OpenWork {
            has_connections: clients.are_connected,
            has_requests: clients.have_queued_writes || self.callers.has_reads_or_writes(),
            time_without_progress: self.callers.time_without_progress(self.clocks.uptime()),
            awaits_digest_entry: self.machine.awaits_digest_entry(&self.node),
            is_busy: !self.is_idle(),
        }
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
