//! Adds etcd's `/health`, and the metrics of the store, to the probes of [`Monitor`].
//!
//! The paths, formats and names are those of etcd, so that existing probes and alerts work.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use raft_core::error::Refusal;
use raft_core::status::{MemberRole, Readiness, Status};
use raft_net_tcp::{Error, Inbox, Monitor, Rejection, Tcp};
use tokio::time::timeout;

use crate::local::StoreMachine;
use crate::local::local_reads::LocalReads;

#[cfg(feature = "etcd")]
pub(crate) mod calls;
mod metrics;

/// Answers the paths of a [`Monitor`], and `/health`. That is `/readyz` in JSON, but an alarm also gives 503, unless
/// `exclude` names it. With `serializable=true`, it needs no leader. etcd's individual checks, such as
/// `/readyz/serializable_read`, work too.
///
/// The etcd port has one; create another for an HTTP server of your own.
#[derive(Clone)]
pub struct StoreMonitor {
    monitor: Monitor,
    inbox: Inbox,
    local_reads: LocalReads,
    tcp: Tcp,
    recorded: Option<RecordedMetrics>,
}

/// Returns what the program's recorder for the crate `metrics` has collected, in the text format of Prometheus.
pub type RecordedMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// A condition that etcd reports as an alarm. Here it lasts exactly as long as its cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alarm {
    /// The disk or the quota is full.
    NoSpace,
    /// The states of the servers differ.
    Corrupt,
}

impl StoreMonitor {
    /// Creates a monitor for a server from [`spawn`](crate::spawn). Without `recorded`, there are only the metrics of
    /// the store and of its ports, not [those of the server](raft_net_tcp#metrics).
    #[must_use]
    pub fn new(inbox: Inbox, tcp: Tcp, recorded: Option<RecordedMetrics>) -> Self {
        metrics::describe_recorded_metrics();
        Self { monitor: inbox.clone().into(), local_reads: LocalReads::start(&inbox), inbox, tcp, recorded }
    }

    /// Answers a GET request. `query` is the part of the URL after `?`. No response has keys or values of the store.
    pub async fn respond(&self, path: &str, query: &str) -> Response<String> {
        match path {
            "/health" => health_response(self.check_health(query).await),
            "/metrics" => self.metrics().await,
            "/livez/serializable_read" => self.monitor.respond("/livez").await,
            "/readyz/linearizable_read" => self.monitor.respond("/readyz").await,
            "/readyz/serializable_read" => self.live_unless(self.local_read_failure()).await,
            "/readyz/data_corruption" => self.live_unless(self.corruption()).await,
            "/readyz/non_learner" => self.live_unless(self.lack_of_vote()).await,
            // A server whose state is disputed refuses local reads, so this includes the check for corruption.
            "/readyz" if has_parameter(query, "exclude", "linearizable_read") => {
                self.live_unless(self.local_read_failure()).await
            }
            _ => self.monitor.respond(path).await,
        }
    }

    /// Answers with 503 if a check has failed, and otherwise like `/livez`: a blocked server's status may be out of
    /// date.
    async fn live_unless(&self, failure: Option<String>) -> Response<String> {
        match failure {
            Some(reason) => unavailable(Response::new(reason + "\n")),
            None => self.monitor.respond("/livez").await,
        }
    }

    fn local_read_failure(&self) -> Option<String> {
        match self.local_reads.are_allowed() {
            Ok(true) => None,
            Ok(false) => Some(Readiness::CatchingUp.to_string()),
            Err(error) => Some(error.redacted_message()),
        }
    }

    fn corruption(&self) -> Option<String> {
        let alarm = self.inbox.status().borrow().iter().flat_map(Alarm::all_of).find(|alarm| *alarm == Alarm::Corrupt);
        alarm.map(|alarm| format!("alarm activated: {}", alarm.name()))
    }

    fn lack_of_vote(&self) -> Option<String> {
        let is_voter = |status: &Status| status.members.iter().any(|it| it.id == status.id && !is_learner(it.role));
        if self.inbox.status().borrow().as_ref().is_some_and(is_voter) {
            None
        } else {
            Some("this server is not a voter".into())
        }
    }

