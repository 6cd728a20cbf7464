//! Shares the resources of a host between its groups.
//!
//! The groups of a host use the same memory and the same disk. If each used the configured limits for itself, or all
//! wrote a snapshot at once, the needs of the host would grow with the number of groups. So the event loop calls
//! [`Scheduler::tick`] once per tick, and [`Scheduler::poll`] for each replica, which gives it its part. A *budget* is
//! a configured limit of bytes that is divided in this way. `replica/hosting.rs` is the replica's side.

use super::REST_TICKS;
use super::permits::Permits;
use crate::node::status::SnapshotProgress;
use crate::replica::Replica;
use crate::replica::hosting::Rest;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::GroupId;

/// Gives the replicas of a host their permits, and their shares of its budgets. A *permit* is the right to do work that
/// only a few groups may do at once.
///
/// * Each group gets an equal share of the queued and uncommitted bytes, of the cache, and of the size
///   of log after which a snapshot is due. Start each replica with the limits of the whole host.
/// * A group is *heavy* while its commands fill a quarter of its equal share. If less than half of the groups are
///   heavy, these share one half of the queued and uncommitted bytes. The shares of the others are halved.
/// * Two groups at once create or receive a snapshot. A sender needs no permit, so hosts never wait for each other in a
///   cycle. A snapshot that is received, or that a caller has requested, passes those that only compact a log.
/// * Sixteen [preferred leaders](crate::replica::Input::Prefer) at once ask for a transfer.
/// * While several groups write, all groups delay their seals as a busy group does. Otherwise each
///   batch would cost up to two syncs once the disk is overloaded, because the pauses between the batches of a group
///   grow. Such a host is *busy*, and lets even the groups that write [rest](Self::rest).
#[derive(Debug, Default)]
pub struct Scheduler {
    /// The number of open groups.
    groups: usize,
    /// Incomplete until all groups have been polled, so decisions use `previous_tick`.
    this_tick: Demand,
    previous_tick: Demand,
    /// For how many more ticks the host counts as busy.
    busy_ticks: u32,
    snapshots: Permits<SnapshotProgress, SNAPSHOTS_MAX>,
    /// A transfer has no measure of progress, so it keeps its permit for `STALL_TIMEOUTS` at most.
    transfers: Permits<(), TRANSFERS_MAX>,
}

/// The numbers of groups that were writing, and that were heavy, at their polls during one tick.
#[derive(Debug, Default)]
struct Demand {
    writing: usize,
    heavy: usize,
}

impl Scheduler {
    /// Begins a tick of the host. A group that had no [poll](Self::poll) during the previous tick loses its granted permits.
    pub fn tick(&mut self, open_groups: usize) {
        self.groups = open_groups;
        self.previous_tick = core::mem::take(&mut self.this_tick);
        self.busy_ticks = if self.previous_tick.writing > 1 { REST_TICKS } else { self.busy_ticks.saturating_sub(1) };
        self.snapshots.tick(open_groups);
        self.transfers.tick(open_groups);
    }

    /// Updates the permits and shares of a replica. Call it before each of its ticks.
    pub fn poll<S: Storage, T: Transport, M: StateMachine>(&mut self, group: GroupId, replica: &mut Replica<S, T, M>) {
        // The divisor uses the previous count of heavy groups, so it also needs the previous state of this group.
        replica.share_budgets(self.groups, self.write_divisor(replica.hosting.was_heavy()));
        if replica.hosting.weigh(replica.waiting_bytes(), self.groups) {
            self.this_tick.heavy = self.this_tick.heavy.saturating_add(1);
        }

        // This delays the replica's *seal*: the extra sync that records where its log ends.
        replica.hosting.set_disk_busy(self.busy_ticks > 0);
        if replica.is_writing() {
            self.this_tick.writing = self.this_tick.writing.saturating_add(1);
        }

        let stall_ticks = replica.node().election_timeouts(STALL_TIMEOUTS);
        let snapshot = replica.snapshot_progress();
        self.snapshots.poll(group, replica.snapshot_permit_mut(), snapshot, stall_ticks);
        let transfer = if replica.is_seeking_leadership() { Some(()) } else { None };
        self.transfers.poll(group, replica.transfer_permit_mut(), transfer, stall_ticks);
    }

    /// Returns for how long the host may keep back the ticks of a replica, which has received those up to `last`. Call it
    /// after each poll, and deliver all these ticks when the rest ends.
    #[must_use]
    pub fn rest<S: Storage, T: Transport, M: StateMachine>(
        &self,
        group: GroupId,
        replica: &Replica<S, T, M>,
        last: u64,
    ) -> Rest {
        // A single group would save nothing, because its host wakes at each tick anyway.
        let needs_each_tick = self.groups <= 1 || self.snapshots.is_near_front(group);
        if needs_each_tick { Rest::default() } else { replica.rest(last) }
    }

    /// Returns the number by which a group's budgets for queued and uncommitted bytes are divided.
    fn write_divisor(&self, was_heavy: bool) -> usize {
        // The heavy groups divide one half of the budget. If they are half of all groups or more, that would give them
        // no more than equal shares.
        let heavy_divisor = self.previous_tick.heavy.saturating_mul(2);
        if self.previous_tick.heavy == 0 || heavy_divisor >= self.groups {
            return self.groups;
        }
        if was_heavy { heavy_divisor } else { self.groups.saturating_mul(2) }
    }
}

/// The groups that create or receive a snapshot at once. Snapshots compete with the logs for the disk, so they are few.
/// With two, one long snapshot does not delay all others.
const SNAPSHOTS_MAX: usize = 2;

/// The groups that ask for a leadership transfer at once. A transfer is cheap, but interrupts the writes of its group.
/// The limit keeps a host that returns from interrupting all of its groups together.
const TRANSFERS_MAX: usize = 16;

/// A group loses its permit after this number of election timeouts without progress: 3 s by default. A shorter time
/// would let slow work exceed the limits, and a longer one would let a group that hangs delay the others.
const STALL_TIMEOUTS: u64 = 10;
