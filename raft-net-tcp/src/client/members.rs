//! Lists and changes the members of the cluster.
//!
//! The leader responds as soon as a change is in its log, and the client then polls until the change is complete.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use raft_core::{MemberRole, MemberStatus, NodeId, Refusal, RoleName};

use super::leader_search::LeaderSearch;
use super::{Client, ClientError, Delivery, deadline_after};
use crate::address::{ATTEMPT_DELAY, first_success, port_of};
use crate::client::connection::ClientConnection;
use crate::wire::protocol::{RequestBody, ResponseBody};
use crate::wire::status::ServerStatus;

impl Client {
    /// Returns the status of the leader, which lists the members. If no leader responds, returns that of the server with
    /// the newest log; its list also shows the lost disks that the others report.
    pub async fn members(&mut self) -> Result<ServerStatus, ClientError> {
        let mut search = self.search(self.deadline());
        let last_poll = deadline_after(self.options.attempt_max.saturating_mul(2)).min(search.deadline);
        let mut responses: BTreeMap<NodeId, ServerStatus> = BTreeMap::new();
        loop {
            let statuses = self.poll_statuses(&mut search).await;
            if let Some(leader) = newest_leader(&statuses) {
                return Ok(leader.clone());
            }
            responses.extend(statuses.into_iter().map(|status| (status.id, status)));
            if Instant::now() >= last_poll {
                return members_without_leader(&responses).ok_or_else(|| search.final_error());
            }
            search.log_long_wait();
            search.pause().await;
        }
    }

    /// Adds the server at `address`, and waits until it votes. If it is a member already, this changes its address.
    /// Requires an [`operator`](Self::operator).
    ///
    /// # Errors
    /// The change may continue if [`ClientError::is_unknown`] holds.
    pub async fn add_member(&mut self, id: NodeId, address: &str) -> Result<Vec<MemberStatus>, ClientError> {
        let deadline = self.deadline();
        let ServerStatus { members, id: server, leader, .. } = self.members().await?;
        let is_address_change = match members.iter().find(|member| member.id == id) {
            Some(member) => member.address.as_deref() != Some(address),
            // The list of a follower may lack a member (fault C7).
            None => leader != Some(server),
        };
        if is_address_change {
            self.check_new_address(id, address, server).await?;
        }
        self.change_members(RequestBody::AddMember { id, address }, id, Some(MemberRole::Voter), deadline).await
    }

    /// Adds the server at `address`, which then receives the log but does not vote. A voter becomes such a server. Requires
    /// an [`operator`](Self::operator).
    pub async fn add_learner(&mut self, id: NodeId, address: &str) -> Result<Vec<MemberStatus>, ClientError> {
        let ServerStatus { members, id: server, .. } = self.members().await?;
        if !members.iter().any(|member| member.id == id && member.address.as_deref() == Some(address)) {
            self.check_new_address(id, address, server).await?;
        }
        self.change_members(RequestBody::AddLearner { id, address }, id, Some(MemberRole::Learner), self.deadline())
            .await
    }

    /// Transfers the leadership to this server, and waits until it leads. Requires an [`operator`](Self::operator).
    pub async fn transfer_leadership(&mut self, target: NodeId) -> Result<(), ClientError> {
        let mut search = self.search(self.deadline());
        let body = RequestBody::TransferLeadership { target };
        match self.send_with_retries(body, Delivery::AtLeastOnce, &mut search).await {
            // It leads already.
            Ok(_) | Err(ClientError::Refused(Refusal::Unchanged)) => {}
            Err(error) => return Err(search.unless_unknown(error)),
        }
        while !search.remaining().is_zero() {
            let statuses = self.poll_statuses(&mut search).await;
            if newest_leader(&statuses).is_some_and(|leader| leader.id == target) {
                return Ok(());
            }
            search.pause().await;
        }
        Err(ClientError::NotTakenOver { id: target })
    }

