//! Brings a server back into its cluster after a *reset*, in which it has discarded its damaged files.
//!
//! The server keeps its id, but has lost its votes and entries. So it has a new disk, which does not count as the old
//! member (fault M10). It asks the cluster to remove that member, and then to add it again:
//!
//! ```text
//!   Removing ── removed ──> Adding ── confirmed, and back in its role ──> finished
//!       ^                      │
//!       └──────────────────────┘ it does not catch up in time, or the old disk is recorded again
//! ```
//!
//! This file only decides which request is due. `own.rs` sends the requests, and passes in their outcomes.

use crate::replica::request::Outcome;
use crate::types::error::Refusal;

/// The progress of a rejoin.
#[derive(Debug)]
pub(super) struct Rejoin {
    /// In ticks.
    election_timeout: u64,
    phase: Phase,
    /// The number of completed removals. Each one after the first doubles the time for catching up.
    removals: u32,
    /// The tick at which the next request is due; `None` while one is open.
    next_request: Option<u64>,
    /// The last refusal that was reported to the operator.
    reported: Option<Refusal>,
    /// The bytes of a snapshot that had arrived at the last tick.
    received_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The server asks to remove the member with its id.
    Removing,
    /// The server asks to be added, and catches up.
    Adding {
        /// The tick at which the phase began, or a snapshot last made progress.
        since: u64,
        /// Whether the leader has confirmed that this server has its role again.
        is_confirmed: bool,
    },
}

/// The caller's next action: one of the two requests, or the end of the rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RejoinStep {
    Remove,
    Add,
    Finish,
}

impl Rejoin {
    /// Begins with the removal, unless the server `was_added_again` before it restarted. It then continues to catch up.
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

    /// Returns the step that is due, which replaces the open request. `is_back` is `true` if this server's own
    /// configuration shows it in its former role.
    pub(super) fn tick(&mut self, is_back: bool, now: u64) -> Option<RejoinStep> {
        match self.phase {
            // The server's own configuration may be outdated, so the leader must agree.
            Phase::Adding { is_confirmed: true, .. } if is_back => return Some(RejoinStep::Finish),
            // The server has not caught up in time, so it begins again.
            Phase::Adding { since, .. } if now.saturating_sub(since) > self.catch_up_ticks() => {
                self.phase = Phase::Removing;
                self.next_request = Some(now);
            }
            _ => {}
        }

        let is_due = self.next_request.is_some_and(|due| now >= due);
        if !is_due {
            return None;
        }
        self.next_request = None;
        Some(if self.phase == Phase::Removing { RejoinStep::Remove } else { RejoinStep::Add })
    }

    /// Restarts the time for catching up if more of a snapshot has arrived. Otherwise a transfer over a slow link would
    /// begin again and again (fault S14).
    pub(super) fn record_snapshot(&mut self, received_bytes: u64, now: u64) {
        let has_progressed = received_bytes > self.received_bytes;
        self.received_bytes = received_bytes;
        if has_progressed && let Phase::Adding { since, .. } = &mut self.phase {
            *since = now;
        }
    }

    /// Handles the outcome of the open request. Returns a refusal that the operator should see, unless it is the same
    /// as the last one.
    pub(super) fn on_outcome(&mut self, outcome: &Outcome, now: u64) -> Option<Refusal> {
        // Any outcome is followed by another request, until `tick` finishes the rejoin.
        self.next_request = Some(now.saturating_add(self.election_timeout.saturating_mul(PAUSE_TIMEOUTS)));
        match (&mut self.phase, outcome) {
            // The old member is gone, by this request or an earlier one.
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
                self.reported = Some(*reason);
                return Some(*reason);
            }
            _ => {}
        }
        None
    }

    /// Returns the time that the server has to catch up. If it fails, it is removed and has twice as long, so that a
    /// large snapshot arrives in the end.
    fn catch_up_ticks(&self) -> u64 {
        let doubled = FIRST_CATCH_UP_TIMEOUTS.saturating_mul(2_u64.saturating_pow(self.removals.saturating_sub(1)));
        self.election_timeout.saturating_mul(doubled.min(CATCH_UP_TIMEOUTS_MAX))
    }
}

/// Election timeouts before a request is repeated.
const PAUSE_TIMEOUTS: u64 = 2;

/// The first time for catching up, in election timeouts: a minute by default.
const FIRST_CATCH_UP_TIMEOUTS: u64 = 200;

/// The longest time for catching up, in election timeouts: an hour by default.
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
