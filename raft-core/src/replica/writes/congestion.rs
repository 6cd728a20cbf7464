//! Congestion control for writes: lowers the bytes that a server admits while its commits are slow (fault P8).
//!
//! `cost.rs` bounds the unapplied commands by their size and CPU time. A slow disk or a narrow link may need many
//! seconds for that much, and a lease renewal that follows them would come too late. So each *origin*, the server that
//! accepts commands, also has a *window*. While it's full, further commands wait outside the replica, where urgent ones
//! can overtake them.
//!
//! The origin times one commit after another. The *base delay* is the lowest recent result: the time that the round
//! trips and syncs take without a queue. A commit that takes much longer has waited in a queue, so the window shrinks
//! to what the cluster commits in the *target delay*. Otherwise the window grows. A long link has a high base delay,
//! and therefore keeps the many bytes that it needs in flight.
//!
//! The base delay doesn't expire, because under a steady load each new value would include the queue and keep rising.
//! It only rises after a commit in a quiet log, or if a shrinking window has halved the bytes in flight and commits are
//! as slow as before. A steady delay alone could be either latency or a queue, so the smallest window stays as it is.

use core::time::Duration;

use super::Writes;
use crate::node::Node;
use crate::traits::state_machine::CommandNeeds;
use crate::traits::storage::Storage;

/// The window of one origin, and the measurements that it's derived from.
#[derive(Debug, Default)]
pub(super) struct CongestionWindow {
    /// The size in bytes, before [`WindowBounds`] are applied. `None` stands for the largest initial size.
    bytes: Option<usize>,
    /// The size with which a burst begins, by the last commit in a quiet log. `None` before the first such commit.
    initial_bytes: Option<usize>,
    base_delay: Option<Duration>,
    timed: Option<TimedCommit>,
    /// The commit since which the window has been shrinking.
    late: Option<LateCommit>,
    /// [`WriteCounts::accepted`] at the last update.
    accepted: u64,
    /// The last update at which commands were pending.
    busy_at: Duration,
}

/// The bytes of commands that have passed through a server since its start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteCounts {
    /// Those that this server has accepted from its clients.
    pub(super) accepted: u64,
    /// The part of `accepted` that still waits for its commit.
    pub(super) pending: usize,
    /// The committed entries of all origins.
    pub(super) committed: u64,
}

/// The range of a window, in bytes. `min` applies if it's the higher one.
#[derive(Clone, Copy, Debug)]
struct WindowBounds {
    /// Half of the largest command. A window that isn't full admits a command of any size.
    min: usize,
    /// Twice what may be in flight: the second half is ready to follow the first, and any more would only wait.
    max: usize,
}

/// The measurement in progress. It ends when all commands that were pending at its start are committed.
#[derive(Clone, Copy, Debug)]
struct TimedCommit {
    started_at: Duration,
    at_start: WriteCounts,
}

/// A measurement that has exceeded the target delay.
#[derive(Clone, Copy, Debug)]
struct LateCommit {
    delay: Duration,
    /// The bytes that all origins have committed during the delay.
    committed: usize,
}

impl Writes {
    /// Whether a command with these needs should wait, because this server already has as many uncommitted commands as
    /// the cluster can commit soon. Holding it back lets [urgent](CommandNeeds::is_urgent) commands overtake a bulk
    /// load. `push` accepts it either way.
    ///
    /// This is `false` for an urgent command, and while less than half of
    /// [`max_command_bytes`](crate::replica::Limits::max_command_bytes) waits.
    pub(super) fn should_hold_back(&self, node: &Node<impl Storage>, needs: &CommandNeeds) -> bool {
        !needs.is_urgent && self.own.congestion.is_full(self.own.bytes(), self.window_bounds(node))
    }

    /// Ends and begins the measurements. `time` is monotonic.
    pub(in crate::replica) fn update_congestion(&mut self, node: &Node<impl Storage>, time: Duration) {
        let counts = self.own.counts();
        if let Some(timed) = self.own.congestion.take_committed(counts) {
            let bounds = self.window_bounds(node);
            self.own.congestion.adjust(timed, time, counts, bounds);
        }
        self.own.congestion.time_new_commands(counts, time);
    }

