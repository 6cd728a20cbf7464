//! The TCP side of a server: a [`HostTransport`] to the other servers, and the service for remote clients.
//!
//! A *host* runs the Raft groups of one server, and all of them share one port. This file opens that port, decides
//! after each handshake who serves the connection, and implements the transport that the host's event loop calls.
//!
//! The client threads run the handshakes of all connections, so that clients do not delay heartbeats. The
//! connections of servers then move to the thread of the event loop, which also dials:
//!
//! ```text
//!   listener.rs ── handshake ──┬── a server ──> peers.rs:   one task reads ──> HostInbox::receive
//!   dialing.rs ─── handshake ──┘                            the event loop sends and flushes
//!   listener.rs ── handshake ───── a client ──> clients.rs: one task per connection ──> requests.rs ──> Inbox
//!   listener.rs ── handshake ───── a client ──> tunnel.rs:  one task per connection ──> another server
//! ```
//!
//! Every wait has a deadline, and every queue has a budget: see [`ConnectionLimits`].

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{GroupId, Message, NodeId, Transport};
use raft_kv::internals::LogLimit;
use raft_kv::log::ClusterId;
use raft_runtime::internals::OneGroup;
use raft_runtime::{Cause, Error, HostInbox, HostTransport, Inbox, StatusWatch};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::buffer_budget::BufferBudget;
use crate::error::TcpError;
use crate::identity::CertificateOwner;
use crate::link::Link;
use crate::sync::lock;
use crate::system;
use crate::tls;
use crate::wire::frame::{FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX};
use crate::wire::handshake::{
    self, HandshakeError, HandshakePolicy, HandshakeRefusal, Hello, Lane, PeerIdentity, Role, ServerConnection,
};
use crate::wire::protocol::CloseReason;
use crate::wire::status::ServerStatus;

mod accepted_socket;
mod address_checks;
mod anonymous;
mod backlog;
mod clients;
mod connection;
mod dialing;
mod init;
mod listener;
mod open_connections;
mod options;
mod output;
mod peer_clock;
mod peers;
mod pending_request;
mod requests;
mod service;
mod thread_choice;
mod tunnel;

pub use accepted_socket::AcceptedSocket;
pub use anonymous::AnonymousConnections;
use listener::{Listener, discard};
pub use open_connections::{ConnectionPlace, OpenConnections};
pub use options::{ConnectionLimits, TcpOptions};
use peers::{Loss, Peers, ProcessId};
use service::Extension;
pub use service::{ClientService, ServedRequest, ServiceError, ServiceFuture};
use thread_choice::{ThreadCounts, ThreadPlace};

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

/// A connection of another server on its way to the event loop. Its hello is valid, and has no response yet.
struct IncomingPeer {
    lane: Lane,
    connection: ServerConnection,
    response: Hello,
    /// Returns the result to the listener, which logs failures.
    done: oneshot::Sender<Result<(), HandshakeError>>,
}

/// The transport that the event loop owns. Dropping it closes the port and all connections.
struct TcpTransport {
    endpoint: Endpoint,
    accepting: JoinHandle<()>,
    /// The dialing tasks by server and address. Groups may have different addresses for one server.
    dialing: BTreeMap<(NodeId, String), Dialing>,
}

/// The tasks that dial one address, as long as a group uses it.
struct Dialing {
    groups: BTreeSet<GroupId>,
    /// One for the main connection, and one for the control connection.
    tasks: [JoinHandle<()>; 2],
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
    pub fn open(&self, inbox: Inbox) -> Result<impl Transport + use<>, Cause> {
        match inbox.options().group {
            GroupId(0) => self.open_host(inbox.host()).map(OneGroup),
            group => Err(TcpError::NeedsHost { group }.into()),
        }
    }

    /// Like [`open`](Self::open), for all groups of a host. Call it in [`Host::start`](crate::Host::start).
    pub fn open_host(&self, host: HostInbox) -> Result<impl HostTransport + use<>, Cause> {
        let options = host.options();
        let listener = Listener::bind(self.0.options.listen_address(options)?, self.limits())?;
        let address = *self.0.address.get_or_init(|| listener.address);
        let cluster = ClusterId::from_name(&options.cluster).0;
        let policy = HandshakePolicy { cluster, this: options.id, process: rand::random() };
        if let Some(tls) = self.0.options.tls.clone() {
            host.set_restart_check(move || if tls.has_expired() { Err(EXPIRED.into()) } else { Ok(()) });
        }
        let endpoint = Endpoint { tcp: self.0.clone(), host, policy };

        spawn_local(endpoint.clone().maintain_peers());
        let accepting = spawn_local(endpoint.clone().accept(listener));
        spawn_local(log_address(address, endpoint.host.groups()));
        Ok(TcpTransport { accepting, endpoint, dialing: BTreeMap::new() })
    }

