//! The leader's side of a [`ClusterRequest`].
//!
//! A new server must catch up before it becomes a voter, and other changes must not cancel this. If a second server is
//! added meanwhile, it joins the same change. If a server is removed meanwhile, the leader defers the promotion, and
//! repeats it afterwards.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;

use crate::node::state::progress::Progress;
use crate::node::status::{MemberRole, MemberStatus};
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::action::RoleName;
use crate::types::entry::skip::SkipDecision;
use crate::types::error::{Obstacle, Refusal, StorageError};
use crate::types::event::{Event, MembershipChange};
use crate::types::message::cluster_request::{Attempt, ClusterRequest, Response, Verdict, Version};
use crate::types::quorum::Configuration;

enum Plan {
    Change { change: MembershipChange, deferred: Option<MembershipChange> },
    Transfer(NodeId),
    Activate(u32),
    Decide(SkipDecision),
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// `is_other_disk` says whether the sender has the id of a member, but not its disk.
    pub(super) fn respond(&mut self, from: NodeId, is_other_disk: bool, attempt: &Attempt) -> Response {
        // An address in this request must be newer than this server's list.
        self.update_address_book();
        let permitted = if is_other_disk { self.check_other_disk(from, &attempt.change) } else { Ok(()) };
        let verdict = permitted.and_then(|()| self.judge(from, attempt)).unwrap_or_else(Verdict::Refused);
        Response {
            token: attempt.token,
            verdict,
            version: self.version(),
            commit_index: self.node.commit_index(),
            is_member: self.node.configuration().is_member(from) && !is_other_disk,
            obstacle: self.obstacle(&attempt.change),
        }
    }

    /// A process with the id of a member but another disk may only ask to remove that member, and only while the member is silent.
    /// A server does so after a reset.
    fn check_other_disk(&self, id: NodeId, change: &ClusterRequest) -> Result<(), Refusal> {
        match change {
            // `Replaced` stops the sender, so it must describe the final, committed configuration.
            _ if !self.node.has_committed_in_term() => Err(Refusal::NoCommitInTerm),
            _ if !self.is_settled() => Err(Refusal::ChangeInProgress),
            ClusterRequest::Remove { id: removed } if *removed == id && !self.node.may_be_running(id) => Ok(()),
            _ if self.has_responded(id) => Err(Refusal::Replaced { id }),
            // The sender may be all that is left of this member, so it must not stop.
            _ => Err(Refusal::DiskLost { id }),
        }
    }

    /// Whether this member is the leader itself, or has responded to it within an election timeout.
    fn has_responded(&self, id: NodeId) -> bool {
        let timeout = self.node.config().election_timeout_ticks;
        let progress = self.node.as_leader().and_then(|leader| leader.follower(id));
        id == self.node.id() || progress.is_some_and(|progress| progress.has_responded_within(timeout, self.node.now()))
    }

    /// The first reason for which a new voter of this change does not catch up.
    fn obstacle(&self, change: &ClusterRequest) -> Option<Obstacle> {
        let mut waiting = self.pending_change()?.voters.iter().copied().filter(|id| {
            !self.node.configuration().is_voter(*id) && change.member().is_none_or(|member| member == *id)
        });
        waiting.find_map(|id| self.obstacle_of(id))
    }

    fn obstacle_of(&self, id: NodeId) -> Option<Obstacle> {
        let progress = self.node.as_leader()?.follower(id)?;
        let has_passed =
            |timeouts, since: u64| self.node.now().saturating_sub(since) >= self.election_timeouts(timeouts);
        if let Some(refused) = self.node.refusal_of(id).filter(|refused| !has_passed(1, refused.seen_at)) {
            // The refused process may be the old machine, while the connection to the new one is still being made.
            let is_certain = has_passed(REFUSED_TIMEOUTS, progress.last_active);
            return is_certain.then(|| Obstacle::Refused { id, mismatch: refused.mismatch.clone() });
        }
        match () {
            () if !self.has_responded(id) => {
                let address = self.address_of(id).map_or_else(|| "no address".into(), |found| found.address);
                Some(Obstacle::Silent { id, address })
            }
            () if progress.diverged => Some(Obstacle::Diverged { id }),
            () if progress.rejects_snapshots() => Some(Obstacle::SnapshotRejected { id }),
            () if self.growth.is_reported_low(id) => Some(Obstacle::DiskFull { id }),
            () => None,
        }
    }

