//! MemberList and Status, and the view of the cluster that all calls share.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::status::{MemberRole, MemberStatus, Readiness};
use raft_net_tcp::{Client, ClientOptions, Error, Inbox, Rejection, StatusWatch};
use raft_typed::codec;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;
use tonic::Status;

use super::kv::signed;
use super::messages::{Member, MemberListResponse, ResponseHeader, StatusResponse};
use super::{Handler, error};
use crate::local::{Consistency, LocalError};
use crate::monitor::Alarm;
use crate::native::request::StoreRequest;

mod changes;

pub(super) struct ClusterView {
    id: NodeId,
    inbox: Inbox,
    status: StatusWatch,
    /// Whether this server has had no leader for longer than an election usually takes.
    is_leaderless: watch::Receiver<bool>,
    /// Whether this server has caught up with a leader since it started.
    was_ready: Cell<bool>,
    peers: ClientOptions,
    /// The lock lets only one call ask the members.
    urls: Mutex<MemberUrls>,
}

struct MemberUrls {
    /// A member that does not respond keeps its last URLs.
    by_member: BTreeMap<NodeId, Vec<String>>,
    asked: Option<Instant>,
}

impl Handler {
    pub(super) async fn member_list(&self, (): ()) -> Result<MemberListResponse, Status> {
        let cluster = &self.server.cluster;
        let (status, revision) = self.own_status().await?;
        let urls = cluster.urls_of(&status.members).await;
        let scheme = if cluster.peers.tls.is_some() { "https" } else { "http" };
        let member = |MemberStatus { id, role, address }: &MemberStatus| Member {
            id: id.0.into(),
            name: format!("server-{id}"),
            peer_urls: address.iter().map(|address| format!("{scheme}://{address}")).collect(),
            client_urls: urls.get(id).cloned().unwrap_or_default(),
            is_learner: is_learner(*role),
        };
        Ok(MemberListResponse { header: self.header(revision), members: status.members.iter().map(member).collect() })
    }

    pub(super) async fn status(&self, (): ()) -> Result<StatusResponse, Status> {
        let (status, revision) = self.own_status().await?;
        let no_leader = status.leader.is_none().then(|| error::no_leader().message().to_owned());
        let alarms = Alarm::all_of(&status).map(|alarm| format!("memberID:{} alarm:{} ", status.id, alarm.name()));
        let size = signed(status.state_bytes.unwrap_or(0));
        Ok(StatusResponse {
            header: self.header(revision),
            version: SERVER_VERSION.into(),
            db_size: size,
            leader: status.leader.map_or(0, |id| id.0.into()),
            raft_index: status.commit_index.0,
            raft_term: status.term.0,
            raft_applied_index: status.last_applied.0,
            errors: no_leader.into_iter().chain(alarms).collect(),
            db_size_in_use: size,
            is_learner: status.members.iter().any(|member| member.id == status.id && is_learner(member.role)),
        })
    }

    /// Also returns the revision. Needs no leader.
    pub(super) async fn own_status(&self) -> Result<(raft_core::status::Status, u64), LocalError> {
        let revision = self.server.store.status(Consistency::Local).await?.revision;
        let status = self.server.cluster.status.borrow().clone();
        Ok((status.ok_or(Error::NotApplied(Rejection::Recovering))?, revision))
    }
}

impl ClusterView {
    pub(super) fn start(inbox: &Inbox, urls: Vec<String>, peers: ClientOptions) -> Self {
        let id = inbox.options().id;
        let (sender, is_leaderless) = watch::channel(false);
        spawn_local(follow_leader(inbox.status(), inbox.options().election_timeout * LEADERLESS_TIMEOUTS, sender));
        let urls = Mutex::new(MemberUrls { by_member: [(id, urls)].into(), asked: None });
        Self {
            id,
            inbox: inbox.clone(),
            status: inbox.status(),
            is_leaderless,
            was_ready: false.into(),
            peers: ClientOptions { deadline: ASK_TIME_MAX, ..peers },
            urls,
        }
    }

