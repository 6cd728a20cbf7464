//! Decides when the history (the list of recent changes) loses its oldest revision. All of this is replicated state.
//!
//! A long history lets slow clients finish their scans and watches (fault K1), but it needs memory. After each command,
//! `store.rs` drops the oldest revisions while the history is above `bytes_kept`. Three rules give that size:
//!
//! * The *limit* is the size that the servers have requested. It shrinks as the keys and values approach the quota.
//! * Revisions that are older than the requested age stay only within the small default size.
//! * A burst of changes gets an *allowance*, by which the history may exceed its limit for a moment. Watchers read the
//!   history only after a batch of commands is applied, so the burst would otherwise end all watches, also those that
//!   are up to date.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::command::HistoryLimits;

/// The limits of the history, the ages of its revisions, and the current allowance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Retention {
    /// The limits that each server has requested.
    pub(super) servers: BTreeMap<NodeId, HistoryLimits>,
    /// Invariant: the combination of all `servers`.
    pub(super) limits: HistoryLimits,
    /// Revisions are grouped into *periods* of a tenth of the requested age, so that a change needs no time of its own.
    /// Each item is the end of a period in log time, and its last revision.
    periods: VecDeque<(Duration, u64)>,
    /// The revisions up to this one are older than the requested age.
    aged: u64,
    /// The number of revisions that were lost before that age, or to make room for keys and values.
    pub(super) lost_early: u64,
    /// The size of the changes in the current [`GRACE_PERIOD`], and the log time at which that ends.
    burst: (u64, Duration),
    /// The size of the allowance, and the log time at which it ends.
    allowance: Option<(u64, Duration)>,
}

/// A revision that the history has just received.
#[derive(Clone, Copy)]
pub(super) struct NewRevision {
    pub(super) revision: u64,
    /// The number of its changes.
    pub(super) changes: u64,
    /// The size that they add to the history.
    pub(super) bytes: u64,
}

impl Retention {
    /// Records the limits of a server, or with `None`, removes them.
    pub(super) fn set_limits(&mut self, server: NodeId, limits: Option<HistoryLimits>) {
        match limits {
            Some(limits) => self.servers.insert(server, limits),
            None => self.servers.remove(&server),
        };
        let combined = self.servers.values().copied().reduce(HistoryLimits::combine).unwrap_or_default();
        if combined.age != self.limits.age {
            // The periods depend on the age, so they start again. All revisions so far become part of the next one.
            self.periods.clear();
            self.aged = 0;
        }
        self.limits = combined;
    }

    /// Records a new revision. `data_bytes` is the size of the store without its history.
    pub(super) fn add(&mut self, new: NewRevision, data_bytes: u64, now: Duration) {
        self.add_to_period(new.revision, now);
        self.add_to_burst(new.bytes, now);
        self.update_allowance(new, data_bytes, now);
    }

    /// Adds a revision to the current period, or begins the next one. Without a requested age, there are no periods.
    fn add_to_period(&mut self, revision: u64, now: Duration) {
        match (self.periods.back_mut(), self.limits.age) {
            (Some((end, last)), _) if now <= *end => *last = revision,
            (_, Some(age)) => self.periods.push_back((now.saturating_add(age / PERIODS_PER_AGE), revision)),
            (_, None) => {}
        }
    }

    fn add_to_burst(&mut self, bytes: u64, now: Duration) {
        let (burst_bytes, burst_end) = &mut self.burst;
        if *burst_end <= now {
            *burst_bytes = 0;
            *burst_end = now.saturating_add(GRACE_PERIOD);
        }
        *burst_bytes = burst_bytes.saturating_add(bytes);
    }

    /// Grants or extends the allowance, if the limit alone might drop the current burst before watchers have read it.
    fn update_allowance(&mut self, new: NewRevision, data_bytes: u64, now: Duration) {
        let (burst_bytes, _) = self.burst;
        let limit = self.limits.bytes_beside(data_bytes);
        let burst_max = limit.saturating_mul(BURST_LIMITS_MAX).min(self.limits.bytes_max.saturating_sub(limit));
        // A single revision is allowed in any case: its old records were in memory before.
        let needed = burst_bytes.min(burst_max).max(new.bytes);

        // New data can lower the limit before the watchers have read this revision. So the burst is compared with the
        // lowest limit, that of a full store.
        let lowest_limit = self.limits.bytes_beside(u64::MAX);
        let is_burst = needed > lowest_limit / 2;
        // Smaller bursts must not prolong the allowance of a huge revision forever.
        let (allowed, until) = self.allowance.unwrap_or_default();
        let follows_huge_revision = allowed > needed.max(burst_max);
        if is_burst && !follows_huge_revision {
            let grace = GRACE_PERIOD.saturating_add(Duration::from_secs(new.changes / WATCHED_PER_SECOND));
            self.allowance = Some((needed.max(allowed), until.max(now.saturating_add(grace))));
        }
    }

    /// Ends an expired allowance, and marks the periods that have reached the requested age.
    pub(super) fn advance(&mut self, now: Duration) {
        self.allowance.take_if(|(_, until)| *until <= now);
        while self.next_aging().is_some_and(|at| at <= now)
            && let Some((_, last)) = self.periods.pop_front()
        {
            self.aged = last;
        }
    }

    /// The log time at which a history of this size may have to shrink.
    pub(super) fn next_deadline(&self, history_bytes: u64) -> Option<Duration> {
        // Aging removes nothing from a history within the default size.
        let aging = if history_bytes > HistoryLimits::DEFAULT.bytes { self.next_aging() } else { None };
        aging.into_iter().chain(self.allowance.map(|(_, until)| until)).min()
    }

    /// The size above which the history loses its `oldest` revision.
    pub(super) fn bytes_kept(&self, oldest: u64, data_bytes: u64) -> u64 {
        let limit = self.limits.bytes_beside(data_bytes);
        if oldest <= self.aged {
            return limit.min(HistoryLimits::DEFAULT.bytes);
        }
        let Some((allowed, _)) = self.allowance else { return limit };
        // An allowance also shrinks as the keys and values grow. It may exceed the quota by a quarter, because a
        // deletion needs up to that much more memory than its pair, and the delete of a full store must fit.
        let room = self.limits.quota.saturating_add(self.limits.quota / 4).saturating_sub(data_bytes);
        limit.saturating_add(allowed).min(room).max(limit)
    }

    /// Counts a revision that the history has dropped, if that was earlier than the servers have requested.
    pub(super) fn count_loss(&mut self, revision: u64, data_bytes: u64) {
        // Without a requested age, a loss is early only if the keys and values have reduced the limit.
        let is_limit_reduced = self.limits.bytes_beside(data_bytes) < self.limits.bytes_beside(0);
        let is_early = if self.limits.age.is_some() { revision > self.aged } else { is_limit_reduced };
        if is_early {
            self.lost_early = self.lost_early.saturating_add(1);
        }
    }

    /// Returns the log time at which all revisions of the oldest period have reached the requested age.
    fn next_aging(&self) -> Option<Duration> {
        Some(self.periods.front()?.0.saturating_add(self.limits.age?))
    }
}

/// The time in which a watcher that is up to date reads the changes of a batch.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The changes that a watcher is assumed to read per second. The allowance of a large revision lasts that much longer.
const WATCHED_PER_SECOND: u64 = 16_000;

/// The allowance for a burst is at most this multiple of the limit.
const BURST_LIMITS_MAX: u64 = 3;

/// A change outlives the requested age by at most one period. More periods would be more exact, but each one is state.
const PERIODS_PER_AGE: u32 = 10;
