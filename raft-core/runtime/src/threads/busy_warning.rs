//! Warns if the event loop is so late that heartbeats are too, which can cause elections (faults P1 and P4).
//!
//! The event loop calls this at each tick. The processor time of its thread tells the two causes apart: the loop has
//! computed for too long, or it has not run.

use std::time::{Duration, Instant};

use tracing::warn;

use crate::options::RaftOptions;
use crate::system::thread_time;

/// Measures the time between two ticks. Use it on one thread only.
#[derive(Debug)]
pub(crate) struct BusyWarning {
    last_tick: Instant,
    /// The processor time of the thread at the last tick.
    thread_time: Duration,
    /// When each of the two warnings was last logged.
    reported_busy: Option<Instant>,
    reported_pause: Option<Instant>,
}

impl BusyWarning {
    pub(crate) fn new() -> Self {
        Self { last_tick: Instant::now(), thread_time: thread_time(), reported_busy: None, reported_pause: None }
    }

    /// Excuses the time since the last tick, in which the event loop has waited on purpose.
    pub(crate) fn excuse_wait(&mut self) {
        self.last_tick = Instant::now();
    }

    /// Logs a warning if this tick is late.
    pub(crate) fn tick(&mut self, options: &RaftOptions) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.last_tick, now);
        let before = std::mem::replace(&mut self.thread_time, thread_time());
        // Without the processor time, as on Windows, either warning could name the wrong cause.
        if self.thread_time.is_zero() {
            return;
        }
        let computed = self.thread_time.saturating_sub(before);

        let was_paused = elapsed >= options.election_timeout / 2 && computed < elapsed / 2;
        // Work that fits between two ticks delays nothing, and a delay far below the election timeout is harmless.
        let excess = computed.saturating_sub(options.tick());
        if was_paused {
            if self.reported_pause.is_none_or(|at| now - at > PAUSE_INTERVAL) {
                self.reported_pause = Some(now);
                warn!(
                    "this server was paused for {} ms, with {} ms of processor time, so heartbeats were late. If this \
                     repeats, check the load of the machine, its swapping, and the CPU limit of the process",
                    elapsed.as_millis(),
                    computed.as_millis()
                );
            }
        } else if excess > options.election_timeout / 10 && self.reported_busy.is_none_or(|at| now - at > BUSY_INTERVAL)
        {
            self.reported_busy = Some(now);
            let advice = "If this repeats, send smaller requests";
            warn!("the event loop was busy for {} ms, so heartbeats were late. {advice}", excess.as_millis());
        }
    }
}

/// The least time between two warnings, so that a lasting overload does not flood the log.
const BUSY_INTERVAL: Duration = Duration::from_secs(60);

/// This is shorter, because each pause may explain an election of its own.
const PAUSE_INTERVAL: Duration = Duration::from_secs(2);
