//! The health probes and the metrics of a server, for Kubernetes, load balancers and Prometheus.
//!
//! This file decides the responses, and contains no HTTP server. The etcd port, or an HTTP server of the program,
//! passes the path of each request to [`Monitor::respond`]. The paths and formats are those of etcd, so that existing
//! probes and alerts work.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use raft_core::error::Refusal;
use raft_core::status::{Readiness, Status};
use raft_net_tcp::{Error, Inbox, Rejection, ServerError, Tcp};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::local::StoreMachine;

#[cfg(feature = "etcd")]
pub(crate) mod calls;
mod help;
mod metrics;

/// Answers the requests of monitoring systems, as etcd does. The etcd port has one; create another for an HTTP server
/// of your own.
///
/// | path | response |
/// |---|---|
/// | `/livez` | 200 while the server runs or repairs its files |
/// | `/readyz` | 200 while it has a leader, has caught up and takes part in writes, else 503 with the reason |
/// | `/health` | the same in JSON, but an alarm also gives 503, unless `exclude` names it. `serializable=true` needs no leader |
/// | `/metrics` | numbers for Prometheus |
#[derive(Clone)]
pub struct Monitor {
    inbox: Inbox,
    tcp: Tcp,
    recorded: Option<RecordedMetrics>,
}

/// Returns what the program's recorder for the crate `metrics` has collected, in the text format of Prometheus.
pub type RecordedMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// An HTTP response of a [`Monitor`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitorResponse {
    /// Whether the status is 200. Otherwise it is 503.
    pub is_ok: bool,
    /// The header `Content-Type`.
    pub content_type: &'static str,
    /// The text of the response. It contains no keys or values of the store.
    pub body: String,
}

/// A condition that etcd reports as an alarm. Here it lasts exactly as long as its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alarm {
    /// The disk or the quota is full.
    NoSpace,
    /// The states of the servers differ.
    Corrupt,
}

