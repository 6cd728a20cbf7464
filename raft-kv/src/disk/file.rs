//! [`FileDisk`]: the [`Disk`] of one group in a real directory.
//!
//! The event loop must not wait for the device, so this file only keeps the names of the files, and puts each change
//! into a queue. The writer threads of the host, which all groups share, perform and sync the changes. Reads happen on
//! the caller's thread.
//!
//! Because of that delay, a name may already belong to another file here while the directory still has the old one. So
//! each file has a number, which stays the same when it is renamed, and reads and writes find a file by its number.
//!
//! * `queue.rs` has the waiting operations, and the jobs that perform them.
//! * `journal.rs` lets the groups of a host share their syncs. `backlog.rs` has the writes that are only stored there.
//! * `directory.rs` makes the system calls, and `open_files.rs` caches the file descriptors.
//! * `host.rs` has the directory of the host, `resources.rs` its threads, and `device.rs` accounts for the free space.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use raft_core::GroupId;

use super::lock::LOCK_NAME;
use super::{Disk, DiskError, FileOperation};
use crate::block_log::ARCHIVE;
use crate::system::{FileExt as _, FileId};

mod backlog;
mod device;
mod directory;
mod host;
mod journal;
mod open_files;
mod pool;
mod queue;
mod resources;

pub(crate) use backlog::Backlog;
pub use backlog::JournaledWrites;
pub(crate) use directory::create_dir;
use directory::{Directory, sync_dir};
use host::GroupLock;
pub use host::HostDirectory;
pub(crate) use host::{DELETED, GROUPS, TYPE};
pub use journal::JournalContents;
pub(crate) use journal::{DAMAGED_JOURNAL, JOURNAL, MARKER};
use open_files::DescriptorCache;
use queue::{Owner, PreparedFile, QueuedOperation, WriteQueue};
use resources::Resources;

/// Ends the temporary name of a file that is being prepared, so that the next start can delete an unfinished one.
const PREPARING_SUFFIX: &str = ".new";

/// The time after a lack of space in which `prepare` does nothing. A shorter one would repeat a futile allocation more
/// often, and a longer one would refuse writes for longer after space was freed.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The directory of one group, locked while this value exists.
///
/// A writer thread takes all waiting operations as one group commit: one write and one `fdatasync` per file. If the
/// host has several groups, their small writes go to a shared journal instead, and reach their own files later.
/// Dropping this value waits for all submitted operations.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    directory: Arc<Directory>,
    queue: Arc<WriteQueue>,
    /// The files by their names, as if all submitted operations were complete.
    names: BTreeMap<String, FileEntry>,
    /// No file has a higher number than this.
    next_file: u64,
    /// `None` for a blocking disk, whose caller has the lock.
    _lock: Option<GroupLock>,
}

/// The file to which a name refers.
#[derive(Clone, Copy, Debug)]
struct FileEntry {
    /// The number of the file, which does not change when the file is renamed.
    file: u64,
    /// The directory has the file under this name once this ticket is durable; 0 if it needs none.
    ticket: u64,
}

impl FileDisk {
    /// Opens the directory of a server, and returns the disk of its group 0.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the directory is open in this or another process.
    pub fn open(dir: impl AsRef<Path>, notify: impl Fn() + Send + Sync + 'static) -> Result<Self, DiskError> {
        HostDirectory::open(dir)?.disk(GroupId(0), notify)
    }

    /// Opens an existing directory for the journal. `submit` blocks until its operation is durable or has failed.
    fn blocking(dir: &Path, resources: &Arc<Resources>) -> Result<Self, DiskError> {
        Self::new(dir.into(), resources, None)
    }