    fn judge(&mut self, from: NodeId, Attempt { change, version, .. }: &Attempt) -> Result<Verdict, Refusal> {
        let plan = self.plan(change).inspect_err(|refusal| self.ask_again(change, *refusal))?;
        // A non-member may only ask to be added (fault N6).
        if !self.node.configuration().is_member(from) && change.member() != Some(from) {
            return Err(Refusal::NoMember { id: from });
        }
        Ok(match *version {
            Some(version) if version == self.version() => {
                self.begin(plan);
                Verdict::Begun
            }
            Some(_) if self.is_in_progress(change) => Verdict::Begun,
            Some(version) if self.may_be_overtaken(change, version).unwrap_or(true) => Verdict::Overtaken,
            _ => Verdict::Ready,
        })
    }

    fn version(&self) -> Version {
        let term = self.node.current_term();
        let configuration_index = self.node.configuration_index();
        Version { term, configuration_index, changes: self.members.changes }
    }

    fn begin(&mut self, plan: Plan) {
        self.members.changes = self.members.changes.saturating_add(1);
        match plan {
            Plan::Change { change, deferred } => {
                self.members.deferred = deferred.map(|deferred| (self.node.current_term(), deferred));
                self.handle(Event::ChangeMembership(change));
            }
            Plan::Transfer(target) => self.handle(Event::TransferLeadership(target)),
            Plan::Activate(version) => self.activate(version),
            Plan::Decide(decision) => self.propose([decision.into_payload()].into()),
        }
    }

    pub(super) fn resume_deferred_change(&mut self) {
        let Some(change) = self.deferred_change() else { return };
        let must_wait = matches!(
            self.node.plan_change(change),
            Err(Refusal::ChangeInProgress | Refusal::TransferInProgress { .. })
        );
        if let Some((_, change)) = self.members.deferred.take_if(|_| !must_wait) {
            self.handle(Event::ChangeMembership(change));
        }
    }

    /// Returns a plan that the node will accept.
    fn plan(&self, request: &ClusterRequest) -> Result<Plan, Refusal> {
        if self.is_halted() {
            return Err(Refusal::Halted);
        }
        let leader = self.node.as_leader().ok_or(Refusal::NotLeader { leader: self.node.leader() })?;
        let plan = match *request {
            ClusterRequest::TransferLeadership { target } => {
                let target = target.or(leader.transfer.map(|transfer| transfer.target));
                let target = target.or_else(|| self.node.best_voter()).ok_or(Refusal::NoOtherVoter)?;
                return self.node.transfer_refusal(target).map_or(Ok(Plan::Transfer(target)), Err);
            }
            ClusterRequest::SetMembers(ref change) => return self.plan_to_set(change),
            // `Unchanged` and `NoMember` confirm a change, so they must describe the final, committed configuration.
            _ if !self.node.has_committed_in_term() => Err(Refusal::NoCommitInTerm),
            _ if !self.is_settled() => Err(Refusal::ChangeInProgress),
            ClusterRequest::Activate { version } => self.check_activation(version).map(|()| Plan::Activate(version)),
            ClusterRequest::Skip(step) => self.check_decision(SkipDecision::Skip(step)).map(Plan::Decide),
            ClusterRequest::ResumeTimers => self.check_decision(SkipDecision::ResumeTimers).map(Plan::Decide),
            ClusterRequest::Remove { id } | ClusterRequest::Promote { id } if self.member_role(id).is_none() => {
                Err(Refusal::NoMember { id })
            }
            ClusterRequest::Remove { id } => self.plan_at_once(id, |members| without_member(members, id)),
            ClusterRequest::Promote { id } | ClusterRequest::AddVoter { id, .. } => {
                self.plan_to_add(id, request.address(), MemberRole::Voter)
            }
            ClusterRequest::AddLearner { id, .. } => self.plan_to_add(id, request.address(), MemberRole::Learner),
        }?;
        if let Plan::Change { change, .. } = &plan {
            self.node.plan_change(change)?;
        }
        Ok(plan)
    }

