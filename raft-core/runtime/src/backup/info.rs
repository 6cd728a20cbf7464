//! Reads a backup without a server: its description, and the state that it holds.
//!
//! There are three levels, each of which includes the one before:
//!
//! 1. [`BackupInfo::verify`] checks that the file is complete and undamaged. It needs no state machine.
//! 2. `Contents::check` checks that a state machine can use it. A restore does this before it writes anything.
//! 3. [`BackupInfo::replay`] also applies the entries, and returns the state.
//!
//! A backup may be large, so each step reads the file again instead of keeping it in memory.

use std::fs::File;
use std::io::{self, ErrorKind, Seek as _};
use std::path::Path;

use raft_core::error::RestoreError;
use raft_core::internals::{Replay, check_entry};
use raft_core::replica::ApplyState;
use raft_core::storage::SnapshotMeta;
use raft_core::{Configuration, GroupId, LogIndex, StateMachine};

use super::BackupError;
use super::file::{BackupSection, EndMark, link, read, read_snapshot};

/// The description of a complete backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The group that was copied.
    pub group: GroupId,
    /// The last entry.
    pub last: LogIndex,
    /// The newest members. Before a restore, a transport can check that they have stopped.
    pub members: Configuration,
    /// Whether it came from a server that had no leader or was blocked by a panic. It may then lack writes that were
    /// complete before it began, so the call that has saved it returns [`BackupError::MayBeOld`].
    pub may_be_old: bool,
}

/// The result of reading a whole file.
pub(crate) struct Contents {
    pub(crate) end: EndMark,
    /// The newest configuration, from the entries or else from the snapshot.
    pub(crate) members: Configuration,
    /// `None` if the backup has the whole log instead.
    snapshot: Option<SnapshotMeta>,
}

impl BackupInfo {
    /// Checks that a backup of any state machine is complete and undamaged. This function blocks.
    ///
    /// # Errors
    /// The file cannot be read, or is not a complete backup.
    pub fn verify(path: &Path) -> Result<Self, BackupError> {
        Self::of_file(&open_backup(path)?)
    }

    /// Verifies a backup, and gives its state to a new `machine`, which must keep it in memory. This function blocks.
    ///
    /// # Errors
    /// As for [`verify`](Self::verify). Or the backup is of another state machine, or one of its commands panics.
    #[doc(hidden)]
    pub fn replay<M: StateMachine>(path: &Path, mut machine: M) -> Result<M, BackupError> {
        if machine.durable().is_some() {
            return Err(RestoreError::new("a replay would change the database").into());
        }

        // The check also gives the snapshot to the machine.
        let mut file = &open_backup(path)?;
        let Contents { end, snapshot, .. } = Contents::check(file, &mut machine)?;
        let mut replay = Replay::new(machine, snapshot.map_or_else(ApplyState::new, |meta| meta.apply_state));

        // An operator's decision to skip a step that panics comes after that step in the log. So a first pass collects
        // these decisions.
        file.rewind()?;
        read(file, |section| {
            if let BackupSection::Entries { entries, .. } = section {
                entries.iter().for_each(|entry| replay.preview(entry));
            }
            Ok(())
        })?;

        // The second pass applies the entries.
        file.rewind()?;
        read(file, |section| {
            let BackupSection::Entries { previous, entries } = section else { return Ok(()) };
            // Without a hash in the end mark, the storage has no chain, or one that `link` cannot continue.
            let mut hash = if end.hash.is_some() { previous } else { None };
            for entry in entries {
                hash = hash.map(|previous| link(&previous, &entry));
                replay.apply(entry, hash).map_err(BackupError::Replay)?;
            }
            Ok(())
        })?;
        Ok(replay.into_machine())
    }

    /// Verifies an open file, whose position must be at its start.
    pub(super) fn of_file(file: &File) -> Result<Self, BackupError> {
        let Contents { end, members, .. } = Contents::scan(file, |_| Ok(()))?;
        Ok(Self { group: end.group, last: end.last, members, may_be_old: end.may_be_old })
    }
}

/// Opens a backup. It has to be a regular file, because a pipe would be empty from the second pass on.
pub(crate) fn open_backup(path: &Path) -> io::Result<File> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "this is not a regular file: save the backup in one first",
        ));
    }
    File::open(path)
}

impl Contents {
    /// Checks the file, decodes its entries and restores its snapshot into `machine`, as a server does when it starts.
    pub(crate) fn check<M: StateMachine>(mut file: &File, machine: &mut M) -> Result<Self, BackupError> {
        let versions = machine.versions();
        let contents = Self::scan(file, |section| match section {
            BackupSection::Entries { entries, .. } => {
                let check = |entry| check_entry::<M>(entry, versions);
                entries.iter().try_for_each(check).map_err(BackupError::OtherCommands)
            }
            _ => Ok(()),
        })?;
        let Some(meta) = &contents.snapshot else { return Ok(contents) };

        // The version is 0 until the first batch of the cluster sets it, but programs support versions from 1 on.
        let version = meta.apply_state.version().max(1);
        if !versions.contains(version) {
            let what = format!("it has version {version}, but this program supports {versions}");
            return Err(RestoreError::new(what).into());
        }

        // Trying the snapshot would change a database, so that gets it only when the restored server starts.
        if machine.durable().is_none() {
            file.rewind()?;
            machine.restore(&mut read_snapshot(file))?;
            // Another application or release may accept the bytes, and still arrive at another state.
            let has_same_state =
                meta.state.is_some_and(|state| state.agrees_with(machine.digest().comparable(versions, version)));
            if !has_same_state {
                return Err(BackupError::OtherDigest);
            }
        }
        Ok(contents)
    }

    /// Reads and verifies the whole file. `check` receives each section, and may refuse it.
    fn scan(
        file: &File,
        mut check: impl FnMut(&BackupSection) -> Result<(), BackupError>,
    ) -> Result<Self, BackupError> {
        let mut snapshot = None;
        let mut members = Configuration::new([]);
        let end = read(file, |section| {
            check(&section)?;
            if let Some(newer) = section.newest_members() {
                members = newer;
            }
            if let BackupSection::Snapshot(chunk) = section {
                snapshot = Some(chunk.meta);
            }
            Ok(())
        })?;
        Ok(Self { end, members, snapshot })
    }
}
