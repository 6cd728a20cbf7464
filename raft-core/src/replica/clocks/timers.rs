//! The leader's clock, and the entries that it appends for timers.
//!
//! A state machine must not read a clock, because all servers must compute the same state. Instead, the leader puts a
//! *stamp* with its time on each batch, which advances the [log time](crate::machine::LogTime). Timers are state of the
//! state machine, and fire when an entry advances that time to their deadline. So they survive a failover and a
//! restart, and fire once. The leader only has to make sure that there is such an entry: if no client writes,
//! it appends an empty batch when `is_timer_due`.
//!
//! A failover loses the time since the last entry. While a timer is pending, the leader therefore also appends entries
//! before its deadline. Otherwise a long timer would never fire in an idle cluster whose leaders change often.
//!
//! While the leader's entries are overdue, only a part of the time counts (`overdue.rs`).
//!
//! A stamp also has the date, by the median of the voters' wall clocks (`voters.rs`). A state machine may
//! derive a deadline from a date, which can pass while log time stands still. So there is also an entry after an
//! election, and after the date has jumped ahead (fault K4).
//!
//! A timer may stay due after its entry. The state machine may be spreading its work over several entries, so the
//! leader appends one per tick. If they show no progress, it warns and continues with exponential backoff.

use core::time::Duration;

use super::Timers;
use super::overdue::OverdueEntries;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::LogIndex;
use crate::types::action::RoleName;
use crate::types::entry::batch::Stamp;
use crate::types::notice::Notice;

/// The time of a leader, and what it has last written to the log. It restarts with each change of the leader.
#[derive(Debug, Default)]
pub(super) struct LeaderClock {
    /// The first monotonic time since this server was elected.
    elected_at: Option<Duration>,
    /// The monotonic time that has passed since `elected_at`.
    since_election: Duration,
    /// The part of `since_election` that the stamps leave out, because entries were overdue.
    discounted: Duration,
    overdue_entries: OverdueEntries,
    /// The last entry that this leader has stamped.
    last_entry: LogIndex,
    /// The date of the election, by the wall clock at that entry. It changes only if that clock is adjusted.
    election_date: Duration,
    /// Whether a tick has passed since `last_entry` was appended. Timers cause at most one entry per tick.
    has_ticked: bool,
    /// The timer that stays due, and the number of entries that were appended for it in this state.
    overdue: Option<(OverdueTimer, u32)>,
}

/// A timer that an entry has left due. A change of these values counts as progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OverdueTimer {
    /// `None` if it equals the log time: a deadline that only follows the time is no progress.
    deadline: Option<Duration>,
    state_bytes: Option<u64>,
}

impl Timers<'_> {
    /// Describes the next timer, if it is still pending although the log time has reached its deadline.
    fn overdue(self) -> Option<OverdueTimer> {
        let now = self.state.now();
        let deadline = self.next_deadline.filter(|deadline| *deadline <= now)?;
        let deadline = if deadline < now { Some(deadline) } else { None };
        Some(OverdueTimer { deadline, state_bytes: self.state_bytes })
    }
}

impl LeaderClock {
    /// Records that the entry at `index` has the current time, and the date `unix`.
    pub(super) const fn record_entry(&mut self, index: LogIndex, unix: Duration) {
        self.last_entry = index;
        self.election_date = unix.saturating_sub(self.since_election);
        self.has_ticked = false;
    }

    /// Whether the wall clock was set ahead since the last entry. The log then has a date that is too early.
    fn has_jumped_ahead(&self, unix: Duration) -> bool {
        // Both clocks normally advance together, so their difference stays the same.
        let election_date = unix.saturating_sub(self.since_election);
        election_date.saturating_sub(self.election_date) > INTERVAL_MIN
    }

    /// Sets the clocks, from which a leader computes the [log time](crate::machine::LogTime).
    pub(super) fn set_time(&mut self, node: &Node<impl Storage>, monotonic: Duration, uptime: Duration) {
        let elected_at = *self.elected_at.get_or_insert(monotonic);
        let since_election = monotonic.saturating_sub(elected_at);
        let discount = self.overdue_entries.update(uptime, node.log().last().index, node.commit_index());
        // The uptime also counts while the machine is suspended, but the stamps must not go back.
        self.discounted += discount.min(since_election.saturating_sub(self.since_election));
        self.since_election = since_election;
    }