    fn window_bounds(&self, node: &Node<impl Storage>) -> WindowBounds {
        let has_followers = node.configuration().voters().len() > 1;
        let in_flight = node.config().max_inflight_bytes;
        let max = if has_followers { in_flight.saturating_mul(2) } else { self.limits.max_queued_bytes };
        WindowBounds { min: (self.limits.max_command_bytes / 2).max(1), max }
    }
}

impl WriteCounts {
    /// The part of `accepted` that no longer waits.
    const fn released(self) -> u64 {
        self.accepted - self.pending as u64
    }
}

impl CongestionWindow {
    fn is_full(&self, pending: usize, bounds: WindowBounds) -> bool {
        // The window only shrinks when the late commit ends. It mustn't be refilled until then.
        let is_late =
            |(timed, base): (TimedCommit, _)| self.busy_at.saturating_sub(timed.started_at) > 2 * target_delay(base);
        pending >= bounds.min && (pending >= self.size(bounds) || self.timed.zip(self.base_delay).is_some_and(is_late))
    }

    fn size(&self, bounds: WindowBounds) -> usize {
        self.bytes.unwrap_or(bounds.max / 2).min(bounds.max).max(bounds.min)
    }

    /// Returns the measurement in progress if its commands are committed.
    fn take_committed(&mut self, counts: WriteCounts) -> Option<TimedCommit> {
        // Commands are committed in order.
        self.timed.take_if(|timed| counts.released() >= timed.at_start.accepted)
    }

    /// Begins a measurement if commands have just arrived. Older ones have waited for an unknown time.
    fn time_new_commands(&mut self, counts: WriteCounts, now: Duration) {
        let has_new_commands = counts.accepted > self.accepted;
        self.accepted = counts.accepted;
        if counts.pending == 0 {
            return;
        }
        let pause = now.saturating_sub(self.busy_at);
        self.busy_at = now;
        if !has_new_commands || self.timed.is_some() {
            return;
        }
        // The rate of an earlier load says nothing about this one.
        if pause >= IDLE_TIME {
            self.bytes = self.initial_bytes;
        }
        self.timed = Some(TimedCommit { started_at: now, at_start: counts });
    }

    /// Derives the base delay and the window from a measurement that ends `now`, with these `counts`.
    fn adjust(&mut self, timed: TimedCommit, now: Duration, counts: WriteCounts, bounds: WindowBounds) {
        let delay = now.saturating_sub(timed.started_at);
        let size = self.size(bounds);
        let committed = usize::try_from(counts.committed - timed.at_start.committed).unwrap_or(usize::MAX);
        let released = usize::try_from(counts.released() - timed.at_start.released()).unwrap_or(usize::MAX);
        let earlier = self.late.take();

        // So few bytes show only the latency. A burst begins with enough to fill a fast link that has this round trip.
        if committed.max(counts.pending) <= bounds.min / QUIET_DIVISOR {
            self.base_delay = Some(delay);
            self.initial_bytes = Some(scale(bounds.max / 2, delay.min(LONG_DELAY), LONG_DELAY));
            self.bytes = self.initial_bytes;
            return;
        }

        let mut base = self.base_delay.unwrap_or(LOADED_BASE_DELAY_MAX).min(delay);
        if earlier.is_some_and(|late| late.had_no_queue(delay, committed)) {
            base = base.max(delay.min(LOADED_BASE_DELAY_MAX));
        }
        self.base_delay = Some(base);

        let target = target_delay(base);
        // A few commands may pass faster than many would, so the window at most doubles.
        let sustainable = scale(released, target, delay.max(target / 2));
        self.bytes = Some(if delay <= target { size.max(sustainable) } else { size.min(sustainable) });

        if delay > target && size > bounds.min {
            // The window may need several steps to halve the bytes.
            let unfinished = earlier.filter(|late| late.committed / 2 < committed && committed <= late.committed);
            self.late = unfinished.or(Some(LateCommit { delay, committed }));
        }
    }
}

impl LateCommit {
    /// Whether a later measurement has taken about as long with at most half of the bytes. A queue would have shrunk.
    fn had_no_queue(self, delay: Duration, committed: usize) -> bool {
        committed <= self.committed / 2 && delay.abs_diff(self.delay) <= self.delay / 8
    }
}

