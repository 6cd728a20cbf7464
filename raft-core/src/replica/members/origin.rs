//! One request for a change of the cluster, on its *origin*: the server that has accepted it and must reply to it.
//!
//! `members.rs` explains the protocol, repeats the current attempt, and passes in the leader's responses. A request has
//! three stages:
//!
//! 1. Its attempt has no version, and only asks whether the change is possible. A refusal proves that nothing was done.
//! 2. Its attempt names the leader's version, so a leader may have begun the change. A refusal no longer proves that.
//! 3. A response has *confirmed* the change. The reply waits until the origin's own status shows it. An activation
//!    waits until the origin has migrated, however long that takes, because the migration may still fail.

use alloc::boxed::Box;

use crate::replica::request::{Outcome, RequestId};
use crate::types::error::{Fault, Obstacle, Refusal};
use crate::types::message::cluster_request::{Attempt, ClusterRequest, Response, Token, Verdict};
use crate::types::version::Versions;
use crate::types::{LogIndex, NodeId, Term};

/// A request that has no outcome yet.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) owner: Owner,
    /// The current attempt. A leader may have begun the change if it names a version.
    attempt: Attempt,
    /// The leader of that version.
    leader: Option<NodeId>,
    /// The last term whose leader has reported the change as begun.
    begun_in: Option<Term>,
    /// A committed entry at which the new voter of this attempt was still catching up, or 0.
    catching_up_at: LogIndex,
    /// Why the request is waiting. The caller gets this refusal if it cancels the request in stage 1.
    reason: Refusal,
    /// Why the change makes no progress, by the last response.
    obstacle: Option<Obstacle>,
    /// `Some` in stage 3.
    confirmed: Option<Confirmed>,
}

/// The receiver of a request's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// A caller that has asked for an `Operation::Change`.
    Caller(RequestId),
    /// This server, which asks for its vote at the end of a rejoin (`release_0_5.rs`).
    Rejoin,
    /// This server, which asks for the leadership.
    PreferredLeader,
}

/// The origin's action after a response.
pub(super) enum Next {
    /// Keeps the request open.
    Wait,
    /// Sends this new attempt at once.
    Send(Attempt),
    End(Outcome),
}

/// The change is complete. The reply waits until the origin has reached this term and commit index.
#[derive(Clone, Copy, Debug)]
struct Confirmed {
    term: Term,
    index: LogIndex,
    /// The tick at which it stops waiting.
    deadline: u64,
    /// The version to which the origin must have migrated, even after the deadline. Otherwise 0.
    version: u32,
}

/// How far this server has got with the versions of its state machine. It decides how an activation ends.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Migration {
    pub(in crate::replica) id: NodeId,
    pub(in crate::replica) supported: Versions,
    pub(in crate::replica) active: u32,
    /// The version of this server's state. It is behind the active one while a task migrates.
    pub(in crate::replica) migrated: u32,
    /// Whether this server has halted in a migration, or is blocked by its panic.
    pub(in crate::replica) has_failed: bool,
    pub(in crate::replica) fault: Option<Fault>,
}

impl Migration {
    /// Returns the outcome of an activation that ends now, if this server has the entry that activates `version`, or a
    /// leader has confirmed it. It must not suggest that nothing was done.
    pub(super) fn outcome_of_activation(&self, version: u32, is_confirmed: bool) -> Option<Outcome> {
        if version <= self.migrated {
            return Some(Outcome::Done);
        }
        let version = if is_confirmed || version <= self.active {
            version
        } else if self.has_failed && self.supported.contains(version) {
            // An activation is committed, but perhaps of a lower version than the requested one.
            self.migrated + 1
        } else {
            return None;
        };
        let id = self.id;
        let obstacle = match self.fault.clone() {
            Some(fault) => Obstacle::Halted { id, version, fault: Box::new(fault) },
            None => Obstacle::Migrating { id, version },
        };
        Some(Outcome::Blocked(Box::new(obstacle)))
    }
}