    pub(super) const fn tick(&mut self) {
        self.has_ticked = true;
    }

    /// Returns a stamp with only the log time of this leader.
    pub(super) fn stamp(&self) -> Stamp {
        Stamp { since_election: nanos(self.since_election.saturating_sub(self.discounted)), ..Stamp::default() }
    }

    /// Whether this leader must append an entry, even without commands.
    pub(super) fn is_timer_due(
        &self,
        node: &Node<impl Storage>,
        timers: Timers<'_>,
        unix: impl Fn() -> Duration,
    ) -> bool {
        if !self.has_ticked {
            return false;
        }

        // A configured initial version doesn't wait for a command, because a later start may lack the setting.
        let lacks_initial_version = timers.state.version() == 0 && node.config().initial_version.is_some();
        let needs_entry = self.timer_lag(node, timers).is_some()
            || timers.has_time_of_earlier_term
            || lacks_initial_version
            || (timers.next_deadline.is_some() && self.has_jumped_ahead(unix()));
        // These reasons come from the applied state. An entry that is not applied yet may already remove them.
        needs_entry && node.has_applied_as_leader(self.last_entry)
    }

    /// Returns how far the log time is behind the clock of this leader, if a timer needs a new entry. Returns `None` if
    /// none does, or if this server does not lead.
    pub(super) fn timer_lag(&self, node: &Node<impl Storage>, timers: Timers<'_>) -> Option<Duration> {
        // After a panic in a timer, an operator may have suspended all timers. No entry would fire them.
        if timers.state.skipped.are_timers_suspended || node.role() != RoleName::Leader {
            return None;
        }
        let deadline = timers.next_deadline?;
        let log_time = timers.state.now();

        // The entry that fires the timer. If several entries have left it due without progress, the next one waits.
        let fire_at = match self.entries_without_progress(timers).checked_sub(ENTRIES_BEFORE_BACKOFF) {
            None => deadline,
            Some(excess) => log_time.saturating_add(BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(excess))),
        };
        // The entry that only records the time, so that a failover loses little of it.
        let interval = (deadline.saturating_sub(log_time) / INTERVAL_DIVISOR).max(INTERVAL_MIN);
        let record_at = log_time.saturating_add(interval);

        let now = timers.state.time_of(node.current_term(), &self.stamp());
        if now >= fire_at.min(record_at) { Some(now.saturating_sub(log_time)) } else { None }
    }

    /// Counts an entry for a timer that stays due, and warns when the backoff begins. Call this before the leader
    /// appends an entry without commands.
    pub(super) fn count_timer_entry(&mut self, timers: Timers<'_>, effects: &mut Effects) {
        let entries = self.entries_without_progress(timers).saturating_add(1);
        self.overdue = timers.overdue().map(|timer| (timer, entries));
        if entries == ENTRIES_BEFORE_BACKOFF {
            effects.notice(Notice::TimerStaysDue);
        }
    }

    /// Ends the backoff once no timer is due. Otherwise a later timer with the same deadline would inherit it.
    pub(super) fn check_overdue_timer(&mut self, timers: Timers<'_>) {
        if self.overdue.is_some() && timers.overdue().is_none() {
            self.overdue = None;
        }
    }

    /// The number of entries in a row that have left the due timer and the size of the state unchanged.
    fn entries_without_progress(&self, timers: Timers<'_>) -> u32 {
        match self.overdue {
            Some((timer, entries)) if Some(timer) == timers.overdue() => entries,
            _ => 0,
        }
    }
}

/// Converts a time to the form that it has in a stamp.
pub(super) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The shortest time between two entries that only record the time. Each costs a disk write on every server, and a
/// failover loses the time since the last one.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// For a distant deadline, the time between these entries is the remaining time divided by this. So a long timer causes
/// few entries, and one failover delays it by only a small part.
const INTERVAL_DIVISOR: u32 = 16;

/// The number of entries without progress after which the backoff begins. A state machine may need a few entries for
/// work that changes neither its deadline nor its size.
const ENTRIES_BEFORE_BACKOFF: u32 = 10;

/// The first pause of the backoff: two ticks by default. It doubles up to [`INTERVAL_MIN`]. That bounds the delay of
/// later timers, which the due one hides.
const BACKOFF_MIN: Duration = Duration::from_millis(40);
