//! The outputs of a replica, and the rule for when its state may be read.

use super::Replica;
use super::request::Reply;
use super::request::StateAccess;
use super::stop::StopStep;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::notice::Notice;

/// A result of [`Replica::next_output`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// An event for operators, such as a role change or a halt. Only the last 100 are kept.
    Notice(Notice),
    /// The [access](Replica::access) to the state has changed.
    Access(StateAccess),
    /// The end of a request.
    Reply(Reply),
    /// A stop has reached this step.
    Stop(StopStep),
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The next output. Take all of them after each [`poll`](Self::poll).
    pub fn next_output(&mut self) -> Option<Output> {
        if let Some(notice) = self.effects.notices.pop_front() {
            // It may report a change that no message shows.
            self.activity.record();
            return Some(Output::Notice(notice));
        }
        if let Some(access) = self.machine.take_new_access(&self.node) {
            return Some(Output::Access(access));
        }
        self.next_answer().map(Output::Reply).or_else(|| self.stop.unannounced.take().map(Output::Stop))
    }

    /// Whether the state machine may be read now. It's [`Starting`](StateAccess::Starting) at first.
    #[must_use]
    pub fn access(&self) -> StateAccess {
        self.machine.access(&self.node)
    }
}
