//! Backups of a running cluster: a snapshot from one server, and its entries after that.
//!
//! This file copies these from a [`BackupSource`], which is a local server or a remote client. It first fixes the *end
//! mark*: the entry that the backup must reach. It then copies the snapshot chunk by chunk, and the entries up to the
//! mark. The server keeps running, and may replace its snapshot meanwhile. The copy to a file then begins again.
//!
//! The snapshot is the installed one, unless the state machine provides a fresh state, which needs no entries after it
//! (`inbox/backup_snapshot.rs`).
//!
//! An incomplete backup must never pass for a complete one (fault D16). So the file gets its name only after it has
//! been read back and verified, and a restore verifies it again before it opens the storage. `backup/file.rs` has the
//! format and the checks, `backup/info.rs` reads it without a server, and `handle/restore.rs` restores it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_core::error::{Fault, RestoreError, SnapshotError, UnreadableEntry};
use raft_core::storage::{HardState, SnapshotChunk, SnapshotMeta};
use raft_core::{Configuration, Digest, Entry, GroupId, LogIndex, NodeId, Storage, Term};
use tokio::sync::oneshot;

use crate::error::{Cause, ServerError};
use crate::executor::Executor;
use crate::system;
use crate::threads::{new_runtime, outside_runtime};

pub(crate) mod directory;
pub(crate) mod file;
pub(crate) mod info;

use file::{BackupSection, BackupWriter, EndMark, StreamEncoder};
use info::BackupInfo;

/// A server whose snapshot and log can be copied. [`Raft::backup`](crate::Raft::backup) reads its own server. Implement
/// this trait only for a remote client.
///
/// The methods run on a thread of their own, within a new Tokio runtime.
pub trait BackupSource: Send + Sized + 'static {
    /// The group that is copied.
    fn group(&self) -> GroupId;

    /// Begins an attempt with a linearizable read. Returns an entry that the read includes, and its hash if the storage
    /// chains its entries by [`Digest::link`]. The other methods then read from the same server.
    fn begin(&mut self) -> impl Future<Output = Result<(LogIndex, Option<Digest>), BackupError>>;

    /// Begins the attempt after [`begin`](Self::begin) has failed. Returns the last entry that a server without a
    /// leader, or one that a panic blocks, has applied, and its hash. `None` if there is no such server or entry. The
    /// backup ends there, because later entries could revoke the permission for it.
    fn begin_without_leader(&mut self) -> impl Future<Output = Option<(LogIndex, Option<Digest>)>>;

    /// Returns a chunk of the server's snapshot, or `None` if there is no snapshot. It is empty and not `done` while
    /// the server still writes the snapshot.
    fn snapshot_chunk(&mut self, offset: u64) -> impl Future<Output = Result<Option<SnapshotChunk>, BackupError>>;

    /// Returns the hash of the entry before `first`, and the entries from `first` on: at least one, and none after
    /// `last`.
    fn entries(
        &mut self,
        first: LogIndex,
        last: LogIndex,
    ) -> impl Future<Output = Result<(Option<Digest>, Vec<Entry>), BackupError>>;

    /// Writes a backup to a new file, like [`Raft::backup`](crate::Raft::backup).
    fn save(self, path: &Path) -> impl Future<Output = Result<BackupInfo, BackupError>> + Send {
        let path = path.to_owned();
        on_thread(Executor::Threads, move || save(self, path))
    }

    /// Writes a backup to `out`, which may block. A stream cannot begin again, so this makes only one attempt. After
    /// any error but [`BackupError::MayBeOld`], discard the output.
    fn write_to(
        self,
        out: impl Write + Send + 'static,
    ) -> impl Future<Output = Result<BackupInfo, BackupError>> + Send {
        on_thread(Executor::Threads, move || write_stream(self, out))
    }
}

