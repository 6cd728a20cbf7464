//! Options of a client.

use std::time::Duration;

use crate::tls::Tls;

/// Options of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The [name of the cluster](crate::RaftOptions::cluster).
    pub cluster: String,
    /// The id of the client. Several clients may have the same one. Default: that in the certificate, or a random one.
    pub id: Option<u64>,
    /// Encrypts and authenticates the connections.
    pub tls: Option<Tls>,
    /// Time limit of a request, including all retries. Default: 5 s.
    pub deadline: Duration,
    /// Time limit for the response of one server; half of it is the limit for opening a connection. The limit for the
    /// response doubles after each attempt without one. Default: 1 s.
    pub attempt_max: Duration,
}

impl Default for ClientOptions {
    fn default() -> Self {
        let (deadline, attempt_max) = (Duration::from_secs(5), Duration::from_secs(1));
        Self { cluster: "raft".into(), id: None, tls: None, deadline, attempt_max }
    }
}
