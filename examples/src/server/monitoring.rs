//! `server --http`: the state of a server for monitoring systems.
//!
//! | path | response |
//! |---|---|
//! | `/` | the page of the demo, read-only; `/state` has its data |
//! | `/livez`, `/readyz`, `/health`, `/metrics` | see [`Monitor`] |
//! | `/stoppable` | 200 if the cluster continues without it, else 503 with the reason |
//! | `/status` | the same JSON as `client status` |

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusBuilder;
use raft_net_kv::RecordedMetrics;
use raft_net_kv::internals::{Monitor, MonitorResponse};
use raft_net_tcp::{ClientOptions, Rejection, ServerStatus};
use tokio::time::sleep;

use crate::client::execute::status_json;
use crate::common::system::resident_bytes;
use crate::demo::web::read_only;
use crate::server::Server;

type HttpResult<T> = Result<T, (StatusCode, String)>;

/// Collects the metrics of this process from now on.
pub(crate) fn record_metrics() -> Result<RecordedMetrics, String> {
    let builder = PrometheusBuilder::new().set_buckets(&Monitor::DURATION_BUCKETS);
    let recorded = builder.and_then(PrometheusBuilder::install_recorder).map_err(|error| error.to_string())?;
    let rendered = recorded.clone();
    tokio::spawn(async move {
        loop {
            sleep(UPKEEP_INTERVAL).await;
            recorded.run_upkeep();
        }
    });
    let started = UNIX_EPOCH.elapsed().ok();
    Ok(Arc::new(move || process_metrics(started) + &rendered.render()))
}

/// Returns the gauges of this process, under the names that the libraries of Prometheus use. `started` is a Unix time.
fn process_metrics(started: Option<Duration>) -> String {
    let gauges = [
        ("process_resident_memory_bytes", "The physical memory of this process.", resident_bytes()),
        (
            "process_start_time_seconds",
            "The Unix time at which the server started.",
            started.map(|time| time.as_secs()),
        ),
    ];
    let text = |(name, help, value): (&str, &str, Option<u64>)| {
        Some(format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {}\n", value?))
    };
    gauges.into_iter().filter_map(text).collect()
}

/// Serves the state on this address, from a thread of its own. The page reaches the other servers as a client with these options.
pub(crate) fn start(
    address: SocketAddr,
    server: Server,
    client: ClientOptions,
    recorded: Option<RecordedMetrics>,
) -> Result<(), String> {
    let monitor = Monitor::new(server.raft.inbox().clone(), server.tcp.clone(), recorded);
    let (page, observe) = read_only::page(server.clone(), client);
    let router = Router::new()
        .route("/stoppable", get(stoppable))
        .route("/status", get(async |server| status(server).await.map(|status| Json(status_json(&status)))))
        .route("/{probe}", get(probe).with_state(monitor))
        .with_state(server)
        .merge(page);
    let background = async move || {
        tokio::spawn(observe);
        std::future::pending().await
    };
    crate::serve_http(address, router, background).map_err(|error| format!("--http cannot use {address}: {error}"))
}

async fn probe(monitor: State<Monitor>, uri: Uri) -> Result<impl IntoResponse, StatusCode> {
    let response = monitor.respond(uri.path(), uri.query().unwrap_or_default()).await;
    let MonitorResponse { is_ok, content_type, body } = response.ok_or(StatusCode::NOT_FOUND)?;
    Ok((if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, [(CONTENT_TYPE, content_type)], body))
}

async fn status(server: State<Server>) -> HttpResult<ServerStatus> {
    check_running(&server)?;
    server.status().await.map_err(unavailable)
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
