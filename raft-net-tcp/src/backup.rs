//! Backups of a running cluster: the newest snapshot of one server, and its entries after that.
//!
//! A backup is verified after it is written, and again before a restore creates any file (fault D16). `backup/file.rs` has the
//! format and the checks.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Seek as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use raft_core::{
    Configuration, Digest, LogIndex, NodeId, Payload, RestoreError, SnapshotMeta, StateMachine, Storage as _,
    StorageError, UnreadableEntry, Write, WriteId, WriteOp, check_entry,
};
use raft_kv::BlockLog;

use crate::client::{Client, ClientError, ClientResponse};
use crate::config::draw_incarnation;
use crate::engine::{EngineError, RaftOptions, check_stopped};
use crate::protocol::{FetchedBlocks, RequestBody, ResponseBody};
use crate::repair::RecoveryContext;

mod file;

use file::{BackupRecord, BackupWriter, EndMark, damaged, read};

/// Why a backup cannot be created or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file, or the directory of the server, cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is damaged or incomplete.
    #[error("the file is not a complete backup: {what}")]
    Damaged {
        /// The reason.
        what: String,
    },
    /// Another release wrote the file.
    #[error("the backup has format {format}: restore it with the release that wrote it")]
    Format {
        /// The format.
        format: u32,
    },
    /// No server has responded in time.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The server has compacted its log during the backup.
    #[error("the server has compacted its log meanwhile: try again")]
    Interrupted,
    /// The server cannot read its files, or has halted.
    #[error("server {server} cannot read its files: see its log")]
    Unreadable {
        /// The server.
        server: NodeId,
    },
    /// The storage of the server computes no hashes, so its blocks cannot be verified.
    #[error("server {server} keeps no hash chain: back up its storage by other means")]
    NoChain {
        /// The server.
        server: NodeId,
    },
    /// A backup never replaces a file.
    #[error("the file already exists: choose another name")]
    Exists,
    /// The state machine cannot restore the snapshot in the backup.
    #[error("{0}. Restore the backup with the application and the release that wrote it")]
    OtherMachine(#[from] RestoreError),
    /// The state machine cannot decode an entry in the backup.
    #[error(
        "entry {} cannot be decoded ({}). Restore the backup with the application and the release that wrote it",
        .0.index, .0.what
    )]
    OtherCommands(UnreadableEntry),
    /// Each restored server is a cluster of its own, so only the initial member with the lowest id may be restored.
    #[error("restore the backup on server {first} only. The other servers then join it with empty directories")]
    NotFirst {
        /// The server to restore.
        first: NodeId,
    },
    /// The new files cannot be written.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// A backup under a temporary name. Dropping this deletes the file, unless it has been renamed.
struct IncompleteFile(PathBuf);

impl Client {
    /// Saves the state of the cluster in a new file, and returns the last block of the backup. It contains all writes that
    /// were acknowledged before. Needs the rights of an [`operator`](Self::operator), and blocks the thread while it writes.
    ///
    /// Only the owner can read the file. It gets its name after it has been read back and verified.
    pub async fn backup(&self, path: &Path) -> Result<LogIndex, BackupError> {
        if path.try_exists()? {
            return Err(BackupError::Exists);
        }
        let incomplete = IncompleteFile(path.with_added_extension(format!("incomplete-{:x}", rand::random::<u32>())));
        let mut file = create_private(&incomplete.0)?;
        self.copy_with_retries(&file).await?;
        file.sync_all()?;
        file.rewind()?;
        let end = read(&file, |_| Ok(()))?;
        // Reserves the name, because a rename would replace a file that was created meanwhile.
        create_private(path)?;
        std::fs::rename(&incomplete.0, path)?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(end.last)
    }

