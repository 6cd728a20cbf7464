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

use crate::replica::Replica;
use crate::replica::request::length_of;
use crate::traits::state_machine::{CommandNeeds, StateMachine};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::cluster_request::Content;
use crate::types::notice::Notice;

/// The shortages of this server and of its peers.
#[derive(Debug, Default)]
pub(crate) struct Growth {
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
    pub(crate) const fn is_low(&self) -> bool {
        self.low_since.is_some()
    }

    pub(crate) const fn needs_compaction(&self) -> bool {
        self.needs_compaction
    }

    /// Records that a compaction begins while the state has this size. Returns whether it is meant to free space.
    pub(crate) fn begin_compaction(&mut self, size: Option<u64>) -> bool {
        self.size_max = size.unwrap_or(0);
        core::mem::take(&mut self.needs_compaction)
    }

    /// Drops all reports after a change of the leader. They are only valid between a leader and its followers.
    pub(crate) fn forget_reports(&mut self) {
        self.reports.clear();
        self.reported = None;
        self.leader_reported_at = None;
    }

    /// Whether this peer has reported a lack of disk space. From a follower, that means its own disk. From the leader,
    /// it means that no quorum has space.
    pub(crate) fn is_reported_low(&self, id: NodeId) -> bool {
        matches!(self.reports.get(&id), Some((Refusal::DiskFull, _)))
    }

