//! The ways to begin a new cluster of one server with old data: a restore, an import, and a forced recovery.
//!
//! A server must never start with a part of a backup (fault D16). So the first write of a restore is a vote in term 0, which
//! no server casts, and the last write replaces it. A crash keeps a prefix of the writes, in every storage.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, SystemTime};

use raft_core::error::{SnapshotError, StorageError};
use raft_core::recovery::force_new_cluster;
use raft_core::replica::ApplyState;
use raft_core::storage::{HardState, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Bytes, Configuration, Entry, GroupId, LogIndex, Payload, StateMachine, Storage, Term};
use raft_typed::Replicated;

use crate::backup::file::{BackupSection, EndMark, damaged, has_known_chain, read};
use crate::backup::info::Contents;
use crate::backup::{BackupError, check_not_restoring, on_thread};
use crate::error::{Cause, ServerError};
use crate::event_loop::thread::wait_for_dropped;
use crate::handle::builder::Builder;
use crate::options::RaftOptions;
use crate::storage::{OpenStorage, StorageContext};

impl<A: Replicated, S: OpenStorage, T> Builder<A, S, T> {
    /// Creates the storage of this server from a [backup](crate::Raft::backup), and returns the last entry of the backup.
    /// At its next start, the server is the only member of a cluster with a new lineage. Add the others with empty storages.
    ///
    /// Stop all servers of the old cluster first (fault C7). The backup may come from another kind of storage. `initial` is
    /// needed for a trial restore of the snapshot.
    ///
    /// # Errors
    /// The storage is not empty, the backup is incomplete or of another group or state machine, or another listed server
    /// has a lower id. Nothing was changed then. If a write fails, no server starts with the storage.
    pub async fn restore(self, path: impl AsRef<Path>, initial: A) -> Result<LogIndex, BackupError> {
        let Self { options, mut storage, .. } = self;
        let path = path.as_ref().to_owned();
        check_first(&options)?;
        wait_for_dropped(options.id, None).await;
        on_thread(move || async move {
            let backup = VerifiedBackup::open(&path, initial.machine())?;
            backup.check_group(options.group)?;
            backup.write(&mut storage, &options)
        })
        .await
    }
}

impl<A, S: OpenStorage, T> Builder<A, S, T> {
    /// Like [`restore`](Self::restore), but for data from another system. The state of `machine` becomes a snapshot of entry 2,
    /// with its newest version and a log time of 0. The server must then start with the same type of state machine.
    ///
    /// # Errors
    /// As for a restore.
    pub async fn import(self, machine: impl StateMachine + Send + 'static) -> Result<(), BackupError> {
        let Self { options, mut storage, .. } = self;
        check_first(&options)?;
        wait_for_dropped(options.id, None).await;
        on_thread(move || async move {
            create_storage(&mut storage, &options, |opened| {
                Ok(write_state(opened, &options, &machine).map_err(storage_error)?)
            })
        })
        .await
    }

    /// Makes this server, which must be stopped, the only member of its cluster, after a majority of the servers is lost for
    /// good. Returns its last entry, or `None` if it is already the only member. Later writes of the old cluster are lost.
    ///
    /// Stop all other servers first (fault C7). See [`raft_core::recovery::force_new_cluster`].
    ///
    /// # Errors
    /// The storage is empty, or cannot be read or written.
    pub async fn force_new_cluster(self) -> Result<Option<LogIndex>, ServerError> {
        let Self { options, mut storage, .. } = self;
        options.check()?;
        wait_for_dropped(options.id, None).await;
        on_thread(move || async move { force_storage(&mut storage, &options) }).await
    }
}

/// A backup that this program can restore.
pub(crate) struct VerifiedBackup {
    file: File,
    end: EndMark,
    /// The newest members in it.
    pub(crate) members: Configuration,
}

impl VerifiedBackup {
    pub(crate) fn open(path: &Path, mut machine: impl StateMachine) -> Result<Self, BackupError> {
        let file = File::open(path)?;
        let Contents { end, members, .. } = Contents::check(&file, &mut machine)?;
        Ok(Self { file, end, members })
    }

