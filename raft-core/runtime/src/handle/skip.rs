//! Lets an operator continue a cluster whose state machine panics.
//!
//! All servers apply the same log, so a command that panics does so on each of them, and again after each restart
//! (fault A5). The servers therefore stop before that *step* (one command, or the timers of an entry), and wait. An
//! operator then decides to skip it. The decision goes through the log, so all states stay equal.

use std::time::Duration;

use raft_core::error::Fault;
use raft_core::machine::ApplyStep;
use raft_core::replica::ClusterRequest;

use crate::error::{Error, ServerError};
use crate::handle::raft::Raft;

impl<A> Raft<A> {
    /// Skips a [step that has panicked](ServerError::panicked_step) on all servers, and waits until they continue. The
    /// log records this decision, and it cannot be undone. The other commands of the entry are applied. It is safe to
    /// repeat the call.
    ///
    /// Skipping a step of the timers suspends all timers until [`resume_timers`](Self::resume_timers).
    ///
    /// # Errors
    /// The step has not panicked, or a member may have applied it. The call waits for their reports until the timeout
    /// (default: 10 s).
    pub async fn skip(&self, step: ApplyStep) -> Result<(), Error> {
        let start = self.inbox.shared.now();
        let timeout = self.inbox.timeout.unwrap_or(DECISION_TIMEOUT);
        let mut was_interrupted = false;
        loop {
            let result = self.inbox.change(ClusterRequest::Skip(step), timeout).await;
            // The earlier copy may be the obstacle, so the error must not claim that nothing was done.
            if was_interrupted && result.as_ref().is_err_and(Error::is_retryable) {
                return Err(Error::OutcomeUnknown);
            }
            // After each panic, this server rebuilds its state with a new replica, which ends the request. Repeat it
            // once the new replica has started.
            let is_interrupted =
                matches!(result, Err(Error::OutcomeUnknown | Error::Stopped(ServerError::Halted(Fault::Panicked(_)))));
            if !is_interrupted || self.inbox.shared.now() - start >= timeout {
                return result;
            }
            was_interrupted = true;
            // The interrupted request may have taken effect, even if this server does not start again.
            self.started().await.map_err(|_| Error::OutcomeUnknown)?;
        }
    }

    /// Lets the timers fire again after [`skip`](Self::skip) has suspended them. First remove the timer that has
    /// panicked, with a command.
    pub async fn resume_timers(&self) -> Result<(), Error> {
        self.inbox.change(ClusterRequest::ResumeTimers, DECISION_TIMEOUT).await
    }
}

/// The default limit for a decision. A skip needs the reports of the members, which may first have to rebuild their
/// states.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
