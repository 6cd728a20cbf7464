//! The leader's side of a [`ClusterRequest`]: it checks each attempt, begins the change, and reports its progress.
//!
//! `members.rs` explains the protocol, and the router brings each attempt here. The leader does not remember requests.
//! It *plans* every attempt against its current configuration, and begins the plan only if the attempt names its
//! current version. Once a change is complete, planning it again fails with `Unchanged` or `NoMember`. The origin of
//! the request takes that refusal as the confirmation.
//!
//! A new server must catch up as a learner before it becomes a voter. That change is *pending* meanwhile, and other
//! changes must not cancel it. If a second voter is added, it joins the pending change. If a server is removed or made
//! a learner, the leader *defers* the pending change, and repeats it afterwards.

use alloc::string::String;
use alloc::vec::Vec;
use core::iter::once;
use core::net::SocketAddr;

use super::addresses::Addresses;
use crate::node::Node;
use crate::node::state::progress::Progress;
use crate::node::status::MemberRole;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::action::RoleName;
use crate::types::entry::skip::SkipDecision;
use crate::types::error::{Obstacle, Refusal, StorageError};
use crate::types::event::{Event, MembershipChange};
use crate::types::message::cluster_request::{Attempt, ClusterRequest, Response, Verdict, Version};
use crate::types::quorum::Configuration;
use crate::types::{NodeId, Term};

/// The changes that this server has begun as a leader.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Their number. It is a part of the leader's version.
    count: u64,
    /// A change to repeat as soon as the current one is committed, and the term in which it was deferred.
    deferred: Option<(Term, MembershipChange)>,
}

/// The leader's decision on an attempt whose change is valid.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) enum Judgement {
    /// It begins the change now.
    Begin,
    /// It only responds.
    Report(Verdict),
}

/// The action that carries out a request.
pub(in crate::replica) enum Plan {
    /// Changes the members now, and makes the `deferred` change once that is committed.
    Change { change: MembershipChange, deferred: Option<MembershipChange> },
    /// Transfers the leadership to this voter.
    Transfer(NodeId),
    /// Activates this version of the state machine.
    Activate(u32),
    /// Appends an operator's decision about a panic of the state machine.
    Decide(SkipDecision),
}

impl Changes {
    /// Returns the response to an attempt, after the `verdict` has been carried out. `low_disks` are the followers that
    /// lack disk space.
    pub(super) fn response(
        &self,
        node: &Node<impl Storage>,
        attempt: &Attempt,
        verdict: Verdict,
        is_member: bool,
        book: &Addresses,
        low_disks: &[NodeId],
    ) -> Response {
        Response {
            token: attempt.token,
            verdict,
            version: self.version(node),
            commit_index: node.commit_index(),
            is_member,
            obstacle: self.obstacle(node, &attempt.change, book, low_disks),
        }
    }

    /// Refuses the request of a process that has the id of a member, but another disk. The node must have
    /// challenged the member.
    pub(super) fn refuse_other_disk(&self, node: &Node<impl Storage>, id: NodeId) -> Result<Verdict, Refusal> {
        // `Replaced` stops the sender, so it must describe the final, committed configuration.
        self.check_settled(node)?;
        // The recorded disk seems to be running, so the sender is probably a second process with its id.
        if self.has_responded(node, id) && !self.has_failed_challenge(node, id) {
            return Err(Refusal::Replaced { id });
        }
        // The sender may be all that is left of this member, so it must not stop.
        Err(Refusal::DiskLost { id })
    }

    /// Checks that this leader's configuration is final and committed.
    pub(super) fn check_settled(&self, node: &Node<impl Storage>) -> Result<(), Refusal> {
        if !node.has_committed_in_term() {
            return Err(Refusal::NoCommitInTerm);
        }
        if node.is_settled() { Ok(()) } else { Err(Refusal::ChangeInProgress) }
    }

    /// Whether this member is the leader itself, or has responded to it within an election timeout.
    fn has_responded(&self, node: &Node<impl Storage>, id: NodeId) -> bool {
        let timeout = node.config().election_timeout_ticks;
        let progress = node.as_leader().and_then(|leader| leader.follower(id));
        id == node.id() || progress.is_some_and(|progress| progress.has_responded_within(timeout, node.now()))
    }

    /// Whether this follower has not confirmed its challenge in time. Its responses may then come from a lost disk.
    fn has_failed_challenge(&self, node: &Node<impl Storage>, id: NodeId) -> bool {
        let challenge = node.as_leader().and_then(|leader| leader.follower(id)?.unconfirmed_challenge());
        challenge.is_some_and(|challenge| node.is_older(challenge.since, CHALLENGE_TIMEOUTS))
    }

