//! The lock of a directory. Without it, two processes would overwrite each other's files (fault D7).
//!
//! It is an advisory lock of the operating system on the empty file `LOCK`, so it ends with its process, even after a
//! crash. A server takes it exclusively, and tools that only read share it. Nobody waits for it.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use super::{DiskError, GROUPS};
use crate::system;

pub(crate) const LOCK_NAME: &str = "LOCK";

/// The open lock file. The directory is locked until this value is dropped.
#[derive(Debug)]
pub(super) struct DirectoryLock(pub(super) File);

impl DirectoryLock {
    /// Locks a directory for a server, and creates the lock file if necessary.
    pub(super) fn exclusive(dir: &Path) -> Result<Self, DiskError> {
        let path = lock_path(dir);
        let opened = system::private_file().write(true).create(true).truncate(false).open(&path);
        let file = opened.map_err(|error| DiskError::io("open", path, &error))?;
        Self::take(dir, file, File::try_lock)
    }

    /// Locks a directory for a reader. Returns `None` if there is no lock file, because a reader creates no files.
    pub(super) fn shared(dir: &Path) -> Result<Option<Self>, DiskError> {
        match File::open(lock_path(dir)) {
            Ok(file) => Self::take(dir, file, File::try_lock_shared).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DiskError::io("open", lock_path(dir), &error)),
        }
    }

    fn take(dir: &Path, file: File, try_lock: fn(&File) -> Result<(), TryLockError>) -> Result<Self, DiskError> {
        match try_lock(&file) {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => Err(DiskError::InUse { dir: dir.display().to_string() }),
            Err(TryLockError::Error(error)) => Err(DiskError::io("lock", lock_path(dir), &error)),
        }
    }
}

/// Unlocks the file. Closing it is not enough: a child process that is being started holds a copy of it, and thus the
/// lock.
impl Drop for DirectoryLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Returns the path of the lock file that protects a directory.
pub(super) fn lock_path(dir: &Path) -> PathBuf {
    // One lock covers all groups of a host, so `HOST/groups/ID` uses `HOST/LOCK`.
    let canonical = dir.canonicalize().unwrap_or_default();
    if let Some(parent) = canonical.parent()
        && parent.ends_with(GROUPS)
    {
        let host_lock = parent.with_file_name(LOCK_NAME);
        // A copy of a group's directory may have no host around it.
        if host_lock.exists() {
            return host_lock;
        }
    }
    dir.join(LOCK_NAME)
}