    fn plan_to_set(&self, change: &MembershipChange) -> Result<Plan, Refusal> {
        // The node cannot cancel a deferred change before it has resumed.
        if self.deferred_change().is_some() {
            return Err(Refusal::ChangeInProgress);
        }
        if change.addresses.iter().all(|(id, address)| self.uses_address(*id, address)) {
            // The node never takes a change with addresses for `Unchanged`.
            self.node.plan_change(&MembershipChange { addresses: Vec::new(), ..change.clone() })?;
        }
        self.node.plan_change(change)?;
        change.addresses.iter().try_for_each(|(id, address)| self.check_address_is_free(*id, address))?;
        let members = change.voters.iter().chain(&change.learners);
        members
            .filter(|id| !self.node.configuration().is_member(**id))
            .try_for_each(|id| self.check_new_member(*id))?;
        Ok(Plan::Change { change: change.clone(), deferred: None })
    }

    fn plan_to_add(&self, id: NodeId, address: &str, role: MemberRole) -> Result<Plan, Refusal> {
        let current = self.node.configuration();
        if self.member_role(id) == Some(MemberRole::Replaced) {
            return Err(Refusal::DiskLost { id });
        }
        self.check_address_is_free(id, address)?;
        if self.member_role(id) == Some(role) && self.uses_address(id, address) {
            return Err(Refusal::Unchanged);
        }
        if !current.is_member(id) {
            self.check_new_member(id)?;
        }
        let addresses = Vec::from_iter((!address.is_empty()).then(|| (id, String::from(address))));
        let with_member = |members: &Configuration| {
            let mut change = without_member(members, id);
            if role == MemberRole::Voter { &mut change.voters } else { &mut change.learners }.push(id);
            MembershipChange { addresses: addresses.clone(), ..change }
        };
        if role == MemberRole::Learner {
            return self.plan_at_once(id, with_member);
        }
        let base = self.pending_change().map_or_else(|| current.clone(), MembershipChange::configuration);
        Ok(Plan::Change { change: with_member(&base), deferred: None })
    }

    /// Whether the log has this address, and this server's list has not replaced it since.
    fn uses_address(&self, id: NodeId, address: &str) -> bool {
        let is_in_use = address.is_empty() || self.address_of(id).is_some_and(|used| used.address == address);
        is_in_use && is_at(self.node.configuration(), id, address)
    }

    fn check_address_is_free(&self, id: NodeId, address: &str) -> Result<(), Refusal> {
        let has_address =
            |other: &NodeId| self.address_of(*other).is_some_and(|its| is_same_address(&its.address, address));
        let holder = self.node.configuration().members().into_iter().filter(|other| *other != id).find(has_address);
        holder.map_or(Ok(()), |holder| Err(Refusal::AddressTaken { holder }))
    }

    /// The change of server `id` does not wait for a new voter that is catching up.
    fn plan_at_once(&self, id: NodeId, change: impl Fn(&Configuration) -> MembershipChange) -> Result<Plan, Refusal> {
        let current = self.node.configuration();
        let deferred = self.pending_change().map(|pending| change(&pending.configuration()));
        let mut future_voters = deferred.iter().flat_map(|change| &change.voters).copied();
        match future_voters.find(|voter| !current.is_voter(*voter)) {
            // The next leader would not have the deferred change.
            Some(voter) if id == self.node.id() => Err(Refusal::PendingVoter { id: voter }),
            Some(_) => Ok(Plan::Change { change: change(current), deferred }),
            None => Ok(Plan::Change { change: change(current), deferred: None }),
        }
    }

    /// Whether this leader is already making a change for which it has a plan.
    fn is_in_progress(&self, change: &ClusterRequest) -> bool {
        match *change {
            ClusterRequest::AddVoter { id, .. } | ClusterRequest::Promote { id } => {
                self.member_role(id) == Some(MemberRole::CatchingUp)
                    && is_at(self.node.configuration(), id, change.address())
            }
            ClusterRequest::SetMembers(ref change) => self.pending_change() == Some(change),
            ClusterRequest::TransferLeadership { .. } => {
                self.node.as_leader().is_some_and(|own| own.transfer.is_some())
            }
            ClusterRequest::AddLearner { .. }
            | ClusterRequest::Remove { .. }
            | ClusterRequest::Activate { .. }
            | ClusterRequest::Skip(_)
            | ClusterRequest::ResumeTimers => false,
        }
    }