    /// Returns the first reason for which a new voter of this change does not catch up.
    fn obstacle(
        &self,
        node: &Node<impl Storage>,
        change: &ClusterRequest,
        book: &Addresses,
        low_disks: &[NodeId],
    ) -> Option<Obstacle> {
        let is_new = |id: NodeId| !node.configuration().is_voter(id);
        // Several requests may share the pending change. One that names a server only gets the obstacle of that server.
        let is_requested = |id: NodeId| change.member().is_none_or(|member| member == id);
        let future_voters = self.pending_change(node)?.voters.iter().copied();
        future_voters
            .filter(|id| is_new(*id) && is_requested(*id))
            .find_map(|id| self.obstacle_of(node, id, book, low_disks))
    }

    /// Returns why this follower does not catch up, if the leader can tell.
    fn obstacle_of(
        &self,
        node: &Node<impl Storage>,
        id: NodeId,
        book: &Addresses,
        low_disks: &[NodeId],
    ) -> Option<Obstacle> {
        let progress = node.as_leader()?.follower(id)?;

        // The leader has recently dropped a message of this server, for example because of other settings.
        if let Some(refused) = node.refusal_of(id).filter(|refused| !node.is_older(refused.seen_at, 1)) {
            // This obstacle ends the request, so it must be certain. The refused process may be the old machine, while
            // the connection to the new one is still being made.
            if !node.is_older(progress.last_active, REFUSED_TIMEOUTS) {
                return None;
            }
            return Some(Obstacle::Refused { id, mismatch: refused.mismatch.clone() });
        }

        if !self.has_responded(node, id) {
            let address = book.address_of(node, id).map_or_else(|| "no address".into(), |found| found.address);
            Some(Obstacle::Silent { id, address })
        } else if progress.diverged {
            Some(Obstacle::Diverged { id })
        } else if progress.rejects_snapshots() {
            Some(Obstacle::SnapshotRejected { id })
        } else if low_disks.contains(&id) {
            Some(Obstacle::DiskFull { id })
        } else {
            None
        }
    }

    /// Decides by the version in an attempt whether its change begins. The change must have a plan.
    pub(super) fn judge(
        &self,
        node: &Node<impl Storage>,
        from: NodeId,
        Attempt { change, version, .. }: &Attempt,
    ) -> Result<Judgement, Refusal> {
        // A non-member may only ask to be added itself. It must not change the other members (fault N6).
        if !node.configuration().is_member(from) && change.member() != Some(from) {
            return Err(Refusal::NoMember { id: from });
        }

        Ok(match *version {
            // Nothing has changed since the leader responded with `Ready`.
            Some(version) if version == self.version(node) => Judgement::Begin,
            // The version has ended, but the change is running. Usually an earlier copy of this attempt has begun it.
            Some(_) if self.is_in_progress(node, change) => Judgement::Report(Verdict::Begun),
            // To begin the change again could undo a later one. If the log cannot be read, that cannot be ruled out.
            Some(version) if self.may_be_overtaken(node, change, version).unwrap_or(true) => {
                Judgement::Report(Verdict::Overtaken)
            }
            // This is the first attempt, or it is safe to continue with the current version.
            _ => Judgement::Report(Verdict::Ready),
        })
    }

    /// Returns the version that an attempt must name to begin its change.
    fn version(&self, node: &Node<impl Storage>) -> Version {
        let term = node.current_term();
        let configuration_index = node.configuration_index();
        Version { term, configuration_index, changes: self.count }
    }

    /// Carries out a plan, unless it has an entry that the caller appends. This ends the current
    /// version, so that no copy of the attempt can begin it again.
    pub(super) fn begin(&mut self, node: &Node<impl Storage>, plan: &Plan, effects: &mut Effects) {
        self.count = self.count.saturating_add(1);
        match plan {
            Plan::Change { change, deferred } => {
                self.deferred = deferred.clone().map(|deferred| (node.current_term(), deferred));
                effects.tell_node(Event::ChangeMembership(change.clone()));
            }
            Plan::Transfer(target) => effects.tell_node(Event::TransferLeadership(*target)),
            Plan::Activate(_) | Plan::Decide(_) => {}
        }
    }

    /// Repeats the deferred change, once the change that has interrupted it is committed.
    pub(super) fn resume_deferred_change(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let Some(change) = self.deferred_change(node) else { return };
        let must_wait =
            matches!(node.plan_change(change), Err(Refusal::ChangeInProgress | Refusal::TransferInProgress { .. }));
        if must_wait {
            return;
        }
        // After any other refusal, the node drops the change.
        if let Some((_, change)) = self.deferred.take() {
            effects.tell_node(Event::ChangeMembership(change));
        }
    }

