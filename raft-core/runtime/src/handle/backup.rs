//! Makes a backup of a server in this process, as a file or as a stream.
//!
//! A backup is a snapshot and any entries after it. The module `backup` copies these from any `BackupSource`, and this
//! file provides the source for a local server. Only the event loop may use the storage, and it must keep sending
//! heartbeats. So the source asks it for one small piece at a time.

use std::io;
use std::path::Path;

use raft_core::error::{Fault, StorageError};
use raft_core::status::{Readiness, Status};
use raft_core::storage::SnapshotChunk;
use raft_core::{Digest, Entry, GroupId, LogIndex};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use crate::backup::file::{EndMark, StreamEncoder, has_known_chain};
use crate::backup::info::BackupInfo;
use crate::backup::{BackupError, BackupSource, SNAPSHOT_PAUSE, copy_state, on_thread, save};
use crate::error::{Error, Rejection};
use crate::handle::raft::Raft;
use crate::inbox::Inbox;
use crate::inbox::backup_snapshot::BackupSnapshot;
use crate::inbox::server_view::ServerView;

/// Reads the storage of a server through its inbox.
pub(super) struct LocalSource {
    inbox: Inbox,
    snapshot: BackupSnapshot,
}

impl<A> Raft<A> {
    /// Saves the state of the cluster in a new file, for [`Builder::restore`](crate::Builder::restore). It contains all
    /// writes that were complete when the backup began, on any server.
    ///
    /// Only the owner can read the file. It gets its name after it has been read back and verified.
    ///
    /// # Errors
    /// The file exists or cannot be written, the leader does not respond in time, or this server is still
    /// [catching up](BackupError::CatchingUp). No file is left then.
    ///
    /// A server that has no leader or is blocked by a panic saves the entries that it has applied. It keeps that file,
    /// but returns [`BackupError::MayBeOld`].
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<BackupInfo, BackupError> {
        let source = LocalSource::new(&self.inbox);
        let path = path.as_ref().to_owned();
        on_thread(self.inbox.options().executor.clone(), move || save(source, path)).await
    }
}

impl Inbox {
    /// Like [`Raft::backup`], but sends the file in parts of a few MiB at most. Together they have a multiple of 512
    /// bytes. Returns their SHA-256, with which the file must end.
    ///
    /// # Errors
    /// No leader confirms the backup in time, or the receiver pauses for too long. The limit is a minute if the state
    /// machine provides [a fresh state](raft_core::StateMachine::backup), and 16 election timeouts otherwise.
    #[doc(hidden)]
    pub async fn stream_backup(&self, parts: mpsc::Sender<Vec<u8>>) -> Result<Digest, BackupError> {
        let source = LocalSource::new(self);
        on_thread(self.options().executor.clone(), move || source.stream(parts)).await
    }
}

impl LocalSource {
    pub(super) fn new(inbox: &Inbox) -> Self {
        Self { inbox: inbox.clone(), snapshot: BackupSnapshot::default() }
    }

    /// Sends a whole backup to `parts`, and returns its checksum.
    async fn stream(mut self, parts: mpsc::Sender<Vec<u8>>) -> Result<Digest, BackupError> {
        let send = async |part| parts.send(part).await.map_err(|_| BackupError::Io(io::ErrorKind::BrokenPipe.into()));
        // The receiver couldn't tell that a backup may be old, so the leader must confirm this one.
        let (last, hash) = self.begin().await?;
        let end = EndMark { group: self.group(), last, hash, may_be_old: false };

        // A new snapshot would replace the one that is being copied, and a stream cannot start again. So wait until the
        // snapshot in progress is complete.
        while self.read(|server| Ok(server.status().snapshot_progress.is_some())).await? {
            sleep(SNAPSHOT_PAUSE).await;
        }

        let mut encoder = StreamEncoder::new()?;
        let end = copy_state(&mut self, end, async |section| send(encoder.encode(&section)?).await).await?;
        let (last_part, checksum) = encoder.finish(end)?;
        send(last_part).await.map(|()| checksum)
    }

