//! Warns if the event loop computes for so long that heartbeats are late, which can cause elections (fault P4).
//!
//! The event loop calls this at each tick. It measures the CPU time of the thread, so a paused process or an overloaded
//! machine causes no warning.

use std::time::{Duration, Instant};

use tracing::warn;

use crate::options::RaftOptions;
use crate::system::thread_time;

/// Measures the CPU time between two ticks. Use it on one thread only.
#[derive(Debug)]
pub(crate) struct BusyWarning {
    /// The CPU time of the thread at the last tick.
    thread_time: Duration,
    /// When the last warning was logged.
    reported: Option<Instant>,
}

impl BusyWarning {
    pub(crate) fn new() -> Self {
        Self { thread_time: thread_time(), reported: None }
    }

    /// Logs a warning if the computation since the last tick has delayed this one.
    pub(crate) fn tick(&mut self, options: &RaftOptions) {
        let before = std::mem::replace(&mut self.thread_time, thread_time());
        // Work that fits between two ticks delays nothing, and a delay far below the election timeout is harmless.
        let excess = self.thread_time.saturating_sub(before).saturating_sub(options.tick());
        let is_late = excess > options.election_timeout / 10;
        if is_late && self.reported.is_none_or(|at| at.elapsed() > REPORT_INTERVAL) {
            self.reported = Some(Instant::now());
            let advice = "If this repeats, send smaller requests";
            warn!("the event loop was busy for {} ms, so heartbeats were late. {advice}", excess.as_millis());
        }
    }
}

/// The least time between two warnings, so that a lasting overload does not flood the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
