//! The backup of a remote cluster.
//!
//! `raft-runtime` has the copy loop and the file format. It copies a snapshot and the entries after it from a
//! [`BackupSource`], and this file implements that trait with the requests of a [`Client`]. Each attempt first chooses
//! a server and the last entry to copy, and then reads everything from that server. The server keeps the state that
//! it copies only for one connection, so an attempt ends with that.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::storage::SnapshotChunk;
use raft_core::{Digest, Entry, GroupId, LogIndex, NodeId};
use raft_runtime::internals::BackupSource;
use raft_runtime::{BackupError, BackupInfo};

use super::connection::ConnectionInfo;
use super::{Client, ClientError, ClientResponse};
use crate::wire::protocol::{RequestBody, ResponseBody};
use crate::wire::status::{ServerStatus, has_sound_log};

/// A remote cluster as the source of a backup.
pub(super) struct RemoteSource {
    /// Has the role of an operator.
    client: Client,
    /// The server from which this attempt reads. It has no meaning until an attempt has begun.
    server: NodeId,
    /// The bytes of the snapshot and the entries that this attempt has received.
    copied_bytes: u64,
    /// The error of an earlier attempt that has lost its connection.
    cut: Option<ClientError>,
}

impl Client {
    /// Saves the state of the cluster in a new file. It contains all writes that were acknowledged before. Needs the
    /// rights of an [`operator`](Self::operator).
    ///
    /// If no leader is found until the deadline, the [newest server](Self::newest_without_leader) gives the backup.
    /// The file is kept, but the call returns [`BackupError::MayBeOld`].
    ///
    /// Only the owner can read the file. It gets its name after it has been read back and verified. The cause of
    /// [`BackupError::Request`] is a [`ClientError`].
    pub async fn backup(&self, path: &Path) -> Result<BackupInfo, BackupError> {
        RemoteSource::new(self).save(path).await
    }

    /// Like [`backup`](Self::backup), but writes to a stream, which may block. After any error but
    /// [`BackupError::MayBeOld`], discard the output.
    ///
    /// A stream cannot begin again. So this may fail if `out` accepts less than 1 MiB in a minute. For a state machine
    /// without [a fresh state](raft_core::StateMachine::backup), the limit is 16 election timeouts, after which the
    /// server compacts its log.
    pub async fn backup_to(&self, out: impl Write + Send + 'static) -> Result<BackupInfo, BackupError> {
        RemoteSource::new(self).write_to(out).await
    }

    /// Returns the status of the server that has applied the most, and has not halted. Returns `None` if any server has
    /// a leader, if none has data, or if they belong to different lineages. A server that is blocked by a panic counts
    /// as having no leader.
    pub async fn newest_without_leader(&mut self) -> Option<ServerStatus> {
        let statuses = self.statuses().await.into_iter().filter_map(|(_, status)| status.ok());
        let running: Vec<ServerStatus> = statuses.filter(|status| has_sound_log(status.fault.as_ref())).collect();
        let with_data = || running.iter().filter(|status| status.last_applied > LogIndex(0));
        let newest = with_data().max_by_key(|status| status.last_applied)?;

        let has_leader = running.iter().any(|status| status.leader.is_some() && status.fault.is_none());
        // A restore begins a new lineage. A server of the old cluster may have the longer log, so the indexes of two
        // lineages do not show which state is newer.
        let is_split = with_data().any(|status| status.lineage != newest.lineage);
        if has_leader || is_split { None } else { Some(newest.clone()) }
    }
}

impl RemoteSource {
    pub(super) fn new(client: &Client) -> Self {
        Self { client: client.operator(), server: NodeId(0), copied_bytes: 0, cut: None }
    }

    /// Requests a part of the backup.
    async fn fetch(&mut self, request: RequestBody<'_>) -> Result<ResponseBody, BackupError> {
        let server = self.server;
        let before = self.connection();
        let mut result = self.client.ask_server(server, request).await;
        // If the connection has ended between two requests, the server no longer has the state that it was copying.
        let is_reconnected = before.zip(self.connection()).is_some_and(|(before, now)| !Arc::ptr_eq(&before, &now));
        let has_lost_state = is_reconnected && matches!(result, Ok(ResponseBody::Unreadable));
        if has_lost_state || result.as_ref().is_err_and(is_silence) {
            let cut = self.cut.insert(ClientError::BackupCut { server, copied_bytes: self.copied_bytes });
            result = Err(cut.clone());
        }
        result.map_err(failed)
    }

