//! Checks whether a server may be stopped now without stopping the cluster. Any server can run the check.
//!
//! In a rolling restart, the previous server may be running again but still be catching up. To stop the next one could
//! then leave no working quorum (fault P7).
//!
//! The server that has the check asks all members for a [`Health`] report, once per tick. The first report of a leader
//! provides the configuration and the commit index. The check succeeds as soon as the other voters that are ready, and
//! have applied that entry, are a quorum. Only responses to questions that were sent after the check began count. So a
//! lost message or a missing leader can only make it fail.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::replica::Replica;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::{Content, Health, Token};
use crate::types::quorum::Configuration;
use crate::types::readiness::Readiness;
use crate::types::{LogIndex, NodeId};

/// One open check, with the reports that it has received.
#[derive(Debug)]
pub(super) struct StopCheck {
    request: RequestId,
    /// The server that is to be stopped.
    server: NodeId,
    /// The token at the beginning of the check. A token numbers a question, and the response repeats it. Only responses
    /// with a later one count.
    token: Token,
    /// The tick at which it fails.
    deadline: u64,
    /// The commit index and the configuration in the first report of a leader.
    committed: Option<(LogIndex, Configuration)>,
    /// The newest [`Health::applied`] of each server: its last applied entry, or `None` if it is not healthy.
    applied: BTreeMap<NodeId, Option<LogIndex>>,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Checks whether the cluster continues if `server` is stopped now: the other voters must be a quorum of servers
    /// that respond, are [ready](crate::status::Readiness), have caught up and have free space. The check reserves
    /// nothing, so stop one server at a time.
    ///
    /// The request gets one [reply](Self::next_reply) within two election timeouts: [`Outcome::Done`], or a refusal
    /// with the reason.
    pub fn check_stoppable(&mut self, request: RequestId, server: NodeId) {
        if self.is_halted() {
            self.reply(request, Outcome::Refused(Refusal::Halted));
        } else if self.members.stop_checks.len() >= super::REQUESTS_MAX {
            self.reply(request, Outcome::Refused(Refusal::Overloaded));
        } else {
            let token = self.members.next_token();
            let deadline = self.node.now().saturating_add(self.election_timeouts(2));
            let check = StopCheck { request, server, token, deadline, committed: None, applied: BTreeMap::new() };
            self.members.stop_checks.push(check);
        }
    }

    /// Ends the checks whose deadline has passed, and asks all peers for their health while any check is open.
    pub(super) fn tick_stop_checks(&mut self) {
        let now = self.node.now();
        self.end_stop_checks(|check| if now >= check.deadline { Some(check.result()) } else { None });
        if self.members.stop_checks.is_empty() {
            return;
        }

        // One round of questions serves all open checks. This server's own report needs no message.
        let token = self.members.next_token();
        for to in self.peer_ids() {
            self.send_cluster_message(to, None, Content::AskHealth(token));
        }
        self.on_health(self.node.id(), &self.health(token));
    }

    /// Refuses all open checks, because this server has halted.
    pub(super) fn abort_stop_checks(&mut self) {
        self.end_stop_checks(|_| Some(Err(Refusal::Halted)));
    }

    /// Sends this server's health to a member that has asked for it.
    pub(super) fn on_ask_health(&mut self, from: NodeId, token: Token) {
        if self.node.configuration().is_member(from) {
            self.send_cluster_message(from, None, Content::Health(self.health(token)));
        }
    }

    /// Passes a report to all open checks, and ends those that succeed with it.
    pub(super) fn on_health(&mut self, from: NodeId, health: &Health) {
        for check in &mut self.members.stop_checks {
            check.record(from, health);
        }
        // A check only fails at its deadline, because further reports may still complete the quorum.
        self.end_stop_checks(|check| if check.result().is_ok() { Some(Ok(())) } else { None });
    }

    /// Returns this server's report for the question with this token.
    fn health(&self, token: Token) -> Health {
        let node = &self.node;
        // A quorum cannot count on a server whose state machine hangs (is *stalled*), or that drops entries for lack of
        // space. It drops them if its disk is full, or if it is *low alone*: nearly full, while the others are a quorum
        // with space (`disk/growth.rs`).
        let is_ready = self.readiness() == Readiness::Ready && !self.is_stalled();
        let is_healthy = is_ready && self.has_free_space() && !self.is_low_alone();
        let applied = if is_healthy { Some(node.last_applied()) } else { None };

        // Only a leader that has committed in its term has the current commit index. Its configuration must be
        // committed too: until then, the quorum of the previous one is also needed.
        let is_certain = node.has_committed_in_term() && node.configuration_index() <= node.commit_index();
        let committed = if is_certain { Some((node.commit_index(), node.configuration().clone())) } else { None };
        Health { token, applied, committed }
    }

    /// Ends each check for which `result_of` returns a result, and replies to its request.
    fn end_stop_checks(&mut self, result_of: impl Fn(&StopCheck) -> Option<Result<(), Refusal>>) {
        let mut ended = Vec::new();
        self.members.stop_checks.retain(|check| {
            let Some(result) = result_of(check) else { return true };
            ended.push((check.request, result));
            false
        });

        for (request, result) in ended {
            self.reply(request, result.map_or_else(Outcome::Refused, |()| Outcome::Done));
        }
    }
}

impl StopCheck {
    /// Records a report, unless it responds to a question from before this check.
    fn record(&mut self, from: NodeId, health: &Health) {
        let is_recent = health.token.boot_id == self.token.boot_id && health.token.sequence > self.token.sequence;
        if !is_recent {
            return;
        }
        // The first commit index stays. While writes continue, the followers might never reach the newest one.
        if self.committed.is_none() {
            self.committed.clone_from(&health.committed);
        }
        self.applied.insert(from, health.applied);
    }

    /// Decides by the reports so far whether the server may be stopped.
    fn result(&self) -> Result<(), Refusal> {
        let (commit_index, members) = self.committed.as_ref().ok_or(Refusal::HealthUnknown)?;
        // An unhealthy server reports `None`, which compares as less than any index.
        let has_caught_up = |id| self.applied.get(&id).is_some_and(|applied| *applied >= Some(*commit_index));
        // A mistyped id would otherwise pass, because no quorum depends on a non-member.
        if !members.is_member(self.server) {
            return Err(Refusal::NoMember { id: self.server });
        }
        if members.is_quorum(|id| id != self.server && has_caught_up(id)) {
            return Ok(());
        }

        // The refusal names a voter that the operator should look at. There is none if the voters are simply too few.
        let mut others = members.members().into_iter().filter(|id| *id != self.server && members.is_voter(*id));
        Err(Refusal::NeededForQuorum { missing: others.find(|id| !has_caught_up(*id)) })
    }
}
