//! The system calls for the directory of one group. `queue.rs` decides their order, and when to sync a write.
//!
//! A change of a name is durable only once its directory is synced (fault D4), so `create`, `rename` and `remove` do
//! that before they return. Files are identified by their numbers (see `file.rs`), and `open_files.rs` has their
//! descriptors.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use super::open_files::{DescriptorCache, OpenFiles};
use super::{DiskError, entries};
use crate::system::{self, FileExt as _};

/// The bytes that `free_gradually` frees per sync. Larger steps would delay the syncs of the log for longer, and
/// smaller ones would need more syncs.
const FREED_PER_STEP: u64 = 16 << 20;

/// A deleted file up to this size is freed at once. This is the default size of a segment, so that deleting one needs
/// no thread.
const FREED_AT_ONCE_MAX: u64 = 64 << 20;

/// The operations of the write queue on a directory. Tests replace them to inject failures. `file` is the number of a
/// file, and `name` its name in the directory.
pub(super) trait FileSystem: Send + Sync + 'static {
    /// Creates an empty file, durably.
    fn create(&self, file: u64, name: &str) -> Result<(), DiskError>;
    /// Writes to a file. The bytes are durable only after `sync`.
    fn write(&self, file: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Extends the file to at least `len` bytes with zeros, and allocates their space.
    fn reserve(&self, file: u64, name: &str, len: u64) -> Result<(), DiskError>;
    /// Makes the writes to a file durable.
    fn sync(&self, file: u64, name: &str) -> Result<(), DiskError>;
    /// Renames a file durably, and replaces an existing one.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Deletes a file, durably.
    fn remove(&self, file: u64, name: &str) -> Result<(), DiskError>;
}

/// The real [`FileSystem`]. The threads that read, write and prepare files share it.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    files: Mutex<OpenFiles>,
}

impl Directory {
    pub(super) fn new(path: &Path, descriptors: Arc<DescriptorCache>) -> Self {
        Self { path: path.into(), files: Mutex::new(OpenFiles::new(descriptors)) }
    }

    /// Gives an existing file its number.
    pub(super) fn add(&self, file: u64, name: &str) {
        self.files.lock().add(file, self.path.join(name));
    }

    /// Returns the descriptor of the file with this number, and opens the file if necessary.
    pub(super) fn open(&self, file: u64) -> io::Result<Arc<File>> {
        self.files.lock().open(file, false)
    }

    /// Converts the error of a system call on the file `name`. `operation` is the verb of the message.
    pub(super) fn failed(&self, operation: &str, name: &str, error: &io::Error) -> DiskError {
        let path = self.path.join(name);
        match error.kind() {
            io::ErrorKind::NotFound => DiskError::NoFile { place: path.display().to_string() },
            _ => DiskError::io(operation, path, error),
        }
    }

    /// Opens the directory that contains this file, for a later sync. This comes before the change, so that an
    /// operation that lacks a file descriptor has had no effect, and can be repeated (fault D13).
    fn open_parent_of(&self, name: &str) -> Result<File, DiskError> {
        system::open_dir(parent(&self.path.join(name)))
            .map_err(|error| self.failed("open the directory of", name, &error))
    }

    /// Converts the result of a sync. Its error is never `Exhausted`, which the queue would retry: a second sync can
    /// succeed although the data is lost (fault D3).
    fn synced(&self, name: &str, result: io::Result<()>) -> Result<(), DiskError> {
        result.map_err(|error| match self.failed("sync", name, &error) {
            DiskError::Exhausted { what } => DiskError::Io { what },
            error => error,
        })
    }
}

impl FileSystem for Directory {
    /// Creates the file, or truncates one that an earlier attempt has left.
    fn create(&self, file: u64, name: &str) -> Result<(), DiskError> {
        let path = self.path.join(name);
        let parent = self.open_parent_of(name)?;
        let created = system::private_file().read(true).write(true).create(true).truncate(true).open(path);
        created.map_err(|error| self.failed("create", name, &error))?;
        self.add(file, name);
        self.synced(name, parent.sync_all())
    }

    fn write(&self, file: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        // `true` marks a write, which keeps the file open until it is synced.
        let opened = self.files.lock().open(file, true);
        let written = opened.and_then(|file| file.write_all_at(bytes, offset));
        written.map_err(|error| self.failed("write", name, &error))
    }

