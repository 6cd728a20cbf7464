//! Reads the snapshot with which a backup of a server in this process begins.
//!
//! Usually that is the installed snapshot. If the state machine has [its own state for
//! backups](raft_core::StateMachine::backup), the request for the first chunk captures that instead, and a thread
//! encodes it as fast as the chunks are requested. Such a snapshot is never stored. It's at least as new as the end
//! mark of the backup, so no entries follow it.

use std::time::Duration;

use raft_core::Bytes;
use raft_core::error::{SnapshotError, StorageError};
use raft_core::internals::BackupReceiver;
use raft_core::machine::FrozenState;
use raft_core::storage::{SnapshotChunk, SnapshotMeta};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tracing::warn;

use crate::error::{Error, Rejection, ServerError};
use crate::executor::Executor;
use crate::inbox::Inbox;
use crate::inbox::server_view::ServerView;
use crate::threads::new_runtime;

/// Returns the chunks of the snapshot for one backup at a time.
#[derive(Debug, Default)]
pub struct BackupSnapshot {
    fresh: Option<FreshSnapshot>,
}

/// A captured state whose last chunk hasn't been returned yet. Dropping this ends its thread.
#[derive(Debug)]
struct FreshSnapshot {
    meta: SnapshotMeta,
    /// The offset of the next chunk.
    offset: u64,
    /// An empty chunk marks the end. If the channel closes before that, the snapshot has failed.
    chunks: mpsc::Receiver<Result<Bytes, SnapshotError>>,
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

        let chunk = fresh.next_chunk().await.inspect_err(|error| warn!("a backup has failed: {error}"));
        if chunk.as_ref().is_ok_and(|chunk| !chunk.done) {
            self.fresh = Some(fresh);
        }
        Ok(chunk.map(Some).map_err(|error| StorageError::Io { what: error.to_string() }))
    }
}

impl FreshSnapshot {
    /// Captures the state, and begins to encode it. Returns `None` if the state machine has no state for backups.
    async fn capture(inbox: &Inbox) -> Result<Option<Self>, Error> {
        let (sender, captured) = oneshot::channel();
        let receiver = BackupReceiver::new(|meta, state| drop(sender.send((meta, state))));
        let request = |server: &mut dyn ServerView| {
            let has_state = server.has_backup_state();
            if has_state {
                server.capture_backup(receiver);
            }
            has_state
        };
        if !inbox.inspect(request).await? {
            return Ok(None);
        }

        let captured = timeout(PAUSE_MAX, captured).await.map_err(|_| Rejection::Timeout)?;
        let (meta, state) = captured.map_err(|_| Rejection::Recovering)?;
        Ok(Some(Self { meta, offset: 0, chunks: spawn_encoder(&inbox.options().executor, state)? }))
    }

    async fn next_chunk(&mut self) -> Result<SnapshotChunk, SnapshotError> {
        let offset = self.offset;
        // A state machine may verify its whole state before the first chunk, which can outlast a client's deadline.
        let next = self.chunks.recv();
        let received = if offset == 0 { timeout(FIRST_CHUNK_WAIT, next).await } else { Ok(next.await) };
        let Ok(received) = received else {
            return Ok(SnapshotChunk { meta: self.meta.clone(), offset, done: false, data: Bytes::new() });
        };

        let data = received.ok_or_else(abandoned)??;
        self.offset += data.len() as u64;
        Ok(SnapshotChunk { meta: self.meta.clone(), offset, done: data.is_empty(), data })
    }
}

/// Reads a chunk of the installed snapshot, unless that has data which the state machine keeps out of its backups.
fn installed_chunk(server: &mut dyn ServerView, offset: u64) -> Result<Option<SnapshotChunk>, StorageError> {
    if !server.has_backup_state() {
        return server.snapshot_chunk(offset);
    }
    // A client that waits for a running snapshot relies on each request to delay the next one.
    server.delay_compaction();
    Err(StorageError::NoSnapshot { index: server.status().snapshot_index, offset })
}

/// Encodes `state` on a new thread, at most two chunks ahead of the returned channel's reader.
fn spawn_encoder(
    executor: &Executor,
    state: FrozenState,
) -> Result<mpsc::Receiver<Result<Bytes, SnapshotError>>, ServerError> {
    // A paused clock wouldn't wait for a thread, so the whole state is encoded at once.
    if executor.is_virtual() {
        let (sender, chunks) = mpsc::channel(Semaphore::MAX_PERMITS);
        encode(state, |chunk| sender.try_send(chunk).is_ok());
        return Ok(chunks);
    }

    let (sender, chunks) = mpsc::channel(1);
    let run = move || match new_runtime() {
        Ok(runtime) => encode(state, |chunk| runtime.block_on(sender.send_timeout(chunk, PAUSE_MAX)).is_ok()),
        Err(error) => drop(sender.try_send(Err(SnapshotError::Failed { what: error.to_string() }))),
    };
    let spawned = std::thread::Builder::new().name("raft-backup".into()).spawn(run);
    spawned.map_err(|error| ServerError::System(error.into()))?;
    Ok(chunks)
}

/// Passes the chunks of `state` to `send`, and then an empty chunk or the error. Stops once `send` returns `false`.
fn encode(state: FrozenState, send: impl Fn(Result<Bytes, SnapshotError>) -> bool) {
    let written = state.write_to(&mut |chunk| if send(Ok(chunk)) { Ok(()) } else { Err(abandoned()) });
    send(written.map(|_| Bytes::new()));
}

fn abandoned() -> SnapshotError {
    SnapshotError::Failed { what: "its reader has paused for too long".into() }
}

/// The longest wait for the state machine, and for the reader of the chunks. A frozen state keeps the values that are
/// overwritten meanwhile in memory, so a stalled reader must not hold it forever.
const PAUSE_MAX: Duration = Duration::from_mins(1);

/// The longest time for which a request waits for the first chunk. It's well below a client's default deadline.
const FIRST_CHUNK_WAIT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use raft_core::Configuration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_for_a_slow_first_chunk_returns_an_empty_one() {
        let (sender, chunks) = mpsc::channel(1);
        let mut fresh = FreshSnapshot { meta: SnapshotMeta::genesis(Configuration::new([])), offset: 0, chunks };
        let waiting = fresh.next_chunk().await.unwrap();
        assert_eq!((waiting.offset, waiting.data, waiting.done), (0, Bytes::new(), false));

        sender.send(Ok("state".into())).await.unwrap();
        let first = fresh.next_chunk().await.unwrap();
        assert_eq!((first.offset, first.data, first.done), (0, "state".into(), false));
    }
}
