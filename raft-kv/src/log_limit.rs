//! Limits the rate of one kind of line in a server's log.
//!
//! A flood of connections, a denied client or a slow disk would otherwise fill the log. The ports use this too. It is
//! in this crate because the disk is the lowest layer that needs it.

use std::fmt::Arguments;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Span, info, warn};

/// Allows five lines in ten seconds, and then logs the number of the others. Clones share the limit, on any thread.
#[derive(Clone, Debug)]
pub struct LogLimit {
    topic: &'static str,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug)]
struct Counts {
    period_end: Instant,
    /// The lines that were logged in this period.
    logged: u64,
    /// The omitted lines whose number is not logged yet.
    omitted: u64,
    /// Whether a thread waits to log that number.
    has_reporter: bool,
}

impl LogLimit {
    /// Creates a limit. `topic` completes the line "omitted 7 more lines about".
    #[must_use]
    pub fn new(topic: &'static str) -> Self {
        let counts = Counts { period_end: Instant::now(), logged: 0, omitted: 0, has_reporter: false };
        Self { topic, counts: Arc::new(counts.into()) }
    }

    /// Logs a warning, or counts it as omitted.
    pub fn warn(&self, line: Arguments<'_>) {
        if let Some(line) = self.admit(line, Instant::now()) {
            warn!("{line}");
        }
    }

    /// Like [`warn`](Self::warn), for a line that reports no problem.
    pub fn info(&self, line: Arguments<'_>) {
        if let Some(line) = self.admit(line, Instant::now()) {
            info!("{line}");
        }
    }

    /// Returns the line if it may be logged. It may contain text from a client, so it is shortened and has no line
    /// breaks.
    fn admit(&self, line: Arguments<'_>, now: Instant) -> Option<String> {
        let mut counts = self.counts.lock();
        if now >= counts.period_end {
            counts.period_end = now + PERIOD;
            counts.logged = 0;
        }
        if counts.logged < LINES_MAX {
            counts.logged += 1;
            drop(counts);
            return Some(line.to_string().chars().filter(|it| !it.is_control()).take(LINE_CHARS_MAX).collect());
        }

        counts.omitted += 1;
        // If the system refuses a thread, the next omitted line tries again.
        if !counts.has_reporter {
            counts.has_reporter = self.report_after(counts.period_end - now).is_ok();
        }
        None
    }

    /// Logs the number of omitted lines after `delay`, even if no further line follows. This takes a thread, because
    /// the writers of the disk have no runtime with timers.
    fn report_after(&self, delay: Duration) -> std::io::Result<()> {
        let limit = self.clone();
        let span = Span::current();
        let report = move || {
            thread::sleep(delay);
            let mut counts = limit.counts.lock();
            let omitted = std::mem::take(&mut counts.omitted);
            counts.has_reporter = false;
            drop(counts);
            span.in_scope(|| warn!("omitted {omitted} more lines about {}", limit.topic));
        };
        thread::Builder::new().name("log-limit".into()).spawn(report).map(drop)
    }
}

/// Short enough to show when a cause begins and ends.
const PERIOD: Duration = Duration::from_secs(10);

/// The lines per period: a few examples are enough to show the cause of a flood.
const LINES_MAX: u64 = 5;

/// A line is cut after this length, because a client can send a reason of megabytes. It has room for an escaped key and
/// the longest name of a user.
const LINE_CHARS_MAX: usize = 800;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n7_many_refused_connections_give_a_few_lines() {
        let limit = LogLimit::new("connections");
        let start = Instant::now();
        let logged_at = |now| (0..800).filter_map(|_| limit.clone().admit(format_args!("refused"), now)).count();
        assert_eq!([start, start + PERIOD / 2, start + PERIOD].map(logged_at), [5, 0, 5]);
    }

    #[test]
    fn n14_the_text_of_a_client_gives_one_short_line() {
        let line = LogLimit::new("clients").admit(format_args!("{}", "a\n".repeat(1 << 20)), Instant::now());
        assert_eq!(line, Some("a".repeat(LINE_CHARS_MAX)));
    }
}