    fn reserve(&self, file: u64, name: &str, len: u64) -> Result<(), DiskError> {
        let reserved = self.open(file).and_then(|file| system::allocate(&file, len));
        reserved.map_err(|error| self.failed("reserve", name, &error))
    }

    fn sync(&self, file: u64, name: &str) -> Result<(), DiskError> {
        let opened = self.open(file).map_err(|error| self.failed("open", name, &error))?;
        self.synced(name, opened.sync_data())?;
        self.files.lock().synced(file);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let old = self.path.join(from);
        let new = self.path.join(to);

        // The new name may be in a subdirectory, such as the archive. Then both directories change, and need a sync.
        create_dir(parent(&new))?;
        let mut parents = vec![self.open_parent_of(to)?];
        if parent(&old) != parent(&new) {
            parents.push(self.open_parent_of(from)?);
        }

        // The rename runs without the lock of the open files, so a reader may open the file meanwhile. It tries both
        // paths.
        self.files.lock().begin_rename(&old, &new);
        std::fs::rename(&old, &new).map_err(|error| self.failed("rename", from, &error))?;
        self.files.lock().finish_rename(&old, &new);

        parents.iter().try_for_each(|parent| self.synced(from, parent.sync_all()))
    }

    fn remove(&self, file: u64, name: &str) -> Result<(), DiskError> {
        let parent = self.open_parent_of(name)?;
        // The blocks of a file are freed when its last descriptor is closed. This one delays that for `free_gradually`.
        let removed = self.open(file);
        self.files.lock().remove(file);
        std::fs::remove_file(self.path.join(name)).map_err(|error| self.failed("remove", name, &error))?;
        self.synced(name, parent.sync_all())?;
        if let Ok(removed) = removed {
            free_gradually(removed);
        }
        Ok(())
    }
}

/// Shrinks a large deleted file step by step on another thread, and returns that thread, if it has started one.
///
/// Freeing a gigabyte at once stalls the log for longer than an election timeout. After an error, closing the file
/// frees the rest.
pub(super) fn free_gradually(file: Arc<File>) -> Option<JoinHandle<io::Result<()>>> {
    let metadata = file.metadata().ok()?;
    // A file with another hard link is still in use under that name, so it must keep its contents.
    if !system::is_deleted(&metadata) || metadata.len() <= FREED_AT_ONCE_MAX {
        return None;
    }

    let steps = metadata.len() / FREED_PER_STEP;
    let shrink = move || -> io::Result<()> {
        for steps_left in (0..steps).rev() {
            file.set_len(steps_left * FREED_PER_STEP)?;
            file.sync_all()?;
        }
        Ok(())
    };
    thread::Builder::new().name("block-log-free".into()).spawn(shrink).ok()
}

/// Removes a file, or a directory with its contents, if it exists. This isn't durable until the parent is synced.
pub(super) fn remove_tree(path: &Path) -> Result<(), DiskError> {
    match remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DiskError::io("remove", path, &error)),
        _ => Ok(()),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        entries(path)?.iter().try_for_each(|(name, _)| remove(&path.join(name)))?;
        // This also removes links and other special files, which `entries` omits.
        return std::fs::remove_dir_all(path);
    }
    // Freeing a large snapshot at once would stall the logs of the other groups. The open descriptor keeps its blocks
    // allocated, until `free_gradually` has freed them step by step.
    let opened = File::options().write(true).open(path);
    std::fs::remove_file(path)?;
    if let Ok(file) = opened {
        free_gradually(Arc::new(file));
    }
    Ok(())
}

/// Creates a directory and its missing parents, and makes each new one durable. Only the owner can use them, because
/// the log contains all data.
pub(crate) fn create_dir(dir: &Path) -> Result<(), DiskError> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = parent(dir);
    create_dir(parent)?;
    match system::create_private_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(DiskError::io("create", dir, &error)),
        // If another thread has just created the directory, it may not have synced it yet.
        _ => sync_dir(parent),
    }
}

/// Returns the directory that contains a path: `.` for a bare name, and the root for the root.
pub(super) fn parent(dir: &Path) -> &Path {
    let parent = dir.parent().unwrap_or(dir);
    if parent.as_os_str().is_empty() { Path::new(".") } else { parent }
}

/// Makes the names in a directory durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), DiskError> {
    system::sync_dir(dir).map_err(|error| DiskError::io("sync", dir, &error))
}
