//! The page on the monitoring port of a server. That port has no authentication, so the page changes nothing, and shows no keys
//! or values.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{any, get};
use futures_util::FutureExt as _;
use raft_net_tcp::ClientOptions;
use tokio::sync::{Notify, watch};

use super::observer::{Observer, Source};
use super::{files, next_state};
use crate::server::Server;

/// Returns the routes, and a task that provides their data. It polls the other servers only while a browser shows the page, and
/// at the same rate for any number of browsers. `options` are those of a client with the certificate of this server.
pub(crate) fn page(server: Server, options: ClientOptions) -> (Router, impl Future<Output = ()> + Send) {
    let (sender, state) = watch::channel(String::new());
    let requested = Arc::new(Notify::new());
    let requests = Arc::clone(&requested);
    let get_state = async move || {
        requests.notify_one();
        next_state(state).await
    };
    let refuse = async || (StatusCode::FORBIDDEN, "this page is read-only: use a client\n");
    let router = files().route("/state", get(get_state)).route("/actions", any(refuse));
    let observe = async move {
        loop {
            requested.notified().await;
            let mut options = options.clone();
            options.deadline = STATUS_DEADLINE;
            let mut observer = Observer::new(Source::Server(server.clone()), options);
            let mut requested_at = Instant::now();
            while requested_at.elapsed() < IDLE_MAX {
                sender.send_replace(observer.observe().await.to_string());
                if requested.notified().now_or_never().is_some() {
                    requested_at = Instant::now();
                }
            }
        }
    };
    (router, observe)
}

/// Includes the handshakes with a distant server.
const STATUS_DEADLINE: Duration = Duration::from_secs(3);

/// The polling ends after this time without a request.
const IDLE_MAX: Duration = Duration::from_secs(10);
