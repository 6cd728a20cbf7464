//! A background task on each server, which keeps the history of the store at a suitable size.
//!
//! The *history* is the list of recent changes. Watches and reads of earlier revisions fail if it is too short
//! (fault K1), but it must not fill the quota or the disk (fault D17). It is a part of the replicated state, so a
//! server cannot just apply its own options: it writes them to the store as [`HistoryLimits`]. Each server writes only
//! its own limits, and the store combines them. So servers with different options do not overwrite each other.
//!
//! The task also compacts the history if the disk is nearly full, and warns if revisions are lost for lack of space.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::{NodeId, StateMachine as _, Storage as _};
use raft_kv::internals::{Disk as _, HistoryLimits};
use raft_kv::log::FileDisk;
use raft_kv::store::{Operation, StoreStatus};
use raft_kv::{BlockLog, KvMachine};
use raft_net_tcp::internals::ServerView;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::FrontEnds;
use crate::local::{Consistency, LocalError, LocalStore};

/// The facts about this server that one check needs, copied from the event loop.
struct LocalServer {
    id: NodeId,
    is_leader: bool,
    members: BTreeSet<NodeId>,
    /// The limits that the options request, reduced to fit the disk.
    limits: HistoryLimits,
    /// Whether the disk will soon refuse writes.
    is_disk_scarce: bool,
}

/// Warns if the history has lost revisions for lack of space, at most once per [`WARNING_INTERVAL`].
#[derive(Default)]
struct LossWarning {
    /// The number of lost revisions at the last warning, or at the first check. It cannot begin at 0: the store's count
    /// survives a restart, and old losses would be reported again.
    lost: Option<u64>,
    warned_at: Option<Instant>,
}

/// Returns the limits that follow from the options of a server.
pub(crate) fn requested_limits(front_ends: &FrontEnds, quota: Option<u64>) -> HistoryLimits {
    let age = front_ends.history_age.or(front_ends.etcd_port.map(|_| ETCD_AGE));
    // If an age is requested, it should decide what is kept, so the default size is as large as the space allows.
    let default_bytes = if age.is_some() { quota.unwrap_or(BYTES_WITHOUT_QUOTA) } else { HistoryLimits::DEFAULT.bytes };
    // `bytes` is the size that this server asks for, and `bytes_max` a cap that no server's request can raise. The
    // history shares the quota with the keys and values, and may take at most a quarter of it.
    let quota = quota.unwrap_or(u64::MAX);
    HistoryLimits { bytes: front_ends.history_bytes.unwrap_or(default_bytes), age, bytes_max: quota / 4, quota }
}

