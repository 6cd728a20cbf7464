//! `server --http`: the state of a server for monitoring systems.
//!
//! | path | response |
//! |---|---|
//! | `/livez` | 200 while the server runs or repairs its files |
//! | `/readyz` | 200 while it has a leader and works, else 503 with the reason |
//! | `/status` | the same JSON as `client status` |
//! | `/metrics` | numbers for Prometheus, with the names of etcd where there is an equal one |

use std::fmt::Write as _;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use metrics_exporter_prometheus::PrometheusBuilder;
use raft_core::{RoleName, Status};
use raft_kv::KvMachine;
use raft_net_tcp::EngineHandle;
use raft_net_tcp::protocol::{MemberRole, ServerStatus};
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::execute::status_json;

type MonitoredEngine = State<EngineHandle<KvMachine>>;

/// Serves the state on this address, from a thread of its own.
pub fn start(address: SocketAddr, engine: EngineHandle<KvMachine>) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("--http cannot use {address}: {error}");
    let listener = StdListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let recorder =
        PrometheusBuilder::new().set_buckets(&DURATION_BUCKETS).and_then(PrometheusBuilder::install_recorder);
    let recorded = recorder.map_err(|error| format!("--http: {error}"))?;
    let rendered = recorded.clone();
    let runtime = crate::runtime()?;
    let router = Router::new()
        .route("/livez", get(async |State(engine): MonitoredEngine| live(&engine).await))
        .route("/readyz", get(async |State(engine): MonitoredEngine| ready(status(&engine).await)))
        .route("/status", get(async |State(engine): MonitoredEngine| as_json(status(&engine).await)))
        .route(
            "/metrics",
            get(async move |State(engine): MonitoredEngine| {
                let raft = engine.status().borrow().clone();
                respond(status(&engine).await, |status| metrics(status, raft.as_ref()) + &rendered.render())
            }),
        )
        .with_state(engine);
    let upkeep = async move {
        loop {
            sleep(UPKEEP_INTERVAL).await;
            recorded.run_upkeep();
        }
    };
    std::thread::spawn(move || {
        runtime.spawn(upkeep);
        runtime.block_on(async { axum::serve(TcpListener::from_std(listener)?, router).await })
    });
    Ok(())
}

async fn status(engine: &EngineHandle<KvMachine>) -> Result<ServerStatus, String> {
    let server = engine.server().map_err(|error| error.to_string())?;
    server.with(|control| control.status()).await.map_err(|error| error.to_string())
}

/// A server without a state still opens or repairs its files. It must not be killed.
async fn live(engine: &EngineHandle<KvMachine>) -> Response {
    if engine.server().is_err() {
        "recovering\n".into_response()
    } else {
        respond(status(engine).await, |_| "ok\n".into())
    }
}

fn as_json(status: Result<ServerStatus, String>) -> Response {
    match status {
        Ok(status) => axum::Json(status_json(&status)).into_response(),
        Err(error) => respond(Err(error), |_| String::new()),
    }
}

fn respond(status: Result<ServerStatus, String>, text: impl FnOnce(&ServerStatus) -> String) -> Response {
    match status {
        Ok(status) => text(&status).into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

fn ready(status: Result<ServerStatus, String>) -> Response {
    respond(
        status.and_then(|status| match (&status.fault, status.leader) {
            (Some(fault), _) => Err(fault.to_string()),
            (None, None) => Err("there is no leader".into()),
            (None, Some(_)) => Ok(status),
        }),
        |_| "ok\n".into(),
    )
}

/// Interval at which recorded values are added to the histograms. Until then, each value needs memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// In seconds, as in etcd.
const DURATION_BUCKETS: [f64; 14] =
    [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

fn metrics(status: &ServerStatus, raft: Option<&Status>) -> String {
    let activity = &status.activity;
    let mut text = String::new();
    let mut add = |name: &str, kind: &str, help: &str, values: Vec<(String, u64)>| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, value) in values {
            let _ = writeln!(text, "{name}{labels} {value}");
        }
    };
    let one = |value: u64| vec![(String::new(), value)];
    add("raft_server_has_leader", "gauge", "1 if there is a leader.", one(status.leader.is_some().into()));
    let is_leader = status.role == RoleName::Leader;
    add("raft_server_is_leader", "gauge", "1 if this server leads.", one(is_leader.into()));
    add("raft_server_is_halted", "gauge", "1 if a fault has stopped this server.", one(status.fault.is_some().into()));
    add("raft_server_term", "counter", "The current term.", one(status.term.0));
    add("raft_server_proposals_committed_total", "counter", "The last committed block.", one(status.commit_index.0));
    add("raft_server_proposals_applied_total", "counter", "The last applied block.", one(status.last_applied.0));
    add(
        "raft_server_commands_applied_total",
        "counter",
        "Applied commands since the start.",
        one(activity.applied_commands),
    );
    if let Some(raft) = raft {
        add("raft_snapshot_index", "counter", "The last block of the snapshot.", one(raft.snapshot_index.0));
        let uncommitted = one(raft.uncommitted_bytes as u64);
        add("raft_server_uncommitted_bytes", "gauge", "On a leader: proposals that are not committed.", uncommitted);
    }
    add("raft_log_last_index", "counter", "The last block in the log.", one(status.last_index.0));
    add("raft_log_durable_index", "counter", "The last durable block.", one(status.persisted_index.0));
    add(
        "raft_disk_is_full",
        "gauge",
        "1 if writes are refused for lack of space.",
        one((!status.has_free_space).into()),
    );
    add(
        "raft_disks_lost",
        "gauge",
        "Known members that have lost their disks.",
        one(status.members.iter().filter(|member| member.role == MemberRole::Replaced).count() as u64),
    );
    let lag = status
        .followers
        .iter()
        .map(|(id, match_index)| (format!("{{peer=\"{id}\"}}"), status.last_index.0.saturating_sub(match_index.0)));
    add("raft_follower_lag", "gauge", "On a leader: blocks that a follower lacks.", lag.collect());
    let peers = status.members.iter().filter(|member| member.id != status.id);
    let active =
        peers.map(|member| (format!("{{peer=\"{}\"}}", member.id), status.connected.contains(&member.id).into()));
    add("raft_network_active_peers", "gauge", "1 if the member is connected.", active.collect());
    let sent = activity.sent.iter().flat_map(|(id, sent)| {
        sent.by_kind().map(|(kind, count)| (format!("{{peer=\"{id}\",kind=\"{kind}\"}}"), count))
    });
    add("raft_network_peer_sent_messages_total", "counter", "Messages sent to a server.", sent.collect());
    text
}
