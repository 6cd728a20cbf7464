//! The time: this server's clocks, the date on which the voters agree, and the log time of a leader.
//!
//! It owns all readings of clocks. It promises that one wrong wall clock doesn't change the date (`voters.rs`), and
//! that a leader's stamps never go back, and let each timer fire (`timers.rs`).
//!
//! Normally, a server skips the ticks that it has missed while its process was paused. It then reads the waiting
//! heartbeats first, and starts no needless election (fault P1). With [leader leases](crate::config::LeaderLease), a
//! pause must count, or the leader would answer reads after its lease has ended (fault R4). So the ticks then follow
//! the uptime, which the router sets before it handles any input.

use core::time::Duration;

use super::effects::Effects;
use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::action::{RoleName, WriteOp};
use crate::types::config::Config;
use crate::types::entry::apply_state::ApplyState;
use crate::types::entry::batch::Stamp;
use crate::types::message::Message;
use timers::{LeaderClock, nanos};
use voters::VoterClocks;

mod last_date;
mod overdue;
mod timers;
mod voters;

/// The clocks of one replica.
#[derive(Debug)]
pub(super) struct Clocks {
    /// The uptime at the last input or poll.
    uptime: Duration,
    /// With leader leases, the uptime at which the last tick was due.
    last_lease_tick: Option<Duration>,
    voters: VoterClocks,
    leader: LeaderClock,
}

/// The timers of the applied state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timers<'a> {
    pub(super) state: &'a ApplyState,
    /// The log time at which the next timer is due.
    pub(super) next_deadline: Option<Duration>,
    /// Whether a timer is pending, and the state has not received the time of the current leader yet.
    pub(super) has_time_of_earlier_term: bool,
    /// A change of this size shows that a timer's work makes progress.
    pub(super) state_bytes: Option<u64>,
}

impl Clocks {
    pub(super) fn new(node: &Node<impl Storage>) -> Self {
        let voters = VoterClocks::new(node);
        Self { uptime: Duration::ZERO, last_lease_tick: None, voters, leader: LeaderClock::default() }
    }

    pub(super) const fn uptime(&self) -> Duration {
        self.uptime
    }

    /// The monotonic time at the last poll.
    pub(super) const fn monotonic(&self) -> Duration {
        self.voters.monotonic()
    }

    /// The time since 1970 by the voters' wall clocks, as of the last poll.
    pub(super) fn unix_time(&self) -> Duration {
        self.voters.unix_time()
    }

    /// Records the uptime. With leader leases, returns the number of ticks that are due, and otherwise 0.
    #[inline]
    pub(super) fn set_uptime(&mut self, config: &Config, uptime: Duration) -> u32 {
        self.uptime = uptime;
        if config.lease.is_none() {
            return 0;
        }
        let last = self.last_lease_tick.get_or_insert(uptime);
        let due = uptime.saturating_sub(*last).as_nanos().checked_div(config.tick.as_nanos()).unwrap_or(0);
        let due = u32::try_from(due).unwrap_or(u32::MAX);
        *last = last.saturating_add(config.tick.saturating_mul(due));
        // Every lease has expired after two election timeouts, so a longer pause needs no further work.
        due.min(config.election_timeout_ticks.saturating_mul(2))
    }

    /// Records the other two clocks, at the beginning of a poll.
    pub(super) fn set_time(&mut self, node: &Node<impl Storage>, monotonic: Duration, unix: Duration) {
        if node.role() == RoleName::Leader {
            self.leader.set_time(node, monotonic, self.uptime);
        }
        self.voters.set_time(monotonic, unix);
    }

    /// Begins a tick, after which a leader may append another entry for its timers.
    pub(super) const fn tick(&mut self) {
        self.leader.tick();
    }

    /// Makes the next poll ask the voters for their clocks, if that is due.
    pub(super) fn tick_voters(&mut self, node: &Node<impl Storage>) {
        self.voters.tick(node);
    }

    /// Continues the comparisons of the wall clocks, and ends the backoff of a timer that is no longer due.
    pub(super) fn poll(&mut self, node: &Node<impl Storage>, timers: Timers<'_>, effects: &mut Effects) {
        self.voters.poll(node, effects);
        self.leader.check_overdue_timer(timers);
    }

    /// Keeps a message that [compares clocks](Message::compares_clocks) for the next poll.
    pub(super) fn receive(&mut self, node: &Node<impl Storage>, message: &Message) {
        self.voters.receive(node, message);
    }

    /// Records the dates in a write to the log.
    pub(super) fn record_write(&mut self, write: &WriteOp) {
        self.voters.record_dates(write);
    }

    pub(super) fn on_leader_changed(&mut self) {
        self.leader = LeaderClock::default();
        self.voters.renew();
    }

    pub(super) fn on_membership_changed(&mut self) {
        self.voters.renew();
    }

    /// Whether this server must not stamp an entry yet, because it has no reading from any of the other voters.
    pub(super) fn awaits_second_clock(&self, node: &Node<impl Storage>) -> bool {
        self.voters.awaits_second_clock(node)
    }

    /// Returns a stamp with the log time and the date, for the batches that this leader appends now.
    pub(super) fn stamp(&self) -> Stamp {
        Stamp { unix: nanos(self.unix_time()), ..self.leader.stamp() }
    }

    /// Records that the last entry of this leader's log has the current time.
    pub(super) fn record_entry(&mut self, node: &Node<impl Storage>) {
        self.leader.record_entry(node.log().last().index, self.unix_time());
    }

    /// Whether this leader must append an entry, even without commands.
    pub(super) fn is_timer_due(&self, node: &Node<impl Storage>, timers: Timers<'_>) -> bool {
        self.leader.is_timer_due(node, timers, || self.unix_time())
    }

    /// Returns how far the log time is behind the clock of this leader, if a timer needs a new entry.
    pub(super) fn timer_lag(&self, node: &Node<impl Storage>, timers: Timers<'_>) -> Option<Duration> {
        self.leader.timer_lag(node, timers)
    }

    /// Records that this leader appends an entry only for a timer.
    pub(super) fn count_timer_entry(&mut self, timers: Timers<'_>, effects: &mut Effects) {
        self.leader.count_timer_entry(timers, effects);
    }
}
