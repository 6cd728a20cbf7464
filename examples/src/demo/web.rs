//! The live page of the demo (`web/live.html`), and the playground. The page shows the servers, and makes them fail.
//!
//! ```text
//!   servers ── status, blocks ──> Observer ── a JSON message every 100 ms ──> each browser (GET /state)
//!   servers <── stop, cut, put ── PageAction <─────────────────────────────── each browser (POST /actions)
//! ```
//!
//! The page can change the cluster. It is therefore served to this machine only, and requests that come from other web
//! sites or other users are refused. Each server has the same page without its buttons (`web/read_only.rs`).

use std::fmt::Display;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Json, Router};
use parking_lot::{Mutex, MutexGuard};
use raft_core::NodeId;
use raft_kv::literal::Literal;
use raft_net_kv::KvClient;
use raft_net_tcp::ClientOptions;
use raft_net_tcp::internals::is_socket_of_other_user;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use crate::common::http_server::ConnectionEnds;
use crate::common::options::{CLIENT_MAX, SharedArgs};
use crate::demo::processes::{NOT_RUNNING, PAUSED, ServerProcesses};
use crate::server::DELAY_MS_MAX;

mod blocks;
mod committed_terms;
mod excerpt;
mod observer;
pub(crate) mod read_only;
mod requests;

use blocks::BlockReader;
use observer::{Demo, Observer, Source};
use requests::{ActionError, literal};

/// The servers of the demo, which the prompt and the page change.
#[derive(Clone)]
pub struct SharedProcesses(Arc<Mutex<ServerProcesses>>);

#[derive(Clone)]
struct WebPage {
    /// The addresses under which a browser on this machine reaches the page.
    hosts: [String; 2],
    shared: SharedArgs,
    processes: SharedProcesses,
    state: watch::Receiver<String>,
    /// Reused, because each new client writes a block to open its session.
    idle_clients: Arc<Mutex<Vec<KvClient>>>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum PageAction {
    Stop { server: u16 },
    Start { server: u16 },
    Resume { server: u16 },
    Cut { links: Vec<(u16, u16)> },
    Restore { links: Vec<(u16, u16)> },
    Delay { ms: u16 },
    Put { key: String, value: String },
    Get { key: String },
    CutAndWrite,
}

impl SharedProcesses {
    /// Shares the servers.
    #[must_use]
    pub fn new(processes: ServerProcesses) -> Self {
        Self(Arc::new(Mutex::new(processes)))
    }

    /// Locks the servers. Release them before the next `await`.
    pub fn lock(&self) -> MutexGuard<'_, ServerProcesses> {
        self.0.lock()
    }
}

/// Serves the page on this port, from a thread of its own.
pub fn start(port: u16, shared: &SharedArgs, processes: &SharedProcesses) -> Result<(), String> {
    let cluster = shared.cluster.clone();
    let mut options = ClientOptions::default();
    options.cluster = cluster;
    options.id = Some(CLIENT_MAX.into());
    options.deadline = POLL_DEADLINE;
    let blocks = BlockReader::new(shared.client(CLIENT_MAX, options.clone())?.operator());
    let demo = Demo { addresses: shared.addresses()?.into_iter().collect(), processes: processes.clone(), blocks };
    let mut observer = Observer::new(Source::Demo(demo.into()), options);
    let (sender, state) = watch::channel(String::new());
    let hosts = ["127.0.0.1", "localhost"].map(|host| format!("{host}:{port}"));
    let shared = shared.clone();
    let processes = processes.clone();
    let page = WebPage { hosts, shared, processes, state, idle_clients: Arc::default() };
    let observe = async move || loop {
        sender.send_replace(observer.observe().await.to_string());
    };
    // The longest action, `cut_and_write`, makes two requests. The time of a third is the margin.
    let response_time_max = 3 * request_deadline(DELAY_MS_MAX);
    crate::serve_http((Ipv4Addr::LOCALHOST, port).into(), router(page), response_time_max, observe)
        .map_err(|error| format!("the page cannot use port {port}: {error}"))
}

fn router(page: WebPage) -> Router {
    let actions = post(act).layer(DefaultBodyLimit::max(ACTION_BYTES_MAX));
    files().route("/state", get(state)).route("/actions", actions).layer(from_fn(refuse_other_users)).with_state(page)
}

