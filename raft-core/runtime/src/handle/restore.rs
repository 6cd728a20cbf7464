//! Prepares the storage of a stopped server, so that it begins a new cluster with old data. There are three ways:
//!
//! * A *restore* copies a backup into an empty storage.
//! * An *import* makes existing data the snapshot of an empty storage.
//! * A *forced recovery* keeps the server's own log, and drops the other members.
//!
//! Each makes this server the only member, and begins a new *lineage*: the log gets a new random identity, so that the
//! servers of the old cluster and of the new one refuse each other.
//!
//! A server must never start with a part of a backup (fault D16). So the first write of a restore or an import is a
//! marker: a vote in term 0, which no server casts. The last write replaces it. Every storage keeps a prefix of its
//! writes in a crash, so an incomplete one still has the marker, and a server refuses to start with it.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use raft_core::error::{RestoreError, SnapshotError, StorageError};
use raft_core::internals::{Import, force_new_cluster};
use raft_core::machine::{FrozenState, SnapshotReader};
use raft_core::storage::{HardState, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Bytes, Configuration, Entry, GroupId, LogIndex, Payload, StateMachine, Storage, Term};
use raft_typed::Replicated;

use crate::backup::file::{BackupSection, EndMark, damaged, has_known_chain, read};
use crate::backup::info::{Contents, open_backup};
use crate::backup::{BackupError, check_not_restoring, run_blocking};
use crate::error::{Cause, ServerError};
use crate::event_loop::thread::wait_for_dropped;
use crate::group::application::refuse_unreplicated;
use crate::handle::builder::Builder;
use crate::options::RaftOptions;
use crate::storage::{OpenStorage, StorageContext};

impl<A: Replicated, S: OpenStorage, T> Builder<A, S, T> {
    /// Creates the storage of this server from a [backup](crate::Raft::backup), and returns the last entry of the
    /// backup. At its next start, the server is the only member of a cluster with a new lineage. Add the others with
    /// empty storages.
    ///
    /// Stop all servers of the old cluster first, or two clusters will accept writes. The backup may come from another
    /// kind of storage. `initial` is needed for a test restore of the snapshot.
    ///
    /// # Errors
    /// The storage is not empty, the backup is incomplete or of another group or state machine, or another listed
    /// server has a lower id. Nothing was changed then. If a write fails, no server starts with the storage.
    ///
    /// # Cancel safety
    /// If the future is dropped, the restore may continue on its thread.
    pub async fn restore(self, path: impl AsRef<Path>, initial: A) -> Result<LogIndex, BackupError> {
        let Self { options, mut storage, .. } = self;
        let path = path.as_ref().to_owned();
        check_first(&options)?;
        // A server that this process has just dropped may still have the storage open.
        wait_for_dropped(&options, None).await;
        run_blocking(options.executor.clone(), move || {
            let backup = VerifiedBackup::open(&path, initial.machine())?;
            backup.check_group(options.group)?;
            backup.write(&mut storage, &options)
        })
        .await
    }

    /// Creates the storage of this server with `existing` as its first snapshot, of any size. At its next start, the
    /// server is the only member of a new cluster. Add the others with empty storages.
    ///
    /// `existing` has the type that [`start`](Self::start) takes. Like an initial state, it has version 1, and is
    /// migrated from there. A [`Database`](crate::Database) keeps its data, and gets its metadata rows. Afterwards, pass
    /// the same database to `start`, or an empty state if that is in memory.
    ///
    /// After a crash, repeat the import. No server starts with an incomplete one.
    ///
    /// # Errors
    /// The storage is [not empty](BackupError::NotEmpty), as after a complete import. Another listed server has a lower
    /// id. The database is empty, or belongs to a cluster. The state has no valid [snapshot](BackupError::Snapshot).
    ///
    /// # Cancel safety
    /// If the future is dropped, the import may continue on its thread.
    pub async fn import(self, existing: A) -> Result<(), BackupError> {
        let Self { options, mut storage, .. } = self;
        check_first(&options)?;
        wait_for_dropped(&options, None).await;
        run_blocking(options.executor.clone(), move || {
            let import =
                Import::prepare(existing.into_imported(), options.initial_version).map_err(ServerError::from)?;
            create_storage(&mut storage, &options, |opened| {
                let (meta, state) = import.commit(opened, alone(opened, &options)).map_err(ServerError::from)?;
                Ok(write_state(opened, &meta, state)?)
            })
        })
        .await
    }
}