    /// Returns a plan that the node will accept, or the reason why the request is impossible now. Changes nothing.
    ///
    /// `admission` is whether the request's [`newcomers`] may become members. The caller checks a plan that has an
    /// entry.
    pub(super) fn plan(
        &self,
        node: &Node<impl Storage>,
        request: &ClusterRequest,
        book: &Addresses,
        admission: Result<(), Refusal>,
    ) -> Result<Plan, Refusal> {
        if node.is_halted() {
            return Err(Refusal::Halted);
        }
        let leader = node.as_leader().ok_or(Refusal::NotLeader { leader: node.leader() })?;

        let plan = match *request {
            ClusterRequest::TransferLeadership { target } => {
                // A request without a target joins the running transfer, so that its repetitions do not choose another
                // voter.
                let target = target.or(leader.transfer.map(|transfer| transfer.target));
                let target = target.or_else(|| node.best_voter()).ok_or(Refusal::NoOtherVoter)?;
                return node.transfer_refusal(target).map_or(Ok(Plan::Transfer(target)), Err);
            }
            ClusterRequest::SetMembers(ref change) => return self.plan_to_set(node, change, book, admission),
            // `Unchanged` and `NoMember` confirm a change, so they must describe the final, committed configuration.
            _ if let Err(refusal) = self.check_settled(node) => Err(refusal),
            ClusterRequest::Activate { version } => Ok(Plan::Activate(version)),
            ClusterRequest::Skip(step) => Ok(Plan::Decide(SkipDecision::Skip(step))),
            ClusterRequest::ResumeTimers => Ok(Plan::Decide(SkipDecision::ResumeTimers)),
            ClusterRequest::Remove { id } | ClusterRequest::Promote { id } if self.member_role(node, id).is_none() => {
                Err(Refusal::NoMember { id })
            }
            ClusterRequest::Remove { id } => self.plan_at_once(node, id, |members| without_member(members, id)),
            ClusterRequest::Promote { id } | ClusterRequest::AddVoter { id, .. } => {
                self.plan_to_add(node, id, request.address(), MemberRole::Voter, book, admission)
            }
            ClusterRequest::AddLearner { id, .. } => {
                self.plan_to_add(node, id, request.address(), MemberRole::Learner, book, admission)
            }
        }?;

        // The node has further rules, for example that enough of the new voters respond.
        if let Plan::Change { change, .. } = &plan {
            node.plan_change(change)?;
        }
        Ok(plan)
    }

    /// Plans a request that replaces all members.
    fn plan_to_set(
        &self,
        node: &Node<impl Storage>,
        change: &MembershipChange,
        book: &Addresses,
        admission: Result<(), Refusal>,
    ) -> Result<Plan, Refusal> {
        // This request cancels a pending change. But the node cannot cancel a deferred one before it has resumed.
        if self.deferred_change(node).is_some() {
            return Err(Refusal::ChangeInProgress);
        }

        // The node never refuses a change with addresses as `Unchanged`, but the origin needs that refusal as its
        // confirmation. So if no address is new, the change is first checked without them.
        if change.addresses.iter().all(|(id, address)| self.uses_address(node, *id, address, book)) {
            node.plan_change(&MembershipChange { addresses: Vec::new(), ..change.clone() })?;
        }
        node.plan_change(change)?;

        for (id, address) in &change.addresses {
            self.check_address_is_free(node, *id, address, book)?;
        }
        admission?;
        Ok(Plan::Change { change: change.clone(), deferred: None })
    }

    /// Plans a request that gives server `id` this role, whether it is a member or not. With an empty `address`, a
    /// member keeps its address.
    fn plan_to_add(
        &self,
        node: &Node<impl Storage>,
        id: NodeId,
        address: &str,
        role: MemberRole,
        book: &Addresses,
        admission: Result<(), Refusal>,
    ) -> Result<Plan, Refusal> {
        let current = node.configuration();
        // A member that has lost its disk has also lost its votes and entries. Its new disk must be recorded first
        // (`rejoin.rs`).
        if self.member_role(node, id) == Some(MemberRole::Replaced) {
            return Err(Refusal::DiskLost { id });
        }
        self.check_address_is_free(node, id, address, book)?;
        if self.member_role(node, id) == Some(role) && self.uses_address(node, id, address, book) {
            return Err(Refusal::Unchanged);
        }
        admission?;

        let mut addresses = if address.is_empty() { Vec::new() } else { Vec::from([(id, String::from(address))]) };
        if !current.is_member(id) {
            addresses.extend(self.moved_address_of_sole_member(node, book));
        }
        let with_member = |members: &Configuration| {
            let mut change = without_member(members, id);
            let ids = if role == MemberRole::Voter { &mut change.voters } else { &mut change.learners };
            ids.push(id);
            MembershipChange { addresses: addresses.clone(), ..change }
        };

        // A learner need not catch up first.
        if role == MemberRole::Learner {
            return self.plan_at_once(node, id, with_member);
        }
        // A new voter joins the pending change. A change that is based on the current members would cancel it.
        let base = self.pending_change(node).map_or_else(|| current.clone(), MembershipChange::configuration);
        Ok(Plan::Change { change: with_member(&base), deferred: None })
    }