    /// Opens an existing directory, for a group unless `group` is `None`.
    fn new(dir: PathBuf, resources: &Arc<Resources>, group: Option<(GroupLock, Owner)>) -> Result<Self, DiskError> {
        let (_lock, owner) = group.unzip();
        let names = list(&dir)?;
        // An earlier process may have crashed between a change of the names and its sync. Recovery relies on these
        // names, so they must be durable. The archive comes first, as it does after a segment is moved there.
        let archive = dir.join(ARCHIVE);
        if archive.is_dir() {
            sync_dir(&archive)?;
        }
        sync_dir(&dir)?;
        // The journal keeps its few files open, whatever the groups do. It can't wait for a descriptor to read them.
        let own_descriptors = || Arc::new(DescriptorCache::new(Arc::clone(&resources.device)));
        let descriptors = if owner.is_some() { Arc::clone(&resources.descriptors) } else { own_descriptors() };
        let directory = Arc::new(Directory::new(&dir, descriptors));
        for (name, entry) in &names {
            directory.add(entry.file, name);
        }
        let queue = WriteQueue::new((resources.open_file_system)(directory.clone()), Arc::clone(resources), owner);
        Ok(Self { dir, directory, queue, next_file: names.len() as u64, names, _lock })
    }

    /// Path of the directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The median time of the last nine appends to the log, each with its sync. `None` before the first one.
    #[must_use]
    pub fn sync_time(&self) -> Option<Duration> {
        self.queue.sync_time()
    }

    /// Fails if the files lack writes that were in a damaged or lost journal. The disk only lists a marker that it has
    /// found, and a replay has removed each one whose journal is intact.
    pub(crate) fn check_complete(&self) -> Result<(), DiskError> {
        if self.holds(MARKER) { Err(DiskError::JournalLost { dir: self.place() }) } else { Ok(()) }
    }

    /// Checks that nobody has deleted the marker of the journal. A replay would skip the group without it.
    pub(crate) fn check_marker(&self) -> Result<(), DiskError> {
        let Some(marker) = self.queue.marker() else { return Ok(()) };
        let path = self.dir.join(MARKER);
        // The group may have left the journal meanwhile.
        let is_missing = matches!(path.try_exists(), Ok(false)) && self.queue.marker() == Some(marker);
        if is_missing { Err(DiskError::NoFile { place: self.place_of(MARKER) }) } else { Ok(()) }
    }

    /// Checks that the directory still has this file, and not another one or one of less than `len` bytes under its
    /// name. Writes to an open file succeed even after somebody has deleted it, so they would not reveal that (fault
    /// D12).
    ///
    /// # Errors
    /// [`DiskError::NoFile`] or [`DiskError::PastEnd`] if it does not. Any other error says nothing about the file.
    pub(crate) fn check_file(&self, file: &str, len: u64) -> Result<(), DiskError> {
        let entry = self.entry(file)?;
        let place = self.place_of(file);
        // The file has not been created or renamed yet, so its absence is no damage.
        if entry.ticket > self.queue.durable()? {
            return Ok(());
        }

        // The file needn't have the bytes that are in the journal.
        let journaled_from = self.queue.backlog_of(entry.file).and_then(|(name, backlog)| backlog.start_in(&name));
        let len = journaled_from.map_or(len, |start| start.min(len));

        let failed = |error| self.directory.failed("check", file, &error);
        let open = self.directory.open(entry.file).map_err(failed)?;
        let named = FileId::at(&self.dir.join(file)).map_err(failed)?;
        if FileId::of(&open).map_err(failed)? != named {
            return Err(DiskError::NoFile { place });
        }
        if open.metadata().map_err(failed)?.len() < len { Err(DiskError::PastEnd { place, end: len }) } else { Ok(()) }
    }

    /// Completes all submitted operations, and releases the lock.
    ///
    /// # Errors
    /// An operation failed, now or earlier: some of the submitted changes are not durable.
    pub fn shutdown(self) -> Result<(), DiskError> {
        self.queue.close();
        self.queue.durable().map(|_| ())
    }

    fn entry(&self, file: &str) -> Result<FileEntry, DiskError> {
        let entry = self.names.get(file).copied();
        entry.ok_or_else(|| DiskError::NoFile { place: self.place_of(file) })
    }

    fn new_file_number(&mut self) -> u64 {
        self.next_file = self.next_file.saturating_add(1);
        self.next_file
    }

