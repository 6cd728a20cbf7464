//! Reads the snapshot with which a backup of a server in this process begins.
//!
//! Usually that is the installed snapshot. If the state machine has [its own state for
//! backups](raft_core::StateMachine::backup), the request for the first chunk captures that instead, and a thread
//! encodes it as fast as the chunks are requested (`backup_encoder.rs`). Such a snapshot is never stored. It's at least
//! as new as the end mark of the backup, so no entries follow it.

use std::time::Duration;

use raft_core::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::SnapshotChunk;
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::error::{Error, Rejection};
use crate::inbox::Inbox;
use crate::inbox::backup_encoder::EncodedChunks;
use crate::inbox::server_view::ServerView;

/// Returns the chunks of the snapshot for one backup at a time.
#[derive(Debug, Default)]
pub struct BackupSnapshot {
    fresh: Option<FreshSnapshot>,
}

/// A requested state whose last chunk hasn't been returned yet.
#[derive(Debug)]
struct FreshSnapshot {
    /// The offset of the next chunk.
    offset: u64,
    chunks: EncodedChunks,
    /// The time at which the wait for the first chunk fails.
    deadline: Instant,
}

impl BackupSnapshot {
    /// Returns the chunk at `offset`, like [`ServerView::snapshot_chunk`]. Offset 0 begins a backup, whose chunks must
    /// then be requested in order. An empty first chunk that isn't the last one means that the caller must ask again.
    ///
    /// # Errors
    /// The outer error means that the server doesn't respond, and the inner one that it can't provide the chunk.
    pub async fn chunk(
        &mut self,
        inbox: &Inbox,
        offset: u64,
    ) -> Result<Result<Option<SnapshotChunk>, StorageError>, Error> {
        // Any other request ends the previous backup, so that a client never holds two states.
        let mut fresh = self.fresh.take().filter(|fresh| fresh.offset == offset);
        if fresh.is_none() && offset == 0 {
            fresh = FreshSnapshot::capture(inbox).await?;
        }
        let Some(mut fresh) = fresh else {
            return inbox.inspect(move |server| installed_chunk(server, offset)).await;
        };

        let chunk = fresh.next_chunk(inbox).await?;
        if chunk.as_ref().is_ok_and(|chunk| !chunk.done) {
            self.fresh = Some(fresh);
        }
        Ok(chunk.map(Some))
    }
}

impl FreshSnapshot {
    /// Asks the server to capture its state. Returns `None` if the state machine has no state for backups.
    async fn capture(inbox: &Inbox) -> Result<Option<Self>, Error> {
        let (chunks, receiver) = EncodedChunks::new(inbox);
        let request = |server: &mut dyn ServerView| {
            let has_state = server.loop_status().has_backup_state;
            if has_state {
                server.capture_backup(receiver);
            }
            has_state
        };
        if !inbox.inspect(request).await? {
            return Ok(None);
        }
        Ok(Some(Self { offset: 0, chunks, deadline: Instant::now() + CAPTURE_WAIT_MAX }))
    }

    async fn next_chunk(&mut self, inbox: &Inbox) -> Result<Result<SnapshotChunk, StorageError>, Error> {
        // The first chunk can outlast a client's deadline: a database may have to finish another snapshot, and a state
        // machine may verify its whole state.
        let next = self.chunks.next();
        let received = if self.offset == 0 { timeout(FIRST_CHUNK_WAIT, next).await } else { Ok(next.await) };
        match received {
            Ok(Ok(chunk)) => {
                self.offset += chunk.data.len() as u64;
                Ok(Ok(chunk))
            }
            Ok(Err(error)) => {
                warn!("a backup has failed: {error}");
                Ok(Err(StorageError::Io { what: error.to_string() }))
            }
            Err(_) => self.empty_chunk(inbox).await,
        }
    }

    /// Returns the chunk that tells the caller to ask again, unless the state machine seems to hang.
    async fn empty_chunk(&mut self, inbox: &Inbox) -> Result<Result<SnapshotChunk, StorageError>, Error> {
        let look =
            |server: &mut dyn ServerView| (server.loop_status().has_frozen_state, server.storage().snapshot_meta());
        let (has_frozen_state, meta) = inbox.inspect(look).await?;
        // Encoding this state or an earlier one may take any time.
        if has_frozen_state {
            self.deadline = Instant::now() + CAPTURE_WAIT_MAX;
        } else if Instant::now() >= self.deadline {
            return Err(Rejection::Timeout.into());
        }
        Ok(meta.map(|meta| SnapshotChunk { meta, offset: 0, done: false, data: Bytes::new() }))
    }
}

/// Reads a chunk of the installed snapshot, unless that has data which the state machine keeps out of its backups.
fn installed_chunk(server: &mut dyn ServerView, offset: u64) -> Result<Option<SnapshotChunk>, StorageError> {
    if !server.loop_status().has_backup_state {
        return server.snapshot_chunk(offset);
    }
    // A client that waits for a running snapshot relies on each request to delay the next one.
    server.delay_compaction();
    Err(StorageError::NoSnapshot { index: server.status().snapshot_index, offset })
}

/// The longest wait for a state machine that's busy with something other than a snapshot, such as a slow command.
const CAPTURE_WAIT_MAX: Duration = Duration::from_mins(1);

/// The longest time for which a request waits for the first chunk. It's well below a client's default deadline.
const FIRST_CHUNK_WAIT: Duration = Duration::from_millis(500);