impl Monitor {
    /// The upper bounds of the buckets for durations, in seconds, as in etcd.
    pub const DURATION_BUCKETS: [f64; 14] =
        [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

    /// Creates a monitor for a server from [`spawn`](crate::spawn). Without `recorded`, there are only the metrics of
    /// the store and of its ports, not [those of the server](raft_net_tcp#metrics).
    #[must_use]
    pub fn new(inbox: Inbox, tcp: Tcp, recorded: Option<RecordedMetrics>) -> Self {
        help::describe_recorded_metrics();
        metrics::register_rare_events();
        Self { inbox, tcp, recorded }
    }

    /// Answers a GET request, or returns `None` for another path. `query` is the part of the URL after `?`.
    pub async fn respond(&self, path: &str, query: &str) -> Option<MonitorResponse> {
        let text = match path {
            "/livez" => in_time(self.check_live()).await.map(|()| "ok\n".into()),
            "/readyz" => in_time(self.check_ready()).await.map(|()| "ok\n".into()),
            "/metrics" => in_time(self.metrics()).await,
            "/health" => return Some(health_response(in_time(self.check_health(query)).await)),
            _ => return None,
        };
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        Some(MonitorResponse { is_ok: text.is_ok(), content_type, body: text.unwrap_or_else(|reason| reason + "\n") })
    }

    /// Checks that the event loop responds. A server that opens or repairs its files passes too, because a failed
    /// liveness probe would get it killed.
    async fn check_live(&self) -> Result<(), Error> {
        if self.is_recovering() { Ok(()) } else { self.status().await.map(drop) }
    }

    async fn check_ready(&self) -> Result<(), String> {
        readiness(&self.settled_status().await?)
    }

    /// Checks for alarms, and then for readiness. The errors for an alarm and for a missing leader are those of etcd.
    async fn check_health(&self, query: &str) -> Result<(), String> {
        let has = |name, value| query.split('&').any(|pair| pair.split_once('=') == Some((name, value)));
        let is_excluded = |alarm: &Alarm| has("exclude", alarm.name());
        if let Some(alarm) = self.inbox.status().borrow().iter().flat_map(Alarm::all_of).find(|it| !is_excluded(it)) {
            return Err(format!("ALARM {}", alarm.name()));
        }

        // Older releases of kubeadm use this as the liveness probe, so it must not depend on a leader.
        if has("serializable", "true") {
            return self.check_live().await.map_err(|error| error.to_string());
        }
        match self.settled_status().await? {
            Status { readiness: Readiness::NoLeader, .. } => Err("RAFT NO LEADER".into()),
            status => readiness(&status),
        }
    }

    /// Returns all metrics, in the text format of Prometheus.
    async fn metrics(&self) -> Result<String, Error> {
        /// Unauthenticated clients may ask for the metrics, so rendering them may occupy only one thread.
        static THREAD: Semaphore = Semaphore::const_new(1);
        self.check_running()?;
        let status = self.tcp.status(&self.inbox).await?;
        self.inbox.record_gauges();
        // If the state machine is busy or cannot be read, only the metrics of the store are left out.
        let read = |store: &StoreMachine| (store.machine().status(), store.machine().lease_count());
        let store = timeout(SHORT_WAIT, self.inbox.read_local(read)).await;
        let text = metrics::of_status(&status, store.ok().and_then(Result::ok));
        #[cfg(feature = "etcd")]
        let text = text + &calls::text();

        let recorded = self.recorded.clone();
        let thread = THREAD.acquire().await;
        let rendered = spawn_blocking(move || {
            // The permit is held until the text is complete, even if the client has left.
            let _thread = thread;
            let recorded_text = recorded.map(|render| render()).unwrap_or_default();
            metrics::with_names_of_etcd(&(text + &recorded_text))
        });
        rendered.await.map_err(|_| ServerError::ShutDown.into())
    }

    /// Returns the status, after a short wait if the server is catching up. After an election, a server needs a few
    /// ticks to confirm that it has caught up. That must not fail a probe.
    async fn settled_status(&self) -> Result<Status, String> {
        let is_settled = |it: &Option<Status>| it.as_ref().is_none_or(|it| it.readiness != Readiness::CatchingUp);
        drop(timeout(SHORT_WAIT, self.inbox.status().wait_for(is_settled)).await);
        self.status().await.map_err(|error| error.to_string())
    }

    /// Asks the event loop for the status. The published status would not reveal a server that is blocked.
    async fn status(&self) -> Result<Status, Error> {
        self.check_running()?;
        self.inbox.inspect(|server| server.status()).await
    }

    /// Fails while the server opens or repairs its files. A request to the event loop would wait until that is
    /// complete.
    fn check_running(&self) -> Result<(), Rejection> {
        if self.is_recovering() { Err(Rejection::Recovering) } else { Ok(()) }
    }

    /// Whether the server opens or repairs its files. It publishes no status meanwhile.
    fn is_recovering(&self) -> bool {
        self.inbox.status().borrow().is_none()
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").field("inbox", &self.inbox).finish_non_exhaustive()
    }
}

impl Alarm {
    /// Returns the alarms of a server with this status.
    pub(crate) fn all_of(status: &Status) -> impl Iterator<Item = Self> + use<> {
        let is_full = !status.has_free_space || status.growth_refusal.as_ref().is_some_and(lacks_space);
        let is_corrupt = status.readiness == Readiness::StatesDiffer;
        let no_space = if is_full { Some(Self::NoSpace) } else { None };
        let corrupt = if is_corrupt { Some(Self::Corrupt) } else { None };
        no_space.into_iter().chain(corrupt)
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// Whether a write was refused because a disk or the quota is full.
pub(crate) const fn lacks_space(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::DiskFull | Refusal::QuotaExceeded { .. })
}

/// Formats the result of `/health` as etcd's JSON.
fn health_response(checked: Result<(), String>) -> MonitorResponse {
    let is_ok = checked.is_ok();
    // The reason becomes a JSON string, so each character that would need an escape is replaced.
    let needs_escape = |c: char| c.is_control() || "\"\\".contains(c);
    let reason = checked.err().unwrap_or_default().replace(needs_escape, " ");
    let body = format!(r#"{{"health":"{is_ok}","reason":"{reason}"}}"#);
    MonitorResponse { is_ok, content_type: "application/json", body }
}

/// Returns the reason why a server with this status is not ready, if there is one.
fn readiness(status: &Status) -> Result<(), String> {
    match status {
        Status { fault: Some(fault), .. } => Err(fault.to_string()),
        Status { readiness: Readiness::Ready, .. } => Ok(()),
        Status { readiness, .. } => Err(readiness.to_string()),
    }
}

/// Runs a check for at most [`RESPONSE_TIME_MAX`], and turns its error into the text of a response.
async fn in_time<T>(check: impl Future<Output = Result<T, impl fmt::Display>>) -> Result<T, String> {
    let checked = timeout(RESPONSE_TIME_MAX, check).await.map_err(|_| "the server does not respond")?;
    checked.map_err(|reason| reason.to_string())
}

/// The wait for something that a response can do without. It is half of the second for which a probe of Kubernetes
/// waits by default.
const SHORT_WAIT: Duration = Duration::from_millis(500);

/// After this time, a request gets 503. Otherwise the requests to a blocked server would pile up.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);
