//! `server --http`: the state of a server for monitoring systems.
//!
//! | path | response |
//! |---|---|
//! | `/` | the page of the demo, read-only; `/state` has its data |
//! | `/livez` | 200 while the server runs or repairs its files |
//! | `/readyz` | 200 while it has a leader and has caught up, else 503 with the reason |
//! | `/stoppable` | 200 if the cluster continues without it, else 503 with the reason |
//! | `/status` | the same JSON as `client status` |
//! | `/metrics` | numbers for Prometheus, with the names of etcd where there is an equal one |

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusBuilder;
use raft_core::NodeId;
use raft_core::status::{Readiness, RoleName, Status};
use raft_kv::store::StoreStatus;
use raft_net_tcp::{ClientOptions, Rejection, ServerStatus};
use tokio::time::sleep;

use crate::client::execute::{lost_disks, status_json};
use crate::demo::web::read_only;
use crate::server::Server;

type HttpResult<T> = Result<T, (StatusCode, String)>;

/// Serves the state on this address, from a thread of its own. The page reaches the other servers as a client with these options.
pub(crate) fn start(address: SocketAddr, server: Server, client: ClientOptions) -> Result<(), String> {
    let recorder =
        PrometheusBuilder::new().set_buckets(&DURATION_BUCKETS).and_then(PrometheusBuilder::install_recorder);
    let recorded = recorder.map_err(|error| format!("--http: {error}"))?;
    let rendered = recorded.clone();
    let all_metrics = async move |server: State<Server>| {
        let raft = server.raft.status().borrow().clone();
        let quota = server.raft.inbox().options().limits.max_state_bytes;
        let status = status(server.clone()).await?;
        let store = server.raft.read_local(|store| store.machine().status()).await.ok();
        HttpResult::Ok(metrics(&status, raft.as_ref(), store, quota) + &rendered.render())
    };
    let (page, observe) = read_only::page(server.clone(), client);
    let router = Router::new()
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/stoppable", get(stoppable))
        .route("/status", get(async |server| status(server).await.map(|status| Json(status_json(&status)))))
        .route("/metrics", get(all_metrics))
        .with_state(server)
        .merge(page);
    let upkeep = async move || {
        tokio::spawn(observe);
        loop {
            sleep(UPKEEP_INTERVAL).await;
            recorded.run_upkeep();
        }
    };
    crate::serve_http(address, router, upkeep).map_err(|error| format!("--http cannot use {address}: {error}"))
}

async fn status(server: State<Server>) -> HttpResult<ServerStatus> {
    check_running(&server)?;
    server.status().await.map_err(unavailable)
}

/// A server without a state still opens or repairs its files. It must not be killed.
async fn live(server: State<Server>) -> HttpResult<&'static str> {
    if server.raft.status().borrow().is_none() { Ok("recovering\n") } else { status(server).await.map(|_| "ok\n") }
}

/// Asks the event loop, because the published status of a blocked server is out of date.
async fn ready(server: State<Server>) -> HttpResult<&'static str> {
    check_running(&server)?;
    match server.raft.inbox().inspect(|server| server.status()).await.map_err(unavailable)? {
        Status { fault: Some(fault), .. } => Err(unavailable(fault)),
        Status { readiness: Readiness::Ready, .. } => Ok("ok\n"),
        Status { readiness, .. } => Err(unavailable(readiness)),
    }
}

async fn stoppable(server: State<Server>) -> HttpResult<&'static str> {
    check_running(&server)?;
    server.raft.check_stoppable().await.map(|()| "ok\n").map_err(unavailable)
}

/// A request would wait until the server has opened or repaired its files.
fn check_running(server: &Server) -> HttpResult<()> {
    if server.raft.status().borrow().is_none() { Err(unavailable(Rejection::Recovering)) } else { Ok(()) }
}

