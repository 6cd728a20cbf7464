//! Decides when a server closes a batch of commands (group commit). Each poll asks once.
//!
//! Each batch costs every server a disk sync, so larger batches are cheaper. When a batch could be sent, the event loop
//! first sends its replies and reads the sockets again. It repeats this while more commands arrive, so a single client
//! waits for one more iteration, not for a timer.
//!
//! Callers often write again after a reply, but need a moment for that. If the first of them got a sync of its own, the
//! others would wait for two. So while a batch is clearly smaller than the previous one, the event loop pauses between
//! these iterations.

use core::time::Duration;

/// Follows the growth of the next batch. All sizes are in bytes.
#[derive(Debug, Default)]
pub(super) struct OpenBatch {
    /// Size of the batch in the previous iteration.
    size: usize,
    /// When the batch was first kept open. `None` if no batch is open.
    since: Option<Duration>,
    /// Size of the last batch that was closed.
    closed_size: usize,
}

impl OpenBatch {
    /// Records the current size of the batch, and returns whether it stays open for another iteration. It does so while
    /// it grows, for at most `OPEN_MAX`.
    pub(super) fn stays_open(&mut self, size: usize, now: Duration) -> bool {
        let since = self.since.unwrap_or(now);
        let has_grown = size > self.size;
        let stays_open = has_grown && now.saturating_sub(since) < OPEN_MAX;
        if stays_open {
            self.size = size;
            self.since = Some(since);
        } else {
            // Most iterations have no commands, and so close no batch.
            let closed_size = if size > 0 { size } else { self.closed_size };
            *self = Self { size: 0, since: None, closed_size };
        }
        stays_open
    }

    pub(super) const fn is_open(&self) -> bool {
        self.since.is_some()
    }

    /// Whether the event loop should [`PAUSE`] before the next iteration. A single client's batches have similar sizes,
    /// so it causes none.
    pub(super) const fn needs_pause(&self) -> bool {
        // The margin of an eighth keeps small variations in the size of the commands from causing a pause.
        self.is_open() && self.size < self.closed_size - self.closed_size / 8
    }
}

/// The longest time for which a batch stays open, if commands keep arriving. With thousands of clients, a lower limit
/// causes small batches.
const OPEN_MAX: Duration = Duration::from_millis(3);

/// The sleep that lets the callers that have just had their replies join the open batch. `benches/handle.rs` shows the
/// effect with 64 callers.
pub const PAUSE: Duration = Duration::from_micros(5);

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_batch_closes_when_it_stops_growing() {
        let mut batch = OpenBatch::default();
        let now = Duration::ZERO;
        let stays_open = [0, 10, 20, 20, 5, 5].map(|size| batch.stays_open(size, now));
        assert_eq!(stays_open, [false, true, true, false, true, false]);
    }

    #[test]
    fn only_a_batch_that_is_clearly_smaller_than_the_previous_one_causes_a_pause() {
        let mut batch = OpenBatch::default();
        let now = Duration::ZERO;
        let pauses = [90, 90, 0, 10, 85, 85, 80, 80].map(|size| {
            batch.stays_open(size, now);
            batch.needs_pause()
        });
        assert_eq!(pauses, [false, false, false, true, false, false, false, false]);
    }

    proptest! {
        /// Each iteration has the size of the batch, which shrinks if callers leave, and takes some microseconds.
        #[test]
        fn a_batch_closes_in_time_whatever_arrives(iterations in vec((0..1000_usize, 0..2000_u64), 0..50)) {
            let mut batch = OpenBatch::default();
            let mut now = Duration::ZERO;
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
