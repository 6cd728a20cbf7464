//! Decides when a tick publishes the status, so that the tick of an idle group allocates nothing.

use raft_core::message::Body;
use raft_core::status::Readiness;
use raft_core::{LogIndex, Message};

use crate::options::ELECTION_TICKS;

/// A group is *idle* once it has been ready for two election timeouts, in which it has only exchanged heartbeats. Only the timers in its
/// status change then.
#[derive(Default)]
pub(super) struct Activity {
    /// The last entry in the log and the last applied one, at the last tick.
    indexes: (LogIndex, LogIndex),
    quiet_ticks: u64,
}

impl Activity {
    pub(super) const fn record(&mut self) {
        self.quiet_ticks = 0;
    }

    /// A follower regularly asks for a read index, to measure its lag.
    pub(super) const fn receive(&mut self, message: &Message) {
        match message.body {
            Body::Heartbeat(_) | Body::HeartbeatResponse(..) | Body::ReadIndex(_) | Body::ReadIndexResponse(_) => {}
            _ => self.record(),
        }
    }

    pub(super) fn tick(&mut self, readiness: Readiness, indexes: (LogIndex, LogIndex)) {
        self.quiet_ticks += 1;
        if std::mem::replace(&mut self.indexes, indexes) != indexes || readiness != Readiness::Ready {
            self.record();
        }
    }

    /// An idle group whose status `was_read` before renews it once per election timeout.
    pub(super) fn is_status_due(&self, was_read: bool) -> bool {
        let timeout = u64::from(ELECTION_TICKS);
        self.quiet_ticks <= 2 * timeout || (was_read && self.quiet_ticks.is_multiple_of(timeout))
    }
}