    fn connection(&self) -> Option<Arc<ConnectionInfo>> {
        Some(self.client.connections.get(&self.client.connection_key(self.server))?.info.clone())
    }

    fn count_copied(&mut self, bytes: usize) {
        self.copied_bytes = self.copied_bytes.saturating_add(bytes as u64);
    }

    /// Waits for a snapshot in progress, which would interrupt the copy. The wait ends at the client's deadline,
    /// because a server whose disk hangs may still give a backup.
    async fn wait_for_snapshot(&mut self) -> Result<(), BackupError> {
        let start = Instant::now();
        loop {
            self.delay_compaction().await?;
            let status = self.client.status(self.server).await.map_err(failed)?;
            if status.snapshot_progress.is_none() || start.elapsed() >= self.client.options.deadline {
                return Ok(());
            }
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Makes the server keep its snapshot and its log for a while. Each request for a chunk does that. One beyond the
    /// end of the snapshot transfers no data.
    async fn delay_compaction(&mut self) -> Result<(), BackupError> {
        self.fetch(RequestBody::SnapshotChunk { offset: BEYOND_SNAPSHOT }).await.map(drop)
    }
}

impl BackupSource for RemoteSource {
    fn group(&self) -> GroupId {
        self.client.options.group
    }

    async fn begin(&mut self) -> Result<(LogIndex, Option<Digest>), BackupError> {
        // The query is linearizable, so the server that answers it has applied all acknowledged writes. The answer
        // itself does not matter.
        let response = self.client.query(&[]).await;
        // If the servers have stayed silent since a cut, the cut says more.
        let ClientResponse { server, index, hash, .. } =
            response.map_err(|error| failed(self.cut.take().filter(|_| is_silence(&error)).unwrap_or(error)))?;
        self.server = server;
        self.copied_bytes = 0;
        self.wait_for_snapshot().await?;
        Ok((index, hash))
    }

    async fn begin_without_leader(&mut self) -> Option<(LogIndex, Option<Digest>)> {
        let ServerStatus { id, last_applied, .. } = self.client.newest_without_leader().await?;
        self.server = id;
        self.copied_bytes = 0;

        // The response has the hash of the entry before the requested one. If the request is denied, the copy reports
        // that.
        let after = self.client.blocks(id, last_applied.next(), last_applied.next()).await;
        Some((last_applied, after.ok().and_then(|(previous, _)| previous)))
    }

    async fn snapshot_chunk(&mut self, offset: u64) -> Result<Option<SnapshotChunk>, BackupError> {
        let ResponseBody::SnapshotChunk(chunk) = self.fetch(RequestBody::SnapshotChunk { offset }).await? else {
            return Err(BackupError::Unreadable { server: self.server });
        };
        self.count_copied(chunk.as_ref().map_or(0, |chunk| chunk.data.len()));
        Ok(chunk.map(|chunk| *chunk))
    }

    async fn entries(&mut self, first: LogIndex, last: LogIndex) -> Result<(Option<Digest>, Vec<Entry>), BackupError> {
        self.delay_compaction().await?;
        match self.fetch(RequestBody::Blocks { first, last }).await? {
            ResponseBody::Blocks(previous, entries) => {
                self.count_copied(entries.iter().map(|entry| entry.payload.bytes().len()).sum());
                Ok((previous, entries))
            }
            // The server has replaced the entries by a newer snapshot during the copy.
            ResponseBody::Compacted(_) => Err(BackupError::Interrupted),
            _ => Err(BackupError::Unreadable { server: self.server }),
        }
    }
}

/// Whether a request has failed without a word from a server.
const fn is_silence(error: &ClientError) -> bool {
    matches!(error, ClientError::Timeout { .. } | ClientError::Unreachable { .. })
}

/// Converts the error of a request into that of a backup.
fn failed(error: ClientError) -> BackupError {
    BackupError::Request(error.into())
}

/// The time between two requests while a snapshot is in progress. It adds little to a backup.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// An offset after the end of any snapshot, to which a storage can still add a length.
const BEYOND_SNAPSHOT: u64 = 1 << 60;
