//! Creates a log from a backup, so that an incomplete copy is never used (fault D16).
//!
//! The directory may be a mount point, so the log cannot be written elsewhere and renamed. Instead, a marker file is
//! created first and deleted last. While it exists, the log cannot be opened, and only another restore replaces it.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use raft_core::GroupId;
use raft_core::storage::Incarnation;

use super::seal::SEAL;
use super::seal_time::SEAL_TIME;
use super::segments::{PARTIAL, RECEIVING, SPARE, is_snapshot, segment_number};
use super::{BlockLog, LogOptions, OpenError};
use crate::block::Genesis;
use crate::disk::{
    DAMAGED_JOURNAL, DELETED, Disk, DiskError, FileDisk, FileOperation, GROUPS, HostDirectory, JOURNAL, LOCK_NAME,
};
use crate::system;

/// The marker file of an incomplete restore.
pub(super) const RESTORING: &str = "restoring";

#[doc(hidden)]
impl BlockLog<FileDisk> {
    /// Creates a log that cannot be opened again before [`finish_restore`](Self::finish_restore). `root` is the
    /// directory of the host, and `running` is `Some` if this process has it open. The directory of the group must be
    /// missing or empty, or contain an interrupted restore.
    ///
    /// # Errors
    /// The directory has other files, or cannot be written.
    pub fn begin_restore(
        root: &Path,
        running: Option<Arc<HostDirectory>>,
        genesis: Genesis,
        incarnation: Incarnation,
        options: LogOptions,
    ) -> Result<Self, OpenError> {
        let dir = &HostDirectory::group_dir(root, genesis.group);

        // The directory is checked twice: first because opening the disk already changes it, and again under the lock,
        // because a server may have used it until then.
        check_empty(dir)?;
        let mut disk = running.map_or_else(|| HostDirectory::open(root), Ok)?.damaged_disk(genesis.group)?;
        check_empty(dir)?;

        if !disk.holds(RESTORING) {
            disk.settle(&[FileOperation::Create { file: RESTORING }])?;
        }

        // These files can only be the remains of an interrupted restore.
        for file in disk.files().iter().filter(|file| is_part_of_log(file)) {
            disk.settle(&[FileOperation::Remove { file }])?;
        }
        Self::create(disk, genesis, incarnation, LogOptions { archive: false, ..options })
    }

    /// Checks the directory as [`begin_restore`](Self::begin_restore) does, and that it can be written. Changes
    /// nothing.
    ///
    /// # Errors
    /// A restore would fail for this reason.
    pub fn check_restore(root: &Path, group: GroupId) -> Result<(), OpenError> {
        let dir = &HostDirectory::group_dir(root, group);
        check_empty(dir)?;
        // The restore creates the missing directories.
        let existing = dir.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("."));
        Ok(system::check_writable(existing).map_err(|error| DiskError::io("write to", existing, &error))?)
    }

    /// Makes all writes durable and seals them, then allows the log to be opened.
    ///
    /// # Errors
    /// A write has failed. The restore must be repeated.
    pub fn finish_restore(mut self) -> Result<(), OpenError> {
        self.seal_all()?;
        let mut disk = self.into_disk();
        disk.submit(FileOperation::Remove { file: RESTORING })?;
        Ok(disk.shutdown()?)
    }
}

/// Fails if the directory contains an incomplete restore.
pub(super) fn check_not_restoring(disk: &impl Disk) -> Result<(), OpenError> {
    if disk.holds(RESTORING) { Err(OpenError::RestoreInterrupted { place: disk.place() }) } else { Ok(()) }
}

/// Checks that a restore would overwrite nothing in `dir`, except for the files of an interrupted restore.
fn check_empty(dir: &Path) -> Result<(), OpenError> {
    let entries = match std::fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| DiskError::io("list", dir, &error))?,
    };
    let names: Vec<String> = entries.iter().map(|entry| entry.file_name().to_string_lossy().into()).collect();

    let was_interrupted = names.iter().any(|name| name == RESTORING);
    let is_allowed = |name: &str| {
        // Group 0 shares its directory with the files of the host, and a mount point has `lost+found`.
        let is_harmless = [LOCK_NAME, GROUPS, DELETED, JOURNAL, "lost+found", RESTORING].contains(&name)
            || name.starts_with(DAMAGED_JOURNAL);
        is_harmless || (was_interrupted && is_part_of_log(name))
    };
    match names.into_iter().filter(|name| !is_allowed(name)).min() {
        Some(file) => Err(OpenError::NotEmpty { place: dir.display().to_string(), file }),
        None => Ok(()),
    }
}

/// Whether this is the name of a segment, a snapshot, the seal, its record, or one of their temporary files.
pub(super) fn is_part_of_log(name: &str) -> bool {
    let is_temporary = [PARTIAL, RECEIVING, SPARE].iter().any(|prefix| name.starts_with(prefix));
    segment_number(name).is_some() || is_snapshot(name) || name == SEAL || name.starts_with(SEAL_TIME) || is_temporary
}

#[cfg(test)]
mod tests {
    use raft_core::{Configuration, NodeId, Storage as _};

    use super::*;
    use crate::block_log::inspect::Inspection;
    use crate::log::ClusterId;

    const OPTIONS: LogOptions = LogOptions { segment_bytes: 1 << 16, archive: false };

    fn genesis() -> Genesis {
        Genesis::new(ClusterId([7; 16]), Configuration::new([NodeId(1)]))
    }

    fn begin(dir: &Path, incarnation: u64) -> Result<BlockLog<FileDisk>, OpenError> {
        BlockLog::begin_restore(dir, None, genesis(), Incarnation(incarnation), OPTIONS)
    }

    fn start(dir: &Path) -> Result<Incarnation, OpenError> {
        BlockLog::open_or_create(FileDisk::open(dir, || ())?, genesis(), Incarnation(9), OPTIONS)
            .map(|log| log.incarnation())
    }

    #[test]
    fn d16_an_interrupted_restore_can_only_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let is_refused = |error| matches!(error, Some(OpenError::RestoreInterrupted { .. }));
        std::fs::write(dir.path().join(RESTORING), "").unwrap();
        assert!(is_refused(start(dir.path()).err()), "before the first segment, it is no new server");
        drop(begin(dir.path(), 1).unwrap());
        assert!(is_refused(start(dir.path()).err()));
        assert!(is_refused(Inspection::of(dir.path(), |_, _| ()).err()));
        begin(dir.path(), 2).unwrap().finish_restore().unwrap();
        assert_eq!(start(dir.path()), Ok(Incarnation(2)));
        assert!(matches!(begin(dir.path(), 3), Err(OpenError::NotEmpty { .. })));
    }

    #[test]
    fn d16_a_restore_leaves_other_files_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("notes.new"), "").unwrap();
        assert!(matches!(begin(dir.path(), 1), Err(OpenError::NotEmpty { file, .. }) if file == "notes.new"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
