//! TLS for *further ports*: those for the clients of other protocols, such as Redis and etcd.
//!
//! Unlike the server's own port, these also accept TLS 1.2, and certificates with arbitrary names. Such a certificate
//! has no [owner](super::CertificateOwner), whatever its names are. The port only gets the common name, which it may
//! take for the name of a user.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raft_runtime::Cause;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use webpki::anchor_from_trusted_cert;
use yasna::models::TaggedDerValue;
use yasna::tags::TAG_SEQUENCE;

use super::files::{Credentials, WatchedFiles};
use super::pem::{BUFFER_BYTES_MAX, KeyMaterial, validity_error};
use super::{NamedSocket, Tls};
use crate::error::TcpError;

/// A separate certificate for further ports, and the authorities of their clients. The files have the formats of
/// [`Tls`](crate::Tls), and are renewed in the same way. The certificates may have any names.
#[derive(Clone, Debug)]
pub struct PortTls(Arc<WatchedFiles<PortCredentials>>);

/// The configuration of further ports for one version of the files: those of a [`PortTls`], or those of the server.
pub(super) struct PortCredentials {
    config: ServerConfig,
    /// The authorities of the clients.
    pub(super) roots: Arc<RootCertStore>,
    rejection: Option<String>,
}

impl PortTls {
    /// Reads the files. By default, the key is beside the certificate, with the extension `.key`. With an `authority`,
    /// each client needs a certificate of it. Without one, clients are not asked for certificates.
    pub fn from_paths(certificate: &Path, key: Option<&Path>, authority: Option<&Path>) -> Result<Self, TcpError> {
        WatchedFiles::open(certificate, key, authority).map(Self)
    }

    /// Reads the files now, like [`Tls::reload`](crate::Tls::reload).
    pub fn reload(&self) -> Result<(), TcpError> {
        self.0.reload()
    }

    pub(super) fn expiry_warnings(&self) -> Vec<String> {
        self.0.expiry_warnings()
    }

    /// Returns whether clients must present a certificate.
    pub(crate) fn needs_certificates(&self) -> bool {
        !self.0.credentials().roots.is_empty()
    }

    /// Returns whether an authority for these clients is also one of `server`. It compares the keys, because the same
    /// key may appear in several certificates.
    pub(crate) fn shares_authority(&self, server: &Tls) -> bool {
        let of_server = server.roots();
        let is_shared = |key| of_server.roots.iter().any(|root| root.subject_public_key_info == key);
        self.0.credentials().roots.roots.iter().any(|root| is_shared(root.subject_public_key_info.clone()))
    }

    pub(super) async fn accept(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<NamedSocket> {
        self.0.credentials().accept(socket, protocols).await.map_err(|error| self.0.explain_dates(error))
    }
}

impl PortCredentials {
    /// Runs the server's side of TLS, and returns the socket and the common name of the client, if it has one.
    pub(super) async fn accept(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<NamedSocket> {
        // Several ports share these credentials, and each offers its own protocols.
        let mut config = self.config.clone();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().into()).collect();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let socket = acceptor.accept_with(socket, |tls| tls.set_buffer_limit(BUFFER_BYTES_MAX)).await?;
        let name = socket.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(common_name);
        Ok((Box::new(socket), name))
    }
}

impl Credentials for PortCredentials {
    fn new(material: &KeyMaterial) -> Result<Self, Cause> {
        // Only the dates can be checked here, because only the clients have the authority that has signed this
        // certificate.
        let error = material.chain.first().and_then(|own| validity_error(own, UnixTime::now()));
        Ok(Self {
            config: material.server_config(&[&TLS13, &TLS12])?,
            roots: material.roots.clone(),
            rejection: error.map(|error| format!("the certificate is not valid now ({error})")),
        })
    }

    fn owner(&self) -> String {
        "client ports".into()
    }

    fn rejection(&self) -> Option<&str> {
        self.rejection.as_deref()
    }
}

/// Returns the common name in the subject of a certificate, unless it is empty. As in etcd, the last one counts.
fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    // Only this parser of `webpki` also reads version 1. It returns the subject without its tag and length, so those
    // are added again.
    let contents = anchor_from_trusted_cert(certificate).ok()?.subject.to_vec();
    let subject = TaggedDerValue::from_tag_and_bytes(TAG_SEQUENCE, contents);
    let encoded = yasna::construct_der(|writer| writer.write_tagged_der(&subject));

    // A subject is a sequence of sets of attributes, each with a type and a value (RFC 5280, §4.1.2.4).
    let sets = yasna::parse_ber(&encoded, |subject| {
        subject.collect_sequence_of(|set| {
            set.collect_set_of(|pair| {
                pair.read_sequence(|it| Ok((it.next().read_oid()?, it.next().read_tagged_der()?)))
            })
        })
    });
    let (_, name) = sets.ok()?.into_iter().flatten().rfind(|(kind, _)| *kind.components() == COMMON_NAME)?;
    name.as_str().filter(|name| !name.is_empty()).map(String::from)
}

/// The object identifier of the attribute `commonName` (RFC 5280, appendix A.1).
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
