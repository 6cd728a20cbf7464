//! The file descriptors of a host's directories, for `directory.rs`.
//!
//! A host with many groups has more files than it may keep open. So only the most recently opened ones stay open,
//! whichever groups they belong to, and the others are opened again on demand. Closing a file has two risks, and this
//! module guards against both:
//!
//! * The kernel may forget that a write to a closed file has failed, and the next sync would succeed (fault D3). So a
//!   file stays open between a write and its sync.
//! * Somebody may replace a file while it is closed (fault D12). So a file that is opened again must have the same
//!   identity.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::device::Device;
use crate::system::FileId;

/// The files of one directory by their numbers, which stay the same when a file is renamed.
#[derive(Debug)]
pub(super) struct OpenFiles {
    /// All files, open or not.
    known: BTreeMap<u64, KnownFile>,
    cache: Arc<DescriptorCache>,
}

/// The descriptors that a host keeps for later use, oldest first.
///
/// Using an open file doesn't change this order, so the groups only contend for the lock when they open a file. Even a
/// busy file is therefore closed now and then, but at most once while all the others are replaced.
#[derive(Debug)]
pub(super) struct DescriptorCache {
    files: Mutex<VecDeque<Arc<File>>>,
    device: Arc<Device>,
}

/// The information that is needed to open a file again.
#[derive(Debug)]
struct KnownFile {
    path: PathBuf,
    /// The target of a rename in progress. The file may already have this path.
    next_path: Option<PathBuf>,
    /// The identity of the file when it was first opened; `None` until then.
    id: Option<FileId>,
    /// The descriptor, as long as the cache, `unsynced` or a caller holds it.
    open: Weak<File>,
    /// Keeps the file open if it was written since its last sync.
    unsynced: Option<Arc<File>>,
}

impl OpenFiles {
    pub(super) const fn new(cache: Arc<DescriptorCache>) -> Self {
        Self { known: BTreeMap::new(), cache }
    }

    /// Registers a file without opening it.
    pub(super) fn add(&mut self, number: u64, path: PathBuf) {
        self.remove(number);
        self.known.insert(number, KnownFile { path, next_path: None, id: None, open: Weak::new(), unsynced: None });
    }

    /// Forgets a file, and drops its descriptor.
    pub(super) fn remove(&mut self, number: u64) {
        if let Some(known) = self.known.remove(&number) {
            self.cache.remove(&known.open);
        }
    }

    /// Returns the descriptor of a file. A file that is opened for a write stays open until it is
    /// [`synced`](Self::synced).
    pub(super) fn open(&mut self, number: u64, is_write: bool) -> io::Result<Arc<File>> {
        let known = self.known.get_mut(&number).ok_or(ErrorKind::NotFound)?;
        let file = match known.open.upgrade() {
            Some(file) => file,
            None => {
                let file = Arc::new(known.open()?);
                known.open = Arc::downgrade(&file);
                self.cache.add(Arc::clone(&file));
                file
            }
        };
        if is_write {
            known.unsynced = Some(Arc::clone(&file));
        }
        Ok(file)
    }

    /// Records that the writes to a file are durable, so that it may be closed.
    pub(super) fn synced(&mut self, number: u64) {
        if let Some(known) = self.known.get_mut(&number) {
            known.unsynced = None;
        }
    }

    /// Records that a file is about to be renamed, so that it can be opened at either path meanwhile.
    pub(super) fn begin_rename(&mut self, from: &Path, to: &Path) {
        // The rename will delete the file that has the new path, if there is one. No name refers to it any more. It is
        // closed first, because not every file system of Windows can replace an open file.
        for (_, replaced) in self.known.extract_if(.., |_, known| known.path == to) {
            self.cache.remove(&replaced.open);
        }

        for known in self.known.values_mut().filter(|known| known.path == from) {
            known.next_path = Some(to.into());
        }
    }

    /// Records that a file has been renamed.
    pub(super) fn finish_rename(&mut self, from: &Path, to: &Path) {
        for known in self.known.values_mut().filter(|known| known.path == from) {
            known.path = to.into();
            known.next_path = None;
        }
    }
}

impl Drop for OpenFiles {
    fn drop(&mut self) {
        self.known.values().for_each(|known| self.cache.remove(&known.open));
    }
}

impl DescriptorCache {
    pub(super) fn new(device: Arc<Device>) -> Self {
        Self { files: Mutex::default(), device }
    }

    /// Keeps a descriptor, and drops the oldest ones beyond the limit.
    fn add(&self, file: Arc<File>) {
        let open_max = OPEN_MAX.min(OPEN_PER_GROUP_MAX.saturating_mul(self.device.groups() as usize));
        let mut files = self.files.lock();
        files.push_back(file);
        let surplus = files.len().saturating_sub(open_max);
        let oldest: Vec<_> = files.drain(..surplus).collect();
        // Closing a file is a system call, for which other groups must not wait.
        drop(files);
        drop(oldest);
    }

    /// Drops a descriptor, if the cache has it.
    fn remove(&self, file: &Weak<File>) {
        // This reference delays closing the file until the lock is released.
        if let Some(file) = file.upgrade() {
            self.files.lock().retain(|other| !Arc::ptr_eq(other, &file));
        }
    }
}

impl KnownFile {
    /// Opens the file. Fails with `NotFound` if another file has taken its path.
    fn open(&mut self) -> io::Result<File> {
        let open = |path| File::options().read(true).write(true).open(path);
        let file = match (open(&self.path), &self.next_path) {
            // A writer thread has renamed the file, and has not called `finish_rename` yet.
            (Err(error), Some(next_path)) if error.kind() == ErrorKind::NotFound => open(next_path)?,
            (opened, _) => opened?,
        };

        let id = FileId::of(&file)?;
        let first_id = *self.id.get_or_insert(id);
        if id == first_id { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
    }
}

/// The files that a host keeps open for later use. The limit leaves most of a process's file descriptors, often 1,024,
/// to connections.
pub(super) const OPEN_MAX: usize = 256;

/// A host with few groups keeps fewer files open, and leaves more descriptors to its application.
const OPEN_PER_GROUP_MAX: usize = 64;
