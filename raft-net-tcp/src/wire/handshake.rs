//! The handshake, which identifies both sides of a connection. It follows TLS, if that is on.
//!
//! No other frame is accepted before it succeeds. So a wrong address cannot join two clusters (fault N3), and a client
//! cannot send Raft messages (fault N6). The *dialer*, a server or a client, calls `connect`. The *acceptor* is always
//! a server, and checks the hello with `HandshakePolicy::admit`.
//!
//! ```text
//!   dialer                         acceptor
//!     | -- Hello ------------------> |   checks it, and sends a hello or a refusal
//!     | <------------------ Hello -- |
//!     |   checks it, and may send a refusal
//! ```
//!
//! Each step has a deadline of its own, because one deadline for all would fail on a link with a long round trip (fault
//! N13). Servers compare their lineages and settings afterwards, with Raft messages.

use std::io;
use std::time::{Duration, Instant};

use raft_core::{GroupId, NodeId};
use raft_typed::codec;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::address::connect_tcp;
use crate::identity::CertificateOwner;
use crate::link::Link;
use crate::streams::Streams;
use crate::tls::{self, PeerCertificate, Socket, Stream, Tls};
use crate::wire::frame::{self, CLIENT_FRAME_BYTES_MAX, FrameError, FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX};
use crate::wire::host::HostRequest;

/// The version of the wire format. Every version of [`Hello`] begins with this field.
///
/// A release has to work with the previous one, so a release that raises this version must also speak the one before.
pub const PROTOCOL_VERSION: u32 = 29;

/// The oldest version that this release speaks. A connection has the version in its dialer's hello, and a dialer that
/// an older acceptor has refused dials again with the acceptor's version.
pub const OLDEST_PROTOCOL_VERSION: u32 = 29;

/// The first frame in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The version of this connection, which is at most the sender's [`PROTOCOL_VERSION`].
    pub version: u32,
    /// The cluster of the sender.
    pub cluster: [u8; 16],
    /// The id of the sending server or client.
    pub sender: u64,
    /// The id of the intended server; a client may leave it open. In a response: the id of the dialer.
    pub receiver: Option<u64>,
    /// The role of the sender.
    pub role: Role,
    /// The group of all requests of a client. Servers send 0, because all groups share their connections.
    pub group: GroupId,
    /// A random number that a server draws at its start. It tells two processes with the same id apart. A client
    /// sends the id of the server whose tunnel it uses, or 0. Only simulated failures depend on that ([`Link`]).
    pub process: u64,
}

/// Determines which frames a connection may send, and which budget it uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A server of the cluster.
    Server,
    /// A client.
    Client,
    /// An operator's tool, which may also change the members.
    Admin,
    /// The second connection of a server, on which small messages overtake data.
    Control,
    /// A client that asks for a tunnel to the server with this id. After the handshake, the connection carries that
    /// server's bytes.
    Tunnel(NodeId),
    /// A server that only asks which process listens at this address. The connection ends after the handshake.
    Probe,
    /// A client with one request about the whole host. The connection ends after its response. Release 0.5.0 refuses
    /// this hello as invalid.
    Host(HostRequest),
}