/// Checks the history once per [`CHECK_INTERVAL`], as long as the server runs.
pub(crate) async fn limit_history(store: LocalStore, requested: HistoryLimits) {
    let mut warning = LossWarning::default();
    loop {
        // This future ends when the server next applies entries. It is created before the version is read, so that it
        // cannot miss the first write.
        let applied = store.inbox.applied();
        // A new cluster has no active version, and no history, until its first write. Wait for that instead of
        // sleeping, so that the limits are recorded right after it.
        let is_new_cluster = matches!(store.inbox.inspect(|server| server.status().version).await, Ok(0));
        if is_new_cluster {
            drop(timeout(CHECK_INTERVAL, applied).await);
            continue;
        }
        // While this future exists, the server applies smaller batches, so it must not live through the pause.
        drop(applied);

        // After an error, the next check tries again.
        drop(check(&store, requested, &mut warning).await);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Warns of lost revisions, updates the limits in the store, and compacts the history if the disk is nearly full.
async fn check(store: &LocalStore, requested: HistoryLimits, warning: &mut LossWarning) -> Result<(), LocalError> {
    let status = store.status(Consistency::Local).await?;
    warning.update(&status);
    let server = store.inbox.inspect(move |server| LocalServer::of(server, requested, status.history_bytes)).await?;

    // Usually nothing is to be done, which a cheap local read shows. But the local state may be old, so a linearizable
    // read confirms an update before it is written.
    let update = |machine: &KvMachine| server.next_update(machine);
    if store.read(Consistency::Local, update).await?.is_some()
        && let Some(operation) = store.read(Consistency::Linearizable, update).await?
    {
        store.write((&operation).into()).await?;
    }

    // Give up the older half of the revisions before the disk refuses writes. The next check halves the history again
    // if necessary, until it has its default size.
    let revision = status.compact_revision.midpoint(status.revision);
    // With fewer than two revisions since the last compaction, the midpoint is the revision of that compaction, which
    // the store would refuse.
    let can_shrink = status.history_bytes > HistoryLimits::DEFAULT.bytes && revision > status.compact_revision;
    if server.is_disk_scarce && can_shrink {
        store.write((&Operation::Compact { revision }).into()).await?;
        warn!("early compaction: the disk is nearly full, so the revisions before {revision} are compacted");
    }
    Ok(())
}

impl LocalServer {
    /// Collects the facts, on the event loop. A storage other than the block log on files counts as an unlimited disk.
    fn of(server: &mut dyn ServerView, requested: HistoryLimits, history_bytes: u64) -> Self {
        let status = server.status();
        let log = server.storage_mut().downcast_ref::<BlockLog<FileDisk>>();
        let disk_share = log.map_or(u64::MAX, |log| log.disk().capacity() / DISK_SHARES);
        // Round down to a power of two. Some file systems report a capacity that varies a little, which must not cause
        // a write each time.
        let rounded_share: u64 = 1 << disk_share.max(1).ilog2();
        // Writes are refused once a snapshot would not fit. Counting the history twice leaves time to remove it.
        let needed = status.state_bytes.unwrap_or(0).saturating_add(history_bytes.saturating_mul(2));
        Self {
            id: status.id,
            is_leader: status.leader == Some(status.id),
            members: status.members.iter().map(|member| member.id).collect(),
            limits: HistoryLimits { bytes_max: requested.bytes_max.min(rounded_share), ..requested },
            is_disk_scarce: log.is_some_and(|log| !log.has_space_for_growth(needed)),
        }
    }

    /// Returns the next write that the limits in the store need, or `None` if they are up to date.
    fn next_update(&self, machine: &KvMachine) -> Option<Operation> {
        let recorded = machine.history_limits();
        // The limits of a removed server would apply forever, so the leader deletes them.
        if let Some(former) = recorded.keys().find(|id| self.is_leader && !self.members.contains(id)) {
            return Some(Operation::LimitHistory { server: *former, limits: None });
        }

        // A store without recorded limits uses the defaults. If this server asks for just these, and the store is far
        // from its space limit, a log entry would change nothing. "Far" means that the state and a full history need
        // less than half of `bytes_max`. The other half is a margin for growth until the limits are recorded.
        let HistoryLimits { bytes, age, bytes_max, .. } = self.limits;
        let is_small = machine.usage().size.unwrap_or(0).saturating_add(bytes) < bytes_max / 2;
        let is_implied = recorded.is_empty() && age.is_none() && bytes == HistoryLimits::DEFAULT.bytes && is_small;
        let is_recorded = recorded.get(&self.id) == Some(&self.limits);
        // The leader would delete the limits of a server that is no member.
        if is_implied || is_recorded || !self.members.contains(&self.id) {
            return None;
        }
        Some(Operation::LimitHistory { server: self.id, limits: Some(self.limits) })
    }
}

impl LossWarning {
    fn update(&mut self, status: &StoreStatus) {
        let StoreStatus { revisions_lost_early: lost, history_bytes_max, .. } = *status;
        let lost_before = *self.lost.get_or_insert(lost);
        if lost > lost_before && self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *self = Self { lost: Some(lost), warned_at: Some(Instant::now()) };
            warn!(
                "early compaction: the history has room for {history_bytes_max} bytes, and has lost {lost} revisions \
                 early so far. Slow lists and watches may fail: raise the quota or the size of the history"
            );
        }
    }
}

/// The default age of the history with an etcd port. Every five minutes, Kubernetes compacts at the revision of five
/// minutes before, so it expects revisions to last for up to ten minutes.
const ETCD_AGE: Duration = Duration::from_secs(600);

/// The default size of a history with an age, if no quota bounds its memory.
const BYTES_WITHOUT_QUOTA: u64 = 1 << 30;

/// The history may use at most one of this many parts of the disk. It is in two snapshots, and lengthens the log.
const DISK_SHARES: u64 = 8;

/// A check usually needs only local reads, so it can be frequent enough to keep up with a disk that fills.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A history that is too small loses revisions all the time, which must not flood the operator's log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
