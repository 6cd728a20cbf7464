//! The supervisor's inputs to a starting replica, mostly about its earlier runs.

use crate::traits::state_machine::CheckCommand;
use crate::types::LogIndex;
use crate::types::entry::skip::{ApplyStep, MachinePanic};

/// The facts that a replica gets from the program that supervises it, rather than from a user.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Supervision {
    /// Replaces [`check_command`](crate::StateMachine::check_command), which a wrapper around a `dyn StateMachine`
    /// cannot forward.
    pub check_command: CheckCommand,
    /// The panic that has ended the previous run. The replica stops before its entry, and awaits an operator's decision.
    pub panic: Option<MachinePanic>,
    /// A step that the operator has decided to skip if it panics. An error of the database counts as a panic there,
    /// because the server cannot tell by itself whether the step or the disk has caused it.
    pub skip: Option<ApplyStep>,
    /// Whether an operator has deleted an earlier storage of this server. An empty storage is then no accident, so the
    /// server waits to be added instead of rejoining.
    pub was_deleted: bool,
    /// The last entry that an earlier run has applied. Callers may have seen that state, and must not read an older one.
    pub applied: LogIndex,
}

impl Supervision {
    /// Returns the facts for a first run.
    #[must_use]
    pub const fn new(check_command: CheckCommand) -> Self {
        Self { check_command, panic: None, skip: None, was_deleted: false, applied: LogIndex(0) }
    }
}
