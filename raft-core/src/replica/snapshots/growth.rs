//! Stops the growth of the state in time, so that there is a way back from a full disk or memory (fault D17).
//!
//! A delete needs space too: it is an entry in the log, and only the next snapshot frees the disk. So the server that
//! accepts a command (its *origin*) refuses one that [may grow](crate::machine::CommandNeeds::may_grow) the state in
//! four cases, the *shortages*. Queries, deletes and compaction continue.
//!
//! 1. The state has reached the quota of any member. Every member holds all of the state.
//! 2. The origin's disk is *low*: after more growth, a snapshot and further deletes might not fit.
//! 3. The voters that respond and whose disks are not low are no quorum. Deletes would wait behind entries that do not
//!    fit.
//! 4. The command is large, and the running snapshot of any member holds too many old values in memory. This ends with
//!    that snapshot.
//!
//! While the others are such a quorum, a low follower drops entries that may grow the state. It falls behind, but keeps
//! the space for a snapshot, with which it catches up after deletes. If the quorum needs it, it accepts entries until
//! it is full (`free_space.rs`).
//!
//! Followers report their own shortage to the leader, and the leader reports that of the cluster to all followers. A
//! report is repeated while it holds, and expires otherwise. Safety does not depend on reports, because a refused
//! command is in no log.
//!
//! A server also compacts its log early if space becomes scarce, so that deletes free it.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Snapshots;
use super::total_size;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::replica::request::length_of;
use crate::traits::state_machine::CommandNeeds;
use crate::traits::state_machine::MachineUsage;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::cluster_request::Content;
use crate::types::notice::Notice;

/// The shortages of this server and of its peers.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// The tick since which this server's disk is low.
    low_since: Option<u64>,
    /// Size of the commands that were accepted since the last check of the disk.
    unchecked_bytes: usize,
    /// The bytes written of the newest snapshot, and the tick until which the previous one may still be on the disk as
    /// well.
    extra_snapshot: (u64, u64),
    /// The shortages that others have reported, each with the tick of its arrival.
    reports: BTreeMap<NodeId, (Refusal, u64)>,
    /// The tick of the leader's last report, with or without a shortage.
    leader_reported_at: Option<u64>,
    /// This server's last report.
    reported: Option<Refusal>,
    /// The refusal in the last notice.
    noticed: Option<Refusal>,
    /// The largest size of the state since the last snapshot began.
    size_max: u64,
    /// Whether a compaction is due to free space, before the usual interval has ended.
    needs_compaction: bool,
}

impl Growth {
    pub(super) const fn needs_compaction(&self) -> bool {
        self.needs_compaction
    }

    /// Records that a compaction begins while the state has this size. Returns whether it is meant to free space.
    pub(super) fn begin_compaction(&mut self, size: Option<u64>) -> bool {
        self.size_max = size.unwrap_or(0);
        core::mem::take(&mut self.needs_compaction)
    }

    /// Drops all reports after a change of the leader. They are only valid between a leader and its followers.
    pub(super) fn forget_reports(&mut self) {
        self.reports.clear();
        self.reported = None;
        self.leader_reported_at = None;
    }

    /// Whether this peer has reported a lack of disk space. From a follower, that means its own disk. From the leader,
    /// it means that no quorum has space.
    pub(super) fn is_reported_low(&self, id: NodeId) -> bool {
        matches!(self.reports.get(&id), Some((Refusal::DiskFull, _)))
    }

    fn has_low_peer(&self) -> bool {
        self.reports.keys().any(|id| self.is_reported_low(*id))
    }
}

impl Snapshots {
    /// Decides whether this server accepts a command of this size that may grow the state.
    pub(in crate::replica) fn check_growth(
        &mut self,
        node: &Node<impl Storage>,
        bytes: usize,
        needs: &CommandNeeds,
        usage: &MachineUsage,
        pending_bytes: usize,
    ) -> Result<(), Refusal> {
        // A burst of commands could use up the space before the next tick checks the disk.
        if self.growth.unchecked_bytes >= UNCHECKED_BYTES_MAX {
            self.check_disk(node, usage, pending_bytes);
        }

        let is_large = bytes.saturating_add(needs.growth).saturating_add(needs.work) > SMALL_COMMAND_BYTES_MAX;
        match self.growth_refusal(node, pending_bytes, usage) {
            // A snapshot holds too much memory. That only stops large commands.
            Some(Refusal::Overloaded) if !is_large => {}
            Some(refusal) => return Err(refusal),
            None => {}
        }
        self.growth.unchecked_bytes = self.growth.unchecked_bytes.saturating_add(bytes);
        Ok(())
    }

