//! A real directory. A writer thread writes and syncs, so that the event loop never waits for the device.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::lock::{DirectoryLock, LOCK_NAME};
use super::{Disk, DiskError, FileOperation};

mod directory;
mod queue;

pub(crate) use directory::create_dir;
use directory::{Directory, FileSystem as _, parent, sync_dir};
use queue::{PreparedFile, QueuedOperation, WriteQueue};

const PREPARING_SUFFIX: &str = ".new";

const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A short log checks the free space in each round of the event loop. With this much to spare, a recent measurement saves the
/// system call.
const AMPLE_BYTES: u64 = 256 << 20;

const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(5);

/// A directory, locked while this value exists.
///
/// The writer thread takes all waiting operations as one batch: one write and one `fdatasync` per file (group commit).
/// Dropping this value waits for all submitted operations.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    directory: Arc<Directory>,
    queue: Arc<WriteQueue>,
    writer: Option<JoinHandle<()>>,
    preparing: Option<JoinHandle<()>>,
    names: BTreeMap<String, FileEntry>,
    next_file: u64,
    /// The time of the last measurement of the device, and its free bytes.
    measured: Mutex<(Instant, u64)>,
    _lock: DirectoryLock,
}

/// The file's number does not change when the file is renamed.
#[derive(Clone, Copy, Debug)]
struct FileEntry {
    file: u64,
    ticket: u64,
}

impl FileDisk {
    /// Opens this directory, and creates it if necessary. The writer thread calls `notify` after each durable batch and
    /// after a failure.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the directory is open in this or another process.
    pub fn open(dir: impl AsRef<Path>, notify: impl Fn() + Send + 'static) -> Result<Self, DiskError> {
        let dir = dir.as_ref();
        create_dir(dir)?;
        // Fault D4: a new directory is lost if its parent is not synced. A crash may have interrupted the start that
        // created it.
        sync_dir(parent(dir))?;
        let _lock = DirectoryLock::exclusive(dir)?;
        let names = list(dir)?;
        sync_dir(dir)?;
        let directory = Arc::new(Directory::new(dir));
        let (shared, writer) = queue::spawn(Arc::clone(&directory), dir.display().to_string(), notify)?;
        let next = names.len() as u64;
        let writer = Some(writer);
        Ok(Self {
            dir: dir.into(),
            directory,
            queue: shared,
            writer,
            preparing: None,
            names,
            next_file: next,
            measured: Mutex::new((Instant::now(), 0)),
            _lock,
        })
    }

    /// Path of the directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Checks that the directory still has this file, and not another one or a shorter one under its name (fault D12).
    ///
    /// # Errors
    /// [`DiskError::NoFile`] or [`DiskError::PastEnd`] if it does not. Any other error says nothing about the file.
    pub(crate) fn check_file(&self, file: &str, len: u64) -> Result<(), DiskError> {
        let (entry, place) = (self.entry(file)?, self.place_of(file));
        if entry.ticket > self.queue.durable()? {
            return Ok(());
        }
        let failed = |error| DiskError::io("check", &place, &error);
        let open = self.directory.open(entry.file, file).and_then(|open| open.metadata());
        let (open, named) = match (open, std::fs::metadata(self.dir.join(file))) {
            (Err(error), _) | (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Err(DiskError::NoFile { place });
            }
            (open, named) => (open.map_err(failed)?, named.map_err(failed)?),
        };
        if (open.dev(), open.ino()) != (named.dev(), named.ino()) {
            return Err(DiskError::NoFile { place });
        }
        if named.len() < len { Err(DiskError::PastEnd { place, end: len }) } else { Ok(()) }
    }

    /// Completes all submitted operations, stops the threads and releases the lock.
    ///
    /// # Errors
    /// An operation failed, now or earlier: some of the submitted changes are not durable.
    pub fn shutdown(mut self) -> Result<(), DiskError> {
        self.close();
        self.queue.durable().map(|_| ())
    }