    /// Returns this server's new address if it's the only member, and has moved since its address was logged. A server
    /// that it adds would otherwise look for it at the old one.
    fn moved_address_of_sole_member(&self, node: &Node<impl Storage>, book: &Addresses) -> Option<(NodeId, String)> {
        let id = node.id();
        let current = node.configuration();
        let logged = current.address(id)?;
        let used = book.address_of(node, id)?.address;
        if current.members() == [id] && used != logged { Some((id, used)) } else { None }
    }

    /// Whether the log has this address, and this server's list has not replaced it since.
    fn uses_address(&self, node: &Node<impl Storage>, id: NodeId, address: &str, book: &Addresses) -> bool {
        let is_in_use = address.is_empty() || book.address_of(node, id).is_some_and(|used| used.address == address);
        is_in_use && is_at(node.configuration(), id, address)
    }

    /// Checks that no member other than `id` has this address.
    fn check_address_is_free(
        &self,
        node: &Node<impl Storage>,
        id: NodeId,
        address: &str,
        book: &Addresses,
    ) -> Result<(), Refusal> {
        let has_address =
            |other: &NodeId| book.address_of(node, *other).is_some_and(|its| is_same_address(&its.address, address));
        let holder = node.configuration().members().into_iter().filter(|other| *other != id).find(has_address);
        holder.map_or(Ok(()), |holder| Err(Refusal::AddressTaken { holder }))
    }

    /// Plans a change of server `id` that does not wait for a new voter that is catching up.
    ///
    /// `change` is applied to the current members, for now, and to the members of the pending change, for later.
    fn plan_at_once(
        &self,
        node: &Node<impl Storage>,
        id: NodeId,
        change: impl Fn(&Configuration) -> MembershipChange,
    ) -> Result<Plan, Refusal> {
        let current = node.configuration();
        let deferred = self.pending_change(node).map(|pending| change(&pending.configuration()));
        let mut future_voters = deferred.iter().flat_map(|change| &change.voters).copied();
        match future_voters.find(|voter| !current.is_voter(*voter)) {
            // This leader would step down. The deferred change is only in its memory, so the next leader would not have
            // it.
            Some(voter) if id == node.id() => Err(Refusal::PendingVoter { id: voter }),
            Some(_) => Ok(Plan::Change { change: change(current), deferred }),
            // No change is pending, or this request cancels the promotion of its only new voter.
            None => Ok(Plan::Change { change: change(current), deferred: None }),
        }
    }

    /// Whether this leader is already making a change for which it has a plan.
    fn is_in_progress(&self, node: &Node<impl Storage>, change: &ClusterRequest) -> bool {
        match *change {
            ClusterRequest::AddVoter { id, .. } | ClusterRequest::Promote { id } => {
                self.member_role(node, id) == Some(MemberRole::CatchingUp)
                    && is_at(node.configuration(), id, change.address())
            }
            ClusterRequest::SetMembers(ref change) => self.pending_change(node) == Some(change),
            ClusterRequest::TransferLeadership { .. } => node.as_leader().is_some_and(|own| own.transfer.is_some()),
            // While one of these runs, `plan` refuses it with `ChangeInProgress`.
            ClusterRequest::AddLearner { .. }
            | ClusterRequest::Remove { .. }
            | ClusterRequest::Activate { .. }
            | ClusterRequest::Skip(_)
            | ClusterRequest::ResumeTimers => false,
        }
    }

