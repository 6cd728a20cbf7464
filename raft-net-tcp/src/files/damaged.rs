//! The files of a group whose log is damaged, while the server repairs or replaces them.
//!
//! [`Recovery`](raft_core::internals::Recovery) makes the decisions for any storage, and [`raft_kv::internals::repair`]
//! changes the files of a block log. This file only connects the two. There are two remedies:
//!
//! * A *repair* fetches the damaged entries from other servers. It is possible if the files still prove the server's
//!   vote and the last entry that it has acknowledged.
//! * Otherwise a *reset* moves the files aside, and the server rejoins its cluster with an empty log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_core::error::StorageError;
use raft_core::storage::{Damage, DamagedStorage, FormerMembership, GapState, Incarnation, LineageId};
use raft_core::{Bytes, Configuration, Entry, GroupId, LogIndex};
use raft_kv::internals::inspect::Inspection;
use raft_kv::internals::repair::{self, AddBlocksError, Diagnosis, Repair};
use raft_kv::internals::{HostDirectory, read_address_book};
use raft_kv::log::{FileDisk, Genesis, LogOptions, OpenError};

/// The locked directory of a damaged log.
///
/// At most one of `disk` and `repair` has the open directory. After an error neither has it, and the next step opens it
/// again.
pub(super) struct DamagedFiles {
    host: Arc<HostDirectory>,
    dir: PathBuf,
    genesis: Genesis,
    /// The identifier of the new disk after a reset.
    incarnation: Incarnation,
    options: LogOptions,
    /// The role and the lineage of this server before an earlier reset, if it has not rejoined since.
    former: Option<FormerMembership>,
    /// The stored addresses of the other servers.
    address_book: Bytes,
    disk: Option<FileDisk>,
    /// The repair in progress, after `diagnose` has found that one is possible.
    repair: Option<Box<Repair>>,
    /// The blocks that are still readable. They are read at the first request of another damaged server.
    intact: Option<Inspection>,
}

impl DamagedFiles {
    /// Locks the directory of the group in `genesis`.
    pub(super) fn lock(
        host: Arc<HostDirectory>,
        genesis: Genesis,
        incarnation: Incarnation,
        options: LogOptions,
    ) -> Result<Self, OpenError> {
        let disk = host.damaged_disk(genesis.group).map_err(OpenError::Disk)?;
        let former = repair::former_membership(&disk);
        let dir = disk.dir().into();
        let address_book = read_address_book(&disk).map_err(OpenError::Disk)?;
        Ok(Self {
            host,
            dir,
            genesis,
            incarnation,
            options,
            former,
            address_book,
            disk: Some(disk),
            repair: None,
            intact: None,
        })
    }

    /// Takes the open directory from wherever it is, which abandons a repair in progress.
    fn take_disk(&mut self) -> Result<FileDisk, StorageError> {
        if let Some(disk) = self.disk.take() {
            return Ok(disk);
        }
        if let Some(repair) = self.repair.take() {
            return Ok(repair.into_disk());
        }
        // An earlier step has failed, and has closed the directory.
        Ok(self.host.damaged_disk(self.genesis.group)?)
    }

    /// Abandons the repair, because a disk accepts no more writes after an error. Returns the converted error.
    fn failed(&mut self, error: OpenError) -> StorageError {
        self.repair = None;
        storage_error(error)
    }
}

impl DamagedStorage for DamagedFiles {
    fn place(&self) -> String {
        let dir = self.dir.display();
        // The operator may be told to delete this place, and the other groups are below the directory of group 0.
        let has_other_groups = self.genesis.group == GroupId(0) && self.host.stored_groups().len() > 1;
        if has_other_groups {
            format!("everything in {dir} except LOCK, groups, deleted and the journals")
        } else {
            dir.to_string()
        }
    }

    fn reset(&mut self, former: FormerMembership) -> Result<String, StorageError> {
        // The new log has no initial members: the server joins its cluster again, and must never create one.
        let genesis = Genesis { configuration: Configuration::new([]), ..self.genesis.clone() };
        let old_files = repair::reset(self.take_disk()?, &genesis, self.incarnation, self.options, former);
        Ok(old_files.map_err(storage_error)?.display().to_string())
    }

