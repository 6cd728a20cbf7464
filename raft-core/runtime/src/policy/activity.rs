//! Detects an idle group. Its ticks publish no status, so they allocate nothing, and several of them share one visit.

use std::collections::BTreeMap;

use raft_core::message::Body;
use raft_core::status::Readiness;
use raft_core::{LogIndex, Message, NodeId};

use crate::options::{ELECTION_TICKS, HEARTBEAT_TICKS};

/// A group is *idle* once it has been ready for two election timeouts, in which it has only exchanged heartbeats, and always with the same
/// peers. Only the timers in its status change then.
#[derive(Default)]
pub(crate) struct Activity {
    /// The last entry in the log and the last applied one, at the last tick.
    indexes: (LogIndex, LogIndex),
    quiet_ticks: u64,
    /// The ticks since the last heartbeat or response of each peer, up to an election timeout.
    silences: BTreeMap<NodeId, u32>,
}

impl Activity {
    pub(crate) const fn record(&mut self) {
        self.quiet_ticks = 0;
    }

    /// A follower regularly asks for a read index, to measure its lag.
    pub(crate) fn receive(&mut self, message: &Message) {
        match message.body {
            Body::Heartbeat(_) | Body::HeartbeatResponse(..) => {
                if self.silences.insert(message.from, 0).is_none() {
                    self.record();
                }
            }
            Body::ReadIndex(_) | Body::ReadIndexResponse(_) => {}
            _ => self.record(),
        }
    }

    pub(crate) fn tick(&mut self, readiness: Readiness, indexes: (LogIndex, LogIndex)) {
        self.quiet_ticks += 1;
        self.silences.values_mut().for_each(|ticks| *ticks += 1);
        let has_lost_peer = self.silences.extract_if(.., |_, ticks| *ticks > ELECTION_TICKS).count() > 0;
        if std::mem::replace(&mut self.indexes, indexes) != indexes || readiness != Readiness::Ready || has_lost_peer {
            self.record();
        }
    }

    /// An idle group whose status `was_read` before renews it once per election timeout.
    pub(crate) fn is_status_due(&self, was_read: bool) -> bool {
        !self.is_idle() || (was_read && self.quiet_ticks.is_multiple_of(ELECTION_TICKS.into()))
    }

    /// The tick of the host until which the group needs no visit, or `None` if it needs the tick after `now`.
    ///
    /// All leaders choose the same tick, so that their heartbeats share a write. A follower expects a heartbeat before its tick. If none
    /// arrives, it stops resting well before its election timeout.
    pub(crate) fn end_of_rest(&self, now: u64, is_leader: bool) -> Option<u64> {
        let interval = u64::from(HEARTBEAT_TICKS);
        let end = if is_leader { (now + 1).next_multiple_of(interval) } else { now + 2 * interval };
        (self.is_idle() && self.silences.values().all(|ticks| *ticks <= HEARTBEAT_TICKS)).then_some(end)
    }

    const fn is_idle(&self) -> bool {
        self.quiet_ticks > 2 * ELECTION_TICKS as u64
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Term;
    use raft_core::message::Heartbeat;

    use super::*;

    #[test]
    fn an_idle_group_rests_until_a_heartbeat_is_due_but_not_while_one_is_late() {
        let mut activity = Activity::default();
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 1 });
        for _ in 0..=2 * ELECTION_TICKS {
            assert_eq!(activity.end_of_rest(100, false), None);
            activity.receive(&Message::new(NodeId(2), NodeId(1), Term(1), body.clone()));
            activity.tick(Readiness::Ready, Default::default());
        }
        assert_eq!([100, 101, 102].map(|now| activity.end_of_rest(now, true)), [102, 102, 105].map(Some));
        assert_eq!(activity.end_of_rest(100, false), Some(106));
        (0..HEARTBEAT_TICKS).for_each(|_| activity.tick(Readiness::Ready, Default::default()));
        assert_eq!(activity.end_of_rest(103, false), None);
    }

    #[test]
    fn an_idle_group_renews_its_status_when_a_peer_falls_silent_or_returns() {
        let mut activity = Activity::default();
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 1 });
        let is_due = [true, true, false, false, true, true].map(|is_reachable| {
            for _ in 0..2 * ELECTION_TICKS {
                if is_reachable {
                    activity.receive(&Message::new(NodeId(2), NodeId(1), Term(1), body.clone()));
                }
                activity.tick(Readiness::Ready, Default::default());
            }
            activity.is_status_due(false)
        });
        assert_eq!(is_due, [true, false, true, false, true, false]);
    }
}