    /// Returns the address on which the server listens, once it is [open](Self::open).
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
        let listener = Listener::bind(address, limits)?;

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
            let accepting = listener.accept(&host, tcp.thread_counts(&host), move |socket, thread| {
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
        lock(&self.0.peers).cut(link)
    }

    /// Restores a link. Returns `false` if it was not cut.
    pub fn restore(&self, link: Link) -> bool {
        lock(&self.0.peers).cut_links.remove(&link)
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

impl Endpoint {
    /// Runs the listener on a client thread, and takes over the connections of servers. Aborting this task closes the
    /// port.
    async fn accept(self, listener: Listener) {
        // Further connections wait in the tasks of their handshakes, whose number is limited.
        let (event_loop, mut incoming) = mpsc::channel(1);
        let endpoint = self.clone();
        self.host.spawn(async move || {
            let sender = event_loop.clone();
            let Self { tcp, host, .. } = endpoint.clone();
            let identify = move |socket, thread| endpoint.clone().identify(socket, thread, sender.clone());
            tokio::select! {
                () = listener.accept(&host, tcp.thread_counts(&host), identify) => {}
                () = event_loop.closed() => {}
            }
        });
        while let Some(IncomingPeer { lane, connection, response, done }) = incoming.recv().await {
            drop(done.send(self.accept_peer(lane, connection, response).await));
        }
    }

    /// Receives the hello of a new connection, and passes the connection to the task that serves it.
    async fn identify(
        self,
        socket: TcpStream,
        thread: ThreadPlace,
        event_loop: mpsc::Sender<IncomingPeer>,
    ) -> Result<(), HandshakeError> {
        let address = socket.peer_addr()?;
        let (mut socket, certificate) = tls::accept(self.tcp.options.tls.as_ref(), socket).await?;
        let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
        let hello = handshake::receive_hello(&mut socket, &mut frames).await?;
        let response = hello.response(self.policy.this, self.policy.process);

        match self.policy.admit(&hello, certificate) {
            Ok(PeerIdentity::Server(server, lane)) => {
                // Only the dialer measures the round trip.
                let round_trip = Duration::ZERO;
                let Hello { process, version, .. } = hello;
                let connection = ServerConnection { socket, frames, server, process, version, round_trip };
                let (done, result) = oneshot::channel();
                // Both channels fail only while this server stops.
                drop(event_loop.send(IncomingPeer { lane, connection, response, done }).await);
                return result.await.unwrap_or(Ok(()));
            }
            // Our hello names this process, which is all that a probe asks for.
            Ok(PeerIdentity::Probe) => handshake::send(&mut socket, FrameKind::Hello, &response).await?,
            Ok(PeerIdentity::Client(client)) => {
                // A cut link delays the response until it is restored, so that the client tries its other routes.
                while self.tcp.is_cut(client.link) {
                    let has_client_left = timeout(CHECK_INTERVAL, socket.read_u8()).await.is_ok();
                    if has_client_left {
                        return Ok(());
                    }
                }
                let group = match self.group(hello.group) {
                    Ok(group) => group,
                    Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
                };
                // The client cannot reach `server` itself, and asks this one to relay its bytes.
                if let Role::Tunnel(server) = hello.role {
                    return group.open_tunnel(client, server, socket, thread, hello).await;
                }
                let place = match self.tcp.admit_client(client) {
                    Ok(place) => place,
                    Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
                };
                handshake::send(&mut socket, FrameKind::Hello, &response).await?;
                group.serve_client(client, address, place, thread, socket, frames);
            }
            Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
        }
        Ok(())
    }

    /// Completes the handshake of a server on the event loop, if there is room for it. This does not wait for the other
    /// side, because the response fits into the buffer of a new socket.
    async fn accept_peer(
        &self,
        lane: Lane,
        mut connection: ServerConnection,
        response: Hello,
    ) -> Result<(), HandshakeError> {
        tls::move_to_this_thread(&mut connection.socket);
        let process = ProcessId { server: connection.server, number: connection.process };
        let has_room = lock(&self.tcp.peers).has_room_for(process, lane);
        // The main connection has just ended, which is no fault of this one. The other server dials both again.
        if !has_room && lane == Lane::Control {
            return Ok(());
        }
        if !has_room {
            return handshake::refuse(&mut connection.socket, HandshakeRefusal::TooManyConnections).await;
        }
        handshake::send(&mut connection.socket, FrameKind::Hello, &response).await?;
        // Dropping the handle lets the reading task run on its own.
        drop(self.serve_peer(lane, connection));
        Ok(())
    }

    /// Returns the endpoint of the group that a client has named, if that group can serve clients now.
    fn group(&self, group: GroupId) -> Result<GroupEndpoint, HandshakeRefusal> {
        let Some(inbox) = self.host.group(group) else {
            // A stored group may be opened soon, so the client should retry. An unknown one may be a wrong id.
            return Err(if self.host.is_stored(group) {
                HandshakeRefusal::ClosedGroup { group }
            } else {
                HandshakeRefusal::UnknownGroup { group }
            });
        };

        // A group has no status while it opens or repairs its storage.
        let status = inbox.status();
        if status.borrow().is_none() {
            return Err(HandshakeRefusal::Repairing);
        }
        Ok(GroupEndpoint { tcp: self.tcp.clone(), inbox, status, policy: self.policy })
    }

    /// Does the work on the connections to servers that the event loop does not trigger. It continues to send when a
    /// full socket accepts more bytes or a delayed message is due, and it sends pings and checks the timeouts. It also
    /// starts the checks of addresses.
    async fn maintain_peers(self) {
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut next_check = Instant::now();
        poll_fn(|context| {
            loop {
                let mut peers = lock(&self.tcp.peers);
                let now = Instant::now();
                peers.waker.clone_from(context.waker());
                while let Some((peer, address)) = peers.checks.next_unstarted() {
                    spawn_local(self.clone().check_address(peer, address));
                }
                if now >= next_check {
                    peers.keep_alive(now);
                    next_check = now + CHECK_INTERVAL;
                }

                let due = self.flush_peers(&mut peers, now);
                let wake_at = due.map_or(next_check, |due| due.min(next_check));
                timer.as_mut().reset(wake_at.into());
                // A timer that has expired already will not wake this task, so the loop continues in that case.
                if timer.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Writes to the sockets of all servers, and reports lost messages to their groups. Returns the time at which a
    /// delayed message is due.
    fn flush_peers(&self, peers: &mut Peers, now: Instant) -> Option<Instant> {
        // A full socket must wake `maintain_peers`, not the task that calls this. Its waker is moved out meanwhile,
        // because `flush` borrows all of `peers`.
        let waker = std::mem::replace(&mut peers.waker, Waker::noop().clone());
        let due = peers.flush(&mut Context::from_waker(&waker), now);
        peers.waker = waker;

        while let Some((peer, loss)) = peers.next_lost() {
            match loss {
                Loss::Group(group) => self.host.unreachable(group, peer),
                Loss::AllGroups => self.host.groups().iter().for_each(|inbox| inbox.unreachable(peer)),
            }
        }
        due
    }
}

impl HostTransport for TcpTransport {
    fn send(&mut self, group: GroupId, message: Message) {
        lock(&self.endpoint.tcp.peers).send(group, message);
    }

    fn flush(&mut self) {
        let mut peers = lock(&self.endpoint.tcp.peers);
        let due = self.endpoint.flush_peers(&mut peers, Instant::now());
        // `maintain_peers` must set its timer for the delayed message.
        if due.is_some() {
            peers.waker.wake_by_ref();
        }
    }

    fn discard_data(&mut self, group: GroupId) {
        lock(&self.endpoint.tcp.peers).discard_data(group);
    }

    fn set_peers(&mut self, group: GroupId, peers: &BTreeMap<NodeId, PeerAddress>) {
        // Move the group from its old addresses to the new ones. The tasks for an address that stays keep running.
        for dialing in self.dialing.values_mut() {
            dialing.groups.remove(&group);
        }
        for (peer, address) in peers {
            let dial = |lane| spawn_local(self.endpoint.clone().dial(*peer, lane, address.clone()));
            let begin = || Dialing { groups: BTreeSet::new(), tasks: [Lane::Main, Lane::Control].map(dial) };
            let dialing = self.dialing.entry((*peer, address.address.clone())).or_insert_with(begin);
            dialing.groups.insert(group);
        }
        // Dropping an entry aborts its tasks.
        self.dialing.retain(|_, dialing| !dialing.groups.is_empty());

        let mut connections = lock(&self.endpoint.tcp.peers);
        connections.set_addresses(group, peers);
        connections.set_wanted(self.dialing.keys().map(|(peer, _)| *peer).collect());
    }

    fn confirm_address(&mut self, group: GroupId, peer: NodeId, disk: Incarnation) -> bool {
        lock(&self.endpoint.tcp.peers).confirm_address(group, peer, disk)
    }

    /// Returns the address of this server if the configuration does not have it: the configured one with port 0
    /// replaced by the actual port, or the bound one if none is configured.
    fn address(&self) -> Option<String> {
        let bound = self.endpoint.tcp.address.get()?;
        match self.endpoint.host.options().own_address() {
            Some(own) => own.strip_suffix(":0").map(|host| format!("{host}:{}", bound.port())),
            None => Some(bound.to_string()),
        }
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.accepting.abort();
        self.dialing.clear();

        let stop = self.endpoint.host.stop_guard();
        self.endpoint.tcp.clients.close_all(&stop);
        self.endpoint.tcp.admins.close_all(&stop);
        lock(&self.endpoint.tcp.peers).close(&CloseReason::ShuttingDown);
        self.flush();
    }
}

impl Drop for Dialing {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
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

/// The time between two calls of `Peers::keep_alive`, and so the precision of the timeouts between servers.
/// `BUSY_CHECKS` in `peers.rs` counts these intervals. A handshake on a cut link polls at this interval too.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The metric that counts the connections of clients and operators together.
const CLIENTS_GAUGE: &str = "raft_network_client_connections";

/// Why a server must not be stopped, although the cluster would continue without it.
const EXPIRED: &str = "its certificate has expired, so it could not return: replace its files first";
