//! Client of a cluster with any state machine.
//!
//! A caller does not know which server leads, and the leader may change during a request. The client therefore sends
//! each request to the server that responded last. A follower refuses a command and names the leader, so the client
//! sends it there at once. Otherwise the client tries the next server, after a pause with exponential backoff and
//! jitter.
//!
//! This file has writes, queries and statuses, and `members.rs` has the changes. A request passes through these layers:
//!
//! * `leader_search.rs` retries until a server has executed the request. A request for one particular server, such as
//!   its status, skips this layer. If the caller drops the request, `dropped.rs` keeps what it has found out.
//! * `attempt.rs` sends one copy of the request to one server.
//! * `routes.rs` opens the connection, if necessary as a *tunnel*: through another server, which only copies the bytes.
//!   A new clone first tries those of a dropped one (`spares.rs`).
//!
//! If the response to a command is lost, the command may have been committed:
//!
//! * [`Client::submit`] does not send the command again, and reports that the outcome is unknown.
//! * [`Client::write`] retries. It numbers its commands in a *session*, which the state machine remembers, so that only
//!   the first copy is applied (fault C1).
//!
//! A refusal means that this copy of the request will never take effect, so every request can be retried after one.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::{Digest, Entry, LogIndex, NodeId};
use raft_kv::log::ClusterId;
use raft_typed::internals::{AppliedWrite, SessionWriter};

use crate::identity::CertificateOwner;
use crate::time::deadline_after;
use crate::tls::Tls;
use crate::wire::handshake::Role;
use crate::wire::protocol::{RequestBody, ResponseBody};
use crate::wire::status::ServerStatus;

mod attempt;
mod backup;
mod cached_connection;
pub(crate) mod connection;
mod dropped;
mod error;
mod group_clients;
mod hosts;
mod init;
mod leader_search;
mod members;
mod options;
mod pool;
mod routed;
mod routes;
mod spares;
mod typed;

use attempt::AttemptError;
use cached_connection::CachedConnection;
use connection::Identity;
use dropped::Silences;
pub use error::ClientError;
pub(crate) use group_clients::GroupClients;
pub use hosts::{HostResponse, Standing, is_from_host};
use leader_search::LeaderSearch;
pub use options::ClientOptions;
use pool::ConnectionPool;
pub use routed::{Routed, route};
use routes::{ConnectTime, Need, PendingConnections};
use spares::Spares;
pub use typed::RaftClient;

/// A client that sends encoded requests, one at a time. For an [`Application`](crate::Application), use [`RaftClient`].
///
/// Give each task a clone. Clones are cheap enough to make one per request, because a dropped clone leaves its session
/// and its idle connections to the next one.
///
/// # Panics
/// A client needs a Tokio runtime with the I/O and time drivers enabled, such as the one that `#[tokio::main]` creates.
/// Requests panic if there is no runtime or no time driver. Without the I/O driver, the task that connects panics and
/// the request times out.
///
/// # Cancel safety
/// You can drop the future of any method, as `tokio::select!` and `timeout` do, and continue to use the client. Commands
/// and queries still leave a server that has responded to none of them for [`attempt_max`](ClientOptions::attempt_max),
/// also if each uses a new clone. `statuses` and `members` wait for all servers, so limit them by the
/// [`deadline`](ClientOptions::deadline) instead: they then return the responses that have arrived.
///
/// Queries, statuses and backups are cancel safe. A dropped command or change has an
/// [unknown outcome](ClientError::is_unknown): a second call is a second command.
#[derive(Debug)]
pub struct Client {
    identity: Identity,
    /// The known servers with their addresses. A server without an address is only reached through tunnels.
    servers: BTreeMap<NodeId, Option<String>>,
    /// The addresses of [`ANY_SERVER`](Self::ANY_SERVER), which is not in `servers`.
    addresses_without_id: Vec<String>,
    options: ClientOptions,
    connect_time: ConnectTime,
    silences: Silences,
    /// The connections that the last request was opening, if its caller has dropped it.
    left_connections: Option<PendingConnections>,
    /// The open connections. That to an address without an id has the key [`ANY_SERVER`](Self::ANY_SERVER).
    connections: BTreeMap<NodeId, CachedConnection>,
    /// The source of new connections, once this client [shares](Self::share) them.
    pool: Option<ConnectionPool>,
    /// Sent at the start of each connection.
    token: Option<Token>,
    /// The server for the next request.
    target: Option<NodeId>,
    session: SessionWriter,
    spares: Spares,
    /// Whether this client has begun a request.
    is_used: bool,
}

/// A reply of the state machine, and its place in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientResponse<T = Bytes> {
    /// The server that responded.
    pub server: NodeId,
    /// The entry of the command, or the last entry applied before the query.
    pub index: LogIndex,
    /// The hash of that entry, if entries are chained.
    pub hash: Option<Digest>,
    /// The reply.
    pub value: T,
}

