//! Decides the health probes of a server or a host. Each failure has a reason that anyone may read.

use std::time::Duration;

use futures_util::FutureExt as _;
use raft_core::status::{Readiness, Status};
use raft_runtime::{Error, HostInbox, Inbox, Rejection};
use tokio::time::{Instant, sleep, timeout};

/// The server or the host that a monitor reports on.
#[derive(Clone, Debug)]
pub(super) enum Subject {
    Server(Inbox),
    Host(HostInbox),
}

impl Subject {
    /// Checks that the event loop responds. A server that opens or repairs its files passes too, because a failed
    /// liveness probe would get it killed.
    pub(super) async fn check_live(&self) -> Result<(), String> {
        match self {
            Self::Server(server) => match status(server).await {
                Err(error) if server.closed().now_or_never().is_some() => Err(reason(error)),
                // The server has responded, if only with the reason for which it takes no requests now.
                Ok(_) | Err(_) => Ok(()),
            },
            Self::Host(host) => host.ping().await.map_err(reason),
        }
    }

    pub(super) async fn check_ready(&self) -> Result<(), String> {
        match self {
            Self::Server(server) => check_server_ready(server).await,
            Self::Host(host) => check_host_ready(host).await,
        }
    }

    pub(super) async fn check_stoppable(&self) -> Result<(), String> {
        match self {
            Self::Server(server) => {
                check_running(server).map_err(reason)?;
                server.check_stoppable(server.options().id).await.map_err(reason)
            }
            Self::Host(host) => {
                host.ping().await.map_err(reason)?;
                host.check_stoppable().await.map_err(|error| error.redacted_message())
            }
        }
    }

    pub(super) fn record_gauges(&self) {
        match self {
            Self::Server(server) => server.record_gauges(),
            Self::Host(host) => host.record_gauges(),
        }
    }
}

async fn check_server_ready(server: &Inbox) -> Result<(), String> {
    let is_settled = |it: &Option<Status>| it.as_ref().is_none_or(|it| it.readiness != Readiness::CatchingUp);
    drop(timeout(CATCH_UP_TIME, server.status().wait_for(is_settled)).await);

    match status(server).await.map_err(reason)? {
        Status { fault: Some(fault), .. } => Err(fault.redacted().to_string()),
        Status { readiness: Readiness::Ready, .. } => Ok(()),
        Status { readiness, .. } => Err(readiness.to_string()),
    }
}

async fn check_host_ready(host: &HostInbox) -> Result<(), String> {
    let start = Instant::now();
    loop {
        // The published statuses would not reveal an event loop that is blocked.
        host.ping().await.map_err(reason)?;
        let status = host.status();
        if status.not_ready.is_empty() {
            return Ok(());
        } else if start.elapsed() >= CATCH_UP_TIME {
            return Err(status.to_string());
        }
        sleep(CATCH_UP_TIME / 10).await;
    }
}

/// Asks the event loop for the status. The published status would not reveal a server that is blocked.
async fn status(server: &Inbox) -> Result<Status, Error> {
    check_running(server)?;
    server.inspect(|server| server.status()).await
}

/// Fails if the server has stopped. Also fails while it opens or repairs its files, because a request to the event loop
/// would wait until that is complete. It publishes no status meanwhile.
fn check_running(server: &Inbox) -> Result<(), Error> {
    if let Some(cause) = server.closed().now_or_never() {
        return Err(cause.into());
    }
    if server.status().borrow().is_none() { Err(Rejection::Recovering.into()) } else { Ok(()) }
}

/// Probes need no authentication, so their responses must not quote users' data.
fn reason(error: impl Into<Error>) -> String {
    error.into().redacted_message()
}

/// After an election, a server needs a few ticks to confirm that it has caught up. That must not fail a probe, so it
/// waits for half of the second that Kubernetes allows by default.
const CATCH_UP_TIME: Duration = Duration::from_millis(500);
