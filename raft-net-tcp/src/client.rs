//! Client of a cluster with any state machine.
//!
//! The client sends each request to the server that responded last. A follower refuses a command and names the leader,
//! so the client sends it there at once. Otherwise the client tries the next server (`leader_search.rs`), after a pause
//! with exponential backoff and jitter.
//!
//! If the response to a command is lost, the command may have been committed:
//!
//! * [`Client::submit`] does not send the command again, and reports that the outcome is unknown.
//! * [`Client::submit_idempotent`] retries. The state machine must apply only the first copy, as the key-value machine
//!   does (fault C1).
//!
//! A refusal means that this copy of the request will never take effect, so every request can be retried after one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::{Digest, LogIndex, NodeId, Term};
use raft_kv::proof::ChainHead;

use crate::address::ServerAddress;
use crate::client_connection::{ClientConnection, Identity};
use crate::handshake::{HandshakeError, HandshakeRefusal};
use crate::pool::ConnectionPool;
use crate::protocol::{FetchedBlocks, RequestBody, ResponseBody, ServerStatus};
use crate::tls::Tls;

mod backup;
mod cached_connection;
mod error;
mod history;
mod leader_search;
mod members;
mod options;

use cached_connection::{CachedConnection, ConnectionKind};
pub use error::{ClientError, HistoryError, RequestError, RewrittenHistory, UnfinishedChange};
pub use history::VerifiedHead;
use leader_search::LeaderSearch;
pub use members::MemberList;
pub use options::ClientOptions;

/// A client of a cluster.
#[derive(Debug)]
pub struct Client {
    identity: Identity,
    servers: BTreeMap<NodeId, ServerAddress>,
    pub(crate) options: ClientOptions,
    connections: BTreeMap<NodeId, CachedConnection>,
    tls: Option<Tls>,
    pool: Option<ConnectionPool>,
    /// The server for the next request.
    target: Option<NodeId>,
    /// The newest block that this client has verified. With [`ClientOptions::check_history`], each server must prove that
    /// its chain contains this block.
    trusted_head: Option<ChainHead>,
}

/// A reply of the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientResponse {
    /// The server that responded.
    pub server: NodeId,
    /// The entry of the command, or the last entry applied before the query.
    pub index: LogIndex,
    /// The term of that entry; `None` for a query.
    pub term: Option<Term>,
    /// The hash of that entry, if entries are chained.
    pub hash: Option<Digest>,
    /// The encoded reply.
    pub reply: Bytes,
    /// Whether an earlier copy may have been applied too.
    pub repeated: bool,
}

enum AttemptError {
    NotSent(HandshakeError),
    HistoryRejected(HistoryError),
    NoResponse,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    AtMostOnce,
    AtLeastOnce,
}

impl Client {
    /// Creates a client.
    #[must_use]
    pub fn new(
        servers: impl IntoIterator<Item = (NodeId, impl Into<ServerAddress>)>,
        identity: Identity,
        options: ClientOptions,
    ) -> Self {
        let servers = servers.into_iter().map(|(id, address)| (id, address.into())).collect();
        let connections = BTreeMap::new();
        Self { identity, servers, options, connections, tls: None, pool: None, target: None, trusted_head: None }
    }

    /// Encrypts and authenticates the connections, except those of a [pool](Self::with_pool), which has its own certificate.
    #[must_use]
    pub fn with_tls(mut self, tls: impl Into<Option<Tls>>) -> Self {
        self.tls = tls.into();
        self
    }

    /// Uses the connections of a pool, and its certificate. All clients of a connection together may have
    /// [`requests_max`](crate::ConnectionLimits::requests_max) pending requests.
    #[must_use]
    pub fn with_pool(mut self, pool: ConnectionPool) -> Self {
        self.tls = pool.tls.clone();
        self.pool = Some(pool);
        self
    }

