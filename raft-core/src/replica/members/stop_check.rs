//! Checks whether a server may be stopped now without stopping the cluster. Any server can run the check.
//!
//! In a rolling restart, the previous server may be running again but still be catching up. To stop the next one could
//! then leave no working quorum (fault P7).
//!
//! The server that has the check asks all members for a [`Health`] report, once per tick. The first report of a leader
//! provides the configuration and the commit index. The check succeeds as soon as the other voters that are ready, and
//! have applied that entry, are a quorum. Only responses to questions that were sent after the check began count. So a
//! lost report or a missing leader can only make it fail.
//!
//! The voters of that quorum must also reach each other, because they may have to elect a leader. So each member is
//! asked for its *links*: the members that have responded to its own questions within an election timeout.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::node::Node;
use crate::replica::effects::Effects;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::storage::Storage;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::{Content, Health, Token};
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

/// The open checks of this server, and its links to the other members.
#[derive(Debug, Default)]
pub(super) struct StopChecks {
    open: Vec<StopCheck>,
    /// The tick at which each member has last reported its health. A report shows a link that works both ways.
    reached_at: BTreeMap<NodeId, u64>,
}

/// One open check, with the reports that it has received.
#[derive(Debug)]
struct StopCheck {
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
    /// The members that each server has reached, if it has reported its links.
    links: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl StopChecks {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Begins to check whether the cluster continues if `server` is stopped now.
    pub(super) fn begin(
        &mut self,
        node: &Node<impl Storage>,
        request: RequestId,
        server: NodeId,
        effects: &mut Effects,
    ) {
        if node.is_halted() {
            effects.reply(request, Outcome::Refused(Refusal::Halted));
        } else if self.open.len() >= super::REQUESTS_MAX {
            effects.reply(request, Outcome::Refused(Refusal::Overloaded));
        } else {
            let token = effects.next_token();
            let deadline = node.now().saturating_add(node.election_timeouts(2));
            let check = StopCheck {
                request,
                server,
                token,
                deadline,
                committed: None,
                applied: BTreeMap::new(),
                links: BTreeMap::new(),
            };
            self.open.push(check);
        }
    }

    /// Ends the checks whose deadline has passed, and asks all peers for their health while any check is open.
    pub(super) fn tick(
        &mut self,
        node: &Node<impl Storage>,
        peers: Vec<NodeId>,
        is_healthy: bool,
        effects: &mut Effects,
    ) {
        let now = node.now();
        self.end(|check| if now >= check.deadline { Some(check.result()) } else { None }, effects);
        if self.open.is_empty() {
            return;
        }

        // One round of questions serves all open checks. This server's own report needs no message.
        let token = effects.next_token();
        for to in peers {
            // The links go first, because the check is decided when the health report arrives.
            effects.send(to, Content::AskLinks(token));
            effects.send(to, Content::AskHealth(token));
        }
        self.on_links(node.id(), token, &self.reached_members(node));
        self.on_health(node, node.id(), &self.health(node, token, is_healthy), effects);
    }

    /// Refuses all open checks, because this server has halted.
    pub(super) fn abort(&mut self, effects: &mut Effects) {
        self.end(|_| Some(Err(Refusal::Halted)), effects);
    }

    /// Sends this server's health to a member that has asked for it.
    pub(super) fn on_ask_health(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        token: Token,
        is_healthy: bool,
        effects: &mut Effects,
    ) {
        if node.configuration().is_member(from) {
            effects.send(from, Content::Health(self.health(node, token, is_healthy)));
        }
    }

    /// Sends this server's links to a member that has asked for them, and probes the missing ones. The question is
    /// repeated, so a later response has the result.
    pub(super) fn on_ask_links(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        token: Token,
        effects: &mut Effects,
    ) {
        if !node.configuration().is_member(from) {
            return;
        }
        let reached = self.reached_members(node);
        let probe = effects.next_token();
        for to in node.configuration().members() {
            // The sender probes its own links.
            if to != from && to != node.id() && !reached.contains(&to) {
                effects.send(to, Content::AskHealth(probe));
            }
        }
        effects.send(from, Content::Links(token, reached));
    }

    /// Passes the links of a server to all open checks. The next health report decides whether they succeed.
    pub(super) fn on_links(&mut self, from: NodeId, token: Token, reached: &[NodeId]) {
        for check in self.open.iter_mut().filter(|check| check.is_recent(token)) {
            check.links.entry(from).or_default().extend(reached);
        }
    }

    /// Passes a report to all open checks, and ends those that succeed with it.
    pub(super) fn on_health(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        health: &Health,
        effects: &mut Effects,
    ) {
        let now = node.now();
        self.reached_at.insert(from, now);
        self.reached_at.retain(|id, _| node.configuration().is_member(*id));

        for check in &mut self.open {
            check.record(from, health);
        }
        // A check only fails at its deadline, because further reports may still complete the quorum.
        self.end(|check| if check.result().is_ok() { Some(Ok(())) } else { None }, effects);
    }

    /// Returns the members that have reported their health to this server within the last election timeout.
    fn reached_members(&self, node: &Node<impl Storage>) -> Vec<NodeId> {
        let since = node.now().saturating_sub(node.election_timeouts(1));
        self.reached_at.iter().filter(|(_, at)| **at >= since).map(|(id, _)| *id).collect()
    }

    /// Returns this server's report for the question with this token.
    fn health(&self, node: &Node<impl Storage>, token: Token, is_healthy: bool) -> Health {
        let applied = if is_healthy { Some(node.last_applied()) } else { None };

        // Only a leader that has committed in its term has the current commit index. Its configuration must be
        // committed too: until then, the quorum of the previous one is also needed.
        let is_certain = node.has_committed_in_term() && node.configuration_index() <= node.commit_index();
        let committed = if is_certain { Some((node.commit_index(), node.configuration().clone())) } else { None };
        Health { token, applied, committed }
    }

    /// Ends each check for which `result_of` returns a result, and replies to its request.
    fn end(&mut self, result_of: impl Fn(&StopCheck) -> Option<Result<(), Refusal>>, effects: &mut Effects) {
        let mut ended = Vec::new();
        self.open.retain(|check| {
            let Some(result) = result_of(check) else { return true };
            ended.push((check.request, result));
            false
        });

        for (request, result) in ended {
            effects.reply(request, result.map_or_else(Outcome::Refused, |()| Outcome::Done));
        }
    }
}

impl StopCheck {
    /// Records a report, unless it responds to a question from before this check.
    fn record(&mut self, from: NodeId, health: &Health) {
        if !self.is_recent(health.token) {
            return;
        }
        // The first commit index stays. While writes continue, the followers might never reach the newest one.
        if self.committed.is_none() {
            self.committed.clone_from(&health.committed);
        }
        self.applied.insert(from, health.applied);
    }

