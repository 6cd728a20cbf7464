//! The health probes and the metrics of a server, for Kubernetes, load balancers and Prometheus.
//!
//! This file decides the responses, and contains no HTTP server. That of the program passes the path of each request to
//! [`Monitor::respond`].

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use raft_runtime::{Host, Inbox, Raft, ServerError};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

mod help;
mod probes;

use probes::Subject;

/// Answers the requests of monitoring systems, on one route of your HTTP server. It does not keep its server running.
///
/// | path | status 200; otherwise 503 with the reason |
/// |---|---|
/// | `/livez` | while the server responds, or repairs its files. A halted server passes, because a restart rarely helps |
/// | `/readyz` | while it has a leader, has caught up and takes part in writes |
/// | `/stoppable` | if the cluster [continues without it](Raft::check_stoppable) |
/// | `/metrics` | with [its metrics](crate#metrics), in the text format of Prometheus |
///
/// A [host](Self::of_host) is ready while all its groups are and none is missing, and stoppable if
/// [all of them continue](Host::check_stoppable).
///
/// The section "Monitor a server" of `docs/library/deployment.md` has the route for axum, and the recorder for the
/// metrics.
#[derive(Clone)]
pub struct Monitor {
    subject: Subject,
    render: Option<Arc<dyn Fn() -> String + Send + Sync>>,
}

impl Monitor {
    /// The upper bounds of the buckets for durations, in seconds, as in etcd. Give them to your recorder: the alert
    /// `SlowDisk` needs a histogram.
    pub const DURATION_BUCKETS: [f64; 14] =
        [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

    /// Creates the monitor of a server. Install your recorder for the crate `metrics` before the server starts: this
    /// gives it the help texts.
    #[must_use]
    pub fn new<A>(raft: &Raft<A>) -> Self {
        raft.inbox().clone().into()
    }

    /// Like [`new`](Self::new), for all groups of a host.
    #[must_use]
    pub fn of_host<S>(host: &Host<S>) -> Self {
        Self::of(Subject::Host(host.inbox().clone()))
    }

    fn of(subject: Subject) -> Self {
        LazyLock::force(&START_TIME);
        help::describe_recorded_metrics();
        help::register_rare_events();
        Self { subject, render: None }
    }

    /// Serves the result of `render` at `/metrics`: the content of your recorder, in the text format of Prometheus.
    /// It runs on a blocking thread, for one request at a time.
    #[must_use]
    pub fn with_metrics(self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self { render: Some(Arc::new(render)), ..self }
    }

    /// Answers a GET request for `path`, within 10 s. Another path gets status 404.
    ///
    /// # Panics
    /// Panics unless it runs in a Tokio runtime with the time driver enabled.
    pub async fn respond(&self, path: &str) -> Response<String> {
        let answer = async {
            let ok = |()| String::from("ok\n");
            Some(match path {
                "/livez" => self.subject.check_live().await.map(ok),
                "/readyz" => self.subject.check_ready().await.map(ok),
                "/stoppable" => self.subject.check_stoppable().await.map(ok),
                "/metrics" => self.metrics().await,
                _ => return None,
            })
        };
        let (status, body) = match timeout(RESPONSE_TIME_MAX, answer).await {
            Ok(Some(Ok(body))) => (StatusCode::OK, body),
            Ok(Some(Err(reason))) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
            Ok(None) => (StatusCode::NOT_FOUND, String::new()),
            Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "the server does not respond\n".into()),
        };

        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, TEXT);
        response
    }

    /// Returns the metrics, also during a repair, which some of them report.
    async fn metrics(&self) -> Result<String, String> {
        /// Unauthenticated clients may ask for the metrics, so rendering them may occupy only one thread.
        static THREAD: Semaphore = Semaphore::const_new(1);
        self.subject.record_gauges();
        let render = self.render.clone();
        let thread = THREAD.acquire().await;
        let rendered = spawn_blocking(move || {
            // The permit is held until the text is complete, even if the client has left.
            let _thread = thread;
            with_start_time(render.map(|render| render()).unwrap_or_default())
        });
        rendered.await.map_err(|_| ServerError::ShutDown.to_string())
    }
}

/// For a transport, which has the inbox of its server, but no [`Raft`].
impl From<Inbox> for Monitor {
    fn from(inbox: Inbox) -> Self {
        Self::of(Subject::Server(inbox))
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").field("subject", &self.subject).finish_non_exhaustive()
    }
}

/// Adds the gauge by which the alerts notice a restart, unless the program has it already.
fn with_start_time(text: String) -> String {
    const NAME: &str = "process_start_time_seconds";
    if text.contains(NAME) {
        return text;
    }
    let help = "The Unix time at which the server started.";
    format!("# HELP {NAME} {help}\n# TYPE {NAME} gauge\n{NAME} {}\n{text}", START_TIME.as_secs())
}

/// The Unix time at which this process has created its first monitor.
static START_TIME: LazyLock<Duration> = LazyLock::new(|| UNIX_EPOCH.elapsed().unwrap_or_default());

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// After this time, a request gets 503. Otherwise the requests to a blocked server would pile up.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);
