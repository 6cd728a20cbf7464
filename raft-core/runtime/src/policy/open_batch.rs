//! Decides when the leader closes a batch of commands (group commit).
//!
//! Each batch costs every server a disk sync, so larger batches are cheaper. When the disk becomes idle, the event loop
//! first sends its replies and reads the sockets again. It repeats this while more commands arrive, so a single client waits for one
//! more iteration, not for a timer.
//!
//! Callers often write again after a reply, but need a moment for that. If the first of them got a sync of its own, the
//! others would wait for two. So while several are still expected, the event loop pauses between these iterations.
//!
//! The client thread collects its requests for the event loop by the same rules, so the event loop does not expect those.

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(crate) struct OpenBatch {
    /// Size of the batch in the previous iteration.
    size: usize,
    since: Option<Instant>,
    /// The replies to writes since the last batch, minus the new requests.
    expected_writes: usize,
}

impl OpenBatch {
    /// Whether a batch that now has this size stays open for another iteration.
    pub(crate) fn stays_open(&mut self, size: usize, now: Instant) -> bool {
        let since = self.since.unwrap_or(now);
        let stays_open = size > self.size && now.saturating_duration_since(since) < OPEN_MAX;
        let expected_writes = if stays_open || size == 0 { self.expected_writes } else { 0 };
        *self = Self { size: if stays_open { size } else { 0 }, since: stays_open.then_some(since), expected_writes };
        stays_open
    }

    pub(crate) const fn count_replies(&mut self, count: usize) {
        self.expected_writes = self.expected_writes.saturating_add(count);
    }

    pub(crate) const fn count_request(&mut self) {
        self.expected_writes = self.expected_writes.saturating_sub(1);
    }

    /// The time to sleep before the next iteration.
    pub(crate) fn pause(&self) -> Option<Duration> {
        (self.since.is_some() && self.expected_writes > 1).then_some(PAUSE)
    }
}

/// Limits the delay if commands arrive without a pause. With thousands of clients, a lower limit causes small batches.
const OPEN_MAX: Duration = Duration::from_millis(3);

/// Too short for the timers of Tokio. Linux adds up to 50 µs.
const PAUSE: Duration = Duration::from_micros(5);
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_closes_when_it_stops_growing() {
        let mut batch = OpenBatch::default();
        let now = Instant::now();
        let stays_open = [0, 10, 20, 20, 5, 5].map(|size| batch.stays_open(size, now));
        assert_eq!(stays_open, [false, true, true, false, true, false]);
    }

    #[test]
    fn only_a_growing_batch_waits_for_several_callers() {
        for (replies, pause) in [(1, None), (9, Some(PAUSE))] {
            let mut batch = OpenBatch::default();
            let now = Instant::now();
            batch.count_replies(replies);
            batch.count_request();
            let steps = [0, 10, 10, 10].map(|size| (batch.stays_open(size, now), batch.pause()));
            assert_eq!(steps, [(false, None), (true, pause), (false, None), (true, None)]);
        }
    }

    #[test]
    fn a_growing_batch_closes_in_time() {
        let mut batch = OpenBatch::default();
        let now = Instant::now();
        assert!(batch.stays_open(10, now) && batch.stays_open(20, now + OPEN_MAX / 2));
        assert!(!batch.stays_open(30, now + OPEN_MAX));
    }
}