    /// The client's id.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.identity.client
    }

    /// The known servers.
    pub fn servers(&self) -> impl Iterator<Item = NodeId> {
        self.servers.keys().copied()
    }

    /// Replicates and applies a command, at most once.
    ///
    /// # Errors
    /// The command was not applied, unless [`ClientError::is_unknown`] holds.
    pub async fn submit(&mut self, command: &[u8]) -> Result<ClientResponse, ClientError> {
        self.send(RequestBody::Submit(command), Delivery::AtMostOnce, self.deadline()).await
    }

    /// Replicates and applies a command, with retries until `deadline`. The state machine must apply only one copy.
    pub async fn submit_idempotent(
        &mut self,
        command: &[u8],
        deadline: Instant,
    ) -> Result<ClientResponse, ClientError> {
        self.send(RequestBody::Submit(command), Delivery::AtLeastOnce, deadline).await
    }

    /// Sends a linearizable query.
    pub async fn query(&mut self, query: &[u8]) -> Result<ClientResponse, ClientError> {
        self.send(RequestBody::Query(query), Delivery::AtLeastOnce, self.deadline()).await
    }

    pub(crate) async fn send(
        &mut self,
        body: RequestBody<'_>,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<ClientResponse, ClientError> {
        let mut search = self.search(deadline);
        if delivery == Delivery::AtMostOnce {
            // Without a retry, a shorter timeout would only make the outcome unknown.
            search.attempt_timeout = Duration::MAX;
        }
        self.send_with_retries(body, delivery, &mut search).await.map_err(|error| search.unless_unknown(error))
    }

    /// Returns the status of one server.
    pub async fn status(&mut self, server: NodeId) -> Result<ServerStatus, ClientError> {
        self.status_before(server, self.deadline()).await
    }

    /// Returns the status of every server.
    pub async fn statuses(&mut self) -> Vec<(NodeId, Result<ServerStatus, ClientError>)> {
        let search = self.search(self.deadline());
        let mut found: BTreeMap<NodeId, _> = BTreeMap::new();
        loop {
            let missing: Vec<NodeId> = self.servers().filter(|server| !found.contains_key(server)).collect();
            let Some(server) = missing.first() else { return found.into_iter().collect() };
            found.insert(*server, self.status_before(*server, search.share_deadline(missing.len())).await);
        }
    }

    /// Reads as many of these entries as fit into one response, committed or not. Requires an
    /// [`operator`](Self::operator).
    pub async fn blocks(
        &mut self,
        server: NodeId,
        first: LogIndex,
        last: LogIndex,
    ) -> Result<FetchedBlocks, ClientError> {
        match self.ask_server(server, RequestBody::Blocks { first, last }, self.deadline()).await? {
            ResponseBody::Blocks(blocks) => Ok(blocks),
            _ => Err(ClientError::Timeout { unknown: false }),
        }
    }

    async fn status_before(&mut self, server: NodeId, deadline: Instant) -> Result<ServerStatus, ClientError> {
        match self.ask_server(server, RequestBody::Status, deadline).await? {
            ResponseBody::Status(status) => {
                self.discover_servers(&status.members);
                Ok(*status)
            }
            _ => Err(ClientError::Timeout { unknown: false }),
        }
    }

    /// For requests that can be repeated without harm.
    pub(crate) async fn ask_server(
        &mut self,
        server: NodeId,
        body: RequestBody<'_>,
        deadline: Instant,
    ) -> Result<ResponseBody, ClientError> {
        self.attempt(server, body, self.options.attempt_max, deadline).await.map_err(|error| match error {
            AttemptError::NotSent(
                HandshakeError::Refused(refusal)
                | HandshakeError::Refusing(refusal @ HandshakeRefusal::WrongVersion { .. }),
            ) => ClientError::Rejected { server, refusal },
            error => error.into(),
        })
    }

    /// The deadline of a request that begins now.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        deadline_after(self.options.deadline)
    }

    fn search(&self, deadline: Instant) -> LeaderSearch {
        LeaderSearch::new(&self.options, deadline)
    }

    async fn attempt(
        &mut self,
        server: NodeId,
        body: RequestBody<'_>,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<ResponseBody, AttemptError> {
        let until = |now: Instant| now.checked_add(timeout).map_or(deadline, |until| until.min(deadline));
        let now = Instant::now();
        let (connection, now) = self.connection(server, now, until(now)).await?;
        let response = connection.request(body, now, until(now)).await;
        if response.is_none() {
            self.connections.remove(&server);
        }
        response.ok_or(AttemptError::NoResponse)
    }

    /// Also returns the current time, which is later than `now` if it had to connect.
    async fn connection(
        &mut self,
        server: NodeId,
        mut now: Instant,
        deadline: Instant,
    ) -> Result<(&mut CachedConnection, Instant), AttemptError> {
        let is_open = match self.connections.get_mut(&server) {
            Some(connection) => connection.is_open(now).await,
            None => false,
        };
        let refusal = HandshakeRefusal::UnknownServer { id: u64::from(server.0) };
        let unknown_server = || AttemptError::NotSent(HandshakeError::Refusing(refusal));
        if !is_open {
            self.connections.remove(&server);
            let address = self.servers.get(&server).cloned().ok_or_else(unknown_server)?;
            let connect_max = self.options.connect_max.min(deadline.saturating_duration_since(now));
            let kind = match &self.pool {
                None => ClientConnection::open(&address, Some(server), self.identity, self.tls.as_ref(), connect_max)
                    .await
                    .map(ConnectionKind::Exclusive),
                Some(pool) => pool.get_or_connect(server, &address, connect_max).await.map(ConnectionKind::Shared),
            };
            let mut connection = CachedConnection::new(kind.map_err(AttemptError::NotSent)?);
            if self.options.check_history {
                let checked = history::check(server, &mut connection, self.trusted_head, None, connect_max).await;
                self.trusted_head = Some(checked.map_err(AttemptError::HistoryRejected)?);
            }
            self.connections.insert(server, connection);
            now = Instant::now();
        }
        self.connections.get_mut(&server).map(|connection| (connection, now)).ok_or_else(unknown_server)
    }
}

impl From<AttemptError> for ClientError {
    fn from(error: AttemptError) -> Self {
        match error {
            AttemptError::NotSent(error) => Self::Unreachable { reason: error.to_string() },
            AttemptError::HistoryRejected(error) => error.into(),
            AttemptError::NoResponse => Self::Timeout { unknown: false },
        }
    }
}

/// At most 30 years from now, because an `Instant` cannot represent every time.
pub(crate) fn deadline_after(duration: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(duration.min(Duration::from_hours(30 * 365 * 24))).unwrap_or(now)
}
