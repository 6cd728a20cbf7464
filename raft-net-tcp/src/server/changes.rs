//! Executes an operator's request to change the members, the leader or the version.
//!
//! A change can take long, and outlast a leader. So its response also tells the client whether to wait, to repeat the
//! request, or to continue with another server.

use std::time::{Duration, Instant};

use raft_core::error::{Obstacle, Refusal};
use raft_core::replica::ClusterRequest;
use raft_runtime::{Error, Rejection};

use super::GroupEndpoint;
use crate::wire::protocol::ResponseBody;

impl GroupEndpoint {
    /// Changes the members, the leader or the version, and waits for at most `timeout` until that is complete.
    pub(super) async fn change(self, request: ClusterRequest, timeout: Duration) -> Result<ResponseBody, Error> {
        let start = Instant::now();
        let this = self.policy.this;
        let is_about_this_server =
            matches!(request, ClusterRequest::Remove { id } | ClusterRequest::Promote { id } if id == this);

        let result = tokio::select! {
            result = self.perform_change(request, timeout) => result,
            // A change keeps waiting during elections, and `timeout` may be long. This server may be cut off from a
            // majority that has a leader, so let the client try another one.
            () = self.leader_lost() => return Ok(ResponseBody::Unknown),
        };

        match result {
            Ok(()) => match self.tcp.status(&self.inbox).await {
                Ok(status) => Ok(ResponseBody::Changed(status.members)),
                // This server has stopped, so the client must get the new members from another one.
                Err(_) => Ok(ResponseBody::Unknown),
            },
            Err(Error::OutcomeUnknown) => Ok(self.explain_unfinished_change(start, timeout).await),
            Err(Error::NotApplied(Rejection::DryRun { version, reason })) => {
                Ok(ResponseBody::Blocked(Obstacle::DryRun { version, reason }.into()))
            }
            Err(Error::NotApplied(Rejection::Invalid { what })) => Ok(ResponseBody::Denied(what)),
            Err(Error::Blocked(obstacle)) => Ok(ResponseBody::Blocked(obstacle)),
            // This server was removed while the request waited, so the client continues with another one. If the
            // request is about this server, "not a member" is its real result.
            Err(Error::NotApplied(Rejection::Refused(Refusal::NoMember { id })))
                if id == this && !is_about_this_server =>
            {
                Ok(ResponseBody::Refused(Refusal::NotLeader { leader: None }))
            }
            Err(error) => Err(error),
        }
    }

    /// Passes a change to the inbox. An activation begins with its dry run.
    async fn perform_change(&self, request: ClusterRequest, timeout: Duration) -> Result<(), Error> {
        let ClusterRequest::Activate { version } = request else { return self.inbox.change(request, timeout).await };
        let start = Instant::now();
        self.inbox.dry_run(version, timeout).await?;
        let remaining = timeout.saturating_sub(start.elapsed());
        // After these refusals, the client would send the request again, and so cause another dry run.
        self.inbox.activate(version, remaining, Refusal::is_retryable).await
    }

    /// Returns the response to a change that may have begun, but is not complete. The inbox reports only that the
    /// outcome is unknown, so the cause is derived from the time and the status.
    async fn explain_unfinished_change(&self, start: Instant, timeout: Duration) -> ResponseBody {
        match self.tcp.status(&self.inbox).await {
            // The status shows the client what the change still waits for.
            Ok(status) if start.elapsed() >= timeout => ResponseBody::ChangeTimedOut(status.into()),
            // It has ended early on a healthy server: another change or an election has interrupted it.
            Ok(status) if status.fault.is_none() => ResponseBody::ChangeInterrupted,
            // This server has halted or stopped, so the client continues with another one.
            _ => ResponseBody::Unknown,
        }
    }

    /// Completes once this server has had no leader for longer than an election takes.
    async fn leader_lost(&self) {
        let mut leaderless_timeouts = 0;
        while leaderless_timeouts < LEADERLESS_TIMEOUTS_MAX {
            tokio::time::sleep(self.inbox.options().election_timeout).await;
            let has_leader = self.inbox.status().borrow().as_ref().is_some_and(|status| status.leader.is_some());
            leaderless_timeouts = if has_leader { 0 } else { leaderless_timeouts + 1 };
        }
    }
}

/// A change waits for a leader on one server for this number of election timeouts. An election begins after one to two
/// of them, so this leaves time for a second one.
const LEADERLESS_TIMEOUTS_MAX: u32 = 4;
