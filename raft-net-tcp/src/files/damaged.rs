//! Connects [`raft_kv::log::repair`] to a [`Recovery`](raft_core::recovery::Recovery).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_core::error::StorageError;
use raft_core::recovery::{Damage, DamagedStorage, FormerMembership, GapState};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Bytes, Configuration, Entry, LogIndex};
use raft_kv::log::inspect::Inspection;
use raft_kv::log::repair::{self, AddBlocksError, Diagnosis, Repair};
use raft_kv::log::{FileDisk, Genesis, HostDirectory, LogOptions, OpenError, read_address_book};

/// Either `disk` or `repair` has the open directory of the group. After an error, it is opened again.
pub(super) struct DamagedFiles {
    host: Arc<HostDirectory>,
    dir: PathBuf,
    genesis: Genesis,
    /// For the log after a reset.
    incarnation: Incarnation,
    options: LogOptions,
    former: Option<FormerMembership>,
    address_book: Bytes,
    disk: Option<FileDisk>,
    repair: Option<Box<Repair>>,
    /// Read at the first request of another damaged server.
    intact: Option<Inspection>,
}

impl DamagedFiles {
    pub(super) fn lock(
        host: Arc<HostDirectory>,
        genesis: Genesis,
        incarnation: Incarnation,
        options: LogOptions,
    ) -> Result<Self, OpenError> {
        let disk = host.disk(genesis.group, || ()).map_err(OpenError::Disk)?;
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

    fn take_disk(&mut self) -> Result<FileDisk, StorageError> {
        let locked = self.disk.take().or_else(|| Some(self.repair.take()?.into_disk()));
        Ok(locked.map_or_else(|| self.host.disk(self.genesis.group, || ()), Ok)?)
    }

    /// A disk accepts no more writes after an error, so the repair is abandoned.
    fn failed(&mut self, error: OpenError) -> StorageError {
        self.repair = None;
        storage_error(error)
    }
}

impl DamagedStorage for DamagedFiles {
    fn place(&self) -> String {
        self.dir.display().to_string()
    }

    fn reset(&mut self, former: FormerMembership) -> Result<String, StorageError> {
        // The server joins its cluster again, and must never create one.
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
        if repair::is_reset_pending(&disk) {
            let former = repair::former_membership(&disk);
            self.disk = Some(disk);
            return Ok(former
                .map_or(Damage::Unrepairable { what: "a reset was interrupted".into() }, Damage::ResetInterrupted));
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
            Ok(()) if repair.is_anchored() => Ok(GapState::Filled),
            Ok(()) => Ok(GapState::Open),
            Err(AddBlocksError::ChainMismatch(_)) => Ok(GapState::Mismatch),
            Err(AddBlocksError::Open(error)) => Err(self.failed(error)),
        }
    }

    fn discard_entries(&mut self) -> Result<(), StorageError> {
        self.repair.as_mut().map_or(Ok(()), |repair| repair.discard_blocks()).map_err(|error| self.failed(error))
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        self.repair.as_mut().map_or(Ok(()), |repair| repair.finish()).map_err(|error| self.failed(error))
    }

    fn intact_entry(&mut self, index: LogIndex) -> Result<Option<Entry>, StorageError> {
        let intact = match &mut self.intact {
            Some(intact) => intact,
            unread => unread.insert(repair::intact_blocks(&self.dir).map_err(storage_error)?),
        };
        match intact.block(index) {
            Ok(block) => Ok(block.and_then(|block| block.entry())),
            Err(StorageError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// If the clock was set back, an earlier reset can have a time in the future. It then counts as a reset that happens now
/// (fault P3).
fn ages(now: SystemTime, resets: &[SystemTime]) -> Vec<Duration> {
    resets.iter().map(|then| now.duration_since(*then).unwrap_or_default()).collect()
}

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
