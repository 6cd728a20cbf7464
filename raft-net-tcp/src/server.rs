//! The TCP side of a server: a [`HostTransport`] to the other servers, and the service for remote clients.
//!
//! A *host* runs the Raft groups of one server, and all of them share one port. This file opens that port, and has the
//! state that all connections share. `listener.rs` or the service (`streams.rs`) accepts a connection, and `incoming.rs`
//! decides who serves it. The host's event loop calls `transport.rs`.
//!
//! ```text
//!   incoming.rs ── handshake ──┬── a server ──> dialing.rs: one task reads ──> HostInbox::receive
//!   dialing.rs ─── handshake ──┘                peers.rs:   the event loop sends and flushes
//!   incoming.rs ── handshake ───── a client ──> clients.rs: one task per connection ──> requests.rs ──> Inbox
//!   incoming.rs ── handshake ───── a client ──> tunnel.rs:  one task per connection ──> another server
//! ```
//!
//! Every wait has a deadline, and every queue has a budget: see [`ConnectionLimits`].

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_core::{GroupId, Transport};
use raft_kv::internals::LogLimit;
use raft_kv::log::ClusterId;
use raft_runtime::{Cause, Error, HostInbox, HostTransport, Inbox, StatusWatch};
use tokio::task::spawn_local;
use tracing::{info, warn};

use crate::address::port_of;
use crate::buffer_budget::BufferBudget;
use crate::client::GroupClients;
use crate::error::TcpError;
use crate::identity::CertificateOwner;
use crate::link::Link;
use crate::system;
use crate::tls;
use crate::wire::handshake::HandshakePolicy;
use crate::wire::protocol::CloseReason;
use crate::wire::status::ServerStatus;

mod accepted_socket;
mod address_checks;
mod anonymous;
mod backlog;
mod certificate_check;
mod changes;
mod clients;
mod connection;
mod dialing;
mod handshakes;
mod host_requests;
mod incoming;
mod listener;
mod open_connections;
mod options;
mod output;
mod peer_clock;
mod peers;
mod pending_request;
mod requests;
mod service;
mod status;
mod stopped_peers;
mod thread_choice;
mod transport;
mod tunnel;
mod user_check;

pub use accepted_socket::AcceptedSocket;
pub use anonymous::AnonymousConnections;
use handshakes::Handshakes;
use incoming::Source;
use listener::{Listener, discard};
pub use open_connections::{ConnectionPlace, OpenConnections};
pub use options::{ConnectionLimits, TcpOptions};
use peers::Peers;
use service::Extension;
pub use service::{ClientService, QueryAnswer, ServedRequest, ServiceError, ServiceFuture};
use thread_choice::ThreadCounts;
use transport::TcpTransport;

/// The TCP side of one server. Clones refer to the same one.
///
/// ```no_run
/// # use raft_core::MemStorage;
/// # use raft_net_tcp::{Application, Raft, RaftOptions, StorageContext, Tcp, TcpOptions};
/// # async fn example<Jobs: Application + Clone + Default + Send + Sync + 'static>() -> Result<(), Box<dyn std::error::Error>> {
/// let tcp = Tcp::new(TcpOptions::default());
/// let raft = Raft::builder(RaftOptions::new(1, [(1, "127.0.0.1:8001"), (2, "127.0.0.1:8002")]))
///     .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation)))
///     .transport(move |inbox| tcp.open(inbox))
///     .start(Jobs::default())
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Tcp(Arc<TcpState>);

/// The state that the event loop and the client threads share.
#[derive(Debug)]
struct TcpState {
    options: TcpOptions,
    /// The memory for the requests and responses of all clients.
    buffers: Arc<BufferBudget>,
    /// The bound address, once the port is open.
    address: OnceLock<SocketAddr>,
    peers: Mutex<Peers>,
    /// Whether `Tcp::cut` was ever called. Until then, requests do not need the lock of `peers`, which the event loop
    /// uses.
    has_cut_a_link: AtomicBool,
    clients: OpenConnections,
    /// Operators have a budget of their own, so that they can connect during a flood.
    admins: OpenConnections,
    /// The connections of all ports per client thread, once a port is open.
    threads: OnceLock<ThreadCounts>,
    /// Limits the log lines about closed connections of clients.
    log_limit: LogLimit,
    extension: OnceLock<Extension>,
}