    /// Whether the question with this token was sent after the check began.
    const fn is_recent(&self, token: Token) -> bool {
        token.boot_id == self.token.boot_id && token.sequence > self.token.sequence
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
        let others = members.members().into_iter().filter(|id| *id != self.server && members.is_voter(*id));
        let (healthy, unhealthy): (Vec<NodeId>, Vec<NodeId>) = others.partition(|id| has_caught_up(*id));

        // Each voter in turn begins a set whose servers all reach each other. If many links are missing, this may
        // overlook a quorum, which only makes the check fail.
        let mut unlinked = None;
        for first in &healthy {
            let mut linked = BTreeSet::from([*first]);
            for id in healthy.iter().filter(|id| *id != first) {
                if linked.iter().all(|other| self.are_linked(*id, *other)) {
                    linked.insert(*id);
                } else {
                    unlinked = unlinked.or(Some(*id));
                }
            }
            if members.is_quorum(|id| linked.contains(&id)) {
                return Ok(());
            }
        }

        // The refusal names a voter that the operator should look at. There is none if the voters are simply too few.
        Err(Refusal::NeededForQuorum { missing: unhealthy.first().copied().or(unlinked) })
    }

    /// Whether one of two healthy servers has reached the other one.
    fn are_linked(&self, first: NodeId, second: NodeId) -> bool {
        let has_reached = |from: NodeId, to: NodeId| self.links.get(&from).is_some_and(|reached| reached.contains(&to));
        has_reached(first, second) || has_reached(second, first)
    }
}
