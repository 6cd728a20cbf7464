//! Decides when the history loses its oldest revision (fault K1). All of this is replicated state.
//!
//! Watchers read the history after a batch of commands is applied. So a burst of changes gets an *allowance*, by which the history may
//! exceed its limit for a moment. Otherwise the burst would end all watches, also those that are up to date.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::command::HistoryLimits;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Retention {
    pub(super) servers: BTreeMap<NodeId, HistoryLimits>,
    /// Invariant: the combination of all `servers`.
    pub(super) limits: HistoryLimits,
    /// The end of each recent period in log time, with its last revision. A change thus needs no time of its own.
    periods: VecDeque<(Duration, u64)>,
    /// The revisions up to this one are older than the requested age.
    aged: u64,
    /// The number of revisions that were lost before that age, or that gave way to the keys and values.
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
    pub(super) changes: u64,
    pub(super) bytes: u64,
}

impl Retention {
    pub(super) fn set_limits(&mut self, server: NodeId, limits: Option<HistoryLimits>) {
        match limits {
            Some(limits) => self.servers.insert(server, limits),
            None => self.servers.remove(&server),
        };
        let combined = self.servers.values().copied().reduce(HistoryLimits::combine).unwrap_or_default();
        if combined.age != self.limits.age {
            // All revisions so far become part of the next period.
            self.periods.clear();
            self.aged = 0;
        }
        self.limits = combined;
    }

    pub(super) fn add(&mut self, new: NewRevision, data_bytes: u64, now: Duration) {
        match (self.periods.back_mut(), self.limits.age) {
            (Some((end, last)), _) if now <= *end => *last = new.revision,
            (_, Some(age)) => self.periods.push_back((now.saturating_add(age / PERIODS_PER_AGE), new.revision)),
            (_, None) => {}
        }
        if self.burst.1 <= now {
            self.burst = (0, now.saturating_add(GRACE_PERIOD));
        }
        self.burst.0 = self.burst.0.saturating_add(new.bytes);
        let limit = self.limits.bytes_beside(data_bytes);
        let burst_max = limit.saturating_mul(BURST_LIMITS_MAX).min(self.limits.bytes_max.saturating_sub(limit));
        // A single revision is allowed in any case: its old records were in memory before.
        let needed = self.burst.0.min(burst_max).max(new.bytes);
        let (allowed, until) = self.allowance.unwrap_or_default();
        // New data can lower the limit before the watchers have read this revision.
        let is_burst = needed > self.limits.bytes_beside(u64::MAX) / 2;
        // Smaller bursts must not prolong the allowance of a huge revision forever.
        if is_burst && allowed <= needed.max(burst_max) {
            let grace = GRACE_PERIOD.saturating_add(Duration::from_secs(new.changes / WATCHED_PER_SECOND));
            self.allowance = Some((needed.max(allowed), until.max(now.saturating_add(grace))));
        }
    }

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
        let aging = self.next_aging().filter(|_| history_bytes > HistoryLimits::DEFAULT.bytes);
        aging.into_iter().chain(self.allowance.map(|(_, until)| until)).min()
    }

    /// The size above which the history loses its `oldest` revision.
    pub(super) fn bytes_kept(&self, oldest: u64, data_bytes: u64) -> u64 {
        let limit = self.limits.bytes_beside(data_bytes);
        if oldest <= self.aged {
            return limit.min(HistoryLimits::DEFAULT.bytes);
        }
        let Some((allowed, _)) = self.allowance else { return limit };
        // An allowance gives way too. A deletion needs up to a quarter more memory than its pair.
        let room = self.limits.quota.saturating_add(self.limits.quota / 4).saturating_sub(data_bytes);
        limit.saturating_add(allowed).min(room).max(limit)
    }

    pub(super) fn count_loss(&mut self, revision: u64, data_bytes: u64) {
        let gives_way = self.limits.bytes_beside(data_bytes) < self.limits.bytes_beside(0);
        let is_early = if self.limits.age.is_some() { revision > self.aged } else { gives_way };
        self.lost_early = self.lost_early.saturating_add(is_early.into());
    }

    fn next_aging(&self) -> Option<Duration> {
        Some(self.periods.front()?.0.saturating_add(self.limits.age?))
    }
}

/// The time in which a watcher that is up to date reads the changes of a batch.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A large revision gets one more second for this number of changes.
const WATCHED_PER_SECOND: u64 = 16_000;

/// The allowance for a burst is at most this multiple of the limit.
const BURST_LIMITS_MAX: u64 = 3;

/// A change outlives the requested age by at most one period.
const PERIODS_PER_AGE: u32 = 10;
