//! The call Status, and the view of the cluster that all calls share.
//!
//! `ClusterView` follows the Raft status of this server. It provides the header of each response, and tells a call
//! whether this server has a leader and has caught up. `cluster/members.rs` lists the members, and
//! `cluster/changes.rs` has the calls that change them.

use std::time::Duration;

use raft_core::NodeId;
use raft_core::status::Readiness;
use raft_net_tcp::{ClientOptions, Error, Inbox, Rejection, StatusWatch};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tonic::Status;

use super::kv::signed;
use super::messages::{DowngradeInfo, ResponseHeader, StatusResponse};
use super::{Handler, error};
use crate::local::local_reads::LocalReads;
use crate::local::{Consistency, LocalError};
use crate::monitor::{Alarm, is_learner};

mod changes;
mod members;

use members::{ASK_TIME_MAX, Inquiry};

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
    /// The client URLs of this server.
    urls: Vec<String>,
    /// The lock lets only one call ask the other members for theirs.
    inquiry: Mutex<Inquiry>,
}

impl Handler {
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
            leader: status.leader.map_or(0, |id| id.0),
            raft_index: status.commit_index.0,
            raft_term: status.term.0,
            raft_applied_index: status.last_applied.0,
            errors: no_leader.into_iter().chain(alarms).chain(stall).collect(),
            db_size_in_use: size,
            is_learner: status.members.iter().any(|member| member.id == status.id && is_learner(member.role)),
            storage_version: CLUSTER_VERSION.into(),
            db_size_quota: self.server().store.inbox.options().limits.max_state_bytes.map_or(0, signed),
            // etcd always sends this field, so a client may dereference it without a check.
            downgrade_info: Some(DowngradeInfo { enabled: false }),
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
        let inquiry = Mutex::default();
        Self { id, inbox: inbox.clone(), status: inbox.status(), is_leaderless, local_reads, peers, urls, inquiry }
    }

    /// Returns the header of a response. The id of the cluster is that of its lineage, which a restore or a forced
    /// recovery changes.
    pub(super) fn header(&self, revision: u64) -> ResponseHeader {
        let (cluster_id, raft_term) = self.status.borrow().as_ref().map_or((0, 0), |it| (it.lineage.0, it.term.0));
        ResponseHeader { cluster_id, member_id: self.id.0, revision: signed(revision), raft_term }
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

/// The etcd release that this port reports. Clients select features by it, and with `RejectOldCluster`, the Go client
/// of etcd 3.7 refuses anything older than 3.6. Reporting 3.7 would promise RangeStream, which this port lacks.
pub(super) const SERVER_VERSION: &str = "3.6.17";

/// The version of the cluster and of its storage. In etcd, the patch level of both is always 0.
pub(super) const CLUSTER_VERSION: &str = "3.6.0";

/// The grace period of `follow_leader`, in election timeouts. It leaves room for a failover that needs more than one
/// election.
const LEADERLESS_TIMEOUTS: u32 = 6;

/// How long a local read waits for a restarted server to catch up. After that it fails, and the client can try another
/// server.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);
