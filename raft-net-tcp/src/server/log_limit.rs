//! Limits the log lines about refused and closed connections.
//!
//! Anybody who reaches a port can cause such lines. Without a limit, a flood of connections would fill the log.

use std::fmt::Arguments;
use std::time::{Duration, Instant};

use tracing::warn;

/// Allows five lines in ten seconds, and later logs the number of the others.
#[derive(Debug, Default)]
pub struct LogLimit {
    period_start: Option<Instant>,
    /// Lines in this period, logged or not.
    count: u64,
}

impl LogLimit {
    /// The length of a period.
    pub const PERIOD: Duration = Duration::from_secs(10);

    /// Returns the line if it may be logged. It may contain text from the other side, so it is shortened and has no
    /// line breaks.
    pub fn admit(&mut self, line: Arguments<'_>) -> Option<String> {
        self.flush();
        let is_allowed = self.allows_one();
        if !is_allowed {
            return None;
        }
        Some(line.to_string().chars().filter(|it| !it.is_control()).take(LINE_CHARS_MAX).collect())
    }

    /// Logs the number of suppressed lines, if their period has ended.
    pub fn flush(&mut self) {
        if let Some(suppressed) = self.suppressed_before(Instant::now()) {
            warn!("{suppressed} more connections or logins were refused or closed");
        }
    }

    /// Begins a new period if the current one has ended. Returns the number of its suppressed lines, if there were any.
    fn suppressed_before(&mut self, now: Instant) -> Option<u64> {
        let start = *self.period_start.get_or_insert(now);
        if now.saturating_duration_since(start) < Self::PERIOD {
            return None;
        }
        let suppressed = self.count.saturating_sub(LINES_MAX);
        *self = Self { period_start: Some(now), ..Self::default() };
        if suppressed > 0 { Some(suppressed) } else { None }
    }

    /// Counts a line, and returns whether it is within the limit of this period.
    const fn allows_one(&mut self) -> bool {
        self.count = self.count.saturating_add(1);
        self.count <= LINES_MAX
    }
}

/// The lines per period: a few examples are enough to show the cause of a flood.
const LINES_MAX: u64 = 5;

/// A line is cut after this length, because a client can send a reason of megabytes.
const LINE_CHARS_MAX: usize = 400;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n7_many_refused_connections_give_a_few_lines() {
        let start = Instant::now();
        let mut limit = LogLimit::default();
        assert_eq!(limit.suppressed_before(start), None);
        assert_eq!((0..800).filter(|_| limit.allows_one()).count(), 5);
        let later = start + LogLimit::PERIOD;
        assert_eq!((limit.suppressed_before(later), limit.allows_one()), (Some(795), true));
        assert_eq!(limit.suppressed_before(later), None);
    }

    #[test]
    fn n14_the_text_of_a_client_gives_one_short_line() {
        let line = LogLimit::default().admit(format_args!("{}", "a\n".repeat(1 << 20)));
        assert_eq!(line, Some("a".repeat(LINE_CHARS_MAX)));
    }
}