/// Reasons to refuse a connection.
///
/// Both sides may show these messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeRefusal {
    /// The protocol versions differ.
    #[error(
        "this does not work between protocol versions {ours} and {yours}: upgrade the older side, one release at a time"
    )]
    WrongVersion {
        /// The version of the refusing side.
        ours: u32,
        /// The version of the other side.
        yours: u32,
    },
    /// The sides belong to different clusters (fault N3).
    #[error(
        "the server belongs to another cluster: check the address, and the option `cluster` (--cluster) on both sides. \
         Its default is \"example\" in raftkv, and \"raft\" in ClientOptions and RaftOptions"
    )]
    WrongCluster,
    /// The connection was meant for another server.
    #[error("the connection was meant for another server but reached server {this}: check the addresses")]
    NotForMe {
        /// The refusing server.
        this: u64,
    },
    /// The other side is not the expected server (fault N6).
    #[error("server {id} is not expected here: check its id and address")]
    UnknownServer {
        /// Its id.
        id: u64,
    },
    /// The server accepts no connections in this role.
    #[error("connections in this role are not accepted: use another server")]
    RoleNotAllowed,
    /// There are too many connections in this role (fault N7).
    #[error("too many connections: close one, or use another server")]
    TooManyConnections,
    /// The first frame was not a valid hello.
    #[error("the connection did not begin with a valid hello: check that the port belongs to this cluster")]
    NoHello,
    /// The certificate belongs to somebody else, or to somebody who may not connect in this role.
    #[error(
        "the certificate does not permit this: its name must match the id, and administration needs that of an operator"
    )]
    NotCertified,
    /// The server serves no clients while it repairs its files.
    #[error("the server is repairing its files: see its log")]
    Repairing,
    /// The server cannot open a tunnel.
    #[error("the server that responds has no connection to server {id}: is it running?")]
    NoTunnel {
        /// The other end of the tunnel.
        id: NodeId,
    },
    /// The server does not have the group of the client.
    #[error("this server has no group {group}: check the id of the group, or use one of its members")]
    UnknownGroup {
        /// The group.
        group: GroupId,
    },
    /// The server stores the group of the client, but has not opened it, for example just after a restart.
    #[error("group {group} is not open on this server: try again, or use another member")]
    ClosedGroup {
        /// The group.
        group: GroupId,
    },
    /// Both servers have dialed, and keep the connection of the one with the higher id.
    #[error("the two servers are already connected")]
    AlreadyConnected,
    /// The two sides belong to different users of one Linux machine, and the server has neither TLS nor the option
    /// [`insecure`](crate::TcpOptions::insecure).
    #[error(
        "the other side belongs to another user of this machine, and a server without TLS only accepts its own user and \
         root: use TLS (--tls), or start the server with the option `insecure` (--insecure) on its loopback address"
    )]
    OtherUser,
}

/// Reasons why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The other side refused the connection.
    #[error("refused: {0}")]
    Refused(HandshakeRefusal),
    /// This side refused the connection.
    #[error("{0}")]
    Refusing(HandshakeRefusal),
    /// The other side sent an invalid frame.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The handshake timed out (fault N4). On Windows, that can happen before a closed port is reported.
    #[error("timeout: is the server running? If so, check the address and the network")]
    Deadline,
    /// The connection failed.
    #[error("{}", io_message(.0))]
    Io(#[from] io::Error),
}

impl HandshakeRefusal {
    /// Whether the server doesn't run the client's group.
    pub(crate) const fn is_about_group(self) -> bool {
        matches!(self, Self::UnknownGroup { .. } | Self::ClosedGroup { .. })
    }
}

impl HandshakeError {
    /// Whether no process listens at the address.
    pub(crate) fn is_port_closed(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused)
    }
}

/// Describes an I/O error during a handshake by its likely cause.
fn io_message(error: &io::Error) -> String {
    if let Some(cause) = tls::DateError::of(error) {
        return cause.to_string();
    }
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused: is the server running?".into(),
        io::ErrorKind::TimedOut => HandshakeError::Deadline.to_string(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted | io::ErrorKind::UnexpectedEof => {
            "the other side closed the connection: does only one side use TLS?".into()
        }
        io::ErrorKind::InvalidData => {
            format!("no secure connection ({error}): both sides need TLS, with certificates of the same authority")
        }
        _ => error.to_string(),
    }
}

/// The identity of this server, against which it checks the hellos of others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandshakePolicy {
    pub(crate) cluster: [u8; 16],
    pub(crate) this: NodeId,
    /// See [`Hello::process`].
    pub(crate) process: u64,
}

/// The dialer of a connection, according to its checked hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerIdentity {
    Server(NodeId, Lane),
    Probe,
    Host(HostRequest),
    Client(ClientIdentity),
}

/// One of the two connections between two servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Carries the data, and all other messages while it has no backlog.
    Main,
    /// Carries small messages, such as heartbeats, past a backlog of the main connection.
    Control,
}

/// A client, according to its hello and its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientIdentity {
    pub(crate) id: u64,
    pub(crate) is_admin: bool,
    /// The link over which its bytes arrive: its own, or that of the server whose tunnel it uses.
    pub(crate) link: Link,
    /// The owner of its certificate, or the identity that the service has verified. `None` without either.
    pub(crate) owner: Option<CertificateOwner>,
    /// The fingerprint of its certificate, to which its sessions belong. `None` if `owner` is.
    pub(crate) fingerprint: Option<u32>,
}

