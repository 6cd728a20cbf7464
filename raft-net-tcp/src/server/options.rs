//! The options of the TCP side of a server, and their checks.
//!
//! The checks keep a server from opening a port that other machines can use without authentication, unless the options
//! allow that. A *further port* is one from `Tcp::listen`, for another protocol. This file also reduces the limits of
//! connections to the number of files that the process may open.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use raft_runtime::RaftOptions;

use crate::address::port_of;
use crate::error::TcpError;
use crate::identity::CertificateOwner;
use crate::streams::Streams;
use crate::tls::{PortSecurity, Tls};
use crate::wire::frame::PEER_FRAME_BYTES_MAX;

/// Options of [`Tcp`](crate::Tcp).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TcpOptions {
    /// The address to listen on. Default: the address of this server; all IPv4 addresses of the machine if that has a
    /// host name other than `localhost`. Any address but a loopback address needs [`tls`](Self::tls) or
    /// [`insecure`](Self::insecure).
    pub listen: Option<SocketAddr>,
    /// Your service's own connections. With these, the server opens no port, and addresses may have any form.
    pub streams: Option<Streams>,
    /// Encrypts and authenticates all connections. The certificate must belong to this server.
    pub tls: Option<Tls>,
    /// The certificates of further ports, such as those for Redis and etcd clients. Unless such a port has a loopback
    /// address, it needs client certificates, or TLS and passwords, or [`insecure`](Self::insecure).
    pub port_security: PortSecurity,
    /// Accept connections from other machines and other users without [`tls`](Self::tls). Everybody who reaches the
    /// port can then read and erase all data. Without either option, a server on Linux only accepts its own user and
    /// root.
    pub insecure: bool,
    /// Artificial latency of each message to another server. Responses to clients have none.
    pub delay: Duration,
    /// Budgets and deadlines of connections.
    pub connections: ConnectionLimits,
}

/// Budgets and deadlines of connections. Servers and clients have separate budgets, so that a flood of clients cannot
/// disconnect servers (fault N7).
///
/// A server reduces the numbers of connections if the process's limit of open files does not allow them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionLimits {
    /// The limit of connections that are not authenticated yet. A further port has four times as many. Open files are
    /// left for twice this number on ports of your own.
    pub handshakes_max: usize,
    /// Connections of clients; 0 refuses all. A client needs one per group. Beyond this number, the client with the
    /// most connections loses an idle one. Up to 65,536 clients can write to a group at the same time.
    pub clients_max: usize,
    /// Connections on a further port, such as that for Redis clients.
    pub port_clients_max: usize,
    /// Connections of operators' tools; 0 refuses all.
    pub admins_max: usize,
    /// Pending requests per connection.
    pub requests_max: usize,
    /// Size of the send queue per client, in bytes. A query whose response does not fit is refused. For other
    /// responses, the connection is closed (fault N5). It also reads no further requests while the pending ones have
    /// this size.
    pub client_queue_bytes_max: usize,
    /// Memory of the requests and the unread responses of all clients together, in bytes. Beyond it, a connection that
    /// grows above an equal share is closed.
    pub client_buffers_bytes_max: usize,
    /// An accepted connection is closed unless it is authenticated within this time.
    pub handshake_deadline: Duration,
    /// The connection to a server is closed after this time without input (fault N4).
    pub peer_idle_max: Duration,
    /// The connection to a client is closed after this time without input. On the Redis port, this only applies to a
    /// client that is not authenticated, or that has stopped in the middle of a command.
    pub client_idle_max: Duration,
    /// The connection to a server is closed after its socket has refused waiting bytes for this long.
    pub stall_max: Duration,
    /// The same for a client. A full socket accepts bytes again only after it has sent about a megabyte, which takes
    /// long on a slow link.
    pub client_stall_max: Duration,
}