/// Why a backup cannot be created or restored, or a state imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file cannot be read or written.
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
    /// A request to the server has failed. The cause is an [`Error`](crate::Error), or the error of a remote client.
    #[error(transparent)]
    Request(Cause),
    /// The server has compacted its log during the backup.
    #[error("the server has compacted its log meanwhile: try again")]
    Interrupted,
    /// The server cannot read its storage, or has halted.
    #[error("server {server} cannot read its files: see its log")]
    Unreadable {
        /// The server.
        server: NodeId,
    },
    /// The file exists. A backup never replaces one.
    #[error("the file already exists: choose another name")]
    Exists,
    /// The state machine cannot restore the snapshot in the backup.
    #[error("{0}. Restore the backup with the application and the release that wrote it")]
    OtherMachine(#[from] RestoreError),
    /// The state machine has restored the snapshot in the backup, but not the state that it describes.
    #[error(
        "the restored state has another digest: restore the backup with the application and the release that wrote it"
    )]
    OtherDigest,
    /// An entry in the backup cannot be applied.
    #[error(transparent)]
    Replay(Fault),
    /// The state machine cannot decode an entry in the backup.
    #[error(
        "entry {} cannot be decoded ({}). Restore the backup with the application and the release that wrote it",
        .0.index, .0.what
    )]
    OtherCommands(UnreadableEntry),
    /// The backup was made of another group.
    #[error(
        "the backup is of group {found}, not of group {expected}: check the file. `Host::restore_as` gives it another id"
    )]
    OtherGroup {
        /// The group in the backup.
        found: GroupId,
        /// The group that was to be restored.
        expected: GroupId,
    },
    /// This is not the listed server with the lowest id. Each restored server is a cluster of its own, so only that one
    /// may be restored.
    #[error("restore or import on server {first} only. The other servers then join it with empty directories")]
    NotFirst {
        /// The server to restore.
        first: NodeId,
    },
    /// The storage has data. A restore or an import never replaces any.
    #[error("the storage is not empty. If an earlier call was complete, start the server; otherwise use a new storage")]
    NotEmpty,
    /// The snapshot of an imported state cannot be written, or is not read back to the same state.
    #[error("the state cannot be imported: {0}")]
    Snapshot(#[from] SnapshotError),
    /// The options are invalid, or the new storage cannot be written.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The server has a leader, but hasn't applied all committed entries in time. That's common on a new member.
    #[error(
        "server {server} is still catching up, and has only applied the log up to entry {applied}: try again when it \
         is ready, or take the backup on another server"
    )]
    CatchingUp {
        /// The server.
        server: NodeId,
        /// The last entry that it has applied.
        applied: LogIndex,
    },
    /// The backup is complete and has been kept, but it [may be old](BackupInfo::may_be_old). If the cluster doesn't
    /// recover, it may still be the best one that you can get.
    #[error(
        "the backup was saved up to entry {}, but it may lack acknowledged writes, because there is no leader or a \
         panic blocks the server: take another one once the cluster works",
        .0.last
    )]
    MayBeOld(Box<BackupInfo>),
    /// The backup of many groups lacks some of them, or has files that may be old.
    #[error("{}", directory::describe(.failed, .kept_in.as_deref()))]
    Groups {
        /// The error of each such group.
        failed: BTreeMap<GroupId, BackupError>,
        /// The directory with the files that were saved, if there are any.
        kept_in: Option<PathBuf>,
    },
}

/// A backup under a temporary name. Dropping this deletes the file, unless it has been renamed.
struct IncompleteFile(PathBuf);

/// Refuses a storage whose restore was interrupted. A restore marks it with a vote in term 0, which no server casts.
pub(crate) fn check_not_restoring(storage: &impl Storage) -> Result<(), ServerError> {
    match storage.hard_state() {
        Ok(HardState { current_term: Term(0), voted_for: Some(_), .. }) => Err(ServerError::RestoreInterrupted),
        // The caller reads the hard state again, and handles an error.
        _ => Ok(()),
    }
}

