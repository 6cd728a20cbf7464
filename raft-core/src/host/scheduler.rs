//! Shares the resources of a host between its groups.

use super::activity::Activity;
use super::permits::Permits;
use crate::node::status::SnapshotProgress;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::GroupId;
use crate::types::action::RoleName;

/// Gives the replicas of a host their permits, and their shares of its budgets. A *permit* is the right to do work that only a few
/// groups may do at once.
///
/// * Each group gets an equal [share](super::share) of the queued and uncommitted bytes, of the cache, and of the size of log after which
///   a snapshot is due. Start each replica with the limits of the whole host.
/// * A group is *heavy* while its commands fill a quarter of its equal share. If less than half of the groups are heavy, these share one
///   half of the queued and uncommitted bytes. The shares of the others are halved.
/// * Two groups at once create or receive a snapshot. A sender needs no permit, so hosts never wait for each other in a cycle.
///   A snapshot that is received, or that a caller has requested, passes those that only compact a log.
/// * Sixteen [preferred leaders](crate::Replica::prefer_as_leader) at once ask for a transfer.
/// * While several groups write, all groups delay their [seals](Replica::seal) as a busy group does. Otherwise each batch would cost up to
///   three syncs once the disk is overloaded, because the pauses between the batches of a group grow.
#[derive(Debug, Default)]
pub struct Scheduler {
    groups: usize,
    this_tick: Demand,
    previous_tick: Demand,
    snapshots: Permits<SnapshotProgress, SNAPSHOTS_MAX>,
    transfers: Permits<(), TRANSFERS_MAX>,
}

/// Numbers of groups, as of their polls during one tick.
#[derive(Debug, Default)]
struct Demand {
    writing: usize,
    heavy: usize,
}

impl Scheduler {
    /// Begins a tick of the host. A group that had no [poll](Self::poll) during the previous tick loses its permits.
    pub fn tick(&mut self, open_groups: usize) {
        self.groups = open_groups;
        self.previous_tick = core::mem::take(&mut self.this_tick);
        self.snapshots.tick(open_groups);
        self.transfers.tick(open_groups);
    }

    /// Updates the permits and shares of a replica. Call it before each [`Replica::tick`].
    pub fn poll<S: Storage, T: Transport, M: StateMachine>(&mut self, group: GroupId, replica: &mut Replica<S, T, M>) {
        replica.share_budgets(self.groups, self.write_divisor(replica.shares.was_heavy));
        replica.shares.was_heavy = replica.is_heavy(self.groups);
        self.this_tick.heavy = self.this_tick.heavy.saturating_add(replica.shares.was_heavy.into());
        replica.shares.is_disk_busy = self.previous_tick.writing > 1;
        self.this_tick.writing = self.this_tick.writing.saturating_add(replica.is_writing().into());
        let stall_ticks = replica.election_timeouts(STALL_TIMEOUTS);
        let snapshot = replica.snapshot_progress();
        self.snapshots.poll(group, &mut replica.shares.snapshot_permit, snapshot, stall_ticks);
        let transfer = replica.is_seeking_leadership().then_some(());
        self.transfers.poll(group, &mut replica.shares.transfer_permit, transfer, stall_ticks);
    }

    /// Lets an [idle](Activity) replica *rest*: returns the tick of the host until which it needs no ticks, or `None` if it needs the one
    /// after `now`. Deliver the missed ticks at that tick, or before any earlier input.
    #[must_use]
    pub fn end_of_rest<S: Storage, T: Transport, M: StateMachine>(
        &self,
        replica: &Replica<S, T, M>,
        activity: &Activity,
        now: u64,
    ) -> Option<u64> {
        // A single group would save nothing, because its host wakes at each tick anyway. Timers, leader leases and permits need each tick on time.
        if self.groups <= 1 || !replica.is_idle() || replica.needs_each_tick() {
            return None;
        }
        activity.end_of_rest(now, replica.node().role() == RoleName::Leader)
    }

    fn write_divisor(&self, was_heavy: bool) -> usize {
        let for_heavy = self.previous_tick.heavy.saturating_mul(2);
        if !(1..self.groups).contains(&for_heavy) {
            return self.groups;
        }
        if was_heavy { for_heavy } else { self.groups.saturating_mul(2) }
    }
}

const SNAPSHOTS_MAX: usize = 2;

const TRANSFERS_MAX: usize = 16;

/// A group loses its permit after this number of election timeouts without progress.
const STALL_TIMEOUTS: u64 = 10;