    /// Activates a version of the state machine after all members were upgraded, and waits until it is active. Requires an
    /// [`operator`](Self::operator).
    ///
    /// # Errors
    /// A member does not support the version, or does not respond. The error names it.
    pub async fn activate(&mut self, version: u32) -> Result<(), ClientError> {
        let mut search = self.search(self.deadline());
        let last_refusal = deadline_after(OLD_REPORT_TIME_MAX);
        // The leader refuses the request once the version is active. Until then, a new leader may have to begin again.
        while !search.remaining().is_zero() {
            match self.send_with_retries(RequestBody::Activate { version }, Delivery::AtLeastOnce, &mut search).await {
                Ok(_) => search.outcome_unknown = true,
                Err(ClientError::Refused(Refusal::Unchanged)) => return Ok(()),
                // The report of a member may be from just before its upgrade.
                Err(error @ ClientError::Refused(Refusal::UnsupportedVersion { .. }))
                    if Instant::now() < last_refusal =>
                {
                    search.last_error = error;
                    search.pause().await;
                }
                Err(error) => return Err(search.unless_unknown(error)),
            }
        }
        Err(search.final_error())
    }

    /// Checks that a server may be stopped now: see [`Raft::check_stoppable`](crate::Raft::check_stoppable). Any server can
    /// respond. Requires an [`operator`](Self::operator).
    pub async fn check_stoppable(&mut self, id: NodeId) -> Result<(), ClientError> {
        let mut search = self.search(self.deadline());
        self.send_with_retries(RequestBody::CheckStoppable { id }, Delivery::AtLeastOnce, &mut search).await.map(drop)
    }

    /// Begins a snapshot on this server, which then compacts its log. Requires an [`operator`](Self::operator).
    pub async fn create_snapshot(&mut self, server: NodeId) -> Result<(), ClientError> {
        self.ask_server(server, RequestBody::CreateSnapshot).await.map(drop)
    }

    /// The other members could not reach a server whose new address is wrong (fault M11). The address may belong to a network
    /// that this client cannot reach, so `member` checks it too.
    async fn check_new_address(&mut self, id: NodeId, address: &str, member: NodeId) -> Result<(), ClientError> {
        let failed = |reason: String| ClientError::WrongAddress { id, address: address.into(), reason };
        port_of(address).map_err(|error| failed(error.to_string()))?;
        let (identity, deadline) = (self.identity.clone(), self.options.deadline);
        let own = ClientConnection::connect(address, Some(id), &identity, deadline);
        let own = own.map(|connected| connected.map(drop).map_err(|error| Some(error.to_string())));
        let asked = self.ask_server(member, RequestBody::CheckAddress { id, address });
        let asked = asked.map(|response| if response == Ok(ResponseBody::Done) { Ok(()) } else { Err(None) });
        let checked = first_success(vec![own.left_future(), asked.right_future()], ATTEMPT_DELAY).await;
        checked.map_err(|reasons| failed(reasons.into_iter().flatten().collect()))
    }

    /// Removes a server, and waits until the change is committed. Requires an [`operator`](Self::operator).
    pub async fn remove_member(&mut self, id: NodeId) -> Result<Vec<MemberStatus>, ClientError> {
        self.change_members(RequestBody::RemoveMember { id }, id, None, self.deadline()).await
    }

