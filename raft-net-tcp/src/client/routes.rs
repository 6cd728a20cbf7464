//! Opens the connections of a client, over the first route that works.
//!
//! A client may be unable to reach a server directly, for example from behind a load balancer. It can then ask another
//! server for a *tunnel*, in which that server only copies the bytes (`server/tunnel.rs`). A *route* is an address,
//! with or without such a tunnel.
//!
//! | the client has | routes to server N, in this order |
//! |---|---|
//! | addresses with ids | its address; a tunnel through each other server |
//! | an address without an id | a tunnel through that address; its own address, if the first one is that of a member |
//!
//! So one reachable server is enough for every request (fault C8). But tunnels cost the servers further handshakes,
//! just when they are slow or hold an election. So a request tries them late and rarely, unless they are *urgent*: it
//! needs this very server, or another one has named it as the leader.
//!
//! `attempt.rs` calls `Client::open`. That starts a background task, the `Connector`, which tries the routes until the
//! request ends. The request waits for the task only for a limited time, its *patience*. It can therefore switch to
//! another server soon, and still use a slow one later (fault N13).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_core::NodeId;
use tokio::sync::SetOnce;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{timeout, timeout_at};

use super::Client;
use super::cached_connection::CachedConnection;
use super::connection::{ClientConnection, Identity};
use super::leader_search::LeaderSearch;
use super::pool::ConnectionPool;
use crate::address::{ATTEMPT_DELAY, first_success};
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};

/// The connections that one request is opening.
#[derive(Debug, Default)]
pub(super) struct PendingConnections {
    pending: BTreeMap<NodeId, PendingConnection>,
    /// When tunnels to each server were last tried.
    tunnels_tried: BTreeMap<NodeId, Instant>,
    /// The leader according to the last refusal.
    leader: Option<NodeId>,
}

/// The request's side of one running [`Connector`].
#[derive(Debug)]
struct PendingConnection {
    started: Instant,
    /// Ends when all routes have failed.
    events: UnboundedReceiver<Event>,
    /// Whether [`Event::Alive`] has arrived.
    is_alive: bool,
    head_start: HeadStart,
    /// Dropping this aborts the task.
    _task: JoinSet<()>,
}

/// A report of a [`Connector`] to the request that waits for it.
#[derive(Debug)]
enum Event {
    /// The preferred route has failed. Other routes may still work, and their errors are not reported.
    FirstRouteFailed(HandshakeError),
    /// A tunnel is open, so the server runs. The handshake with it is still to come.
    Alive,
    Connected(Box<CachedConnection>),
}

/// The longest time that the first handshake on a route has taken: that with the server, or with the one that opens the
/// tunnel. It shows how slow the network is, and is `None` before the first success. Clones of a client share it.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectTime(Arc<Mutex<Option<Duration>>>);

/// Delays all routes but the first by [`HEAD_START`], unless it is ended sooner.
#[derive(Clone, Debug, Default)]
struct HeadStart(Arc<SetOnce<()>>);

/// Which server a request needs. This determines how long it waits for a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The request continues with another server, and returns to this one in the next round.
    AnyServer,
    /// The request concerns this server, so it has no alternative and waits longer.
    ThisServer,
}

/// One way to reach a server. It is also the key of a shared connection in the pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    /// The address to dial.
    address: String,
    /// The server that must respond at `address`, or `None` for any.
    id: Option<NodeId>,
    /// The server to which that one must open a tunnel, or `None` for a direct connection.
    tunnel_to: Option<NodeId>,
    /// Distinguishes the repetitions of an address, which would otherwise wait for the same connection in the pool.
    number: usize,
}

/// The background task that tries the routes to one server.
struct Connector {
    identity: Identity,
    pool: Option<ConnectionPool>,
    connect_time: ConnectTime,
    events: UnboundedSender<Event>,
    head_start: HeadStart,
    /// Whether the first route is a direct one, and has found the port closed.
    was_port_closed: AtomicBool,
}