impl HandshakePolicy {
    /// Checks the hello of a dialer, and returns its identity. Without TLS there is no certificate, and the id and the
    /// role in the hello are accepted as they are.
    pub(crate) fn admit(
        self,
        hello: &Hello,
        certificate: Option<PeerCertificate>,
    ) -> Result<PeerIdentity, HandshakeRefusal> {
        let this = self.this.0;
        if certificate.is_some_and(|it| !it.owner.allows(hello)) {
            return Err(HandshakeRefusal::NotCertified);
        }
        if hello.cluster != self.cluster {
            return Err(HandshakeRefusal::WrongCluster);
        }

        // A server always dials one particular server. A client may have only an address, such as that of a load
        // balancer.
        let is_receiver = match hello.role {
            Role::Server | Role::Control | Role::Probe => hello.receiver == Some(this),
            Role::Client | Role::Admin | Role::Tunnel(_) | Role::Host(_) => {
                hello.receiver.is_none_or(|receiver| receiver == this)
            }
        };
        if !is_receiver {
            return Err(HandshakeRefusal::NotForMe { this });
        }
        match hello.role {
            Role::Client | Role::Admin | Role::Tunnel(_) => Ok(PeerIdentity::Client(ClientIdentity {
                id: hello.sender,
                is_admin: hello.role == Role::Admin,
                link: match hello.process {
                    0 => Link::Client(hello.sender),
                    gateway => Link::Server(NodeId(gateway)),
                },
                owner: certificate.map(|it| it.owner),
                fingerprint: certificate.map(|it| it.fingerprint),
            })),
            Role::Probe => Ok(PeerIdentity::Probe),
            Role::Host(request) => Ok(PeerIdentity::Host(request)),
            Role::Server | Role::Control => {
                let lane = if hello.role == Role::Control { Lane::Control } else { Lane::Main };
                // Any other server id is accepted, member or not, because our configuration may be outdated.
                match NodeId(hello.sender) {
                    id if id != self.this => Ok(PeerIdentity::Server(id, lane)),
                    _ => Err(HandshakeRefusal::UnknownServer { id: hello.sender }),
                }
            }
        }
    }
}

impl PeerCertificate {
    /// Stands in for the certificate of a dialer whose identity the service has verified.
    pub(crate) const fn of_verified(owner: CertificateOwner, hello: &Hello) -> Self {
        // A server may be relaying a client's tunnel, so such a connection gets no more rights than its role needs.
        let owner = match (owner, hello.role) {
            (CertificateOwner::Server(_), Role::Client) => CertificateOwner::Client(hello.sender),
            (CertificateOwner::Server(_), Role::Admin) => CertificateOwner::Operator,
            _ => owner,
        };
        // The fingerprint replaces the upper half of a client's id. This one leaves the id as it is, so its sessions
        // continue on any route, including a trusted one.
        Self { owner, fingerprint: (hello.sender >> 32) as u32 }
    }
}

impl CertificateOwner {
    /// Whether this owner may open a connection with the id and the role in `hello`.
    pub(crate) fn allows(self, hello: &Hello) -> bool {
        match (self, hello.role) {
            (Self::Server(id), Role::Server | Role::Control | Role::Probe) => hello.sender == id.0,
            (Self::Client(id), Role::Client | Role::Tunnel(_) | Role::Host(HostRequest::Groups)) => hello.sender == id,
            // Servers and operators may act as any client.
            (Self::Server(_) | Self::Operator, Role::Client | Role::Admin | Role::Tunnel(_) | Role::Host(_)) => true,
            (Self::Operator | Self::Client(_), _) => false,
        }
    }
}

impl Hello {
    /// Returns the hello with which server `this` accepts this one. It repeats the version, the cluster and the group.
    pub(crate) fn response(&self, this: NodeId, process: u64) -> Self {
        Self { sender: this.0, receiver: Some(self.sender), role: Role::Server, process, ..*self }
    }

    /// Returns the version with which to dial again, if `error` shows that the acceptor needs an older one that this
    /// release also speaks.
    pub(crate) fn fallback_version(&self, error: &HandshakeError) -> Option<u32> {
        let HandshakeError::Refused(HandshakeRefusal::WrongVersion { ours: theirs, .. }) = *error else { return None };
        if (OLDEST_PROTOCOL_VERSION..self.version).contains(&theirs) { Some(theirs) } else { None }
    }

    /// Checks that the response to this hello comes from the intended server, and is meant for this dialer.
    fn check(&self, response: &Self) -> Result<(), HandshakeRefusal> {
        if response.cluster != self.cluster {
            return Err(HandshakeRefusal::WrongCluster);
        }
        if response.receiver != Some(self.sender) {
            return Err(HandshakeRefusal::NotForMe { this: self.sender });
        }
        if response.role != Role::Server {
            return Err(HandshakeRefusal::RoleNotAllowed);
        }
        match self.receiver {
            Some(id) if id != response.sender => Err(HandshakeRefusal::UnknownServer { id: response.sender }),
            _ => Ok(()),
        }
    }
}

