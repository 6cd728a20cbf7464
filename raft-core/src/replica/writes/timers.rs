//! The leader's clock, and the entries that it appends for timers.
//!
//! Timers are state of the state machine, and fire when an entry advances the [log time](crate::machine::LogTime) to their deadline.
//! So they survive a failover and a restart, and fire once. The leader only has to make sure that there is such an entry.
//!
//! A failover loses the time since the last entry. While a timer is pending, the leader therefore also appends entries before
//! its deadline. Otherwise a long timer would never fire in an idle cluster whose leaders change often.

use core::time::Duration;

use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::LogIndex;
use crate::types::action::RoleName;
use crate::types::entry::batch::Stamp;

#[derive(Debug, Default)]
pub(crate) struct LeaderClock {
    /// The first monotonic time since this server was elected.
    pub(crate) elected_at: Option<Duration>,
    since_election: Duration,
    unix: Duration,
    /// The last entry that this leader has stamped.
    pub(crate) last_entry: LogIndex,
    /// Whether a tick has passed since. A state machine that keeps a past deadline causes one entry per tick.
    pub(crate) has_ticked: bool,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Sets the clocks, from which a leader computes the [log time](crate::machine::LogTime). Call it directly before each
    /// [`poll`](Self::poll): with a time from before a command was submitted, its timer could fire early. Without these calls,
    /// log time stands still, and a server that has been [ready](crate::status::Readiness) does not notice that it falls behind.
    ///
    /// `monotonic` may begin anywhere, but must not go back or jump. `unix` is the wall clock, since 1970.
    pub fn set_time(&mut self, monotonic: Duration, unix: Duration) {
        self.lag.time = monotonic;
        if self.node.role() == RoleName::Leader {
            let elected_at = *self.clock.elected_at.get_or_insert(monotonic);
            (self.clock.since_election, self.clock.unix) = (monotonic.saturating_sub(elected_at), unix);
        } else {
            self.clock.unix = unix;
        }
    }

    pub(crate) fn restart_clock(&mut self) {
        self.clock = LeaderClock { unix: self.clock.unix, ..LeaderClock::default() };
    }

    /// The stamp for the batches that this leader appends now.
    pub(crate) fn stamp(&self) -> Stamp {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let (since_election, unix) = (nanos(self.clock.since_election), nanos(self.clock.unix));
        Stamp { since_election, unix, version: self.version_for_stamp(), activates: false }
    }

    /// Whether this leader must append an entry, even without commands.
    pub(crate) fn is_timer_due(&self) -> bool {
        self.clock.has_ticked && self.timer_lag().is_some() && self.has_applied_as_leader(self.clock.last_entry)
    }

    /// How far the log time is behind the clock of this leader, if a timer needs a new entry.
    #[must_use]
    pub fn timer_lag(&self) -> Option<Duration> {
        let deadline = self.facts.next_deadline.filter(|_| self.node.role() == RoleName::Leader)?;
        let last = self.apply_state.now();
        let interval = (deadline.saturating_sub(last) / INTERVAL_DIVISOR).max(INTERVAL_MIN);
        let now = self.apply_state.time_of(self.node.current_term(), &self.stamp());
        (now >= deadline.min(last.saturating_add(interval))).then(|| now.saturating_sub(last))
    }

    /// Whether this server leads, and has applied the entry at `index` and all entries of earlier terms.
    pub(crate) fn has_applied_as_leader(&self, index: LogIndex) -> bool {
        self.node.as_leader().is_some_and(|leader| self.node.last_applied() >= index.max(leader.first_index))
    }
}

/// The time between two entries while a timer is pending: at least this, and otherwise a part of the remaining time.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

const INTERVAL_DIVISOR: u32 = 16;
