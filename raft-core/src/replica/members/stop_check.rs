//! Checks whether a server may be stopped now, on any server (fault P7).
//!
//! The server that has the check asks all members for a [`Health`] report, once per tick. The first report of a leader provides
//! the configuration and the commit index. The check succeeds as soon as the other voters that are ready, and have applied that
//! entry, are a quorum. Only responses to questions that were sent after the check began count. So a lost message or a
//! missing leader can only make it fail.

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

#[derive(Debug)]
pub(super) struct StopCheck {
    request: RequestId,
    server: NodeId,
    /// Precedes the tokens of the questions that count.
    token: Token,
    /// The tick at which it fails.
    deadline: u64,
    committed: Option<(LogIndex, Configuration)>,
    /// The newest [`Health::applied`] of each server.
    applied: BTreeMap<NodeId, Option<LogIndex>>,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Checks whether the cluster continues if `server` is stopped now: the other voters must be a quorum of servers that respond,
    /// are [ready](crate::status::Readiness), have caught up and have free space. The check reserves nothing, so stop one server at a time.
    ///
    /// The request gets one [reply](Self::next_reply) within two election timeouts: [`Outcome::Done`], or a refusal with the reason.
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

    pub(super) fn tick_stop_checks(&mut self) {
        let now = self.node.now();
        self.end_stop_checks(|check| (now >= check.deadline).then(|| check.result()));
        if self.members.stop_checks.is_empty() {
            return;
        }
        let token = self.members.next_token();
        for to in self.peer_ids() {
            self.send_cluster_message(to, None, Content::AskHealth(token));
        }
        self.on_health(self.node.id(), &self.health(token));
    }

    pub(super) fn abort_stop_checks(&mut self) {
        self.end_stop_checks(|_| Some(Err(Refusal::Halted)));
    }

    pub(super) fn on_ask_health(&mut self, from: NodeId, token: Token) {
        if self.node.configuration().is_member(from) {
            self.send_cluster_message(from, None, Content::Health(self.health(token)));
        }
    }

    pub(super) fn on_health(&mut self, from: NodeId, health: &Health) {
        self.members.stop_checks.iter_mut().for_each(|check| check.record(from, health));
        self.end_stop_checks(|check| Some(check.result()).filter(Result::is_ok));
    }

    fn health(&self, token: Token) -> Health {
        let node = &self.node;
        let is_ready = self.readiness() == Readiness::Ready && !self.is_stalled();
        // The quorum of the previous configuration is needed too until the new one is committed.
        let is_certain = node.has_committed_in_term() && node.configuration_index() <= node.commit_index();
        Health {
            token,
            applied: (is_ready && self.has_free_space() && !self.is_low_alone()).then(|| node.last_applied()),
            committed: is_certain.then(|| (node.commit_index(), node.configuration().clone())),
        }
    }

    /// Ends each check for which `result` returns one.
    fn end_stop_checks(&mut self, result: impl Fn(&StopCheck) -> Option<Result<(), Refusal>>) {
        let mut ended = Vec::new();
        self.members.stop_checks.retain(|check| result(check).map(|end| ended.push((check.request, end))).is_none());
        for (request, result) in ended {
            self.reply(request, result.map_or_else(Outcome::Refused, |()| Outcome::Done));
        }
    }
}

impl StopCheck {
    fn record(&mut self, from: NodeId, health: &Health) {
        if health.token.boot_id == self.token.boot_id && health.token.sequence > self.token.sequence {
            self.committed = self.committed.take().or_else(|| health.committed.clone());
            self.applied.insert(from, health.applied);
        }
    }

    fn result(&self) -> Result<(), Refusal> {
        let (commit_index, members) = self.committed.as_ref().ok_or(Refusal::HealthUnknown)?;
        let has_caught_up = |id| self.applied.get(&id).is_some_and(|applied| *applied >= Some(*commit_index));
        if !members.is_member(self.server) {
            return Err(Refusal::NoMember { id: self.server });
        }
        if members.is_quorum(|id| id != self.server && has_caught_up(id)) {
            return Ok(());
        }
        let mut others = members.members().into_iter().filter(|id| *id != self.server && members.is_voter(*id));
        Err(Refusal::NeededForQuorum { missing: others.find(|id| !has_caught_up(*id)) })
    }
}