impl Client {
    /// Begins to open a connection to `server`, unless that is under way, and waits for it. After an error, the routes
    /// that have not failed are still being tried, and a later call with the same `search` can get their connection.
    pub(super) async fn open(
        &self,
        server: NodeId,
        need: Need,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<CachedConnection, HandshakeError> {
        let mut error = None;
        loop {
            let pending = self.start_opening(server, need, &mut search.connections);
            let patience_end = pending.started.checked_add(self.patience(need, pending.is_alive));
            let limit = patience_end.map_or(deadline, |end| end.min(deadline));
            let next_check = limit.min(Instant::now() + CHECK_INTERVAL);

            match timeout_at(next_check.into(), pending.events.recv()).await {
                Ok(Some(Event::Connected(connection))) => {
                    search.connections.pending.remove(&server);
                    search.connections.tunnels_tried.remove(&server);
                    return Ok(*connection);
                }
                Ok(Some(Event::Alive)) => pending.is_alive = true,
                // Wait for the other routes: the request has no other server, or they are further attempts to reach any
                // server through the addresses without an id.
                Ok(Some(Event::FirstRouteFailed(first))) if need == Need::ThisServer || server == Self::ANY_SERVER => {
                    error = Some(first);
                }
                // The server is probably down, so the request tries the next one at once.
                Ok(Some(Event::FirstRouteFailed(first))) => return Err(first),
                // The task has ended without a connection.
                Ok(None) => {
                    search.connections.pending.remove(&server);
                    // Without an error, the task was left over from an earlier call, which has returned that error.
                    // This call then starts a new task, if time remains.
                    if error.is_some() || Instant::now() >= deadline {
                        return Err(error.unwrap_or(HandshakeError::Deadline));
                    }
                }
                Err(_) if Instant::now() >= limit => return Err(error.unwrap_or(HandshakeError::Deadline)),
                // Only `CHECK_INTERVAL` has passed.
                Err(_) => search.log_long_wait(),
            }
        }
    }

    /// Begins to open a connection in the background. Does nothing if that is already under way.
    pub(super) fn start_connecting(&self, server: NodeId, search: &mut LeaderSearch) {
        self.start_opening(server, Need::ThisServer, &mut search.connections);
    }

    /// Returns the pending connection to `server`. If there is none, starts its [`Connector`].
    fn start_opening<'a>(
        &self,
        server: NodeId,
        need: Need,
        all: &'a mut PendingConnections,
    ) -> &'a mut PendingConnection {
        // With an address without an id, tunnels are the usual routes.
        let is_urgent = need == Need::ThisServer || all.leader == Some(server) || self.has_address_without_id();
        let pending = all.pending.entry(server).or_insert_with(|| {
            let started = Instant::now();
            let (events, received) = unbounded_channel();

            // During a failover, all clients try the dead leader in each round. Their tunnels must not slow the
            // election.
            let interval = if is_urgent { URGENT_TUNNEL_INTERVAL } else { TUNNEL_INTERVAL };
            let tries_tunnels = all.tunnels_tried.get(&server).is_none_or(|tried| tried.elapsed() >= interval);
            if tries_tunnels {
                all.tunnels_tried.insert(server, started);
            }

            let head_start = HeadStart::default();
            let connector = Connector {
                identity: self.identity.clone(),
                pool: self.pool.clone(),
                connect_time: self.connect_time.clone(),
                events,
                head_start: head_start.clone(),
                was_port_closed: false.into(),
            };
            let mut task = JoinSet::new();
            task.spawn(connector.run(self.routes(server, tries_tunnels)));
            PendingConnection { started, events: received, is_alive: false, head_start, _task: task }
        });
        if is_urgent {
            pending.head_start.end();
        }
        pending
    }

    /// Returns the routes to `server` in the order of the table at the top of this file.
    fn routes(&self, server: NodeId, tries_tunnels: bool) -> Vec<Route> {
        let route = |address: &String, id, tunnel_to, number| Route { address: address.clone(), id, tunnel_to, number };
        let tunnel_to = if server == Self::ANY_SERVER { None } else { Some(server) };

        // The addresses without an id. If they are few, they are repeated, because they may be load balancers.
        let count = self.addresses_without_id.len().max(LOAD_BALANCER_ATTEMPTS);
        let without_id = self.addresses_without_id.iter().cycle().take(count).enumerate();
        let mut routes: Vec<Route> =
            without_id.map(|(number, address)| route(address, None, tunnel_to, number)).collect();

        if let Some(Some(address)) = self.servers.get(&server) {
            routes.push(route(address, Some(server), None, 0));
        }

        // Tunnels through the other servers. If there is no route so far, the id is unknown, and the request fails.
        if tries_tunnels && self.addresses_without_id.is_empty() && !routes.is_empty() {
            let others = self.servers.iter().filter(|(id, _)| **id != server);
            routes.extend(others.filter_map(|(id, address)| Some(route(address.as_ref()?, Some(*id), tunnel_to, 0))));
        }
        routes
    }

    /// Returns how long a request waits for a connection, counted from the start of its [`Connector`].
    fn patience(&self, need: Need, is_alive: bool) -> Duration {
        let attempt_max = self.options.attempt_max;
        match (need, self.connect_time.get()) {
            // Giving up costs little, because the task continues while the request tries other servers.
            (Need::AnyServer, _) => attempt_max / 2,
            // A server that does not respond only counts as dead in comparison with others that do. None has responded
            // yet, so the network may just be slow.
            (Need::ThisServer, None) => Duration::MAX,
            (Need::ThisServer, Some(time)) => {
                // A server that a tunnel has reached runs, so it gets more time for its handshake.
                let least = if is_alive { attempt_max.saturating_mul(3) } else { attempt_max / 2 };
                // The only route that works may be the last one.
                let for_all_routes =
                    ATTEMPT_DELAY.saturating_mul(u32::try_from(self.servers.len()).unwrap_or(u32::MAX));
                // On a slow network, the limit grows with the time that other connections have needed.
                let for_slow_network = time.saturating_mul(3).saturating_add(ATTEMPT_DELAY);
                least.max(for_all_routes).max(for_slow_network)
            }
        }
    }
}

