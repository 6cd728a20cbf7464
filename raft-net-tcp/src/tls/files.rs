//! The files of a certificate, which are read again when they change (fault N15).
//!
//! A thread compares their contents twice per second. Unlike notifications of the file system, this also works if a symbolic
//! link is replaced, as in Kubernetes, and on network file systems.

use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{fmt, thread};

use metrics::gauge;
use raft_runtime::Cause;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher, info, warn};

use super::pem::{KeyMaterial, PemFiles, invalid};
use crate::error::TcpError;
use crate::sync::lock;

pub(super) struct WatchedFiles<C> {
    /// The contents from which `credentials` were made. Locked during a reload, which must not block connections.
    contents: Mutex<(PemFiles, KeyMaterial)>,
    credentials: Mutex<Arc<C>>,
}

/// The configuration of TLS for one version of the files.
pub(super) trait Credentials: Sized + Send + Sync + 'static {
    fn new(material: &KeyMaterial) -> Result<Self, Cause>;

    /// A renewal must not change it.
    fn owner(&self) -> String;

    /// Why the other side would not accept the certificate, at the time when it was read.
    fn rejection(&self) -> Option<&str>;
}

impl<C: Credentials> WatchedFiles<C> {
    pub(super) fn open(
        certificate: &Path,
        key: Option<&Path>,
        authority: Option<&Path>,
    ) -> Result<Arc<Self>, TcpError> {
        let contents = PemFiles::read(certificate, key.unwrap_or(&certificate.with_extension("key")), authority)?;
        let material = contents.parse()?;
        let credentials = Arc::new(C::new(&material).map_err(invalid(certificate))?);
        if let Some(rejection) = credentials.rejection() {
            warn!("{}: {rejection}", certificate.display());
        }
        let files = Arc::new(Self { contents: (contents, material).into(), credentials: credentials.into() });
        let watched = Arc::downgrade(&files);
        let subscriber = dispatcher::get_default(Dispatch::clone);
        let watching = thread::Builder::new().name("certificates".into()).spawn(move || {
            let _subscriber = (!subscriber.is::<NoSubscriber>()).then(|| dispatcher::set_default(&subscriber));
            Self::watch(&watched);
        });
        watching.map(|_| files).map_err(invalid(certificate))
    }

    pub(super) fn credentials(&self) -> Arc<C> {
        lock(&self.credentials).clone()
    }

    pub(super) fn reload(&self) -> Result<(), TcpError> {
        let result = self.replace_if_changed();
        let (_, material) = &*lock(&self.contents);
        for (file, expiry) in [("certificate", material.expiry), ("authority", material.authority_expiry)] {
            if let Some(seconds) = expiry {
                gauge!("raft_tls_expiry_timestamp_seconds", "owner" => self.credentials().owner(), "file" => file)
                    .set(Duration::from_secs(seconds));
            }
        }
        result
    }

    fn replace_if_changed(&self) -> Result<(), TcpError> {
        let mut current = lock(&self.contents);
        let contents = current.0.read_again()?;
        if contents == current.0 {
            return Ok(());
        }
        let path = contents.certificate_path();
        let material = contents.parse()?;
        let old = self.credentials();
        let new = C::new(&material).map_err(invalid(path))?;
        if new.owner() != old.owner() {
            return Err(invalid(path)(format!("the certificate belongs to {}, not to {}", new.owner(), old.owner())));
        }
        // The file of the authority may be the next one to change, or the certificate may become valid later.
        if let (Some(rejection), None) = (new.rejection(), old.rejection()) {
            return Err(invalid(path)(rejection));
        }
        *lock(&self.credentials) = new.into();
        info!("{}: loaded the new certificate files", path.display());
        *current = (contents, material);
        Ok(())
    }

    /// Ends when the files are dropped.
    fn watch(files: &Weak<Self>) {
        let mut failures = 0_u32;
        while let Some(result) = files.upgrade().map(|files| files.reload()) {
            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            // The first failure may have met a renewal between two of its files.
            if let (Err(error), 2) = (result, failures) {
                warn!("the previous certificate files stay in use: {error}");
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

impl<C: Credentials> fmt::Debug for WatchedFiles<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.credentials().owner())
    }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