/// The page's own client passes the servers' check of its user, so the page has to make that check too.
async fn refuse_other_users(Extension(ends): Extension<ConnectionEnds>, request: Request, next: Next) -> Response {
    if is_socket_of_other_user(ends.client, ends.server).unwrap_or(true) {
        return (StatusCode::FORBIDDEN, "only the user who runs the demo can open its page\n").into_response();
    }
    next.run(request).await
}

/// The routes of the static files.
fn files<S: Clone + Send + Sync + 'static>() -> Router<S> {
    fn file<S: Clone + Send + Sync + 'static>(kind: &str, text: impl Into<Bytes>) -> MethodRouter<S> {
        let content_type = format!("text/{kind}; charset=utf-8");
        // Another site could show the page in an invisible frame, and so make its visitors click the buttons.
        get(([(header::CONTENT_TYPE, content_type), (header::X_FRAME_OPTIONS, "DENY".into())], text.into()))
    }
    let lesson = include_str!("../../../docs/lesson.html")
        .replace("<!-- link to the live page -->", r#"<a id="live" href="./">The live cluster</a>"#);
    Router::new()
        .route("/", file("html", include_str!("web/live.html")))
        .route("/controls.js", file("javascript", include_str!("web/controls.js")))
        .route("/live.js", file("javascript", include_str!("web/live.js")))
        .route("/lesson.html", file("html", lesson))
        .route("/lesson/board.js", file("javascript", include_str!("../../../docs/lesson/board.js")))
        .route("/lesson/draw.css", file("css", include_str!("../../../docs/lesson/draw.css")))
        .route("/lesson/draw.js", file("javascript", include_str!("../../../docs/lesson/draw.js")))
        .route("/lesson/engine.js", file("javascript", include_str!("../../../docs/lesson/engine.js")))
        .route("/lesson/lesson.css", file("css", include_str!("../../../docs/lesson/lesson.css")))
        .route("/lesson/lesson.js", file("javascript", include_str!("../../../docs/lesson/lesson.js")))
        .route("/lesson/menu.js", file("javascript", include_str!("../../../docs/lesson/menu.js")))
        .route("/lesson/module.js", file("javascript", include_str!("../../../docs/lesson/module.js")))
}

async fn state(State(page): State<WebPage>, headers: HeaderMap) -> Response {
    if page.has_valid_host(&headers) { next_state(page.state).await } else { StatusCode::FORBIDDEN.into_response() }
}

/// Waits for the next state, which sets the pace of the browser. One request per state keeps no connection busy for long.
async fn next_state(mut state: watch::Receiver<String>) -> Response {
    state.mark_unchanged();
    if state.changed().await.is_err() {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    (headers, state.borrow().clone()).into_response()
}

async fn act(
    State(page): State<WebPage>,
    headers: HeaderMap,
    action: Result<Json<PageAction>, JsonRejection>,
) -> Response {
    let origin = headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok()?.strip_prefix("http://"));
    if !page.has_valid_host(&headers) || !origin.is_some_and(|origin| page.hosts.iter().any(|host| host == origin)) {
        return StatusCode::FORBIDDEN.into_response();
    }
    let answer = match action {
        Ok(Json(action)) => page.run(action).await,
        Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => Err(ActionError::too_large()),
        Err(rejection) => return rejection.into_response(),
    };
    Json(answer.unwrap_or_else(|error| json!(error))).into_response()
}

impl WebPage {
    /// Whether the request names this page. It does not if a web site has directed its own name to this machine (DNS
    /// rebinding).
    fn has_valid_host(&self, headers: &HeaderMap) -> bool {
        headers.get(header::HOST).is_some_and(|host| self.hosts.iter().any(|own| own.as_bytes() == host.as_bytes()))
    }