impl PendingConnections {
    /// Records the leader that a server has named, which makes the tunnels to it urgent.
    pub(super) fn set_leader(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
        if let Some(pending) = leader.and_then(|leader| self.pending.get(&leader)) {
            pending.head_start.end();
        }
    }

    /// Gives up the connections that were begun at least `age` ago.
    pub(super) fn younger_than(mut self, age: Duration) -> Self {
        self.pending.retain(|_, pending| pending.started.elapsed() < age);
        self
    }
}

impl Connector {
    /// Tries the routes, each a little later than the one before, and reports the first connection.
    async fn run(self, routes: Vec<Route>) {
        if routes.is_empty() {
            self.report(Event::FirstRouteFailed(std::io::Error::other("the server has no known address").into()));
        }

        let attempts: Vec<_> = routes.iter().enumerate().map(|(at, route)| self.attempt(route, at == 0)).collect();
        // A route gets the time that a handshake usually needs here, before the next one competes with it.
        let delay = self.connect_time.get().map_or(ATTEMPT_DELAY, |time| time.clamp(ATTEMPT_DELAY, ROUTE_DELAY_MAX));
        let Ok(Some(mut connection)) = first_success(attempts, delay).await else { return };

        // A tunnel has reached the server, so it may just have started. A direct connection is worth a second attempt,
        // because the client would keep the tunnel, which also fails with the server in the middle.
        if self.was_port_closed.load(Relaxed)
            && let Some(first) = routes.first()
            && let Ok(Ok(direct)) = timeout(delay, self.connect(first)).await
        {
            connection = direct;
        }
        self.report(Event::Connected(connection.into()));
    }

    /// Tries one route. `Err` lets the other routes continue. `Ok(None)` ends them without a connection: a server that
    /// refuses the client would also refuse it through a tunnel.
    async fn attempt(&self, route: &Route, is_first: bool) -> Result<Option<CachedConnection>, ()> {
        if !is_first {
            self.head_start.wait().await;
        }
        match self.connect(route).await {
            Ok(connection) => Ok(Some(connection)),
            Err(error) if is_first => {
                self.head_start.end();
                self.was_port_closed.store(error.is_port_closed() && route.id.is_some(), Relaxed);
                let is_final = match error {
                    // Another server has this address now. A tunnel may still reach the right one.
                    HandshakeError::Refused(HandshakeRefusal::NotForMe { .. }) => false,
                    // Behind an address without an id, the next connection may reach another server.
                    HandshakeError::Refused(_) => route.id.is_some(),
                    _ => false,
                };
                self.report(Event::FirstRouteFailed(error));
                if is_final { Ok(None) } else { Err(()) }
            }
            Err(_) => Err(()),
        }
    }

    /// Opens a connection over `route`, or takes the one that the pool has for it.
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

impl HeadStart {
    fn end(&self) {
        // Fails if it has ended already.
        let _ = self.0.set(());
    }

    async fn wait(&self) {
        let _ = timeout(HEAD_START, self.0.wait()).await;
    }
}

impl ConnectTime {
    fn get(&self) -> Option<Duration> {
        *self.0.lock()
    }

    fn record(&self, time: Duration) {
        let mut longest = self.0.lock();
        *longest = longest.max(Some(time));
    }
}

/// The least number of routes over the addresses without an id. Each connection to a load balancer may reach another
/// server, and some of them may have failed.
const LOAD_BALANCER_ATTEMPTS: usize = 4;

/// The least time between two attempts of one request to reach a server through the other servers. Each such attempt
/// costs all of them a handshake.
const TUNNEL_INTERVAL: Duration = Duration::from_secs(4);

/// The same for urgent tunnels, without which the request may be unable to continue.
const URGENT_TUNNEL_INTERVAL: Duration = Duration::from_secs(1);

/// A slow handshake usually means a busy server, which tunnels would slow down further. They still begin within the
/// default deadline, because the only reachable server may be unable to name the leader.
const HEAD_START: Duration = Duration::from_secs(2);

/// The longest delay before the next route begins. `ConnectTime` never decreases, so without this limit one very slow
/// handshake would delay all later tunnels.
const ROUTE_DELAY_MAX: Duration = Duration::from_secs(1);

/// A wait computes its patience again after this time, because a connection to another server may have changed it.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientOptions;

    #[tokio::test]
    async fn n7_tunnels_wait_unless_the_request_needs_their_server() {
        let client = Client::new([1, 2, 3].map(|id| (NodeId(id), "127.0.0.1:1")), ClientOptions::default());
        let waits = |all: &mut PendingConnections, server, need| {
            client.start_opening(NodeId(server), need, all).head_start.0.get().is_none()
        };
        let mut all = PendingConnections::default();
        assert!(waits(&mut all, 1, Need::AnyServer));
        all.set_leader(Some(NodeId(1)));
        assert!(!waits(&mut all, 1, Need::AnyServer));
        assert!(waits(&mut all, 2, Need::AnyServer));
        assert!(!waits(&mut all, 3, Need::ThisServer));
    }
}
