//! Files and directories on Linux and macOS.

use std::fs::{DirBuilder, File, Metadata, OpenOptions};
use std::io;
pub(crate) use std::os::unix::fs::FileExt;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::SystemTime;

use rustix::fs::{Access, access};
use rustix::io::Errno;

/// The identity of a file, whatever its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId {
    device: u64,
    inode: u64,
    /// The time of creation, if the file system has it. The inode alone is not enough: a file system reuses that of a
    /// deleted file that is not open.
    created: Option<SystemTime>,
}

impl FileId {
    pub(crate) fn of(file: &File) -> io::Result<Self> {
        file.metadata().map(Self::new)
    }

    /// Returns the identity of the file that has this path now. Needs no file descriptor.
    pub(crate) fn at(path: &Path) -> io::Result<Self> {
        path.metadata().map(Self::new)
    }

    fn new(metadata: Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok() }
    }
}

/// Returns options with which only the owner can use a new file.
pub(crate) fn private_file() -> OpenOptions {
    File::options().mode(0o600).clone()
}

/// Creates a directory that only the owner can use.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)
}

/// Opens a directory for a later sync.
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

/// Makes the names in a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    open_dir(dir)?.sync_all()
}

/// Fails unless this process may create files in the directory.
pub(crate) fn check_writable(dir: &Path) -> io::Result<()> {
    Ok(access(dir, Access::WRITE_OK)?)
}

/// Whether an open file has certainly lost its last name.
pub(crate) fn is_deleted(metadata: &Metadata) -> bool {
    metadata.nlink() == 0
}

/// Whether a later attempt may succeed: the system lacks file descriptors or memory, or the call was interrupted.
pub(crate) fn is_temporary(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::AGAIN | Errno::INTR))
}
