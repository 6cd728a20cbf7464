//! Flow control for the chunks of a snapshot that a leader sends to one follower.
//!
//! One chunk per round trip would be slow on a link with a high latency. Many chunks at once would delay other messages
//! on a narrow link. So the *window*, the bytes that are sent and not yet confirmed, follows the measured throughput.
//! The `Progress` of each follower has one.
//!
//! ```text
//!   0                                confirmed                next_offset
//!   ├───────────────┬─── recently ───┼────── in flight ───────┼────── not sent ──────┤
//! ```
//!
//! The leader sends a chunk if none is in flight, or if fewer bytes are in flight than the follower has confirmed
//! within the last election timeout. On a fast link, the window thus nearly doubles with each round trip, up to the
//! limits for appends. On a slow link, another message waits behind the window for at most about an election timeout
//! and one chunk (fault S14).
//!
//! The follower accepts chunks only in order. After a loss, the leader continues with a single chunk at the follower's
//! offset.

use alloc::collections::VecDeque;

use crate::types::config::Config;

/// The state of one snapshot transfer. All offsets count bytes from the beginning of the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkWindow {
    /// The number of bytes that the follower has.
    confirmed: u64,
    /// The offset of the next chunk to send. It is at least `confirmed`.
    next_offset: u64,
    /// The offsets of the chunks without a response, ascending.
    in_flight: VecDeque<u64>,
    /// Whether the latest chunk has ended the snapshot.
    is_at_end: bool,
    /// The recent ticks in which `confirmed` has increased, each with the value before it.
    recent: VecDeque<(u64, u64)>,
}

impl ChunkWindow {
    /// A window of one chunk, for a follower that has the first `confirmed` bytes.
    pub(crate) const fn at(confirmed: u64) -> Self {
        Self {
            confirmed,
            next_offset: confirmed,
            in_flight: VecDeque::new(),
            is_at_end: false,
            recent: VecDeque::new(),
        }
    }

    /// The number of bytes that the follower has.
    pub(crate) const fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// The offset of the next chunk to send.
    pub(crate) const fn next_offset(&self) -> u64 {
        self.next_offset
    }

    pub(crate) fn in_flight_bytes(&self) -> usize {
        bytes_between(self.confirmed, self.next_offset)
    }

    /// Whether the next chunk must wait for a response.
    pub(crate) fn is_full(&self, config: &Config) -> bool {
        let recent_bytes = self.recent.front().map_or(0, |(_, offset)| bytes_between(*offset, self.confirmed));
        let window_bytes = recent_bytes.min(config.max_inflight_bytes);
        let is_at_limit = self.in_flight.len() >= config.max_inflight || self.in_flight_bytes() >= window_bytes;
        // One chunk is always allowed, because a new transfer has no throughput yet.
        !self.in_flight.is_empty() && (self.is_at_end || is_at_limit)
    }

    /// Records that the next chunk was sent.
    pub(crate) fn sent(&mut self, bytes: usize, is_last: bool) {
        self.in_flight.push_back(self.next_offset);
        self.next_offset = self.next_offset.saturating_add(bytes as u64);
        self.is_at_end = is_last;
    }

    /// Records the response to the chunk at `offset`: the follower has the first `confirmed` bytes.
    ///
    /// Returns `false` if that chunk is not in flight, or is still the next one that the follower needs. Otherwise a
    /// duplicated response would cause a second stream of chunks.
    pub(crate) fn received(&mut self, offset: u64, confirmed: u64, now: u64, config: &Config) -> bool {
        if confirmed == offset || !self.in_flight.contains(&offset) {
            return false;
        }
        if !(offset..=self.next_offset).contains(&confirmed) {
            // The follower lacks an earlier chunk, or has chunks that were considered lost. Continue at its offset.
            *self = Self::at(confirmed);
            return true;
        }

        // Measure the throughput of the last election timeout, with one sample per tick.
        let timeout = u64::from(config.election_timeout_ticks);
        self.recent.retain(|(tick, _)| now.saturating_sub(*tick) < timeout);
        if self.recent.back().is_none_or(|(tick, _)| *tick < now) {
            self.recent.push_back((now, self.confirmed));
        }

        self.in_flight.retain(|offset| *offset >= confirmed);
        self.confirmed = confirmed;
        true
    }

    /// Considers all chunks in flight lost.
    pub(crate) fn rewind(&mut self) {
        *self = Self::at(self.confirmed);
    }
}

fn bytes_between(start: u64, end: u64) -> usize {
    usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn config() -> Config {
        Config { election_timeout_ticks: 15, max_inflight_bytes: 320, ..Config::new(NodeId(1)) }
    }

    /// Sends chunks of 10 bytes, and returns the number in flight.
    fn fill(window: &mut ChunkWindow, config: &Config) -> usize {
        while !window.is_full(config) {
            window.sent(10, false);
        }
        window.in_flight.len()
    }

    fn confirm_next(window: &mut ChunkWindow, now: u64) {
        assert!(window.received(window.confirmed(), window.confirmed() + 10, now, &config()));
    }

    /// The chunks from offset 40 to 80 are in flight.
    fn four_in_flight() -> ChunkWindow {
        let mut window = ChunkWindow::at(0);
        for _ in 0..4 {
            fill(&mut window, &config());
            confirm_next(&mut window, 0);
        }
        assert_eq!(fill(&mut window, &config()), 4);
        window
    }

    #[test]
    fn the_window_grows_with_each_round_trip_up_to_the_limits() {
        let windows = |config: Config| {
            let mut window = ChunkWindow::at(0);
            [5, 10, 15, 20, 25, 30, 35, 40, 45].map(|now| {
                let chunks = fill(&mut window, &config);
                (0..chunks).for_each(|_| confirm_next(&mut window, now));
                chunks
            })
        };
        assert_eq!(windows(config()), [1, 1, 2, 4, 7, 13, 24, 32, 32]);
        assert_eq!(windows(Config { max_inflight: 3, ..config() }), [1, 1, 2, 3, 3, 3, 3, 3, 3]);
    }

    #[test]
    fn s14_a_slow_link_holds_only_the_chunks_of_one_election_timeout() {
        for (ticks_per_chunk, expected) in [(1, 15), (5, 3), (15, 1), (100, 1)] {
            let mut window = four_in_flight();
            for chunk in 1..50 {
                confirm_next(&mut window, chunk * ticks_per_chunk);
                fill(&mut window, &config());
            }
            assert_eq!(window.in_flight.len(), expected);
        }
    }

    #[test]
    fn a_lost_chunk_rewinds_the_window_once() {
        let mut window = four_in_flight();
        assert!(window.received(60, 50, 0, &config()));
        assert_eq!(window.next_offset(), 50);
        assert_eq!(fill(&mut window, &config()), 1);
        assert!(!window.received(70, 50, 0, &config()));
    }

    #[test]
    fn a_response_also_confirms_the_earlier_chunks() {
        let mut window = four_in_flight();
        assert!(window.received(60, 70, 0, &config()));
        assert!(!window.received(60, 70, 0, &config()), "a duplicate");
        assert!(!window.received(40, 50, 0, &config()), "a late response");
        assert_eq!(window.in_flight, [70]);
    }
}
