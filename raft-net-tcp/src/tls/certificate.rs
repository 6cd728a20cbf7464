//! Reads certificates, and connects with them.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use raft_core::NodeId;
use raft_runtime::Cause;
use rustls::RootCertStore;
use rustls::client::ClientConnection;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{CertificateOwner, Socket};
use crate::server::TcpError;

/// The certificate of a server or client, and the authority that it trusts.
#[derive(Clone)]
pub struct Tls {
    owner: CertificateOwner,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Tls {
    /// Reads a certificate in PEM format, the private key beside it, in the file with the extension `.key`, and the authority
    /// `ca.pem` in the same directory.
    pub fn from_files(certificate: &Path) -> Result<Self, TcpError> {
        let (key_path, authority_path) = (certificate.with_extension("key"), certificate.with_file_name("ca.pem"));
        let chain = certificates(certificate)?;
        let no_owner = "this is not a certificate with one of the DNS names server-N, operator and client-N";
        let owner = chain.first().and_then(owner).ok_or(no_owner).map_err(invalid(certificate))?;
        let key = PrivateKeyDer::from_pem_file(&key_path).map_err(invalid(&key_path))?;
        let mut roots = RootCertStore::empty();
        for authority in certificates(&authority_path)? {
            roots.add(authority).map_err(invalid(&authority_path))?;
        }
        Self::new(owner, chain, key, roots.into()).map_err(invalid(certificate))
    }

    fn new(
        owner: CertificateOwner,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: Arc<RootCertStore>,
    ) -> Result<Self, Cause> {
        #[allow(deprecated, reason = "`ring` has no post-quantum key exchange: see docs/SECURITY.md")]
        let provider = Arc::new(ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        Ok(Self { owner, acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }

    /// The owner of the certificate.
    #[must_use]
    pub const fn owner(&self) -> CertificateOwner {
        self.owner
    }

    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<(Socket, CertificateOwner)> {
        let socket = self.acceptor.accept_with(socket, |tls| tls.set_buffer_limit(BUFFER_BYTES_MAX)).await?;
        let certificate = socket.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let owner = certificate.and_then(owner);
        let owner = owner.ok_or_else(|| io::Error::other("the certificate names no server, operator or client"))?;
        Ok((Box::new(socket), owner))
    }

    /// Without an id, the certificate must be that of any server on this host.
    pub(super) async fn connect(&self, socket: TcpStream, address: &str, server: Option<NodeId>) -> io::Result<Socket> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(server.map_or_else(|| host.into(), |id| format!("server-{id}")));
        let limited = |tls: &mut ClientConnection| tls.set_buffer_limit(BUFFER_BYTES_MAX);
        let socket = self.connector.connect_with(name.map_err(io::Error::other)?, socket, limited).await?;
        match socket.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(owner) {
            Some(CertificateOwner::Server(_)) => Ok(Box::new(socket)),
            _ => Err(io::Error::other("the certificate of the other side names no server")),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.owner).finish()
    }
}

/// Encrypted data that the socket does not accept. The budgets of connections do not include it.
const BUFFER_BYTES_MAX: Option<usize> = Some(16 << 10);

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TcpError> {
    CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(invalid(path))
}

fn invalid<E: Into<Cause>>(path: &Path) -> impl FnOnce(E) -> TcpError {
    move |source| TcpError::Certificate { path: path.into(), source: source.into() }
}

fn owner(certificate: &CertificateDer<'_>) -> Option<CertificateOwner> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut owners = certificate.valid_dns_names().filter_map(CertificateOwner::parse);
    owners.next().filter(|_| owners.next().is_none())
}
