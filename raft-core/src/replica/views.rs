//! What the router computes from several parts: the views for callers, and the values that one part needs from others.

use core::time::Duration;

use super::Replica;
use super::clocks::Timers;
use super::reads::Freshness;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::Stamp;

// The views for callers.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Returns how far the log time is behind the clock of this leader, if a timer needs a new entry. Returns `None` if
    /// none does, or if this server does not lead.
    #[must_use]
    pub fn timer_lag(&self) -> Option<Duration> {
        self.clocks.timer_lag(&self.node, timers(&self.apply_state, &self.facts, &self.node))
    }

    /// The time since 1970 by the voters' wall clocks, as of the last [`poll`](Self::poll). It's this server's own
    /// clock while it has no other reading.
    #[must_use]
    #[doc(hidden)]
    pub fn unix_time(&self) -> Duration {
        self.clocks.unix_time()
    }
}

// The values for the parts.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The stamp for the batches that this leader appends now.
    pub(super) fn stamp(&self) -> Stamp {
        let adopts_new_rules = self.apply_state.version() == 0;
        Stamp { version: self.version_for_stamp(), adopts_new_rules, ..self.clocks.stamp() }
    }

    pub(super) fn freshness(&self) -> Freshness {
        // A halted server reports the halt instead of a dispute, as it does for a write: the node refuses the read.
        if self.node.is_halted() {
            return Freshness { awaits_leader_time: false, refusal: None };
        }
        // A server with a full disk cannot store the entry with the time of the leader.
        let awaits_leader_time =
            timers(&self.apply_state, &self.facts, &self.node).has_time_of_earlier_term && self.node.has_free_space();
        Freshness { awaits_leader_time, refusal: self.dispute() }
    }

    pub(super) fn is_timer_due(&self) -> bool {
        self.clocks.is_timer_due(&self.node, timers(&self.apply_state, &self.facts, &self.node))
    }
}

/// The timers of the applied state.
pub(super) fn timers<'a>(
    state: &'a super::ApplyState,
    facts: &super::MachineFacts,
    node: &crate::node::Node<impl Storage>,
) -> Timers<'a> {
    let has_time_of_earlier_term = facts.next_deadline.is_some() && facts.time_term < node.current_term();
    Timers { state, next_deadline: facts.next_deadline, has_time_of_earlier_term, state_bytes: facts.usage.size }
}