    /// Runs `read` on the event loop. Each call also delays log compaction, so that the rest of the backup stays
    /// available.
    async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&mut dyn ServerView) -> Result<R, StorageError> + Send + 'static,
    ) -> Result<R, BackupError> {
        let inspected = self.inbox.inspect(|server| {
            server.delay_compaction();
            read(server)
        });
        inspected.await.map_err(failed)?.map_err(|error| self.unreadable(&error))
    }

    /// Converts the error of a request that has waited for the state machine. A timeout would blame the leader, so it's
    /// replaced if this server is the one that is behind.
    async fn explain(&self, error: Error) -> BackupError {
        if matches!(error, Error::NotApplied(Rejection::Timeout))
            && let Ok(status) = self.inbox.inspect(|server| server.status()).await
            && is_catching_up(&status)
        {
            return BackupError::CatchingUp { server: status.id, applied: status.last_applied };
        }
        failed(error)
    }

    /// Converts the error of a read into that of a backup.
    fn unreadable(&self, error: &StorageError) -> BackupError {
        match error {
            // The server has compacted its log all the same.
            StorageError::Compacted { .. } | StorageError::NoSnapshot { .. } => BackupError::Interrupted,
            _ => BackupError::Unreadable { server: self.inbox.options().id },
        }
    }
}

impl BackupSource for LocalSource {
    fn group(&self) -> GroupId {
        self.inbox.options().group
    }

    async fn begin(&mut self) -> Result<(LogIndex, Option<Digest>), BackupError> {
        let state = match self.inbox.confirm().await {
            Ok(state) => state,
            Err(error) => return Err(self.explain(error).await),
        };
        // A restore must be able to recompute the hash of the last entry. It cannot if the storage has its own kind of
        // hash.
        let is_verifiable = self.read(|server| Ok(has_known_chain(server.storage()))).await?;
        let hash = if is_verifiable { state.digest } else { None };
        Ok((state.index, hash))
    }

    async fn begin_without_leader(&mut self) -> Option<(LogIndex, Option<Digest>)> {
        let look = |server: &mut dyn ServerView| {
            let status = server.status();
            let hash = if has_known_chain(server.storage()) { server.digest(status.last_applied) } else { None };
            (status, hash)
        };
        let (status, hash) = self.inbox.inspect(look).await.ok()?;
        let last = status.last_applied;

        let cause = match (&status.fault, status.leader) {
            // A server that has applied nothing has nothing to save.
            _ if last == LogIndex(0) => return None,
            (None, None) => "there is no leader",
            (Some(Fault::Panicked(_)), _) => "the state machine has panicked",
            // With a leader, the backup must be confirmed by it. The log of a halted server may be the wrong one.
            _ => return None,
        };
        warn!("{cause}, so the backup ends at entry {last}, and may lack later writes");
        Some((last, hash))
    }

    async fn snapshot_chunk(&mut self, offset: u64) -> Result<Option<SnapshotChunk>, BackupError> {
        match self.snapshot.chunk(&self.inbox, offset).await {
            Ok(chunk) => chunk.map_err(|error| self.unreadable(&error)),
            Err(error) => Err(self.explain(error).await),
        }
    }

    async fn entries(&mut self, first: LogIndex, last: LogIndex) -> Result<(Option<Digest>, Vec<Entry>), BackupError> {
        self.read(move |server| Ok((server.digest(first.prev()), server.entries(first, last)?.into_owned()))).await
    }
}

/// Whether a server has a leader, but still has to receive or apply committed entries.
fn is_catching_up(status: &Status) -> bool {
    // A server stays ready for a few seconds after it has fallen behind.
    let has_unapplied_entries = status.leader.is_some() && status.last_applied < status.commit_index;
    status.readiness == Readiness::CatchingUp || has_unapplied_entries
}

fn failed(error: Error) -> BackupError {
    BackupError::Request(error.into())
}
