//! Restores a backup into a block log, after checking that the old servers have stopped.

use std::path::Path;

use raft_core::{LogIndex, StateMachine};
use raft_kv::{BlockLog, FileDisk};
use raft_runtime::{BackupError, Cause, OpenStorage, Raft, Raw, StorageContext, configuration_in_backup};

use crate::engine::{EngineError, RaftOptions, check_stopped};
use crate::repair::RecoveryContext;

struct RestoredFiles(RecoveryContext);

impl RaftOptions {
    /// Creates the files of this server from a backup. The server is then the only member of a new cluster. Returns the last
    /// block of the backup. `machine` is a state machine in its initial state, for a trial restore of the snapshot.
    ///
    /// # Errors
    /// The directory is not empty, the backup is incomplete or of another state machine, another initial member has a
    /// lower id, or an initial member or a member in the backup runs. Nothing was changed then. If a write fails, no server
    /// starts in the directory until a restore succeeds.
    pub fn restore<M>(&self, backup: &Path, machine: M) -> Result<LogIndex, BackupError>
    where
        M: StateMachine + Clone + Send + Sync + 'static,
    {
        let refused = |error: EngineError| BackupError::Request(error.into());
        self.check().map_err(refused)?;
        let (context, members) = (self.recovery_context(), self.initial_members.members());
        // The restore refuses any other server.
        if members.iter().min().is_none_or(|first| *first == context.id) {
            let newest = configuration_in_backup(backup)?;
            check_stopped(&context.peers, &self.assume_stopped).map_err(refused)?;
            if let Some(newest) = newest {
                let mut members = context.clone().with_addresses(&newest, &self.server.moved).peers;
                members.retain(|id, address| context.peers.get(id) != Some(address));
                check_stopped(&members, &self.assume_stopped).map_err(refused)?;
            }
        }
        let mut options = raft_runtime::RaftOptions::new(context.id, members.into_iter().map(|id| (id, "")));
        options.address = Some(context.address.to_string());
        let restore = Raft::builder(options).storage(RestoredFiles(context)).restore(backup, Raw(machine));
        tokio::runtime::Builder::new_current_thread().build()?.block_on(restore)
    }
}

impl OpenStorage for RestoredFiles {
    type Storage = BlockLog<FileDisk>;

    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        Ok(BlockLog::begin_restore(&self.0.dir, self.0.genesis.clone(), context.incarnation, self.0.options)?)
    }

    fn finish_restore(&mut self, log: Self::Storage) -> Result<(), Cause> {
        Ok(log.finish_restore()?)
    }
}
