//! After a reset, a server has a new disk (fault M10). It asks the cluster to remove it, and then to add it again.

use crate::replica::request::Outcome;
use crate::types::error::Refusal;

#[derive(Debug)]
pub(super) struct Rejoin {
    /// In ticks.
    election_timeout: u64,
    phase: Phase,
    removals: u32,
    /// The tick at which the next request is due; `None` while one is open.
    next_request: Option<u64>,
    reported: Option<Refusal>,
    /// The part of a snapshot that had arrived at the last tick.
    received_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Removing,
    Adding {
        /// The tick at which the phase began, or a snapshot last made progress.
        since: u64,
        /// Whether the leader has confirmed that this server has its role again.
        is_confirmed: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RejoinStep {
    Remove,
    Add,
    Finish,
}

impl Rejoin {
    /// A server that restarts after it `was_added_again` continues to catch up.
    pub(super) fn new(election_timeout: u32, was_added_again: bool) -> Self {
        let phase = if was_added_again { Phase::Adding { since: 0, is_confirmed: false } } else { Phase::Removing };
        Self {
            election_timeout: election_timeout.into(),
            phase,
            removals: 0,
            next_request: Some(0),
            reported: None,
            received_bytes: 0,
        }
    }

    /// `is_back` is the server's own view. Each step replaces the open request.
    pub(super) fn tick(&mut self, is_back: bool, now: u64) -> Option<RejoinStep> {
        match self.phase {
            Phase::Adding { is_confirmed: true, .. } if is_back => return Some(RejoinStep::Finish),
            Phase::Adding { since, .. } if now.saturating_sub(since) > self.catch_up_ticks() => {
                self.phase = Phase::Removing;
                self.next_request = Some(now);
            }
            _ => {}
        }
        self.next_request.take_if(|due| now >= *due)?;
        Some(if self.phase == Phase::Removing { RejoinStep::Remove } else { RejoinStep::Add })
    }

    /// A snapshot that makes progress must not begin again (fault S14).
    pub(super) fn record_snapshot(&mut self, received_bytes: u64, now: u64) {
        if received_bytes > core::mem::replace(&mut self.received_bytes, received_bytes)
            && let Phase::Adding { since, .. } = &mut self.phase
        {
            *since = now;
        }
    }

    /// Returns an obstacle that has not been reported yet.
    pub(super) fn on_outcome(&mut self, outcome: &Outcome, now: u64) -> Option<Refusal> {
        self.next_request = Some(now.saturating_add(self.election_timeout.saturating_mul(PAUSE_TIMEOUTS)));
        match (&mut self.phase, outcome) {
            (Phase::Removing, Outcome::Done | Outcome::Refused(Refusal::NoMember { .. })) => {
                self.removals = self.removals.saturating_add(1);
                self.phase = Phase::Adding { since: now, is_confirmed: false };
                self.next_request = Some(now);
            }
            (Phase::Adding { is_confirmed, .. }, Outcome::Done | Outcome::Refused(Refusal::Unchanged)) => {
                *is_confirmed = true;
            }
            // The leader has recorded the old disk again, from a delayed response.
            (Phase::Adding { .. }, Outcome::Refused(Refusal::DiskLost { .. } | Refusal::Replaced { .. })) => {
                self.phase = Phase::Removing;
            }
            (_, Outcome::Refused(reason)) if self.reported != Some(*reason) => {
                return Some(*self.reported.insert(*reason));
            }
            _ => {}
        }
        None
    }

    /// The time that the server has to catch up. If it fails, it is removed and has twice as long, so that a large
    /// snapshot arrives in the end.
    fn catch_up_ticks(&self) -> u64 {
        let doubled = FIRST_CATCH_UP_TIMEOUTS.saturating_mul(2_u64.saturating_pow(self.removals.saturating_sub(1)));
        self.election_timeout.saturating_mul(doubled.min(CATCH_UP_TIMEOUTS_MAX))
    }
}

/// Election timeouts before a request is repeated.
const PAUSE_TIMEOUTS: u64 = 2;

/// In election timeouts: a minute by default.
const FIRST_CATCH_UP_TIMEOUTS: u64 = 200;

/// In election timeouts: an hour by default.
const CATCH_UP_TIMEOUTS_MAX: u64 = 12_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn m10_the_time_for_catching_up_doubles_with_each_removal() {
        let mut rejoin = Rejoin::new(15, false);
        let mut now = 0;
        assert_eq!(rejoin.tick(false, now), Some(RejoinStep::Remove));
        for seconds in [60, 120, 240, 480, 960, 1920, 3600, 3600] {
            rejoin.on_outcome(&Outcome::Done, now);
            assert_eq!(rejoin.tick(false, now), Some(RejoinStep::Add));
            now += seconds * 50 + 1;
            assert_eq!([now - 1, now].map(|now| rejoin.tick(false, now)), [None, Some(RejoinStep::Remove)]);
        }
    }

    #[test]
    fn s14_the_time_for_catching_up_counts_from_the_last_chunk() {
        let mut rejoin = Rejoin::new(15, true);
        assert_eq!(rejoin.tick(false, 0), Some(RejoinStep::Add));
        [1_000, 2_000, 3_000].into_iter().for_each(|now| rejoin.record_snapshot(now.min(2_000), now));
        assert_eq!([5_000, 5_001].map(|now| rejoin.tick(false, now)), [None, Some(RejoinStep::Remove)]);
    }

    #[test]
    fn m10_a_server_whose_old_disk_is_recorded_again_is_removed_again() {
        let mut rejoin = Rejoin::new(15, true);
        assert_eq!(rejoin.tick(true, 0), Some(RejoinStep::Add), "its own configuration may be outdated");
        rejoin.on_outcome(&Outcome::Refused(Refusal::DiskLost { id: 1.into() }), 0);
        assert_eq!([29, 30].map(|now| rejoin.tick(true, now)), [None, Some(RejoinStep::Remove)]);
    }

    #[test]
    fn an_obstacle_is_reported_once() {
        let mut rejoin = Rejoin::new(15, false);
        let refused = Outcome::Refused(Refusal::EmptyVoters);
        assert_eq!([0, 30].map(|now| rejoin.on_outcome(&refused, now)), [Some(Refusal::EmptyVoters), None]);
    }
}