    /// Applies an operation to `names`, and returns it in the form of the queue. `ticket` is the one that it will get.
    fn queue_entry(&mut self, operation: FileOperation<'_>, ticket: u64) -> Result<QueuedOperation, DiskError> {
        Ok(match operation {
            FileOperation::Create { file } => {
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

    /// Gives a prepared file its final name, if one is ready. This is queued before `operation`, which may use the
    /// file.
    fn adopt_prepared(&mut self, operation: FileOperation<'_>) {
        let Some(PreparedFile { file, temporary_name, name, .. }) = self.queue.take_prepared() else { return };
        let operation_takes_name = match operation {
            FileOperation::Create { file: target } | FileOperation::Rename { to: target, .. } => target == name,
            FileOperation::Write { .. } | FileOperation::Remove { .. } => false,
        };

        if operation_takes_name || self.names.contains_key(&name) {
            // The caller has found another file for this name, such as an old segment that it reuses.
            self.queue.submit_without_ticket(QueuedOperation::Remove { file, name: temporary_name });
        } else {
            // The rename is durable no later than `operation`, which gets the next ticket.
            let ticket = self.queue.submitted().saturating_add(1);
            self.names.insert(name.clone(), FileEntry { file, ticket });
            self.queue.submit_without_ticket(QueuedOperation::Rename { from: temporary_name, to: name });
        }
    }
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl Disk for FileDisk {
    fn place(&self) -> String {
        self.dir.display().to_string()
    }

    fn place_of(&self, file: &str) -> String {
        self.dir.join(file).display().to_string()
    }

    fn files(&self) -> Vec<String> {
        let listed = self.names.keys().filter(|name| !name.contains('/')).cloned();
        // A prepared file counts as soon as it is ready, although only the next `submit` gives it its name.
        let files: BTreeSet<String> = listed.chain(self.queue.prepared()).collect();
        files.into_iter().collect()
    }

    fn holds(&self, file: &str) -> bool {
        self.names.contains_key(file) || self.queue.prepared().is_some_and(|name| name == file)
    }

    fn len(&self, file: &str) -> Result<u64, DiskError> {
        let number = self.entry(file)?.file;
        let journaled_end = self.queue.backlog_of(number).map_or(0, |(name, backlog)| backlog.end_in(&name));
        let metadata = self.directory.open(number).and_then(|opened| opened.metadata());
        let stored = metadata.map_err(|error| self.directory.failed("read the length of", file, &error))?.len();
        Ok(stored.max(journaled_end))
    }

    fn created(&self, file: &str) -> Result<Option<SystemTime>, DiskError> {
        let opened = self.directory.open(self.entry(file)?.file);
        let metadata = opened.and_then(|opened| opened.metadata());
        Ok(metadata.map_err(|error| self.directory.failed("read the creation time of", file, &error))?.created().ok())
    }

    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let number = self.entry(file)?.file;
        let read_file = |buffer: &mut [u8]| {
            let opened = self.directory.open(number).map_err(|error| self.directory.failed("open", file, &error))?;
            let read = opened.read_exact_at(buffer, offset);
            read.map_err(|error| DiskError::reading(self.place_of(file), offset, buffer.len(), &error))
        };
        match self.queue.backlog_of(number) {
            Some((name, backlog)) => backlog.read_at(&name, offset, buffer, read_file),
            None => read_file(buffer),
        }
    }

    fn submit(&mut self, operation: FileOperation<'_>) -> Result<u64, DiskError> {
        // A disk that has failed returns its error before any name changes.
        self.queue.durable()?;
        self.adopt_prepared(operation);

        // A write has its own path, which joins it to the previous one or reuses a buffer.
        if let FileOperation::Write { file, offset, bytes } = operation {
            return self.queue.submit_write(self.entry(file)?.file, file, offset, bytes);
        }
        let ticket = self.queue.submitted().saturating_add(1);
        let queued = self.queue_entry(operation, ticket)?;
        self.queue.submit(queued)
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        self.queue.durable()
    }

    fn prepare(&mut self, file: &str, len: u64) {
        let was_full = self.queue.full_since().is_some_and(|since| since.elapsed() < FULL_RETRY_DELAY);
        // The device was full a moment ago, the file exists, or another one is in preparation.
        if was_full || self.names.contains_key(file) || !self.queue.can_prepare() {
            return;
        }

        // The file must not take the last free bytes, even for a moment: a snapshot may be using them. So a quarter of
        // its length must remain free.
        if !self.has_space_for(len.saturating_add(len / 4)) {
            self.queue.set_full_since(Some(Instant::now()));
            return;
        }
        let number = self.new_file_number();
        let temporary_name = format!("{file}-{number}{PREPARING_SUFFIX}");
        self.queue.prepare(PreparedFile { file: number, temporary_name, name: file.into(), len });
    }

    fn reserve(&mut self, file: &str, len: u64) {
        let Ok(FileEntry { file: number, .. }) = self.entry(file) else { return };
        let missing = len.saturating_sub(self.len(file).unwrap_or(0));
        // Other groups may have claimed the last free bytes. The file system would still grant them.
        if !self.has_space_for(missing) {
            self.queue.set_full_since(Some(Instant::now()));
            return;
        }

        // A reservation is optional (contract 7), so other errors are ignored.
        let reserved = self.queue.file_system.reserve(number, file, len);
        if matches!(reserved, Err(DiskError::Full { .. })) {
            self.queue.set_full_since(Some(Instant::now()));
        }
    }

    fn lacks_space(&self) -> bool {
        self.queue.full_since().is_some()
    }

    fn has_space_for(&self, bytes: u64) -> bool {
        self.queue.resources.device.has_space_for(bytes)
    }

    fn unclaimed_bytes(&self) -> u64 {
        self.queue.resources.device.unclaimed_bytes()
    }

    fn groups(&self) -> u64 {
        self.queue.groups()
    }

    fn queue_position(&self) -> Option<u64> {
        self.queue.resources.writers.position(&self.queue)
    }

    fn capacity(&self) -> u64 {
        self.queue.resources.device.capacity()
    }

    fn settle(&mut self, operations: &[FileOperation<'_>]) -> Result<(), DiskError> {
        // Nothing has been submitted yet (contract 6), so this thread can perform the operations without overtaking
        // any. They need no tickets, and are not retried.
        let steps =
            operations.iter().map(|operation| self.queue_entry(*operation, 0)).collect::<Result<Vec<_>, _>>()?;
        queue::perform(&*self.queue.file_system, &steps, || false).map_err(|error| self.queue.fail(error))
    }
}

/// Lists and numbers the files of a directory, and those of its direct subdirectories as `subdirectory/file`. Deletes
/// prepared files that an earlier process has left under their temporary names.
fn list(dir: &Path) -> Result<BTreeMap<String, FileEntry>, DiskError> {
    let failed = |dir: &Path, error: &io::Error| DiskError::io("list", dir, error);
    let mut names = BTreeSet::new();
    for (name, is_dir) in entries(dir).map_err(|error| failed(dir, &error))? {
        if is_dir {
            let path = dir.join(&name);
            let below = match entries(&path) {
                Ok(below) => below,
                // A subdirectory without read permission, such as `lost+found`, is not ours.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                Err(error) => return Err(failed(&path, &error)),
            };
            let files = below.into_iter().filter(|(_, is_dir)| !is_dir);
            names.extend(files.map(|(file, _)| format!("{name}/{file}")));
        } else if name.ends_with(PREPARING_SUFFIX) {
            let path = dir.join(&name);
            std::fs::remove_file(&path).map_err(|error| DiskError::io("remove", &path, &error))?;
        } else if name != LOCK_NAME {
            names.insert(name);
        }
    }
    Ok(names.into_iter().zip(0..).map(|(name, file)| (name, FileEntry { file, ticket: 0 })).collect())
}

/// Returns the names in a directory, and for each whether it is a subdirectory. Skips entries that the log never
/// creates: symbolic links, special files, and names that are not UTF-8.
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
