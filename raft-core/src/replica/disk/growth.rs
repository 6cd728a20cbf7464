//! Stops the growth of the state in time, so that there is a way back from a full disk or memory (fault D17).
//!
//! The origin of a command that [may grow](crate::machine::CommandNeeds::may_grow) the state refuses it in four cases. Queries, deletes and
//! compaction continue.
//!
//! 1. The state has reached the quota of any member. Every member holds all of the state.
//! 2. The origin's disk is *low*: after more growth, a snapshot and further deletes might not fit.
//! 3. The voters that respond and whose disks are not low are no quorum. Deletes would wait behind entries that do not fit.
//! 4. The command is large, and the running snapshot of any member holds too much memory (fault P8). This ends with that snapshot.
//!
//! While the others are such a quorum, a low follower drops entries that may grow the state. It falls behind, but keeps the space for
//! a snapshot, with which it catches up after deletes. If the quorum needs it, it accepts entries until it is full (`free_space.rs`).
//!
//! Followers report their own shortage to the leader, and the leader reports that of the cluster to all followers. A report is
//! repeated while it holds, and expires otherwise. Safety does not depend on reports, because a refused command is in no log.
//!
//! A delete frees disk space only through compaction. So a server compacts its log early if space becomes scarce.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::free_space::length_of;
use crate::replica::Replica;
use crate::traits::state_machine::{CommandNeeds, StateMachine};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::cluster_request::Content;
use crate::types::notice::Notice;

#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// The tick since which this server's disk is low.
    low_since: Option<u64>,
    /// Size of the commands that were accepted since the last check of the disk.
    unchecked_bytes: usize,
    /// The size of the newest snapshot, and the tick until which the previous one may still be on the disk as well.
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
    needs_compaction: bool,
}

impl Growth {
    pub(crate) const fn is_low(&self) -> bool {
        self.low_since.is_some()
    }

    pub(crate) const fn needs_compaction(&self) -> bool {
        self.needs_compaction
    }

    /// Returns whether this compaction is meant to free space.
    pub(crate) fn begin_compaction(&mut self, size: Option<u64>) -> bool {
        self.size_max = size.unwrap_or(0);
        core::mem::take(&mut self.needs_compaction)
    }

    /// Reports are only valid between a leader and its followers.
    pub(crate) fn forget_reports(&mut self) {
        self.reports.clear();
        self.reported = None;
        self.leader_reported_at = None;
    }

    pub(crate) fn is_reported_low(&self, id: NodeId) -> bool {
        matches!(self.reports.get(&id), Some((Refusal::DiskFull, _)))
    }