#[doc(hidden)]
impl TcpOptions {
    /// Checks the options, and returns the address on which a server with them listens, unless it has `streams`. A
    /// server calls this before it touches a file or a port.
    ///
    /// # Errors
    /// The options are invalid or unsafe (fault N11).
    pub fn listen_address(&self, raft: &RaftOptions) -> Result<Option<SocketAddr>, TcpError> {
        let id = raft.id;
        // The other servers would refuse a certificate that does not name this server.
        if let Some(owner) = self.tls.as_ref().map(Tls::owner).filter(|owner| *owner != CertificateOwner::Server(id)) {
            return Err(TcpError::OtherCertificate { owner, id });
        }
        // An entry that fits into no frame could never be replicated.
        if raft.limits.max_command_bytes.max(raft.limits.max_batch_bytes) > ENTRY_BYTES_MAX {
            return Err(TcpError::EntriesTooLarge { limit: ENTRY_BYTES_MAX });
        }
        // With a shared authority, a certificate for a further port would also be valid on the server's own port.
        if let (PortSecurity::Separate(ports), Some(tls)) = (&self.port_security, &self.tls)
            && ports.shares_authority(tls)
        {
            return Err(TcpError::SharedAuthority);
        }
        if self.streams.is_some() {
            return match (self.listen, raft.own_address()) {
                (None, Some(_)) => Ok(None),
                (None, None) => Err(TcpError::NoAddress { id }),
                (Some(_), _) => Err(TcpError::ListensBesideStreams),
            };
        }

        // Each address needs a valid port.
        for address in raft.members.iter().map(|(_, address)| address).chain(&raft.address) {
            port_of(address)?;
        }

        let address = match (self.listen, raft.own_address()) {
            (Some(address), _) => address,
            (None, Some(own)) => {
                // `own` is used as it is if it has an IP address. A host name is not looked up.
                let is_local = own.to_ascii_lowercase().starts_with("localhost:");
                let ip = if is_local { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
                own.parse().unwrap_or((ip, port_of(own)?).into())
            }
            (None, None) => return Err(TcpError::NoAddress { id }),
        };
        self.check_exposure(address).map(|()| Some(address))
    }

    /// Checks whether this server may open a port on `address`. Use it for ports that your application opens itself.
    ///
    /// # Errors
    /// Other machines can reach the address, and there is neither [`tls`](Self::tls) nor [`insecure`](Self::insecure).
    pub fn check_exposure(&self, address: SocketAddr) -> Result<(), TcpError> {
        if self.needs_protection(address) && self.tls.is_none() { Err(TcpError::Exposed { address }) } else { Ok(()) }
    }

    /// Whether [further ports](crate::Tcp::listen) use TLS.
    #[must_use]
    pub const fn ports_use_tls(&self) -> bool {
        matches!((&self.port_security, &self.tls), (PortSecurity::Separate(_), _) | (PortSecurity::Inherited, Some(_)))
    }

    /// Returns whether a further port on this address depends on passwords: other machines can reach it, and it asks
    /// for no certificate. Fails if it has no TLS either, because even passwords cannot protect it then.
    pub fn port_needs_password(&self, address: SocketAddr) -> Result<bool, TcpError> {
        if !self.needs_protection(address) {
            Ok(false)
        } else if self.ports_use_tls() {
            Ok(matches!(&self.port_security, PortSecurity::Separate(tls) if !tls.needs_certificates()))
        } else {
            Err(TcpError::Exposed { address })
        }
    }

    /// Returns a warning if only one of two ports is protected: the server's own one, and a further port on this
    /// address.
    pub(super) fn protection_gap(&self, address: SocketAddr, needs_password: bool) -> Option<String> {
        let needs_certificate = match &self.port_security {
            PortSecurity::Separate(tls) => tls.needs_certificates(),
            PortSecurity::Inherited => self.tls.is_some(),
            PortSecurity::Plain => false,
        };
        match (self.tls.is_some() || self.streams.is_some(), needs_certificate || needs_password) {
            (false, true) => Some(format!(
                "{address} needs a certificate or a password, but the server's own port is open: everybody who reaches it can read and \
                 erase all data. Give it TLS too"
            )),
            (true, false) => Some(format!(
                "the server's own port needs a certificate, but {address} is open: while users are off, everybody who reaches it can \
                 read and erase all data"
            )),
            (true, true) | (false, false) => None,
        }
    }

    /// Returns whether other machines can reach this address, and the options do not allow an open port there.
    const fn needs_protection(&self, address: SocketAddr) -> bool {
        !address.ip().to_canonical().is_loopback() && !self.insecure
    }
}

impl Default for TcpOptions {
    fn default() -> Self {
        Self {
            listen: None,
            streams: None,
            tls: None,
            port_security: PortSecurity::default(),
            insecure: false,
            delay: Duration::ZERO,
            connections: ConnectionLimits::default(),
        }
    }
}

impl ConnectionLimits {
    /// Reduces the numbers of connections, so that they leave file descriptors for the log and the other servers.
    /// `files_max` is the process's limit of open files.
    pub(crate) fn within_open_files(self, files_max: usize) -> Self {
        // Even under a very low limit, connections get a quarter of it.
        let spare = files_max.saturating_sub(OTHER_FILES_MAX).max(files_max / 4);

        // Unauthenticated connections get 7 shares of a sixteenth each, and so less than half.
        let handshakes_max = self.handshakes_max.min(spare / 16).max(1);
        let spare = spare.saturating_sub(handshakes_max * ANONYMOUS_SHARES);

        // Beyond a minimum for our own clients, a further port is served first, because each Redis client needs a
        // connection of its own.
        let reserved = self.clients_max.min(CLIENTS_RESERVED).min(spare / 2);
        let port_clients_max = self.port_clients_max.min(spare - reserved);
        let clients_max = self.clients_max.min(spare - port_clients_max);
        Self { clients_max, port_clients_max, handshakes_max, ..self }
    }
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            handshakes_max: 256,
            clients_max: 10_000,
            port_clients_max: 512,
            admins_max: 8,
            requests_max: 1024,
            client_queue_bytes_max: 8 << 20,
            client_buffers_bytes_max: 256 << 20,
            handshake_deadline: Duration::from_secs(10),
            peer_idle_max: Duration::from_secs(3),
            client_idle_max: Duration::from_secs(300),
            stall_max: Duration::from_secs(5),
            client_stall_max: Duration::from_secs(30),
        }
    }
}