/// A connection to a server, after the handshake.
pub(crate) struct ServerConnection {
    pub(crate) socket: Socket,
    /// May contain bytes that follow the server's hello.
    pub(crate) frames: FrameReader,
    /// The id in the server's hello.
    pub(crate) server: NodeId,
    /// The process in that hello.
    pub(crate) process: u64,
    /// The time between the two hellos. Only the dialer measures it.
    pub(crate) round_trip: Duration,
}

/// Connects to a server, over TCP unless there are `streams`. Its host name may have several IP addresses: if the
/// handshake fails at one, the others are tried. If all fail, the first error is returned.
pub(crate) async fn connect(
    address: &str,
    server: Option<NodeId>,
    tls: Option<&Tls>,
    streams: Option<&Streams>,
    mut hello: Hello,
) -> Result<ServerConnection, HandshakeError> {
    if let Some(streams) = streams {
        loop {
            let (socket, server) = streams.connect(address, server, tls.is_some()).await?;
            hello.receiver = server.map(|id| id.0);
            // The address need not contain a host name that TLS could send.
            match establish(socket, "server", server, tls, hello).await {
                Err(error) if let Some(version) = hello.fallback_version(&error) => hello.version = version,
                result => return result,
            }
        }
    }

    let mut failed = Vec::new();
    let mut first_error = None;
    loop {
        let (socket, reached) = match connect_tcp(address, &failed).await {
            Ok(connected) => connected,
            // No address is left that accepts a connection. An earlier handshake has the more specific error.
            Err(error) => return Err(first_error.unwrap_or(error.into())),
        };
        match establish(Box::new(socket), address, server, tls, hello).await {
            Ok(connection) => return Ok(connection),
            // The address hasn't failed, so dial again at once. The caller never sees this refusal.
            Err(error) if let Some(version) = hello.fallback_version(&error) => hello.version = version,
            // A plain TCP connection has no certificate, so this stands for the refusal of our user (see `refuse`).
            Err(HandshakeError::Refused(HandshakeRefusal::NotCertified)) if tls.is_none() => {
                return Err(HandshakeError::Refused(HandshakeRefusal::OtherUser));
            }
            Err(error) => {
                first_error = first_error.or(Some(error));
                failed.push(reached);
            }
        }
    }
}

/// Runs TLS and the handshake on an open connection or tunnel.
pub(crate) async fn establish(
    socket: Socket,
    address: &str,
    server: Option<NodeId>,
    tls: Option<&Tls>,
    hello: Hello,
) -> Result<ServerConnection, HandshakeError> {
    let secured = timeout(STEP_TIME_MAX, tls::connect(tls, socket, address, server)).await;
    let mut socket = secured.map_err(|_| HandshakeError::Deadline)??;

    let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
    let sent = Instant::now();
    let response = timeout(STEP_TIME_MAX, dial(&mut socket, &mut frames, &hello)).await;
    let Hello { sender: id, process, .. } = match (response.map_err(|_| HandshakeError::Deadline)?, tls) {
        // In TLS 1.3, the dialer finds out that its certificate was rejected only when it first reads.
        (Err(HandshakeError::Io(error)), Some(tls)) => return Err(tls.explain_dates(error).into()),
        (response, _) => response?,
    };
    Ok(ServerConnection { socket, frames, server: NodeId(id), process, round_trip: sent.elapsed() })
}

/// Exchanges the hellos as the dialer. Returns the acceptor's hello, or refuses it if it is not the expected one.
pub(crate) async fn dial(
    socket: &mut impl Stream,
    frames: &mut FrameReader,
    hello: &Hello,
) -> Result<Hello, HandshakeError> {
    send(socket, FrameKind::Hello, hello).await?;
    let response = receive_hello(socket, frames).await?;
    match hello.check(&response) {
        Ok(()) => Ok(response),
        Err(refusal) => refuse(socket, refusal).await,
    }
}

/// Sends a refusal, and ends the output. Always returns an error, so that a caller can return the result.
pub(crate) async fn refuse<R>(socket: &mut impl Stream, refusal: HandshakeRefusal) -> Result<R, HandshakeError> {
    // The previous release can't decode `OtherUser`. `connect` translates it back.
    let sent = if refusal == HandshakeRefusal::OtherUser { HandshakeRefusal::NotCertified } else { refusal };
    send(socket, FrameKind::Refusal, &sent).await?;
    socket.shutdown().await?;
    Err(HandshakeError::Refusing(refusal))
}

