//! Read-only access to a directory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::file::entries;
use super::lock::{DirectoryLock, LOCK_NAME, lock_path};
use super::{Disk, DiskError, FileOperation};

/// The files of a directory and optionally of one subdirectory, whose files have lower precedence.
///
/// Readers share the directory's lock. If the lock file is missing, as in a copy, none is created.
/// [`recheck`](Self::recheck) then detects a server that was started in the meantime.
#[derive(Debug, Default)]
pub(crate) struct ReadOnlyDisk {
    dir: PathBuf,
    below: Option<PathBuf>,
    files: BTreeMap<String, PathBuf>,
    lock: Option<DirectoryLock>,
    open: RefCell<Option<(String, File)>>,
    refused: RefCell<Option<DiskError>>,
}

impl ReadOnlyDisk {
    pub(crate) fn open(dir: &Path, below: Option<&str>) -> Result<Self, DiskError> {
        let lock = DirectoryLock::shared(dir)?;
        let below = below.map(|below| dir.join(below)).filter(|below| below.is_dir());
        let mut files = below.as_deref().map_or_else(|| Ok(BTreeMap::new()), list)?;
        files.extend(list(dir)?);
        Ok(Self { below, files, lock, dir: dir.into(), ..Self::default() })
    }

    /// Opens a directory that a running server may change, or that the caller has locked.
    pub(crate) fn unlocked(dir: &Path) -> Result<Self, DiskError> {
        Ok(Self { files: list(dir)?, dir: dir.into(), ..Self::default() })
    }

    /// The first error of reading an existing file, which makes results based on that file unreliable.
    pub(crate) fn refused(&self) -> Option<DiskError> {
        self.refused.borrow().clone()
    }

    fn refuse(&self, refusal: DiskError, cause: &io::Error) -> DiskError {
        if !matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) {
            self.refused.borrow_mut().get_or_insert_with(|| refusal.clone());
        }
        refusal
    }

    pub(crate) fn is_below(&self, file: &str) -> bool {
        let holder = self.files.get(file).and_then(|path| path.parent());
        self.below.as_deref().is_some_and(|below| holder == Some(below))
    }

    /// Checks that no server has started since this directory was opened, and may have changed the files.
    pub(crate) fn recheck(&self) -> Result<(), DiskError> {
        if self.lock.is_none() && !matches!(lock_path(&self.dir).try_exists(), Ok(false)) {
            return Err(DiskError::InUse { dir: self.place() });
        }
        Ok(())
    }

    fn refusal(&self) -> DiskError {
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
        let failed = |error| self.refuse(DiskError::io("read the length of", self.place_of(file), &error), &error);
        Ok(metadata.map_err(failed)?.len())
    }

    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let path = self.path(file)?;
        let mut held = self.open.borrow_mut();
        let read = match &*held {
            Some((name, open)) if name == file => open.read_exact_at(buffer, offset),
            _ => File::open(path).and_then(|open| {
                let read = open.read_exact_at(buffer, offset);
                *held = Some((file.into(), open));
                read
            }),
        };
        read.map_err(|error| self.refuse(DiskError::reading(self.place_of(file), offset, buffer.len(), &error), &error))
    }

    fn submit(&mut self, _change: FileOperation<'_>) -> Result<u64, DiskError> {
        Err(self.refusal())
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        Ok(0)
    }

    fn prepare(&mut self, _file: &str, _len: u64) {}

    fn settle(&mut self, _changes: &[FileOperation<'_>]) -> Result<(), DiskError> {
        Err(self.refusal())
    }

    fn place_of(&self, file: &str) -> String {
        self.files.get(file).map_or_else(|| self.dir.join(file), PathBuf::clone).display().to_string()
    }
}

fn list(dir: &Path) -> Result<BTreeMap<String, PathBuf>, DiskError> {
    let entries = entries(dir).map_err(|error| DiskError::io("list", dir, &error))?;
    let files = entries.into_iter().filter(|(name, is_dir)| !is_dir && name != LOCK_NAME);
    Ok(files.map(|(name, _)| (name.clone(), dir.join(name))).collect())
}