/// The limit for a command or a batch. The rest of a frame is for the entries that precede the largest one in its
/// message.
const ENTRY_BYTES_MAX: usize = PEER_FRAME_BYTES_MAX - (2 << 20);

/// The file descriptors that are left for the log, for the connections of servers and operators, and for the runtimes
/// of the threads, which need four each.
const OTHER_FILES_MAX: usize = 192;

/// A further port allows this multiple of `handshakes_max`, because the clients of other protocols often reconnect all
/// at once.
pub(super) const FURTHER_PORT_SHARES: usize = 4;

/// The unauthenticated connections of all ports, in multiples of `handshakes_max`: for the server's port, a further
/// port, and the ports of the application.
const ANONYMOUS_SHARES: usize = 1 + FURTHER_PORT_SHARES + 2;

/// The connections that our own clients keep if file descriptors are scarce, before a further port gets any.
const CLIENTS_RESERVED: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n11_connections_stay_below_the_limit_of_open_files() {
        let default = ConnectionLimits::default();
        assert_eq!(default.within_open_files(16_384), default);
        let many = ConnectionLimits { clients_max: 10_000, port_clients_max: 10_000, ..default };
        for (files_max, expected) in
            [(256, (18, 18)), (1024, (234, 234)), (13_000, (1016, 10_000)), (usize::MAX, (10_000, 10_000))]
        {
            let limits = many.within_open_files(files_max);
            assert_eq!((limits.clients_max, limits.port_clients_max), expected, "{files_max}");
            let anonymous = limits.handshakes_max * ANONYMOUS_SHARES;
            assert!(OTHER_FILES_MAX + anonymous + limits.clients_max + limits.port_clients_max <= files_max);
        }
    }
}