impl OpenRequest {
    pub(super) const fn new(owner: Owner, attempt: Attempt) -> Self {
        let reason = Refusal::NotLeader { leader: None };
        Self {
            owner,
            attempt,
            leader: None,
            begun_in: None,
            catching_up_at: LogIndex(0),
            reason,
            obstacle: None,
            confirmed: None,
        }
    }

    /// Returns the attempt to repeat; `None` once the change is complete.
    pub(super) fn attempt(&self) -> Option<Attempt> {
        if self.confirmed.is_some() {
            return None;
        }
        // A new voter may catch up for longer than the log keeps its entries. The next leader then only has to check
        // the later configurations.
        let mut attempt = self.attempt.clone();
        if let Some(version) = &mut attempt.version {
            version.configuration_index = version.configuration_index.max(self.catching_up_at);
        }
        Some(attempt)
    }

    /// Returns the version of the state machine, if this request is an activation.
    const fn activated_version(&self) -> Option<u32> {
        if let ClusterRequest::Activate { version } = self.attempt.change { Some(version) } else { None }
    }

    /// Returns the outcome if the request is given up now, for this reason or for the one that it was waiting for.
    pub(super) fn outcome_so_far(&self, reason: Option<Refusal>, migration: &Migration) -> Outcome {
        let of_activation = |version| migration.outcome_of_activation(version, self.confirmed.is_some());
        self.activated_version().and_then(of_activation).unwrap_or_else(|| self.cancelled(reason))
    }

    /// Whether this is a response to the current attempt. Responses to earlier attempts and from earlier leaders are
    /// ignored.
    pub(super) fn awaits(&self, response: &Response) -> bool {
        self.confirmed.is_none()
            && response.token == self.attempt.token
            && Some(response.version) >= self.attempt.version
    }

    /// Handles a response that this request awaits, and returns the next action.
    ///
    /// `token` is for the next attempt, and `deadline` limits the wait for the origin's own status.
    pub(super) fn on_response(&mut self, from: NodeId, response: &Response, token: Token, deadline: u64) -> Next {
        let term = response.version.term;
        let index = response.version.configuration_index;
        if self.has_taken_effect(from, response.verdict) {
            // A non-member receives no more entries, so its status would never show the change. A deadline of 0 ends
            // its wait at once.
            let deadline = if response.is_member { deadline } else { 0 };
            // The decision to skip is no configuration, but the leader's commit index covers it.
            let index = if let ClusterRequest::Skip(_) = self.attempt.change { response.commit_index } else { index };
            let version = if response.is_member { self.activated_version().unwrap_or(0) } else { 0 };
            self.confirmed = Some(Confirmed { term, index: index.min(response.commit_index), deadline, version });
            return Next::Wait;
        }

        self.obstacle = self.obstacle_in(response);
        match response.verdict {
            // The leader that began the change has dropped it: another change cancelled it, or the transfer timed out.
            Verdict::Ready if self.begun_in == Some(term) => Next::End(Outcome::Unknown),
            // The leader would begin the change in this version. The new token excludes responses to the previous
            // attempt.
            Verdict::Ready => {
                self.attempt.token = token;
                self.attempt.version = Some(response.version);
                self.leader = Some(from);
                self.catching_up_at = LogIndex(0);
                Next::Send(self.attempt.clone())
            }
            // The leader drops the messages of the new voter. Only an operator can end this, so the caller need not
            // wait for its timeout.
            Verdict::Begun if matches!(self.obstacle, Some(Obstacle::Refused { .. })) => {
                Next::End(self.cancelled(None))
            }
            Verdict::Begun => {
                self.begun_in = Some(term);
                let has_new_voter =
                    matches!(self.attempt.change, ClusterRequest::AddVoter { .. } | ClusterRequest::Promote { .. });
                if has_new_voter && index <= response.commit_index {
                    self.catching_up_at = self.catching_up_at.max(response.commit_index);
                }
                Next::Wait
            }
            // The change may have been made and then undone by another one, so it must not begin again.
            Verdict::Overtaken => Next::End(Outcome::Unknown),
            Verdict::Refused(reason) if self.is_transient(reason) => {
                self.reason = reason;
                Next::Wait
            }
            Verdict::Refused(reason) => Next::End(self.cancelled(Some(reason))),
        }
    }

