//! Records this server's limits for the history in the store, and reports if the history is too short (faults K1, D17).
//!
//! Each server writes only its own [`HistoryLimits`], and the store combines them. So servers with different options do not overwrite each
//! other.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::{NodeId, StateMachine as _, Storage as _};
use raft_kv::log::{Disk as _, FileDisk};
use raft_kv::store::{HistoryLimits, Operation, StoreStatus};
use raft_kv::{BlockLog, KvMachine};
use raft_net_tcp::ServerView;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::FrontEnds;
use crate::local::{Consistency, LocalError, LocalStore};

struct LocalServer {
    id: NodeId,
    is_leader: bool,
    members: BTreeSet<NodeId>,
    limits: HistoryLimits,
    /// Whether the disk will soon refuse writes.
    is_disk_scarce: bool,
}

/// Warns at most once per [`WARNING_INTERVAL`].
#[derive(Default)]
struct LossWarning {
    /// The count at the last warning, or at the first check: it is a part of the state, so it survives a restart.
    lost: Option<u64>,
    warned_at: Option<Instant>,
}

/// The limits that follow from the options of a server.
pub(crate) fn requested_limits(front_ends: &FrontEnds, quota: Option<u64>) -> HistoryLimits {
    let age = front_ends.history_age.or(front_ends.etcd_port.map(|_| ETCD_AGE));
    let default_bytes = if age.is_some() { quota.unwrap_or(BYTES_WITHOUT_QUOTA) } else { HistoryLimits::DEFAULT.bytes };
    let quota = quota.unwrap_or(u64::MAX);
    HistoryLimits { bytes: front_ends.history_bytes.unwrap_or(default_bytes), age, bytes_max: quota / 4, quota }
}

pub(crate) async fn limit_history(store: LocalStore, requested: HistoryLimits) {
    let mut warning = LossWarning::default();
    loop {
        let applied = store.inbox.applied();
        // A new cluster has no version, and no history, until its first write.
        if matches!(store.inbox.inspect(|server| server.status().version).await, Ok(0)) {
            drop(timeout(CHECK_INTERVAL, applied).await);
            continue;
        }
        drop(applied);
        // After an error, the next check tries again.
        drop(check(&store, requested, &mut warning).await);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn check(store: &LocalStore, requested: HistoryLimits, warning: &mut LossWarning) -> Result<(), LocalError> {
    let status = store.status(Consistency::Local).await?;
    warning.update(&status);
    let server = store.inbox.inspect(move |server| LocalServer::of(server, requested, status.history_bytes)).await?;
    let update = |machine: &KvMachine| server.next_update(machine);
    // The local state may be old.
    if store.read(Consistency::Local, update).await?.is_some()
        && let Some(operation) = store.read(Consistency::Linearizable, update).await?
    {
        store.write((&operation).into()).await?;
    }
    let revision = status.compact_revision.midpoint(status.revision);
    if server.is_disk_scarce
        && status.history_bytes > HistoryLimits::DEFAULT.bytes
        && revision > status.compact_revision
    {
        store.write((&Operation::Compact { revision }).into()).await?;
        warn!("the history gives way: the disk is nearly full, so the revisions before {revision} are compacted");
    }
    Ok(())
}

impl LocalServer {
    fn of(server: &mut dyn ServerView, requested: HistoryLimits, history_bytes: u64) -> Self {
        let status = server.status();
        let log = server.storage_mut().downcast_ref::<BlockLog<FileDisk>>();
        let disk_share = log.map_or(u64::MAX, |log| log.disk().capacity() / DISK_SHARES);
        // Writes are refused once a snapshot would not fit. Counting the history twice leaves time to remove it.
        let needed = status.state_bytes.unwrap_or(0).saturating_add(history_bytes.saturating_mul(2));
        Self {
            id: status.id,
            is_leader: status.leader == Some(status.id),
            members: status.members.iter().map(|member| member.id).collect(),
            // Some file systems report a capacity that varies a little, which must not cause a write each time.
            limits: HistoryLimits { bytes_max: requested.bytes_max.min(1 << disk_share.max(1).ilog2()), ..requested },
            is_disk_scarce: log.is_some_and(|log| !log.has_space_for_growth(needed)),
        }
    }

    fn next_update(&self, machine: &KvMachine) -> Option<Operation> {
        let recorded = machine.history_limits();
        if let Some(former) = recorded.keys().find(|id| self.is_leader && !self.members.contains(id)) {
            return Some(Operation::LimitHistory { server: *former, limits: None });
        }
        // A small store with the default options needs no block for this.
        let HistoryLimits { bytes, age, bytes_max, .. } = self.limits;
        let is_small = machine.usage().size.unwrap_or(0).saturating_add(bytes) < bytes_max / 2;
        let is_implied = recorded.is_empty() && age.is_none() && bytes == HistoryLimits::DEFAULT.bytes && is_small;
        let is_due = !is_implied && self.members.contains(&self.id) && recorded.get(&self.id) != Some(&self.limits);
        is_due.then_some(Operation::LimitHistory { server: self.id, limits: Some(self.limits) })
    }
}

impl LossWarning {
    fn update(&mut self, status: &StoreStatus) {
        let StoreStatus { revisions_lost_early: lost, history_bytes_max, .. } = *status;
        if lost > *self.lost.get_or_insert(lost) && self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *self = Self { lost: Some(lost), warned_at: Some(Instant::now()) };
            warn!(
                "the history gives way: it has room for {history_bytes_max} bytes, and has lost {lost} revisions early so far. Slow lists \
                 and watches may fail: raise the quota or the size of the history"
            );
        }
    }
}

/// Every five minutes, Kubernetes compacts at the revision of five minutes before.
const ETCD_AGE: Duration = Duration::from_secs(600);

const BYTES_WITHOUT_QUOTA: u64 = 1 << 30;

/// The history may use at most one of this many parts of the disk. It is in two snapshots, and lengthens the log.
const DISK_SHARES: u64 = 8;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
