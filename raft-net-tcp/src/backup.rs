//! Backups of a running cluster: the newest snapshot of one server, and its entries after that.
//!
//! A backup is a file of frames, like a connection, so damage is detected. Each contains a [`BackupRecord`]:
//!
//! ```text
//!   Begin, Snapshot (a chunk) ..., Entries ..., End
//! ```

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use raft_core::{Entry, LogIndex, NodeId, Payload, SnapshotChunk, Storage as _, StorageError, Write, WriteId, WriteOp};
use raft_kv::{BlockLog, CodecError, FileDisk, Genesis};
use serde::{Deserialize, Serialize};

use crate::client::{Client, ClientError, ClientResponse};
use crate::codec;
use crate::config::draw_incarnation;
use crate::engine::{EngineError, RaftOptions, check_stopped};
use crate::frame::{self, CLIENT_FRAME_BYTES_MAX, FrameError, FrameKind, FrameReader};
use crate::protocol::{FetchedBlocks, RequestBody, ResponseBody};
use crate::repair::RecoveryContext;

#[derive(Debug, Serialize, Deserialize)]
enum BackupRecord {
    Begin { format: u32 },
    Snapshot(Box<SnapshotChunk>),
    Entries(Vec<Entry>),
    End { last: LogIndex },
}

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
    /// The directory of the restored server is in use.
    #[error("{} already exists: move it away, or choose another directory", dir.display())]
    Exists {
        /// The directory.
        dir: PathBuf,
    },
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

