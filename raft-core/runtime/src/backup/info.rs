//! Reads a backup without a server: its description, and the state that it holds.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;

use raft_core::error::RestoreError;
use raft_core::replica::{ApplyState, Replay, check_entry};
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
    /// Whether it came from a server without a leader. It may then lack writes that were complete before it began.
    pub may_be_old: bool,
}

/// The result of reading a whole file.
pub(crate) struct Contents {
    pub(crate) end: EndMark,
    pub(crate) members: Configuration,
    snapshot: Option<SnapshotMeta>,
}

impl BackupInfo {
    /// Checks that a backup of any state machine is complete and undamaged. This function blocks.
    ///
    /// # Errors
    /// The file cannot be read, or is not a complete backup.
    pub fn verify(path: &Path) -> Result<Self, BackupError> {
        Self::of_file(&File::open(path)?)
    }

    /// Verifies a backup, and gives its state to a new `machine`, which must keep it in memory. This function blocks.
    ///
    /// # Errors
    /// As for [`verify`](Self::verify). Or the backup is of another state machine, or one of its commands panics.
    pub fn replay<M: StateMachine>(path: &Path, mut machine: M) -> Result<M, BackupError> {
        if machine.durable().is_some() {
            return Err(RestoreError { what: "a replay would change the database".into() }.into());
        }
        let mut file = &File::open(path)?;
        let Contents { end, snapshot, .. } = Contents::check(file, &mut machine)?;
        let mut replay = Replay::new(machine, snapshot.map_or_else(ApplyState::new, |meta| meta.apply_state));
        file.rewind()?;
        read(file, |section| {
            if let BackupSection::Entries { entries, .. } = section {
                entries.iter().for_each(|entry| replay.preview(entry));
            }
            Ok(())
        })?;
        file.rewind()?;
        read(file, |section| {
            let BackupSection::Entries { previous, entries } = section else { return Ok(()) };
            // Without a hash in the end mark, the storage has no chain, or one that `link` cannot continue.
            let mut hash = end.hash.and(previous);
            for entry in entries {
                hash = hash.map(|previous| link(&previous, &entry));
                replay.apply(entry, hash).map_err(BackupError::Replay)?;
            }
            Ok(())
        })?;
        Ok(replay.into_machine())
    }

    pub(super) fn of_file(file: &File) -> Result<Self, BackupError> {
        let Contents { end, members, .. } = Contents::read(file, |_| Ok(()))?;
        Ok(Self { group: end.group, last: end.last, members, may_be_old: end.may_be_old })
    }
}

impl Contents {
    /// Checks the file, decodes its entries and restores its snapshot, as a server does when it starts. A database gets the snapshot
    /// only at that start, because a trial would change it.
    pub(crate) fn check<M: StateMachine>(mut file: &File, machine: &mut M) -> Result<Self, BackupError> {
        let versions = machine.versions();
        let contents = Self::read(file, |section| match section {
            BackupSection::Entries { entries, .. } => {
                let check = |entry| check_entry::<M>(entry, versions);
                entries.iter().try_for_each(check).map_err(BackupError::OtherCommands)
            }
            _ => Ok(()),
        })?;
        let Some(meta) = &contents.snapshot else { return Ok(contents) };
        let version = meta.apply_state.version().max(1);
        if !versions.contains(version) {
            let what = format!("it has version {version}, but this program supports {versions}");
            return Err(RestoreError { what }.into());
        }
        if machine.durable().is_none() {
            file.rewind()?;
            machine.restore(&mut read_snapshot(file))?;
            if !meta.state.is_some_and(|state| state.agrees_with(machine.digest().comparable(versions, version))) {
                return Err(BackupError::OtherDigest);
            }
        }
        Ok(contents)
    }

    fn read(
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
