//! Shares the resources of a host between its groups.

use super::turns::Turns;
use crate::node::status::SnapshotProgress;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::GroupId;

/// Gives the replicas of a host their turns, and their shares of its budgets.
///
/// * Each group gets an equal [share](super::share) of the queued and uncommitted bytes, of the cache, and of the size of log after which
///   a snapshot is due. Start each replica with the limits of the whole host.
/// * Two groups at once create or receive a snapshot. A sender needs no turn, so hosts never wait for each other in a cycle.
///   A snapshot that is received, or that a caller has requested, passes those that only compact a log.
/// * Sixteen [preferred leaders](crate::Config::preferred_after_ticks) at once ask for a transfer.
/// * While several groups write, all groups delay their [seals](Replica::seal) as a busy group does. Otherwise each batch would cost up to
///   three syncs once the disk is overloaded, because the pauses between the batches of a group grow.
#[derive(Debug, Default)]
pub struct Scheduler {
    groups: usize,
    /// The number of groups that were writing at their visit in this tick.
    writing_groups: usize,
    is_disk_busy: bool,
    snapshots: Turns<SnapshotProgress, SNAPSHOTS_MAX>,
    transfers: Turns<(), TRANSFERS_MAX>,
}

impl Scheduler {
    /// Begins a tick of the host. A group that had no [visit](Self::visit) during the previous tick loses its turns.
    pub fn tick(&mut self, open_groups: usize) {
        self.groups = open_groups;
        self.is_disk_busy = core::mem::take(&mut self.writing_groups) > 1;
        self.snapshots.tick(open_groups);
        self.transfers.tick(open_groups);
    }

    /// Updates the turns and shares of a replica. Call it before each [`Replica::tick`].
    pub fn visit<S: Storage, T: Transport, M: StateMachine>(&mut self, group: GroupId, replica: &mut Replica<S, T, M>) {
        replica.share_budgets(self.groups);
        replica.shares.is_disk_busy = self.is_disk_busy;
        self.writing_groups = self.writing_groups.saturating_add(replica.is_writing().into());
        let stall_ticks = replica.election_timeouts(STALL_TIMEOUTS);
        let snapshot = replica.snapshot_progress();
        self.snapshots.visit(group, &mut replica.shares.snapshot_turn, snapshot, stall_ticks);
        let transfer = replica.is_seeking_leadership().then_some(());
        self.transfers.visit(group, &mut replica.shares.transfer_turn, transfer, stall_ticks);
    }
}

const SNAPSHOTS_MAX: usize = 2;

const TRANSFERS_MAX: usize = 16;

/// A group loses its turn after this number of election timeouts without progress.
const STALL_TIMEOUTS: u64 = 10;
