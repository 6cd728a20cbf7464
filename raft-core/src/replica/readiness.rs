//! Decides whether this server is ready: it has a leader, and has caught up (fault P7).
//!
//! A follower cannot see in a heartbeat how far it is behind, because the commit index there is limited to the entries that it
//! has acknowledged. So it measures its lag in *rounds*. A round asks the leader for a read index, and ends when that entry is
//! applied. The state then has everything that was committed when the round began. A leader uses its own commit index.
//!
//! The server has caught up once a round is short. It has fallen behind once the last complete round began long ago. The second
//! limit is much higher than the first, so that the result does not alternate under a steady load.
//!
//! A server that has replayed unrecorded commands also waits for their comparison, so that a rolling restart ends at the first
//! server with a changed `apply` (fault A1).

use core::time::Duration;

use super::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::LogIndex;
use crate::types::action::RoleName;
use crate::types::event::Event;
use crate::types::readiness::Readiness;

#[derive(Debug, Default)]
pub(super) struct LagMonitor {
    /// The last monotonic time.
    pub(super) time: Duration,
    /// The monotonic time at the last tick.
    ticked_at: Duration,
    round: Option<Round>,
    /// The beginning of the last complete round. `None` unless the server has caught up.
    current_at: Option<Moment>,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    began: Moment,
    /// The sequence number of the last request for a read index before that.
    sequence: u64,
    /// The entry to apply, once it is known.
    target: Option<LogIndex>,
}

#[derive(Clone, Copy, Debug)]
struct Moment {
    tick: u64,
    time: Duration,
}

/// The longer of a time and a number of election timeouts, which grow with the delays of the network.
#[derive(Clone, Copy, Debug)]
struct Span {
    time: Duration,
    election_timeouts: u64,
}

impl LagMonitor {
    pub(super) const fn reset(&mut self) {
        self.round = None;
        self.current_at = None;
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether this server has a leader and has caught up. Unlike [`status`](Self::status), this allocates nothing.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        if self.blocked_at().is_some() {
            Readiness::Halted
        } else if self.dispute().is_some() && !self.is_halted() {
            Readiness::StatesDiffer
        } else if self.may_be_ready() && self.lag.current_at.is_some() && !self.awaits_digest_entry() {
            Readiness::Ready
        } else {
            self.node.unmeasured_readiness()
        }
    }

    pub(super) fn tick_readiness(&mut self) {
        // A process that was paused has missed its ticks, so only the clock shows how old its state is.
        let pause = self.lag.time.saturating_sub(core::mem::replace(&mut self.lag.ticked_at, self.lag.time));
        if !self.may_be_ready() || pause > LAG_MAX.time {
            return self.lag.reset();
        }
        self.lag.current_at = self.lag.current_at.filter(|at| !self.has_passed(LAG_MAX, *at));
        let Some(round @ Round { began, sequence, target }) = self.lag.round.or_else(|| self.begin_round()) else {
            return;
        };
        let target = target.or_else(|| self.find_target(sequence));
        if target.is_none_or(|target| target > self.node.last_applied()) {
            self.lag.round = Some(Round { target, ..round });
            return;
        }
        self.lag.round = None;
        if self.lag.current_at.is_some() || !self.has_passed(SHORT_ROUND, began) {
            self.lag.current_at = Some(began);
        }
    }

    fn may_be_ready(&self) -> bool {
        self.node.unmeasured_readiness() == Readiness::CatchingUp && self.node.active_incoming_snapshot().is_none()
    }

    /// A server that has caught up begins one round per election timeout.
    fn begin_round(&self) -> Option<Round> {
        let began = Moment { tick: self.node.now(), time: self.lag.time };
        if self.lag.current_at.is_some_and(|at| began.tick.saturating_sub(at.tick) < self.election_timeouts(1)) {
            return None;
        }
        Some(Round { began, sequence: self.node.forwarded_reads().sequence(), target: None })
    }

    fn find_target(&mut self, sequence: u64) -> Option<LogIndex> {
        if self.node.role() == RoleName::Leader {
            return self.node.has_committed_in_term().then(|| self.node.commit_index());
        }
        let index = self.node.forwarded_reads().index_after(sequence);
        if index.is_none() {
            self.handle(Event::RequestReadIndex);
        }
        index
    }

    fn has_passed(&self, span: Span, since: Moment) -> bool {
        self.lag.time.saturating_sub(since.time) > span.time
            && self.node.now().saturating_sub(since.tick) > self.election_timeouts(span.election_timeouts)
    }
}

/// A server has caught up after a round that took no longer.
const SHORT_ROUND: Span = Span { time: Duration::from_millis(1500), election_timeouts: 1 };

/// A server has fallen behind if its state may be older. Just before a round ends, this age includes two rounds.
const LAG_MAX: Span = Span { time: Duration::from_secs(5), election_timeouts: 3 };
