//! The lock of a directory. Without it, two processes would overwrite each other's files (fault D7).

use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use super::DiskError;

pub(crate) const LOCK_NAME: &str = "LOCK";

#[derive(Debug)]
pub(super) struct DirectoryLock(pub(super) File);

impl DirectoryLock {
    /// The lock of a server.
    pub(super) fn exclusive(dir: &Path) -> Result<Self, DiskError> {
        let path = dir.join(LOCK_NAME);
        let opened = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
        Self::take(dir, opened.map_err(|error| DiskError::io("open", path, &error))?, File::try_lock)
    }

    /// The lock of a reader. Returns `None` if there is no lock file.
    pub(super) fn shared(dir: &Path) -> Result<Option<Self>, DiskError> {
        match File::open(dir.join(LOCK_NAME)) {
            Ok(file) => Self::take(dir, file, File::try_lock_shared).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DiskError::io("open", dir.join(LOCK_NAME), &error)),
        }
    }

    fn take(dir: &Path, file: File, try_lock: fn(&File) -> Result<(), TryLockError>) -> Result<Self, DiskError> {
        match try_lock(&file) {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => Err(DiskError::InUse { dir: dir.display().to_string() }),
            Err(TryLockError::Error(error)) => Err(DiskError::io("lock", dir.join(LOCK_NAME), &error)),
        }
    }
}

/// Closing the file is not enough: a child process that is being started holds a copy of it, and thus the lock.
impl Drop for DirectoryLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}
