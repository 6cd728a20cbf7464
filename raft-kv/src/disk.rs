//! The disk abstraction of the [`BlockLog`](crate::BlockLog): a directory of files whose changes become durable in
//! order.
//!
//! The event loop sends the heartbeats, so it must not wait for a write. The block log therefore *submits* a
//! [`FileOperation`], and gets a *ticket*: the number of that operation. Later it asks which ticket is durable. The
//! contract of [`Disk`] states what a crash may do to the other operations, and recovery relies on nothing else.
//!
//! There are three implementations: [`FileDisk`] is a real directory, [`MemDisk`] simulates crashes for tests, and
//! `ReadOnlyDisk` lets tools and the scrub read a directory.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use raft_core::error::StorageError;

use crate::system;

mod file;
mod lock;
mod mem;
mod read_only;

pub(crate) use file::{DAMAGED_JOURNAL, DELETED, GROUPS, JOURNAL, MARKER, TYPE, create_dir};
pub use file::{FileDisk, HostDirectory, JournalContents, JournaledWrites};
pub(crate) use lock::LOCK_NAME;
pub use mem::MemDisk;
pub(crate) use read_only::ReadOnlyDisk;

/// A change to a [`Disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOperation<'a> {
    /// Creates an empty file.
    Create {
        /// The file, which must not exist.
        file: &'a str,
    },
    /// Writes to an existing file. Zeros fill a gap between the end of the file and `offset`.
    Write {
        /// The file.
        file: &'a str,
        /// Offset in the file.
        offset: u64,
        /// The data.
        bytes: &'a [u8],
    },
    /// Renames a file, and replaces an existing one.
    Rename {
        /// Old name.
        from: &'a str,
        /// New name.
        to: &'a str,
    },
    /// Deletes a file.
    Remove {
        /// The file.
        file: &'a str,
    },
}

/// A directory of files whose changes become durable later.
///
/// # Contract
///
/// 1. A disk is a directory of named files, which [`files`](Disk::files) lists as if all submitted operations were
///    complete. A name with a `/` is in a subdirectory. Such files can be read, but are not listed.
/// 2. [`submit`](Disk::submit) begins an operation without waiting for the device, and returns a ticket, which is one
///    more than the previous one. Operations become durable in this order: if [`durable`](Disk::durable) returns `n`,
///    everything up to ticket `n` survives a crash.
/// 3. A crash can leave any subset of the sectors of writes that are not durable. **All other operations are
///    barriers**: a barrier begins when everything before it is durable, is atomic, and is durable before anything
///    after it begins. This includes syncing directories (fault D4).
/// 4. [`read_at`](Disk::read_at) fills the whole buffer or fails. It can read all durable bytes, and those that existed
///    when the disk was opened. It uses the names that [`files`](Disk::files) lists.
/// 5. After the first failure, `submit` and `durable` always return its error, nothing more becomes durable, and
///    nothing is retried. Reading still works.
/// 6. [`settle`](Disk::settle) is called only before the first `submit`.
/// 7. [`prepare`](Disk::prepare) is optional work: the file is listed once it exists. So is [`reserve`](Disk::reserve),
///    which is called only before the first `submit`. Writing inside the existing length of a file needs no more space
///    on the device (fault D6).
pub trait Disk {
    /// Returns the path of the directory, for error messages.
    fn place(&self) -> String;

    /// Returns the names of the files, in ascending order.
    fn files(&self) -> Vec<String>;

    /// Whether this file exists.
    fn holds(&self, file: &str) -> bool;

    /// Returns the length of a file in bytes.
    ///
    /// # Errors
    /// The length cannot be read.
    fn len(&self, file: &str) -> Result<u64, DiskError>;

    /// Returns the time at which the file system created a file, or `None` if it doesn't record that.
    ///
    /// # Errors
    /// The file's metadata cannot be read.
    fn created(&self, file: &str) -> Result<Option<SystemTime>, DiskError> {
        let _ = file;
        Ok(None)
    }

    /// Fills `buffer` from `offset` on.
    ///
    /// # Errors
    /// The file does not exist, is too short, or cannot be read (contract 4).
    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError>;