/// Writes a backup under a temporary name, verifies it, and renames it to `path`.
pub(crate) async fn save(mut source: impl BackupSource, path: PathBuf) -> Result<BackupInfo, BackupError> {
    // Fail before the long copy. The check that counts comes at the end.
    if path.try_exists()? {
        return Err(BackupError::Exists);
    }

    let incomplete = IncompleteFile(path.with_added_extension(format!("incomplete-{:x}", rand::random::<u32>())));
    let mut file = create_private(&incomplete.0)?;
    copy_with_retries(&mut source, &file).await?;
    file.sync_all()?;

    // Reading the file back verifies it.
    file.rewind()?;
    let info = BackupInfo::of_file(&file)?;

    // Reserves the name, because a rename would replace a file that was created meanwhile.
    create_private(&path)?;
    std::fs::rename(&incomplete.0, &path)?;
    sync_parent(&path)?;
    unless_old(info)
}

/// Makes a new name durable.
fn sync_parent(path: &Path) -> io::Result<()> {
    // The parent of a bare file name is an empty path.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    system::sync_dir(parent.unwrap_or(Path::new(".")))
}

/// Writes a whole backup into the empty `file`. Begins again if the source fails during the copy, up to `ATTEMPTS_MAX`
/// attempts.
async fn copy_with_retries(source: &mut impl BackupSource, mut file: &File) -> Result<(), BackupError> {
    let mut attempts = 1;
    loop {
        let end = find_end(source).await?;
        let mut out = BackupWriter::begin(BufWriter::new(file))?;
        let copied = copy_state(source, end, async |section| out.write(&section)).await;
        match copied.and_then(|end| out.finish(end)) {
            // The server may have replaced the snapshot meanwhile, so the next attempt may succeed. It cannot continue
            // this one, because the parts would not fit together.
            Err(BackupError::Interrupted | BackupError::Unreadable { .. } | BackupError::Request(_))
                if attempts < ATTEMPTS_MAX =>
            {
                attempts += 1;
            }
            result => return result,
        }

        file.set_len(0)?;
        file.rewind()?;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Writes a whole backup to `out`. Its end mark follows only if all sections have passed the checks of the encoder.
async fn write_stream(mut source: impl BackupSource, mut out: impl Write) -> Result<BackupInfo, BackupError> {
    let end = find_end(&mut source).await?;
    let mut encoder = StreamEncoder::new()?;
    let mut members = Configuration::new([]);
    let write = async |section: BackupSection| {
        if let Some(newer) = section.newest_members() {
            members = newer;
        }
        Ok(out.write_all(&encoder.encode(&section)?)?)
    };
    let end = copy_state(&mut source, end, write).await?;

    let (last_part, checksum) = encoder.finish(end)?;
    out.write_all(&last_part)?;
    out.write_all(&checksum.0)?;
    out.flush()?;
    unless_old(BackupInfo { group: end.group, last: end.last, members, may_be_old: end.may_be_old })
}

/// Returns the result for a complete backup. A caller that only checks for an error must not rely on an old one.
fn unless_old(info: BackupInfo) -> Result<BackupInfo, BackupError> {
    if info.may_be_old { Err(BackupError::MayBeOld(info.into())) } else { Ok(info) }
}

/// Begins an attempt, and returns the entry that it must reach.
pub(crate) async fn find_end(source: &mut impl BackupSource) -> Result<EndMark, BackupError> {
    let ((last, hash), may_be_old) = match source.begin().await {
        Ok(confirmed) => (confirmed, false),
        // An operator needs a backup most when the majority is gone. Without a leader no read can be confirmed, so the
        // backup has only what this server has applied.
        Err(error) => match source.begin_without_leader().await {
            Some(applied) => (applied, true),
            None => return Err(error),
        },
    };
    Ok(EndMark { group: source.group(), last, hash, may_be_old })
}

/// Passes the snapshot and the entries after it to `write`, at least up to `end`. Returns the actual end, which is
/// later if the snapshot is.
pub(crate) async fn copy_state(
    source: &mut impl BackupSource,
    end: EndMark,
    mut write: impl AsyncFnMut(BackupSection) -> Result<(), BackupError>,
) -> Result<EndMark, BackupError> {
    let mut last = match copy_snapshot(source, &mut write).await? {
        // The server has taken a snapshot since `end` was chosen. It covers all that the backup needs.
        Some(meta) if meta.last_included_index > end.last => {
            return Ok(EndMark { last: meta.last_included_index, hash: meta.digest, ..end });
        }
        Some(meta) => meta.last_included_index,
        None => LogIndex(0),
    };

    while last < end.last {
        let (previous, entries) = source.entries(last.next(), end.last).await?;
        // Without an entry, this loop would never end.
        last = entries.last().ok_or(BackupError::Interrupted)?.index;
        write(BackupSection::Entries { previous, entries }).await?;
    }
    Ok(end)
}

/// Passes all chunks of the server's snapshot to `write`. Returns its description, or `None` if there is no snapshot.
async fn copy_snapshot(
    source: &mut impl BackupSource,
    write: &mut impl AsyncFnMut(BackupSection) -> Result<(), BackupError>,
) -> Result<Option<SnapshotMeta>, BackupError> {
    let mut chunk = loop {
        match source.snapshot_chunk(0).await? {
            None => return Ok(None),
            Some(chunk) if chunk.done || !chunk.data.is_empty() => break chunk,
            // The server is still writing the snapshot.
            Some(_) => tokio::time::sleep(SNAPSHOT_PAUSE).await,
        }
    };

    let meta = chunk.meta.clone();
    loop {
        let end = chunk.offset.saturating_add(chunk.data.len() as u64);
        let done = chunk.done;
        write(BackupSection::Snapshot(chunk.into())).await?;
        if done {
            return Ok(Some(meta));
        }
        chunk = match source.snapshot_chunk(end).await? {
            Some(next) if next.meta == meta => next,
            // The server has replaced the snapshot.
            _ => return Err(BackupError::Interrupted),
        };
    }
}

/// Runs an async task that also blocks, such as on files, on a new thread with its own runtime. If the caller drops
/// this future, the task ends at its next `await`.
pub(crate) async fn on_thread<T: Send + 'static, E: From<io::Error> + From<ServerError> + Send + 'static, F>(
    executor: Executor,
    task: impl FnOnce() -> F + Send + 'static,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>> + 'static,
{
    let (mut sender, result) = oneshot::channel();
    let run = async move |sender: &mut oneshot::Sender<_>| {
        tokio::select! {
            biased;
            () = sender.closed() => Err(ServerError::ShutDown.into()),
            result = task() => result,
        }
    };
    if let Executor::Virtual(time) = executor {
        // A paused clock would not wait for a thread, so timeouts would expire while it works.
        time.spawn(async move || {
            let result = run(&mut sender).await;
            drop(sender.send(result));
        });
    } else {
        std::thread::Builder::new().name("raft-backup".into()).spawn(move || {
            let result = new_runtime().map_err(E::from).and_then(|runtime| runtime.block_on(run(&mut sender)));
            drop(sender.send(result));
        })?;
    }

    // The thread drops the sender without a result only if it panics.
    result.await.unwrap_or_else(|_| Err(ServerError::Panicked.into()))
}

/// Like [`on_thread`], for work that only blocks, and may call a database.
pub(crate) async fn run_blocking<T: Send + 'static, E: From<io::Error> + From<ServerError> + Send + 'static>(
    executor: Executor,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    on_thread(executor.clone(), move || async move { outside_runtime(&executor, work)? }).await
}

/// Creates a new file that only its owner can read, because a backup has all data of the cluster.
fn create_private(path: &Path) -> Result<File, BackupError> {
    let created = system::private_file().read(true).write(true).create_new(true).open(path);
    created
        .map_err(|error| if error.kind() == io::ErrorKind::AlreadyExists { BackupError::Exists } else { error.into() })
}

impl Drop for IncompleteFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Each attempt copies everything again, and a server that keeps interrupting it would do so forever. So they are few.
const ATTEMPTS_MAX: u32 = 3;

/// The time between two attempts, in which a brief failure of the server can pass.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The time between two requests while the server writes a snapshot. It adds little to a backup, and 20 requests per
/// second cost the server little.
pub(crate) const SNAPSHOT_PAUSE: Duration = Duration::from_millis(50);