    /// Returns why the state must not grow, after commands with a size of `pending_bytes`. There is never a reason if
    /// the state machine reports no size.
    pub(in crate::replica) fn growth_refusal(
        &self,
        node: &Node<impl Storage>,
        pending_bytes: usize,
        usage: &MachineUsage,
    ) -> Option<Refusal> {
        let size = usage.size?.saturating_add(length_of(pending_bytes));
        let reported_quotas = self.growth.reports.values().filter_map(|(shortage, _)| match shortage {
            Refusal::QuotaExceeded { limit } => Some(*limit),
            _ => None,
        });
        let smallest_quota = reported_quotas.chain(self.limits.max_state_bytes).min();
        let is_low = self.growth.low_since.is_some() || self.lacks_quorum_with_space(node);
        let reported_overload =
            self.growth.reports.values().map(|(shortage, _)| *shortage).find(|it| *it == Refusal::Overloaded);

        // `Overloaded` comes last. It lets small commands pass, so it must not hide another shortage.
        shortage(size, smallest_quota, is_low).or(reported_overload).or(self.memory_shortage(usage))
    }

    /// Returns by how many bytes the state, and the old values that a running snapshot holds, exceed the quota. That is
    /// 0 without a quota or a running snapshot.
    pub(super) fn snapshot_excess(&self, usage: &MachineUsage) -> u64 {
        let Some(quota) = self.limits.max_state_bytes else { return 0 };
        if self.new.is_none() {
            return 0;
        }
        let in_memory = usage.size.unwrap_or(0).saturating_add(usage.retained_size);
        in_memory.saturating_sub(quota)
    }

    /// Returns `Overloaded` if this server's running snapshot makes it exceed its quota by more than a quarter.
    fn memory_shortage(&self, usage: &MachineUsage) -> Option<Refusal> {
        // A server with a small quota still has the memory for its queue, so it tolerates at least that much.
        let excess_max = (self.limits.max_state_bytes? / 4).max(length_of(self.limits.max_queued_bytes));
        if self.snapshot_excess(usage) > excess_max { Some(Refusal::Overloaded) } else { None }
    }

    /// Records the shortage that a follower or the leader has reported. `None` ends its previous one.
    pub(in crate::replica) fn on_growth_report(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        shortage: Option<Refusal>,
        usage: &MachineUsage,
        effects: &mut Effects,
    ) {
        let is_from_follower = node.as_leader().is_some() && node.configuration().is_member(from);
        let is_from_leader = node.leader() == Some(from);
        if is_from_leader {
            self.growth.leader_reported_at = Some(node.now());
        }
        match shortage {
            Some(shortage) if is_from_follower || is_from_leader => {
                self.growth.reports.insert(from, (shortage, node.now()))
            }
            _ => self.growth.reports.remove(&from),
        };

        // A low follower only drops entries while it has a recent report of the leader. The leader does not repeat a
        // report without a shortage by itself, so it responds here.
        if is_from_follower && shortage == Some(Refusal::DiskFull) {
            effects.send(from, Content::Shortage(self.leader_report(node, usage)));
        }
    }

    /// Checks the disk, and reacts to a shortage: with a compaction, a report, a leadership transfer or a notice.
    pub(in crate::replica) fn tick_disk(
        &mut self,
        node: &Node<impl Storage>,
        usage: &MachineUsage,
        pending_bytes: usize,
        effects: &mut Effects,
    ) {
        if node.is_halted() {
            return;
        }
        let Some(size) = total_size(usage) else { return };
        let now = node.now();

        let lifetime = node.election_timeouts(REPORT_TIMEOUTS);
        self.growth.reports.retain(|_, (_, received)| now.saturating_sub(*received) < lifetime);

        self.growth.size_max = self.growth.size_max.max(size);
        self.check_disk(node, usage, pending_bytes);
        self.growth.needs_compaction |= self.should_free_space(node, size);
        self.send_growth_report(node, usage, effects);
        self.transfer_if_low(node, effects);

        // The operator gets one notice per change, not one per refused command.
        let refusal = self.growth_refusal(node, 0, usage);
        if self.growth.noticed != refusal {
            self.growth.noticed = refusal;
            effects.notice(refusal.map_or(Notice::GrowthAccepted, Notice::GrowthRefused));
        }
    }