    /// Begins an operation and returns its *ticket*: a number that increases with each operation.
    ///
    /// # Errors
    /// The disk has failed, now or earlier (contract 5), or the file does not exist.
    fn submit(&mut self, change: FileOperation<'_>) -> Result<u64, DiskError>;

    /// The last ticket that is durable together with everything before it; 0 before the first.
    ///
    /// # Errors
    /// The disk has failed (contract 5).
    fn durable(&mut self) -> Result<u64, DiskError>;

    /// Begins to create a file of `len` zeros in the background, unless there was no space a moment ago. The block log
    /// allocates its next segment in this way, so that appends do not run out of space.
    fn prepare(&mut self, file: &str, len: u64);

    /// Extends a file to `len` bytes with zeros, if there is space.
    fn reserve(&mut self, file: &str, len: u64) {
        let _ = (file, len);
    }

    /// Whether the last `prepare` or `reserve` failed for lack of space.
    fn lacks_space(&self) -> bool {
        false
    }

    /// Whether the device has this number of free bytes beside the submitted writes of all groups, as far as is known.
    fn has_space_for(&self, bytes: u64) -> bool {
        let _ = bytes;
        true
    }

    /// The free bytes at the last [`has_space_for`](Self::has_space_for), less the later writes of all groups. Needs no
    /// system call.
    fn unclaimed_bytes(&self) -> u64 {
        u64::MAX
    }

    /// The number of groups that share the device; at least 1.
    fn groups(&self) -> u64 {
        1
    }

    /// The number of groups that wait for a writer thread before this one, or `None` if this one does not wait. See
    /// [`Storage::queue_position`](raft_core::Storage::queue_position).
    fn queue_position(&self) -> Option<u64> {
        None
    }

    /// The size of the device in bytes, or `u64::MAX` if it is unknown.
    fn capacity(&self) -> u64 {
        u64::MAX
    }

    /// Performs these operations in order during recovery. They are durable when this returns.
    ///
    /// Data is written even if the file already contains it: after a failed sync, the kernel may show bytes that never
    /// reached the device, and treat them as clean (fault D3).
    ///
    /// # Errors
    /// An operation has failed. As with `submit`, a failure of the device is final (contract 5).
    fn settle(&mut self, changes: &[FileOperation<'_>]) -> Result<(), DiskError>;

    /// Returns the path of a file, for error messages.
    fn place_of(&self, file: &str) -> String {
        format!("{}/{file}", self.place())
    }
}

/// Errors of a disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// Another process uses the directory, or this process has already opened it.
    #[error("{dir} is in use by another process: stop that process first, or choose another directory")]
    InUse {
        /// The directory.
        dir: String,
    },
    /// The device is full, or the quota of the user is exceeded.
    #[error("{what}: no space left on the device: free some space")]
    Full {
        /// Operation and file.
        what: String,
    },
    /// The file does not exist.
    #[error("{place} does not exist")]
    NoFile {
        /// The file.
        place: String,
    },
    /// The file is too short.
    #[error("{place} is shorter than {end} bytes")]
    PastEnd {
        /// The file.
        place: String,
        /// End of the requested bytes.
        end: u64,
    },
    /// The operating system lacks a resource for now, such as file descriptors or memory. The operation had no effect,
    /// and says nothing about the file (fault D13).
    #[error("{what}")]
    Exhausted {
        /// Operation, file and message.
        what: String,
    },
    /// Any other error.
    #[error("{what}")]
    Io {
        /// Operation, file and message.
        what: String,
    },
    /// The group's host has crashed, and its journal is damaged or missing. The files may lack acknowledged writes.
    #[error("{dir} {LOST_WRITES}")]
    JournalLost {
        /// The directory of the group.
        dir: String,
    },
    /// The group's host has crashed, so its journal may have writes that the files lack.
    #[error("{dir} may lack writes that are in the journal of its host: start the host, and shut it down normally")]
    JournalNotReplayed {
        /// The directory of the group.
        dir: String,
    },
}

const LOST_WRITES: &str = "may lack writes, because the journal of its host is damaged or missing";

impl DiskError {
    /// Classifies the error of a system call. `operation` is the verb of the message, such as "open".
    pub(crate) fn io(operation: &str, path: impl AsRef<Path>, error: &io::Error) -> Self {
        let what = format!("{operation} {}", path.as_ref().display());
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Self::Full { what };
        }
        let what = format!("{what}: {error}");
        if system::is_temporary(error) { Self::Exhausted { what } } else { Self::Io { what } }
    }

    /// Classifies the error of reading `len` bytes at `offset` of a file.
    fn reading(place: String, offset: u64, len: usize, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::PastEnd { place, end: offset.saturating_add(len as u64) },
            _ => Self::io(&format!("read {len} bytes at {offset} of"), place, error),
        }
    }
}

/// A missing or short file becomes damage, because the block log reads only bytes that it has written.
impl From<DiskError> for StorageError {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::PastEnd { place, end } => {
                Self::Damaged { place, what: format!("the file is shorter than {end} bytes") }
            }
            DiskError::NoFile { place } => Self::Damaged { place, what: String::from("the file does not exist") },
            DiskError::JournalLost { dir } => Self::Damaged { place: dir, what: format!("it {LOST_WRITES}") },
            DiskError::Exhausted { what } => Self::Exhausted { what },
            other => Self::Io { what: other.to_string() },
        }
    }
}

/// Empties the buffer of a write, and limits the capacity that it keeps for later writes.
///
/// Reusing a buffer saves an allocation per write, but one large write must not occupy its memory for ever. The
/// `groups` of a host share the limit, so the total does not grow with their number.
pub(crate) fn clear_buffer(buffer: &mut Vec<u8>, groups: u64) {
    const BYTES_KEPT: u64 = 4 << 20;
    buffer.clear();
    buffer.shrink_to(usize::try_from(BYTES_KEPT / groups.max(1)).unwrap_or(0));
}
