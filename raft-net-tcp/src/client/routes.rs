//! Opens the connections of a client, over the first route that works.
//!
//! | the client has | routes to server N, in this order |
//! |---|---|
//! | addresses with ids | its address; a tunnel through each other server |
//! | an address without an id | a tunnel through that address; its own address, if the first one is that of a member |
//!
//! So one reachable server is enough for every request (fault C8). `server/tunnel.rs` has the other side of a tunnel.
//!
//! A connection is opened in the background, until the request ends. The client can therefore switch to another server soon,
//! and still use a slow one later (fault N13).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raft_core::NodeId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::Client;
use super::cached_connection::CachedConnection;
use super::connection::{ClientConnection, Identity};
use super::leader_search::LeaderSearch;
use super::pool::ConnectionPool;
use crate::address::{ATTEMPT_DELAY, first_success};
use crate::sync::lock;
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};

/// The connections that one request is opening.
#[derive(Default)]
pub(super) struct PendingConnections {
    pending: BTreeMap<NodeId, PendingConnection>,
    /// When tunnels to each server were last tried.
    tunnels_tried: BTreeMap<NodeId, Instant>,
}

struct PendingConnection {
    started: Instant,
    /// Ends when all routes have failed.
    events: UnboundedReceiver<Event>,
    is_alive: bool,
    /// Dropping this aborts the task.
    _task: JoinSet<()>,
}

enum Event {
    FirstRouteFailed(HandshakeError),
    /// Another server has reached the server.
    Alive,
    Connected(Box<CachedConnection>),
}

/// The longest time that a first handshake on a route has taken. `None` before the first one.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectTime(Arc<Mutex<Option<Duration>>>);

/// Determines how long a request waits for a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The request continues with another server, and returns to this one in the next round.
    AnyServer,
    ThisServer,
}

/// The server at `address`, which may have to open a tunnel.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    address: String,
    id: Option<NodeId>,
    tunnel_to: Option<NodeId>,
    /// Distinguishes the repetitions of an address.
    number: usize,
}

struct Connector {
    identity: Identity,
    pool: Option<ConnectionPool>,
    connect_time: ConnectTime,
    events: UnboundedSender<Event>,
}

impl Client {
    /// Waits for a new connection. It is still being opened after [`HandshakeError::Deadline`].
    pub(super) async fn open(
        &self,
        server: NodeId,
        need: Need,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<CachedConnection, HandshakeError> {
        let mut error = None;
        loop {
            let pending = self.start_opening(server, &mut search.connections);
            let limit = pending.started.checked_add(self.patience(need, pending.is_alive));
            let limit = limit.map_or(deadline, |limit| limit.min(deadline));
            match timeout_at(limit.min(Instant::now() + CHECK_INTERVAL).into(), pending.events.recv()).await {
                Ok(Some(Event::Connected(connection))) => {
                    search.connections.pending.remove(&server);
                    search.connections.tunnels_tried.remove(&server);
                    return Ok(*connection);
                }
                Ok(Some(Event::Alive)) => pending.is_alive = true,
                Ok(Some(Event::FirstRouteFailed(first))) if need == Need::ThisServer || server == Self::ANY_SERVER => {
                    error = Some(first);
                }
                Ok(Some(Event::FirstRouteFailed(first))) => return Err(first),
                Ok(None) => {
                    search.connections.pending.remove(&server);
                    // Otherwise an earlier call has returned the error, so this one tries again.
                    if error.is_some() || Instant::now() >= deadline {
                        return Err(error.unwrap_or(HandshakeError::Deadline));
                    }
                }
                Err(_) if Instant::now() >= limit => return Err(error.unwrap_or(HandshakeError::Deadline)),
                Err(_) => search.log_long_wait(),
            }
        }
    }

    /// Does nothing if the connection is already being opened.
    pub(super) fn start_connecting(&self, server: NodeId, search: &mut LeaderSearch) {
        self.start_opening(server, &mut search.connections);
    }

    fn start_opening<'a>(&self, server: NodeId, all: &'a mut PendingConnections) -> &'a mut PendingConnection {
        all.pending.entry(server).or_insert_with(|| {
            let started = Instant::now();
            let (events, received) = unbounded_channel();
            // During a failover, all clients try the dead leader in each round. Their tunnels must not slow the election.
            let tries_tunnels = all.tunnels_tried.get(&server).is_none_or(|tried| tried.elapsed() >= TUNNEL_INTERVAL);
            if tries_tunnels {
                all.tunnels_tried.insert(server, started);
            }
            let identity = self.identity.clone();
            let pool = self.pool.clone();
            let connect_time = self.connect_time.clone();
            let mut task = JoinSet::new();
            task.spawn(Connector { identity, pool, connect_time, events }.run(self.routes(server, tries_tunnels)));
            PendingConnection { started, events: received, is_alive: false, _task: task }
        })
    }

    fn routes(&self, server: NodeId, tries_tunnels: bool) -> Vec<Route> {
        let route = |address: &String, id, tunnel_to, number| Route { address: address.clone(), id, tunnel_to, number };
        let tunnel_to = Some(server).filter(|server| *server != Self::ANY_SERVER);
        let without_id = self.addresses_without_id.iter().cycle();
        let without_id = without_id.take(self.addresses_without_id.len().max(LOAD_BALANCER_ATTEMPTS)).enumerate();
        let mut routes: Vec<Route> =
            without_id.map(|(number, address)| route(address, None, tunnel_to, number)).collect();
        routes.extend(
            self.servers.get(&server).and_then(Option::as_ref).map(|address| route(address, Some(server), None, 0)),
        );
        if tries_tunnels && self.addresses_without_id.is_empty() && !routes.is_empty() {
            let others = self.servers.iter().filter(|(id, _)| **id != server);
            routes.extend(others.filter_map(|(id, address)| Some(route(address.as_ref()?, Some(*id), tunnel_to, 0))));
        }
        routes
    }

    /// A server that does not respond only counts as dead in comparison with others that do.
    fn patience(&self, need: Need, is_alive: bool) -> Duration {
        let attempt_max = self.options.attempt_max;
        match (need, self.connect_time.get()) {
            (Need::AnyServer, _) => attempt_max / 2,
            (Need::ThisServer, None) => Duration::MAX,
            (Need::ThisServer, Some(time)) => {
                let least = if is_alive { attempt_max.saturating_mul(3) } else { attempt_max / 2 };
                // The only route that works may be the last one.
                let routes = ATTEMPT_DELAY.saturating_mul(u32::try_from(self.servers.len()).unwrap_or(u32::MAX));
                least.max(routes).max(time.saturating_mul(3).saturating_add(ATTEMPT_DELAY))
            }
        }
    }
}