    /// Whether the change is confirmed, and the origin's own status shows it or the deadline has passed.
    ///
    /// `led_term` is the origin's term, if that term has a known leader. `migrated` is the version of its state.
    pub(super) fn is_done(&self, led_term: Option<Term>, commit_index: LogIndex, migrated: u32, now: u64) -> bool {
        self.confirmed.is_some_and(|Confirmed { term, index, deadline, version }| {
            let is_visible = led_term >= Some(term) && commit_index >= index;
            (is_visible || now >= deadline) && migrated >= version
        })
    }

    /// Returns the outcome if the request ends now, for this reason or for the one that it was waiting for.
    fn cancelled(&self, reason: Option<Refusal>) -> Outcome {
        match (self.confirmed, self.attempt.version) {
            (Some(_), _) => Outcome::Done,
            // A leader may have begun the change, so it must not be reported as refused.
            (None, Some(_)) => self.obstacle.clone().map_or(Outcome::Unknown, |it| Outcome::Blocked(Box::new(it))),
            (None, None) => Outcome::Refused(reason.unwrap_or(self.reason)),
        }
    }

    /// Returns why a change that has begun makes no progress, if the response shows that.
    fn obstacle_in(&self, response: &Response) -> Option<Obstacle> {
        match response.verdict {
            Verdict::Begun => response.obstacle.clone(),
            // The new voter is a learner by now, so these no longer mean that nothing was done.
            Verdict::Refused(reason @ (Refusal::DiskLost { .. } | Refusal::VoterUnreachable { .. }))
                if self.begun_in.is_some() && matches!(self.attempt.change, ClusterRequest::AddVoter { .. }) =>
            {
                Some(Obstacle::Other(reason))
            }
            _ => None,
        }
    }

    /// Whether the response of leader `from` shows that the change is complete.
    fn has_taken_effect(&self, from: NodeId, verdict: Verdict) -> bool {
        let may_have_begun = self.attempt.version.is_some();
        match self.attempt.change {
            // Only a leader responds, so the sender shows whether the leadership has moved.
            ClusterRequest::TransferLeadership { target: Some(target) } => from == target,
            ClusterRequest::TransferLeadership { target: None } => self.leader.is_some_and(|leader| leader != from),
            // A membership change that changes nothing is an error, unless an earlier copy may have made it.
            ClusterRequest::Remove { id } => may_have_begun && verdict == Verdict::Refused(Refusal::NoMember { id }),
            // These succeed even if they had taken effect before the request.
            ClusterRequest::Activate { .. } | ClusterRequest::Skip(_) | ClusterRequest::ResumeTimers => {
                verdict == Verdict::Refused(Refusal::Unchanged)
            }
            _ => may_have_begun && verdict == Verdict::Refused(Refusal::Unchanged),
        }
    }

    /// Whether the request keeps waiting after this refusal, because the reason may pass.
    const fn is_transient(&self, reason: Refusal) -> bool {
        match reason {
            Refusal::ChangeInProgress | Refusal::NoCommitInTerm | Refusal::TransferInProgress { .. } => true,
            // The leader still lacks the report of a server.
            Refusal::UnknownVersions { .. } | Refusal::UnknownState { .. } | Refusal::NotPanicked { .. } => true,
            // The report of a member may be from just before its upgrade.
            Refusal::UnsupportedVersion { .. } => matches!(self.attempt.change, ClusterRequest::Activate { .. }),
            // The caller would repeat the activation at once, and with it the dry run.
            Refusal::DiskFull | Refusal::Overloaded => matches!(self.attempt.change, ClusterRequest::Activate { .. }),
            // A new leader may not have received responses from all voters yet.
            Refusal::VoterUnreachable { .. } => self.attempt.version.is_some(),
            _ => false,
        }
    }
}