    fn has_low_peer(&self) -> bool {
        self.reports.keys().any(|id| self.is_reported_low(*id))
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Decides whether this server accepts a command of this size that may grow the state.
    pub(crate) fn check_growth(&mut self, bytes: usize, needs: &CommandNeeds) -> Result<(), Refusal> {
        // A burst of commands could use up the space before the next tick checks the disk.
        if self.growth.unchecked_bytes >= UNCHECKED_BYTES_MAX {
            self.check_disk();
        }

        let is_large = bytes.saturating_add(needs.growth).saturating_add(needs.work) > SMALL_COMMAND_BYTES_MAX;
        match self.growth_refusal(self.own_writes.bytes()) {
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
    pub(crate) fn growth_refusal(&self, pending_bytes: usize) -> Option<Refusal> {
        let size = self.machine.facts().usage.size?.saturating_add(length_of(pending_bytes));
        let reported_quotas = self.growth.reports.values().filter_map(|(shortage, _)| match shortage {
            Refusal::QuotaExceeded { limit } => Some(*limit),
            _ => None,
        });
        let smallest_quota = reported_quotas.chain(self.limits.max_state_bytes).min();
        let is_low = self.growth.low_since.is_some() || self.lacks_quorum_with_space();
        let reported_overload =
            self.growth.reports.values().map(|(shortage, _)| *shortage).find(|it| *it == Refusal::Overloaded);

        // `Overloaded` comes last. It lets small commands pass, so it must not hide another shortage.
        shortage(size, smallest_quota, is_low).or(reported_overload).or(self.memory_shortage())
    }

    /// Returns by how many bytes the state, and the old values that a running snapshot holds, exceed the quota. That is
    /// 0 without a quota or a running snapshot.
    pub(crate) fn snapshot_excess(&self) -> u64 {
        let Some(quota) = self.limits.max_state_bytes else { return 0 };
        if self.snapshot.is_none() {
            return 0;
        }
        let in_memory =
            self.machine.facts().usage.size.unwrap_or(0).saturating_add(self.machine.facts().usage.retained_size);
        in_memory.saturating_sub(quota)
    }

    /// Returns `Overloaded` if this server's running snapshot makes it exceed its quota by more than a quarter.
    fn memory_shortage(&self) -> Option<Refusal> {
        // A server with a small quota still has the memory for its queue, so it tolerates at least that much.
        let excess_max = (self.limits.max_state_bytes? / 4).max(length_of(self.limits.max_queued_bytes));
        if self.snapshot_excess() > excess_max { Some(Refusal::Overloaded) } else { None }
    }

    /// Records the shortage that a follower or the leader has reported. `None` ends its previous one.
    pub(crate) fn on_growth_report(&mut self, from: NodeId, shortage: Option<Refusal>) {
        let is_from_follower = self.node.as_leader().is_some() && self.node.configuration().is_member(from);
        let is_from_leader = self.node.leader() == Some(from);
        if is_from_leader {
            self.growth.leader_reported_at = Some(self.node.now());
        }
        match shortage {
            Some(shortage) if is_from_follower || is_from_leader => {
                self.growth.reports.insert(from, (shortage, self.node.now()))
            }
            _ => self.growth.reports.remove(&from),
        };

        // A low follower only drops entries while it has a recent report of the leader. The leader does not repeat a
        // report without a shortage by itself, so it responds here.
        if is_from_follower && shortage == Some(Refusal::DiskFull) {
            self.effects.send(from, Content::Shortage(self.leader_report()));
        }
    }

    /// Checks the disk, and reacts to a shortage: with a compaction, a report, a leadership transfer or a notice.
    pub(crate) fn tick_growth(&mut self) {
        if self.node.is_halted() {
            return;
        }
        let Some(size) = self.machine.facts().total_size() else { return };
        let now = self.node.now();

        let lifetime = self.node.election_timeouts(REPORT_TIMEOUTS);
        self.growth.reports.retain(|_, (_, received)| now.saturating_sub(*received) < lifetime);

        self.growth.size_max = self.growth.size_max.max(size);
        self.check_disk();
        self.growth.needs_compaction |= self.should_free_space(size);
        self.send_growth_report();
        self.transfer_if_low();

        // The operator gets one notice per change, not one per refused command.
        let refusal = self.growth_refusal(0);
        if self.growth.noticed != refusal {
            self.growth.noticed = refusal;
            self.effects.notice(refusal.map_or(Notice::GrowthAccepted, Notice::GrowthRefused));
        }
    }

    /// Asks the storage whether a snapshot of the state would still fit, and records whether the disk is low.
    fn check_disk(&mut self) {
        self.growth.unchecked_bytes = 0;
        let Some(size) = self.machine.facts().total_size() else { return };
        let now = self.node.now();

        // A snapshot uses the space that was kept for it, until the previous one is deleted. That must not begin a
        // shortage, so its bytes are not needed again. Nor must it end one, so a low disk gets no such credit.
        if let Some(snapshot) = &self.snapshot {
            self.growth.extra_snapshot = (snapshot.written_bytes, now.saturating_add(self.node.election_timeouts(1)));
        }
        let (extra_bytes, until) = self.growth.extra_snapshot;
        let already_written = if now < until && self.growth.low_since.is_none() { extra_bytes } else { 0 };

        // A pending command needs space in the log, and again in the snapshot.
        let pending = length_of(self.own_writes.bytes()).saturating_mul(2);
        let needed = size.saturating_sub(already_written).saturating_add(pending);
        if self.node.storage().has_space_for_growth(needed) {
            self.growth.low_since = None;
        } else if self.growth.low_since.is_none() {
            self.growth.low_since = Some(now);
        }
    }

    /// Whether to compact the log before the usual interval has ended. `size` is that of the state, in bytes.
    fn should_free_space(&self, size: u64) -> bool {
        // Without an interval, automatic snapshots are off.
        let Some(interval) = self.limits.snapshot_every_bytes.map(length_of) else { return false };
        let now = self.node.now();
        let storage = self.node.storage();

        // A low disk may stay low, however often it is compacted. So it gets one attempt per election timeout.
        let is_paused = now < self.compaction.retry_at
            || (self.growth.low_since.is_some() && !now.is_multiple_of(self.node.election_timeouts(1)));
        if is_paused || self.snapshot.is_some() || self.machine.facts().is_durable {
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
        let log = self.node.log();
        let has_tail = log.compacted_index() < log.snapshot_index();
        let can_free_tail = self.growth.is_low() && has_tail && self.node.last_applied() > log.snapshot_index();

        (has_shrunk || is_scarce || can_free_tail) && storage.has_space_for_snapshot(size)
    }

    /// Sends this server's report to its followers or its leader, if it has changed. Repeats a shortage once per
    /// election timeout, so that it does not expire.
    fn send_growth_report(&mut self) {
        let report = if self.node.as_leader().is_some() { self.leader_report() } else { self.follower_report() };
        let has_changed = self.growth.reported != report;
        let is_repeated = report.is_some() && self.node.now().is_multiple_of(self.node.election_timeouts(1));
        if !has_changed && !is_repeated {
            return;
        }
        self.growth.reported = report;

        let receivers: Vec<NodeId> = match self.node.as_leader() {
            Some(leader) => leader.followers().iter().map(|(id, _)| *id).collect(),
            None => self.node.leader().into_iter().collect(),
        };
        for to in receivers {
            self.effects.send(to, Content::Shortage(report));
        }
    }

    /// Returns this server's own shortage. It omits the leader's report, which would otherwise return to the leader and
    /// never end.
    fn follower_report(&self) -> Option<Refusal> {
        if self.growth.low_since.is_some() {
            return Some(Refusal::DiskFull);
        }
        let exceeded_quota =
            self.machine.facts().usage.size.and_then(|size| shortage(size, self.limits.max_state_bytes, false));
        exceeded_quota.or(self.memory_shortage())
    }

    /// Returns the shortage of the whole cluster.
    fn leader_report(&self) -> Option<Refusal> {
        // A lack of disk space takes precedence over a quota, because it decides whether low followers accept entries.
        if self.lacks_quorum_with_space() {
            return Some(Refusal::DiskFull);
        }
        // If only the leader's own disk is low, the followers still accept commands.
        self.growth_refusal(0).filter(|refusal| *refusal != Refusal::DiskFull)
    }

    /// Transfers the leadership of a low server to the most up-to-date voter with space. Remote clients write through
    /// the leader, so it would refuse their writes although a quorum has space.
    fn transfer_if_low(&mut self) {
        // Each attempt waits first: compaction may help, or the other disks may become low too.
        let low_ticks = self.growth.low_since.map_or(0, |since| self.node.now().saturating_sub(since));
        if low_ticks == 0 || !low_ticks.is_multiple_of(self.node.election_timeouts(TRANSFER_TIMEOUTS)) {
            return;
        }
        let Some(leader) = self.node.as_leader() else { return };
        // Any other leader would refuse the writes too.
        if self.lacks_quorum_with_space() {
            return;
        }

        let voters = self.node.configuration().voters();
        let candidates =
            leader.followers().iter().filter(|(id, _)| voters.contains(id) && self.responds_with_space(*id));
        if let Some((target, _)) = candidates.max_by_key(|(_, progress)| progress.match_index()) {
            self.handle(Event::TransferLeadership(*target));
        }
    }

    /// Whether this server's disk is low while the others are a quorum with space.
    pub(crate) fn is_low_alone(&self) -> bool {
        self.growth.low_since.is_some() && !self.lacks_quorum_with_space()
    }

    /// Whether this follower drops entries that may grow the state. That needs a recent report of the leader, which
    /// shows that the quorum does not depend on this server.
    pub(crate) fn is_saving_space(&self) -> bool {
        let is_recent = |at| self.node.now().saturating_sub(at) < self.node.election_timeouts(REPORT_TIMEOUTS);
        self.is_low_alone() && self.growth.leader_reported_at.is_some_and(is_recent)
    }

    /// Whether some disk is low, and the voters that respond and have space are no quorum.
    fn lacks_quorum_with_space(&self) -> bool {
        // Only the leader can tell. A follower has its report, and no other one.
        if self.node.as_leader().is_none() {
            return self.growth.has_low_peer();
        }
        // Voters that are merely down are no shortage of space.
        let is_any_disk_low = self.growth.low_since.is_some() || self.growth.has_low_peer();
        is_any_disk_low && !self.node.configuration().is_quorum(|id| self.responds_with_space(id))
    }

    /// Leader only: whether this member's disk is not low, and it is the leader or has responded within an election
    /// timeout.
    fn responds_with_space(&self, id: NodeId) -> bool {
        if id == self.node.id() {
            return self.growth.low_since.is_none();
        }
        let timeout = self.node.config().election_timeout_ticks;
        let now = self.node.now();
        let progress = self.node.as_leader().and_then(|leader| leader.follower(id));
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
