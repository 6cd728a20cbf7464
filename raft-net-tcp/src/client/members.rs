//! Lists and changes the members of the cluster, and sends the other requests of an operator.
//!
//! The client sends a change to the leader. The leader executes it like a request of its own [`Raft`](crate::Raft)
//! handle, and responds when it is complete. If that response is lost, the client sends the change again, and takes the
//! refusal "nothing to change" for success.
//!
//! This file also adds the members in a response to the servers that the client may use (`discover_from`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use raft_core::NodeId;
use raft_core::error::{Obstacle, Refusal};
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
    /// Returns the status of the leader, which lists the members. If no leader responds, returns that of the server
    /// with the newest log; its list also shows the lost disks that the others report.
    pub async fn members(&mut self) -> Result<ServerStatus, ClientError> {
        let mut search = self.search(self.deadline());
        // An election may be under way, so the servers are asked repeatedly, but only for the time of two attempts.
        let last_poll = deadline_after(self.options.attempt_max.saturating_mul(2)).min(search.deadline);
        let mut responses: BTreeMap<NodeId, ServerStatus> = BTreeMap::new();
        loop {
            let statuses = self.poll_statuses(&mut search).await;
            if let Some(leader) = newest_leader(&statuses) {
                return Ok(leader.clone());
            }

            responses.extend(statuses.into_iter().map(|status| (status.id, status)));
            // Like any request, this one waits until its deadline for a first response.
            let is_rejected = matches!(search.last_error, ClientError::Rejected { .. });
            let end = if responses.is_empty() && !is_rejected { search.deadline } else { last_poll };
            if Instant::now() >= end {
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
        self.check_operator()?;
        let deadline = self.deadline();
        let ServerStatus { members, id: server, leader, configuration_index, .. } = self.members().await?;

        // A wrong address would cut an existing member off, so a change of its address is checked first.
        let may_change_address = match members.iter().find(|member| member.id == id) {
            Some(member) => member.address.as_deref() != Some(address),
            // Only the leader's list proves that the server is new. That of a follower may be outdated.
            None => leader != Some(server),
        };
        if may_change_address {
            self.check_new_address(id, address, server).await?;
        }
        let request = ClusterRequest::AddVoter { id, address: address.into() };
        let mut search = self.search(deadline);
        loop {
            match self.send_change(&request, Delivery::AtMostOnce, &mut search).await {
                Err(ClientError::Timeout { unknown: true }) if Instant::now() < deadline => search.pause().await,
                result => return result,
            }

            // The response is lost. Catching up may take hours, and an operator may have removed the server in that
            // time. Another copy of the request would undo that, so it is not sent if the configuration has changed and
            // lacks the server.
            let status = self.members().await.map_err(|error| search.unless_unknown(error))?;
            if status.configuration_index > configuration_index && status.member_role(id).is_none() {
                return Err(ClientError::ChangeInterrupted);
            }
            self.target = Some(status.id);
        }
    }

    /// Adds the server at `address`, which then receives the log but does not vote. A voter becomes such a server.
    /// Requires an [`operator`](Self::operator).
    pub async fn add_learner(&mut self, id: NodeId, address: &str) -> Result<Vec<MemberStatus>, ClientError> {
        self.check_operator()?;
        let ServerStatus { members, id: server, .. } = self.members().await?;
        let has_this_address =
            members.iter().any(|member| member.id == id && member.address.as_deref() == Some(address));
        if !has_this_address {
            self.check_new_address(id, address, server).await?;
        }
        self.request(ClusterRequest::AddLearner { id, address: address.into() }).await
    }

    /// Transfers the leadership to this server, and waits until it leads. Requires an [`operator`](Self::operator).
    pub async fn transfer_leadership(&mut self, target: NodeId) -> Result<(), ClientError> {
        self.request(ClusterRequest::TransferLeadership { target: Some(target) }).await.map(drop)
    }

    /// Activates a version of the state machine after all members were upgraded, as
    /// [`Raft::activate`](crate::Raft::activate) does on the leader. The dry run and the migration count against the
    /// [deadline](crate::ClientOptions::deadline). Requires an [`operator`](Self::operator).
    ///
    /// # Errors
    /// A member does not support the version, does not respond, or has another state. The error names it. Or a
    /// [migration](ClientError::Activation) fails, or is not complete.
    pub async fn activate(&mut self, version: u32) -> Result<(), ClientError> {
        self.decide(ClusterRequest::Activate { version }).await
    }

    /// Skips a step that has panicked: see [`Raft::skip`](crate::Raft::skip). Requires an [`operator`](Self::operator).
    pub async fn skip(&mut self, step: ApplyStep) -> Result<(), ClientError> {
        self.decide(ClusterRequest::Skip(step)).await
    }

    /// Lets the timers fire again after a skip: see [`Raft::resume_timers`](crate::Raft::resume_timers). Requires an
    /// [`operator`](Self::operator).
    pub async fn resume_timers(&mut self) -> Result<(), ClientError> {
        self.request(ClusterRequest::ResumeTimers).await.map(drop)
    }

    /// Sends a request for which the leader needs the reports of the members, and waits until it is complete.
    async fn decide(&mut self, request: ClusterRequest) -> Result<(), ClientError> {
        let mut search = self.search(self.deadline());
        loop {
            match self.send_change(&request, Delivery::AtLeastOnce, &mut search).await {
                // The change has begun, but its commit takes longer than the server waits. It is sent again, and
                // `outcome_unknown` makes the refusal `Unchanged` count as success.
                Err(ClientError::Timeout { unknown: true }) if Instant::now() < search.deadline => {
                    search.outcome_unknown = true
                }
                result => return result.map(drop),
            }
        }
    }

    /// Checks that a server may be stopped now: see [`Raft::check_stoppable`](crate::Raft::check_stoppable). Any server
    /// can respond. Requires an [`operator`](Self::operator).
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

    /// Checks that server `id` responds at `address`. After a change to a wrong address, the other members could not
    /// reach it (fault M11).
    ///
    /// The address may belong to a network that this client cannot reach, so `member` checks it too. One success is
    /// enough.
    async fn check_new_address(&mut self, id: NodeId, address: &str, member: NodeId) -> Result<(), ClientError> {
        let failed = |reason: String| ClientError::WrongAddress { id, address: address.into(), reason };
        if self.identity.streams.is_none() {
            port_of(address).map_err(|error| failed(error.to_string()))?;
        }

        let identity = self.identity.clone();
        let deadline = self.options.deadline;
        let own = ClientConnection::connect(address, Some(id), &identity, deadline);
        let own = own.map(|connected| connected.map(drop).map_err(|error| Some(error.to_string())));

        // The member gives no reason for a failure, so the error has only that of our own attempt.
        let asked = self.ask_server(member, RequestBody::CheckAddress { id, address });
        let asked = asked.map(|response| if response == Ok(ResponseBody::Done) { Ok(()) } else { Err(None) });

        let checked = first_success(vec![own.left_future(), asked.right_future()], ATTEMPT_DELAY).await;
        checked.map_err(|reasons| failed(reasons.into_iter().flatten().collect()))
    }

    /// Removes a server, and waits until the change is committed. Requires an [`operator`](Self::operator).
    pub async fn remove_member(&mut self, id: NodeId) -> Result<Vec<MemberStatus>, ClientError> {
        self.request(ClusterRequest::Remove { id }).await
    }

    /// Sends a change that may be repeated, and returns the members after it.
    async fn request(&mut self, request: ClusterRequest) -> Result<Vec<MemberStatus>, ClientError> {
        let mut search = self.search(self.deadline());
        self.send_change(&request, Delivery::AtLeastOnce, &mut search).await
    }

    /// Sends a change to the leader, waits until it is complete, and returns the members after it.
    async fn send_change(
        &mut self,
        request: &ClusterRequest,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<Vec<MemberStatus>, ClientError> {
        // `attempt` sets the timeout, from the time that remains until the deadline.
        let body = RequestBody::Change { request: request.clone().into(), timeout: Duration::MAX };

        match self.send_with_retries(body, delivery, search).await {
            Ok((_, ResponseBody::Changed(members))) => {
                self.discover_servers(&members);
                Ok(members)
            }
            // This says that nothing was done, which an earlier copy of the request may contradict.
            Ok((_, ResponseBody::Blocked(obstacle))) if matches!(*obstacle, Obstacle::DryRun { .. }) => {
                Err(search.unless_unknown(ClientError::Activation(obstacle)))
            }
            Ok((_, response)) => Err(unfinished_error(request, &response)),
            // An earlier copy of the request has made the change, and its response was lost.
            Err(error) if search.outcome_unknown && is_already_done(request, &error) => {
                self.members().await.map(|status| status.members).map_err(|error| search.unless_unknown(error))
            }
            Err(error) => Err(search.unless_unknown(error)),
        }
    }

    /// Returns the statuses of the servers that respond. Also sets the error of `search`, in case no list is found.
    async fn poll_statuses(&mut self, search: &mut LeaderSearch) -> Vec<ServerStatus> {
        let mut statuses = Vec::new();
        for (_, status) in self.collect_statuses(search).await {
            match status {
                Ok(status) => {
                    search.last_error = ClientError::NoLeader;
                    statuses.push(status);
                }
                // An error replaces only "unreachable", which says the least.
                Err(error) if matches!(search.last_error, ClientError::Unreachable { .. }) => search.last_error = error,
                Err(_) => {}
            }
        }
        statuses
    }

    /// Adds the members in `status` to the known servers. Leaves out a new member that the leader may have refused: it
    /// may belong to another cluster with the same name, which this client must not use.
    pub(super) fn discover_from(&mut self, status: &ServerStatus) {
        let mut members = status.members.clone();
        // Only the leader exchanges messages with a new member, so only its status shows whether that one is refused.
        let is_trusted = |member: &MemberStatus| match member.role {
            MemberRole::Voter => true,
            _ => status.role == RoleName::Leader && status.refused.iter().all(|(id, _)| *id != member.id),
        };
        members.retain(is_trusted);
        self.discover_servers(&members);
    }

    /// Adds `members` to the known servers. The address of a known server does not change.
    fn discover_servers(&mut self, members: &[MemberStatus]) {
        let stored = || members.iter().filter_map(|member| Some((member.id, member.address.as_ref()?)));

        // Behind a load balancer or a forwarded port, the client may be in another network, where the addresses of the
        // members could lead to another cluster. So a client with an address without an id uses them only if that
        // address is one of them. Otherwise it reaches the members through tunnels.
        let is_inside =
            !self.has_address_without_id() || stored().any(|(_, address)| self.addresses_without_id.contains(address));
        for (id, address) in stored() {
            self.servers.entry(id).or_insert_with(|| if is_inside { Some(address.clone()) } else { None });
        }
    }
}

/// Returns the status of the leader with the highest term. A deposed leader may not have noticed its successor yet.
fn newest_leader(statuses: &[ServerStatus]) -> Option<&ServerStatus> {
    statuses.iter().filter(|status| status.role == RoleName::Leader).max_by_key(|status| status.term)
}

/// Builds a list of members from servers of which none leads. It is that of the server with the newest log, with a mark
/// on each member whose own response shows a lost disk.
fn members_without_leader(responses: &BTreeMap<NodeId, ServerStatus>) -> Option<ServerStatus> {
    // A member that was started to join, and so has no data, has an empty list.
    let is_lost = |its: &ServerStatus| its.members.is_empty() || its.member_role(its.id) == Some(MemberRole::Replaced);
    let has_lost_disk = |id| responses.get(&id).is_some_and(is_lost);

    let source =
        responses.values().max_by_key(|status| (status.commit_index, status.last_index, !has_lost_disk(status.id)))?;
    let merged = |member: &MemberStatus| {
        let mut member = member.clone();
        if has_lost_disk(member.id) {
            member.role = MemberRole::Replaced;
        }
        member
    };
    // If the named leader has responded, it does not lead any more. Otherwise only this client may be unable to reach
    // it.
    let leader = source.leader.filter(|leader| !responses.contains_key(leader));
    Some(ServerStatus { members: source.members.iter().map(merged).collect(), leader, ..source.clone() })
}

/// Converts the response to a change that has begun, but is not complete, into the most specific error.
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
        (ResponseBody::Blocked(obstacle), ClusterRequest::Activate { .. }) => ClientError::Activation(obstacle.clone()),
        (ResponseBody::ChangeInterrupted, ClusterRequest::TransferLeadership { target: Some(id) }) => {
            ClientError::NotTakenOver { id: *id }
        }
        (ResponseBody::ChangeInterrupted, _) => ClientError::ChangeInterrupted,
        _ => ClientError::UnexpectedReply,
    }
}

/// Returns the error `Waiting` if the leader's status shows that server `id` is still catching up.
fn waiting_error(leader: &ServerStatus, id: NodeId) -> Option<ClientError> {
    if leader.member_role(id) == Some(MemberRole::CatchingUp) { Some(ClientError::Waiting { id }) } else { None }
}

/// Returns whether `error` is the refusal that `request` gets if its change has already been made.
fn is_already_done(request: &ClusterRequest, error: &ClientError) -> bool {
    let unchanged =
        if let ClusterRequest::Remove { id } = *request { Refusal::NoMember { id } } else { Refusal::Unchanged };
    *error == ClientError::Refused(unchanged)
}