fn unavailable(reason: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

/// Interval at which recorded values are added to the histograms. Until then, each value needs memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// In seconds, as in etcd.
const DURATION_BUCKETS: [f64; 14] =
    [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

fn metrics(status: &ServerStatus, raft: Option<&Status>, store: Option<StoreStatus>, quota: Option<u64>) -> String {
    let mut text = String::new();
    let mut add = |name: &str, kind: &str, help: &str, values: Vec<(String, u64)>| {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        text.extend(values.iter().map(|(labels, value)| format!("{name}{labels} {value}\n")));
    };
    let one = |value: u64| vec![(String::new(), value)];
    add("raft_server_has_leader", "gauge", "1 if there is a leader.", one(status.leader.is_some().into()));
    let is_leader = status.role == RoleName::Leader;
    add("raft_server_is_leader", "gauge", "1 if this server leads.", one(is_leader.into()));
    add("raft_server_is_halted", "gauge", "1 if a fault has stopped this server.", one(status.fault.is_some().into()));
    add("raft_server_term", "counter", "The current term.", one(status.term.0));
    add("raft_server_proposals_committed_total", "counter", "The last committed block.", one(status.commit_index.0));
    add("raft_server_proposals_applied_total", "counter", "The last applied block.", one(status.last_applied.0));
    let commands = one(status.applied_commands);
    add("raft_server_commands_applied_total", "counter", "Applied commands since the start.", commands);
    if let Some(raft) = raft {
        let is_ready = one((raft.readiness == Readiness::Ready).into());
        add("raft_server_is_ready", "gauge", "1 if this server has a leader and has caught up.", is_ready);
        add("raft_snapshot_index", "counter", "The last block of the snapshot.", one(raft.snapshot_index.0));
        let uncommitted = one(raft.uncommitted_bytes as u64);
        add("raft_server_uncommitted_bytes", "gauge", "On a leader: proposals that are not committed.", uncommitted);
    }
    if let Some(Status { state_bytes: Some(bytes), growth_refusal, .. }) = raft {
        add("raft_state_bytes", "gauge", "The memory of the keys and values.", one(*bytes));
        add("raft_state_quota_bytes", "gauge", "This server's quota for it.", quota.map(one).unwrap_or_default());
        let is_refused = one(growth_refusal.is_some().into());
        add("raft_growth_is_refused", "gauge", "1 if writes that add data are refused.", is_refused);
    }
    if let Some(StoreStatus { revision, history_bytes, revisions_lost_early, .. }) = store {
        add("raft_store_revision", "counter", "The revision of the last change.", one(revision));
        add("raft_store_history_bytes", "gauge", "The memory of the history.", one(history_bytes));
        let lost = one(revisions_lost_early);
        add("raft_store_history_lost_early_total", "counter", "Revisions that were removed for lack of space.", lost);
    }
    add("raft_log_last_index", "counter", "The last block in the log.", one(status.last_index.0));
    add("raft_log_durable_index", "counter", "The last durable block.", one(status.persisted_index.0));
    let is_full = !status.has_free_space;
    add("raft_disk_is_full", "gauge", "1 if writes are refused for lack of space.", one(is_full.into()));
    add(
        "raft_disks_lost",
        "gauge",
        "Known members that have lost their disks.",
        one(lost_disks(status).count() as u64),
    );
    let label = |id: &NodeId| format!("{{peer=\"{id}\"}}");
    let responded = status.followers.iter().map(|(id, match_index)| (label(id), match_index.is_some().into()));
    add(
        "raft_follower_has_responded",
        "gauge",
        "On a leader: 1 if a follower has responded to it.",
        responded.collect(),
    );
    let lag = status.followers.iter().filter_map(|(id, match_index)| {
        match_index.map(|index| (label(id), status.last_index.0.saturating_sub(index.0)))
    });
    add("raft_follower_lag", "gauge", "On a leader: blocks that a follower lacks, if it has responded.", lag.collect());
    let peers = status.members.iter().filter(|member| member.id != status.id);
    let active = peers.map(|member| (label(&member.id), status.connected.contains(&member.id).into()));
    add("raft_network_active_peers", "gauge", "1 if the member is connected.", active.collect());
    let sent = status.sent.iter().flat_map(|(id, sent)| {
        ServerStatus::MESSAGE_KINDS.map(|kind| format!("{{peer=\"{id}\",kind=\"{kind}\"}}")).into_iter().zip(*sent)
    });
    add("raft_network_peer_sent_messages_total", "counter", "Messages sent to a server.", sent.collect());
    text
}
