//! Makes existing data the first snapshot of a new log (fault A9).
//!
//! A state in memory is written to the storage. A database keeps its data where they are, and only gets a position in
//! the new log. That log begins with a *placeholder*, a snapshot without bytes, as after any compaction of a database
//! (`compaction.rs`). The server writes a real snapshot when another one joins.
//!
//! The database and the storage share no transaction. The database commits first, and the storage counts only once it
//! is complete. After a crash between the two, the next import recognizes the position, and replaces it.

use super::database::StoredPosition;
use crate::replica::decoding::check_version;
use crate::traits::snapshot_stream::FrozenState;
use crate::traits::state_machine::{DatabaseContent, StateMachine};
use crate::traits::storage::Storage;
use crate::types::entry::apply_state::ApplyState;
use crate::types::error::{ConfigError, StartError};
use crate::types::message::SnapshotMeta;
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, Term};

/// A state machine with existing data, which is ready to become the first snapshot of a log. `Builder::import` of
/// `raft-runtime` does the whole import.
#[derive(Debug)]
pub struct Import<M> {
    machine: M,
    /// The version to which the state is migrated.
    version: u32,
}

impl<M: StateMachine> Import<M> {
    /// Opens the database of `machine`, if it has one, and migrates the state from version 1 to `version`, by default
    /// the newest one. A database commits nothing yet.
    ///
    /// # Errors
    /// The version is not supported. Or the database is empty, belongs to a cluster, or fails.
    pub fn prepare(mut machine: M, version: Option<u32>) -> Result<Self, StartError> {
        let supported = machine.versions();
        let version = version.unwrap_or(supported.newest);
        if !supported.contains(version) {
            return Err(ConfigError::InitialVersion { version, supported }.into());
        }

        let stored_version = match machine.durable().map(|database| database.open()).transpose()? {
            None | Some(DatabaseContent::Unreplicated) => 1,
            Some(DatabaseContent::Empty) => return Err(StartError::NothingToImport),
            // An interrupted import has committed its migrations together with its position.
            Some(DatabaseContent::Replicated(bytes)) => {
                let position = StoredPosition::from_bytes(&bytes).filter(StoredPosition::is_of_import);
                let position = position.ok_or(StartError::ForeignDatabase)?;
                check_version(position.index, position.apply_state.version(), supported)?;
                position.apply_state.version()
            }
        };
        for previous in stored_version..version {
            machine.migrate(previous + 1);
        }
        machine.adopt_new_rules();
        match machine.durable().and_then(|database| database.failure()) {
            Some(error) => Err(error.into()),
            None => Ok(Self { machine, version: version.max(stored_version) }),
        }
    }

    /// Returns the snapshot to install in `storage`, with these `members`. A database commits its position durably, and
    /// its snapshot has no bytes.
    ///
    /// # Errors
    /// The database fails.
    pub fn commit(
        mut self,
        storage: &impl Storage,
        members: Configuration,
    ) -> Result<(SnapshotMeta, FrozenState), StartError> {
        let placeholder = SnapshotMeta {
            // The snapshot must be newer than the remains of an interrupted import. And a server that joins may still
            // have a no-op at index 1, which it would mistake for this state.
            last_included_index: storage.last_index().next().max(LogIndex(2)),
            last_included_term: Term(1),
            digest: None,
            configuration: members,
            state: None,
            apply_state: ApplyState::of_version(self.version),
        };
        if let Some(database) = self.machine.durable() {
            database.commit(&StoredPosition::of_import(&placeholder, storage.incarnation()).to_bytes())?;
            database.flush()?;
            return Ok((placeholder, FrozenState::stream(|_| Ok(()))));
        }

        // The hash chain begins with this digest, so the hashes of all later entries depend on the imported data.
        let state = Some(self.machine.digest().comparable(self.machine.versions(), self.version));
        Ok((SnapshotMeta { digest: state, state, ..placeholder }, self.machine.snapshot()))
    }
}