impl Client {
    /// Saves the state of the cluster in an empty file, and returns the last block of the backup. It contains all writes that
    /// were acknowledged before. Needs the rights of an [`operator`](Self::operator), and blocks the thread while it writes.
    pub async fn backup(&self, file: &File) -> Result<LogIndex, BackupError> {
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

    async fn copy_state(&mut self, file: &File) -> Result<LogIndex, BackupError> {
        // The answer does not matter. The server that gives it has applied all acknowledged writes.
        let ClientResponse { server, index, .. } = self.query(&[]).await?;
        let mut out = BufWriter::new(file);
        write(&mut out, &BackupRecord::Begin { format: FORMAT })?;
        let mut last = self.copy_snapshot(server, &mut out).await?;
        while last < index {
            let entries = match self.blocks(server, last.next(), index).await? {
                FetchedBlocks::Held { entries, .. } => entries,
                FetchedBlocks::Compacted { .. } => return Err(BackupError::Interrupted),
                FetchedBlocks::Behind { .. } | FetchedBlocks::Unable => return Err(BackupError::Unreadable { server }),
            };
            last = entries.last().map_or(index, |entry| entry.index);
            write(&mut out, &BackupRecord::Entries(entries))?;
        }
        write(&mut out, &BackupRecord::End { last })?;
        out.flush()?;
        file.sync_all()?;
        Ok(last)
    }

    /// Returns the last block of the snapshot, or 0 if there is none.
    async fn copy_snapshot(&mut self, server: NodeId, out: &mut BufWriter<&File>) -> Result<LogIndex, BackupError> {
        let (mut offset, mut index) = (0, None);
        loop {
            let response = self.ask_server(server, RequestBody::SnapshotChunk { offset }, self.deadline()).await?;
            let chunk = match response {
                ResponseBody::SnapshotChunk(Some(chunk)) => chunk,
                ResponseBody::SnapshotChunk(None) => return Ok(LogIndex(0)),
                _ => return Err(BackupError::Unreadable { server }),
            };
            let last = chunk.meta.last_included_index;
            if *index.get_or_insert(last) != last {
                return Err(BackupError::Interrupted);
            }
            offset = offset.saturating_add(chunk.data.len() as u64);
            let done = chunk.done;
            write(out, &BackupRecord::Snapshot(chunk))?;
            if done {
                return Ok(last);
            }
        }
    }
}

impl RaftOptions {
    /// Creates the files of this server from a backup. The server is then the only member of a new cluster. Returns the last
    /// block of the backup.
    ///
    /// # Errors
    /// The directory exists, the backup is incomplete, or another initial member runs or has a lower id. Nothing was
    /// changed.
    pub fn restore(&self, file: &mut File) -> Result<LogIndex, BackupError> {
        let first = self.initial_members.members().into_iter().min();
        if let Some(first) = first.filter(|first| *first != self.server.raft.id) {
            return Err(BackupError::NotFirst { first });
        }
        // Read everything once, before any file is created.
        read(file, |_| Ok(()))?;
        file.rewind()?;
        let mut context = self.recovery_context();
        check_stopped(&context.peers)?;
        let dir = context.dir.clone();
        if dir.exists() {
            return Err(BackupError::Exists { dir });
        }
        // An interrupted restore leaves no directory that a server could use.
        context.dir.add_extension("restoring");
        if context.dir.exists() {
            std::fs::remove_dir_all(&context.dir)?;
        }
        let last = restore_into(&context, file)?;
        std::fs::rename(&context.dir, &dir)?;
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(last)
    }
}

fn restore_into(context: &RecoveryContext, file: &mut File) -> Result<LogIndex, BackupError> {
    let open = |error| BackupError::Engine(EngineError::Open(error));
    let storage = |error: StorageError| open(error.into());
    let disk = FileDisk::open(&context.dir, || ()).map_err(|error| open(error.into()))?;
    let (Genesis { cluster, configuration }, incarnation) = (context.genesis.clone(), draw_incarnation());
    let mut log = BlockLog::create(disk, cluster, configuration, incarnation, context.options).map_err(open)?;
    let mut last_write = log.persisted().map_err(storage)?;
    let last = read(file, |record| {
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
    raft_core::force_new_cluster(&mut log, context.id, context.address.as_str()).map_err(storage)?;
    log.into_disk().shutdown().map_err(|error| open(error.into()))?;
    Ok(last)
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
        BackupRecord::Entries(mut entries) => {
            for entry in &mut entries {
                if !has_snapshot && matches!(entry.payload, Payload::StateDigest(_)) {
                    entry.payload = Payload::Noop;
                }
            }
            vec![WriteOp::Append { entries: entries.into(), digests: None }]
        }
        BackupRecord::Begin { .. } | BackupRecord::End { .. } => Vec::new(),
    }
}

fn write(out: &mut impl io::Write, record: &BackupRecord) -> Result<(), BackupError> {
    let mut bytes = Vec::new();
    if !frame::encode_into(FrameKind::Response, record, CLIENT_FRAME_BYTES_MAX, &mut bytes) {
        return Err(BackupError::Interrupted);
    }
    Ok(out.write_all(&bytes)?)
}

/// Returns the last block.
fn read(
    file: &mut File,
    mut handle: impl FnMut(BackupRecord) -> Result<(), BackupError>,
) -> Result<LogIndex, BackupError> {
    let mut frames = FrameReader::new(CLIENT_FRAME_BYTES_MAX);
    loop {
        while let Some(frame) = frames.next_frame()? {
            match codec::decode(frame.body)? {
                BackupRecord::Begin { format } if format != FORMAT => {
                    return Err(BackupError::Format { format });
                }
                BackupRecord::End { last } => return Ok(last),
                record => handle(record)?,
            }
        }
        let mut bytes = [0; 64 << 10];
        match file.read(&mut bytes)? {
            0 => return Err(BackupError::Damaged { what: "its end is missing".into() }),
            count => frames.read_buffer().extend_from_slice(bytes.get(..count).unwrap_or_default()),
        }
    }
}

impl From<FrameError> for BackupError {
    fn from(error: FrameError) -> Self {
        Self::Damaged { what: error.to_string() }
    }
}

impl From<CodecError> for BackupError {
    fn from(error: CodecError) -> Self {
        Self::Damaged { what: error.to_string() }
    }
}

const FORMAT: u32 = 1;

const ATTEMPTS_MAX: u32 = 3;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

const WRITE_PAUSE: Duration = Duration::from_millis(1);