impl<A, S: OpenStorage, T> Builder<A, S, T> {
    /// Makes this server, which must be stopped, the only member of its cluster, after a majority of the servers is
    /// lost for good. Returns its last entry, or `None` if it is already the only member. Later writes of the old
    /// cluster are lost.
    ///
    /// Stop all other servers first, or two clusters may accept writes.
    ///
    /// # Errors
    /// The storage is empty, or cannot be read or written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the recovery may continue on its thread.
    pub async fn force_new_cluster(self) -> Result<Option<LogIndex>, ServerError> {
        let Self { options, mut storage, .. } = self;
        options.check()?;
        wait_for_dropped(&options, None).await;
        run_blocking(options.executor.clone(), move || force_storage(&mut storage, &options)).await
    }
}

/// A backup that this program can restore.
pub(crate) struct VerifiedBackup {
    file: File,
    /// The last section of the file, as it was verified. It identifies the content.
    end: EndMark,
    /// The newest members in it.
    pub(crate) members: Configuration,
}

impl VerifiedBackup {
    /// Reads and checks the whole file. `machine` is used for a test restore of its snapshot.
    pub(crate) fn open(path: &Path, mut machine: impl StateMachine) -> Result<Self, BackupError> {
        refuse_unreplicated(&mut machine)?;
        let file = open_backup(path)?;
        let Contents { end, members, .. } = Contents::check(&file, &mut machine)?;
        Ok(Self { file, end, members })
    }