    fn close(&mut self) {
        self.queue.close();
        if let Some(writer) = self.writer.take() {
            // If the writer panicked, the queue already has its failure.
            let _ = writer.join();
            self.preparing.take().map(JoinHandle::join);
        }
    }

    fn entry(&self, file: &str) -> Result<FileEntry, DiskError> {
        let entry = self.names.get(file).copied();
        entry.ok_or_else(|| DiskError::NoFile { place: self.place_of(file) })
    }

    /// `None` if the file system reports no size, as ramfs does.
    fn device(&self) -> Option<rustix::fs::StatVfs> {
        rustix::fs::statvfs(&self.dir).ok().filter(|device| device.f_blocks > 0)
    }

    fn new_file_number(&mut self) -> u64 {
        self.next_file = self.next_file.saturating_add(1);
        self.next_file
    }

    fn queue_entry(&mut self, operation: FileOperation<'_>, ticket: u64) -> Result<QueuedOperation, DiskError> {
        Ok(match operation {
            FileOperation::Create { file } => {
                self.close_unused();
                let number = self.new_file_number();
                self.names.insert(file.into(), FileEntry { file: number, ticket });
                QueuedOperation::Create { file: number, name: file.into() }
            }
            FileOperation::Write { file, offset, bytes } => QueuedOperation::Write {
                file: self.entry(file)?.file,
                name: file.into(),
                offset,
                bytes: bytes.to_vec(),
            },
            FileOperation::Rename { from, to } => {
                let FileEntry { file, .. } = self.entry(from)?;
                self.names.remove(from);
                self.names.insert(to.into(), FileEntry { file, ticket });
                QueuedOperation::Rename { from: from.into(), to: to.into() }
            }
            FileOperation::Remove { file } => {
                let FileEntry { file: number, .. } = self.entry(file)?;
                self.names.remove(file);
                QueuedOperation::Remove { file: number, name: file.into() }
            }
        })
    }

    /// A file stays open until its new name is durable, because it cannot be opened by that name before.
    fn close_unused(&self) {
        let durable = self.queue.durable().unwrap_or(0);
        let is_settled = |file| self.names.values().any(|entry| entry.file == file && entry.ticket <= durable);
        self.directory.close_if_many(is_settled);
    }

    /// Deletes the prepared file if another file has its name, or gets that name with `operation`.
    fn adopt_prepared(&mut self, operation: FileOperation<'_>) {
        let Some(PreparedFile { file, temporary_name: made, name }) = self.queue.take_prepared() else { return };
        let is_given = matches!(operation, FileOperation::Create { file } | FileOperation::Rename { to: file, .. } if file == name);
        self.queue.submit_without_ticket(if is_given || self.names.contains_key(&name) {
            QueuedOperation::Remove { file, name: made }
        } else {
            let ticket = self.queue.submitted().saturating_add(1);
            self.names.insert(name.clone(), FileEntry { file, ticket });
            QueuedOperation::Rename { from: made, to: name }
        });
    }
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        self.close();
    }
}

impl Disk for FileDisk {
    fn place(&self) -> String {
        self.dir.display().to_string()
    }

    fn files(&self) -> Vec<String> {
        let listed = self.names.keys().filter(|name| !name.contains('/')).cloned();
        let files: BTreeSet<String> = listed.chain(self.queue.prepared()).collect();
        files.into_iter().collect()
    }

    fn holds(&self, file: &str) -> bool {
        self.names.contains_key(file) || self.queue.prepared().is_some_and(|name| name == file)
    }

