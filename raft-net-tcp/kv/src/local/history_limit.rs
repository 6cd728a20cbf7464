//! Keeps the history small on a server with a small quota or disk (fault D17).
//!
//! The history counts towards the size of the state, and keeps deleted values. If it could fill a quota or a disk by itself, deletes
//! would not be the way back.

use std::time::Duration;

use raft_kv::BlockLog;
use raft_kv::log::{Disk as _, FileDisk};
use raft_kv::store::Operation;
use raft_net_tcp::ServerView;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::local::{Consistency, LocalError, LocalStore};

/// Lowers the replicated limit of the history whenever it is too high for this server.
pub(crate) async fn limit_history(store: LocalStore) {
    let quota = store.inbox.options().limits.max_state_bytes.unwrap_or(u64::MAX);
    loop {
        let applied = store.inbox.applied();
        match store.inbox.inspect(|server| (server.status().version, disk_capacity(server))).await {
            // A new cluster has no version, and no history, until its first write.
            Ok((0, _)) => {
                drop(timeout(CHECK_INTERVAL, applied).await);
                continue;
            }
            // After an error, the next check tries again.
            Ok((_, capacity)) => drop(lower(&store, quota.min(capacity) / SHARES).await),
            Err(_) => {}
        }
        drop(applied);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn lower(store: &LocalStore, bytes: u64) -> Result<(), LocalError> {
    // The local state may be old, and a lower limit must not be raised.
    for consistency in [Consistency::Local, Consistency::Linearizable] {
        if store.status(consistency).await?.history_bytes_max <= bytes {
            return Ok(());
        }
    }
    let operation = Operation::LimitHistory { bytes };
    store.write((&operation).into()).await?;
    info!("lowered the limit of the history to {bytes} bytes, a sixteenth of this server's quota or disk");
    Ok(())
}

fn disk_capacity(server: &mut dyn ServerView) -> u64 {
    server.storage_mut().downcast_ref::<BlockLog<FileDisk>>().map_or(u64::MAX, |log| log.disk().capacity())
}

/// The history may use one of this many parts of the quota, and of the disk.
const SHARES: u64 = 16;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