    /// An action whose goal is already reached succeeds, because the page may be a moment behind, as in a double click.
    async fn run(&self, action: PageAction) -> Result<Value, ActionError> {
        match action {
            PageAction::Stop { server } | PageAction::Start { server } | PageAction::Resume { server } => {
                let id = self.own_server(server)?;
                let mut processes = self.processes.lock();
                match (action, processes.state(NodeId(id.into()))) {
                    (PageAction::Stop { .. }, None | Some(PAUSED)) => processes.kill(id)?,
                    (PageAction::Start { .. }, Some(NOT_RUNNING)) => processes.start_one(id)?,
                    (PageAction::Resume { .. }, Some(PAUSED)) => processes.set_paused(id, false)?,
                    _ => {}
                }
            }
            PageAction::Cut { ref links } | PageAction::Restore { ref links } => {
                links.iter().flat_map(|(a, b)| [a, b]).try_for_each(|id| self.own_server(*id).map(drop))?;
                let cuts = matches!(action, PageAction::Cut { .. });
                let change = if cuts { ServerProcesses::cut } else { ServerProcesses::restore };
                links.iter().for_each(|(a, b)| drop(change(&mut self.processes.lock(), *a, *b)));
            }
            PageAction::Delay { ms } if u64::from(ms) <= DELAY_MS_MAX => self.processes.lock().set_delay(ms)?,
            PageAction::Delay { .. } => return Err(format!("the delay can be at most {DELAY_MS_MAX} ms").into()),
            PageAction::Put { key, value } => {
                let key = literal("key", &key)?;
                let value = literal("value", &value)?;
                return self.with_client(async |client| requests::put(client, &key, &value).await).await;
            }
            PageAction::Get { key } => {
                let key = literal("key", &key)?;
                return self.with_client(async |client| requests::get(client, &key).await).await;
            }
            PageAction::CutAndWrite => return self.with_client(async |client| self.cut_and_write(client).await).await,
        }
        Ok(json!({}))
    }

    /// Checks that the demo controls this server. The page also shows members that were started by hand.
    fn own_server(&self, id: impl Display + Copy) -> Result<u16, String> {
        let advice = "type failProcess, failLink or fixLink in its terminal";
        self.shared.server_id(id).map_err(|_| format!("the demo has not started server {id}: {advice}"))
    }

    /// Cuts the links of the leader, and sends it a write that it cannot commit. The client retries that write until
    /// the next leader commits it, so the logs of the two leaders diverge.
    async fn cut_and_write(&self, client: &mut KvClient) -> Result<Value, ActionError> {
        let [key, before, after] = ["cut", "before", "after"].map(|text| Literal::Str(text.into()));
        // A leader that is cut off steps down after an election timeout. This first write opens the session and
        // connects the client to the leader, so that the second one needs only a single message to arrive.
        let leader = self.own_server(requests::write(client, &key, &before).await?.server)?;
        for other in (1..=self.shared.servers).filter(|id| *id != leader) {
            // The link may already be cut.
            drop(self.processes.lock().cut(leader, other));
        }
        requests::put(client, &key, &after).await
    }

    /// Makes requests with an idle client, or a new one.
    async fn with_client(
        &self,
        requests: impl AsyncFnOnce(&mut KvClient) -> Result<Value, ActionError>,
    ) -> Result<Value, ActionError> {
        let idle = self.idle_clients.lock().pop();
        let new = || self.shared.client(CLIENT_MAX, ClientOptions::default()).map(KvClient::new);
        let mut client = idle.map_or_else(new, Ok)?;
        let deadline = request_deadline(self.processes.lock().delay_ms.into());
        client.cluster().set_timeouts(deadline, super::ATTEMPT_MAX);
        // The client's log lines about the wait would appear at the prompt.
        let answer = requests(&mut client).with_subscriber(NoSubscriber::new()).await;
        self.idle_clients.lock().push(client);
        answer
    }
}

/// The time after which a put or a get fails, at this message delay.
fn request_deadline(delay_ms: u64) -> Duration {
    REQUEST_DEADLINE + Duration::from_millis(delay_ms) * DELAYS_PER_REQUEST
}

/// Enough for the store's largest key and value, even if each byte is an escape, which takes five characters in JSON.
const ACTION_BYTES_MAX: usize = 8 << 20;

/// Long enough for several elections without a message delay, and short enough to try a write without a majority.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);

/// The deadline grows by this many message delays: enough for three elections of up to 15 delays each, and a commit.
const DELAYS_PER_REQUEST: u32 = 50;

/// A server that hangs is shown in its last state for this time. On one machine, a running server responds much sooner.
const POLL_DEADLINE: Duration = Duration::from_millis(500);
