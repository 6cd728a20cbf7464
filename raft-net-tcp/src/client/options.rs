//! Options of a client.

use std::time::Duration;

use raft_core::GroupId;

use crate::streams::Streams;
use crate::tls::Tls;

/// Options of a client. Begin with `ClientOptions::default()`, and set the fields that you need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The [name of the cluster](crate::RaftOptions::cluster). Default: `"raft"`. The servers of `raftkv` have
    /// `"example"`, unless they were started with `--cluster`.
    pub cluster: String,
    /// The [group](crate::Group) of all requests. They fail with
    /// [`UnknownGroup`](crate::HandshakeRefusal::UnknownGroup) as soon as all servers have denied it. A client with an
    /// address without an id tries until its deadline. Default: 0, the group of [`start`](crate::start).
    pub group: GroupId,
    /// The id of the client. Several clients may have the same one. Default: that in the certificate, or a random one.
    pub id: Option<u64>,
    /// Encrypts and authenticates the connections.
    pub tls: Option<Tls>,
    /// Opens the connections in place of TCP. If the service verifies this client's id, set [`id`](Self::id) to it.
    pub streams: Option<Streams>,
    /// Time limit of a request, including all retries. The time in which a large request or response is transferred
    /// does not count. A change of the cluster waits up to half of `attempt_max` longer for the reason of its timeout.
    /// Default: 5 s.
    pub deadline: Duration,
    /// The client switches to another server after this time without progress, or after half of it while a connection
    /// is being opened. The limit doubles after each attempt without a response. Default: 1 s.
    pub attempt_max: Duration,
}

impl Default for ClientOptions {
    fn default() -> Self {
        let deadline = Duration::from_secs(5);
        let attempt_max = Duration::from_secs(1);
        Self { cluster: "raft".into(), group: GroupId(0), id: None, tls: None, streams: None, deadline, attempt_max }
    }
}
