//! The calls that change the members or the leader: MemberAdd, MemberPromote, MemberRemove and MoveLeader.
//!
//! Each call checks its request as etcd does, passes it to the Raft server, and translates a refusal to the error of
//! etcd. While users are on, `routes.rs` has already checked that the caller has the role root.

use std::time::Duration;

use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::replica::ClusterRequest;
use raft_core::status::{MemberStatus, Readiness};
use raft_kv::internals::Right;
use raft_net_tcp::{Client, Error, Rejection};
use tonic::{Code, Status};

use crate::etcd::messages::{HeaderResponse, MemberAddRequest, MemberListResponse, MemberRef, MoveLeaderRequest};
use crate::etcd::{Handler, error};
use crate::local::{Consistency, LocalError};
use crate::monitor::is_learner;

impl Handler {
    /// Always fails, because our servers need an id that this request lacks. For an existing member it returns the
    /// error of etcd, which tools take to mean that the member was added before.
    pub(in crate::etcd) async fn member_add(&self, request: MemberAddRequest) -> Result<(), Status> {
        let members = self.member_list(()).await?.members;
        let exists = members.iter().flat_map(|member| &member.peer_urls).any(|url| request.peer_urls.contains(url));
        Err(if exists { precondition("Peer URLs already exists") } else { error::needs_our_client() })
    }

    /// Makes a learner a voter, and returns the new list of members.
    pub(in crate::etcd) async fn member_promote(&self, request: MemberRef) -> Result<MemberListResponse, Status> {
        self.check_operator().await?;
        let MemberStatus { id, role, address, .. } = self.member(request.id).await?;
        if !is_learner(role) {
            return Err(precondition("can only promote a learner member"));
        }

        // The learner must have caught up. Otherwise the leader would wait for it, and promote it long after this call
        // has failed.
        let mut client = Client::new(address.iter().map(|address| (id, address)), self.server().cluster.peers.clone());
        let is_ready = client.status(id).await.is_ok_and(|status| status.readiness == Readiness::Ready);
        if !is_ready {
            return Err(precondition("can only promote a learner member which is in sync with leader"));
        }
        self.change(ClusterRequest::Promote { id }).await?;
        self.member_list(()).await
    }

    /// Removes a member, and returns the remaining ones.
    pub(in crate::etcd) async fn member_remove(&self, request: MemberRef) -> Result<MemberListResponse, Status> {
        self.check_operator().await?;
        let id = self.member(request.id).await?.id;
        // The response is built first, because a server that removes itself may not receive the new members.
        let mut response = self.member_list(()).await?;
        response.members.retain(|member| member.id != request.id);
        self.change(ClusterRequest::Remove { id }).await?;
        Ok(response)
    }

    /// Transfers the leadership to another voter. As in etcd, only the leader accepts this call.
    pub(in crate::etcd) async fn move_leader(&self, request: MoveLeaderRequest) -> Result<HeaderResponse, Status> {
        let (status, revision) = self.own_status().await?;
        if status.leader != Some(status.id) {
            return Err(precondition("not leader"));
        }
        if request.target_id == 0 {
            return Err(bad_transferee());
        }
        self.change(ClusterRequest::TransferLeadership { target: Some(NodeId(request.target_id)) }).await?;
        Ok(HeaderResponse { header: self.header(revision) })
    }

    /// Fails if the cluster uses TLS or a service's streams, and users are off.
    ///
    /// Such a cluster lets only operators change its members. No certificate on this port is that of an operator,
    /// so the role root takes its place. While users are off, every client would pass the check for that role.
    async fn check_operator(&self) -> Result<(), Status> {
        let has_users = self.store.read(Consistency::Local, |store| store.users().is_enabled());
        let peers = &self.server().cluster.peers;
        if (peers.tls.is_none() && peers.streams.is_none()) || has_users.await.map_err(LocalError::Server)? {
            return Ok(());
        }
        Err(Status::permission_denied(
            "while users are off, only an operator may change the members: run `raftkv client --tls operator.pem remove ID`, or `promote ID`",
        ))
    }

    /// Finds a member by its id. The guard of the call (`routes.rs`) has made a linearizable read, so this also finds a
    /// member that was just added through another server.
    async fn member(&self, id: u64) -> Result<MemberStatus, Status> {
        let (status, _) = self.own_status().await?;
        status.members.into_iter().find(|member| member.id.0 == id).ok_or_else(member_not_found)
    }

    /// Submits a change of the cluster, and waits for its result.
    async fn change(&self, request: ClusterRequest) -> Result<(), Status> {
        // The guard has checked the role when the headers arrived. But the client may have held its request back until
        // after a revocation.
        self.store.authorize(Right::Root, Consistency::Linearizable).await?;
        let refusal = match self.server().cluster.inbox.change(request, CHANGE_TIME_MAX).await {
            Err(Error::NotApplied(Rejection::Refused(refusal))) => refusal,
            result => return Ok(result.map_err(LocalError::Server)?),
        };
        Err(match refusal {
            // The cluster is already as requested.
            Refusal::Unchanged => return Ok(()),
            Refusal::NoMember { .. } => member_not_found(),
            Refusal::NotVoter { .. } => bad_transferee(),
            Refusal::VoterUnreachable { .. } => error::etcd(Code::Unavailable, "unhealthy cluster"),
            Refusal::EmptyVoters => precondition("re-configuration failed due to not enough started members"),
            refusal => LocalError::Server(refusal.into()).into(),
        })
    }
}

fn member_not_found() -> Status {
    error::etcd(Code::NotFound, "member not found")
}

fn bad_transferee() -> Status {
    precondition("bad leader transferee")
}

fn precondition(text: &str) -> Status {
    error::etcd(Code::FailedPrecondition, text)
}

/// The longest wait for a change. It ends the call of a client that has no deadline of its own.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(60);