    fn len(&self, file: &str) -> Result<u64, DiskError> {
        let opened = self.directory.open(self.entry(file)?.file, file);
        let metadata = opened.and_then(|opened| opened.metadata());
        Ok(metadata.map_err(|error| DiskError::io("read the length of", self.place_of(file), &error))?.len())
    }

    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let entry = self.entry(file)?;
        self.close_unused();
        let read = self.directory.open(entry.file, file).and_then(|opened| opened.read_exact_at(buffer, offset));
        read.map_err(|error| DiskError::reading(self.place_of(file), offset, buffer.len(), &error))
    }

    fn submit(&mut self, operation: FileOperation<'_>) -> Result<u64, DiskError> {
        self.queue.durable()?;
        self.adopt_prepared(operation);
        if let FileOperation::Write { file, offset, bytes } = operation {
            return self.queue.submit_write(self.entry(file)?.file, file, offset, bytes);
        }
        let step = self.queue_entry(operation, self.queue.submitted().saturating_add(1))?;
        self.queue.submit(step)
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        self.queue.durable()
    }

    fn prepare(&mut self, file: &str, len: u64) {
        let is_busy = self.preparing.as_ref().is_some_and(|thread| !thread.is_finished());
        let was_full = self.queue.full_since().is_some_and(|since| since.elapsed() < FULL_RETRY_DELAY);
        if is_busy || was_full || self.names.contains_key(file) || self.queue.prepared().is_some() {
            return;
        }
        // The file must not take the last free bytes, even for a moment: a snapshot may be using them.
        if !self.has_space_for(len.saturating_add(len / 4)) {
            return self.queue.set_full_since(Some(Instant::now()));
        }
        let number = self.new_file_number();
        self.preparing = queue::prepare(&self.directory, &self.queue, number, file, len);
    }

    fn reserve(&mut self, file: &str, len: u64) {
        let Ok(FileEntry { file: number, .. }) = self.entry(file) else { return };
        if let Err(DiskError::Full { .. }) = self.directory.reserve(number, file, len) {
            self.queue.set_full_since(Some(Instant::now()));
        }
    }

    fn lacks_space(&self) -> bool {
        self.queue.full_since().is_some()
    }

    fn has_space_for(&self, bytes: u64) -> bool {
        let (at, free) = &mut *self.measured.lock().unwrap_or_else(PoisonError::into_inner);
        if at.elapsed() > MEASUREMENT_AGE_MAX || *free < bytes.saturating_add(AMPLE_BYTES) {
            *at = Instant::now();
            *free = self.device().map_or(u64::MAX, |device| device.f_bavail.saturating_mul(device.f_frsize));
        }
        *free >= bytes
    }

    fn capacity(&self) -> u64 {
        self.device().map_or(u64::MAX, |device| device.f_blocks.saturating_mul(device.f_frsize))
    }

    fn settle(&mut self, operations: &[FileOperation<'_>]) -> Result<(), DiskError> {
        let steps =
            operations.iter().map(|operation| self.queue_entry(*operation, 0)).collect::<Result<Vec<_>, _>>()?;
        queue::perform(&*self.directory, &steps, || false).map_err(|error| self.queue.fail(error))
    }
}

/// Also deletes unfinished prepared files. Subdirectories without read permission are not ours.
fn list(dir: &Path) -> Result<BTreeMap<String, FileEntry>, DiskError> {
    let failed = |dir: &Path, error: &io::Error| DiskError::io("list", dir, error);
    let mut names = BTreeSet::new();
    for (name, is_dir) in entries(dir).map_err(|error| failed(dir, &error))? {
        if is_dir {
            let path = dir.join(&name);
            let below = match entries(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                below => below.map_err(|error| failed(&path, &error))?.into_iter().filter(|(_, is_dir)| !is_dir),
            };
            names.extend(below.map(|(file, _)| format!("{name}/{file}")));
        } else if name.ends_with(PREPARING_SUFFIX) {
            let path = dir.join(&name);
            std::fs::remove_file(&path).map_err(|error| DiskError::io("remove", &path, &error))?;
        } else if name != LOCK_NAME {
            names.insert(name);
        }
    }
    Ok(names.into_iter().zip(0..).map(|(name, file)| (name, FileEntry { file, ticket: 0 })).collect())
}

/// Returns the names in a directory, and for each whether it is a subdirectory.
pub(super) fn entries(dir: &Path) -> io::Result<Vec<(String, bool)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if (kind.is_file() || kind.is_dir())
            && let Ok(name) = entry.file_name().into_string()
        {
            found.push((name, kind.is_dir()));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
