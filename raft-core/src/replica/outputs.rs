//! The outputs of a replica, and the rule for when its state may be read.

use super::Replica;
use super::request::Reply;
use super::stop::StopStep;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::skip::MachinePanic;
use crate::types::error::{Fault, Refusal};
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

/// Whether the state machine may be read without a confirmation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateAccess {
    /// Not yet: the state may lack acknowledged writes, or its replay isn't verified (faults A1 and K2).
    Starting,
    /// Yes.
    Readable,
    /// No: the states of the servers differ, and none has a majority. Reads and writes get this refusal.
    Disputed(Refusal),
    /// No: the server refuses reads and writes until an operator [skips](super::ClusterRequest::Skip) this panic.
    Blocked(MachinePanic),
    /// Never again: the server has stopped working, and refuses every request.
    Halted(Fault),
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The next output. Take all of them after each [`poll`](Self::poll).
    pub fn next_output(&mut self) -> Option<Output> {
        if let Some(notice) = self.effects.notices.pop_front() {
            // It may report a change that no message shows.
            self.activity.record();
            return Some(Output::Notice(notice));
        }
        let access = self.access();
        if access != self.announced_access {
            self.announced_access = access.clone();
            return Some(Output::Access(access));
        }
        self.next_answer().map(Output::Reply).or_else(|| self.stop.unannounced.take().map(Output::Stop))
    }

    /// Whether the state machine may be read now. It's [`Starting`](StateAccess::Starting) at first.
    #[must_use]
    pub fn access(&self) -> StateAccess {
        match (self.node.fault(), self.blocking_panic()) {
            (Some(fault), _) => StateAccess::Halted(fault.clone()),
            // The operator has decided in advance, so the start just waits for the skip.
            (None, Some(panic)) if self.panics.skip == Some(panic.step) => StateAccess::Starting,
            (None, Some(panic)) => StateAccess::Blocked(panic.clone()),
            (None, None) if self.node.last_applied() < self.readable_at => StateAccess::Starting,
            (None, None) => self.dispute().map_or(StateAccess::Readable, StateAccess::Disputed),
        }
    }

    /// Keeps readers from the state until it has the committed entries, has been checked against the last digest in the
    /// log, and includes the last restore or forced recovery.
    pub(super) fn await_replay(&mut self) {
        self.readable_at = self.readable_at.max(self.node.commit_index()).max(self.replay_end());
    }
}
