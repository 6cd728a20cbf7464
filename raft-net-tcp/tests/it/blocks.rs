//! The blocks of a server, as clients and operators see them.

use raft_core::LogIndex;
use raft_kv::log::LogOptions;
use raft_net_tcp::ClientError;

use crate::cluster::{Cluster, key, value, wait_for};

#[tokio::test]
async fn acknowledged_writes_survive_a_restart_of_all_servers() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_files(dir.path(), LogOptions::default(), |_| {});
    let mut client = cluster.client(7001);
    let put = client.put(key("k"), value("v")).await.unwrap();
    assert!(put.hash.is_some());

    cluster.restart_all(|| {});
    let got = client.get("k").await.unwrap();
    assert_eq!(got.value, Some(value("v")));
    assert!(got.index.0 > put.index.0 && got.hash.is_some());
    assert_eq!(client.last_write("k").await.unwrap().value, Some(put.index));
    assert_eq!(client.last_write("none").await.unwrap().value, None);
    for id in cluster.ids() {
        let hash = cluster.with(id, move |server| server.digest(put.index)).await;
        assert_eq!(hash, put.hash, "the hash in the reply to the client");
    }
    // The session is part of the log, so the client can continue it.
    client.put(key("k"), value("w")).await.unwrap();
}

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
