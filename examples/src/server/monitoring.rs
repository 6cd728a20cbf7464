//! `server --http`: the state of a server for monitoring systems.
//!
//! | path | response |
//! |---|---|
//! | `/` | the page of the demo, read-only; `/state` has its data |
//! | `/livez`, `/readyz`, `/stoppable`, `/metrics` | see [`Monitor`] |
//! | `/health`, and the paths below `/livez` and `/readyz` | see [`StoreMonitor`] |
//! | `/status` | the same JSON as `client status` |

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusBuilder;
use raft_net_kv::RecordedMetrics;
use raft_net_kv::internals::StoreMonitor;
use raft_net_tcp::{ClientOptions, Monitor, Rejection, ServerStatus};
use tokio::time::sleep;

use crate::client::execute::status_json;
use crate::common::system::resident_bytes;
use crate::demo::web::read_only;
use crate::server::Server;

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
    Ok(Arc::new(move || memory_gauge() + &rendered.render()))
}

/// Returns the memory of this process, under the name that the libraries of Prometheus use.
fn memory_gauge() -> String {
    const NAME: &str = "process_resident_memory_bytes";
    let Some(bytes) = resident_bytes() else { return String::new() };
    format!("# HELP {NAME} The physical memory that this process uses.\n# TYPE {NAME} gauge\n{NAME} {bytes}\n")
}

/// Serves the state on this address, from a thread of its own. The page reaches the other servers as a client with these options.
pub(crate) fn start(
    address: SocketAddr,
    server: Server,
    client: ClientOptions,
    recorded: Option<RecordedMetrics>,
) -> Result<(), String> {
    let monitor = StoreMonitor::new(server.raft.inbox().clone(), server.tcp.clone(), recorded);
    let (page, observe) = read_only::page(server.clone(), client);
    let router = Router::new()
        .route("/status", get(async |server| status(server).await.map(|status| Json(status_json(&status)))))
        .route(
            "/{*probe}",
            get(async move |uri: Uri| monitor.respond(uri.path(), uri.query().unwrap_or_default()).await),
        )
        .with_state(server)
        .merge(page);
    let background = async move || {
        tokio::spawn(observe);
        std::future::pending().await
    };
    crate::serve_http(address, router, RESPONSE_TIME_MAX, background)
        .map_err(|error| format!("--http cannot use {address}: {error}"))
}

async fn status(server: State<Server>) -> Result<ServerStatus, (StatusCode, String)> {
    // A request would wait until the server has opened or repaired its files.
    if server.raft.status().borrow().is_none() {
        return Err(unavailable(Rejection::Recovering));
    }
    server.status().await.map_err(|error| unavailable(error.redacted_message()))
}

fn unavailable(reason: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

/// Interval at which recorded values are added to the histograms. Until then, each value needs memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Longer than the 10 s for which Prometheus waits by default.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(15);