/// Sends one frame on a connection that has no send queue.
pub(crate) async fn send(socket: &mut impl Stream, kind: FrameKind, value: &impl Serialize) -> io::Result<()> {
    let mut buffer = Vec::new();
    if !frame::encode_into(kind, value, CLIENT_FRAME_BYTES_MAX, &mut buffer) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    socket.write_all(&buffer).await?;
    socket.flush().await
}

/// Receives the hello of the other side, and refuses it if it is invalid.
pub(crate) async fn receive_hello(socket: &mut impl Stream, frames: &mut FrameReader) -> Result<Hello, HandshakeError> {
    loop {
        if let Some(frame) = frames.next_frame()? {
            // A refusal that cannot be decoded is treated below like any other frame that is no hello.
            if frame.kind == FrameKind::Refusal
                && let Ok(refusal) = codec::decode(frame.body)
            {
                return Err(HandshakeError::Refused(refusal));
            }
            let hello = if frame.kind == FrameKind::Hello { parse(frame.body) } else { Err(HandshakeRefusal::NoHello) };
            return match hello {
                Ok(hello) => Ok(hello),
                Err(refusal) => refuse(socket, refusal).await,
            };
        }

        if socket.read_buf(frames.read_buffer()).await? == 0 {
            return Err(HandshakeError::Io(io::ErrorKind::UnexpectedEof.into()));
        }
        // Name the real cause. Read as a frame, these bytes would only give an error about its length.
        if frames.read_buffer().starts_with(TLS_HANDSHAKE) {
            return Err(HandshakeError::Io(io::Error::new(io::ErrorKind::InvalidData, "the other side uses TLS")));
        }
    }
}

/// The dialer's limit for each step, which takes one round trip.
const STEP_TIME_MAX: Duration = Duration::from_secs(5);

/// The first bytes of a connection with TLS: the record type of a handshake, and the major version.
const TLS_HANDSHAKE: &[u8] = &[22, 3];

