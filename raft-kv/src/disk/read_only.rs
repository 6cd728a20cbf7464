//! Read-only access to the directory of a log, for the tools that inspect it and for the scrub (the background check of
//! a server's files).
//!
//! Opening a `FileDisk` takes the exclusive lock, and changes the directory. This [`Disk`] changes nothing, so it also
//! works on a copy or beside a running server. It lists the files once, when it is opened.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::file::{Backlog, entries};
use super::lock::{DirectoryLock, LOCK_NAME, lock_path};
use super::{Disk, DiskError, FileOperation, JournaledWrites, MARKER};
use crate::system::FileExt as _;

/// The files of a directory and optionally of one subdirectory, whose files have lower precedence.
///
/// Readers share the directory's lock. If the lock file is missing, as in a copy, none is created.
/// [`recheck`](Self::recheck) then detects a server that was started in the meantime.
#[derive(Debug, Default)]
pub(crate) struct ReadOnlyDisk {
    dir: PathBuf,
    /// The subdirectory whose files are included, such as the archive of old segments.
    below: Option<PathBuf>,
    /// The path of each file by its name.
    files: BTreeMap<String, PathBuf>,
    /// The writes that a running server had only stored in its journal when this disk was opened.
    backlog: Arc<Backlog>,
    lock: Option<DirectoryLock>,
    /// The file that was read last, with its name. It stays open, because most reads continue in the same file.
    open: RefCell<Option<(String, File)>>,
    /// See [`refused`](Self::refused).
    refused: RefCell<Option<DiskError>>,
}

impl ReadOnlyDisk {
    /// Opens a directory together with its subdirectory `below`, if that exists. Fails if a server has the lock, or
    /// has crashed and left writes in its journal.
    pub(crate) fn open(dir: &Path, below: Option<&str>) -> Result<Self, DiskError> {
        let lock = DirectoryLock::shared(dir)?;
        if dir.join(MARKER).exists() {
            return Err(DiskError::JournalNotReplayed { dir: dir.display().to_string() });
        }
        let below = below.map(|below| dir.join(below)).filter(|below| below.is_dir());
        let mut files = match &below {
            Some(below) => list(below)?,
            None => BTreeMap::new(),
        };
        // A file in the directory itself hides one with the same name in the subdirectory.
        files.extend(list(dir)?);
        Ok(Self { below, files, lock, dir: dir.into(), ..Self::default() })
    }

    /// Opens a directory that a running server may change, or that the caller has locked.
    pub(crate) fn unlocked(dir: &Path) -> Result<Self, DiskError> {
        Ok(Self { files: list(dir)?, dir: dir.into(), ..Self::default() })
    }

    /// Opens the directory of a running server, together with the writes that are only in its journal so far.
    pub(crate) fn running(dir: &Path, journaled: &JournaledWrites) -> Result<Self, DiskError> {
        let backlog = journaled.backlog();
        Ok(Self { backlog, ..Self::unlocked(dir)? })
    }

    /// Returns the first error of reading an existing file, which makes results based on that file unreliable.
    pub(crate) fn refused(&self) -> Option<DiskError> {
        self.refused.borrow().clone()
    }

    /// Remembers the first error for [`refused`](Self::refused), and returns `error`.
    fn record_error(&self, error: DiskError, cause: &io::Error) -> DiskError {
        // A missing or short file is a fact about the directory. Any other error leaves the contents unknown.
        if !matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) {
            self.refused.borrow_mut().get_or_insert_with(|| error.clone());
        }
        error
    }

    /// Whether this file comes from the subdirectory.
    pub(crate) fn is_below(&self, file: &str) -> bool {
        let parent = self.files.get(file).and_then(|path| path.parent());
        self.below.as_deref().is_some_and(|below| parent == Some(below))
    }

    /// Checks that no server has started since this directory was opened, and may have changed the files.
    pub(crate) fn recheck(&self) -> Result<(), DiskError> {
        // No server can start while this reader holds the lock.
        if self.lock.is_some() {
            return Ok(());
        }
        // There was no lock file, and a server creates one. If the check fails, a server may have started too.
        let is_still_missing = matches!(lock_path(&self.dir).try_exists(), Ok(false));
        if !is_still_missing {
            return Err(DiskError::InUse { dir: self.place() });
        }
        Ok(())
    }

    fn read_only_error(&self) -> DiskError {
        DiskError::Io { what: format!("{} is open for reading only", self.place()) }
    }

    fn path(&self, file: &str) -> Result<&Path, DiskError> {
        let path = self.files.get(file).map(PathBuf::as_path);
        path.ok_or_else(|| DiskError::NoFile { place: self.place_of(file) })
    }
}

impl Disk for ReadOnlyDisk {
    fn place(&self) -> String {
        self.dir.display().to_string()
    }

    fn files(&self) -> Vec<String> {
        self.files.keys().cloned().collect()
    }

    fn holds(&self, file: &str) -> bool {
        self.files.contains_key(file)
    }

    fn len(&self, file: &str) -> Result<u64, DiskError> {
        let metadata = std::fs::metadata(self.path(file)?);
        let failed =
            |error| self.record_error(DiskError::io("read the length of", self.place_of(file), &error), &error);
        Ok(metadata.map_err(failed)?.len().max(self.backlog.end_in(file)))
    }

    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let path = self.path(file)?;
        let mut last_read = self.open.borrow_mut();
        let read = self.backlog.read_at(file, offset, buffer, |buffer| match &*last_read {
            Some((name, open)) if name == file => open.read_exact_at(buffer, offset),
            // This is the first read, or one of another file.
            _ => File::open(path).and_then(|open| {
                let read = open.read_exact_at(buffer, offset);
                *last_read = Some((file.into(), open));
                read
            }),
        });
        read.map_err(|error| {
            self.record_error(DiskError::reading(self.place_of(file), offset, buffer.len(), &error), &error)
        })
    }

    fn submit(&mut self, _change: FileOperation<'_>) -> Result<u64, DiskError> {
        Err(self.read_only_error())
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        Ok(0)
    }

    fn prepare(&mut self, _file: &str, _len: u64) {}

    fn settle(&mut self, _changes: &[FileOperation<'_>]) -> Result<(), DiskError> {
        Err(self.read_only_error())
    }

    fn place_of(&self, file: &str) -> String {
        self.files.get(file).map_or_else(|| self.dir.join(file), PathBuf::clone).display().to_string()
    }
}

/// Returns the path of each file in a directory by its name, without the lock file, the marker and subdirectories.
fn list(dir: &Path) -> Result<BTreeMap<String, PathBuf>, DiskError> {
    let entries = entries(dir).map_err(|error| DiskError::io("list", dir, &error))?;
    let files = entries.into_iter().filter(|(name, is_dir)| !is_dir && name != LOCK_NAME && name != MARKER);
    Ok(files.map(|(name, _)| (name.clone(), dir.join(name))).collect())
}
