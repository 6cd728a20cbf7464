//! The parts of a rejoin, a membership request, an activation and a comparison of clocks that only a cluster with
//! servers of release 0.4.0 needs.
//!
//! That release doesn't [adopt the new rules](StateMachine::adopt_new_rules), so the others must not begin to. It
//! can't read an id above `u32::MAX` either, so such a server is only added once the cluster has adopted them, or if
//! the cluster has had such a member from its beginning.
//!
//! Nor does that release understand a vacant seat (`rejoin.rs`). Unless all members and the new disk speak protocol 29,
//! a voter therefore gets its new disk as a learner:
//!
//! ```text
//!   old disk, voter ──joint consensus──> old disk, learner ──> new disk, learner ──caught up──> new disk, voter
//! ```
//!
//! Only the server remembers that the member was a voter, and it asks for the last step with an ordinary `Promote`.
//! It forgets that role if an operator has removed it and added it again. A message that
//! [introduces a member](crate::Message::introduces_member) does not prove that: it may be a late one for the old disk.
//! So the server ignores those messages, until the response to one of its own requests names no disk, or until it has
//! had no response for a long time.

use super::leader::without_member;
use super::origin::Owner;
use super::rejoin::PATIENCE_TIMEOUTS;
use crate::node::status::MemberRole;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::{Attempt, ClusterRequest, Content, Response, Verdict};
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins a comparison of clocks (`clocks.rs`) with a server that may not be able to decode `AskClock`. Release
    /// 0.4.0 takes this message for an ordinary `AskVersions`. A later one sees the mark and sends its own `AskClock`,
    /// after which this server can ask too.
    pub(super) fn open_clock_exchange(&mut self, to: NodeId) {
        self.send(self.cluster_message(to, None, Content::AskVersions).marked());
    }
}

// Large ids.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether this server's state shows that release 0.4.0 can't run the cluster any more.
    pub(super) fn has_left_0_4(&self) -> bool {
        // The origins include all former members.
        let ids = self.node.configuration().members().into_iter();
        self.facts.has_new_rules || ids.chain(self.apply_state.origins.highest_id()).any(NodeId::is_large)
    }

    /// Checks on the leader that adding server `id` brings no large id to release 0.4.0, now or after a rollback.
    pub(in crate::replica) fn check_id_is_readable(&self, id: NodeId) -> Result<(), Refusal> {
        if !id.is_large() || self.has_left_0_4() {
            return Ok(());
        }
        // The entry that adopts the new rules may be committed, but not applied yet.
        if !self.has_applied_as_leader(LogIndex(0)) || self.facts.version != self.apply_state.version() {
            return Err(Refusal::ChangeInProgress);
        }
        if self.begins_with_new_rules() { Ok(()) } else { Err(Refusal::LargeId { id }) }
    }

    /// Sends an attempt that names a large `id`, once a recent greeting has shown that the leader can decode it. This
    /// server can't refuse the request by its own state, which may be behind the leader's.
    pub(super) fn send_attempt_with_large_id(&mut self, attempt: Attempt, id: NodeId) {
        let Some(leader) = self.node.leader() else { return };
        let recently = self.node.now().saturating_sub(self.election_timeouts(1));
        if !self.node.knows_protocol_since(leader, recently) {
            self.send(self.node.opening_greeting(leader));
        } else if self.node.speaks_29(leader) {
            self.send_to_leader(&Content::Request(attempt));
        } else {
            let refusal = Some(Refusal::LargeId { id });
            self.end_requests(|_, open| if open.has_attempt(&attempt) { Some(open.cancelled(refusal)) } else { None });
        }
    }
}

