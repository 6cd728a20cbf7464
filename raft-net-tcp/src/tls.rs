//! Secures connections with TLS 1.3 and a certificate on both sides, or leaves them plain if no certificate is set.
//!
//! Servers and clients use a `Socket` in the same way with and without TLS. Without the feature `tls`, the types of
//! certificates have no values, so the callers need no `cfg`.
//!
//! A certificate states in a DNS name who its owner is, and so what the owner may do:
//!
//! | name | may connect as |
//! |---|---|
//! | `server-3` | server 3, any client or operator |
//! | `operator` | any client or operator |
//! | `client-7` | client 7 |
//!
//! The side that connects to server 3 requires a certificate for `server-3`, wherever the server runs. A client that
//! has no id for an address accepts every server, because a load balancer may choose any of them. Other names in a
//! certificate are for Redis and etcd clients.
//!
//! One authority signs all certificates of a cluster. It must sign none for another cluster.
//!
//! *Further ports*, such as those for Redis and etcd clients, have other rules: see [`PortSecurity`].
//!
//! The cryptography is from `ring`. `aws-lc-rs` has a post-quantum key exchange, but its C code makes the first build
//! much longer.

use std::any::Any;
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, io};

use raft_core::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::identity::CertificateOwner;
use crate::system;

#[cfg(feature = "tls")]
mod certificate;
#[cfg(feature = "tls")]
mod expiry;
#[cfg(feature = "tls")]
mod files;
#[cfg(feature = "tls")]
mod pem;
#[cfg(feature = "tls")]
mod port;
#[cfg(feature = "tls")]
mod verifier;
#[cfg(feature = "tls")]
mod version_one;

#[cfg(feature = "tls")]
pub use {certificate::Tls, pem::check_tls_path, port::PortTls};

/// A certificate. It needs the feature `tls`.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Debug)]
pub enum Tls {}

/// A certificate for further ports. It needs the feature `tls`.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Debug)]
pub enum PortTls {}

/// The protection of further ports. With TLS, they accept versions 1.2 and 1.3, and every
/// certificate of their authority.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum PortSecurity {
    /// The certificate and the authority of [the server](crate::TcpOptions::tls), if it has them.
    #[default]
    Inherited,
    /// Files that the server's own port does not use, so their authority certifies no server and no operator.
    Separate(PortTls),
    /// No TLS.
    Plain,
}

/// A connection with or without TLS, which may run inside a tunnel or on a stream of the service.
pub(crate) type Socket = Box<dyn Stream>;

/// A socket, and the common name in the verified certificate of the other side.
type NamedSocket = (Socket, Option<String>);

/// The abilities of a [`Socket`]. `Any` lets [`move_to_this_thread`] find the TCP connection in it.
pub(crate) trait Stream: Any + AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: Any + AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

impl fmt::Debug for dyn Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Socket")
    }
}

/// The verified certificate of the other side.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerCertificate {
    pub(crate) owner: CertificateOwner,
    /// Tells two certificates of the same owner apart. It is a prefix of the certificate's SHA-256, and may be short,
    /// because each attempt at a collision needs a signature of the authority.
    pub(crate) fingerprint: u32,
}

/// Why a handshake has failed on the dates of a certificate. Times are in seconds since 1970.
///
/// Each side checks the other's certificate against its own clock, so a wrong clock causes these errors too. `raftkv`
/// recognizes them by the words "has expired" and "check the clocks".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "only TLS has certificates"))]
pub(crate) enum DateError {
    #[error("the certificate of this side has expired: replace its files")]
    OwnExpired,
    #[error(
        "the other side rejects the dates of this side's certificate, although its end date is still ahead: check the \
         clocks on both machines"
    )]
    OwnRejected,
    #[error(
        "its certificate has expired at {}: replace its files. A server needs no restart for that, and could not return \
         from one with the old files. {CLOCK_AHEAD_HINT}",
        date(*.0)
    )]
    OtherExpired(u64),
    #[error(
        "its certificate is not valid until {}: check the clocks on this machine and on the one that issued it",
        date(*.0)
    )]
    OtherNotYetValid(u64),
}

impl DateError {
    /// Finds the cause that [`explain_dates`] has put into an error.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

/// Replaces the cause of a failed handshake with a [`DateError`], if it is about dates. `own_has_expired` tells whether
/// the certificate that we presented has expired by our own clock.
#[cfg(feature = "tls")]
fn explain_dates(error: io::Error, own_has_expired: bool) -> io::Error {
    use rustls::AlertDescription::CertificateExpired;
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    use rustls::Error::{AlertReceived, InvalidCertificate};

    let cause = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        // TLS sends the same alert for a certificate that is not valid yet, and the sender's clock may be wrong. So the
        // alert means an expiry only if our own clock agrees.
        Some(AlertReceived(CertificateExpired)) if own_has_expired => DateError::OwnExpired,
        Some(AlertReceived(CertificateExpired)) => DateError::OwnRejected,
        Some(InvalidCertificate(ExpiredContext { not_after, .. })) => DateError::OtherExpired(not_after.as_secs()),
        Some(InvalidCertificate(NotValidYetContext { not_before, .. })) => {
            DateError::OtherNotYetValid(not_before.as_secs())
        }
        _ => return error,
    };
    io::Error::new(error.kind(), cause)
}

