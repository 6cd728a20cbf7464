//! Decides when the *initial state* is written: the state that the application has passed at the start.
//!
//! It must be the first command of a new cluster. It goes through the log, so that all servers begin with the same one.
//! Writes and reads wait until it is applied.

use bytes::Bytes;

use crate::node::Node;
use crate::replica::{Replica, StateAccess};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::founding::InitRefusal;

/// The command that writes the initial state, and its progress.
#[derive(Debug, Default)]
pub struct InitialState {
    /// `None` once requests need not wait for it.
    command: Option<Bytes>,
    progress: Progress,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    Due,
    Submitted,
    /// If the state is still missing, the next tick makes it due again.
    Answered,
}

/// The event loop's next action for the waiting requests.
#[derive(Debug, PartialEq, Eq)]
pub enum InitialStep {
    /// It passes them to the replica.
    Pass,
    /// It keeps them.
    Wait,
    /// It keeps them, and submits this command.
    Write(Bytes),
}

impl InitialState {
    /// Without a `command`, requests never wait.
    #[must_use]
    pub fn new(command: Option<Bytes>) -> Self {
        Self { command, progress: Progress::Due }
    }

    /// Decides whether requests may pass. `lacks_state` looks at the state machine, and returns `None` if it cannot be read
    /// now, for example during a task.
    #[inline]
    pub fn next_step(
        &mut self,
        replica: &Replica<impl Storage, impl Transport, impl StateMachine>,
        lacks_state: impl FnOnce() -> Option<bool>,
        has_requests: bool,
    ) -> InitialStep {
        let Some(command) = &self.command else { return InitialStep::Pass };
        let lacks_state = lacks_state();
        // A halted replica will never get the state. Like a blocked or a removed one, it refuses the requests, which
        // ends their wait.
        let access = replica.access();
        if lacks_state == Some(false) || matches!(access, StateAccess::Halted(_)) {
            self.command = None;
            return InitialStep::Pass;
        }
        if matches!(access, StateAccess::Blocked(_)) || replica.has_left() {
            return InitialStep::Pass;
        }

        // The first leader doesn't wait for a request, because that could arrive at a server which may not write its
        // state. If the leader itself has restarted with another state, its followers take over.
        let node = replica.node();
        let is_responsible =
            node.role() == RoleName::Leader || node.leader().is_some_and(|leader| node.has_other_initial_state(leader));
        let is_due = lacks_state == Some(true) && self.progress == Progress::Due;
        if is_due && (is_responsible || has_requests) && node.may_write_initial_state() {
            self.progress = Progress::Submitted;
            return InitialStep::Write(command.clone());
        }
        InitialStep::Wait
    }

    /// Records that the command has had its reply, whatever that was.
    pub const fn record_reply(&mut self) {
        self.progress = Progress::Answered;
    }

    /// Allows another attempt after a reply.
    pub fn tick(&mut self) {
        if self.progress == Progress::Answered {
            self.progress = Progress::Due;
        }
    }

    /// Returns the reason why requests wait, if that is a difference between the servers' initial states.
    #[must_use]
    pub fn conflict(&self, node: &Node<impl Storage>) -> Option<InitRefusal> {
        self.command.as_ref()?;
        // A server that is catching up may still find the state in the log.
        let is_current = node.leader().is_some() && node.last_applied() >= node.storage().last_index();
        if !is_current || node.may_write_initial_state() {
            return node.initial_state_conflict();
        }
        let other = node.configuration().voters().iter().find(|id| node.has_other_initial_state(**id))?;
        Some(InitRefusal::OtherInitialState(*other))
    }
}