    /// Asks the storage whether a snapshot of the state would still fit, and records whether the disk is low.
    fn check_disk(&mut self, node: &Node<impl Storage>, usage: &MachineUsage, pending_bytes: usize) {
        self.growth.unchecked_bytes = 0;
        let Some(size) = total_size(usage) else { return };
        let now = node.now();

        // A snapshot uses the space that was kept for it, until the previous one is deleted. That must not begin a
        // shortage, so its bytes are not needed again. Nor must it end one, so a low disk gets no such credit.
        if let Some(snapshot) = &self.new {
            self.growth.extra_snapshot = (snapshot.written_bytes, now.saturating_add(node.election_timeouts(1)));
        }
        let (extra_bytes, until) = self.growth.extra_snapshot;
        let already_written = if now < until && self.growth.low_since.is_none() { extra_bytes } else { 0 };

        // A pending command needs space in the log, and again in the snapshot.
        let pending = length_of(pending_bytes).saturating_mul(2);
        let needed = size.saturating_sub(already_written).saturating_add(pending);
        if node.storage().has_space_for_growth(needed) {
            self.growth.low_since = None;
        } else if self.growth.low_since.is_none() {
            self.growth.low_since = Some(now);
        }
    }

    /// Whether to compact the log before the usual interval has ended. `size` is that of the state, in bytes.
    fn should_free_space(&self, node: &Node<impl Storage>, size: u64) -> bool {
        // Without an interval, automatic snapshots are off.
        let Some(interval) = self.limits.snapshot_every_bytes.map(length_of) else { return false };
        let now = node.now();
        let storage = node.storage();

        // A low disk may stay low, however often it is compacted. So it gets one attempt per election timeout.
        let is_paused = now < self.compaction.retry_at
            || (self.growth.low_since.is_some() && !now.is_multiple_of(node.election_timeouts(1)));
        if is_paused || self.new.is_some() || self.is_durable {
            return false;
        }

        // First reason: the next snapshot would be much smaller. Usually more than half of the state must be gone. Less
        // is enough if a follower is low, because it can only catch up by a smaller snapshot.
        let deleted = self.growth.size_max.saturating_sub(size);
        let deleted_min = if self.growth.has_low_peer() { size / SHRINK_DIVISOR } else { size.max(interval) };
        let has_shrunk = deleted > deleted_min;

        // Second reason: a compaction would free enough to be worth its cost, and the disk would be low after the same
        // amount again.
        let obsolete = length_of(self.compaction.applied_bytes).saturating_add(deleted);
        let is_worthwhile = obsolete > (size / OBSOLETE_DIVISOR).min(interval / SHRINK_DIVISOR);
        let is_scarce = is_worthwhile && !storage.has_space_for_growth(size.saturating_add(obsolete));

        // Third reason: the disk is low, and the last compaction has kept a tail for lagging followers. A low disk
        // accepts few commands, so the second reason might never apply.
        let log = node.log();
        let has_tail = log.compacted_index() < log.snapshot_index();
        let can_free_tail = self.is_low() && has_tail && node.last_applied() > log.snapshot_index();

        (has_shrunk || is_scarce || can_free_tail) && storage.has_space_for_snapshot(size)
    }

    /// Sends this server's report to its followers or its leader, if it has changed. Repeats a shortage once per
    /// election timeout, so that it does not expire.
    fn send_growth_report(&mut self, node: &Node<impl Storage>, usage: &MachineUsage, effects: &mut Effects) {
        let report =
            if node.as_leader().is_some() { self.leader_report(node, usage) } else { self.follower_report(usage) };
        let has_changed = self.growth.reported != report;
        let is_repeated = report.is_some() && node.now().is_multiple_of(node.election_timeouts(1));
        if !has_changed && !is_repeated {
            return;
        }
        self.growth.reported = report;

        for to in node.follower_ids().chain(node.leader().filter(|leader| *leader != node.id())) {
            effects.send(to, Content::Shortage(report));
        }
    }

    /// Returns this server's own shortage. It omits the leader's report, which would otherwise return to the leader and
    /// never end.
    fn follower_report(&self, usage: &MachineUsage) -> Option<Refusal> {
        if self.growth.low_since.is_some() {
            return Some(Refusal::DiskFull);
        }
        let exceeded_quota = usage.size.and_then(|size| shortage(size, self.limits.max_state_bytes, false));
        exceeded_quota.or(self.memory_shortage(usage))
    }

    /// Returns the shortage of the whole cluster.
    fn leader_report(&self, node: &Node<impl Storage>, usage: &MachineUsage) -> Option<Refusal> {
        // A lack of disk space takes precedence over a quota, because it decides whether low followers accept entries.
        if self.lacks_quorum_with_space(node) {
            return Some(Refusal::DiskFull);
        }
        // If only the leader's own disk is low, the followers still accept commands.
        self.growth_refusal(node, 0, usage).filter(|refusal| *refusal != Refusal::DiskFull)
    }

