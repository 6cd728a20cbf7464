//! Slows down the log time while the leader's entries are overdue (fault P8).
//!
//! A client keeps a timer from firing with a write, such as the renewal of a lease. Behind a bulk load on a narrow link
//! or a slow disk, that write may take longer than the whole lease, although the client has sent it in time. So while an
//! entry has waited too long for its commit, most of the time is *discounted*: the leader leaves it out of its stamps,
//! just as the time without a leader is left out. The rest still counts, so that an abandoned lease ends under any load.
//!
//! Ages and discounts are measured in uptime, like all timeouts. A test that skips log time thus skips all of it.

use alloc::collections::VecDeque;
use core::time::Duration;

use crate::types::LogIndex;

/// The ages of a leader's uncommitted entries.
#[derive(Debug, Default)]
pub(super) struct OverdueEntries {
    /// The ends of the log that aren't committed yet, oldest first, each with the uptime from which it's overdue.
    uncommitted: VecDeque<(LogIndex, Duration)>,
    /// The uptime at the last update.
    updated_at: Duration,
}

impl OverdueEntries {
    /// Records the last and the last committed entry at the uptime `now`. Returns the part of the time since the
    /// previous update that doesn't count as log time.
    pub(super) fn update(&mut self, now: Duration, last: LogIndex, committed: LogIndex) -> Duration {
        let overdue_since = self.uncommitted.front().map_or(now, |(_, due_at)| self.updated_at.max(*due_at));
        let overdue = now.saturating_sub(overdue_since);
        self.updated_at = now;

        while self.uncommitted.pop_front_if(|(index, _)| *index <= committed).is_some() {}
        let recorded = self.uncommitted.back().map_or(committed, |(index, _)| *index);
        if last > recorded {
            self.uncommitted.push_back((last, now.saturating_add(COMMIT_TIME_MAX)));
        }
        overdue - overdue / SLOWDOWN
    }
}

/// An entry is overdue once it has waited this long for its commit. That's more than a round trip between continents
/// and twice the queue that `congestion.rs` aims for, but only a quarter of the shortest lease that etcd grants.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(500);

/// Log time passes this many times more slowly while an entry is overdue. A higher value would let a lease survive on
/// a narrower link, but an abandoned one would last longer.
const SLOWDOWN: u32 = 10;
