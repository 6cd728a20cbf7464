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

use super::Replica;
use super::writes::open_batch::PAUSE;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::event::Event;

/// The monotonic times from which the next round, request or batch may begin.
#[derive(Debug, Default)]
pub(super) struct Pipelining {
    /// The number of the newest round or request in flight, as of the last poll.
    newest_read: Option<u64>,
    next_read_at: Duration,
    next_batch_at: Duration,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// How long the caller may wait after a [`poll`](Self::poll) before the next one. `None` if only an input needs one.
    ///
    /// It's zero or a few microseconds while a batch waits for more commands, large commands are left or a stop advances,
    /// and at most a millisecond if calls wait to share a message.
    #[must_use]
    pub fn next_poll(&self) -> Option<Duration> {
        if self.batch.needs_pause() {
            return Some(PAUSE);
        }
        if self.batch.is_open() || self.stop.is_new || (self.has_backlog && self.due_bytes() > 0) {
            return Some(Duration::ZERO);
        }
        let Pipelining { next_read_at, next_batch_at, .. } = self.pipelining;
        let read = if self.node.may_pipeline_reads() { Some(next_read_at) } else { None };
        let batch = if self.may_forward(true) { Some(next_batch_at) } else { None };
        read.into_iter().chain(batch).min().map(|at| at.saturating_sub(self.clocks.monotonic()))
    }

    /// Begins a further round or request for the waiting reads, if it is time for one.
    pub(super) fn pipeline_reads(&mut self) {
        // The node may have begun one by itself since the last poll.
        self.record_newest_read();
        if self.clocks.monotonic() >= self.pipelining.next_read_at && self.node.may_pipeline_reads() {
            self.handle(Event::PipelineReads);
            self.record_newest_read();
        }
    }

    fn record_newest_read(&mut self) {
        let newest = self.node.newest_read_in_flight();
        if newest != self.pipelining.newest_read {
            self.pipelining.newest_read = newest;
            self.pipelining.next_read_at = self.clocks.monotonic().saturating_add(INTERVAL);
        }
    }

    /// Whether a batch that could still grow may follow those in flight.
    pub(super) fn is_time_for_batch(&self) -> bool {
        self.clocks.monotonic() >= self.pipelining.next_batch_at
    }

    pub(super) const fn record_forwarded_batch(&mut self) {
        self.pipelining.next_batch_at = self.clocks.monotonic().saturating_add(INTERVAL);
    }
}

/// The age of the newest round, request or batch at which a further one may begin. A round trip within one data centre
/// is shorter, so its batches stay large. `benches/compare small distances` shows both sides.
const INTERVAL: Duration = Duration::from_millis(1);