    fn former_membership(&self) -> Option<FormerMembership> {
        self.former
    }

    fn reset_ages(&self) -> Vec<Duration> {
        ages(SystemTime::now(), &repair::reset_times(&self.dir))
    }

    fn lineage(&self) -> LineageId {
        repair::lineage(&self.dir)
    }

    fn incarnation(&self) -> Incarnation {
        repair::incarnation(&self.dir)
    }

    fn address_book(&self) -> Bytes {
        self.address_book.clone()
    }

    fn diagnose(&mut self) -> Result<Damage, StorageError> {
        let disk = self.take_disk()?;
        // A crash has interrupted a reset, so the files may be incomplete. They are not examined, but reset again.
        if repair::is_reset_pending(&disk) {
            let former = repair::former_membership(&disk);
            self.disk = Some(disk);
            return Ok(match former {
                Some(former) => Damage::ResetInterrupted(former),
                None => Damage::Unrepairable { what: "a reset was interrupted".into() },
            });
        }
        match Diagnosis::of(disk, &self.genesis).map_err(storage_error)? {
            Diagnosis::Repairable(repair) => {
                let findings = self.repair.insert(repair).damage().iter().map(ToString::to_string).collect();
                Ok(Damage::Repairable { findings })
            }
            Diagnosis::Unrepairable { what, disk } => {
                self.disk = Some(disk);
                Ok(Damage::Unrepairable { what })
            }
        }
    }

    fn missing(&self) -> Option<(LogIndex, LogIndex)> {
        self.repair.as_ref()?.missing()
    }

    fn add_entries(&mut self, entries: &[Entry]) -> Result<GapState, StorageError> {
        let Some(repair) = &mut self.repair else { return Ok(GapState::Mismatch) };
        match repair.add_blocks(entries) {
            // Entries from another server may be wrong. They are verified once the hash chain links them to the next
            // intact block of our own.
            Ok(()) if repair.is_anchored() => Ok(GapState::Filled),
            Ok(()) => Ok(GapState::Open),
            Err(AddBlocksError::ChainMismatch(_)) => Ok(GapState::Mismatch),
            Err(AddBlocksError::Open(error)) => Err(self.failed(error)),
        }
    }

    fn discard_entries(&mut self) -> Result<(), StorageError> {
        let Some(repair) = &mut self.repair else { return Ok(()) };
        let result = repair.discard_blocks();
        result.map_err(|error| self.failed(error))
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        let Some(repair) = &mut self.repair else { return Ok(()) };
        let result = repair.finish();
        result.map_err(|error| self.failed(error))
    }

    fn intact_entry(&mut self, index: LogIndex) -> Result<Option<Entry>, StorageError> {
        let intact = match &mut self.intact {
            Some(intact) => intact,
            unread => unread.insert(repair::intact_blocks(&self.dir).map_err(storage_error)?),
        };
        match intact.block(index) {
            Ok(block) => Ok(block.and_then(|block| block.entry())),
            // Damage is expected in these files. It only means that we have no copy of this entry.
            Err(StorageError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the time since each reset, by which the server delays repeated resets. If the clock was set back, an earlier
/// reset can have a time in the future. It then counts as a reset that happens now, so the delay does not grow by the
/// jump of the clock (fault P3).
fn ages(now: SystemTime, resets: &[SystemTime]) -> Vec<Duration> {
    resets.iter().map(|then| now.duration_since(*then).unwrap_or_default()).collect()
}

/// Converts an error, and keeps its kind where `StorageError` has one.
fn storage_error(error: OpenError) -> StorageError {
    match error {
        OpenError::Storage(error) => error,
        OpenError::Disk(error) => error.into(),
        error => StorageError::Io { what: error.to_string() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p3_a_clock_that_was_set_back_does_not_extend_the_delay() {
        let at = |secs| SystemTime::UNIX_EPOCH + Duration::from_secs(secs);
        assert_eq!(ages(at(1_000), &[at(990), at(5_000_000)]), [Duration::from_secs(10), Duration::ZERO]);
    }
}