/// A machine whose clock is ahead can't tell that from a real expiry, but the reader of its messages can.
const CLOCK_AHEAD_HINT: &str = "If that date is still in the future, correct this machine's clock instead";

/// Returns a line for each certificate of a server that expires soon, has expired, or is not valid yet.
pub(crate) fn expiry_warnings(own: Option<&Tls>, ports: &PortSecurity) -> Vec<String> {
    let mut warnings = own.map(Tls::expiry_warnings).unwrap_or_default();
    if let PortSecurity::Separate(tls) = ports {
        warnings.extend(tls.expiry_warnings());
    }
    warnings
}

/// Formats seconds since 1970. The dates of certificates end with the year 9999, as does this format.
fn date(seconds: u64) -> impl fmt::Display {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Runs the server's side of TLS on a connection to a further port, as `security` demands. `inherited` is the
/// certificate of the server's own port, and `protocols` are the names to offer by ALPN.
pub(crate) async fn accept_on_port(
    security: &PortSecurity,
    inherited: Option<&Tls>,
    socket: TcpStream,
    protocols: &[&str],
) -> io::Result<NamedSocket> {
    match (security, inherited) {
        (PortSecurity::Separate(tls), _) => tls.accept(socket, protocols).await,
        (PortSecurity::Inherited, Some(tls)) => tls.accept_on_port(socket, protocols).await,
        (PortSecurity::Inherited, None) | (PortSecurity::Plain, _) => Ok((Box::new(socket), None)),
    }
}

/// Registers a socket that another thread has opened with the runtime of this thread. Otherwise each event of the
/// socket would first wake that other thread.
///
/// The socket is replaced by a duplicate. If there is none, the other thread continues to report when the socket is
/// ready.
pub(crate) fn move_to_this_thread(socket: &mut Socket) {
    let Some(stream) = tcp_stream(&mut **socket) else { return };
    if let Some(moved) = system::duplicate(stream) {
        *stream = moved;
    }
}

/// Returns the TCP connection in a plain socket, or in one that was accepted with TLS.
fn tcp_stream(socket: &mut dyn Any) -> Option<&mut TcpStream> {
    #[cfg(feature = "tls")]
    if !socket.is::<TcpStream>() {
        return tcp_stream(&mut **socket.downcast_mut::<tokio_rustls::server::TlsStream<Socket>>()?.get_mut().0);
    }
    socket.downcast_mut()
}

/// Runs the client's side of TLS on an open connection or tunnel, if `tls` is set. The other side must then have the
/// certificate of `server`, or that of any server for `None`.
pub(crate) async fn connect(
    tls: Option<&Tls>,
    socket: Socket,
    address: &str,
    server: Option<NodeId>,
) -> io::Result<Socket> {
    match tls {
        None => Ok(socket),
        Some(tls) => tls.connect(socket, address, server).await,
    }
}

// Without the feature, the two types have no values. These methods can never be called, and only let the callers
// compile.

#[cfg(not(feature = "tls"))]
impl PortTls {
    pub(crate) const fn shares_authority(&self, _: &Tls) -> bool {
        match *self {}
    }

    pub(crate) const fn needs_certificates(&self) -> bool {
        match *self {}
    }

    const fn expiry_warnings(&self) -> Vec<String> {
        match *self {}
    }

    async fn accept(&self, _: TcpStream, _: &[&str]) -> io::Result<NamedSocket> {
        match *self {}
    }
}

#[cfg(not(feature = "tls"))]
impl Tls {
    pub(crate) const fn owner(&self) -> CertificateOwner {
        match *self {}
    }

    pub(crate) const fn has_expired(&self) -> bool {
        match *self {}
    }

    pub(crate) fn explain_dates(&self, _: io::Error) -> io::Error {
        match *self {}
    }

    const fn expiry_warnings(&self) -> Vec<String> {
        match *self {}
    }

    async fn accept_on_port(&self, _: TcpStream, _: &[&str]) -> io::Result<NamedSocket> {
        match *self {}
    }

    pub(crate) async fn accept(&self, _: Socket) -> io::Result<(Socket, PeerCertificate)> {
        match *self {}
    }

    async fn connect(&self, _: Socket, _: &str, _: Option<NodeId>) -> io::Result<Socket> {
        match *self {}
    }
}