    /// Fails if the backup is of another group.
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

/// Carries out a forced recovery. Returns the last entry of the old cluster, or `None` if this server was already its
/// only member.
pub(crate) fn force_storage(
    open: &mut impl OpenStorage,
    options: &RaftOptions,
) -> Result<Option<LogIndex>, ServerError> {
    with_data(open, options, |storage| begin_lineage(storage, options))
}

/// Returns the last configuration in the storage: from the log if that has one, and otherwise from the snapshot.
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

/// Checks the options, and that this server is the listed one with the lowest id. If an operator restored the backup on
/// each server, each would become a cluster of its own.
fn check_first(options: &RaftOptions) -> Result<(), BackupError> {
    options.check()?;
    match options.members.iter().map(|(id, _)| *id).min() {
        Some(first) if first != options.id => Err(BackupError::NotFirst { first }),
        _ => Ok(()),
    }
}

/// Opens an empty storage, lets `fill` write the data, and begins a new lineage. The storage has the marker meanwhile.
fn create_storage<S: OpenStorage>(
    open: &mut S,
    options: &RaftOptions,
    fill: impl FnOnce(&mut S::Storage) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let context = StorageContext::new(options, Waker::noop().clone());
    let mut storage = open.begin_restore(&context).map_err(storage_error)?;
    // A storage that a server has used has a term. One in term 0 has at most the remains of an interrupted attempt.
    if storage.hard_state().map_err(storage_error)?.current_term > Term(0) {
        return Err(BackupError::NotEmpty);
    }

    let marker = HardState { voted_for: Some(options.id), ..HardState::default() };
    write(&mut storage, WriteOp::HardState(marker)).map_err(storage_error)?;
    fill(&mut storage)?;
    finish(&mut storage, options).map_err(storage_error)?;
    Ok(open.finish_restore(storage).map_err(storage_error)?)
}

/// Copies the snapshot and the entries of a backup into the storage. `verified` is the end mark from the earlier check.
fn write_backup(storage: &mut impl Storage, file: &File, verified: EndMark) -> Result<(), BackupError> {
    // The entries of a backup have fixed indexes, so they cannot follow those of an interrupted attempt.
    if storage.last_index() > LogIndex(0) {
        return Err(BackupError::NotEmpty);
    }
    // Whether the storage computes the same hashes for entries as the one from which the backup was made.
    let is_same_chain = verified.hash.is_some() && has_known_chain(storage);
    let end = read(file, |section| {
        let written = match section {
            BackupSection::Snapshot(chunk) => write_chunk(storage, chunk),
            BackupSection::Entries { entries, .. } => write_entries(storage, entries, is_same_chain),
            BackupSection::Begin { .. } | BackupSection::End(..) => Ok(()),
        };
        Ok(written.map_err(storage_error)?)
    })?;
    // This is the second pass over the file, and the check has only covered the first.
    if end == verified { Ok(()) } else { Err(damaged("it has changed during the restore")) }
}

/// Writes `state` as the snapshot of the storage, and verifies it. The user may delete the source after the import.
fn write_state(storage: &mut impl Storage, meta: &SnapshotMeta, state: FrozenState) -> Result<(), SnapshotError> {
    let mut written = 0;
    let mut append = |data: Bytes, done| {
        let chunk = SnapshotChunk { meta: meta.clone(), offset: written, data, done };
        written += chunk.data.len() as u64;
        write_chunk(storage, chunk.into()).map_err(|error| SnapshotError::Failed { what: error.to_string() })
    };
    let verify = state.write_to(&mut |data| append(data, false))?;
    // Only now is the end known, so an empty chunk marks it.
    append(Bytes::new(), true)?;

    let mut verified = 0;
    let mut stored = SnapshotReader::new(|| {
        let chunk = storage.snapshot_chunk(meta.last_included_index, verified, READ_BYTES);
        let chunk = chunk.map_err(RestoreError::new)?;
        verified += chunk.len() as u64;
        Ok(chunk)
    });
    Ok(verify(&mut stored)?)
}

/// Writes one chunk of a snapshot, and installs the snapshot after its last one.
fn write_chunk(storage: &mut impl Storage, mut chunk: Box<SnapshotChunk>) -> Result<(), StorageError> {
    // The snapshot must have a hash if and only if the new storage chains its entries by hashes. If the source had
    // none, the chain continues from the *genesis*, the hash before the first entry.
    let genesis = storage.digest(storage.first_index().prev())?;
    chunk.meta.digest = genesis.map(|genesis| chunk.meta.digest.unwrap_or(genesis));

    let index = chunk.meta.last_included_index;
    let done = chunk.done;
    write(storage, WriteOp::SnapshotChunk(chunk))?;
    if done { write(storage, WriteOp::InstallSnapshot { index, keep_from: None }) } else { Ok(()) }
}

/// Appends entries, with the hashes that this storage computes for them.
fn write_entries(storage: &mut impl Storage, mut entries: Vec<Entry>, is_same_chain: bool) -> Result<(), StorageError> {
    // A chain that begins at a snapshot continues the old one. Without a snapshot it begins at the genesis, which
    // depends on the cluster, so all hashes change.
    let keeps_hashes = is_same_chain && storage.first_index() > LogIndex(1);
    for entry in &mut entries {
        // A recorded digest of the state covers those hashes. With other hashes, a correct state would no longer match
        // it.
        if !keeps_hashes && matches!(entry.payload, Payload::StateDigest(_)) {
            entry.payload = Payload::Noop;
        }
    }

    // Each hash covers the previous one. All are `None` if the storage has no chain.
    let mut hash = storage.digest(storage.last_index())?;
    let link = |entry| {
        hash = hash.and_then(|previous| storage.link(&previous, entry));
        hash
    };
    let digests = entries.iter().map(link).collect::<Option<Arc<[_]>>>();
    write(storage, WriteOp::Append { entries: entries.into(), digests })
}

/// Appends a configuration that has only this server, with its address. The write of the new lineage then replaces the
/// marker, which completes the restore.
fn finish(storage: &mut impl Storage, options: &RaftOptions) -> Result<(), StorageError> {
    let last = storage.last_index();
    let payload = Payload::Configuration(alone(storage, options).to_bytes().into());
    let entry = Entry { index: last.next(), term: storage.term(last)?.next(), payload };
    // The last argument only matters for digest entries, and this is none.
    write_entries(storage, vec![entry], false)?;
    begin_lineage(storage, options).map(drop)
}

/// The configuration in which this server, with this storage, is the only member.
fn alone(storage: &impl Storage, options: &RaftOptions) -> Configuration {
    let alone = Configuration::new([options.id]).with_incarnation(options.id, storage.incarnation());
    match options.own_address() {
        Some(address) => alone.with_address(options.id, address),
        None => alone,
    }
}

/// Gives the log a new lineage with this server as its only member, and waits until that is durable. The result is as
/// for `force_storage`.
fn begin_lineage(storage: &mut impl Storage, options: &RaftOptions) -> Result<Option<LogIndex>, StorageError> {
    let first = storage.persisted()?.next();
    let unix = options.executor.unix_time();
    let address = options.own_address().unwrap_or_default();
    let last = force_new_cluster(storage, options.id, address, options.executor.random(), unix)?;
    // `force_new_cluster` has begun two writes.
    wait_until_durable(storage, first.next())?;
    Ok(last)
}

/// Writes, and blocks until the write is durable. This limits the memory for writes in progress.
fn write(storage: &mut impl Storage, op: WriteOp) -> Result<(), StorageError> {
    let id = storage.persisted()?.next();
    storage.write(Write { id, op })?;
    wait_until_durable(storage, id)
}

/// Blocks until this write is durable. It polls, because the storage was opened with a waker that does nothing.
fn wait_until_durable(storage: &mut impl Storage, id: WriteId) -> Result<(), StorageError> {
    while storage.persisted()? < id {
        std::thread::sleep(WRITE_PAUSE);
    }
    Ok(())
}

fn storage_error(cause: impl Into<Cause>) -> ServerError {
    ServerError::Storage(cause.into().into())
}

/// The size of a read when a snapshot is verified. It equals that of the written chunks.
const READ_BYTES: usize = 1 << 20;

/// The sleep between two polls of the storage. Each write may wait this much longer than necessary.
const WRITE_PAUSE: Duration = Duration::from_millis(1);