/// Returns the longest delay that needs no smaller window.
fn target_delay(base: Duration) -> Duration {
    base + base.clamp(QUEUE_DELAY_MIN, QUEUE_DELAY_MAX)
}

/// Returns `bytes * numerator / denominator`.
fn scale(bytes: usize, numerator: Duration, denominator: Duration) -> usize {
    let scaled = (bytes as u128).saturating_mul(numerator.as_nanos()) / denominator.as_nanos().max(1);
    usize::try_from(scaled).unwrap_or(usize::MAX)
}

/// A commit may always wait this long in queues. That keeps a disk busy, and it's small against the shortest lease.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(250);

/// On a long link, a command may miss one round trip, so it may wait for as long as the base delay, up to this time.
const QUEUE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The highest base delay that a commit under load can establish, because it may always have included a queue. The
/// resulting target of one second covers a follower's two round trips between continents.
const LOADED_BASE_DELAY_MAX: Duration = Duration::from_millis(500);

/// From this base delay on, a burst begins with all that may be in flight. With the default limits, the initial window
/// of a shorter link is enough for 1 Gbit/s, and doubles with each round trip. More would flood a narrow link.
const LONG_DELAY: Duration = Duration::from_millis(64);

/// The log is quiet during a commit if it gets at most the smallest window divided by this: 65 KiB by default.
const QUIET_DIVISOR: usize = 32;