/// The TCP side together with its host.
#[derive(Clone, Debug)]
struct Endpoint {
    tcp: Arc<TcpState>,
    host: HostInbox,
    policy: HandshakePolicy,
}

/// The TCP side together with the group that a client has named.
#[derive(Clone, Debug)]
struct GroupEndpoint {
    tcp: Arc<TcpState>,
    inbox: Inbox,
    status: StatusWatch,
    policy: HandshakePolicy,
}

impl Tcp {
    /// Creates the TCP side of a server, but opens no port yet.
    #[must_use]
    pub fn new(mut options: TcpOptions) -> Self {
        options.connections = options.connections.within_open_files(system::open_files_max());
        Self(Arc::new(TcpState {
            buffers: BufferBudget::new(options.connections.client_buffers_bytes_max),
            address: OnceLock::new(),
            peers: Mutex::new(Peers::new(options.connections)),
            has_cut_a_link: false.into(),
            clients: OpenConnections::new(options.connections.clients_max, CLIENTS_GAUGE),
            admins: OpenConnections::new(options.connections.admins_max, CLIENTS_GAUGE),
            threads: OnceLock::new(),
            log_limit: LogLimit::new("closed connections"),
            extension: OnceLock::new(),
            options,
        }))
    }

    /// Opens the port, and returns the transport. Call it in [`Builder::transport`](crate::Builder::transport).
    ///
    /// # Errors
    /// A [`TcpError`].
    ///
    /// # Panics
    /// Panics if you call it anywhere else, because the transport spawns its tasks on the server's own Tokio runtime.
    pub fn open(&self, inbox: Inbox) -> Result<impl Transport + use<>, Cause> {
        self.open_group(&inbox)
    }

    /// Like [`open`](Self::open), for all groups of a host. Call it in [`Host::start`](crate::Host::start).
    pub fn open_host(&self, host: HostInbox) -> Result<impl HostTransport + use<>, Cause> {
        self.open_port(host)
    }

    pub(crate) fn open_group(&self, inbox: &Inbox) -> Result<TcpTransport, Cause> {
        match inbox.options().group {
            GroupId(0) => self.open_port(inbox.host()),
            group => Err(TcpError::NeedsHost { group }.into()),
        }
    }

    fn open_port(&self, host: HostInbox) -> Result<TcpTransport, Cause> {
        let options = host.options();
        let address = self.0.options.listen_address(options)?;
        let source = match (address, &self.0.options.streams) {
            (None, Some(streams)) => Source::Streams(streams.listen()?),
            (address, _) => {
                let listener = Listener::bind(address.ok_or(TcpError::NoAddress { id: options.id })?)?;
                let address = *self.0.address.get_or_init(|| listener.address);
                host.set_address_check(|address| port_of(address).map(drop).map_err(|error| error.to_string()));
                spawn_local(log_address(address, host.groups()));
                Source::Port(listener)
            }
        };
        let cluster = ClusterId::from_name(&options.cluster).0;
        let policy = HandshakePolicy { cluster, this: options.id, process: rand::random() };
        certificate_check::install(&host, &self.0.options, &policy);
        GroupClients::install(&host, self.0.options.tls.clone(), self.0.options.streams.clone());
        Ok(TcpTransport::start(Endpoint { tcp: self.0.clone(), host, policy }, source))
    }

