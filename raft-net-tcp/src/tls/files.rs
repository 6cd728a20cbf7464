//! The files of a certificate, which are read again when they change.
//!
//! Certificates expire, and are renewed on disk while the process runs. New connections must use the new files without
//! a restart (fault N15). A renewal replaces up to three files, one after another, so the previous version stays in use
//! until the new files fit together. `Tls` and `PortTls` are both built on this.
//!
//! A thread compares the contents twice per second. Unlike notifications of the file system, this also works if a
//! symbolic link is replaced, as in Kubernetes, and on network file systems.

use std::panic::RefUnwindSafe;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io, thread};

use metrics::gauge;
use parking_lot::Mutex;
use raft_runtime::Cause;
use rustls::pki_types::UnixTime;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher, info, warn};

use super::expiry::Validity;
use super::pem::{KeyMaterial, PemFiles, invalid};
use crate::error::TcpError;

/// The current version of a certificate, its key and its authority, and the [`Credentials`] made from them.
pub(super) struct WatchedFiles<C> {
    /// The contents from which `credentials` were made. They have a lock of their own, because a reload holds it while
    /// it reads the files, and must not block new connections.
    contents: Mutex<(PemFiles, KeyMaterial)>,
    credentials: Mutex<Arc<C>>,
    /// A copy of the validity of the certificate and of its authority, which needs no wait for a reload.
    validities: Mutex<[Option<Validity>; 2]>,
}

// The public types that hold this one can cross `catch_unwind`, which the locks of `parking_lot` would prevent.
impl<C> RefUnwindSafe for WatchedFiles<C> {}

/// The configuration of TLS for one version of the files.
pub(super) trait Credentials: Sized + Send + Sync + 'static {
    /// Builds the configuration from the decoded files.
    fn new(material: &KeyMaterial) -> Result<Self, Cause>;

    /// Describes the owner of the certificate. A renewal must not change it.
    fn owner(&self) -> String;

    /// Returns why the other side would not accept the certificate, as of the time when it was read.
    fn rejection(&self) -> Option<&str>;
}

impl<C: Credentials> WatchedFiles<C> {
    /// Reads the files, and starts the thread that watches them. By default, the key is beside the certificate, with
    /// the extension `.key`.
    pub(super) fn open(
        certificate: &Path,
        key: Option<&Path>,
        authority: Option<&Path>,
    ) -> Result<Arc<Self>, TcpError> {
        let contents = PemFiles::read(certificate, key.unwrap_or(&certificate.with_extension("key")), authority)?;
        let material = contents.parse()?;
        let credentials = Arc::new(C::new(&material).map_err(invalid(certificate))?);
        // This is no error: there are no previous files to use instead, and a renewal may still correct it.
        if let Some(rejection) = credentials.rejection() {
            warn!("{}: {rejection}", certificate.display());
        }
        let validities = [material.validity, material.authority_validity].into();
        let files =
            Arc::new(Self { contents: (contents, material).into(), credentials: credentials.into(), validities });
        // A short-lived client may end before the thread has run.
        let warnings = files.log_new_warnings(&[]);

        // The thread has only a weak reference, so it ends after the last user of the files.
        let watched = Arc::downgrade(&files);
        let subscriber = dispatcher::get_default(Dispatch::clone);
        let watching = thread::Builder::new().name("certificates".into()).spawn(move || {
            // The thread logs where its creator does. If that has no subscriber yet, setting the empty one would hide a
            // global subscriber that is installed later.
            let _subscriber =
                if subscriber.is::<NoSubscriber>() { None } else { Some(dispatcher::set_default(&subscriber)) };
            Self::watch(&watched, warnings);
        });
        watching.map(|_| files).map_err(invalid(certificate))
    }

    /// Returns the current version, for a new connection.
    pub(super) fn credentials(&self) -> Arc<C> {
        self.credentials.lock().clone()
    }