    /// Transfers the leadership of a low server to the most up-to-date voter with space. Remote clients write through
    /// the leader, so it would refuse their writes although a quorum has space.
    fn transfer_if_low(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        // Each attempt waits first: compaction may help, or the other disks may become low too.
        let low_ticks = self.growth.low_since.map_or(0, |since| node.now().saturating_sub(since));
        if low_ticks == 0 || !low_ticks.is_multiple_of(node.election_timeouts(TRANSFER_TIMEOUTS)) {
            return;
        }
        let Some(leader) = node.as_leader() else { return };
        // Any other leader would refuse the writes too.
        if self.lacks_quorum_with_space(node) {
            return;
        }

        let voters = node.configuration().voters();
        let candidates =
            leader.followers().iter().filter(|(id, _)| voters.contains(id) && self.responds_with_space(node, *id));
        if let Some((target, _)) = candidates.max_by_key(|(_, progress)| progress.match_index()) {
            effects.tell_node(Event::TransferLeadership(*target));
        }
    }

    /// Whether this server's disk is low while the others are a quorum with space.
    pub(in crate::replica) fn is_low_alone(&self, node: &Node<impl Storage>) -> bool {
        self.growth.low_since.is_some() && !self.lacks_quorum_with_space(node)
    }

    /// Whether a snapshot and further deletes might not fit after more growth.
    pub(in crate::replica) const fn is_low(&self) -> bool {
        self.growth.low_since.is_some()
    }

    /// The peers that have reported a lack of disk space.
    pub(in crate::replica) fn low_peers(&self) -> Vec<NodeId> {
        self.growth.reports.keys().copied().filter(|id| self.growth.is_reported_low(*id)).collect()
    }

    /// Whether this follower drops entries that may grow the state. That needs a recent report of the leader, which
    /// shows that the quorum does not depend on this server.
    pub(super) fn is_saving_space(&self, node: &Node<impl Storage>) -> bool {
        let is_recent = |at| node.now().saturating_sub(at) < node.election_timeouts(REPORT_TIMEOUTS);
        self.is_low_alone(node) && self.growth.leader_reported_at.is_some_and(is_recent)
    }

    /// Whether some disk is low, and the voters that respond and have space are no quorum.
    fn lacks_quorum_with_space(&self, node: &Node<impl Storage>) -> bool {
        // Only the leader can tell. A follower has its report, and no other one.
        if node.as_leader().is_none() {
            return self.growth.has_low_peer();
        }
        // Voters that are merely down are no shortage of space.
        let is_any_disk_low = self.growth.low_since.is_some() || self.growth.has_low_peer();
        is_any_disk_low && !node.configuration().is_quorum(|id| self.responds_with_space(node, id))
    }

    /// Leader only: whether this member's disk is not low, and it is the leader or has responded within an election
    /// timeout.
    fn responds_with_space(&self, node: &Node<impl Storage>, id: NodeId) -> bool {
        if id == node.id() {
            return self.growth.low_since.is_none();
        }
        let timeout = node.config().election_timeout_ticks;
        let now = node.now();
        let progress = node.as_leader().and_then(|leader| leader.follower(id));
        !self.growth.is_reported_low(id) && progress.is_some_and(|progress| progress.has_responded_within(timeout, now))
    }
}

/// Returns the refusal for a state of this size. The quota takes precedence over a low disk.
fn shortage(size: u64, quota: Option<u64>, is_low: bool) -> Option<Refusal> {
    match quota {
        Some(limit) if size >= limit => Some(Refusal::QuotaExceeded { limit }),
        _ if is_low => Some(Refusal::DiskFull),
        _ => None,
    }
}

/// Checking the disk is a system call. It is done once per tick, and after commands of this size.
const UNCHECKED_BYTES_MAX: usize = 1 << 20;

/// The limit of a small command, including its growth and its work. Such commands fill the memory more slowly than a
/// snapshot is written, so they need not wait for it.
const SMALL_COMMAND_BYTES_MAX: usize = 4 << 10;

/// A snapshot is only worth its cost if this part of the state's size was logged or deleted since the previous one.
const OBSOLETE_DIVISOR: u64 = 32;

/// For a low follower, a snapshot is made once this part of the state's size was deleted. On a low disk, this part of
/// the usual interval is the most that is logged without one, because the reserve for deletes does not grow with the
/// state.
const SHRINK_DIVISOR: u64 = 4;

/// A report is valid for this number of election timeouts. It is repeated once per timeout, so one lost message does
/// not let it expire.
const REPORT_TIMEOUTS: u64 = 3;

/// A leader whose disk is low tries to transfer its leadership after this number of election timeouts.
const TRANSFER_TIMEOUTS: u64 = 3;