    /// Returns the address on which the server listens, once it is [open](Self::open). It has none if it runs on
    /// [streams](TcpOptions::streams).
    #[must_use]
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.0.address.get().copied()
    }

    /// Returns the limits of connections, reduced to the open files that this process may have.
    #[must_use]
    #[doc(hidden)]
    pub fn limits(&self) -> ConnectionLimits {
        self.0.options.connections
    }

    /// Opens a further port, for another protocol. It has the [protection](TcpOptions::port_security) and the budgets
    /// of this server, and closes when the server is asked to stop. Call it in
    /// [`Builder::transport`](crate::Builder::transport).
    ///
    /// The connections are spread over the [client threads](Inbox::spawn). `authenticate` runs on the thread of each
    /// new one, and then spawns a local task to serve it. Until that function returns, the connection is
    /// [anonymous](AnonymousConnections), and has the [deadline of a handshake](ConnectionLimits::handshake_deadline).
    ///
    /// With TLS, the port selects the first of `protocols` that the client offers (ALPN). Only some protocols need
    /// this, such as `h2`.
    ///
    /// # Errors
    /// The address is in use, or [exposed](TcpError::Exposed).
    #[doc(hidden)]
    pub fn listen<F: Future<Output = ()> + 'static>(
        &self,
        inbox: &Inbox,
        address: SocketAddr,
        protocols: &'static [&'static str],
        authenticate: impl Fn(AcceptedSocket) -> F + Send + Sync + 'static,
    ) -> Result<(), TcpError> {
        let needs_password = self.0.options.port_needs_password(address)?;
        let mut limits = self.limits();
        limits.handshakes_max = limits.handshakes_max.saturating_mul(options::FURTHER_PORT_SHARES);
        let listener = Listener::bind(address)?;

        if needs_password {
            info!(
                "{address} asks for no certificates, so it serves only users with a password, and nobody while users are off"
            );
        }
        if let Some(gap) = self.0.options.protection_gap(address, needs_password) {
            warn!("{gap}");
        }

        let tcp = self.0.clone();
        let mut stop = inbox.stop_guard();
        let host = inbox.host();
        inbox.spawn(async move || {
            let authenticate = Arc::new(authenticate);
            let shared = tcp.clone();
            let handshakes = Handshakes::new(&host, tcp.thread_counts(&host), limits);
            let accepting = listener.accept(handshakes, move |socket, thread| {
                let tcp = shared.clone();
                let authenticate = authenticate.clone();
                async move {
                    let address = socket.peer_addr()?;
                    let (socket, name) =
                        tls::accept_on_port(&tcp.options.port_security, tcp.options.tls.as_ref(), socket, protocols)
                            .await?;
                    authenticate(AcceptedSocket {
                        socket,
                        address,
                        name,
                        needs_password,
                        buffers: tcp.buffers.share(),
                        _thread: thread,
                    })
                    .await;
                    Ok(())
                }
            });
            tokio::select! {
                () = accepting => {}
                () = stop.requested() => {}
            }
        });
        Ok(())
    }

    /// Lets `create` make a service for each connection of a client, from the owner of its certificate and its
    /// [token](crate::Client::with_token). Only the first call has an effect. Call it in
    /// [`Builder::transport`](crate::Builder::transport): earlier connections have no service, and each response to
    /// [`ask`](crate::Client::ask) is empty there.
    #[doc(hidden)]
    pub fn extend<S: ClientService + 'static>(
        &self,
        create: impl Fn(Option<CertificateOwner>, Option<&[u8]>) -> S + Send + Sync + 'static,
    ) {
        self.0.extension.get_or_init(|| Extension(Box::new(move |owner, token| Box::new(create(owner, token)))));
    }

    /// Cuts a link, as a network that loses all packets does. For demonstrations and tests. Returns `false` if it was
    /// cut already.
    pub fn cut(&self, link: Link) -> bool {
        self.0.has_cut_a_link.store(true, Relaxed);
        self.0.peers.lock().cut(link)
    }

    /// Restores a link. Returns `false` if it was not cut.
    pub fn restore(&self, link: Link) -> bool {
        self.0.peers.lock().cut_links.remove(&link)
    }

    /// Returns the status that remote clients get from the server with this inbox.
    #[doc(hidden)]
    pub async fn status(&self, inbox: &Inbox) -> Result<ServerStatus, Error> {
        self.0.status(inbox).await
    }
}

impl TcpState {
    fn thread_counts(&self, host: &HostInbox) -> &ThreadCounts {
        self.threads.get_or_init(|| ThreadCounts::new(host.client_threads()))
    }
}

/// Logs the address once the groups that start with the host are running. A start that fails thus logs only its error.
async fn log_address(address: SocketAddr, groups: Vec<Inbox>) {
    for group in groups {
        if group.status().wait_for(Option::is_some).await.is_err() {
            return;
        }
    }
    info!("listens on {address}");
}

fn malformed(error: impl std::fmt::Display) -> CloseReason {
    CloseReason::Malformed { what: error.to_string() }
}

/// The metric that counts the connections of clients and operators together.
const CLIENTS_GAUGE: &str = "raft_network_client_connections";
