//! Decides when a tick publishes the status, so that the tick of an idle group allocates nothing.

use std::collections::BTreeMap;

use raft_core::message::Body;
use raft_core::status::Readiness;
use raft_core::{LogIndex, Message, NodeId};

use crate::options::ELECTION_TICKS;

/// A group is *idle* once it has been ready for two election timeouts, in which it has only exchanged heartbeats, and always with the same
/// peers. Only the timers in its status change then.
#[derive(Default)]
pub(super) struct Activity {
    /// The last entry in the log and the last applied one, at the last tick.
    indexes: (LogIndex, LogIndex),
    quiet_ticks: u64,
    /// The ticks since the last heartbeat or response of each peer, up to an election timeout.
    silences: BTreeMap<NodeId, u32>,
}

impl Activity {
    pub(super) const fn record(&mut self) {
        self.quiet_ticks = 0;
    }

    /// A follower regularly asks for a read index, to measure its lag.
    pub(super) fn receive(&mut self, message: &Message) {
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

    pub(super) fn tick(&mut self, readiness: Readiness, indexes: (LogIndex, LogIndex)) {
        self.quiet_ticks += 1;
        self.silences.values_mut().for_each(|ticks| *ticks += 1);
        let has_lost_peer = self.silences.extract_if(.., |_, ticks| *ticks > ELECTION_TICKS).count() > 0;
        if std::mem::replace(&mut self.indexes, indexes) != indexes || readiness != Readiness::Ready || has_lost_peer {
            self.record();
        }
    }

    /// An idle group whose status `was_read` before renews it once per election timeout.
    pub(super) fn is_status_due(&self, was_read: bool) -> bool {
        let timeout = u64::from(ELECTION_TICKS);
        self.quiet_ticks <= 2 * timeout || (was_read && self.quiet_ticks.is_multiple_of(timeout))
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Term;
    use raft_core::message::Heartbeat;

    use super::*;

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