    fn has_low_peer(&self) -> bool {
        self.reports.keys().any(|id| self.is_reported_low(*id))
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Decides on a command of this size that may grow the state.
    pub(crate) fn check_growth(&mut self, bytes: usize, needs: &CommandNeeds) -> Result<(), Refusal> {
        if self.growth.unchecked_bytes >= UNCHECKED_BYTES_MAX {
            self.check_disk();
        }
        let is_large = bytes.saturating_add(needs.growth).saturating_add(needs.work) > SMALL_COMMAND_BYTES_MAX;
        let refusal = self.growth_refusal(self.own_writes.bytes());
        refusal.filter(|refusal| is_large || *refusal != Refusal::Overloaded).map_or(Ok(()), Err)?;
        self.growth.unchecked_bytes = self.growth.unchecked_bytes.saturating_add(bytes);
        Ok(())
    }

    /// Why the state must not grow, after commands with a size of `pending_bytes`.
    pub(crate) fn growth_refusal(&self, pending_bytes: usize) -> Option<Refusal> {
        let size = self.facts.usage.size?.saturating_add(length_of(pending_bytes));
        let reported = self.growth.reports.values().filter_map(|(shortage, _)| match shortage {
            Refusal::QuotaExceeded { limit } => Some(*limit),
            _ => None,
        });
        let is_low = self.growth.low_since.is_some() || self.lacks_quorum_with_space();
        let overload =
            self.growth.reports.values().map(|(shortage, _)| *shortage).find(|it| *it == Refusal::Overloaded);
        shortage(size, reported.chain(self.limits.max_state_bytes).min(), is_low)
            .or(overload)
            .or(self.memory_shortage())
    }

    /// By how many bytes the state, and the old values that a running snapshot holds, exceed the quota.
    pub(crate) fn snapshot_excess(&self) -> u64 {
        let quota = self.limits.max_state_bytes.filter(|_| self.snapshot.is_some()).unwrap_or(u64::MAX);
        self.facts.usage.size.unwrap_or(0).saturating_add(self.facts.usage.retained_size).saturating_sub(quota)
    }

    /// A server with a small quota still has the memory for its queue.
    fn memory_shortage(&self) -> Option<Refusal> {
        let excess_max = (self.limits.max_state_bytes? / 4).max(length_of(self.limits.max_queued_bytes));
        (self.snapshot_excess() > excess_max).then_some(Refusal::Overloaded)
    }

    pub(crate) fn on_growth_report(&mut self, from: NodeId, shortage: Option<Refusal>) {
        let is_follower = self.node.as_leader().is_some() && self.node.configuration().is_member(from);
        let is_leader = self.node.leader() == Some(from);
        if is_leader {
            self.growth.leader_reported_at = Some(self.node.now());
        }
        match shortage.filter(|_| is_follower || is_leader) {
            Some(shortage) => self.growth.reports.insert(from, (shortage, self.node.now())),
            None => self.growth.reports.remove(&from),
        };
        if is_follower && shortage == Some(Refusal::DiskFull) {
            self.send_cluster_message(from, None, Content::Shortage(self.leader_report()));
        }
    }

    pub(crate) fn tick_growth(&mut self) {
        if self.is_halted() {
            return;
        }
        let Some(size) = self.facts.total_size() else { return };
        let now = self.node.now();
        let lifetime = self.election_timeouts(REPORT_TIMEOUTS);
        self.growth.reports.retain(|_, (_, received)| now.saturating_sub(*received) < lifetime);
        self.growth.size_max = self.growth.size_max.max(size);
        self.check_disk();
        self.growth.needs_compaction |= self.should_free_space(size);
        self.send_growth_report();
        self.transfer_if_low();
        let refusal = self.growth_refusal(0);
        if core::mem::replace(&mut self.growth.noticed, refusal) != refusal {
            self.notice(refusal.map_or(Notice::GrowthAccepted, Notice::GrowthRefused));
        }
    }

    fn check_disk(&mut self) {
        self.growth.unchecked_bytes = 0;
        let Some(size) = self.facts.total_size() else { return };
        let now = self.node.now();
        if let Some(snapshot) = &self.snapshot {
            self.growth.extra_snapshot = (snapshot.written_bytes, now.saturating_add(self.election_timeouts(1)));
        }
        // A snapshot uses the space that was kept for it. That must neither begin a shortage nor end one.
        let (extra_bytes, until) = self.growth.extra_snapshot;
        let used = if now < until && self.growth.low_since.is_none() { extra_bytes } else { 0 };
        // A pending command needs space in the log, and again in the snapshot.
        let needed = size.saturating_sub(used).saturating_add(length_of(self.own_writes.bytes()).saturating_mul(2));
        let is_low = !self.node.storage().has_space_for_growth(needed);
        self.growth.low_since = is_low.then(|| self.growth.low_since.unwrap_or(now));
    }

    fn should_free_space(&self, size: u64) -> bool {
        let Some(interval) = self.limits.snapshot_every_bytes.map(length_of) else { return false };
        let now = self.node.now();
        let storage = self.node.storage();
        // A low disk may stay low, however often it is compacted.
        let is_paused = now < self.compaction.retry_at
            || (self.growth.low_since.is_some() && !now.is_multiple_of(self.election_timeouts(1)));
        if is_paused || self.snapshot.is_some() || self.facts.is_durable {
            return false;
        }
        let deleted = self.growth.size_max.saturating_sub(size);
        // A low follower can only catch up by a smaller snapshot.
        let has_shrunk = deleted > if self.growth.has_low_peer() { size / SHRINK_DIVISOR } else { size.max(interval) };
        let obsolete = length_of(self.compaction.applied_bytes).saturating_add(deleted);
        let is_worthwhile = obsolete > (size / OBSOLETE_DIVISOR).min(interval / SHRINK_DIVISOR);
        let is_scarce = is_worthwhile && !storage.has_space_for_growth(size.saturating_add(obsolete));
        (has_shrunk || is_scarce) && storage.has_space_for_snapshot(size)
    }

    fn send_growth_report(&mut self) {
        let report = match self.node.as_leader() {
            Some(_) => self.leader_report(),
            None if self.growth.low_since.is_some() => Some(Refusal::DiskFull),
            None => self
                .facts
                .usage
                .size
                .and_then(|size| shortage(size, self.limits.max_state_bytes, false))
                .or(self.memory_shortage()),
        };
        let is_repeated = report.is_some() && self.node.now().is_multiple_of(self.election_timeouts(1));
        if core::mem::replace(&mut self.growth.reported, report) == report && !is_repeated {
            return;
        }
        let receivers: Vec<NodeId> = match self.node.as_leader() {
            Some(leader) => leader.followers().iter().map(|(id, _)| *id).collect(),
            None => self.node.leader().into_iter().collect(),
        };
        for to in receivers {
            self.send_cluster_message(to, None, Content::Shortage(report));
        }
    }

    /// A lack of disk space takes precedence over a quota, because it decides whether low followers accept entries.
    fn leader_report(&self) -> Option<Refusal> {
        if self.lacks_quorum_with_space() {
            return Some(Refusal::DiskFull);
        }
        self.growth_refusal(0).filter(|refusal| *refusal != Refusal::DiskFull)
    }

    /// Remote clients write through the leader. It waits first: compaction may help, or the other disks may become low too.
    fn transfer_if_low(&mut self) {
        let low_ticks = self.growth.low_since.map_or(0, |since| self.node.now().saturating_sub(since));
        if low_ticks == 0 || !low_ticks.is_multiple_of(self.election_timeouts(TRANSFER_TIMEOUTS)) {
            return;
        }
        let Some(leader) = self.node.as_leader().filter(|_| !self.lacks_quorum_with_space()) else { return };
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

    /// Whether this follower drops entries that may grow the state. That needs a recent report of the leader.
    pub(crate) fn is_saving_space(&self) -> bool {
        let is_recent = |at| self.node.now().saturating_sub(at) < self.election_timeouts(REPORT_TIMEOUTS);
        self.is_low_alone() && self.growth.leader_reported_at.is_some_and(is_recent)
    }

    /// Only the leader can tell. A follower has its report.
    fn lacks_quorum_with_space(&self) -> bool {
        if self.node.as_leader().is_none() {
            return self.growth.has_low_peer();
        }
        (self.growth.low_since.is_some() || self.growth.has_low_peer())
            && !self.node.configuration().is_quorum(|id| self.responds_with_space(id))
    }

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

fn shortage(size: u64, quota: Option<u64>, is_low: bool) -> Option<Refusal> {
    let exceeded = quota.filter(|limit| size >= *limit).map(|limit| Refusal::QuotaExceeded { limit });
    exceeded.or(is_low.then_some(Refusal::DiskFull))
}

/// Checking the disk is a system call. It is done once per tick, and after commands of this size.
const UNCHECKED_BYTES_MAX: usize = 1 << 20;

/// Includes the growth and the work. Such commands fill the memory more slowly than a snapshot is written.
const SMALL_COMMAND_BYTES_MAX: usize = 4 << 10;

/// A snapshot is only worth its cost if this part of the state's size was logged or deleted since the previous one.
const OBSOLETE_DIVISOR: u64 = 32;

/// For a low follower, a snapshot is made once this part of the state's size was deleted. On a low disk, this part of the usual
/// interval is the most that is logged without one, because the reserve for deletes does not grow with the state.
const SHRINK_DIVISOR: u64 = 4;

/// A report is valid for this number of election timeouts.
const REPORT_TIMEOUTS: u64 = 3;

/// A leader whose disk is low tries to transfer its leadership after this number of election timeouts.
const TRANSFER_TIMEOUTS: u64 = 3;
