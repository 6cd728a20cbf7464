//! Decides when a further heartbeat round, `ReadIndex` request or forwarded batch begins beside those in flight.
//!
//! Each of them serves all calls that have arrived before it. With only one in flight, a call would first wait for the
//! round trip of other calls, and then for its own. With one per call, a busy server would spend its time on messages.
//! So a further one begins when the newest is [`INTERVAL`] old. Between distant servers, a call then waits no longer
//! than that. Between near ones, the response arrives first, and the calls that it has held up share the next message.
//!
//! The node has no clock, so it only begins one when none is in flight. The limits for those in flight are in
//! `read_index.rs`, `follower_read.rs` and `writes/own.rs`.

use core::time::Duration;

/// The pace of one kind of message. All times are monotonic.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    next_at: Duration,
}

impl Pipeline {
    /// The time from which the next one may begin.
    pub(super) const fn next_at(&self) -> Duration {
        self.next_at
    }

    pub(super) fn is_due(&self, time: Duration) -> bool {
        time >= self.next_at
    }

    pub(super) const fn record_start(&mut self, time: Duration) {
        self.next_at = time.saturating_add(INTERVAL);
    }
}

/// The age of the newest round, request or batch at which a further one may begin. A round trip within one data centre
/// is shorter, so its batches stay large. `benches/compare small distances` shows both sides.
const INTERVAL: Duration = Duration::from_millis(1);