impl<T> ClientResponse<T> {
    /// Converts the value, for example by decoding it, and keeps the other fields.
    ///
    /// # Errors
    /// That of `convert`.
    pub fn try_map<U, E>(self, convert: impl FnOnce(T) -> Result<U, E>) -> Result<ClientResponse<U>, E> {
        let Self { server, index, hash, value } = self;
        Ok(ClientResponse { server, index, hash, value: convert(value)? })
    }
}

/// The proof of a user's login. It is a secret, so `Debug` does not show it.
#[derive(Clone)]
struct Token(Arc<[u8]>);

/// Whether a request is sent again after a lost response. After a refusal, both kinds are retried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// A second copy could take effect too, so the request fails with an unknown outcome.
    AtMostOnce,
    /// A second copy is harmless.
    AtLeastOnce,
}

impl Client {
    /// Stands for the id of a server that is only known by its address, such as that of a load balancer. Several
    /// addresses may have it. All requests work through such an address, and the client needs no other one.
    pub const ANY_SERVER: NodeId = NodeId(0);

    /// Creates a client of these servers, whose addresses are `HOST:PORT` unless it has
    /// [streams](ClientOptions::streams). It learns further members from them.
    pub fn new(servers: impl IntoIterator<Item = (impl Into<NodeId>, impl ToString)>, options: ClientOptions) -> Self {
        // With the certificate of a client, the servers accept only the id in it.
        let client = match (options.id, options.tls.as_ref().map(Tls::owner)) {
            (Some(id), _) | (None, Some(CertificateOwner::Client(id))) => id,
            _ => rand::random::<u32>().into(),
        };
        let cluster = ClusterId::from_name(&options.cluster).0;
        let (tls, streams) = (options.tls.clone(), options.streams.clone());
        let identity = Identity { cluster, group: options.group, client, role: Role::Client, tls, streams };

        let (without_id, with_id): (Vec<_>, Vec<_>) = servers
            .into_iter()
            .map(|(id, address)| (id.into(), address.to_string()))
            .partition(|(id, _)| *id == Self::ANY_SERVER);
        Self {
            identity,
            servers: with_id.into_iter().map(|(id, address)| (id, Some(address))).collect(),
            addresses_without_id: without_id.into_iter().map(|(_, address)| address).collect(),
            options,
            connect_time: ConnectTime::default(),
            silences: Silences::default(),
            left_connections: None,
            connections: BTreeMap::new(),
            pool: None,
            token: None,
            target: None,
            session: SessionWriter::new(client, rand::random()),
            spares: Spares::default(),
            is_used: false,
        }
    }

    /// Returns another client that shares its connections with this one, so that concurrent requests share a system
    /// call. Together they may have [`requests_max`](crate::port::ConnectionLimits::requests_max) pending requests.
    #[must_use]
    pub fn share(&mut self) -> Self {
        if self.pool.is_none() {
            self.pool = Some(ConnectionPool::default());
            // The connections of earlier clones aren't shared.
            self.spares = Spares::default();
        }
        self.clone()
    }

    /// Returns another client, with its own connections. It presents `token` to each server, which identifies the user
    /// by it.
    #[must_use]
    pub fn with_token(&self, token: &[u8]) -> Self {
        let mut client = self.unconnected(None, Spares::default());
        client.token = Some(Token(token.into()));
        client
    }

    /// Returns another client that may change the members and read the log.
    #[must_use]
    pub fn operator(&self) -> Self {
        let mut client = self.unconnected(None, Spares::default());
        client.identity.role = Role::Admin;
        client
    }

    /// Fails unless this client is an [`operator`](Self::operator).
    fn check_operator(&self) -> Result<(), ClientError> {
        let reason = "nothing was done: this request needs an operator. Send it with the result of Client::operator";
        if self.identity.role == Role::Admin { Ok(()) } else { Err(ClientError::Denied { reason: reason.into() }) }
    }

    /// Returns a copy of this client without a session or connections. The connections in `pool` and `spares` must have
    /// the login that the copy will use.
    fn unconnected(&self, pool: Option<ConnectionPool>, spares: Spares) -> Self {
        Self {
            identity: self.identity.clone(),
            servers: self.servers.clone(),
            addresses_without_id: self.addresses_without_id.clone(),
            options: self.options.clone(),
            connect_time: self.connect_time.clone(),
            silences: self.silences.clone(),
            left_connections: None,
            connections: BTreeMap::new(),
            pool,
            token: self.token.clone(),
            target: self.target,
            session: SessionWriter::new(self.identity.client, rand::random()),
            spares,
            is_used: false,
        }
    }

