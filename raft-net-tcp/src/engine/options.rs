//! Options of an engine.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use raft_core::{Configuration, HistoryId, LogIndex, NodeId, Storage as _};
use raft_kv::{BlockLog, ClusterId, FileDisk, Genesis, LogOptions, OpenError};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{EngineError, PROBE_TIMEOUT, run};
use crate::address::ServerAddress;
use crate::config::ServerConfig;
use crate::repair::RecoveryContext;

/// Options of a server with its own files.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RaftOptions {
    /// Addresses, timeouts and budgets.
    pub server: ServerConfig,
    /// The members of the cluster when it is created: the same on every server, and in later starts.
    pub initial_members: Configuration,
    /// Join a running cluster instead of creating one: the server waits until it is added. Needed at every start of a
    /// server that was added later, or that has lost its files.
    pub join: bool,
    /// Servers that the operator has shut down or locked out for good. A forced recovery and a restore need this for each
    /// server that neither accepts nor refuses a connection, because it may run behind a broken network (fault C7).
    pub assume_stopped: BTreeSet<NodeId>,
    /// The directory of this server's files. It is created if it does not exist. Only the owner can read the files.
    pub data_dir: PathBuf,
    /// Options of the log.
    pub log: LogOptions,
    /// Rate at which the files are checked for damage in the background; 0 disables this.
    pub scrub_mib_per_second: u32,
}

impl RaftOptions {
    /// A server of a cluster with these initial members. All of them need the same list. The server listens on its own
    /// address. If that is a host name other than `localhost`, it listens on all IPv4 addresses of the machine. A server that
    /// is not in the list must set [`ServerConfig::listen`].
    ///
    /// A server that other machines can reach starts only with [`ServerConfig::tls`] or [`ServerConfig::insecure`].
    pub fn new(
        id: impl Into<NodeId>,
        members: impl IntoIterator<Item = (impl Into<NodeId>, ServerAddress)>,
        data_dir: impl Into<PathBuf>,
    ) -> Self {
        let id = id.into();
        let peers: Vec<(NodeId, ServerAddress)> =
            members.into_iter().map(|(id, address)| (id.into(), address)).collect();
        let initial_members = Configuration::new(peers.iter().map(|(id, _)| *id));
        let own = peers.iter().find(|(member, _)| *member == id).map(|(_, address)| address.clone());
        let listen = own.as_ref().map_or((Ipv4Addr::LOCALHOST, 0).into(), listen_address);
        let mut server = ServerConfig::new(id, ClusterId::from_name("raft").0, listen, peers);
        server.advertise = own;
        server.requests.snapshot_every_bytes = Some(SNAPSHOT_EVERY_BYTES);
        Self {
            server,
            initial_members,
            join: false,
            assume_stopped: BTreeSet::new(),
            data_dir: data_dir.into(),
            log: LogOptions::default(),
            scrub_mib_per_second: 4,
        }
    }

    /// Uses another cluster id, derived from this name. Servers refuse connections from other clusters.
    #[must_use]
    pub fn cluster(mut self, name: &str) -> Self {
        self.server.cluster = ClusterId::from_name(name).0;
        self
    }

    /// Refuses options that are invalid or unsafe (fault N11). A server does this before it touches a file or a port.
    ///
    /// # Errors
    /// The first such option.
    pub fn check(&self) -> Result<(), EngineError> {
        self.server.check()?;
        let id = self.id();
        if self.join || self.initial_members.is_member(id) { Ok(()) } else { Err(EngineError::NoMember { id }) }
    }

    pub(super) fn id(&self) -> NodeId {
        self.server.raft.id
    }

    /// Makes this server, which must be stopped, the only member of its cluster, after a majority of the servers is lost for
    /// good. Returns the last block, or `None` if it is already the only member. See [`raft_core::force_new_cluster`].
    ///
    /// # Errors
    /// There is no intact log, or another member responds or [may run](Self::assume_stopped).
    pub fn force_new_cluster(&self) -> Result<Option<LogIndex>, EngineError> {
        self.check()?;
        let (mut context, id) = (self.recovery_context(), self.id());
        let disk = FileDisk::open(&context.dir, || ()).map_err(OpenError::Disk)?;
        let Genesis { cluster, configuration } = context.genesis.clone();
        let mut log = BlockLog::open(disk, cluster, configuration, context.options)?;
        let newest = log.configurations().map_err(OpenError::Storage)?.pop().map(|(_, newest)| newest);
        let newest = newest.unwrap_or(log.snapshot_meta().map_err(OpenError::Storage)?.configuration);
        context = context.with_addresses(&newest, &self.server.moved);
        check_stopped(&context.peers, &self.assume_stopped)?;
        let forced = raft_core::force_new_cluster(&mut log, id, context.address.as_str(), rand::random())
            .map_err(OpenError::Storage)?;
        log.close().map_err(OpenError::Storage)?;
        Ok(forced)
    }

    pub(crate) fn recovery_context(&self) -> RecoveryContext {
        let id = self.id();
        RecoveryContext {
            id,
            dir: self.data_dir.clone(),
            genesis: Genesis { cluster: ClusterId(self.server.cluster), configuration: self.initial_members.clone() },
            options: self.log,
            listen: self.server.listen,
            address: self.server.own_address(),
            peers: self.server.peers.clone().into_iter().filter(|(peer, _)| *peer != id).collect(),
            tls: self.server.tls.clone(),
            insecure: self.server.insecure,
            history: HistoryId::UNKNOWN,
            election_timeout: self.server.election_timeout(),
        }
    }
}

fn listen_address(own: &ServerAddress) -> SocketAddr {
    let is_local = own.as_str().to_ascii_lowercase().starts_with("localhost:");
    let ip = if is_local { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
    own.as_str().parse().unwrap_or((ip, own.port()).into())
}

/// Refuses to replace a cluster that may still run. Only a refused connection shows that a server is stopped.
pub(crate) fn check_stopped(
    servers: &BTreeMap<NodeId, ServerAddress>,
    assume_stopped: &BTreeSet<NodeId>,
) -> Result<(), EngineError> {
    run::runtime()?.block_on(async {
        for (&id, address) in servers {
            let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(address.as_str())).await;
            match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(_) => return Err(EngineError::OtherServerRuns { id }),
                Err(cause) if cause.kind() == io::ErrorKind::ConnectionRefused || assume_stopped.contains(&id) => {}
                Err(cause) => return Err(EngineError::OtherServerMayRun { id, address: address.clone(), cause }),
            }
        }
        Ok(())
    })
}

const SNAPSHOT_EVERY_BYTES: usize = 64 << 20;
