//! The system calls for a real directory.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use super::device::Device;
use super::open_files::OpenFiles;
use super::{DiskError, lock};
use crate::system;

/// The files that a host keeps open for later use. Each group has an equal share, and at most a quarter.
const OPEN_MAX: u64 = 256;

const FREED_PER_STEP: u64 = 16 << 20;

/// The default size of a segment.
const FREED_AT_ONCE_MAX: u64 = 64 << 20;

pub(super) trait FileSystem: Send + Sync + 'static {
    fn create(&self, file: u64, name: &str) -> Result<(), DiskError>;
    fn write(&self, file: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Extends the file to at least `len` bytes with zeros, and allocates their space.
    fn reserve(&self, file: u64, name: &str, len: u64) -> Result<(), DiskError>;
    fn sync(&self, file: u64, name: &str) -> Result<(), DiskError>;
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    fn remove(&self, file: u64, name: &str) -> Result<(), DiskError>;
}

#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    device: Arc<Device>,
    files: Mutex<OpenFiles>,
}

impl Directory {
    pub(super) fn new(path: &Path, device: Arc<Device>) -> Self {
        Self { path: path.into(), device, files: Mutex::default() }
    }

    /// Gives an existing file its number.
    pub(super) fn add(&self, file: u64, name: &str) {
        self.with_files(|files| files.add(file, self.path.join(name)));
    }

    pub(super) fn open(&self, file: u64) -> io::Result<Arc<File>> {
        self.with_files(|files| files.open(file, false))
    }

    pub(super) fn failed(&self, operation: &str, name: &str, error: &io::Error) -> DiskError {
        let path = self.path.join(name);
        match error.kind() {
            io::ErrorKind::NotFound => DiskError::NoFile { place: path.display().to_string() },
            _ => DiskError::io(operation, path, error),
        }
    }

    fn with_files<T>(&self, action: impl FnOnce(&mut OpenFiles) -> T) -> T {
        let mut files = lock(&self.files);
        let result = action(&mut files);
        files.close_unused(OPEN_MAX / self.device.groups().max(4));
        result
    }

    /// Opens the directory that contains this file. This comes first in every operation, so that one that lacks a file
    /// descriptor has had no effect, and can be repeated (fault D13).
    fn open_parent_of(&self, name: &str) -> Result<File, DiskError> {
        File::open(parent(&self.path.join(name))).map_err(|error| self.failed("open the directory of", name, &error))
    }

    /// A failed sync is final (fault D3), whatever the reason.
    fn synced(&self, name: &str, result: io::Result<()>) -> Result<(), DiskError> {
        result.map_err(|error| match self.failed("sync", name, &error) {
            DiskError::Exhausted { what } => DiskError::Io { what },
            error => error,
        })
    }
}

impl FileSystem for Directory {
    /// Replaces a file that an earlier attempt may have left.
    fn create(&self, file: u64, name: &str) -> Result<(), DiskError> {
        let path = self.path.join(name);
        let parent = self.open_parent_of(name)?;
        let created = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path);
        created.map_err(|error| self.failed("create", name, &error))?;
        self.add(file, name);
        self.synced(name, parent.sync_all())
    }

    fn write(&self, file: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let written = self.with_files(|files| files.open(file, true)).and_then(|file| file.write_all_at(bytes, offset));
        written.map_err(|error| self.failed("write", name, &error))
    }

    fn reserve(&self, file: u64, name: &str, len: u64) -> Result<(), DiskError> {
        let reserved = self.open(file).and_then(|file| system::allocate(&file, len));
        reserved.map_err(|error| self.failed("reserve", name, &error))
    }

    fn sync(&self, file: u64, name: &str) -> Result<(), DiskError> {
        let opened = self.open(file).map_err(|error| self.failed("open", name, &error))?;
        self.synced(name, opened.sync_data())?;
        self.with_files(|files| files.synced(file));
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let old = self.path.join(from);
        let new = self.path.join(to);
        create_dir(parent(&new))?;
        let mut parents = vec![self.open_parent_of(to)?];
        if parent(&old) != parent(&new) {
            parents.push(self.open_parent_of(from)?);
        }
        self.with_files(|files| files.begin_rename(&old, &new));
        std::fs::rename(&old, &new).map_err(|error| self.failed("rename", from, &error))?;
        self.with_files(|files| files.finish_rename(&old, &new));
        parents.iter().try_for_each(|parent| self.synced(from, parent.sync_all()))
    }

    fn remove(&self, file: u64, name: &str) -> Result<(), DiskError> {
        let parent = self.open_parent_of(name)?;
        let removed = self.open(file);
        self.with_files(|files| files.remove(file));
        std::fs::remove_file(self.path.join(name)).map_err(|error| self.failed("remove", name, &error))?;
        self.synced(name, parent.sync_all())?;
        if let Ok(removed) = removed {
            free_gradually(removed);
        }
        Ok(())
    }
}

/// Shrinks a large file that has no name any more, on another thread. Freeing a gigabyte at once stalls the log for longer than an
/// election timeout (fault P9). After an error, closing the file frees the rest.
pub(super) fn free_gradually(file: Arc<File>) -> Option<JoinHandle<io::Result<()>>> {
    let len = file.metadata().ok().filter(|it| it.nlink() == 0 && it.len() > FREED_AT_ONCE_MAX)?.len();
    let shrink = move |steps| file.set_len(steps * FREED_PER_STEP).and_then(|()| file.sync_all());
    let thread = thread::Builder::new().name("block-log-free".into());
    thread.spawn(move || (0..len / FREED_PER_STEP).rev().try_for_each(shrink)).ok()
}

/// Creates a directory and its parents, all of them durable (fault D4). Only the owner can use them (fault N11).
pub(crate) fn create_dir(dir: &Path) -> Result<(), DiskError> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = parent(dir);
    create_dir(parent)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(DiskError::io("create", dir, &error)),
        _ => sync_dir(parent),
    }
}

pub(super) fn parent(dir: &Path) -> &Path {
    let parent = dir.parent().unwrap_or(dir);
    if parent.as_os_str().is_empty() { Path::new(".") } else { parent }
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), DiskError> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|error| DiskError::io("sync", dir, &error))
}
