//! Lists and changes the members of the cluster.
//!
//! The client sends a change to the leader, which executes it like one of its own [`Raft`](crate::Raft) handle, and responds at its end.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::machine::ApplyStep;
use raft_core::replica::ClusterRequest;
use raft_core::status::{MemberRole, MemberStatus, RoleName};

use super::leader_search::LeaderSearch;
use super::{Client, ClientError, Delivery};
use crate::address::{ATTEMPT_DELAY, first_success, port_of};
use crate::client::connection::ClientConnection;
use crate::time::deadline_after;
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
                // Servers that wait to be added have no list, and an empty one would look like success to a script.
                let listing = members_without_leader(&responses).filter(|status| !status.members.is_empty());
                return listing.ok_or_else(|| search.final_error());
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
        let ServerStatus { members, id: server, leader, configuration_index, .. } = self.members().await?;
        let is_address_change = match members.iter().find(|member| member.id == id) {
            Some(member) => member.address.as_deref() != Some(address),
            // The list of a follower may lack a member (fault C7).
            None => leader != Some(server),
        };
        if is_address_change {
            self.check_new_address(id, address, server).await?;
        }
        let request = ClusterRequest::AddVoter { id, address: address.into() };
        let mut search = self.search(deadline);
        loop {
            match self.send_change(&request, Delivery::AtMostOnce, &mut search).await {
                Err(ClientError::Timeout { unknown: true }) if Instant::now() < deadline => search.pause().await,
                result => return result,
            }
            // The response is lost. Catching up may take hours, and another copy must not undo a removal in that time.
            let status = self.members().await.map_err(|error| search.unless_unknown(error))?;
            if status.configuration_index > configuration_index && status.member_role(id).is_none() {
                return Err(ClientError::ChangeInterrupted);
            }
            self.target = Some(status.id);
        }
    }

    /// Adds the server at `address`, which then receives the log but does not vote. A voter becomes such a server. Requires
    /// an [`operator`](Self::operator).
    pub async fn add_learner(&mut self, id: NodeId, address: &str) -> Result<Vec<MemberStatus>, ClientError> {
        let ServerStatus { members, id: server, .. } = self.members().await?;
        if !members.iter().any(|member| member.id == id && member.address.as_deref() == Some(address)) {
            self.check_new_address(id, address, server).await?;
        }
        self.request(ClusterRequest::AddLearner { id, address: address.into() }).await
    }

    /// Transfers the leadership to this server, and waits until it leads. Requires an [`operator`](Self::operator).
    pub async fn transfer_leadership(&mut self, target: NodeId) -> Result<(), ClientError> {
        self.request(ClusterRequest::TransferLeadership { target: Some(target) }).await.map(drop)
    }

    /// Activates a version of the state machine after all members were upgraded, and waits until it is active. Requires an
    /// [`operator`](Self::operator).
    ///
    /// # Errors
    /// A member does not support the version, or does not respond. The error names it.
    pub async fn activate(&mut self, version: u32) -> Result<(), ClientError> {
        self.decide(ClusterRequest::Activate { version }).await
    }

    /// Skips a step that has panicked: see [`Raft::skip`](crate::Raft::skip). Requires an [`operator`](Self::operator).
    pub async fn skip(&mut self, step: ApplyStep) -> Result<(), ClientError> {
        self.decide(ClusterRequest::Skip(step)).await
    }

    /// See [`Raft::resume_timers`](crate::Raft::resume_timers). Requires an [`operator`](Self::operator).
    pub async fn resume_timers(&mut self) -> Result<(), ClientError> {
        self.request(ClusterRequest::ResumeTimers).await.map(drop)
    }

    /// Sends a request for which the leader needs the reports of the members.
    async fn decide(&mut self, request: ClusterRequest) -> Result<(), ClientError> {
        let mut search = self.search(self.deadline());
        loop {
            match self.send_change(&request, Delivery::AtLeastOnce, &mut search).await {
                // The change has begun, but its commit takes longer than `OLD_REPORT_TIME_MAX`.
                Err(ClientError::Timeout { unknown: true }) if Instant::now() < search.deadline => {
                    search.outcome_unknown = true
                }
                result => return result.map(drop),
            }
        }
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

    /// Begins a check of all files of this server. Its [remarks](ServerStatus::remarks) show the result. Requires an
    /// [`operator`](Self::operator).
    pub async fn scrub(&mut self, server: NodeId) -> Result<(), ClientError> {
        self.ask_server(server, RequestBody::Scrub).await.map(drop)
    }

    /// The other members could not reach a server whose new address is wrong (fault M11). The address may belong to a network
    /// that this client cannot reach, so `member` checks it too.
    async fn check_new_address(&mut self, id: NodeId, address: &str, member: NodeId) -> Result<(), ClientError> {
        let failed = |reason: String| ClientError::WrongAddress { id, address: address.into(), reason };
        port_of(address).map_err(|error| failed(error.to_string()))?;
        let identity = self.identity.clone();
        let deadline = self.options.deadline;
        let own = ClientConnection::connect(address, Some(id), &identity, deadline);
        let own = own.map(|connected| connected.map(drop).map_err(|error| Some(error.to_string())));
        let asked = self.ask_server(member, RequestBody::CheckAddress { id, address });
        let asked = asked.map(|response| if response == Ok(ResponseBody::Done) { Ok(()) } else { Err(None) });
        let checked = first_success(vec![own.left_future(), asked.right_future()], ATTEMPT_DELAY).await;
        checked.map_err(|reasons| failed(reasons.into_iter().flatten().collect()))
    }

    /// Removes a server, and waits until the change is committed. Requires an [`operator`](Self::operator).
    pub async fn remove_member(&mut self, id: NodeId) -> Result<Vec<MemberStatus>, ClientError> {
        self.request(ClusterRequest::Remove { id }).await
    }

    /// Returns the members after the change.
    async fn request(&mut self, request: ClusterRequest) -> Result<Vec<MemberStatus>, ClientError> {
        let mut search = self.search(self.deadline());
        self.send_change(&request, Delivery::AtLeastOnce, &mut search).await
    }

    async fn send_change(
        &mut self,
        request: &ClusterRequest,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<Vec<MemberStatus>, ClientError> {
        let needs_reports = matches!(request, ClusterRequest::Activate { .. } | ClusterRequest::Skip(_));
        let timeout = if needs_reports { OLD_REPORT_TIME_MAX } else { Duration::MAX };
        let body = RequestBody::Change { request: request.clone().into(), timeout };
        match self.send_with_retries(body, delivery, search).await {
            Ok((_, ResponseBody::Changed(members))) => {
                self.discover_servers(&members);
                Ok(members)
            }
            Ok((_, response)) => Err(unfinished_error(request, &response)),
            // An earlier copy of the request has made the change, and its response was lost.
            Err(error) if search.outcome_unknown && is_already_done(request, &error) => {
                self.members().await.map(|status| status.members).map_err(|error| search.unless_unknown(error))
            }
            Err(error) => Err(search.unless_unknown(error)),
        }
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

    /// A refused member may belong to another cluster with the same name, which this client must not use.
    pub(super) fn discover_from(&mut self, status: &ServerStatus) {
        let mut members = status.members.clone();
        // Only the leader talks to a new member, and knows whether it is refused.
        let is_trusted = |member: &MemberStatus| match member.role {
            MemberRole::Voter => true,
            _ => status.role == RoleName::Leader && status.refused.iter().all(|(id, _)| *id != member.id),
        };
        members.retain(is_trusted);
        self.discover_servers(&members);
    }

    /// Behind a load balancer or a forwarded port, the client may be in another network. The addresses of the members could lead to
    /// another cluster there.
    fn discover_servers(&mut self, members: &[MemberStatus]) {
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
    // A member that was started to join has an empty list.
    let is_lost = |its: &ServerStatus| its.members.is_empty() || its.member_role(its.id) == Some(MemberRole::Replaced);
    let has_lost_disk = |id| responses.get(&id).is_some_and(is_lost);
    let source =
        responses.values().max_by_key(|status| (status.commit_index, status.last_index, !has_lost_disk(status.id)))?;
    let merged = |member: &MemberStatus| {
        let standing = if has_lost_disk(member.id) { MemberRole::Replaced } else { member.role };
        MemberStatus { role: standing, ..member.clone() }
    };
    let leader = source.leader.filter(|leader| !responses.contains_key(leader));
    Some(ServerStatus { members: source.members.iter().map(merged).collect(), leader, ..source.clone() })
}

fn unfinished_error(request: &ClusterRequest, response: &ResponseBody) -> ClientError {
    let timeout = ClientError::Timeout { unknown: true };
    match (response, request) {
        (ResponseBody::ChangeTimedOut(status), ClusterRequest::AddVoter { id, .. }) => {
            waiting_error(status, *id).unwrap_or(timeout)
        }
        (ResponseBody::ChangeTimedOut(_), _) => timeout,
        (ResponseBody::Blocked(obstacle), ClusterRequest::AddVoter { id, .. }) => {
            ClientError::Blocked { id: *id, obstacle: obstacle.clone() }
        }
        (ResponseBody::ChangeInterrupted, ClusterRequest::TransferLeadership { target: Some(id) }) => {
            ClientError::NotTakenOver { id: *id }
        }
        (ResponseBody::ChangeInterrupted, _) => ClientError::ChangeInterrupted,
        _ => ClientError::UnexpectedReply,
    }
}

fn waiting_error(leader: &ServerStatus, id: NodeId) -> Option<ClientError> {
    (leader.member_role(id) == Some(MemberRole::CatchingUp)).then_some(ClientError::Waiting { id })
}

fn is_already_done(request: &ClusterRequest, error: &ClientError) -> bool {
    let unchanged =
        if let ClusterRequest::Remove { id } = *request { Refusal::NoMember { id } } else { Refusal::Unchanged };
    *error == ClientError::Refused(unchanged)
}

/// The leader asks for the versions of the members once per election timeout. [`Raft::activate`](crate::Raft::activate) waits
/// equally long.
const OLD_REPORT_TIME_MAX: Duration = Duration::from_secs(3);
