//! One version of a certificate, its key and its authority, and connections with them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft_core::NodeId;
use raft_runtime::Cause;
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{ClientConnection, WebPkiServerVerifier};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use webpki::{EndEntityCert, KeyUsage};

use super::verifier::AnyServerVerifier;
use super::{CertificateOwner, PeerCertificate, Socket, Stream};
use crate::server::TcpError;

pub(super) struct Credentials {
    pub(super) owner: CertificateOwner,
    /// Why the authority does not accept the certificate, at the time when it was read.
    pub(super) rejection: Option<rustls::Error>,
    /// The first expiry in the chain, in seconds since 1970.
    pub(super) expiry: Option<u64>,
    /// The last expiry of an authority, because the file may still contain a replaced one.
    pub(super) authority_expiry: Option<u64>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

/// A file in PEM format.
#[derive(PartialEq, Eq)]
pub(super) struct PemFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl Credentials {
    /// The files are the certificate, the key and the authority.
    pub(super) fn parse([certificate, key, authority]: &[PemFile; 3]) -> Result<Self, TcpError> {
        let chain = certificate.certificates()?;
        let private_key = PrivateKeyDer::from_pem_slice(&key.bytes).map_err(invalid(&key.path))?;
        let (authorities, mut roots) = (authority.certificates()?, RootCertStore::empty());
        let authority_expiry = authorities.iter().filter_map(expiry).max();
        authorities.into_iter().try_for_each(|root| roots.add(root)).map_err(invalid(&authority.path))?;
        Self::new(chain, private_key, roots.into(), authority_expiry).map_err(invalid(&certificate.path))
    }

    fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: Arc<RootCertStore>,
        authority_expiry: Option<u64>,
    ) -> Result<Self, Cause> {
        let no_owner = "this is not a certificate with one of the DNS names server-N, operator and client-N";
        let (own, intermediates) = chain.split_first().ok_or(no_owner)?;
        let (owner, expiry) = (owner(own).ok_or(no_owner)?, chain.iter().filter_map(expiry).min());
        #[allow(deprecated, reason = "`ring` has no post-quantum key exchange: see docs/SECURITY.md")]
        let provider = Arc::new(ring::default_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
        let (servers, now) = (AnyServerVerifier(servers), UnixTime::now());
        let mut rejection = clients.verify_client_cert(own, intermediates, now).err();
        if let CertificateOwner::Server(id) = owner {
            let name = ServerName::try_from(format!("server-{id}"))?;
            rejection = rejection.or(servers.verify_server_cert(own, intermediates, &name, &[], now).err());
        }
        let mut server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|error| format!("the key file does not belong to this certificate, or is unusable ({error})"))?;
        // A resumed session is not verified again, so it would outlive its certificate.
        server.send_tls13_tickets = 0;
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers))
            .with_client_auth_cert(chain, key)?;
        let (acceptor, connector) = (Arc::new(server).into(), Arc::new(client).into());
        Ok(Self { owner, rejection, expiry, authority_expiry, acceptor, connector })
    }

    pub(super) async fn accept(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<(Socket, PeerCertificate)> {
        let mut config = rustls::ServerConfig::clone(self.acceptor.config());
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().into()).collect();
        let socket = TlsAcceptor::from(Arc::new(config))
            .accept_with(socket, |tls| tls.set_buffer_limit(BUFFER_BYTES_MAX))
            .await?;
        let certificate = socket.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let peer =
            certificate.and_then(|it| Some(PeerCertificate { owner: owner(it)?, fingerprint: fingerprint(it)? }));
        let peer = peer.ok_or_else(|| io::Error::other("the certificate names no server, operator or client"))?;
        Ok((Box::new(socket), peer))
    }

    /// Without an id, the certificate may be that of any server.
    pub(super) async fn connect(
        &self,
        socket: impl Stream + 'static,
        address: &str,
        server: Option<NodeId>,
    ) -> io::Result<Socket> {
        // A load balancer may choose the cluster by this name.
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(server.map_or_else(|| host.into(), |id| format!("server-{id}")));
        let limited = |tls: &mut ClientConnection| tls.set_buffer_limit(BUFFER_BYTES_MAX);
        let socket = self.connector.connect_with(name.map_err(io::Error::other)?, socket, limited).await?;
        match socket.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(owner) {
            Some(CertificateOwner::Server(id)) if server.is_none_or(|server| server == id) => Ok(Box::new(socket)),
            Some(owner) => {
                Err(io::Error::other(format!("the other side has the certificate of {owner}: check the address")))
            }
            None => Err(io::Error::other("the certificate of the other side names no server")),
        }
    }
}

impl PemFile {
    pub(super) fn read(path: &Path) -> Result<Self, TcpError> {
        Ok(Self { path: path.into(), bytes: std::fs::read(path).map_err(invalid(path))? })
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TcpError> {
        let all: Vec<_> =
            CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<_, _>>().map_err(invalid(&self.path))?;
        if all.is_empty() { Err(invalid(&self.path)("the file has no certificate in PEM format")) } else { Ok(all) }
    }
}

pub(super) fn invalid<E: Into<Cause>>(path: &Path) -> impl FnOnce(E) -> TcpError {
    move |source| TcpError::Certificate { path: path.into(), source: source.into() }
}

pub(super) fn owner(certificate: &CertificateDer<'_>) -> Option<CertificateOwner> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut owners = certificate.valid_dns_names().filter_map(CertificateOwner::parse);
    owners.next().filter(|_| owners.next().is_none())
}

fn fingerprint(certificate: &[u8]) -> Option<u32> {
    Sha256::digest(certificate).first_chunk().copied().map(u32::from_le_bytes)
}

/// `webpki` reveals this time only in an error. That saves a second parser of certificates.
fn expiry(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (certificate, end_of_time) =
        (EndEntityCert::try_from(certificate).ok()?, UnixTime::since_unix_epoch(Duration::MAX));
    match certificate.verify_for_usage(&[], &[], &[], end_of_time, KeyUsage::client_auth(), None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Encrypted data that the socket does not accept. The budgets of connections do not include it.
const BUFFER_BYTES_MAX: Option<usize> = Some(16 << 10);