    pub(super) fn header(&self, revision: u64) -> ResponseHeader {
        let (cluster_id, raft_term) = self.status.borrow().as_ref().map_or((0, 0), |it| (it.lineage.0, it.term.0));
        ResponseHeader { cluster_id, member_id: self.id.0.into(), revision: signed(revision), raft_term }
    }

    /// Like etcd, a restarted server answers no local read from its old state. Nor does an unavailable one, unless it only lacks a leader.
    pub(super) async fn caught_up(&self) -> Result<(), Status> {
        match self.inbox.check_available() {
            Err(Error::NotApplied(Rejection::Refused(Refusal::Unavailable(Readiness::NoLeader)))) => {}
            checked => checked.map_err(LocalError::Server)?,
        }
        if !self.was_ready.get() {
            let is_ready =
                |it: &Option<raft_core::status::Status>| it.as_ref().is_some_and(|it| it.readiness == Readiness::Ready);
            let wait =
                async { matches!(timeout(CATCH_UP_WAIT, self.status.clone().wait_for(is_ready)).await, Ok(Ok(_))) };
            Box::pin(wait).await.then(|| self.was_ready.set(true)).ok_or_else(error::no_leader)?;
        }
        Ok(())
    }

    pub(super) async fn leader_lost(&self) {
        drop(self.is_leaderless.clone().wait_for(|is_leaderless| *is_leaderless).await);
    }

    /// The configuration has only the addresses for servers, so each member is asked for its URLs.
    async fn urls_of(&self, members: &[MemberStatus]) -> BTreeMap<NodeId, Vec<String>> {
        let mut urls = self.urls.lock().await;
        if urls.asked.is_none_or(|asked| asked.elapsed() >= ASK_INTERVAL) {
            let others = members.iter().filter(|member| member.id != self.id);
            let answers = join_all(others.map(|member| self.ask_for_urls(member))).await;
            urls.by_member.extend(answers.into_iter().flatten());
            urls.asked = Some(Instant::now());
        }
        urls.by_member.clone()
    }

    async fn ask_for_urls(&self, member: &MemberStatus) -> Option<(NodeId, Vec<String>)> {
        let mut client = Client::new([(member.id, member.address.as_ref()?)], self.peers.clone());
        let response = client.ask(member.id, &codec::encode(&StoreRequest::EtcdUrls)).await.ok()?;
        Some((member.id, codec::decode(&response).ok()?))
    }
}

/// An ordinary failover must not end the watches: Kubernetes would list all objects again.
async fn follow_leader(mut status: StatusWatch, grace_period: Duration, is_leaderless: watch::Sender<bool>) {
    let has_leader = |status: &Option<raft_core::status::Status>| status.as_ref().is_some_and(|it| it.leader.is_some());
    while status.wait_for(|status| !has_leader(status)).await.is_ok() {
        if !matches!(timeout(grace_period, status.wait_for(has_leader)).await, Ok(Ok(_))) {
            is_leaderless.send_replace(true);
            if status.wait_for(has_leader).await.is_err() {
                return;
            }
            is_leaderless.send_replace(false);
        }
    }
}

const fn is_learner(role: MemberRole) -> bool {
    !matches!(role, MemberRole::Voter | MemberRole::Leaving)
}

/// The release whose behaviour this port follows. Clients select features by it.
pub(super) const SERVER_VERSION: &str = "3.5.16";
pub(super) const CLUSTER_VERSION: &str = "3.5.0";

const LEADERLESS_TIMEOUTS: u32 = 6;

const CATCH_UP_WAIT: Duration = Duration::from_secs(5);

const ASK_INTERVAL: Duration = Duration::from_secs(1);
const ASK_TIME_MAX: Duration = Duration::from_millis(500);