    /// Changes the [deadline](ClientOptions::deadline) of later requests, and the [limit](ClientOptions::attempt_max)
    /// of their attempts.
    pub const fn set_timeouts(&mut self, deadline: Duration, attempt_max: Duration) {
        self.options.deadline = deadline;
        self.options.attempt_max = attempt_max;
    }

    /// The known servers.
    pub fn servers(&self) -> impl Iterator<Item = NodeId> {
        self.servers.keys().copied()
    }

    /// Applies an operation exactly once. The state machine must have [sessions](raft_typed::session).
    ///
    /// # Errors
    /// The operation was not applied. If [`ClientError::is_unknown`] holds, it may have been, or may still be until
    /// this client's next write.
    pub async fn write(&mut self, operation: &[u8]) -> Result<ClientResponse, ClientError> {
        let mut deadline = self.deadline();
        loop {
            // Each iteration sends one command of the session. The operation itself may need to be preceded by a
            // command that opens a session: at the first write, and after the session has expired.
            let mut search = self.search(deadline);
            let is_opening = self.session.is_opening();
            let command = self.session.next_command(operation);
            let response = match self.send(RequestBody::Submit(&command), Delivery::AtLeastOnce, &mut search).await {
                // The session may have been opened, but the operation was never sent.
                Err(ClientError::Timeout { .. }) if is_opening => return Err(ClientError::Timeout { unknown: false }),
                response => response?,
            };

            let applied = self.session.on_reply(response.value, search.outcome_unknown)?;
            if let Some(AppliedWrite { outcome, height, hash }) = applied {
                return Ok(ClientResponse { server: response.server, index: LogIndex(height), hash, value: outcome });
            }
            // All commands of this write share one deadline, which a long transfer may have postponed.
            deadline = search.deadline;
        }
    }

    /// Replicates and applies a command, at most once.
    ///
    /// # Errors
    /// The command was not applied, unless [`ClientError::is_unknown`] holds.
    pub async fn submit(&mut self, command: &[u8]) -> Result<ClientResponse, ClientError> {
        let mut search = self.search(self.deadline());
        // Without a retry, a shorter timeout would only make the outcome unknown.
        search.attempt_timeout = Duration::MAX;
        self.send(RequestBody::Submit(command), Delivery::AtMostOnce, &mut search).await
    }

    /// Sends a linearizable query.
    pub async fn query(&mut self, query: &[u8]) -> Result<ClientResponse, ClientError> {
        let mut search = self.search(self.deadline());
        self.send(RequestBody::Query(query), Delivery::AtLeastOnce, &mut search).await
    }

