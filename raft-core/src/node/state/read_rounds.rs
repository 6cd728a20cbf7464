//! Reads that wait until a quorum confirms the leader.
//!
//! A leader may have been replaced without noticing it, and its state would then be stale. So a read waits until a
//! quorum has responded to a heartbeat that was sent after the read arrived. `read_index.rs` has that protocol, and
//! this file has its queues.
//!
//! Heartbeats are numbered in *rounds*. A round is confirmed when a quorum has responded to a heartbeat with its number
//! or a higher one. Several rounds may be in flight. Each has the reads that arrived before it began, and the requests
//! of followers, which stand for their reads.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::types::action::ReadKind;
use crate::types::message::ReadToken;
use crate::types::{LogIndex, NodeId, ReadId};

/// The reads and heartbeat rounds of one leadership.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadRounds {
    /// Number of the latest round.
    round: u64,
    /// Rounds with reads that are not confirmed yet, oldest first.
    unconfirmed: VecDeque<ReadRound>,
    /// All unconfirmed reads, oldest first: those of each round, then those that wait for the next.
    reads: VecDeque<ReadId>,
    /// How many of them wait for the next round.
    waiting: usize,
    /// The requests that wait for the next round, at most one per follower.
    waiting_requests: Vec<FollowerRequest>,
    /// Empty unless leader leases are on.
    times: RoundTimes,
}

/// A round whose reads wait for a quorum.
#[derive(Clone, Debug)]
pub(crate) struct ReadRound {
    pub(crate) round: u64,
    /// The commit index when the round started. Its reads are served once the state machine has applied this entry.
    pub(crate) index: LogIndex,
    /// Number of the leader's own reads in the round.
    reads: usize,
    pub(crate) requests: Vec<FollowerRequest>,
}

/// A follower's `ReadIndex` request without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowerRequest {
    pub(crate) follower: NodeId,
    pub(crate) token: ReadToken,
}

/// A read whose leadership is confirmed. It is served once `index` is applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConfirmedRead {
    pub(crate) index: LogIndex,
    pub(crate) read: ReadId,
    pub(crate) kind: ReadKind,
    /// Tick of the confirmation.
    pub(crate) since: u64,
}

/// The send times of the rounds of the last election timeout, from which a leader lease counts. Each element is the
/// first round of a tick, and that tick. Both ascend.
#[derive(Clone, Debug, Default)]
struct RoundTimes(VecDeque<(u64, u64)>);

impl ReadRounds {
    /// Number of the latest round.
    pub(crate) const fn round(&self) -> u64 {
        self.round
    }

    /// Adds a read. It waits for the next round.
    pub(crate) fn push(&mut self, read: ReadId) {
        self.reads.push_back(read);
        self.waiting = self.waiting.saturating_add(1);
    }

    /// Adds the request of a follower. It waits for the next round.
    ///
    /// A response also confirms the follower's earlier requests. So this one replaces any that still waits, and is
    /// ignored if it is a copy or was overtaken.
    pub(crate) fn push_request(&mut self, request: FollowerRequest) {
        let queued = self.unconfirmed.iter().flat_map(|round| &round.requests).chain(&self.waiting_requests);
        let newest = queued.rev().find(|queued| queued.follower == request.follower);
        if newest.is_some_and(|newest| newest.token.covers(request.token)) {
            return;
        }
        self.waiting_requests.retain(|waiting| waiting.follower != request.follower);
        self.waiting_requests.push(request);
    }

    /// Whether reads or requests wait for the next round.
    pub(crate) const fn has_waiting(&self) -> bool {
        self.waiting > 0 || !self.waiting_requests.is_empty()
    }

