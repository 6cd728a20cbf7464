//! TLS for the clients of other protocols. Their certificates have no [owner](super::CertificateOwner), whatever their names are.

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

/// A separate certificate for [further ports](crate::Tcp::listen), and the authorities of their clients. The files have the
/// formats of [`Tls`](crate::Tls), and are renewed in the same way. The certificates may have any names.
#[derive(Clone, Debug)]
pub struct PortTls(Arc<WatchedFiles<PortCredentials>>);

pub(super) struct PortCredentials {
    config: ServerConfig,
    pub(super) roots: Arc<RootCertStore>,
    rejection: Option<String>,
}

impl PortTls {
    /// Reads the files. By default, the key is beside the certificate, with the extension `.key`. With an `authority`, each client
    /// needs a certificate of it. Without one, clients are not asked for certificates.
    pub fn from_paths(certificate: &Path, key: Option<&Path>, authority: Option<&Path>) -> Result<Self, TcpError> {
        WatchedFiles::open(certificate, key, authority).map(Self)
    }

    /// Like [`Tls::reload`](crate::Tls::reload).
    pub fn reload(&self) -> Result<(), TcpError> {
        self.0.reload()
    }

    pub(crate) fn needs_certificates(&self) -> bool {
        !self.0.credentials().roots.is_empty()
    }

    pub(crate) fn shares_authority(&self, server: &Tls) -> bool {
        let of_server = server.roots();
        let is_shared = |key| of_server.roots.iter().any(|root| root.subject_public_key_info == key);
        self.0.credentials().roots.roots.iter().any(|root| is_shared(root.subject_public_key_info.clone()))
    }

    pub(super) async fn accept(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<NamedSocket> {
        self.0.credentials().accept(socket, protocols).await
    }
}

impl PortCredentials {
    pub(super) async fn accept(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<NamedSocket> {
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
        // Only the clients have the authority that has signed this certificate.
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

/// A subject is a sequence of sets of attributes (RFC 5280, §4.1.2.4). As in etcd, the last common name counts.
fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    // Only this parser of `webpki` also reads version 1.
    let contents = anchor_from_trusted_cert(certificate).ok()?.subject.to_vec();
    let subject = TaggedDerValue::from_tag_and_bytes(TAG_SEQUENCE, contents);
    let sets = yasna::parse_ber(&yasna::construct_der(|writer| writer.write_tagged_der(&subject)), |subject| {
        subject.collect_sequence_of(|set| {
            set.collect_set_of(|pair| {
                pair.read_sequence(|it| Ok((it.next().read_oid()?, it.next().read_tagged_der()?)))
            })
        })
    });
    let (_, name) = sets.ok()?.into_iter().flatten().rfind(|(kind, _)| *kind.components() == COMMON_NAME)?;
    name.as_str().filter(|name| !name.is_empty()).map(String::from)
}

const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