/// Decodes a hello. The version is checked first, because other versions may have other fields after it.
fn parse(body: &[u8]) -> Result<Hello, HandshakeRefusal> {
    match codec::decode_next::<u32>(&mut &*body) {
        Ok(OLDEST_PROTOCOL_VERSION..=PROTOCOL_VERSION) => codec::decode(body).map_err(|_| HandshakeRefusal::NoHello),
        Ok(yours) => Err(HandshakeRefusal::WrongVersion { ours: PROTOCOL_VERSION, yours }),
        Err(_) => Err(HandshakeRefusal::NoHello),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::streams::OtherSide;

    fn hello(role: Role) -> Hello {
        Hello {
            version: PROTOCOL_VERSION,
            cluster: [7; 16],
            sender: 2,
            receiver: Some(1),
            role,
            group: GroupId(0),
            process: 0,
        }
    }

    fn admit(hello: &Hello) -> Result<PeerIdentity, HandshakeRefusal> {
        HandshakePolicy { cluster: [7; 16], this: NodeId(1), process: 1 }.admit(hello, None)
    }

    #[test]
    fn a_valid_hello_is_accepted() {
        let client = |id, is_admin| {
            PeerIdentity::Client(ClientIdentity {
                id,
                is_admin,
                link: Link::Client(id),
                owner: None,
                fingerprint: None,
            })
        };
        assert_eq!(admit(&hello(Role::Server)), Ok(PeerIdentity::Server(NodeId(2), Lane::Main)));
        assert_eq!(admit(&hello(Role::Control)), Ok(PeerIdentity::Server(NodeId(2), Lane::Control)));
        assert_eq!(admit(&Hello { sender: 7001, ..hello(Role::Client) }), Ok(client(7001, false)));
        assert_eq!(admit(&Hello { receiver: None, ..hello(Role::Admin) }), Ok(client(2, true)));
    }

    #[test]
    fn n3_n6_an_invalid_hello_is_refused_with_a_reason() {
        let server = hello(Role::Server);
        assert_eq!(admit(&Hello { cluster: [8; 16], ..server }), Err(HandshakeRefusal::WrongCluster));
        assert_eq!(admit(&Hello { receiver: Some(3), ..server }), Err(HandshakeRefusal::NotForMe { this: 1 }));
        assert_eq!(admit(&Hello { receiver: None, ..server }), Err(HandshakeRefusal::NotForMe { this: 1 }));
        assert_eq!(admit(&Hello { sender: 1, ..server }), Err(HandshakeRefusal::UnknownServer { id: 1 }));
    }

    #[test]
    fn a_server_and_a_gateway_may_have_large_ids() {
        // Its lower half is the acceptor's id.
        let large = NodeId((1 << 32) + 1);
        let server = Hello { sender: large.0, ..hello(Role::Server) };
        assert_eq!(admit(&server), Ok(PeerIdentity::Server(large, Lane::Main)));
        let client = admit(&Hello { process: large.0, ..hello(Role::Client) });
        assert!(matches!(client, Ok(PeerIdentity::Client(client)) if client.link == Link::Server(large)));
    }

    #[test]
    fn an_unsupported_old_version_is_told_to_upgrade_one_release_at_a_time() {
        let version = OLDEST_PROTOCOL_VERSION - 1;
        let refusal = parse(&codec::encode(&Hello { version, ..hello(Role::Server) })).unwrap_err();
        assert_eq!(refusal, HandshakeRefusal::WrongVersion { ours: PROTOCOL_VERSION, yours: version });
        assert!(refusal.to_string().ends_with("upgrade the older side, one release at a time"), "{refusal}");
    }

    pub(crate) async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    /// Runs the handshake as server `id`, and returns the hello unless its version is refused.
    pub(crate) async fn greet(socket: &mut TcpStream, id: u64) -> Option<Hello> {
        let hello = receive_hello(socket, &mut FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX)).await.ok()?;
        send(socket, FrameKind::Hello, &hello.response(NodeId(id), 1)).await.unwrap();
        Some(hello)
    }

    pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_newer_dialer_dials_again_with_the_version_of_the_acceptor() {
        let streams = Streams::new(async |address, _| Ok((TcpStream::connect(address).await?, OtherSide::Trusted)));
        for streams in [None, Some(&streams)] {
            let (listener, address) = listen().await;
            let accept = async || greet(&mut listener.accept().await.unwrap().0, 1).await.map(|hello| hello.version);
            let acceptor = async { [accept().await, accept().await] };
            let newer = Hello { version: PROTOCOL_VERSION + 1, ..hello(Role::Server) };
            let dialer = async { connect(&address, Some(NodeId(1)), None, streams, newer).await.unwrap().server };
            let outcome = timeout(PATIENCE, async { tokio::join!(dialer, acceptor) }).await.unwrap();
            assert_eq!(outcome, (NodeId(1), [None, Some(PROTOCOL_VERSION)]));
        }
    }

    #[test]
    fn a_dialer_only_falls_back_to_an_older_version_that_it_speaks() {
        let newer = Hello { version: PROTOCOL_VERSION + 1, ..hello(Role::Server) };
        let refused = |ours| HandshakeError::Refused(HandshakeRefusal::WrongVersion { ours, yours: newer.version });
        assert_eq!(newer.fallback_version(&refused(OLDEST_PROTOCOL_VERSION)), Some(OLDEST_PROTOCOL_VERSION));
        for version in [OLDEST_PROTOCOL_VERSION - 1, newer.version, newer.version + 1] {
            assert_eq!(newer.fallback_version(&refused(version)), None, "{version}");
        }
    }

    #[tokio::test]
    async fn another_version_is_refused_before_other_fields_are_decoded() {
        let (mut near, mut far) = tokio::io::duplex(4096);
        send(&mut near, FrameKind::Hello, &(99_u32, "fields of version 99")).await.unwrap();
        let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
        let refusal = HandshakeRefusal::WrongVersion { ours: PROTOCOL_VERSION, yours: 99 };
        let error = receive_hello(&mut far, &mut frames).await.unwrap_err();
        assert!(matches!(error, HandshakeError::Refusing(reason) if reason == refusal));
        let error = dial(&mut near, &mut frames, &hello(Role::Server)).await.unwrap_err();
        assert!(matches!(error, HandshakeError::Refused(reason) if reason == refusal), "{error}");
    }

    #[tokio::test]
    async fn the_dialer_refuses_another_server_at_the_address() {
        let (mut near, mut far) = tokio::io::duplex(4096);
        let sent = hello(Role::Client);
        send(&mut far, FrameKind::Hello, &sent.response(NodeId(3), 1)).await.unwrap();
        let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
        let error = dial(&mut near, &mut frames, &sent).await.unwrap_err();
        let expected = HandshakeRefusal::UnknownServer { id: 3 };
        assert!(matches!(error, HandshakeError::Refusing(reason) if reason == expected), "{error}");
    }
}