    /// Number of the rounds with unconfirmed reads or requests.
    pub(crate) fn in_flight(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Starts a round. All heartbeats from now on have its number. Its send time is recorded only if leader leases are
    /// on; they need it for `lease_window` ticks.
    pub(crate) fn start_round(&mut self, now: u64, lease_window: Option<u64>) {
        self.round = self.round.saturating_add(1);
        if let Some(window) = lease_window {
            self.times.record(self.round, now, window);
        }
    }

    /// Assigns all waiting reads and requests to the latest round.
    pub(crate) fn assign_waiting(&mut self, commit_index: LogIndex) {
        let reads = core::mem::take(&mut self.waiting);
        let requests = core::mem::take(&mut self.waiting_requests);
        self.unconfirmed.push_back(ReadRound { round: self.round, index: commit_index, reads, requests });
    }

    /// Number of the oldest round in flight.
    pub(crate) fn oldest_unconfirmed(&self) -> Option<u64> {
        self.unconfirmed.front().map(|round| round.round)
    }

    /// Number of the newest round in flight.
    pub(crate) fn newest_unconfirmed(&self) -> Option<u64> {
        self.unconfirmed.back().map(|round| round.round)
    }

    /// Removes the oldest round in flight. Returns it with the leader's own reads.
    pub(crate) fn confirm_oldest(&mut self) -> Option<(ReadRound, impl Iterator<Item = ReadId>)> {
        let round = self.unconfirmed.pop_front()?;
        let reads = self.reads.drain(..round.reads);
        Some((round, reads))
    }

    /// The tick at which this round was sent, if a leader lease may still count from it.
    pub(crate) fn sent_at(&self, round: u64) -> Option<u64> {
        self.times.of(round)
    }

    /// All unconfirmed reads.
    pub(crate) fn into_reads(self) -> impl Iterator<Item = ReadId> {
        self.reads.into_iter()
    }
}

impl RoundTimes {
    /// Returns the tick at which this round was sent, or `None` if it is forgotten.
    fn of(&self, round: u64) -> Option<u64> {
        let after = self.0.partition_point(|(first, _)| *first <= round);
        after.checked_sub(1).and_then(|at| self.0.get(at)).map(|(_, tick)| *tick)
    }

    /// Records that this round is sent now, and forgets rounds that were sent `window` ticks ago.
    fn record(&mut self, round: u64, now: u64, window: u64) {
        while self.0.pop_front_if(|(_, tick)| tick.saturating_add(window) <= now).is_some() {}
        if self.0.back().is_none_or(|(_, tick)| *tick < now) {
            self.0.push_back((round, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_that_arrive_together_share_a_round() {
        let mut rounds = ReadRounds::default();
        rounds.push(ReadId(1));
        rounds.push(ReadId(2));
        rounds.start_round(0, None);
        rounds.assign_waiting(LogIndex(7));
        rounds.push(ReadId(3));
        assert_eq!((rounds.oldest_unconfirmed(), rounds.has_waiting()), (Some(1), true));
        let (round, reads) = rounds.confirm_oldest().unwrap();
        assert_eq!((round.index, reads.collect::<Vec<_>>()), (LogIndex(7), [1, 2].map(ReadId).into()));
        assert_eq!(rounds.in_flight(), 0);
        assert_eq!(rounds.into_reads().collect::<Vec<_>>(), [ReadId(3)]);
    }

    #[test]
    fn a_round_has_the_tick_at_which_it_was_first_sent() {
        let mut times = RoundTimes::default();
        assert_eq!(times.of(1), None);
        for (round, now) in [(1, 3), (2, 3), (3, 4), (4, 7), (5, 7)] {
            times.record(round, now, 5);
        }
        assert_eq!(
            [0, 1, 2, 3, 4, 5, 9].map(|round| times.of(round)),
            [None, Some(3), Some(3), Some(4), Some(7), Some(7), Some(7)]
        );
    }

    #[test]
    fn rounds_outside_the_lease_window_are_forgotten() {
        let mut times = RoundTimes::default();
        times.record(1, 3, 5);
        times.record(2, 7, 5);
        assert_eq!((times.of(1), times.0.len()), (Some(3), 2));
        times.record(3, 8, 5);
        assert_eq!([1, 2, 3].map(|round| times.of(round)), [None, Some(7), Some(8)]);
        assert_eq!(times.0.len(), 2);
    }

    #[test]
    fn a_send_time_is_recorded_once_per_tick_and_only_for_leases() {
        for (lease_window, recorded) in [(None, 0), (Some(5), 1)] {
            let mut rounds = ReadRounds::default();
            rounds.start_round(3, lease_window);
            rounds.start_round(3, lease_window);
            assert_eq!(rounds.times.0.len(), recorded);
        }
    }
}
