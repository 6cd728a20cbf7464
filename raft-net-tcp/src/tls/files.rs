//! The files of a certificate, which are read again when they change (fault N15).
//!
//! A thread compares their contents twice per second. Unlike notifications of the file system, this also works if a symbolic
//! link is replaced, as in Kubernetes, and on network file systems.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{fmt, io, thread};

use metrics::gauge;
use raft_core::NodeId;
use tokio::net::TcpStream;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher, info, warn};

use super::certificate::{Credentials, PemFile, invalid};
use super::{CertificateOwner, PeerCertificate, Socket, Stream};
use crate::server::{TcpError, lock};

/// The certificate of a server or client, and the authorities that it accepts.
///
/// If the files change, new connections use them within a second. Open connections continue. While the files are invalid or do
/// not match, the previous ones stay in use, and a warning is logged once.
#[derive(Clone)]
pub struct Tls(Arc<Files>);

struct Files {
    /// The certificate, the key and the authority.
    paths: [PathBuf; 3],
    owner: CertificateOwner,
    /// The contents from which `credentials` were made. Locked during a reload, which must not block connections.
    contents: Mutex<[PemFile; 3]>,
    credentials: Mutex<Arc<Credentials>>,
}

impl Tls {
    /// Reads a certificate, the private key beside it, in the file with the extension `.key`, and the authority `ca.pem` in
    /// the same directory.
    pub fn from_files(certificate: &Path) -> Result<Self, TcpError> {
        Self::from_paths(certificate, None, None)
    }

    /// Like [`from_files`](Self::from_files), with other paths for the key or the authority.
    ///
    /// All files have the PEM format. Intermediate certificates follow the owner's. The key is PKCS #1, PKCS #8 or SEC1, and is not
    /// encrypted. The file of the authority may contain several of them.
    pub fn from_paths(certificate: &Path, key: Option<&Path>, authority: Option<&Path>) -> Result<Self, TcpError> {
        let key = key.map_or_else(|| certificate.with_extension("key"), PathBuf::from);
        let authority = authority.map_or_else(|| certificate.with_file_name("ca.pem"), PathBuf::from);
        let paths = [certificate.into(), key, authority];
        let contents = read(&paths)?;
        let credentials = Arc::new(Credentials::parse(&contents)?);
        if let Some(rejection) = &credentials.rejection {
            warn!("{}: the authority does not accept the certificate ({rejection})", certificate.display());
        }
        let files =
            Files { paths, owner: credentials.owner, contents: contents.into(), credentials: credentials.into() };
        let files = Arc::new(files);
        let (watched, subscriber) = (Arc::downgrade(&files), dispatcher::get_default(Dispatch::clone));
        let watching = thread::Builder::new().name("certificates".into()).spawn(move || {
            let _subscriber = (!subscriber.is::<NoSubscriber>()).then(|| dispatcher::set_default(&subscriber));
            watch(&watched);
        });
        watching.map(|_| Self(files)).map_err(invalid(certificate))
    }

    /// The owner of the certificate.
    #[must_use]
    pub fn owner(&self) -> CertificateOwner {
        self.0.owner
    }

    /// Reads the files now, for example after a signal. This blocks.
    ///
    /// # Errors
    /// The files are invalid, or belong to another owner. The previous ones stay in use.
    pub fn reload(&self) -> Result<(), TcpError> {
        let result = self.replace_if_changed();
        let credentials = self.credentials();
        for (file, expiry) in [("certificate", credentials.expiry), ("authority", credentials.authority_expiry)] {
            if let Some(seconds) = expiry {
                let owner = self.0.owner.to_string();
                gauge!("raft_tls_expiry_timestamp_seconds", "owner" => owner, "file" => file)
                    .set(Duration::from_secs(seconds));
            }
        }
        result
    }

    fn replace_if_changed(&self) -> Result<(), TcpError> {
        let ([path, ..], mut current) = (&self.0.paths, lock(&self.0.contents));
        let contents = read(&self.0.paths)?;
        if contents == *current {
            return Ok(());
        }
        let new = Credentials::parse(&contents)?;
        if new.owner != self.0.owner {
            return Err(invalid(path)(format!("the certificate belongs to {}, not to {}", new.owner, self.0.owner)));
        }
        // The file of the authority may be the next one to change, or the certificate may become valid later.
        if let (Some(rejection), None) = (&new.rejection, &self.credentials().rejection) {
            return Err(invalid(path)(format!("the authority does not accept the certificate ({rejection})")));
        }
        (*current, *lock(&self.0.credentials)) = (contents, new.into());
        info!("{}: loaded the new certificate files", path.display());
        Ok(())
    }

    fn credentials(&self) -> Arc<Credentials> {
        lock(&self.0.credentials).clone()
    }

    pub(super) async fn accept(&self, socket: TcpStream, protocols: &[&str]) -> io::Result<(Socket, PeerCertificate)> {
        self.credentials().accept(socket, protocols).await
    }

    pub(super) async fn connect(
        &self,
        socket: impl Stream + 'static,
        address: &str,
        server: Option<NodeId>,
    ) -> io::Result<Socket> {
        self.credentials().connect(socket, address, server).await
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.owner).finish()
    }
}

/// Ends when the last [`Tls`] is dropped.
fn watch(files: &Weak<Files>) {
    let mut failures = 0_u32;
    while let Some(result) = files.upgrade().map(|files| Tls(files).reload()) {
        failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
        // The first failure may have met a renewal between two of its files.
        if let (Err(error), 2) = (result, failures) {
            warn!("the previous certificate files stay in use: {error}");
        }
        thread::sleep(CHECK_INTERVAL);
    }
}

fn read([certificate, key, authority]: &[PathBuf; 3]) -> Result<[PemFile; 3], TcpError> {
    Ok([PemFile::read(certificate)?, PemFile::read(key)?, PemFile::read(authority)?])
}

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
