//! Stops a server that was removed from the cluster, because it would ask for votes forever.
//!
//! A removed server does not receive the entry that removes it. So a server without a leader asks the others who the
//! members are.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_core::{LogIndex, NodeId, Status};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::address::ServerAddress;
use crate::repair::RecoveryContext;

/// Completes once this server has been removed from the cluster for [`REMOVED_MAX`]. A server that has not
/// received a configuration yet waits to be added.
pub(super) async fn removed(
    context: &RecoveryContext,
    moved: &BTreeMap<NodeId, ServerAddress>,
    is_rejoining: &AtomicBool,
    status: watch::Receiver<Option<Status>>,
) {
    let mut since = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let may_be_removed = || {
            let own =
                status.borrow().clone().filter(|own| !has_leader(own) && !is_rejoining.load(Ordering::Relaxed))?;
            (own.configuration_index > LogIndex(0)).then_some(own)
        };
        let is_removed = match may_be_removed() {
            // The server may have been added again while the others responded.
            Some(own) => {
                let context = RecoveryContext { history: own.history, ..context.clone() };
                is_removed(&context.with_addresses(&own.configuration, moved), &own).await && may_be_removed().is_some()
            }
            None => false,
        };
        if !is_removed {
            since = None;
        } else if since.is_none() {
            warn!("was removed from the cluster, and stops in {} s unless it is added again", REMOVED_MAX.as_secs());
            since = Some(Instant::now());
        } else if since.is_some_and(|since| since.elapsed() >= REMOVED_MAX) {
            return;
        }
    }
}

fn has_leader(own: &Status) -> bool {
    own.leader.is_some() && own.configuration.is_member(own.id)
}

async fn is_removed(context: &RecoveryContext, own: &Status) -> bool {
    context.client().leader_status().await.is_some_and(|leader| {
        leader.is_settled()
            && leader.configuration_index >= own.configuration_index
            && leader.member_role(own.id).is_none()
    })
}

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

const REMOVED_MAX: Duration = Duration::from_secs(10);
