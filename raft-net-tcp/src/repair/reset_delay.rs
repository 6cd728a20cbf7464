//! Delays a server that must discard its log and rejoin the cluster, if it did so within the last day.
//!
//! Each such reset costs the cluster a snapshot and two membership changes: the server is removed and added again. If a
//! server soon needs another one, the cause is probably still there.

use std::path::Path;
use std::time::{Duration, SystemTime};

use raft_kv::repair::reset_times;
use tokio::time::sleep;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResetDelay {
    pub(super) resets: usize,
    remaining: Duration,
}

impl ResetDelay {
    /// The delay of the next reset in this directory, where earlier ones have left their old files.
    pub(super) fn of(dir: &Path) -> Self {
        Self::at(SystemTime::now(), &reset_times(dir))
    }

    /// If the clock was set back, an earlier reset can have a time in the future. It then counts as a reset that happens now
    /// (fault P3).
    fn at(now: SystemTime, resets: &[SystemTime]) -> Self {
        let ages = resets.iter().map(|then| now.duration_since(*then).unwrap_or_default());
        let ages: Vec<Duration> = ages.filter(|age| *age < Duration::from_hours(24)).collect();
        let since_last = ages.iter().min().copied().unwrap_or_default();
        let delay = match u32::try_from(ages.len()).unwrap_or(u32::MAX).checked_sub(1) {
            Some(times) => doubled(FIRST_DELAY, times),
            None => Duration::ZERO,
        };
        Self { resets: ages.len(), remaining: delay.saturating_sub(since_last) }
    }

    pub(super) async fn wait(self, reason: &str, report: &mut impl FnMut(String)) {
        let Self { resets, remaining } = self;
        if !remaining.is_zero() {
            let (seconds, next) = (remaining.as_secs(), resets.saturating_add(1));
            report(format!(
                "the log must be reset ({reason}): waiting for {seconds} s, because this is reset {next} within a day"
            ));
            sleep(remaining).await;
        }
    }
}

/// The time that a server has to catch up after it was added again. If it fails, it is removed and has twice as long, so that
/// a large snapshot arrives in the end.
pub(super) fn rejoin_timeout(removals: u32) -> Duration {
    doubled(FIRST_REJOIN_TIMEOUT, removals.saturating_sub(1))
}

fn doubled(first: Duration, times: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(times)).min(Duration::from_hours(1))
}

const FIRST_DELAY: Duration = Duration::from_secs(30);

const FIRST_REJOIN_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    fn delay(now: u64, resets: &[u64]) -> (usize, u64) {
        let at = |secs| SystemTime::UNIX_EPOCH + Duration::from_secs(secs);
        let times: Vec<SystemTime> = resets.iter().map(|then| at(*then)).collect();
        let ResetDelay { resets, remaining } = ResetDelay::at(at(now), &times);
        (resets, remaining.as_secs())
    }

    #[test]
    fn m10_the_delay_doubles_with_each_reset_within_a_day_up_to_an_hour() {
        let now = 1_000_000;
        assert_eq!(delay(now, &[]), (0, 0));
        assert_eq!(delay(now, &[now]), (1, 30));
        assert_eq!(delay(now, &[now - 20]), (1, 10));
        assert_eq!(delay(now, &[now - 40, now - 10]), (2, 50));
        assert_eq!(delay(now, &[now - 90_000, now - 40]), (1, 0));
        assert_eq!(delay(now, &[now; 30]), (30, 3600));
    }

    #[test]
    fn p3_a_clock_that_was_set_back_does_not_extend_the_delay() {
        assert_eq!(delay(1_000, &[5_000_000]), (1, 30));
    }

    #[test]
    fn m10_the_timeout_for_catching_up_doubles_with_each_removal() {
        let timeout = |removals| rejoin_timeout(removals).as_secs();
        assert_eq!([0, 1, 2, 3, 9, u32::MAX].map(timeout), [60, 60, 120, 240, 3600, 3600]);
    }
}
