//! Detects an idle group: one that only exchanges heartbeats. It may rest (`rest.rs`), and its status hardly changes.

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
    was_ready: bool,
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
            was_ready: false,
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

    /// Whether the group is idle, and no heartbeat is late. A late one may be the beginning of a failure.
    pub(super) fn is_calm(&self) -> bool {
        self.idle_ticks().is_some() && self.silences.values().all(|ticks| *ticks <= self.heartbeat_ticks)
    }

    /// Whether the replica was ready at the last tick.
    pub(super) const fn was_ready(&self) -> bool {
        self.was_ready
    }

    /// Advances the counters by one tick, and records an activity if the replica has changed since the last one.
    pub(super) fn count_tick(&mut self, readiness: Readiness, indexes: (LogIndex, LogIndex)) {
        self.quiet_ticks = self.quiet_ticks.saturating_add(1);
        self.silences.values_mut().for_each(|ticks| *ticks = ticks.saturating_add(1));
        let lost_peers = self.silences.extract_if(.., |_, ticks| *ticks > self.election_ticks).count();

        let has_log_progress = self.indexes != indexes;
        self.was_ready = readiness == Readiness::Ready;
        if has_log_progress || !self.was_ready || lost_peers > 0 {
            self.record();
        }
        self.indexes = indexes;
    }
}

#[cfg(test)]
mod tests {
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
    fn an_idle_group_is_calm_unless_a_heartbeat_is_late() {
        let mut activity = new_activity();
        run(&mut activity, 2 * ELECTION_TICKS, true);
        assert!(!activity.is_calm());
        run(&mut activity, 1, true);
        assert!(activity.is_calm());
        run(&mut activity, HEARTBEAT_TICKS, false);
        assert!(!activity.is_calm());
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
}