    /// Checks for alarms, and then for readiness. The errors for an alarm and for a missing leader are those of etcd.
    async fn check_health(&self, query: &str) -> Result<(), String> {
        let has = |name, value| has_parameter(query, name, value);
        let is_excluded = |alarm: &Alarm| has("exclude", alarm.name());
        if let Some(alarm) = self.inbox.status().borrow().iter().flat_map(Alarm::all_of).find(|it| !is_excluded(it)) {
            return Err(format!("ALARM {}", alarm.name()));
        }

        // Older releases of kubeadm use this as the liveness probe, so it must not depend on a leader.
        let probe = self.monitor.respond(if has("serializable", "true") { "/livez" } else { "/readyz" }).await;
        match probe.body().trim_end() {
            _ if probe.status().is_success() => Ok(()),
            reason if reason == Readiness::NoLeader.to_string() => Err("RAFT NO LEADER".into()),
            reason => Err(reason.into()),
        }
    }

    /// Returns all metrics, in the text format of Prometheus.
    async fn metrics(&self) -> Response<String> {
        let own = match timeout(STATUS_WAIT, self.metrics_of_store()).await {
            Ok(Ok(text)) => text,
            Ok(Err(error)) => return unavailable(Response::new(error.redacted_message() + "\n")),
            Err(_) => return unavailable(Response::new("the server does not respond\n".into())),
        };
        let recorded = self.recorded.clone();
        let render = move || {
            let recorded = recorded.as_ref().map(|render| render()).unwrap_or_default();
            metrics::with_names_of_etcd(&(own.clone() + &recorded))
        };
        self.monitor.clone().with_metrics(render).respond("/metrics").await
    }

    /// Returns the metrics that no recorder has.
    async fn metrics_of_store(&self) -> Result<String, Error> {
        // The server opens or repairs its files, and would respond only after that.
        if self.inbox.status().borrow().is_none() {
            return Err(Rejection::Recovering.into());
        }
        let status = self.tcp.status(&self.inbox).await?;
        // If the state machine is busy or cannot be read, only the metrics of the store are left out.
        let read = |store: &StoreMachine| (store.machine().status(), store.machine().lease_count());
        let store = timeout(STORE_WAIT, self.inbox.read_local(read)).await;
        let text = metrics::of_status(&status, store.ok().and_then(Result::ok));
        #[cfg(feature = "etcd")]
        let text = text + &calls::text();
        Ok(text)
    }
}

impl fmt::Debug for StoreMonitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreMonitor").field("inbox", &self.inbox).finish_non_exhaustive()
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

/// Maps our roles to the two of etcd. A member that is leaving still votes.
pub(crate) const fn is_learner(role: MemberRole) -> bool {
    !matches!(role, MemberRole::Voter | MemberRole::Leaving)
}

fn has_parameter(query: &str, name: &str, value: &str) -> bool {
    query.split('&').any(|pair| pair.split_once('=') == Some((name, value)))
}

/// Formats the result of `/health` as etcd's JSON.
fn health_response(checked: Result<(), String>) -> Response<String> {
    let is_ok = checked.is_ok();
    // The reason becomes a JSON string, so each character that would need an escape is replaced.
    let needs_escape = |c: char| c.is_control() || "\"\\".contains(c);
    let reason = checked.err().unwrap_or_default().replace(needs_escape, " ");
    let response = json_response(format!(r#"{{"health":"{is_ok}","reason":"{reason}"}}"#));
    if is_ok { response } else { unavailable(response) }
}

fn unavailable(mut response: Response<String>) -> Response<String> {
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

pub(crate) fn json_response(body: String) -> Response<String> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The wait for the state machine. It is half of the second for which a probe of Kubernetes waits by default.
const STORE_WAIT: Duration = Duration::from_millis(500);

/// The wait for the event loop, as in a probe. Without a limit, the requests to a blocked server would pile up.
const STATUS_WAIT: Duration = Duration::from_secs(10);
