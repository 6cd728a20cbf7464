//! A background task on each server, which publishes the URLs of the server's etcd port in the store.
//!
//! etcd's tools find the members that they should check through their *client URLs*. As part of the replicated state,
//! these outlast the member's failure and any restart, and they reach servers that join later. Each server writes only
//! its own URLs, and the leader deletes those of former members.

use std::time::Duration;

use raft_core::status::{Readiness, Status};
use raft_kv::KvMachine;
use raft_kv::store::Operation;
use tokio::time::sleep;

use crate::local::{Consistency, LocalError, LocalStore};

/// Keeps the published URLs up to date, as long as the server runs. `urls` is empty if it has no etcd port.
pub(crate) async fn publish_urls(store: LocalStore, urls: Vec<String>) {
    let mut status = store.inbox.status();
    // A server that has been removed or replaced isn't ready, so it can't overwrite its successor's URLs. Version 1
    // can't store any, while a new cluster has version 0 until its first write.
    let can_publish = |status: &Status| status.read_readiness == Readiness::Ready && status.version != 1;
    while let Ok(current) = status.wait_for(|it| it.as_ref().is_some_and(can_publish)).await
        && let Some(current) = current.as_ref()
    {
        // After an error, the next check tries again.
        drop(check(&store, current, &urls).await);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn check(store: &LocalStore, status: &Status, urls: &[String]) -> Result<(), LocalError> {
    let update = |machine: &KvMachine| next_update(machine, status, urls);
    if let Some(operation) = store.read(Consistency::Local, update).await? {
        store.write((&operation).into()).await?;
    }
    Ok(())
}

/// Returns the next write that the published URLs need, or `None` if they are up to date.
fn next_update(machine: &KvMachine, status: &Status, urls: &[String]) -> Option<Operation> {
    let published = machine.client_urls();
    if published.get(&status.id).map_or(&[][..], Vec::as_slice) != urls {
        return Some(Operation::PublishUrls { server: status.id, urls: urls.into() });
    }
    // A server that joins later with the same id must not inherit a former member's URLs.
    let is_leader = status.leader == Some(status.id);
    let former = published.keys().find(|id| is_leader && !status.configuration.is_member(**id))?;
    Some(Operation::PublishUrls { server: *former, urls: Vec::new() })
}

/// A check usually needs only a local read, so it can be frequent.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
