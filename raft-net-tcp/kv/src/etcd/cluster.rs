//! The calls MemberList and Status, and the view of the cluster that all calls share.
//!
//! `ClusterView` follows the Raft status of this server. It provides the header of each response, and tells a call
//! whether this server has a leader and has caught up. It also collects the *client URLs* of the members, at which
//! their etcd ports can be reached. `cluster/changes.rs` has the calls that change the members.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_core::NodeId;
use raft_core::status::{MemberStatus, Readiness};
use raft_net_tcp::{Client, ClientOptions, Error, Inbox, Rejection, StatusWatch};
use raft_typed::codec;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;
use tonic::Status;

use super::kv::signed;
use super::messages::{Member, MemberListResponse, ResponseHeader, StatusResponse};
use super::{Handler, error};
use crate::local::local_reads::LocalReads;
use crate::local::{Consistency, LocalError, lock};
use crate::monitor::{Alarm, is_learner};
use crate::native::request::StoreRequest;

mod changes;

/// The cluster as this server sees it.
pub(super) struct ClusterView {
    id: NodeId,
    inbox: Inbox,
    status: StatusWatch,
    /// Whether this server has had no leader for longer than an election usually takes.
    is_leaderless: watch::Receiver<bool>,
    local_reads: LocalReads,
    /// The options for requests to the other members.
    peers: ClientOptions,
    /// The lock lets only one call ask the members.
    urls: tokio::sync::Mutex<MemberUrls>,
}

/// A cache of the client URLs of the members.
struct MemberUrls {
    /// A member that does not respond keeps its last URLs.
    by_member: Arc<Mutex<BTreeMap<NodeId, Vec<String>>>>,
    /// When the wait for the last round of requests ended.
    asked: Option<Instant>,
}

impl Handler {
    /// Lists the members in the configuration of this server. Needs no leader.
    pub(super) async fn member_list(&self, (): ()) -> Result<MemberListResponse, Status> {
        let cluster = &self.server().cluster;
        let (status, revision) = self.own_status().await?;
        let urls = cluster.urls_of(&status.members).await;
        let scheme = if cluster.peers.tls.is_some() { "https" } else { "http" };
        let member = |MemberStatus { id, role, address, .. }: &MemberStatus| Member {
            id: id.0.into(),
            name: format!("server-{id}"),
            peer_urls: address.iter().map(|address| format!("{scheme}://{address}")).collect(),
            client_urls: urls.get(id).cloned().unwrap_or_default(),
            is_learner: is_learner(*role),
        };
        Ok(MemberListResponse { header: self.header(revision), members: status.members.iter().map(member).collect() })
    }

    /// Returns the status of this server. Needs no leader.
    pub(super) async fn status(&self, (): ()) -> Result<StatusResponse, Status> {
        let (status, revision) = self.own_status().await?;
        // As in etcd, `errors` lists a missing leader and the alarms. A write stall would otherwise look like health.
        let is_stalled = matches!(status.readiness, Readiness::DiskStalled | Readiness::CommitStalled);
        let stall = if is_stalled { Some(status.readiness.to_string()) } else { None };
        let no_leader = if status.leader.is_none() { Some(error::no_leader().message().to_owned()) } else { None };
        let alarms = Alarm::all_of(&status).map(|alarm| format!("memberID:{} alarm:{} ", status.id, alarm.name()));
        // The file of etcd is never empty, so `etcdctl endpoint status` divides by its size.
        let size = signed(status.state_bytes.unwrap_or(0).max(1));
        Ok(StatusResponse {
            header: self.header(revision),
            version: SERVER_VERSION.into(),
            db_size: size,
            leader: status.leader.map_or(0, |id| id.0.into()),
            raft_index: status.commit_index.0,
            raft_term: status.term.0,
            raft_applied_index: status.last_applied.0,
            errors: no_leader.into_iter().chain(alarms).chain(stall).collect(),
            db_size_in_use: size,
            is_learner: status.members.iter().any(|member| member.id == status.id && is_learner(member.role)),
            db_size_quota: self.server().store.inbox.options().limits.max_state_bytes.map_or(0, signed),
        })
    }

    /// Returns the Raft status of this server, and the revision of its store. Needs no leader.
    pub(super) async fn own_status(&self) -> Result<(raft_core::status::Status, u64), LocalError> {
        let revision = self.server().store.status(Consistency::Local).await?.revision;
        let status = self.server().cluster.status.borrow().clone();
        Ok((status.ok_or(Error::NotApplied(Rejection::Recovering))?, revision))
    }
}

impl ClusterView {
    /// Creates the view, and starts the tasks that follow the status. `urls` are the client URLs of this server.
    pub(super) fn start(inbox: &Inbox, urls: Vec<String>, mut peers: ClientOptions) -> Self {
        peers.deadline = ASK_TIME_MAX;
        let id = inbox.options().id;
        let (sender, is_leaderless) = watch::channel(false);
        let leader = follow_leader(inbox.status(), inbox.options().election_timeout * LEADERLESS_TIMEOUTS, sender);
        inbox.spawn(|| leader);
        let local_reads = LocalReads::start(inbox);
        let urls = MemberUrls { by_member: Arc::new(Mutex::new([(id, urls)].into())), asked: None }.into();
        Self { id, inbox: inbox.clone(), status: inbox.status(), is_leaderless, local_reads, peers, urls }
    }

