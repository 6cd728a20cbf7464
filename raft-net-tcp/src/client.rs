//! Client of a cluster with any state machine.
//!
//! The client sends each request to the server that responded last. A follower refuses a command and names the leader,
//! so the client sends it there at once. Otherwise the client tries the next server (`leader_search.rs`), after a pause
//! with exponential backoff and jitter. It reaches a server through another one if necessary (`routes.rs`).
//!
//! If the response to a command is lost, the command may have been committed:
//!
//! * [`Client::submit`] does not send the command again, and reports that the outcome is unknown.
//! * [`Client::write`] retries. It numbers its commands in a session, and the state machine applies only the first copy
//!   (fault C1).
//!
//! A refusal means that this copy of the request will never take effect, so every request can be retried after one.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::{Digest, Entry, LogIndex, NodeId};
use raft_kv::log::ClusterId;
use raft_typed::session::{AppliedWrite, SessionWriter};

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
mod error;
mod leader_search;
mod members;
mod options;
mod pool;
mod routes;
mod typed;

use cached_connection::CachedConnection;
use connection::Identity;
pub use error::ClientError;
use leader_search::LeaderSearch;
pub use options::ClientOptions;
use pool::ConnectionPool;
use routes::{ConnectTime, Need};
pub use typed::RaftClient;

/// A client that sends encoded requests, one at a time. For an [`Application`](crate::Application), use [`RaftClient`].
#[derive(Debug)]
pub struct Client {
    identity: Identity,
    /// A server without an address is only reached through tunnels.
    servers: BTreeMap<NodeId, Option<String>>,
    /// The addresses of [`ANY_SERVER`](Self::ANY_SERVER), which is not in `servers`.
    addresses_without_id: Vec<String>,
    options: ClientOptions,
    connect_time: ConnectTime,
    connections: BTreeMap<NodeId, CachedConnection>,
    pool: Option<ConnectionPool>,
    token: Option<Token>,
    /// The server for the next request.
    target: Option<NodeId>,
    session: SessionWriter,
}

/// A reply of the state machine, and its place in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// A secret, which `Debug` does not show.
#[derive(Clone)]
struct Token(Arc<[u8]>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    AtMostOnce,
    AtLeastOnce,
}

impl Client {
    /// Stands for the id of a server that is only known by its address, such as that of a load balancer. Several addresses
    /// may have it. All requests work through such an address, and the client needs no other one.
    pub const ANY_SERVER: NodeId = NodeId(0);