// The side of the server with the new disk.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether this server was a voter before its rejoin, and isn't one now.
    pub(super) fn is_demoted(&self) -> bool {
        self.awaits_former_vote() && self.member_role(self.node.id()) != Some(MemberRole::Voter)
    }

    /// Asks for this server's vote, unless that request is open.
    pub(super) fn request_promotion(&mut self) {
        if self.members.requests.iter().all(|open| open.owner != Owner::Rejoin) {
            self.open_request(Owner::Rejoin, ClusterRequest::Promote { id: self.node.id() });
        }
    }

    pub(super) fn withdraw_promotion(&mut self) {
        self.members.requests.retain(|open| open.owner != Owner::Rejoin);
    }

    /// Returns whether the node may respond to a message that introduces a member. Its sender would record this disk.
    pub(super) fn admit_introduction(&mut self) -> bool {
        // The leader that adds this server may never respond to its requests: it may have another lineage, for example.
        let expects_response = self.members.rejoin.wait.ticks < self.election_timeouts(PATIENCE_TIMEOUTS);
        if self.awaits_former_vote() && expects_response {
            return false;
        }
        self.on_added();
        true
    }

    /// Forgets the former role, because an operator adds this server, and has chosen its role.
    pub(super) fn on_added(&mut self) {
        if let Some(former) = self.members.rejoin.former_mut() {
            former.was_voter = false;
        }
        self.withdraw_promotion();
    }
}

// The side of the leader.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Greets all members, whose responses show their protocols. A server that was rolled back to 0.4.0 doesn't greet
    /// by itself.
    pub(in crate::replica) fn ask_for_protocols(&mut self) {
        let id = self.node.id();
        for member in self.node.configuration().members().into_iter().filter(|member| *member != id) {
            self.send(self.node.opening_greeting(member));
        }
    }

    /// Whether the next batch may be the first of its cluster, and adopts the new rules. A cluster that begins with an
    /// older version may still be rolled back, so it adopts them when it activates a newer one.
    pub(in crate::replica) fn begins_with_new_rules(&self) -> bool {
        self.apply_state.version() == 0
            && !self.may_return_to_0_4()
            && self.version_for_stamp() == self.facts.versions.newest
    }

    /// Whether release 0.4.0 has founded this cluster, or was last seen on a member. This doesn't wait for a silent
    /// member, which may never have run.
    pub(in crate::replica) fn may_return_to_0_4(&self) -> bool {
        let is_older = |id: NodeId| self.node.has_greeted(id) && !self.node.speaks_29(id);
        self.node.was_founded_by_0_4() || self.node.configuration().members().into_iter().any(is_older)
    }

    /// Checks that all members have shown their protocols for this activation. Since an earlier greeting, a member may
    /// have been upgraded or rolled back.
    pub(in crate::replica) fn check_protocols_are_known(&self) -> Result<(), Refusal> {
        let asked = self.upgrades.versions.protocols_asked;
        let is_unknown =
            |id: &NodeId| *id != self.node.id() && asked.is_none_or(|tick| !self.node.knows_protocol_since(*id, tick));
        let unknown = self.node.configuration().members().into_iter().find(is_unknown);
        unknown.map_or(Ok(()), |id| Err(Refusal::UnknownVersions { id }))
    }

    /// Whether all members are known to be able to adopt the new rules.
    pub(in crate::replica) fn all_support_new_rules(&self) -> bool {
        self.node.configuration().members().into_iter().all(|id| self.node.speaks_29(id))
    }

    /// Begins to make a voter a learner, even if it has lost its disk.
    pub(super) fn demote(&mut self, id: NodeId) -> Result<(), Refusal> {
        let as_learner = |members: &Configuration| {
            let mut change = without_member(members, id);
            change.learners.push(id);
            change
        };
        self.node.plan_change(&as_learner(self.node.configuration()))?;
        self.begin(self.plan_at_once(id, as_learner)?);
        Ok(())
    }

    /// Replaces a refusal that the origin of a request may not be able to decode by one that lets it ask again. By then,
    /// its greeting has shown its protocol.
    pub(super) fn in_protocol_of(&mut self, origin: NodeId, response: Response) -> Response {
        if !matches!(response.verdict, Verdict::Refused(Refusal::FoundsAlone { .. })) || self.node.speaks_29(origin) {
            return response;
        }
        self.send(self.node.opening_greeting(origin));
        Response { verdict: Verdict::Refused(Refusal::ChangeInProgress), ..response }
    }
}
