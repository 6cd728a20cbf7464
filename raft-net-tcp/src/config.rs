//! Configuration of a server.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use raft_core::session::session_client;
use raft_core::{Config, Incarnation, Limits, NodeId, StartError, StateMachine};

use crate::address::ServerAddress;
use crate::server::BindError;
use crate::tls::{CertificateOwner, Tls};

/// Configuration of a [`Server`](crate::Server).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerConfig {
    /// The id of the cluster. Connections from other clusters are refused (fault N3).
    pub cluster: [u8; 16],
    /// The address to listen on. Other than a loopback address, it needs [`tls`](Self::tls) or [`insecure`](Self::insecure).
    pub listen: SocketAddr,
    /// The address under which other machines reach this server. `None`: the same as [`listen`](Self::listen).
    pub advertise: Option<ServerAddress>,
    /// Addresses of the other initial members. An address in the replicated configuration takes precedence. An entry
    /// for the server itself is ignored.
    pub peers: BTreeMap<NodeId, ServerAddress>,
    /// Addresses of members that have moved while the cluster was down. They take precedence over the replicated
    /// configuration (fault M11).
    pub moved: BTreeMap<NodeId, ServerAddress>,
    /// Configuration of the Raft node. Its discovery lasts at least two seconds, because connecting takes time.
    pub raft: Config,
    /// Budgets for commands and queries.
    pub requests: Limits,
    /// Duration of a tick. The timeouts in [`raft`](Self::raft) are counted in ticks.
    pub tick: Duration,
    /// Artificial latency of every message and response.
    pub delay: Duration,
    /// Encrypts and authenticates all connections. The certificate must belong to this server.
    pub tls: Option<Tls>,
    /// Accept connections from other machines without [`tls`](Self::tls). Everybody who reaches the port can then read and
    /// erase all data.
    pub insecure: bool,
    /// Returns the client to which a command belongs. A client with a certificate may submit only its own commands. The
    /// default is [`session_client`]: replace it if the state machine has no sessions. `None` permits all commands.
    pub command_owner: Option<CommandOwner>,
    /// Redis clients must send this password with `AUTH`.
    pub redis_password: Option<Password>,
    /// Budgets and deadlines of connections.
    pub connections: ConnectionLimits,
    /// Lines that every status contains.
    pub remarks: Vec<String>,
    /// An id that the list of servers had twice.
    pub(crate) duplicate_id: Option<NodeId>,
}

/// A password. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub Arc<str>);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Returns the client to which a command belongs.
pub type CommandOwner = fn(&[u8]) -> Option<u64>;

/// Draws a random identifier for a new storage (fault M10).
#[must_use]
pub fn draw_incarnation() -> Incarnation {
    Incarnation(rand::random::<NonZeroU64>().get())
}

/// Budgets and deadlines of connections. Servers and clients have separate budgets, so that a flood of clients cannot
/// disconnect servers (fault N7).
///
/// A server reduces the numbers of connections if the process's limit of open files does not allow them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionLimits {
    /// Pending handshakes. Beyond this number the oldest one is aborted.
    pub handshakes_max: usize,
    /// Connections of clients; 0 refuses all. Beyond this number, the client with the most connections loses an idle one.
    pub clients_max: usize,
    /// Connections of Redis clients; 0 refuses all. Beyond this number, the one that is idle for longest is closed.
    pub redis_clients_max: usize,
    /// Connections of operators' tools; 0 refuses all.
    pub admins_max: usize,
    /// Pending requests per connection.
    pub requests_max: usize,
    /// Size of the send queue per server, in bytes. Messages that do not fit are dropped; Raft sends them again.
    pub peer_queue_bytes_max: usize,
    /// Size of the send queue per client, in bytes. A query whose response does not fit is refused. For other
    /// responses, the connection is closed (fault N5).
    pub client_queue_bytes_max: usize,
    /// Size of the incomplete requests and unread responses of all clients together, in bytes. Beyond it, a connection that
    /// grows above an equal share is closed.
    pub client_buffers_bytes_max: usize,
    /// Deadline for connecting to a server, and for each handshake.
    pub handshake_deadline: Duration,
    /// A ping is sent to a server after this time without other messages.
    pub ping_interval: Duration,
    /// The connection to a server is closed after this time without input (fault N4).
    pub peer_idle_max: Duration,
    /// The connection to a client is closed after this time without input.
    pub client_idle_max: Duration,
    /// A connection is closed after its socket has refused waiting bytes for this long.
    pub stall_max: Duration,
    /// First pause before a lost connection is dialed again.
    pub redial_min: Duration,
    /// Longest such pause. Keep it below half an election timeout, so that a restarted server receives heartbeats
    /// before it starts an election.
    pub redial_max: Duration,
}

impl ServerConfig {
    /// Uses ticks of 20 ms, an election timeout of 300 ms, and heartbeats every 60 ms.
    #[must_use]
    pub fn new(
        id: NodeId,
        cluster: [u8; 16],
        listen: SocketAddr,
        peers: impl IntoIterator<Item = (NodeId, impl Into<ServerAddress>)>,
    ) -> Self {
        let (mut addresses, mut duplicate_id) = (BTreeMap::new(), None);
        for (id, address) in peers {
            duplicate_id = addresses.insert(id, address.into()).map(|_| id).or(duplicate_id);
        }
        Self {
            cluster,
            listen,
            advertise: None,
            peers: addresses,
            moved: BTreeMap::new(),
            raft: Config {
                announce_commits: false,
                discovery_ticks: 0,
                seed: rand::random(),
                boot_id: Some(rand::random()),
                ..Config::new(id)
            },
            requests: Limits::default(),
            tick: Duration::from_millis(20),
            delay: Duration::ZERO,
            tls: None,
            insecure: false,
            command_owner: Some(session_client),
            redis_password: None,
            connections: ConnectionLimits::default(),
            remarks: Vec::new(),
            duplicate_id,
        }
    }

