//! Connections and membership changes, according to the newest configuration in this server's log.
//!
//! **Connections.** A server dials every other member. While it knows a leader, only members take part in the protocol.
//! Without a leader every server of its cluster may, because its configuration may be outdated. A server without its
//! history may always connect, to exchange greetings (faults M12, M13).
//!
//! **Membership changes.** A new server must catch up before it becomes a voter, and other changes must not cancel
//! this. If a second server is added meanwhile, the leader waits for both. If a server is removed meanwhile, the leader
//! repeats the deferred change afterwards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use raft_core::{
    Body, Configuration, HistoryId, LogIndex, MembershipChange, Message, NodeId, Notice as RaftNotice, Refusal,
    Replica, RoleName, StateMachine, Status, Storage, Term,
};
use tokio::sync::Notify;

use super::Hub;
use crate::address::ServerAddress;
use crate::config::ServerConfig;
use crate::handshake::{HandshakePolicy, HandshakeRefusal, Hello, PeerIdentity, Role};
use crate::notice::Notice;
use crate::peers::Peers;
use crate::protocol::{ChangeRefusal, CloseReason, MemberRole, ResponseBody};
use crate::tls::CertificateOwner;

#[derive(Debug, Default)]
pub(crate) struct MemberDirectory {
    wanted: Vec<NodeId>,
    addresses: BTreeMap<NodeId, String>,
    has_leader: bool,
    /// A change to repeat as soon as the current one is committed.
    deferred_change: Option<MembershipChange>,
    changed: Arc<Notify>,
}

impl<S: Storage, M: StateMachine> Hub<S, M> {
    pub(crate) fn update_members(&mut self) {
        let (this, status) = (self.id(), self.replica.status());
        let configuration = &status.configuration;
        let mut wanted = configuration.members();
        wanted.extend(status.leader.filter(|leader| !configuration.is_member(*leader)));
        wanted.retain(|id| *id != this);
        let (is_member, has_leader) = (configuration.is_member(this), status.leader.is_some());
        // A server that is not a member dials nobody: the leader connects to it once it is added.
        let members = configuration.members().into_iter().filter(|id| is_member && *id != this);
        let addresses = members.filter_map(|id| Some((id, address(&self.config, configuration, id)?))).collect();
        let changed = self.members.changed.clone();
        changed.notify_one();
        let deferred_change = self.members.deferred_change.take().filter(|_| status.role == RoleName::Leader);
        self.members = MemberDirectory { wanted, addresses, has_leader, deferred_change, changed };
        self.close_non_members();
    }

    fn close_non_members(&mut self) {
        let MemberDirectory { wanted, has_leader, .. } = &self.members;
        for closed in self.replica.transport_mut().keep(wanted, !has_leader) {
            self.notice(Notice::PeerLost(closed, CloseReason::NotMember));
        }
    }

    pub(crate) fn admit(
        &mut self,
        hello: &Hello,
        owner: Option<CertificateOwner>,
    ) -> Result<PeerIdentity, HandshakeRefusal> {
        let (this, members) = (self.id(), &self.members);
        let policy = HandshakePolicy { cluster: self.config.cluster, this };
        let needs_greeting = hello.history != self.replica.node().history();
        let is_expected = |id| id != this && (members.wanted.contains(&id) || !members.has_leader || needs_greeting);
        let peer = policy.admit(hello, owner, is_expected)?;
        match peer {
            PeerIdentity::Server(id) if members.wanted.contains(&id) => Ok(peer),
            PeerIdentity::Server(_) => {
                let non_members = self.replica.transport_mut().connected().filter(|id| !members.wanted.contains(id));
                if non_members.count() < NON_MEMBERS_MAX { Ok(peer) } else { Err(HandshakeRefusal::TooManyConnections) }
            }
            PeerIdentity::Client { id, .. } => self.clients.make_room(id, Role::Client, Instant::now()).map(|()| peer),
            PeerIdentity::Admin(id) => self.clients.make_room(id, Role::Admin, Instant::now()).map(|()| peer),
        }
    }

    /// While there is a leader, a non-member can only make the node send a greeting (fault N6).
    pub(super) fn may_receive(&self, message: &Message) -> bool {
        let node = self.replica.node();
        self.members.wanted.contains(&message.from)
            || !self.members.has_leader
            || matches!(message.body, Body::Greeting(_))
            || (node.history().is_known() && message.history != node.history())
    }

    /// The history for handshakes. That of an empty server may still change.
    pub(crate) fn final_history(&self) -> HistoryId {
        let node = self.replica.node();
        if node.storage().last_index() == LogIndex(0) { HistoryId::UNKNOWN } else { node.history() }
    }

    pub(crate) fn addresses(&self) -> (BTreeMap<NodeId, String>, Arc<Notify>) {
        (self.members.addresses.clone(), self.members.changed.clone())
    }