    /// Whether the configurations after `version` may have moved towards the change, and then away from it.
    fn may_be_overtaken(&self, change: &ClusterRequest, version: Version) -> Result<bool, StorageError> {
        let since = version.configuration_index;
        let current = self.node.configuration();
        if let ClusterRequest::SetMembers(_) = change {
            return Ok(self.node.configuration_index() > since);
        }
        let Some(id) = change.member().filter(|_| self.node.configuration_index() > since) else { return Ok(false) };
        let is_learner =
            |members: &Configuration| members.learners().contains(&id) && is_at(members, id, change.address());
        let progress = |members: &Configuration| match change {
            ClusterRequest::Remove { .. } => u8::from(!members.is_member(id)),
            ClusterRequest::AddLearner { .. } => u8::from(is_learner(members)),
            _ if members.voters().contains(&id) && is_at(members, id, change.address()) => 2,
            _ => u8::from(is_learner(members)),
        };
        // Compaction may have removed some of the configurations. A promotion that a failover has interrupted continues.
        let is_interrupted = progress(current) > 0 && version.term < self.node.current_term();
        if self.node.log().snapshot_index() > since && !is_interrupted {
            return Ok(true);
        }
        let later = self.node.storage().configurations()?.into_iter().filter(|(index, _)| *index > since);
        Ok(!later.map(|(_, members)| progress(&members)).is_sorted())
    }

    pub(in crate::replica) fn member_statuses(&self) -> Vec<MemberStatus> {
        let address = |id| self.address_of(id).map(|found| found.address);
        let status = |id| Some(MemberStatus { id, role: self.member_role(id)?, address: address(id) });
        self.node.configuration().members().into_iter().filter_map(status).collect()
    }

    pub(in crate::replica) fn is_changing(&self) -> bool {
        !self.is_settled() || self.pending_change().is_some()
    }

    /// `None` for a non-member.
    pub(super) fn member_role(&self, id: NodeId) -> Option<MemberRole> {
        let current = self.node.configuration();
        let is_replaced = match id == self.node.id() {
            true => self.node.is_replaced(),
            false => self.node.as_leader().and_then(|leader| leader.follower(id)).is_some_and(Progress::has_lost_disk),
        };
        current.is_member(id).then(|| match () {
            () if is_replaced => MemberRole::Replaced,
            () if current.voters().contains(&id) => MemberRole::Voter,
            () if current.is_voter(id) => MemberRole::Leaving,
            () if self.pending_change().is_some_and(|change| change.voters.contains(&id)) => MemberRole::CatchingUp,
            () => MemberRole::Learner,
        })
    }

    /// Whether the configuration is committed and no second step of a joint change follows.
    pub(super) fn is_settled(&self) -> bool {
        !self.node.configuration().is_joint() && self.node.configuration_index() <= self.node.commit_index()
    }

    /// The change that waits for new voters to catch up.
    fn pending_change(&self) -> Option<&MembershipChange> {
        self.node.as_leader()?.promotion.as_ref().map(|promotion| &promotion.change).or_else(|| self.deferred_change())
    }

    fn deferred_change(&self) -> Option<&MembershipChange> {
        let (term, change) = self.members.deferred.as_ref()?;
        (*term == self.node.current_term() && self.node.role() == RoleName::Leader).then_some(change)
    }
}

fn without_member(current: &Configuration, id: NodeId) -> MembershipChange {
    let without = |ids: &[NodeId]| ids.iter().copied().filter(|member| *member != id).collect();
    let voters = without(current.voters());
    let learners = without(current.learners());
    MembershipChange { voters, learners, catch_up: true, addresses: Vec::new() }
}

/// Whether a request with this address leaves the member's address unchanged.
fn is_at(configuration: &Configuration, id: NodeId, address: &str) -> bool {
    address.is_empty() || configuration.address(id) == Some(address)
}

fn is_same_address(one: &str, other: &str) -> bool {
    match (one.parse::<SocketAddr>(), other.parse::<SocketAddr>()) {
        (Ok(one), Ok(other)) => one == other,
        _ => one.eq_ignore_ascii_case(other),
    }
}

/// A new voter counts as refused after this number of election timeouts without a response: 1.5 s by default.
const REFUSED_TIMEOUTS: u64 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_addresses_in_different_notation_are_recognized() {
        for (one, other) in [("host:1", "HOST:1"), ("127.0.0.1:1", "127.0.0.1:01"), ("[::1]:1", "[0:0::1]:1")] {
            assert!(is_same_address(one, other), "{one} {other}");
        }
        for (one, other) in [("host:1", "host:2"), ("127.0.0.1:1", "127.0.0.1:2"), ("host:1", "127.0.0.1:1")] {
            assert!(!is_same_address(one, other), "{one} {other}");
        }
    }
}
