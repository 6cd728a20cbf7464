//! The clock of a state machine.
//!
//! A state machine must be deterministic, so it cannot read the clock of its server. The leader puts the time into the
//! log instead, and each server passes it to `StateMachine::advance`. `entry/apply_state.rs` has the computation.

use core::time::Duration;

use crate::types::Term;

/// The time of an entry, the same on every server.
///
/// # Bounds
///
/// * **Timers are never early.** Between two entries, `now` advances by at most the time that the monotonic clocks of
///   the leaders have measured. A clock that runs 1 % too fast therefore shortens a timer by 1 %. Wall clocks have no
///   effect.
/// * **With a stable leader** that commits each entry within half a second, a timer fires at most one tick and one
///   commit late.
/// * **While an entry waits longer** for its commit, `now` advances at a tenth of its speed, because a write that
///   would postpone a timer may be waiting too.
/// * **Each failover** adds the time without a leader, and the time since the last entry. While a timer is pending,
///   that is at most one second, or a sixteenth of its remaining time if that is longer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogTime {
    /// The time for which the cluster has had a leader, slowed down while commits are overdue. It never goes back and
    /// never jumps. Use it for timers.
    pub now: Duration,
    /// The time since 1970. This is the median of the voters' wall clocks. If the leader has only two readings, it's
    /// the earlier one, unless only that one is well before the last date in the log. It may jump or go back when the
    /// clocks are set, so use `now` for timers.
    pub unix: Duration,
    /// The event that has stopped `now` since the previous entry, or `None` if it has run without interruption.
    pub gap: Option<TimeGap>,
}

/// An interruption of [log time](LogTime).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeGap {
    /// The entry is the first one of its leader. Clients may need some time to find that server.
    Election,
    /// A restore or a forced recovery has begun this term. Acknowledged writes
    /// may be lost, so a counter in the state may have gone back. The term is the date in milliseconds: continue from a
    /// multiple of it.
    Recovery(Term),
}
