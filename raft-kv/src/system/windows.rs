//! Files and directories on Windows. `unix.rs` says what each item does, and this file says what differs.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// The index of a file in its volume. NTFS does not reuse it.
///
/// More fields would make an intact file look replaced: NTFS changes the time of creation when a file takes a name that
/// was just in use, and Wine 8 loses the number of the volume when an open file is renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId(u64);

impl FileId {
    pub(crate) fn of(file: &File) -> io::Result<Self> {
        Ok(Self(winapi_util::file::information(file)?.file_index()))
    }

    pub(crate) fn at(path: &Path) -> io::Result<Self> {
        Self::of(&File::open(path)?)
    }
}

/// Reads and writes at an offset. Unlike on Unix, these calls move the cursor of the file, which the log never uses.
pub(crate) trait FileExt {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while let Some(rest @ [_, ..]) = buffer.get_mut(done..) {
            match self.seek_read(rest, offset.saturating_add(done as u64))? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                len => done += len,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while let Some(rest @ [_, ..]) = bytes.get(done..) {
            match self.seek_write(rest, offset.saturating_add(done as u64))? {
                0 => return Err(ErrorKind::WriteZero.into()),
                len => done += len,
            }
        }
        Ok(())
    }
}

/// A new file inherits the permissions of its directory.
pub(crate) fn private_file() -> OpenOptions {
    File::options()
}

/// A new directory inherits the permissions of its parent.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir(dir)
}

/// A directory opens only with a flag, and a sync needs the right to write.
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir)
}

pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    match open_dir(dir) {
        // This is a directory above that of the server, such as `C:\`. It has none of our files. NTFS has one journal
        // for all names, so the next sync of our own directory also makes the name of that directory durable.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    }
}

pub(crate) fn check_writable(dir: &Path) -> io::Result<()> {
    open_dir(dir).map(drop)
}

/// A deleted file may keep its name for as long as it is open.
pub(crate) const fn is_deleted(_: &Metadata) -> bool {
    false
}

/// Another program, such as a virus scanner, may hold a file for a moment.
pub(crate) fn is_temporary(error: &io::Error) -> bool {
    const ERROR_SHARING_VIOLATION: i32 = 32;
    error.kind() == ErrorKind::OutOfMemory || error.raw_os_error() == Some(ERROR_SHARING_VIOLATION)
}
