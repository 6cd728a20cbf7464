//! Errors of the TCP side of a server.
//!
//! Most arise before a server serves anybody: from invalid or unsafe options, from certificate files, from opening a
//! port, and from the checks before a forced recovery or a restore. A reload of certificates can return them too, and
//! so can a client that reads its certificate. The errors of a client's requests are in `client/error.rs`.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use raft_core::{GroupId, NodeId};
use raft_runtime::Cause;

use crate::identity::CertificateOwner;

/// Why a port cannot be opened, or a cluster must not be replaced.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TcpError {
    /// The options have no address for this server.
    #[error(
        "server {id} is not an initial member: add it to the list of a new cluster or of a host, or let it join with its address"
    )]
    NoAddress {
        /// This server.
        id: NodeId,
    },
    /// A server without a [`Host`](crate::Host) sends and receives only the messages of group 0.
    #[error("only a host can run group {group}: start one, and open the group there")]
    NeedsHost {
        /// The group in the options.
        group: GroupId,
    },
    /// An address is not `HOST:PORT`.
    #[error("{} is not a valid address: write it as HOST:PORT, for example db1.example:8001 or [::1]:8001", address.escape_debug())]
    Address {
        /// The text.
        address: String,
    },
    /// A certificate or a key cannot be read, or is invalid.
    #[error("{}: {source}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: Cause,
    },
    #[error(
        "the authority for clients is also that of the servers, so a client with a name such as server-1 could act as a server. \
         Create another authority for the servers"
    )]
    /// The [separate](crate::port::PortSecurity::Separate) authority for clients is also one of the cluster, so a certificate
    /// for a client could pass as that of a server (fault N9).
    SharedAuthority,
    /// The options allow entries that are too large for this transport. The leader could append one, and never send it.
    #[error("max_command_bytes and max_batch_bytes must not exceed {limit} with this transport")]
    EntriesTooLarge {
        /// The limit in bytes.
        limit: usize,
    },
    /// The address is in use.
    #[error("port {} is in use: is this server already running? (address {address})", address.port())]
    AddressInUse {
        /// The address.
        address: SocketAddr,
    },
    /// The operating system refuses the address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The reason.
        source: io::Error,
    },
    /// Other machines could connect without TLS (fault N11). See [`TcpOptions::insecure`](crate::TcpOptions::insecure).
    #[error(
        "{address} can be reached from other machines. Without TLS, everybody who reaches the port can read and erase all \
         data. Listen on a loopback address, use TLS, or allow an insecure server if only trusted machines can reach it"
    )]
    Exposed {
        /// The address.
        address: SocketAddr,
    },
    /// The certificate is not that of this server.
    #[error("the certificate belongs to {owner}: use that of server {id}")]
    OtherCertificate {
        /// Its owner.
        owner: CertificateOwner,
        /// This server.
        id: NodeId,
    },
    #[error(
        "server {id} responds, so the cluster is not lost: it is at {address}, which is listed, or recorded in the data. Stop \
         it only if it has lost its files, or if you give up its cluster. An import also needs the other servers \
         stopped. `raftkv chain verify` checks a backup without a restore"
    )]
    /// Another server responds. A forced recovery and a restore are only for a cluster that is lost.
    OtherServerRuns {
        /// The other server.
        id: NodeId,
        /// Where it responds.
        address: String,
    },
    /// Neither the options nor the files have the address of a member, so it is unknown whether it runs.
    #[error(
        "server {id} is a member without a known address, so it may still run. List it, or make sure that it is shut \
         down, and then assume that it is stopped"
    )]
    OtherServerUnlisted {
        /// The other server.
        id: NodeId,
    },
    #[error(
        "server {id} cannot be reached at {address} ({cause}), so it may still run. Make sure that it is shut down or \
         locked out, then assume that it is stopped"
    )]
    /// Another server neither accepts nor refuses a connection, so it is unknown whether it runs.
    OtherServerMayRun {
        /// The other server.
        id: NodeId,
        /// Its address.
        address: String,
        /// Why it cannot be reached.
        cause: io::Error,
    },
    /// The options have both [`streams`](crate::TcpOptions::streams) and an address to listen on.
    #[error("a server that runs on its service's streams opens no port: unset the option `listen`")]
    ListensBesideStreams,
    /// Another server is running on the same [`Streams`](crate::Streams).
    #[error("another server is running on these streams: create one `Streams` for each server")]
    StreamsInUse,
    /// The server can't [accept](crate::Streams::accept) a stream at the moment.
    #[error("the Raft server isn't running, or has too many new connections")]
    NotAccepting,
}