/// A new burst begins when no command has been pending for this time.
const IDLE_TIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use alloc::collections::VecDeque;
    use alloc::vec::Vec;

    use super::*;

    const MB: usize = 1_000_000;
    const BOUNDS: WindowBounds = WindowBounds { min: 3 * MB / 2, max: 16 * MB };

    /// Origins that share a log. It stores one command after another, and commits each of them a latency later.
    struct Cluster {
        origins: Vec<(CongestionWindow, WriteCounts)>,
        bytes_per_ms: usize,
        latency_ms: usize,
        now_ms: usize,
        busy_until_ms: usize,
        /// The time of the commit, the origin and the size of each pending command.
        log: VecDeque<(usize, usize, usize)>,
    }

    impl Cluster {
        fn new(origins: usize, megabytes_per_second: usize, latency_ms: usize) -> Self {
            let origins = (0..origins).map(|_| Default::default()).collect();
            let bytes_per_ms = megabytes_per_second * 1000;
            Self { origins, bytes_per_ms, latency_ms, now_ms: 0, busy_until_ms: 0, log: VecDeque::new() }
        }

        /// Fills all windows with commands of 1 MB. Returns the committed megabytes and the longest delay.
        fn load(&mut self, seconds: usize) -> (u64, usize) {
            let committed = self.origins[0].1.committed;
            let mut longest_ms = 0;
            for _ in 0..seconds * 1000 {
                for origin in 0..self.origins.len() {
                    while !self.origins[origin].0.is_full(self.origins[origin].1.pending, BOUNDS) {
                        longest_ms = longest_ms.max(self.submit(origin, MB));
                    }
                }
                self.wait(1);
            }
            ((self.origins[0].1.committed - committed) / MB as u64, longest_ms)
        }

        /// Returns the delay that the command will have.
        fn submit(&mut self, origin: usize, bytes: usize) -> usize {
            self.busy_until_ms = self.busy_until_ms.max(self.now_ms) + bytes / self.bytes_per_ms;
            self.log.push_back((self.busy_until_ms + self.latency_ms, origin, bytes));
            let (window, counts) = &mut self.origins[origin];
            counts.accepted += bytes as u64;
            counts.pending += bytes;
            window.time_new_commands(*counts, Duration::from_millis(self.now_ms as u64));
            self.busy_until_ms + self.latency_ms - self.now_ms
        }

        fn wait(&mut self, millis: usize) {
            for _ in 0..millis {
                self.now_ms += 1;
                while let Some((_, origin, bytes)) = self.log.pop_front_if(|(at, ..)| *at <= self.now_ms) {
                    self.origins[origin].1.pending -= bytes;
                    self.origins.iter_mut().for_each(|(_, counts)| counts.committed += bytes as u64);
                }
                let now = Duration::from_millis(self.now_ms as u64);
                for (window, counts) in &mut self.origins {
                    if let Some(timed) = window.take_committed(*counts) {
                        window.adjust(timed, now, *counts, BOUNDS);
                    }
                    window.time_new_commands(*counts, now);
                }
            }
        }

        fn write_small_commands(&mut self) {
            (0..self.origins.len()).for_each(|origin| _ = self.submit(origin, 100));
            self.wait(2000);
        }
    }

    #[test]
    fn p8_a_slow_disk_stays_busy_and_its_queue_stays_short_under_a_long_load() {
        for origins in [1, 3] {
            let mut cluster = Cluster::new(origins, 20, 2);
            cluster.write_small_commands();
            let (megabytes, longest_ms) = cluster.load(300);
            assert!(megabytes >= 5990 && longest_ms <= 1500, "{origins} origins: {megabytes} MB, {longest_ms} ms");
        }
    }

    #[test]
    fn p8_the_window_shrinks_when_the_disk_slows_down() {
        let mut cluster = Cluster::new(1, 500, 2);
        cluster.load(5);
        assert_eq!(cluster.origins[0].0.size(BOUNDS), BOUNDS.max);
        cluster.bytes_per_ms = 5000;
        cluster.load(10);
        let (_, longest_ms) = cluster.load(100);
        assert!(longest_ms <= 1500, "{longest_ms} ms");
    }

    /// Asserts that all windows stay at their minimum during a minute of load.
    #[track_caller]
    fn assert_windows_stay_smallest(cluster: &mut Cluster) {
        for second in 0..60 {
            cluster.load(1);
            let sizes: Vec<usize> = cluster.origins.iter().map(|(window, _)| window.size(BOUNDS)).collect();
            let rate = cluster.bytes_per_ms;
            assert!(sizes.iter().all(|size| *size == BOUNDS.min), "{rate} bytes/ms, second {second}: {sizes:?}");
        }
    }

    #[test]
    fn p8_the_window_stays_smallest_while_even_that_causes_a_queue() {
        for (origins, megabytes_per_second) in [(1, 1), (1, 4), (3, 1), (3, 2), (3, 8), (3, 15), (5, 2)] {
            for was_fast in [false, true] {
                let mut cluster = Cluster::new(origins, if was_fast { 500 } else { megabytes_per_second }, 2);
                cluster.write_small_commands();
                cluster.load(2);
                cluster.bytes_per_ms = megabytes_per_second * 1000;
                cluster.load(120);
                assert_windows_stay_smallest(&mut cluster);
            }
        }
    }

    #[test]
    fn p8_a_server_that_starts_during_a_load_does_not_take_the_queue_for_latency() {
        let mut cluster = Cluster::new(2, 2, 2);
        cluster.write_small_commands();
        cluster.load(10);
        let committed = cluster.origins[0].1.committed;
        cluster.origins.push((CongestionWindow::default(), WriteCounts { committed, ..WriteCounts::default() }));
        cluster.load(30);
        assert_windows_stay_smallest(&mut cluster);
    }

    #[test]
    fn a_long_link_is_full_from_the_start() {
        for latency_ms in [100, 500, 1000] {
            let mut cluster = Cluster::new(3, 1000, latency_ms);
            cluster.write_small_commands();
            for _ in 0..10 {
                let is_enough = |(window, _): &(CongestionWindow, _)| window.size(BOUNDS) >= BOUNDS.max / 2;
                assert!(cluster.origins.iter().all(is_enough), "{latency_ms} ms");
                cluster.load(1);
            }
        }
    }

    #[test]
    fn the_window_recovers_when_a_link_becomes_long_under_load() {
        let mut cluster = Cluster::new(3, 1000, 1);
        cluster.load(1);
        cluster.latency_ms = 500;
        cluster.load(10);
        assert!(cluster.origins.iter().all(|(window, _)| window.size(BOUNDS) == BOUNDS.max));
    }

    #[test]
    fn a_burst_after_a_pause_does_not_inherit_a_small_window() {
        let mut cluster = Cluster::new(1, 2, 100);
        cluster.write_small_commands();
        cluster.load(30);
        cluster.wait(10_000);
        assert!(cluster.origins[0].0.size(BOUNDS) < BOUNDS.max / 2);
        cluster.submit(0, MB);
        assert_eq!(cluster.origins[0].0.size(BOUNDS), BOUNDS.max / 2);
    }
}
