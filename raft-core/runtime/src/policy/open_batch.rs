//! Decides when the leader closes a batch of commands (group commit).
//!
//! Each batch costs every server a disk sync, so larger batches are cheaper. When the disk becomes idle, the event loop
//! first sends its replies and reads the sockets again. It repeats this while more commands arrive, so a single client waits for one
//! more iteration, not for a timer.

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(crate) struct OpenBatch {
    /// Size of the batch in the previous iteration.
    size: usize,
    since: Option<Instant>,
}

impl OpenBatch {
    /// Whether a batch that now has this size stays open for another iteration.
    pub(crate) fn stays_open(&mut self, size: usize, now: Instant) -> bool {
        let since = self.since.unwrap_or(now);
        let stays_open = size > self.size && now.saturating_duration_since(since) < OPEN_MAX;
        *self = if stays_open { Self { size, since: Some(since) } } else { Self::default() };
        stays_open
    }
}

/// Limits the delay if commands arrive without a pause. With thousands of clients, a lower limit causes small batches.
const OPEN_MAX: Duration = Duration::from_millis(3);

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_batch_closes_when_it_stops_growing() {
        let mut batch = OpenBatch::default();
        let now = Instant::now();
        let stays_open = [0, 10, 20, 20, 5, 5].map(|size| batch.stays_open(size, now));
        assert_eq!(stays_open, [false, true, true, false, true, false]);
    }

    proptest! {
        /// Each iteration has the size of the batch, which shrinks if callers leave, and takes some microseconds.
        #[test]
        fn a_batch_closes_in_time_whatever_arrives(iterations in vec((0..1000_usize, 0..2000_u64), 0..50)) {
            let mut batch = OpenBatch::default();
            let mut now = Instant::now();
            let mut opened = None;
            for (size, micros) in iterations {
                now += Duration::from_micros(micros);
                if batch.stays_open(size, now) {
                    prop_assert!(size > 0 && now - *opened.get_or_insert(now) < OPEN_MAX);
                } else {
                    opened = None;
                }
            }
        }
    }
}