    pub(crate) fn check_group(&self, expected: GroupId) -> Result<(), BackupError> {
        let found = self.end.group;
        if found == expected { Ok(()) } else { Err(BackupError::OtherGroup { found, expected }) }
    }

    /// Creates the storage, and returns the last entry of the backup.
    pub(crate) fn write(mut self, open: &mut impl OpenStorage, options: &RaftOptions) -> Result<LogIndex, BackupError> {
        self.file.rewind()?;
        create_storage(open, options, |storage| write_backup(storage, &self.file, self.end))?;
        Ok(self.end.last)
    }
}

/// Makes this server the only member of the storage's log.
pub(crate) fn force_storage(
    open: &mut impl OpenStorage,
    options: &RaftOptions,
) -> Result<Option<LogIndex>, ServerError> {
    with_data(open, options, |storage| begin_lineage(storage, options))
}

pub(crate) fn newest_members(open: &mut impl OpenStorage, options: &RaftOptions) -> Result<Configuration, ServerError> {
    with_data(open, options, |storage| match storage.configurations()?.pop() {
        Some((_, newest)) => Ok(newest),
        None => Ok(storage.snapshot_meta()?.configuration),
    })
}

/// Opens a storage that must have a log, and closes it after `work`.
fn with_data<S: OpenStorage, R>(
    open: &mut S,
    options: &RaftOptions,
    work: impl FnOnce(&mut S::Storage) -> Result<R, StorageError>,
) -> Result<R, ServerError> {
    let mut storage = open.open(&StorageContext::new(options, Waker::noop().clone())).map_err(storage_error)?;
    check_not_restoring(&storage)?;
    if storage.last_index() == LogIndex(0) {
        return Err(ServerError::NoData);
    }
    let result = work(&mut storage).map_err(storage_error)?;
    open.close(&mut storage);
    Ok(result)
}

fn check_first(options: &RaftOptions) -> Result<(), BackupError> {
    options.check()?;
    let other = options.members.iter().map(|(id, _)| *id).min().filter(|first| *first != options.id);
    other.map_or(Ok(()), |first| Err(BackupError::NotFirst { first }))
}

fn create_storage<S: OpenStorage>(
    open: &mut S,
    options: &RaftOptions,
    fill: impl FnOnce(&mut S::Storage) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let context = StorageContext::new(options, Waker::noop().clone());
    let mut storage = open.begin_restore(&context).map_err(storage_error)?;
    if storage.last_index() > LogIndex(0) || storage.hard_state().map_err(storage_error)?.current_term > Term(0) {
        return Err(BackupError::NotEmpty);
    }
    let marker = HardState { voted_for: Some(options.id), ..HardState::default() };
    write(&mut storage, WriteOp::HardState(marker)).map_err(storage_error)?;
    fill(&mut storage)?;
    finish(&mut storage, options).map_err(storage_error)?;
    Ok(open.finish_restore(storage).map_err(storage_error)?)
}

fn write_backup(storage: &mut impl Storage, file: &File, verified: EndMark) -> Result<(), BackupError> {
    let is_same_chain = verified.hash.is_some() && has_known_chain(storage);
    let end = read(file, |section| {
        let written = match section {
            BackupSection::Snapshot(chunk) => write_chunk(storage, chunk),
            BackupSection::Entries { entries, .. } => write_entries(storage, entries, is_same_chain),
            BackupSection::Begin { .. } | BackupSection::End(..) => Ok(()),
        };
        Ok(written.map_err(storage_error)?)
    })?;
    if end == verified { Ok(()) } else { Err(damaged("it has changed during the restore")) }
}