    /// Refuses settings that are invalid or unsafe (fault N11).
    pub(crate) fn check(&self) -> Result<(), BindError> {
        let id = self.raft.id;
        if id == NodeId(0) || self.peers.contains_key(&NodeId(0)) {
            return Err(BindError::ZeroId);
        }
        if let Some(id) = self.duplicate_id {
            return Err(BindError::DuplicateId { id });
        }
        if self.tick.is_zero() {
            return Err(BindError::ZeroTick);
        }
        self.raft.validate().map_err(StartError::Config)?;
        if let Some(owner) = self.tls.as_ref().map(Tls::owner).filter(|owner| *owner != CertificateOwner::Server(id)) {
            return Err(BindError::OtherCertificate { owner, id });
        }
        self.check_exposure(self.listen)
    }

    /// Checks whether this server may open a port on `address`. Use it for further ports of your application.
    ///
    /// # Errors
    /// Other machines can reach the address, and there is neither [`tls`](Self::tls) nor [`insecure`](Self::insecure).
    pub fn check_exposure(&self, address: SocketAddr) -> Result<(), BindError> {
        check_exposure(address, self.tls.as_ref(), self.insecure)
    }

    /// The final configuration of the node. `machine` is in its initial state.
    pub(crate) fn node_config(&self, machine: &impl StateMachine) -> Config {
        let mut config = self.raft.clone().for_replica(&self.requests, machine);
        let discovery = DISCOVERY_MIN.saturating_add(self.delay.saturating_mul(4));
        let ticks = discovery.as_nanos().div_ceil(self.tick.as_nanos().max(1));
        config.discovery_ticks = config.discovery_ticks.max(u32::try_from(ticks).unwrap_or(u32::MAX));
        if config.lease.is_some() {
            config.shared_settings.set(LEASE_TIMEOUT, format_args!("{:?}", self.election_timeout()));
        }
        config
    }

    /// The address under which other machines reach this server.
    pub(crate) fn own_address(&self) -> ServerAddress {
        self.advertise.clone().unwrap_or_else(|| self.listen.into())
    }

    /// A leader without a quorum steps down within this time.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.tick.saturating_mul(self.raft.election_timeout_ticks)
    }
}

pub(crate) fn check_exposure(address: SocketAddr, tls: Option<&Tls>, insecure: bool) -> Result<(), BindError> {
    let is_allowed = address.ip().to_canonical().is_loopback() || tls.is_some() || insecure;
    if is_allowed { Ok(()) } else { Err(BindError::Exposed { address }) }
}

impl ConnectionLimits {
    /// Leaves file descriptors for the log and the other servers. Beyond a minimum for other clients, Redis clients get the spare
    /// ones first, because each of them needs a connection of its own.
    pub(crate) fn within_open_files(self, files_max: usize) -> Self {
        let spare = files_max.saturating_sub(OTHER_FILES_MAX).max(files_max / 4);
        let reserved = self.clients_max.min(CLIENTS_RESERVED).min(spare / 2);
        let redis_clients_max = self.redis_clients_max.min(spare - reserved);
        let clients_max = self.clients_max.min(spare - redis_clients_max);
        Self { clients_max, redis_clients_max, handshakes_max: self.handshakes_max.min(files_max / 4), ..self }
    }
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            handshakes_max: 256,
            clients_max: 256,
            redis_clients_max: 512,
            admins_max: 8,
            requests_max: 1024,
            peer_queue_bytes_max: 32 << 20,
            client_queue_bytes_max: 8 << 20,
            client_buffers_bytes_max: 256 << 20,
            handshake_deadline: Duration::from_secs(1),
            ping_interval: Duration::from_millis(500),
            peer_idle_max: Duration::from_secs(3),
            client_idle_max: Duration::from_secs(300),
            stall_max: Duration::from_secs(5),
            redial_min: Duration::from_millis(20),
            redial_max: Duration::from_millis(150),
        }
    }
}

const DISCOVERY_MIN: Duration = Duration::from_secs(2);

/// Name of a shared setting. The node compares timeouts only in ticks, whose length it does not know.
pub(crate) const LEASE_TIMEOUT: &str = "timeout of leases";

/// Files of the log, and connections of servers and operators.
const OTHER_FILES_MAX: usize = 256;

const CLIENTS_RESERVED: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n11_connections_stay_below_the_limit_of_open_files() {
        let default = ConnectionLimits::default();
        assert_eq!(default.within_open_files(1024), default);
        let many = ConnectionLimits { clients_max: 10_000, redis_clients_max: 10_000, ..default };
        for (files_max, expected) in
            [(256, (32, 32)), (1024, (256, 512)), (11_000, (744, 10_000)), (usize::MAX, (10_000, 10_000))]
        {
            let limits = many.within_open_files(files_max);
            assert_eq!((limits.clients_max, limits.redis_clients_max), expected, "{files_max}");
        }
    }
}
