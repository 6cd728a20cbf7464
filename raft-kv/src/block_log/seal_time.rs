//! Recognizes a directory that is a copy, which may be older than the writes that its server has acknowledged (fault
//! D10).
//!
//! `cp`, `tar` and `rsync` preserve the contents of a file, but not its creation time. The log only ever writes its seal
//! in place, so it records the seal's creation time in the name of an empty file, such as
//! `seal-time-1799499703123456789`. A name can't be torn, and it changes atomically.
//!
//! The directory is a copy if it has records, but none with the seal's present time. A directory without a record gets
//! one when it's opened. Where the file system reports no creation times, no directory counts as a copy.

use std::time::UNIX_EPOCH;

use raft_core::error::StorageError;

use super::BlockLog;
use super::seal::SEAL;
use crate::disk::{Disk, DiskError, FileOperation};

/// Begins the name of a record. The nanoseconds since 1970 follow.
pub(super) const SEAL_TIME: &str = "seal-time-";

/// A new name may need another block for the directory, and for the file system's own records.
const SPACE_BYTES: u64 = 1 << 20;

/// Compares the seal with the records, and creates the first record. Returns the missing record if this is a copy.
pub(super) fn check(disk: &mut impl Disk) -> Result<Option<String>, DiskError> {
    let Some(created) = disk.created(SEAL)? else { return Ok(None) };
    let record = format!("{SEAL_TIME}{}", created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos());
    if disk.holds(&record) {
        return Ok(None);
    }
    if !records(disk).is_empty() {
        return Ok(Some(record));
    }
    // A full disk must not keep the server from starting. A later start creates the record.
    if disk.has_space_for(SPACE_BYTES) {
        disk.settle(&[FileOperation::Create { file: &record }])?;
    }
    Ok(None)
}

/// Deletes the records of an earlier seal, because a new log gets a new one.
pub(super) fn forget(disk: &mut impl Disk) -> Result<(), DiskError> {
    records(disk).iter().try_for_each(|file| disk.settle(&[FileOperation::Remove { file }]))
}

/// Returns the records. Unpacking a copy over a directory may leave more than one.
fn records(disk: &impl Disk) -> Vec<String> {
    disk.files().into_iter().filter(|name| name.starts_with(SEAL_TIME)).collect()
}

impl<D: Disk> BlockLog<D> {
    /// Begins to replace the records of a copy by that of its own seal, unless the disk is almost full.
    pub(super) fn record_seal_time(&mut self) -> Result<(), StorageError> {
        self.refresh()?;
        let Some(record) = self.missing_seal_time.clone() else { return Ok(()) };
        if !self.disk.has_space_for(SPACE_BYTES) {
            return Ok(());
        }
        for from in &records(&self.disk) {
            self.submit(FileOperation::Rename { from, to: &record })?;
        }
        self.missing_seal_time = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    use raft_core::storage::Incarnation;
    use raft_core::{Configuration, NodeId, Storage as _};

    use super::*;
    use crate::block::Genesis;
    use crate::disk::FileDisk;
    use crate::log::{ClusterId, LogOptions};

    fn open_with(dir: &Path, members: &[u64]) -> BlockLog<FileDisk> {
        let genesis = Genesis::new(ClusterId([7; 16]), Configuration::new(members.iter().copied().map(NodeId)));
        let disk = FileDisk::open(dir, || ()).unwrap();
        BlockLog::open_or_create(disk, genesis, Incarnation(1), LogOptions::default()).unwrap()
    }

    fn open(dir: &Path) -> BlockLog<FileDisk> {
        open_with(dir, &[1])
    }

    /// Returns a directory with a closed log, once new files get a later creation time than its seal. Returns `None`
    /// if the file system has no creation times.
    fn original() -> Option<tempfile::TempDir> {
        let dir = tempfile::tempdir().unwrap();
        open(dir.path()).close().unwrap();
        let created = fs::metadata(dir.path().join(SEAL)).unwrap().created().ok()?;
        while tempfile::tempfile().unwrap().metadata().unwrap().created().unwrap() == created {
            std::thread::sleep(Duration::from_millis(1));
        }
        Some(dir)
    }

    fn copy(from: &Path, to: &Path) {
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            let new = to.join(entry.file_name());
            let _ = fs::remove_file(&new);
            fs::write(new, fs::read(entry.path()).unwrap()).unwrap();
        }
    }

    #[test]
    fn d10_a_copy_stays_one_until_it_is_accepted() {
        let Some(original) = original() else { return };
        let dir = tempfile::tempdir().unwrap();
        copy(original.path(), dir.path());
        assert!(!open(original.path()).is_copy());
        assert!(open(dir.path()).is_copy());

        let mut log = open(dir.path());
        assert!(log.is_copy(), "after a restart");
        log.accept_copy();
        assert!(!log.is_copy());
        log.close().unwrap();
        assert!(!open(dir.path()).is_copy());
    }

    #[test]
    fn d10_a_copy_that_is_unpacked_over_a_directory_is_recognized() {
        let (Some(older), Some(dir), Some(_later)) = (original(), original(), original()) else { return };
        copy(older.path(), dir.path());
        let mut log = open(dir.path());
        assert_eq!((log.is_copy(), records(log.disk()).len()), (true, 2));
        log.accept_copy();
        log.close().unwrap();
        let log = open(dir.path());
        assert_eq!((log.is_copy(), records(log.disk()).len()), (false, 1));
    }

    #[test]
    fn an_upgrade_a_rename_and_a_corrected_list_are_no_copies() {
        let Some(dir) = original() else { return };
        let record = records(open(dir.path()).disk()).remove(0);
        fs::remove_file(dir.path().join(&record)).unwrap();
        let log = open(dir.path());
        assert_eq!((log.is_copy(), records(log.disk())), (false, vec![record]));
        drop(log);

        let parent = tempfile::tempdir().unwrap();
        let renamed = parent.path().join("renamed");
        fs::rename(dir.path(), &renamed).unwrap();
        assert!(!open(&renamed).is_copy());
        assert!(!open_with(&renamed, &[1, 2]).is_copy());
    }
}