fn write_state(storage: &mut impl Storage, options: &RaftOptions, machine: &impl StateMachine) -> Result<(), Cause> {
    let state = Some(machine.digest());
    let meta = SnapshotMeta {
        // A server that joins may still have a no-op at index 1, and would mistake it for this state.
        last_included_index: LogIndex(2),
        last_included_term: Term(1),
        // So the hashes of all later entries depend on the imported data.
        digest: state,
        configuration: alone(storage, options),
        state,
        apply_state: ApplyState::of_version(machine.versions().newest),
    };
    let mut offset = 0_u64;
    let mut append = |data: Bytes, done| {
        let chunk = SnapshotChunk { meta: meta.clone(), offset, data, done };
        offset = offset.saturating_add(chunk.data.len() as u64);
        write_chunk(storage, chunk.into())
    };
    let failed = |error: StorageError| SnapshotError::Failed { what: error.to_string() };
    machine.snapshot().write_to(|data| append(data, false).map_err(failed))?;
    Ok(append(Bytes::new(), true)?)
}

fn write_chunk(storage: &mut impl Storage, mut chunk: Box<SnapshotChunk>) -> Result<(), StorageError> {
    // The snapshot has a hash if and only if the new storage has a chain.
    chunk.meta.digest = storage.digest(LogIndex(0))?.map(|genesis| chunk.meta.digest.unwrap_or(genesis));
    let index = chunk.meta.last_included_index;
    let done = chunk.done;
    write(storage, WriteOp::SnapshotChunk(chunk))?;
    if done { write(storage, WriteOp::InstallSnapshot { index, keep_from: None }) } else { Ok(()) }
}

/// The entries keep their hashes only after a snapshot, because the genesis depends on the cluster. Otherwise the digests of
/// the state in the log, which cover hashes, are no longer valid.
fn write_entries(storage: &mut impl Storage, mut entries: Vec<Entry>, is_same_chain: bool) -> Result<(), StorageError> {
    let keeps_hashes = is_same_chain && storage.first_index() > LogIndex(1);
    for entry in &mut entries {
        if !keeps_hashes && matches!(entry.payload, Payload::StateDigest(_)) {
            entry.payload = Payload::Noop;
        }
    }
    let mut hash = storage.digest(storage.last_index())?;
    let link = |entry| {
        hash = hash.and_then(|previous| storage.link(&previous, entry));
        hash
    };
    let digests = entries.iter().map(link).collect::<Option<Arc<[_]>>>();
    write(storage, WriteOp::Append { entries: entries.into(), digests })
}

/// Appends a configuration with the address of this server. The write of the new lineage then completes the restore.
fn finish(storage: &mut impl Storage, options: &RaftOptions) -> Result<(), StorageError> {
    let last = storage.last_index();
    let payload = Payload::Configuration(alone(storage, options).to_bytes().into());
    let entry = Entry { index: last.next(), term: storage.term(last)?.next(), payload };
    write_entries(storage, vec![entry], false)?;
    begin_lineage(storage, options).map(drop)
}

fn alone(storage: &impl Storage, options: &RaftOptions) -> Configuration {
    let alone = Configuration::new([options.id]).with_incarnation(options.id, storage.incarnation());
    match options.own_address() {
        Some(address) => alone.with_address(options.id, address),
        None => alone,
    }
}

fn begin_lineage(storage: &mut impl Storage, options: &RaftOptions) -> Result<Option<LogIndex>, StorageError> {
    let first = storage.persisted()?.next();
    let unix = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let last = force_new_cluster(storage, options.id, options.own_address().unwrap_or_default(), rand::random(), unix)?;
    wait_until_durable(storage, first.next())?;
    Ok(last)
}

/// Waits for the write, which limits the memory for writes in progress.
fn write(storage: &mut impl Storage, op: WriteOp) -> Result<(), StorageError> {
    let id = storage.persisted()?.next();
    storage.write(Write { id, op })?;
    wait_until_durable(storage, id)
}

fn wait_until_durable(storage: &mut impl Storage, id: WriteId) -> Result<(), StorageError> {
    while storage.persisted()? < id {
        std::thread::sleep(WRITE_PAUSE);
    }
    Ok(())
}

fn storage_error(cause: impl Into<Cause>) -> ServerError {
    ServerError::Storage(cause.into().into())
}

const WRITE_PAUSE: Duration = Duration::from_millis(1);
