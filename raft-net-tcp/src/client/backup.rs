//! The backup of a remote cluster. `raft-runtime` has the copy loop and the file format.

use std::path::Path;

use raft_core::storage::SnapshotChunk;
use raft_core::{Digest, Entry, GroupId, LogIndex, NodeId};
use raft_runtime::{BackupError, BackupSource};

use super::{Client, ClientError, ClientResponse};
use crate::wire::protocol::{RequestBody, ResponseBody};

struct RemoteSource {
    client: Client,
    /// The server that has answered the read of this attempt.
    server: NodeId,
}

impl Client {
    /// Saves the state of the cluster in a new file, and returns the last block of the backup. It contains all writes that
    /// were acknowledged before. Needs the rights of an [`operator`](Self::operator).
    ///
    /// Only the owner can read the file. It gets its name after it has been read back and verified. The cause of
    /// [`BackupError::Request`] is a [`ClientError`].
    pub async fn backup(&self, path: &Path) -> Result<LogIndex, BackupError> {
        RemoteSource { client: self.operator(), server: NodeId(0) }.save(path).await
    }
}

impl BackupSource for RemoteSource {
    fn group(&self) -> GroupId {
        self.client.options.group
    }

    async fn begin(&mut self) -> Result<(LogIndex, Option<Digest>), BackupError> {
        // The answer does not matter. The server that gives it has applied all acknowledged writes.
        let ClientResponse { server, index, hash, .. } = self.client.query(&[]).await.map_err(failed)?;
        self.server = server;
        Ok((index, hash))
    }

    async fn snapshot_chunk(&mut self, offset: u64) -> Result<Option<SnapshotChunk>, BackupError> {
        let server = self.server;
        match self.client.ask_server(server, RequestBody::SnapshotChunk { offset }).await.map_err(failed)? {
            ResponseBody::SnapshotChunk(chunk) => Ok(chunk.map(|chunk| *chunk)),
            _ => Err(BackupError::Unreadable { server }),
        }
    }

    async fn entries(&mut self, first: LogIndex, last: LogIndex) -> Result<(Option<Digest>, Vec<Entry>), BackupError> {
        self.client.blocks(self.server, first, last).await.map_err(failed)
    }
}

fn failed(error: ClientError) -> BackupError {
    match error {
        ClientError::Compacted { .. } => BackupError::Interrupted,
        ClientError::Unreadable { server } => BackupError::Unreadable { server },
        error => BackupError::Request(error.into()),
    }
}