    /// Creates a client of these servers, whose addresses are `HOST:PORT`. It learns further members from them.
    pub fn new(servers: impl IntoIterator<Item = (impl Into<NodeId>, impl ToString)>, options: ClientOptions) -> Self {
        let client = match (options.id, options.tls.as_ref().map(Tls::owner)) {
            (Some(id), _) | (None, Some(CertificateOwner::Client(id))) => id,
            _ => rand::random::<u32>().into(),
        };
        let cluster = ClusterId::from_name(&options.cluster).0;
        let tls = options.tls.clone();
        let identity = Identity { cluster, group: options.group, client, role: Role::Client, tls };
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
            connections: BTreeMap::new(),
            pool: None,
            token: None,
            target: None,
            session: SessionWriter::new(client, rand::random()),
        }
    }

    /// Returns another client that shares its connections with this one, so that concurrent requests share a system call.
    /// Together they may have [`requests_max`](crate::ConnectionLimits::requests_max) pending requests.
    #[must_use]
    pub fn share(&mut self) -> Self {
        self.pool.get_or_insert_default();
        self.clone()
    }

    /// Returns another client, with its own connections. It identifies its user to the [extension](crate::Tcp::extend) of each server.
    #[must_use]
    pub fn with_token(&self, token: &[u8]) -> Self {
        Self { token: Some(Token(token.into())), ..self.unconnected() }
    }

    /// Returns another client that may change the members and read the log.
    #[must_use]
    pub fn operator(&self) -> Self {
        Self { identity: Identity { role: Role::Admin, ..self.identity.clone() }, ..self.unconnected() }
    }

    fn unconnected(&self) -> Self {
        let options = ClientOptions { id: Some(self.identity.client), ..self.options.clone() };
        let identity = self.identity.clone();
        let addresses_without_id = self.addresses_without_id.clone();
        let connect_time = self.connect_time.clone();
        Self {
            identity,
            addresses_without_id,
            connect_time,
            token: self.token.clone(),
            servers: self.servers.clone(),
            target: self.target,
            ..Self::new(None::<(NodeId, String)>, options)
        }
    }

    /// Changes the [deadline](ClientOptions::deadline) of later requests, and the [limit](ClientOptions::attempt_max) of their
    /// attempts.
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
    /// The operation was not applied. If [`ClientError::is_unknown`] holds, it may have been, or may still be until this
    /// client's next write.
    pub async fn write(&mut self, operation: &[u8]) -> Result<ClientResponse, ClientError> {
        let mut deadline = self.deadline();
        loop {
            let is_opening = self.session.is_opening();
            let mut search = self.search(deadline);
            let command = self.session.next_command(operation);
            let response = match self.send(RequestBody::Submit(&command), Delivery::AtLeastOnce, &mut search).await {
                // The session may have been opened, but the operation was never sent.
                Err(ClientError::Timeout { .. }) if is_opening => return Err(ClientError::Timeout { unknown: false }),
                response => response?,
            };
            if let Some(AppliedWrite { outcome, height, hash }) =
                self.session.on_reply(response.value, search.outcome_unknown)?
            {
                return Ok(ClientResponse { server: response.server, index: LogIndex(height), hash, value: outcome });
            }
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
        self.send(RequestBody::Query(query), Delivery::AtLeastOnce, &mut self.search(self.deadline())).await
    }

    async fn send(
        &mut self,
        body: RequestBody<'_>,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<ClientResponse, ClientError> {
        match self.send_with_retries(body, delivery, search).await.map_err(|error| search.unless_unknown(error))? {
            (
                server,
                ResponseBody::Applied { index, hash, reply, .. } | ResponseBody::Answered { index, hash, reply },
            ) => Ok(ClientResponse { server, index, hash, value: reply }),
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// Sends a request to the [extension](crate::Tcp::extend) of one server, and returns the response.
    pub async fn ask(&mut self, server: NodeId, request: &[u8]) -> Result<Bytes, ClientError> {
        match self.ask_server(server, RequestBody::Extension(request)).await? {
            ResponseBody::Extension(response) => Ok(response),
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// Returns the status of one server.
    pub async fn status(&mut self, server: NodeId) -> Result<ServerStatus, ClientError> {
        let deadline = self.deadline();
        self.status_before(server, &mut self.search(deadline), deadline).await
    }

    /// Returns the status of every server.
    pub async fn statuses(&mut self) -> Vec<(NodeId, Result<ServerStatus, ClientError>)> {
        self.collect_statuses(&mut self.search(self.deadline())).await
    }

    /// Reads the entries from `first` to `last`, committed or not, as far as the server has them and they fit into one
    /// response. Also returns the hash of the entry before them, if there is one. Requires an [`operator`](Self::operator).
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

    /// Has an entry for [`ANY_SERVER`](Self::ANY_SERVER) only if no member is known.
    async fn collect_statuses(
        &mut self,
        search: &mut LeaderSearch,
    ) -> Vec<(NodeId, Result<ServerStatus, ClientError>)> {
        if self.servers.is_empty() && self.has_address_without_id() {
            let status = self.status_before(Self::ANY_SERVER, search, search.deadline).await;
            if self.servers.is_empty() {
                return vec![(Self::ANY_SERVER, status)];
            }
        }
        let mut found = BTreeMap::new();
        loop {
            let missing: Vec<NodeId> = self.servers().filter(|server| !found.contains_key(server)).collect();
            if missing.is_empty() {
                return found.into_iter().collect();
            }
            for server in missing.iter().filter(|server| !self.connections.contains_key(&self.connection_key(**server)))
            {
                self.start_connecting(*server, search);
            }
            // The connections are opened concurrently. The last quarter of the time is left for those that are open.
            let connect_deadline = search.deadline - search.remaining() / 4;
            for (server, left) in missing.iter().zip((1..=missing.len()).rev()) {
                let status = match self
                    .connect(self.connection_key(*server), Need::ThisServer, search, connect_deadline)
                    .await
                {
                    Ok(_) => {
                        let deadline = search.share_deadline(left);
                        self.status_before(*server, search, deadline).await
                    }
                    Err(error) => Err(error.at(*server)),
                };
                found.insert(*server, status);
            }
        }
    }

    async fn status_before(
        &mut self,
        server: NodeId,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<ServerStatus, ClientError> {
        match self.ask_within(server, RequestBody::Status, self.options.attempt_max, search, deadline).await? {
            ResponseBody::Status(status) => {
                self.discover_from(&status);
                Ok(*status)
            }
            _ => Err(ClientError::UnexpectedReply),
        }
    }

    /// For requests that can be repeated without harm.
    async fn ask_server(&mut self, server: NodeId, body: RequestBody<'_>) -> Result<ResponseBody, ClientError> {
        let deadline = self.deadline();
        self.ask_within(server, body, Duration::MAX, &mut self.search(deadline), deadline).await
    }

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
            Ok((_, ResponseBody::Refused(refusal))) => Err(ClientError::Refused(refusal)),
            Ok((_, ResponseBody::Denied(reason))) => Err(ClientError::Denied { reason }),
            Ok((reached, response)) if key == server || reached == server => Ok(response),
            // The connection was replaced by one to another server.
            Ok(_) => Box::pin(self.ask_within(server, body, timeout, search, deadline)).await,
            Err(error) => Err(error.at(server)),
        }
    }

    /// The connection without an id also serves the requests for the server that it has reached.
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

    fn search(&self, deadline: Instant) -> LeaderSearch {
        LeaderSearch::new(self.options.attempt_max, deadline)
    }
}

impl Clone for Client {
    /// Returns a client with the same servers and options, and a session of its own. It opens its own connections, unless this client
    /// [shares](Self::share) them.
    fn clone(&self) -> Self {
        Self { pool: self.pool.clone(), ..self.unconnected() }
    }
}

impl Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}
