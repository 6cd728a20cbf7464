//! Deadlines, and pauses between attempts.

use std::time::{Duration, Instant};

/// Exponential backoff. Each pause is shortened by a random amount of up to half, so that servers do not retry at the
/// same time.
#[derive(Debug)]
pub(crate) struct Backoff {
    /// The next pause, before it is shortened.
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) const fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, min, max }
    }

    /// Returns to the shortest pause, after a success.
    pub(crate) const fn reset(&mut self) {
        self.next = self.min;
    }

    /// Returns the time to wait before the next attempt, and doubles the following one up to the maximum.
    pub(crate) fn pause(&mut self) -> Duration {
        let pause = self.next.mul_f64(rand::random_range(0.5..=1.0));
        self.next = self.next.saturating_mul(2).min(self.max);
        pause
    }
}

/// Returns the time `duration` from now, but at most 30 years, because an `Instant` cannot represent every time. So
/// callers may pass `Duration::MAX` for "never".
pub(crate) fn deadline_after(duration: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(duration.min(Duration::from_hours(30 * 365 * 24))).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_and_can_be_reset() {
        let min = Duration::from_millis(20);
        let max = Duration::from_millis(150);
        let mut backoff = Backoff::new(min, max);
        for expected in [20, 40, 80, 150, 150] {
            let pause = backoff.pause();
            let expected = Duration::from_millis(expected);
            assert!(pause >= expected / 2 && pause <= expected, "{pause:?}");
        }
        backoff.reset();
        assert!(backoff.pause() <= min);
    }
}