impl Connector {
    async fn run(self, routes: Vec<Route>) {
        if routes.is_empty() {
            self.report(Event::FirstRouteFailed(std::io::Error::other("the server has no known address").into()));
        }
        let attempts: Vec<_> = routes.iter().enumerate().map(|(at, route)| self.attempt(route, at == 0)).collect();
        let delay = self.connect_time.get().map_or(ATTEMPT_DELAY, |time| time.clamp(ATTEMPT_DELAY, ROUTE_DELAY_MAX));
        if let Ok(Some(connection)) = first_success(attempts, delay).await {
            self.report(Event::Connected(connection.into()));
        }
    }

    /// `None` ends all attempts: a server that refuses the client would also refuse it through a tunnel.
    async fn attempt(&self, route: &Route, is_first: bool) -> Result<Option<CachedConnection>, ()> {
        match self.connect(route).await {
            Ok(connection) => Ok(Some(connection)),
            Err(error) if is_first => {
                let is_final = match error {
                    HandshakeError::Refused(HandshakeRefusal::NotForMe { .. }) => false,
                    HandshakeError::Refused(_) => route.id.is_some(),
                    _ => false,
                };
                self.report(Event::FirstRouteFailed(error));
                if is_final { Ok(None) } else { Err(()) }
            }
            Err(_) => Err(()),
        }
    }

    async fn connect(&self, route: &Route) -> Result<CachedConnection, HandshakeError> {
        let started = Instant::now();
        let Route { address, id, tunnel_to, .. } = route;
        let connecting = async {
            let Some(server) = *tunnel_to else {
                let connection = ClientConnection::connect(address, *id, &self.identity, Duration::MAX).await?;
                self.connect_time.record(started.elapsed());
                return Ok(connection);
            };
            let on_tunnel = || {
                self.connect_time.record(started.elapsed());
                self.report(Event::Alive);
            };
            ClientConnection::connect_through(address, *id, server, &self.identity, on_tunnel).await
        };
        match &self.pool {
            None => connecting.await.map(CachedConnection::exclusive),
            Some(pool) => pool.get_or_connect(route, connecting).await.map(CachedConnection::shared),
        }
    }

    fn report(&self, event: Event) {
        // Fails if the request has ended.
        drop(self.events.send(event));
    }
}

impl ConnectTime {
    fn get(&self) -> Option<Duration> {
        *lock(&self.0)
    }

    fn record(&self, time: Duration) {
        let mut longest = lock(&self.0);
        *longest = longest.max(Some(time));
    }
}

/// Each connection to a load balancer may reach another server, and some of them may have failed.
const LOAD_BALANCER_ATTEMPTS: usize = 4;

const TUNNEL_INTERVAL: Duration = Duration::from_secs(1);

const ROUTE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The connections to other servers change the patience, so a wait computes it again after this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
