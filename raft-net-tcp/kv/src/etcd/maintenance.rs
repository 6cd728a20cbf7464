//! The calls of routine jobs and probes: Snapshot, Defragment, HashKV, Alarm, and the health service of gRPC.
//!
//! Our servers work differently from etcd here. Each call does the closest equivalent, so that existing scripts
//! continue to work. In particular, etcd's *snapshot* is what we call a backup. `docs/store/etcd.md` lists the effects.

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use raft_kv::internals::Right;
use raft_net_tcp::{BackupError, Error, Rejection};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::call::Call;
use super::cluster::CLUSTER_VERSION;
use super::kv::{signed, unsigned};
use super::messages::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, HashRequest, HashResponse, HeaderResponse,
    HealthCheckRequest, HealthCheckResponse, SnapshotResponse,
};
use super::{Handler, error};
use crate::local::{Consistency, LocalError};
use crate::monitor::Alarm;

impl Handler {
    /// Sends a backup in our format, and then its SHA-256, as etcd's clients expect. The size is not known in advance,
    /// so `remaining_bytes` is only a lower bound.
    pub(super) async fn snapshot(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        input.only::<()>(&self.memory).await?;
        let memory = self.memory.connection.reservation();
        memory.grow(BACKUP_BYTES)?;

        let response =
            |remaining_bytes, blob| SnapshotResponse { remaining_bytes, blob, version: CLUSTER_VERSION.into() };

        // A thread reads the backup, at most one queued part ahead of the client.
        let (sender, mut parts) = mpsc::channel(1);
        let read = self.server().store.inbox.stream_backup(sender).map_err(backup_failed);
        let send = async {
            let mut next = parts.recv().await;
            // The role is checked again after the first part: the local state now has all that the backup has. So no
            // backup passes a revocation.
            self.store.authorize(Right::Root, Consistency::Local).await?;
            output.begin_stream()?;
            while let Some(mut part) = next.map(Bytes::from) {
                while !part.is_empty() {
                    let blob = part.split_to(part.len().min(BLOB_BYTES));
                    let remaining_bytes = (part.len() + size_of::<raft_core::Digest>()) as u64;
                    let sent = output.send([response(remaining_bytes, blob)], &self.memory);
                    // A client that stops reading must not keep the thread and the memory of the backup.
                    timeout(self.server().limits.client_stall_max, sent).await.map_err(|_| error::timed_out())??;
                }
                next = parts.recv().await;
            }
            Ok(())
        };

        let (checksum, ()) = tokio::try_join!(read, send)?;
        output.send([response(0, checksum.0.to_vec().into())], &self.memory).await
    }

    /// Begins a Raft snapshot, which frees the disk space of deleted data. The call does not wait for it, because it
    /// must also succeed on a full disk.
    pub(super) async fn defragment(&self, (): ()) -> Result<HeaderResponse, Status> {
        let (_, revision) = self.own_status().await?;
        self.server().store.inbox.inspect(|server| server.start_snapshot()).await.map_err(LocalError::Server)?;
        Ok(HeaderResponse { header: self.header(revision) })
    }

    /// Hashes the records that this server has for one revision.
    pub(super) async fn hash(&self, request: HashRequest) -> Result<HashResponse, Status> {
        let revision = if request.revision > 0 { Some(unsigned(request.revision)) } else { None };
        let summary = self.store.summarize(revision).await?;
        let store = self.store.status(Consistency::Local).await?;
        Ok(HashResponse {
            header: self.header(store.revision),
            hash: summary.hash,
            // etcd reports -1 before the first compaction.
            compact_revision: if store.compact_revision == 0 { -1 } else { signed(store.compact_revision) },
            hash_revision: signed(summary.revision),
        })
    }

    /// Lists the alarms of this server. An alarm ends with its cause, so a request to disarm it succeeds, but lists no
    /// alarm as disarmed.
    pub(super) async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        if request.action == AlarmAction::Activate as i32 {
            return Err(error::unimplemented("raising alarms: they begin and end with their causes"));
        }
        // The state cannot be read during the alarm CORRUPT.
        let revision = self.server().store.status(Consistency::Local).await.map_or(0, |store| store.revision);
        let status = self.server().store.inbox.status().borrow();
        let status = status.as_ref().ok_or(LocalError::Server(Error::NotApplied(Rejection::Recovering)))?;

        let is_get = request.action == AlarmAction::Get as i32;
        let is_requested = |alarm: &i32| request.alarm == AlarmType::Any as i32 || request.alarm == *alarm;
        let alarms = Alarm::all_of(status)
            .map(|alarm| match alarm {
                Alarm::NoSpace => AlarmType::NoSpace as i32,
                Alarm::Corrupt => AlarmType::Corrupt as i32,
            })
            .filter(|alarm| is_get && is_requested(alarm))
            .map(|alarm| AlarmMember { member_id: status.id.0, alarm });
        Ok(AlarmResponse { header: self.header(revision), alarms: alarms.collect() })
    }

    /// Answers the standard health check of gRPC.
    pub(super) async fn check_health(&self, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
        match self.serving_status(&request) {
            SERVICE_UNKNOWN => Err(Status::not_found("unknown service")),
            status => Ok(HealthCheckResponse { status }),
        }
    }

    /// Sends the current health status, and then each change.
    pub(super) async fn watch_health(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        let request = input.only(&self.memory).await?;
        let mut sent = None;
        loop {
            let status = self.serving_status(&request);
            if sent != Some(status) {
                sent = Some(status);
                output.send([HealthCheckResponse { status }], &self.memory).await?;
            }

            // The status is checked once per election timeout, until the client cancels the call.
            let interval = self.server().store.inbox.options().election_timeout;
            if let Ok(cancelled) = timeout(interval, output.cancelled()).await {
                return Err(cancelled);
            }
        }
    }

    /// Returns the health status. Clients leave a server that is not serving, so it still counts as serving during an
    /// ordinary election.
    fn serving_status(&self, request: &HealthCheckRequest) -> i64 {
        match self.server().store.inbox.check_available() {
            // As in etcd, only the whole server has a status. Its name is empty.
            _ if !request.service.is_empty() => SERVICE_UNKNOWN,
            Ok(()) => SERVING,
            Err(_) => NOT_SERVING,
        }
    }
}

/// Translates the error of a backup.
fn backup_failed(error: BackupError) -> Status {
    match error {
        // After Unavailable, `etcdctl` would retry until there is a leader again, without showing the message.
        BackupError::Request(_) => Status::failed_precondition(format!(
            "this server cannot confirm that a backup would have all acknowledged writes ({error}). Try another \
             server. If the cluster has no leader, `raftkv client backup` saves the data that is left"
        )),
        _ => Status::unavailable(error.to_string()),
    }
}

// The values of `ServingStatus` in `grpc.health.v1`.
const SERVING: i64 = 1;
const NOT_SERVING: i64 = 2;
const SERVICE_UNKNOWN: i64 = 3;

/// The most bytes of a backup per response, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

/// The memory of a running backup: its threads, and the parts that are encoded, queued and sent.
const BACKUP_BYTES: usize = 8 << 20;
