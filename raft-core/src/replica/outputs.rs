//! The outputs of a replica.

use core::time::Duration;

use super::request::Reply;
use super::request::StateAccess;
use super::stop::StopStep;
use crate::types::notice::Notice;

/// A result of [`Replica::next_output`](super::Replica::next_output).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// An event for operators, such as a role change or a halt. Only the last 100 are kept.
    Notice(Notice),
    /// The [access](super::Replica::access) to the state has changed.
    Access(StateAccess),
    /// The end of a request.
    Reply(Reply),
    /// A stop has reached this step.
    Stop(StopStep),
}

/// The values that an event loop reads from a replica after each poll. Unlike a [`Status`](crate::status::Status),
/// it allocates nothing.
#[derive(Clone, Copy, Debug)]
pub struct LoopStatus {
    /// The time since 1970 by the voters' wall clocks, as of the last poll. It's this server's own clock while it has
    /// no other reading.
    pub unix_time: Duration,
    /// A counter that increases whenever the state may have changed. Entries such as no-ops and digests don't count.
    pub state_updates: u64,
    /// For how many ticks only the timers in the status have changed. `None` unless that makes the group idle.
    pub idle_ticks: Option<u64>,
    /// Whether a leader has confirmed that this server is not a member. Unlike
    /// [`is_removed`](super::Replica::is_removed), this leaves an operator no time to add it again.
    pub may_be_deleted: bool,
    /// Whether the state machine provides [its own state for backups](crate::StateMachine::backup).
    pub has_backup_state: bool,
    /// Whether a snapshot or a backup is in progress that has frozen the state, or is about to.
    pub has_frozen_state: bool,
}