    /// Returns the header of a response. The id of the cluster is that of its lineage, which a restore or a forced
    /// recovery changes.
    pub(super) fn header(&self, revision: u64) -> ResponseHeader {
        let (cluster_id, raft_term) = self.status.borrow().as_ref().map_or((0, 0), |it| (it.lineage.0, it.term.0));
        ResponseHeader { cluster_id, member_id: self.id.0.into(), revision: signed(revision), raft_term }
    }

    /// Succeeds if this server may answer from its own state, without asking the leader. Waits a few seconds for that
    /// after a start.
    pub(super) async fn caught_up(&self) -> Result<(), Status> {
        if self.local_reads.are_allowed().map_err(LocalError::Server)? {
            return Ok(());
        }
        let became_ready = Box::pin(timeout(CATCH_UP_WAIT, self.local_reads.caught_up())).await;
        if became_ready == Ok(true) { Ok(()) } else { Err(error::no_leader()) }
    }

    /// Ends once this server has had no leader for longer than an election usually takes.
    pub(super) async fn leader_lost(&self) {
        drop(self.is_leaderless.clone().wait_for(|is_leaderless| *is_leaderless).await);
    }

    /// Whether [`leader_lost`](Self::leader_lost) would end at once.
    pub(super) fn is_leaderless(&self) -> bool {
        *self.is_leaderless.borrow()
    }

    /// Returns the client URLs of the members. The configuration has only the addresses that servers use among each
    /// other, so this asks each member, unless the cache is fresh.
    async fn urls_of(&self, members: &[MemberStatus]) -> BTreeMap<NodeId, Vec<String>> {
        let mut urls = self.urls.lock().await;
        if urls.asked.is_none_or(|asked| asked.elapsed() >= ASK_INTERVAL) {
            let others = members.iter().filter(|member| member.id != self.id);
            let requests = others.filter_map(|member| self.ask_for_urls(member, &urls));
            // The requests continue after this wait, so that a later call has the URLs of a distant or busy member.
            drop(timeout(ASK_WAIT, join_all(requests)).await);
            urls.asked = Some(Instant::now());
        }
        lock(&urls.by_member).clone()
    }

    /// Starts a task that asks one member for its client URLs, over our own protocol, and stores them in `cache`. Returns
    /// `None` if the member has no address.
    fn ask_for_urls(&self, member: &MemberStatus, cache: &MemberUrls) -> Option<JoinHandle<()>> {
        let id = member.id;
        let mut client = Client::new([(id, member.address.as_ref()?)], self.peers.clone());
        let by_member = Arc::clone(&cache.by_member);
        Some(spawn_local(async move {
            if let Ok(response) = client.ask(id, &codec::encode(&StoreRequest::EtcdUrls)).await
                && let Ok(urls) = codec::decode(&response)
            {
                lock(&by_member).insert(id, urls);
            }
        }))
    }
}

/// Sets `is_leaderless` once this server has had no leader for `grace_period`, and clears it when a leader appears.
///
/// The flag ends the calls that require a leader. An ordinary failover must not end such watches, because Kubernetes
/// would list all objects again.
async fn follow_leader(mut status: StatusWatch, grace_period: Duration, is_leaderless: watch::Sender<bool>) {
    let has_leader = |status: &Option<raft_core::status::Status>| status.as_ref().is_some_and(|it| it.leader.is_some());
    while status.wait_for(|status| !has_leader(status)).await.is_ok() {
        let found_leader = matches!(timeout(grace_period, status.wait_for(has_leader)).await, Ok(Ok(_)));
        if !found_leader {
            is_leaderless.send_replace(true);
            // The wait fails only if the server has stopped.
            if status.wait_for(has_leader).await.is_err() {
                return;
            }
            is_leaderless.send_replace(false);
        }
    }
}

/// The release whose behaviour this port follows. Clients select features by it, and kubeadm 1.34 refuses one
/// below 3.5.24. `.ci/full etcd_3_5` compares the port with it.
pub(super) const SERVER_VERSION: &str = "3.5.30";
pub(super) const CLUSTER_VERSION: &str = "3.5.0";

/// The grace period of `follow_leader`, in election timeouts. It leaves room for a failover that needs more than one
/// election.
const LEADERLESS_TIMEOUTS: u32 = 6;

/// How long a local read waits for a restarted server to catch up. After that it fails, and the client can try another
/// server.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);

/// How long the cached URLs are fresh. MemberList needs no user, so this also limits the requests that any client can
/// cause.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// The deadline of a request to another member. With TLS it needs four round trips, which may each take a second.
const ASK_TIME_MAX: Duration = Duration::from_secs(5);

/// How long MemberList waits for the other members. It is short, because a member that is down causes this delay.
const ASK_WAIT: Duration = Duration::from_millis(500);