    /// Sends a command or a query with retries, and returns the reply of the state machine.
    async fn send(
        &mut self,
        body: RequestBody<'_>,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<ClientResponse, ClientError> {
        let result = self.send_with_retries(body, delivery, search).await;
        let (server, response) = result.map_err(|error| search.unless_unknown(error))?;
        match response {
            ResponseBody::Applied { index, hash, reply, .. } | ResponseBody::Answered { index, hash, reply } => {
                Ok(ClientResponse { server, index, hash, value: reply })
            }
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// Sends a request to the extension of one server, and returns the response. The request must
    /// only read: a lost response counts as [retryable](ClientError::is_retryable).
    #[doc(hidden)]
    pub async fn ask(&mut self, server: NodeId, request: &[u8]) -> Result<Bytes, ClientError> {
        match self.ask_server(server, RequestBody::Extension(request)).await? {
            ResponseBody::Extension(response) => Ok(response),
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// Returns the status of one server.
    pub async fn status(&mut self, server: NodeId) -> Result<ServerStatus, ClientError> {
        let deadline = self.deadline();
        let mut search = self.search(deadline);
        self.status_before(server, &mut search, deadline).await
    }

    /// Returns the status of every server.
    pub async fn statuses(&mut self) -> Vec<(NodeId, Result<ServerStatus, ClientError>)> {
        let mut search = self.search(self.deadline());
        self.collect_statuses(&mut search).await
    }

    /// Reads the entries from `first` to `last`, committed or not, as far as the server has them and they fit into one
    /// response. Also returns the hash of the entry before them, if there is one. Requires an
    /// [`operator`](Self::operator).
    pub async fn blocks(
        &mut self,
        server: NodeId,
        first: LogIndex,
        last: LogIndex,
    ) -> Result<(Option<Digest>, Vec<Entry>), ClientError> {
        match self.ask_server(server, RequestBody::Blocks { first, last }).await? {
            ResponseBody::Blocks(previous, entries) => Ok((previous, entries)),
            ResponseBody::Compacted(first) => Err(ClientError::Compacted { first }),
            _ => Err(ClientError::Unreadable { server }),
        }
    }

    /// Asks every server for its status, including the members that the responses reveal. The result has an entry for
    /// [`ANY_SERVER`](Self::ANY_SERVER) only if no member is known.
    async fn collect_statuses(
        &mut self,
        search: &mut LeaderSearch,
    ) -> Vec<(NodeId, Result<ServerStatus, ClientError>)> {
        // A client that has only an address must first get the list of members from it.
        if self.servers.is_empty() && self.has_address_without_id() {
            let status = self.status_before(Self::ANY_SERVER, search, search.deadline).await;
            if self.servers.is_empty() {
                return vec![(Self::ANY_SERVER, status)];
            }
        }

        // Each status may name further members, so this repeats until all known servers were asked.
        let mut found = BTreeMap::new();
        loop {
            let missing: Vec<NodeId> = self.servers().filter(|server| !found.contains_key(server)).collect();
            if missing.is_empty() {
                return found.into_iter().collect();
            }

            // The connections are opened concurrently, so that the waits for dead servers overlap.
            for server in &missing {
                if !self.connections.contains_key(&self.connection_key(*server)) {
                    self.start_connecting(*server, search);
                }
            }

            // A dead server must not use up the time: the last quarter is left for the connections that are open.
            let connect_deadline = search.deadline - search.remaining() / 4;
            for (server, servers_left) in missing.iter().zip((1..=missing.len()).rev()) {
                let key = self.connection_key(*server);
                let status = match self.connect(key, Need::ThisServer, search, connect_deadline).await {
                    Ok(_) => {
                        // A server may also hang after it has connected, so each gets only its share of the time.
                        let deadline = search.share_deadline(servers_left);
                        self.status_before(*server, search, deadline).await
                    }
                    Err(error) => Err(error.at(*server)),
                };
                found.insert(*server, status);
            }
        }
    }

    /// Asks one server for its status until `deadline`, and adds the members in it to the known servers.
    async fn status_before(
        &mut self,
        server: NodeId,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<ServerStatus, ClientError> {
        let response = self.ask_within(server, RequestBody::Status, self.options.attempt_max, search, deadline).await?;
        let status = response.into_status().ok_or(ClientError::UnexpectedReply)?;
        self.discover_from(&status);
        Ok(status)
    }

    /// Sends a request to one particular server, and waits until the deadline.
    async fn ask_server(&mut self, server: NodeId, body: RequestBody<'_>) -> Result<ResponseBody, ClientError> {
        let deadline = self.deadline();
        let mut search = self.search(deadline);
        self.ask_within(server, body, Duration::MAX, &mut search, deadline).await
    }

    /// Sends a request to one particular server, without retries after a failure. Gives up after `timeout` without
    /// progress, or at `deadline`.
    async fn ask_within(
        &mut self,
        server: NodeId,
        body: RequestBody<'_>,
        timeout: Duration,
        search: &mut LeaderSearch,
        mut deadline: Instant,
    ) -> Result<ResponseBody, ClientError> {
        let key = self.connection_key(server);
        match self.attempt(key, body.clone(), Need::ThisServer, timeout, search, &mut deadline).await {
            // The connection without an id was opened again, and has reached another server, whose response does not
            // count. The second call uses a connection to `server` itself.
            Ok((reached, _)) if key != server && reached != server => {
                Box::pin(self.ask_within(server, body, timeout, search, deadline)).await
            }
            Ok((_, ResponseBody::Refused(refusal))) => Err(ClientError::Refused(refusal)),
            Ok((_, ResponseBody::Denied(reason))) => Err(ClientError::Denied { reason }),
            Ok((_, response)) => Ok(response),
            // These requests begin something, while the others only read.
            Err(AttemptError::NoResponse)
                if matches!(body, RequestBody::Init | RequestBody::CreateSnapshot | RequestBody::Scrub) =>
            {
                Err(ClientError::Timeout { unknown: true })
            }
            Err(error) => Err(error.at(server)),
        }
    }

    /// Returns the key in `connections` for a request to `server`. If the connection without an id has reached that
    /// server, it is used, which saves a tunnel.
    fn connection_key(&self, server: NodeId) -> NodeId {
        let reaches_it = self.connections.get(&Self::ANY_SERVER).is_some_and(|it| it.info.server == server);
        if reaches_it { Self::ANY_SERVER } else { server }
    }

    const fn has_address_without_id(&self) -> bool {
        !self.addresses_without_id.is_empty()
    }

    /// The deadline of a request that begins now.
    fn deadline(&self) -> Instant {
        deadline_after(self.options.deadline)
    }

    /// Begins a request.
    fn search(&mut self, deadline: Instant) -> LeaderSearch {
        self.take_spare();
        LeaderSearch::new(self.options.attempt_max, deadline)
    }
}

impl Clone for Client {
    /// Returns a client with the same servers, options and login. It has a session of its own, and its own connections
    /// unless this client [shares](Self::share) them. It takes both from a dropped clone if there is one.
    fn clone(&self) -> Self {
        self.unconnected(self.pool.clone(), self.spares.clone())
    }
}

impl Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}
