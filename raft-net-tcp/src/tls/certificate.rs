//! The certificate of a server, an operator or a client of our own protocol, and connections with it.
//!
//! Both sides of a connection present a certificate. `rustls` verifies that the authority has signed it, and this file
//! then reads its *owner* from a DNS name such as `server-3` (see `tls.rs`). The side that connects checks here that it
//! has reached the right server. The side that accepts passes the owner on to `wire/handshake.rs`, which decides what
//! it may do.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::NodeId;
use raft_runtime::Cause;
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{ClientConnection, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::TLS13;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use webpki::EndEntityCert;

use super::files::{Credentials, WatchedFiles};
use super::pem::{BUFFER_BYTES_MAX, KeyMaterial, provider};
use super::port::PortCredentials;
use super::verifier::AnyServerVerifier;
use super::{NamedSocket, PeerCertificate, Socket};
use crate::error::TcpError;
use crate::identity::CertificateOwner;

/// The certificate of a server or client, and the authorities that it accepts.
///
/// If the files change, new connections use them within a second. Open connections continue. While the files are
/// invalid or do not match, the previous ones stay in use, and a warning is logged once.
#[derive(Clone, Debug)]
pub struct Tls(Arc<WatchedFiles<OwnerCredentials>>);

/// The configurations for both directions, for one version of the files.
struct OwnerCredentials {
    owner: CertificateOwner,
    /// Why the other side would not accept our certificate.
    rejection: Option<String>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    /// For further ports without a separate certificate.
    port: PortCredentials,
}

impl Tls {
    /// Reads a certificate, the private key beside it, in the file with the extension `.key`, and the authority
    /// `ca.pem` in the same directory.
    pub fn from_files(certificate: &Path) -> Result<Self, TcpError> {
        Self::from_paths(certificate, None, None)
    }

    /// Like [`from_files`](Self::from_files), with other paths for the key or the authority.
    ///
    /// All files have the PEM format. Intermediate certificates follow the owner's. The key is PKCS #1, PKCS #8 or
    /// SEC1, and is not encrypted. The file of the authority may contain several of them.
    pub fn from_paths(certificate: &Path, key: Option<&Path>, authority: Option<&Path>) -> Result<Self, TcpError> {
        let authority = authority.map_or_else(|| certificate.with_file_name("ca.pem"), PathBuf::from);
        WatchedFiles::open(certificate, key, Some(&authority)).map(Self)
    }

    /// The owner of the certificate.
    #[must_use]
    pub fn owner(&self) -> CertificateOwner {
        self.0.credentials().owner
    }

    /// Reads the files now, for example after a signal. This blocks.
    ///
    /// # Errors
    /// The files are invalid, or belong to another owner. The previous ones stay in use.
    pub fn reload(&self) -> Result<(), TcpError> {
        self.0.reload()
    }

    /// Whether the certificate that is in use has expired.
    pub(crate) fn has_expired(&self) -> bool {
        self.0.has_expired()
    }

    /// Names the cause of a failed handshake with this certificate, if that is [a date](super::DateError).
    pub(crate) fn explain_dates(&self, error: io::Error) -> io::Error {
        self.0.explain_dates(error)
    }

    pub(super) fn expiry_warnings(&self) -> Vec<String> {
        self.0.expiry_warnings()
    }

    /// Returns the authorities that this side accepts.
    pub(super) fn roots(&self) -> Arc<RootCertStore> {
        self.0.credentials().port.roots.clone()
    }

    /// Runs the server's side of TLS on a further port that has no separate certificate.
    pub(super) async fn accept_on_port(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<NamedSocket> {
        self.0.credentials().port.accept(socket, protocols).await.map_err(|error| self.explain_dates(error))
    }

    /// Runs the server's side of TLS on its own port. Fails unless the other side's certificate has an owner.
    pub(crate) async fn accept(&self, socket: Socket) -> io::Result<(Socket, PeerCertificate)> {
        let acceptor = &self.0.credentials().acceptor;
        let accepted = acceptor.accept_with(socket, |tls| tls.set_buffer_limit(BUFFER_BYTES_MAX)).await;
        let socket = accepted.map_err(|error| self.explain_dates(error))?;

        let certificate = socket.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let peer =
            certificate.and_then(|it| Some(PeerCertificate { owner: owner(it)?, fingerprint: fingerprint(it)? }));
        let peer = peer.ok_or_else(|| io::Error::other("the certificate names no server, operator or client"))?;
        Ok((Box::new(socket), peer))
    }

    /// Runs the client's side of TLS, and checks that the other side has the certificate of `server`. Without an id,
    /// the certificate may be that of any server.
    pub(super) async fn connect(&self, socket: Socket, address: &str, server: Option<NodeId>) -> io::Result<Socket> {
        // Our verifier ignores the name that is sent to the other side. Without an id it is the host, because a load
        // balancer may choose the cluster by it.
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(server.map_or_else(|| host.into(), |id| format!("server-{id}")));
        let limited = |tls: &mut ClientConnection| tls.set_buffer_limit(BUFFER_BYTES_MAX);
        let connector = &self.0.credentials().connector;
        let connected = connector.connect_with(name.map_err(io::Error::other)?, socket, limited).await;
        let socket = connected.map_err(|error| self.explain_dates(error))?;

        // The verifier accepts every server, so the id is compared here.
        match socket.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(owner) {
            Some(CertificateOwner::Server(id)) if server.is_none_or(|server| server == id) => Ok(Box::new(socket)),
            Some(owner) => {
                Err(io::Error::other(format!("the other side has the certificate of {owner}: check the address")))
            }
            None => Err(io::Error::other("the certificate of the other side names no server")),
        }
    }
}

impl Credentials for OwnerCredentials {
    fn new(material: &KeyMaterial) -> Result<Self, Cause> {
        let no_owner = "this is not a certificate with one of the DNS names server-N, operator and client-N";
        let (own, intermediates) = material.chain.split_first().ok_or(no_owner)?;
        let owner = owner(own).ok_or(no_owner)?;
        let servers = WebPkiServerVerifier::builder_with_provider(material.roots.clone(), provider()).build()?;
        let servers = AnyServerVerifier(servers);

        // Verifies our own certificate as the other side will. Every owner connects, and so needs a valid client
        // certificate. Only a server also accepts connections.
        let now = UnixTime::now();
        let mut rejection = material.clients.verify_client_cert(own, intermediates, now).err();
        if let CertificateOwner::Server(id) = owner {
            let name = ServerName::try_from(format!("server-{id}"))?;
            rejection = rejection.or(servers.verify_server_cert(own, intermediates, &name, &[], now).err());
        }

        let server = material.server_config(&[&TLS13])?;
        // `rustls` calls every custom verifier dangerous. Ours replaces only the check of the name.
        let client = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers))
            .with_client_auth_cert(material.chain.clone(), material.key.clone_key())?;
        Ok(Self {
            owner,
            rejection: rejection.map(|error| format!("the authority does not accept the certificate ({error})")),
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            port: PortCredentials::new(material)?,
        })
    }

    fn owner(&self) -> String {
        self.owner.to_string()
    }

    fn rejection(&self) -> Option<&str> {
        self.rejection.as_deref()
    }
}

/// Returns the owner that the DNS names of a certificate give. Returns `None` if they name no owner, or more than one.
/// This does not verify the certificate.
pub(super) fn owner(certificate: &CertificateDer<'_>) -> Option<CertificateOwner> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut owners = certificate.valid_dns_names().filter_map(CertificateOwner::parse);
    let first = owners.next()?;
    let second = owners.next();
    if second.is_none() { Some(first) } else { None }
}

/// Returns the first four bytes of the certificate's SHA-256.
fn fingerprint(certificate: &[u8]) -> Option<u32> {
    Sha256::digest(certificate).first_chunk().copied().map(u32::from_le_bytes)
}
