//! Decides when a server that is unavailable asks a client to reconnect (fault K3).
//!
//! A client behind a load balancer or a Kubernetes Service has only one address, so it needs a new connection to reach
//! another server. `http2.rs` asks for that with GOAWAY, and `gateway/http1.rs` with `Connection: close`.
//!
//! Only clients whose calls were refused are asked. The others keep their connections, because a server without a
//! leader still answers serializable reads, and a Service has no ready server to connect to while the quorum is lost.

use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::sleep_until;
use tonic::Status;

use super::{EtcdServer, error};

/// Tracks whether the client of one connection should reconnect.
pub(super) struct Reconnect {
    /// The client isn't asked before this time.
    earliest: Instant,
    /// Notified when a call fails because the server is unavailable.
    refused: Notify,
}

impl Reconnect {
    pub(super) fn new(opened: Instant) -> Self {
        Self { earliest: opened + CONNECTION_AGE_MIN, refused: Notify::new() }
    }

    /// Records that one of the connection's calls has failed. `method` is the call's path in gRPC.
    pub(super) fn record_failure(&self, method: &str, error: &Status, server: &EtcdServer) {
        // Calls can also time out during an ordinary election, but the server is still available then.
        let is_unavailable = server.store.inbox.check_available().is_err();
        // A server without a leader becomes unavailable after ten seconds, by which time most leases have expired. So
        // a renewal already counts once the outage has lasted longer than an election.
        let endangers_lease = method.ends_with("/LeaseKeepAlive") && server.cluster.is_leaderless();
        if error::blames_server(error) && (is_unavailable || endangers_lease) {
            self.refused.notify_one();
        }
    }

    /// Waits until the client should reconnect.
    pub(super) async fn due(&self, server: &EtcdServer) {
        loop {
            self.refused.notified().await;
            // HTTP/1.1 polls this future only once, and even an expired timer may not be ready at the first poll.
            if Instant::now() < self.earliest {
                sleep_until(self.earliest.into()).await;
            }
            // The server may have recovered in the meantime.
            if server.store.inbox.check_available().is_err() || server.cluster.is_leaderless() {
                return;
            }
        }
    }
}

/// The minimum age of a connection whose client is asked to reconnect. gRPC clients reconnect after a GOAWAY without
/// any backoff, so nothing else limits the handshakes of a client that keeps reaching the same server.
const CONNECTION_AGE_MIN: Duration = Duration::from_secs(2);