    pub(crate) fn is_connected(&mut self, peer: NodeId) -> bool {
        self.replica.transport_mut().connected().any(|connected| connected == peer)
    }

    pub(crate) fn address_of(&self, configuration: &Configuration, id: NodeId) -> Option<String> {
        let own = || (id == self.id()).then(|| self.config.own_address().to_string());
        address(&self.config, configuration, id).or_else(own)
    }

    pub(crate) fn change_members(&mut self, change: MembershipChange) -> Result<(LogIndex, Term), Refusal> {
        let result = self.control_replica(
            |replica| replica.change_membership(change),
            |notice| match notice {
                RaftNotice::MembershipAppended { index, term } => Some(Ok((*index, *term))),
                RaftNotice::MembershipRefused(refusal) => Some(Err(*refusal)),
                _ => None,
            },
        );
        result.unwrap_or(Err(Refusal::Halted))
    }

    /// Returns what `find` returns for the last matching notice that the command causes.
    pub(super) fn control_replica<R>(
        &mut self,
        command: impl FnOnce(&mut Replica<S, Peers, M>),
        find: impl Fn(&RaftNotice) -> Option<R>,
    ) -> Option<R> {
        self.handle_raft_notices();
        command(&mut self.replica);
        let mut found = None;
        while let Some(notice) = self.replica.next_notice() {
            found = find(&notice).or(found);
            self.handle_raft_notice(notice);
        }
        self.waker.wake();
        found
    }

    pub(super) fn start_change(&mut self, plan: Plan) -> ResponseBody {
        let started = plan.and_then(|PlannedChange { change, deferred }| {
            let (index, term) = self.change_members(change).map_err(ResponseBody::Refused)?;
            self.members.deferred_change = deferred;
            Ok(ResponseBody::ChangeBegun { index, term })
        });
        started.unwrap_or_else(|refusal| refusal)
    }

    /// A follower refuses a change without a notice, because the client repeats its request at the leader.
    fn leader_status(&self) -> Result<Status, ResponseBody> {
        let status = self.replica.status();
        let is_follower = status.role != RoleName::Leader && status.fault.is_none();
        if is_follower { Err(ResponseBody::Refused(Refusal::NotLeader { leader: status.leader })) } else { Ok(status) }
    }

    pub(super) fn plan_to_remove(&self, id: NodeId) -> Plan {
        let status = &self.leader_status()?;
        if !status.configuration.is_member(id) {
            return Err(ResponseBody::ChangeRefused(ChangeRefusal::NoMember { id }));
        }
        self.plan_at_once(status, id, |members| without_member(members, id))
    }

    pub(super) fn plan_to_add(&self, id: NodeId, new_address: &str, votes: bool) -> Plan {
        let status = &self.leader_status()?;
        let current = &status.configuration;
        if self.member_role(status, id) == MemberRole::Replaced {
            return Err(ResponseBody::ChangeRefused(ChangeRefusal::DiskLost { id }));
        }
        let has_address = |member: &NodeId| {
            *member != id && self.address_of(current, *member).is_some_and(|its| is_same_address(&its, new_address))
        };
        if let Some(holder) = current.members().into_iter().find(has_address) {
            let address = new_address.to_owned();
            return Err(ResponseBody::ChangeRefused(ChangeRefusal::AddressTaken { address, holder }));
        }
        if votes && current.voters().contains(&id) && current.address(id) == Some(new_address) {
            return Err(ResponseBody::Refused(Refusal::Unchanged));
        }
        if !votes {
            return self.plan_at_once(status, id, |members| with_member(members, id, new_address, false));
        }
        let base = self.pending_change(status).map_or_else(|| current.clone(), MembershipChange::configuration);
        Ok(PlannedChange { change: with_member(&base, id, new_address, true), deferred: None })
    }

    /// The change of server `id` does not wait for a new voter that is catching up.
    fn plan_at_once(&self, status: &Status, id: NodeId, change: impl Fn(&Configuration) -> MembershipChange) -> Plan {
        let current = &status.configuration;
        let deferred = self.pending_change(status).map(|pending| change(&pending.configuration()));
        let future_voter =
            deferred.as_ref().and_then(|change| change.voters.iter().find(|voter| !current.is_voter(**voter)));
        match future_voter {
            // The next leader would know nothing of the deferred change.
            Some(voter) if id == status.id => {
                Err(ResponseBody::ChangeRefused(ChangeRefusal::PendingVoter { id: *voter }))
            }
            Some(_) => Ok(PlannedChange { change: change(current), deferred }),
            None => Ok(PlannedChange { change: change(current), deferred: None }),
        }
    }

    /// The change that waits for new voters to catch up.
    pub(super) fn pending_change<'a>(&'a self, status: &'a Status) -> Option<&'a MembershipChange> {
        status.promotion.as_ref().or(self.members.deferred_change.as_ref())
    }

