//! The lock of a directory. Without it, two processes would overwrite each other's files (fault D7).

use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use super::{DiskError, GROUPS};

pub(crate) const LOCK_NAME: &str = "LOCK";

#[derive(Debug)]
pub(super) struct DirectoryLock(pub(super) File);

impl DirectoryLock {
    /// The lock of a server.
    pub(super) fn exclusive(dir: &Path) -> Result<Self, DiskError> {
        let path = lock_path(dir);
        let opened = File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
        Self::take(dir, opened.map_err(|error| DiskError::io("open", path, &error))?, File::try_lock)
    }

    /// The lock of a reader. Returns `None` if there is no lock file.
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

/// Closing the file is not enough: a child process that is being started holds a copy of it, and thus the lock.
impl Drop for DirectoryLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// The directory `groups/ID` has the lock of its host, unless it is a copy without one.
pub(super) fn lock_path(dir: &Path) -> PathBuf {
    let real = dir.canonicalize().unwrap_or_default();
    let of_host =
        real.parent().filter(|parent| parent.ends_with(GROUPS)).map(|groups| groups.with_file_name(LOCK_NAME));
    of_host.filter(|path| path.exists()).unwrap_or_else(|| dir.join(LOCK_NAME))
}
