//! Gives a replica the time, and decides how many ticks it gets if it uses leader leases.
//!
//! Normally, a server skips the ticks that it has missed while its process was paused. It then reads the waiting
//! heartbeats first, and starts no needless election (fault P1).
//!
//! A [leader lease](raft_core::config::LeaderLease) lets the leader answer reads alone, for a number of ticks in which
//! no other leader can be elected. With leases, a pause must count, or the leader would answer reads after its lease
//! has ended (fault R4). The ticks then follow a clock that also runs while the machine is suspended, and missed ticks
//! come before every other event. This can't cover a hypervisor that stops all of a paused guest's clocks.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::executor::Executor;
use crate::options::{ELECTION_TICKS, RaftOptions};
use crate::system::uptime;

/// The clocks of one run.
#[derive(Debug)]
pub(super) struct Clocks {
    executor: Executor,
    /// The zero of the monotonic time.
    start: Instant,
    /// Is added to both clocks: see [`TestCluster::advance`](crate::TestCluster::advance).
    pub(super) offset: Duration,
    /// `None` without leader leases.
    lease: Option<LeaseClock>,
}

/// Converts the uptime of the machine into ticks.
#[derive(Debug)]
struct LeaseClock {
    /// The length of one tick.
    tick: Duration,
    /// Limits the ticks per call, and so the work after a long pause. Every leader lease has expired after fewer ticks.
    ticks_max: u64,
    /// The uptime at tick 0.
    start: Duration,
    /// The ticks from `start` to the last call, including those that `ticks_max` has cut off.
    ticks: u64,
}

impl Clocks {
    pub(super) fn new(options: &RaftOptions) -> Self {
        let executor = options.executor.clone();
        let lease = options.lease_drift.map(|_| LeaseClock::new(options.tick(), lease_time(&executor)));
        Self { start: executor.now(), executor, offset: Duration::ZERO, lease }
    }

    /// The monotonic time and the Unix time, for [`Replica::set_time`](raft_core::Replica::set_time).
    pub(super) fn read(&self, now: Instant) -> [Duration; 2] {
        let unix = self.executor.unix_time();
        [now - self.start, unix].map(|time| time.saturating_add(self.offset))
    }

    /// The number of ticks since the last call. `None` without leader leases: the ticks of the event loop count then.
    pub(super) fn lease_ticks(&mut self) -> Option<u64> {
        self.lease.as_mut().map(|lease| lease.ticks_until(lease_time(&self.executor)))
    }
}

impl LeaseClock {
    fn new(tick: Duration, start: Duration) -> Self {
        Self { tick, ticks_max: 2 * u64::from(ELECTION_TICKS), start, ticks: 0 }
    }

    /// Advances to the uptime `now`, and returns the number of new ticks, at most `ticks_max`.
    fn ticks_until(&mut self, now: Duration) -> u64 {
        let elapsed = now.saturating_sub(self.start).as_nanos().checked_div(self.tick.as_nanos()).unwrap_or(0);
        let ticks = u64::try_from(elapsed).unwrap_or(u64::MAX);
        let missed = ticks.saturating_sub(self.ticks);
        self.ticks = self.ticks.max(ticks);
        missed.min(self.ticks_max)
    }
}

/// Stores how far the `median` of the voters' clocks is ahead of this server's `own`, for
/// [`Inbox::unix_time`](crate::Inbox::unix_time).
pub(super) fn publish_correction(correction_us: &AtomicI64, own: Duration, median: Duration) {
    let size = i64::try_from(median.abs_diff(own).as_micros()).unwrap_or(i64::MAX);
    correction_us.store(if median < own { -size } else { size }, Relaxed);
}

/// Returns the uptime of the machine, or what replaces it on virtual time.
fn lease_time(executor: &Executor) -> Duration {
    match executor {
        // `RaftOptions::check` refuses leases on a system without this clock.
        Executor::Threads => uptime().unwrap_or_default(),
        Executor::Virtual(time) => time.elapsed(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r4_ticks_missed_in_a_pause_are_counted() {
        let second = Duration::from_secs(1);
        let mut clock = LeaseClock { tick: second, ticks_max: 30, start: second, ticks: 0 };
        let mut ticks_at = |millis| clock.ticks_until(Duration::from_millis(millis));
        assert_eq!([1_999, 2_000, 2_001, 5_999, 6_000].map(&mut ticks_at), [0, 1, 0, 3, 1]);
        assert_eq!([1_000_000, 1_000_999, 1_001_000].map(ticks_at), [30, 0, 1], "a long pause");
    }
}