    /// Whether the configurations from `version` on may have moved towards the change, and then away from it.
    ///
    /// For example, an earlier copy of the attempt has added a server, and another request has removed it since. To
    /// begin the change again would undo that removal.
    fn may_be_overtaken(
        &self,
        node: &Node<impl Storage>,
        change: &ClusterRequest,
        version: Version,
    ) -> Result<bool, StorageError> {
        let since = version.configuration_index;
        if node.configuration_index() <= since {
            return Ok(false);
        }
        // This request names all members, so it would undo any other change.
        if let ClusterRequest::SetMembers(_) = change {
            return Ok(true);
        }
        // The other requests without a member change no configuration.
        let Some(id) = change.member() else { return Ok(false) };

        // Counts the steps of the change that a configuration has completed. A new voter takes two: it is a learner
        // first.
        let is_learner =
            |members: &Configuration| members.learners().contains(&id) && is_at(members, id, change.address());
        let steps_done = |members: &Configuration| match change {
            ClusterRequest::Remove { .. } => u8::from(!members.is_member(id)),
            ClusterRequest::AddLearner { .. } => u8::from(is_learner(members)),
            _ if members.voters().contains(&id) && is_at(members, id, change.address()) => 2,
            _ => u8::from(is_learner(members)),
        };

        // Compaction may have removed some of the configurations, so the log cannot rule it out.
        if node.log().snapshot_index() > since {
            return Ok(true);
        }

        // If the count ever decreases, another change has undone a step.
        let mut logged = node.storage().configurations()?;
        let later = logged.split_off(logged.partition_point(|(index, _)| *index <= since));
        let first = logged.pop().map_or(node.storage().snapshot_meta()?.configuration, |(_, members)| members);
        let all = once(first).chain(later.into_iter().map(|(_, members)| members));
        Ok(!all.map(|members| steps_done(&members)).is_sorted())
    }

    /// Returns the role of a member, or `None` for a non-member. Only the leader can tell that a member is catching up,
    /// or that another server has lost its disk.
    pub(super) fn member_role(&self, node: &Node<impl Storage>, id: NodeId) -> Option<MemberRole> {
        let current = node.configuration();
        if !current.is_member(id) {
            return None;
        }

        let is_replaced = if id == node.id() {
            node.is_replaced()
        } else {
            node.as_leader().and_then(|leader| leader.follower(id)).is_some_and(Progress::has_lost_disk)
        };
        let role = if is_replaced || current.incarnation(id).is_vacant() {
            MemberRole::Replaced
        } else if current.voters().contains(&id) {
            MemberRole::Voter
        } else if current.is_voter(id) {
            // It is only among the old voters of a joint configuration.
            MemberRole::Leaving
        } else if self.pending_change(node).is_some_and(|change| change.voters.contains(&id)) {
            MemberRole::CatchingUp
        } else {
            MemberRole::Learner
        };
        Some(role)
    }

    /// Returns the change that waits for new voters to catch up, also while it is deferred.
    pub(super) fn pending_change<'a>(&'a self, node: &'a Node<impl Storage>) -> Option<&'a MembershipChange> {
        match &node.as_leader()?.promotion {
            Some(promotion) => Some(&promotion.change),
            None => self.deferred_change(node),
        }
    }

    /// Returns the deferred change. It expires with the leadership, because another leader may change the members.
    fn deferred_change(&self, node: &Node<impl Storage>) -> Option<&MembershipChange> {
        let (term, change) = self.deferred.as_ref()?;
        let is_same_leadership = *term == node.current_term() && node.role() == RoleName::Leader;
        if is_same_leadership { Some(change) } else { None }
    }
}

/// Returns the servers that a request names as members, and that aren't members yet.
pub(in crate::replica) fn newcomers(members: &Configuration, request: &ClusterRequest) -> Vec<NodeId> {
    let mut ids = match request {
        ClusterRequest::SetMembers(change) => [&change.voters[..], &change.learners].concat(),
        ClusterRequest::AddVoter { id, .. } | ClusterRequest::AddLearner { id, .. } => Vec::from([*id]),
        _ => Vec::new(),
    };
    ids.retain(|id| !members.is_member(*id));
    ids
}

/// Returns the change to the members of `current` without server `id`.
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

/// Compares two addresses regardless of their notation. It does not look up host names.
fn is_same_address(one: &str, other: &str) -> bool {
    match (one.parse::<SocketAddr>(), other.parse::<SocketAddr>()) {
        (Ok(one), Ok(other)) => one == other,
        _ => one.eq_ignore_ascii_case(other),
    }
}

/// A new voter counts as refused after this number of election timeouts without a response: 1.5 s by default.
const REFUSED_TIMEOUTS: u64 = 5;

/// Election timeouts in which a follower must confirm a challenge. This is far less than the time for which leaders
/// must answer `Replaced` before a server stops (`removal.rs`).
const CHALLENGE_TIMEOUTS: u64 = 5;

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
