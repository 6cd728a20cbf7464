//! Reads certificates, and connects with them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use raft_core::NodeId;
use rustls::RootCertStore;
use rustls::client::ClientConnection;
use rustls::crypto::ring;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::version::TLS13;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{CertificateOwner, Socket};

/// The certificate of a server or client, and the authority that it trusts.
#[derive(Clone)]
pub struct Tls {
    owner: CertificateOwner,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read, or is not in PEM format.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: pem::Error,
    },
    /// The names in the certificate do not state one owner.
    #[error("{}: this is not a certificate with one of the DNS names server-N, operator and client-N", path.display())]
    NoOwner {
        /// The file.
        path: PathBuf,
    },
    /// The key does not belong to the certificate, or one of them is invalid.
    #[error(transparent)]
    Invalid(#[from] rustls::Error),
    /// The authority is invalid.
    #[error("the certificate of the authority is invalid: {0}")]
    Authority(#[from] VerifierBuilderError),
}

impl Tls {
    /// Reads a certificate in PEM format, the private key beside it, in the file with the extension `.key`, and the authority
    /// `ca.pem` in the same directory.
    pub fn from_files(certificate: &Path) -> Result<Self, TlsError> {
        let chain = certificates(certificate)?;
        let owner = chain.first().and_then(owner).ok_or_else(|| TlsError::NoOwner { path: certificate.into() })?;
        let key_path = certificate.with_extension("key");
        let key =
            PrivateKeyDer::from_pem_file(&key_path).map_err(|source| TlsError::File { path: key_path, source })?;
        let mut roots = RootCertStore::empty();
        for authority in certificates(&certificate.with_file_name("ca.pem"))? {
            roots.add(authority)?;
        }
        #[allow(deprecated, reason = "`ring` has no post-quantum key exchange: see docs/SECURITY.md")]
        let (roots, provider) = (Arc::new(roots), Arc::new(ring::default_provider()));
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

    pub(super) async fn connect(&self, socket: TcpStream, server: Option<NodeId>) -> io::Result<Socket> {
        // Without an id, the empty name is an error.
        let name = server.map(|id| format!("server-{id}")).unwrap_or_default();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let limited = |tls: &mut ClientConnection| tls.set_buffer_limit(BUFFER_BYTES_MAX);
        Ok(Box::new(self.connector.connect_with(name, socket, limited).await?))
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.owner).finish()
    }
}

/// Encrypted data that the socket does not accept. The budgets of connections do not include it.
const BUFFER_BYTES_MAX: Option<usize> = Some(16 << 10);

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.map_err(|source| TlsError::File { path: path.into(), source })
}

fn owner(certificate: &CertificateDer<'_>) -> Option<CertificateOwner> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut owners = certificate.valid_dns_names().filter_map(CertificateOwner::parse);
    owners.next().filter(|_| owners.next().is_none())
}
