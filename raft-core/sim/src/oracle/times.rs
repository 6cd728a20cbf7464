//! Invariant 21: log time is the same on all servers, never goes back, and is never early.
//!
//! *Log time* is the time that a state machine receives with an entry, and on which its timers run.
//!
//! The *fastest clock* is an imaginary one, which at each moment runs as fast as the fastest monotonic clock of any
//! leader. If a command sets a timer, at least its duration must pass on that clock between the submission and the
//! entry that fires it. The clock stands still while no server leads, so a failover must not shorten a timer.

use std::time::Duration;

use raft_core::machine::LogTime;
use raft_core::{LogIndex, NodeId};

use super::past::check;
use crate::report::Failure;

/// The arguments of `migrate` and `advance`, which a state machine receives before the commands of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedBatch {
    pub(crate) index: LogIndex,
    pub(crate) time: LogTime,
    /// The last version to which the state was migrated at this entry, if any.
    pub(crate) migrated_to: Option<u32>,
}

/// The log times of the applied entries of the current lineage.
#[derive(Debug, Default)]
pub(crate) struct LogTimes {
    /// Each batch as the first server has applied it, by ascending index.
    batches: Vec<AppliedBatch>,
    /// Of the applied commands, the one that limits log time most: its log time, and the fastest clock at its
    /// submission.
    limit: Option<(Duration, Duration)>,
}

impl LogTimes {
    /// Checks and records a batch that a server applies when the fastest clock shows `fastest`. Returns whether the
    /// server is the first to apply it.
    pub(crate) fn record(&mut self, server: NodeId, batch: AppliedBatch, fastest: Duration) -> Result<bool, Failure> {
        let AppliedBatch { index, time: LogTime { now, .. }, .. } = batch;
        // The bounds were checked at the first application. A later one only has to be equal.
        if self.batches.last().is_some_and(|last| last.index >= index) {
            let first = self.get(index).unwrap_or(batch);
            let what = || format!("server {server} applies {batch:?}, but another one has applied {first:?}");
            return check(first == batch, "equal applies", what).map(|()| false);
        }
        let least = self.last().unwrap_or_default();
        let most = self.latest(fastest);
        check((least..=most).contains(&now), "log time", || {
            format!("server {server} applies entry {index} at the log time {now:?}; expected {least:?} to {most:?}")
        })?;
        self.batches.push(batch);
        Ok(true)
    }

    /// Records that entry `index` has a command that was submitted when the fastest clock showed `submitted`.
    pub(crate) fn record_command(&mut self, index: LogIndex, submitted: Duration) {
        let Some(now) = self.get(index).map(|batch| batch.time.now) else { return };
        // The smallest `now - submitted` gives the tightest limit. Sums are compared, as a duration cannot be negative.
        if self.limit.is_none_or(|(time, since)| now + since < time + submitted) {
            self.limit = Some((now, submitted));
        }
    }

    /// The log time of the last applied batch.
    pub(crate) fn last(&self) -> Option<Duration> {
        self.batches.last().map(|batch| batch.time.now)
    }

    /// Returns the highest log time that is allowed when the fastest clock shows `fastest`.
    fn latest(&self, fastest: Duration) -> Duration {
        self.limit.map_or(Duration::MAX, |(time, since)| time + fastest.saturating_sub(since))
    }

    fn get(&self, index: LogIndex) -> Option<AppliedBatch> {
        self.batches.get(self.batches.binary_search_by_key(&index, |batch| batch.index).ok()?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_differs_goes_back_or_is_early_is_found() {
        let secs = Duration::from_secs;
        let batch = |index, now| {
            let time = LogTime { now: secs(now), ..LogTime::default() };
            AppliedBatch { index: LogIndex(index), time, migrated_to: None }
        };
        // Entry 1 has log time 5, and its command was submitted 3 s ago. So entry 2 may have a time from 5 to 8.
        let results = [(1, 5), (1, 6), (2, 4), (2, 8), (2, 9)].map(|(index, now)| {
            let mut times = LogTimes::default();
            times.record(NodeId(1), batch(1, 5), secs(21)).unwrap();
            times.record_command(LogIndex(1), secs(20));
            times.record(NodeId(2), batch(index, now), secs(23)).ok()
        });
        assert_eq!(results, [Some(false), None, None, Some(true), None]);
    }
}