    /// Reads the files now, and uses them if they have changed and are valid. Also updates the metrics of the expiry,
    /// even after an error: they show the files that are in use.
    pub(super) fn reload(&self) -> Result<(), TcpError> {
        let result = self.replace_if_changed();
        for (file, validity) in ["certificate", "authority"].into_iter().zip(*self.validities.lock()) {
            if let Some(validity) = validity {
                gauge!("raft_tls_expiry_timestamp_seconds", "owner" => self.credentials().owner(), "file" => file)
                    .set(Duration::from_secs(validity.end));
            }
        }
        result
    }

    /// Whether the certificate that is in use has expired.
    pub(super) fn has_expired(&self) -> bool {
        let [certificate, _] = *self.validities.lock();
        certificate.is_some_and(|validity| validity.has_ended(UnixTime::now().as_secs()))
    }

    /// Names the cause of a failed handshake with these files, if that is [a date](super::DateError).
    pub(super) fn explain_dates(&self, error: io::Error) -> io::Error {
        // Unlike `rustls`, other TLS libraries also reject a certificate whose authority has expired.
        let now = UnixTime::now().as_secs();
        let has_expired = self.validities.lock().iter().flatten().any(|validity| validity.has_ended(now));
        super::explain_dates(error, has_expired)
    }

    /// Returns a line each if the certificate or its authority expires soon, has expired, or is not valid yet.
    pub(super) fn expiry_warnings(&self) -> Vec<String> {
        let owner = self.credentials().owner();
        let now = UnixTime::now().as_secs();
        let validities = ["certificate", "authority"].into_iter().zip(*self.validities.lock());
        validities.filter_map(|(file, validity)| validity?.warning(&format!("the {file} of {owner}"), now)).collect()
    }

    /// Logs the current warnings, except for those that are `logged` already, and returns all of them.
    fn log_new_warnings(&self, logged: &[String]) -> Vec<String> {
        let warnings = self.expiry_warnings();
        warnings.iter().filter(|warning| !logged.contains(warning)).for_each(|warning| warn!("{warning}"));
        warnings
    }

    /// Replaces the credentials if the files have changed. After an error nothing has changed, so the next call tries
    /// the same files again.
    fn replace_if_changed(&self) -> Result<(), TcpError> {
        let mut current = self.contents.lock();
        let contents = current.0.read_again()?;
        if contents == current.0 {
            return Ok(());
        }

        let path = contents.certificate_path();
        let material = contents.parse()?;
        let old = self.credentials();
        let new = C::new(&material).map_err(invalid(path))?;
        // A server or a client keeps its id while it runs, and the certificate must match that id.
        if new.owner() != old.owner() {
            return Err(invalid(path)(format!("the certificate belongs to {}, not to {}", new.owner(), old.owner())));
        }
        // A certificate that works is not replaced by one that the other side would reject. That may be temporary: the
        // file of the authority may be the next one to change, or the certificate may become valid later.
        if let (Some(rejection), None) = (new.rejection(), old.rejection()) {
            return Err(invalid(path)(rejection));
        }

        *self.credentials.lock() = new.into();
        *self.validities.lock() = [material.validity, material.authority_validity];
        info!("{}: loaded the new certificate files", path.display());
        *current = (contents, material);
        Ok(())
    }

    /// The thread: reloads the files regularly, until they are dropped.
    fn watch(files: &Weak<Self>, mut warnings: Vec<String>) {
        let mut failures = 0_u32;
        while let Some(files) = files.upgrade() {
            let result = files.reload();
            warnings = files.log_new_warnings(&warnings);
            // The sleep below must not keep the files alive.
            drop(files);
            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            // Only the second failure in a row is logged. The first may have read the files in the middle of a renewal,
            // and later ones would repeat the warning twice per second.
            if let Err(error) = result
                && failures == 2
            {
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

/// The time between two comparisons. `Tls` promises that new files are used within a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