    async fn copy_with_retries(&self, file: &File) -> Result<(), BackupError> {
        let mut client = self.operator();
        client.options.attempt_max = client.options.deadline;
        let mut attempts = 1;
        loop {
            match client.copy_state(file).await {
                // A new snapshot may have replaced the old one meanwhile.
                Err(
                    BackupError::Interrupted
                    | BackupError::Unreadable { .. }
                    | BackupError::Client(ClientError::Timeout { .. }),
                ) if attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
            file.set_len(0)?;
            (&*file).rewind()?;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn copy_state(&mut self, file: &File) -> Result<(), BackupError> {
        // The answer does not matter. The server that gives it has applied all acknowledged writes.
        let ClientResponse { server, index, hash, .. } = self.query(&[]).await?;
        let mut out = BackupWriter::begin(BufWriter::new(file))?;
        let chained = |hash: Option<Digest>| hash.ok_or(BackupError::NoChain { server });
        let mut last = match self.copy_snapshot(server, &mut out).await? {
            Some(meta) if meta.last_included_index > index => {
                return out.finish(meta.last_included_index, chained(meta.digest)?);
            }
            meta => meta.map_or(LogIndex(0), |meta| meta.last_included_index),
        };
        let hash = chained(hash)?;
        while last < index {
            let (entries, previous) = match self.blocks(server, last.next(), index).await? {
                FetchedBlocks::Held { entries, previous: Some(previous), .. } => (entries, previous),
                FetchedBlocks::Compacted { .. } => return Err(BackupError::Interrupted),
                _ => return Err(BackupError::Unreadable { server }),
            };
            last = entries.last().ok_or(BackupError::Unreadable { server })?.index;
            out.write(&BackupRecord::Entries { previous, entries })?;
        }
        out.finish(index, hash)
    }

    /// Returns `None` if the server has no snapshot.
    async fn copy_snapshot(
        &mut self,
        server: NodeId,
        out: &mut BackupWriter<BufWriter<&File>>,
    ) -> Result<Option<SnapshotMeta>, BackupError> {
        let (mut offset, mut meta) = (0, None);
        loop {
            let response = self.ask_server(server, RequestBody::SnapshotChunk { offset }, self.deadline()).await?;
            let chunk = match response {
                ResponseBody::SnapshotChunk(Some(chunk)) => chunk,
                ResponseBody::SnapshotChunk(None) if meta.is_none() => return Ok(None),
                _ => return Err(BackupError::Unreadable { server }),
            };
            if *meta.get_or_insert_with(|| chunk.meta.clone()) != chunk.meta {
                return Err(BackupError::Interrupted);
            }
            offset = offset.saturating_add(chunk.data.len() as u64);
            let done = chunk.done;
            out.write(&BackupRecord::Snapshot(chunk))?;
            if done {
                return Ok(meta);
            }
        }
    }
}

impl RaftOptions {
    /// Creates the files of this server from a backup. The server is then the only member of a new cluster. Returns the last
    /// block of the backup. `machine` is a state machine in its initial state, for a trial restore of the snapshot.
    ///
    /// # Errors
    /// The directory is not empty, the backup is incomplete or of another state machine, another initial member has a
    /// lower id, or an initial member or a member in the backup runs. Nothing was changed then. If a write fails, no server
    /// starts in the directory until a restore succeeds.
    pub fn restore(&self, backup: &Path, machine: impl StateMachine) -> Result<LogIndex, BackupError> {
        self.check()?;
        let first = self.initial_members.members().into_iter().min();
        if let Some(first) = first.filter(|first| *first != self.server.raft.id) {
            return Err(BackupError::NotFirst { first });
        }
        let mut file = File::open(backup)?;
        let (end, newest) = verify(&file, machine)?;
        file.rewind()?;
        let context = self.recovery_context();
        check_stopped(&context.peers, &self.assume_stopped)?;
        if let Some(newest) = newest {
            let mut members = context.clone().with_addresses(&newest, &self.server.moved).peers;
            members.retain(|id, address| context.peers.get(id) != Some(address));
            check_stopped(&members, &self.assume_stopped)?;
        }
        restore_into(&context, &file, end)?;
        Ok(end.last)
    }
}

/// Checks the file, decodes its entries and restores its snapshot, as a server does when it starts. Also returns the newest
/// configuration in the file.
fn verify<M: StateMachine>(file: &File, mut machine: M) -> Result<(EndMark, Option<Configuration>), BackupError> {
    let (mut meta, mut state, mut newest) = (None, Vec::new(), None);
    let end = read(file, |record| {
        match record {
            BackupRecord::Snapshot(chunk) => {
                state.extend_from_slice(&chunk.data);
                newest = Some(chunk.meta.configuration.clone());
                meta = Some(chunk.meta);
            }
            BackupRecord::Entries { entries, .. } => {
                for entry in &entries {
                    check_entry::<M>(entry).map_err(BackupError::OtherCommands)?;
                    if let Payload::Configuration(bytes) = &entry.payload {
                        newest = Configuration::from_bytes(bytes);
                    }
                }
            }
            BackupRecord::Begin { .. } | BackupRecord::End(_) => {}
        }
        Ok(())
    })?;
    if let Some(meta) = meta {
        machine.restore(&state)?;
        if meta.state != Some(machine.digest()) {
            return Err(RestoreError { what: "the restored state has another digest".into() }.into());
        }
    }
    Ok((end, newest))
}

fn restore_into(context: &RecoveryContext, file: &File, verified: EndMark) -> Result<(), BackupError> {
    let open = |error| BackupError::Engine(EngineError::Open(error));
    let storage = |error: StorageError| open(error.into());
    let (genesis, incarnation) = (context.genesis.clone(), draw_incarnation());
    let mut log = BlockLog::begin_restore(&context.dir, genesis, incarnation, context.options).map_err(open)?;
    let mut last_write = log.persisted().map_err(storage)?;
    let end = read(file, |record| {
        let has_snapshot = log.snapshot_meta().map_err(storage)?.last_included_index > LogIndex(0);
        for op in operations(record, has_snapshot) {
            last_write = WriteId(last_write.0.saturating_add(1));
            log.write(Write { id: last_write, op }).map_err(storage)?;
            // Limits the memory for writes in progress.
            while log.persisted().map_err(storage)? < last_write {
                sleep(WRITE_PAUSE);
            }
        }
        Ok(())
    })?;
    if end != verified {
        return Err(damaged("it has changed during the restore"));
    }
    raft_core::force_new_cluster(&mut log, context.id, context.address.as_str(), rand::random()).map_err(storage)?;
    log.finish_restore().map_err(open)
}

/// Without a snapshot, all blocks get other hashes, because the first one depends on the cluster. Then the digests of the state
/// in the log, which cover hashes, are no longer valid.
fn operations(record: BackupRecord, has_snapshot: bool) -> Vec<WriteOp> {
    match record {
        BackupRecord::Snapshot(chunk) => {
            let (index, done) = (chunk.meta.last_included_index, chunk.done);
            let install = done.then_some(WriteOp::InstallSnapshot { index, keep_from: None });
            [WriteOp::SnapshotChunk(chunk)].into_iter().chain(install).collect()
        }
        BackupRecord::Entries { mut entries, .. } => {
            for entry in &mut entries {
                if !has_snapshot && matches!(entry.payload, Payload::StateDigest(_)) {
                    entry.payload = Payload::Noop;
                }
            }
            vec![WriteOp::Append { entries: entries.into(), digests: None }]
        }
        BackupRecord::Begin { .. } | BackupRecord::End(_) => Vec::new(),
    }
}

fn create_private(path: &Path) -> Result<File, BackupError> {
    let created = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
    created
        .map_err(|error| if error.kind() == io::ErrorKind::AlreadyExists { BackupError::Exists } else { error.into() })
}

impl Drop for IncompleteFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

const ATTEMPTS_MAX: u32 = 3;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

const WRITE_PAUSE: Duration = Duration::from_millis(1);