    /// Sends the request, and waits until server `id` has this role.
    async fn change_members(
        &mut self,
        body: RequestBody<'_>,
        id: NodeId,
        role: Option<MemberRole>,
        deadline: Instant,
    ) -> Result<Vec<MemberStatus>, ClientError> {
        let mut search = self.search(deadline);
        let term = match self.send_with_retries(body, Delivery::AtLeastOnce, &mut search).await {
            Ok((_, ResponseBody::ChangeBegun { term, .. })) => Some(term),
            Ok(_) => return Err(ClientError::UnexpectedReply),
            // An earlier copy of the request has made the change.
            Err(error) if search.outcome_unknown && is_already_done(&error) => None,
            Err(error) => return Err(search.unless_unknown(error)),
        };
        let mut newest: Option<ServerStatus> = None;
        while !search.remaining().is_zero() {
            let statuses = self.poll_statuses(&mut search).await;
            let leader = newest_leader(&statuses).filter(|leader| term.is_none_or(|term| leader.term >= term));
            newest = leader.cloned().or(newest);
            match newest.as_ref().filter(|leader| leader.is_settled()) {
                Some(leader) if leader.member_role(id) == role => return Ok(leader.members.clone()),
                Some(leader) if leader.member_role(id) != Some(MemberRole::CatchingUp) => {
                    return Err(match term {
                        Some(term) if leader.term > term => ClientError::LeaderChanged { leader: leader.id },
                        _ => ClientError::ChangeReplaced,
                    });
                }
                _ => search.pause().await,
            }
        }
        Err(newest.and_then(|leader| waiting_error(&leader, id)).unwrap_or(ClientError::Timeout { unknown: true }))
    }

    async fn poll_statuses(&mut self, search: &mut LeaderSearch) -> Vec<ServerStatus> {
        let mut statuses = Vec::new();
        for (_, status) in self.collect_statuses(search).await {
            match status {
                Ok(status) => {
                    search.last_error = ClientError::NoLeader;
                    statuses.push(status);
                }
                Err(error) if matches!(search.last_error, ClientError::Unreachable { .. }) => search.last_error = error,
                Err(_) => {}
            }
        }
        statuses
    }

    /// Behind a load balancer or a forwarded port, the client may be in another network. The addresses of the members could lead to
    /// another cluster there.
    pub(super) fn discover_servers(&mut self, members: &[MemberStatus]) {
        let stored = || members.iter().filter_map(|member| Some((member.id, member.address.as_ref()?)));
        let is_inside =
            !self.has_address_without_id() || stored().any(|(_, address)| self.addresses_without_id.contains(address));
        for (id, address) in stored() {
            self.servers.entry(id).or_insert_with(|| is_inside.then(|| address.clone()));
        }
    }
}

fn newest_leader(statuses: &[ServerStatus]) -> Option<&ServerStatus> {
    statuses.iter().filter(|status| status.role == RoleName::Leader).max_by_key(|status| status.term)
}

fn members_without_leader(responses: &BTreeMap<NodeId, ServerStatus>) -> Option<ServerStatus> {
    let has_lost_disk =
        |id| responses.get(&id).is_some_and(|status| status.member_role(id) == Some(MemberRole::Replaced));
    let source =
        responses.values().max_by_key(|status| (status.commit_index, status.last_index, !has_lost_disk(status.id)))?;
    let merged = |member: &MemberStatus| {
        let standing = if has_lost_disk(member.id) { MemberRole::Replaced } else { member.role };
        MemberStatus { role: standing, ..member.clone() }
    };
    let leader = source.leader.filter(|leader| !responses.contains_key(leader));
    Some(ServerStatus { members: source.members.iter().map(merged).collect(), leader, ..source.clone() })
}

fn waiting_error(leader: &ServerStatus, added: NodeId) -> Option<ClientError> {
    let is_catching_up = |member: &&MemberStatus| member.role == MemberRole::CatchingUp;
    leader.members.iter().find(|member| member.id == added && is_catching_up(member))?;
    let is_connected = |member: &MemberStatus| leader.connected.contains(&member.id);
    let member = leader.members.iter().filter(is_catching_up).min_by_key(|member| is_connected(member))?;
    let (id, address, is_connected) = (member.id, member.address.clone(), is_connected(member));
    Some(ClientError::Waiting { added, id, address, is_connected })
}

const fn is_already_done(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(Refusal::Unchanged | Refusal::NoMember { .. }))
}

/// The leader asks for the versions of the members once per election timeout. [`Raft::activate`](crate::Raft::activate) waits
/// equally long.
const OLD_REPORT_TIME_MAX: Duration = Duration::from_secs(3);
