//! Detects an idle group, which may *rest*: its host skips some ticks, and delivers them together with the next input.
//!
//! A host may run many groups, of which most only exchange heartbeats. Most of the cost of ticking such a group is to
//! load its memory into the CPU cache. With rests, that happens once per heartbeat instead of once per tick.
//!
//! A rest delays the timers of the group, so it ends when the next heartbeat is due, and none begins while a heartbeat
//! is late.

use alloc::collections::BTreeMap;

use crate::types::config::Config;
use crate::types::message::{Body, Message};
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId};

/// The recent activity of one replica.
///
/// A group is *idle* once it has been ready for two election timeouts, in which it has only exchanged heartbeats, and
/// always with the same peers. Only the timers in its status change then.
#[derive(Debug)]
pub(super) struct Activity {
    election_ticks: u64,
    heartbeat_ticks: u64,
    /// The last entry in the log and the last applied one, at the last tick.
    indexes: (LogIndex, LogIndex),
    /// The ticks since the last activity.
    quiet_ticks: u64,
    /// The ticks since the last heartbeat or response of each peer. A peer is removed after an election timeout, so a
    /// server that stays down does not prevent rests forever.
    silences: BTreeMap<NodeId, u64>,
}

impl Activity {
    /// Begins to track a replica with this configuration that has just started.
    pub(super) fn new(config: &Config) -> Self {
        Self {
            election_ticks: config.election_timeout_ticks.into(),
            heartbeat_ticks: config.heartbeat_ticks.into(),
            indexes: Default::default(),
            quiet_ticks: 0,
            silences: BTreeMap::new(),
        }
    }

    /// Records an activity that neither a message nor the log shows, such as a request or a notice.
    pub(super) const fn record(&mut self) {
        self.quiet_ticks = 0;
    }

    /// Records a message to the replica.
    pub(super) fn receive(&mut self, message: &Message) {
        match message.body {
            Body::Heartbeat(_) | Body::HeartbeatResponse(..) => {
                // A peer that appears or returns changes the status, and may have to catch up.
                let is_new_peer = self.silences.insert(message.from, 0).is_none();
                if is_new_peer {
                    self.record();
                }
            }
            // An idle follower also asks for a read index regularly, to measure its lag.
            Body::ReadIndex(_) | Body::ReadIndexResponse(_) => {}
            _ if message.compares_clocks() => {}
            _ => self.record(),
        }
    }

    /// Returns for how many ticks the group has had no activity; `None` unless that makes it idle.
    pub(super) const fn idle_ticks(&self) -> Option<u64> {
        if self.quiet_ticks > self.election_ticks.saturating_mul(2) { Some(self.quiet_ticks) } else { None }
    }

    /// Returns the tick of the host until which the group may rest, or `None` if it needs the tick after `now`.
    pub(super) fn end_of_rest(&self, now: u64, is_leader: bool) -> Option<u64> {
        // A late heartbeat may be the beginning of a failure, whose timers must not be late.
        let is_peer_late = self.silences.values().any(|ticks| *ticks > self.heartbeat_ticks);
        if self.idle_ticks().is_none() || is_peer_late {
            return None;
        }

        mark!(GroupRests);
        if is_leader {
            // All leaders of the host choose the same tick, so that their heartbeats share a write.
            now.saturating_add(1).checked_next_multiple_of(self.heartbeat_ticks)
        } else {
            // The next heartbeat normally ends this rest, so the follower needs no tick of its own.
            Some(now.saturating_add(self.heartbeat_ticks.saturating_mul(2)))
        }
    }

    /// Advances the counters by one tick, and records an activity if the replica has changed since the last one.
    pub(super) fn count_tick(&mut self, readiness: Readiness, indexes: (LogIndex, LogIndex)) {
        self.quiet_ticks = self.quiet_ticks.saturating_add(1);
        self.silences.values_mut().for_each(|ticks| *ticks = ticks.saturating_add(1));
        let lost_peers = self.silences.extract_if(.., |_, ticks| *ticks > self.election_ticks).count();

        let has_log_progress = self.indexes != indexes;
        if has_log_progress || readiness != Readiness::Ready || lost_peers > 0 {
            self.record();
        }
        self.indexes = indexes;
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::types::Term;
    use crate::types::message::Heartbeat;

    const ELECTION_TICKS: u32 = 15;
    const HEARTBEAT_TICKS: u32 = 3;

    fn new_activity() -> Activity {
        let config = Config::new(NodeId(1));
        Activity::new(&Config { election_timeout_ticks: ELECTION_TICKS, heartbeat_ticks: HEARTBEAT_TICKS, ..config })
    }

    /// Runs ticks, each after a heartbeat if the peer is reachable.
    fn run(activity: &mut Activity, ticks: u32, is_reachable: bool) {
        for _ in 0..ticks {
            if is_reachable {
                let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 1 });
                activity.receive(&Message::new(NodeId(2), NodeId(1), Term(1), body));
            }
            activity.count_tick(Readiness::Ready, Default::default());
        }
    }

    #[test]
    fn an_idle_group_rests_until_a_heartbeat_is_due_but_not_while_one_is_late() {
        let mut activity = new_activity();
        run(&mut activity, 2 * ELECTION_TICKS, true);
        assert_eq!(activity.end_of_rest(100, false), None);
        run(&mut activity, 1, true);
        assert_eq!([100, 101, 102].map(|now| activity.end_of_rest(now, true)), [102, 102, 105].map(Some));
        assert_eq!(activity.end_of_rest(100, false), Some(106));
        run(&mut activity, HEARTBEAT_TICKS, false);
        assert_eq!(activity.end_of_rest(103, false), None);
    }

    #[test]
    fn a_peer_that_falls_silent_or_returns_is_an_activity() {
        let mut activity = new_activity();
        let is_idle = [true, true, false, false, true, true].map(|is_reachable| {
            run(&mut activity, 2 * ELECTION_TICKS, is_reachable);
            activity.idle_ticks().is_some()
        });
        assert_eq!(is_idle, [false, true, false, true, false, true]);
    }

    proptest! {
        /// Each period has a length, and says whether the peer is reachable.
        #[test]
        fn no_rest_delays_a_heartbeat_by_an_interval_or_covers_an_election_timeout(
            periods in vec((1..40_u32, any::<bool>()), 1..20),
        ) {
            let mut activity = new_activity();
            let mut silence = 0;
            let ticks = periods.into_iter().flat_map(|(length, is_reachable)| (0..length).map(move |_| is_reachable));
            for (now, is_reachable) in (0..).zip(ticks) {
                run(&mut activity, 1, is_reachable);
                silence = if is_reachable { 1 } else { silence + 1 };
                let rest = |is_leader| activity.end_of_rest(now, is_leader).map_or(1, |end| end - now);
                prop_assert!((1..=HEARTBEAT_TICKS.into()).contains(&rest(true)));
                // A follower that has never had a leader is not ready, so it does not rest either.
                let awaits_leader = !activity.silences.is_empty();
                prop_assert!(!awaits_leader || rest(false) == 1 || silence + rest(false) < ELECTION_TICKS.into());
            }
        }
    }
}
