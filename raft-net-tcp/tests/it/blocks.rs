//! An operator reads the blocks of a server.

use raft_core::LogIndex;
use raft_net_tcp::ClientError;

use crate::cluster::{Cluster, key, value, wait_for};

#[tokio::test]
async fn a_server_provides_uncommitted_blocks_and_reports_compacted_ones() {
    let mut cluster = Cluster::tuned(3, |options| {
        options.raft.limits.snapshot_every_bytes = Some(4 << 10);
        // A recorded digest would show that the entries before it are committed.
        options.raft.limits.state_digest_every = None;
    });
    let mut client = cluster.client(7001);
    for _ in 0..4 {
        client.put(key("a"), value("1")).await.unwrap();
    }
    cluster.wait_until_equal().await;
    let ids = cluster.ids();
    ids.iter().for_each(|id| cluster.stop(*id));

    // A single server of three does not know which of its entries are committed.
    cluster.restart(ids[0]);
    let mut fetcher = client.cluster().operator();
    let status = cluster.status(ids[0]).await;
    let last = status.last_index;
    let commit_index = status.commit_index;
    let (_, entries) = fetcher.blocks(ids[0], LogIndex(2), last).await.unwrap();
    assert!(entries.len() as u64 == last.0 - 1 && commit_index < LogIndex(2), "{entries:?}, {commit_index}");
    assert_eq!(fetcher.blocks(ids[0], last.next(), last.next()).await, Ok((None, Vec::new())));

    ids[1..].iter().for_each(|id| cluster.restart(*id));
    for _ in 0..40 {
        client.put(key("a"), value(&"long".repeat(100))).await.unwrap();
    }
    let fetch = async || fetcher.blocks(ids[0], LogIndex(2), last).await;
    wait_for("compaction", fetch, |it| matches!(it, Err(ClientError::Compacted { first }) if *first > last))
        .await
        .unwrap_err();
}