    pub(super) fn member_role(&self, status: &Status, id: NodeId) -> MemberRole {
        let is_replaced = match id == status.id {
            true => status.is_replaced,
            false => status.followers.iter().any(|(follower, progress)| *follower == id && !progress.is_recognized()),
        };
        if is_replaced {
            MemberRole::Replaced
        } else if status.configuration.voters().contains(&id) {
            MemberRole::Voter
        } else if status.configuration.is_voter(id) {
            MemberRole::Leaving
        } else if self.pending_change(status).is_some_and(|change| change.voters.contains(&id)) {
            MemberRole::CatchingUp
        } else {
            MemberRole::Learner
        }
    }

    pub(super) fn resume_deferred_change(&mut self) {
        if let Some(change) = self.members.deferred_change.take_if(|_| is_settled(&self.replica.status())) {
            // A refusal has already been reported as a notice.
            let _ = self.change_members(change);
        }
    }

    pub(super) fn handle_raft_notices(&mut self) {
        while let Some(notice) = self.replica.next_notice() {
            self.handle_raft_notice(notice);
        }
    }

    fn handle_raft_notice(&mut self, notice: RaftNotice) {
        if matches!(notice, RaftNotice::MembershipChanged(_) | RaftNotice::RoleChanged { .. }) {
            self.update_members();
        }
        if notice != (RaftNotice::DiskReplaced { id: self.id() }) {
            self.notice(Notice::Raft(notice));
        }
    }

    /// A new server first receives old configurations, which may contain another disk for its id. So it reports a lost disk
    /// only after a while.
    pub(super) fn report_replaced_disk(&mut self, is_replaced: bool) {
        self.replaced_ticks = if is_replaced { self.replaced_ticks.saturating_add(1) } else { 0 };
        if self.replaced_ticks == REPLACED_TICKS {
            self.notice(Notice::Raft(RaftNotice::DiskReplaced { id: self.id() }));
        }
    }
}

/// The error is the response that refuses the change.
type Plan = Result<PlannedChange, ResponseBody>;

pub(super) struct PlannedChange {
    change: MembershipChange,
    deferred: Option<MembershipChange>,
}

/// Whether the configuration is committed and no second step of a joint change follows.
pub(super) fn is_settled(status: &Status) -> bool {
    !status.configuration.is_joint() && status.configuration_index <= status.commit_index
}

fn is_same_address(one: &str, other: &str) -> bool {
    match (one.parse::<SocketAddr>(), other.parse::<SocketAddr>()) {
        (Ok(one), Ok(other)) => one == other,
        _ => one.eq_ignore_ascii_case(other),
    }
}

fn address(config: &ServerConfig, configuration: &Configuration, id: NodeId) -> Option<String> {
    let replicated = || configuration.address(id).map(ToOwned::to_owned);
    let of = |addresses: &BTreeMap<NodeId, ServerAddress>| addresses.get(&id).map(ToString::to_string);
    of(&config.moved).or_else(replicated).or_else(|| of(&config.peers))
}

fn with_member(current: &Configuration, id: NodeId, address: &str, votes: bool) -> MembershipChange {
    let mut change = without_member(current, id);
    if votes { &mut change.voters } else { &mut change.learners }.push(id);
    MembershipChange { addresses: vec![(id, address.to_owned())], ..change }
}

fn without_member(current: &Configuration, id: NodeId) -> MembershipChange {
    let without = |ids: &[NodeId]| ids.iter().copied().filter(|member| *member != id).collect();
    let (voters, learners) = (without(current.voters()), without(current.learners()));
    MembershipChange { voters, learners, catch_up: true, addresses: Vec::new() }
}

const REPLACED_TICKS: u64 = 100;

/// Limit for connections from non-members.
const NON_MEMBERS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_adds_or_removes_one_member() {
        let ids = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let current = Configuration::joint(ids(&[1, 2, 3]), [], ids(&[4, 5]));
        let added = with_member(&current, NodeId(4), "there:1", true);
        assert_eq!((added.voters, added.learners, added.catch_up), (ids(&[1, 2, 3, 4]), ids(&[5]), true));
        assert_eq!(added.addresses, [(NodeId(4), String::from("there:1"))]);
        let added = with_member(&current, NodeId(3), "there:1", false);
        assert_eq!((added.voters, added.learners), (ids(&[1, 2]), ids(&[4, 5, 3])));
        let removed = without_member(&current, NodeId(2));
        assert_eq!((removed.voters, removed.learners), (ids(&[1, 3]), ids(&[4, 5])));
        let removed = without_member(&current, NodeId(5));
        assert_eq!((removed.voters, removed.learners), (ids(&[1, 2, 3]), ids(&[4])));
    }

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
