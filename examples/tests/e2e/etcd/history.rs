//! The history with the default options of the etcd port (fault K1).

use super::*;
use crate::support::{http, wait_until};

fn wait_for_limits(cluster: &EtcdCluster) {
    wait_until("the limits of the server", || cluster.servers.client(1, &["history"]).ok()["limit"] != 4 << 20);
}

#[tokio::test]
async fn k1_a_list_and_a_watch_continue_after_many_writes_and_a_restart() {
    let mut cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let revision = etcd.put("pods/old", "v").await;
    wait_for_limits(&cluster);
    for _ in 0..14 {
        etcd.put("large", &"v".repeat(900_000)).await;
    }
    cluster.servers.client(1, &["--timeout=60s", "snapshot"]).ok();
    cluster.servers.kill(1);
    cluster.servers.start_all();
    let etcd = cluster.connect(1).await;
    etcd.put("pods/new", "v").await;
    assert_eq!(etcd.range(RangeRequest { revision, ..prefix("pods/") }).await.count, 1);
    assert_eq!(next_response(&mut etcd.watch("pods/", revision + 1).await).await.events.len(), 1);
}

#[tokio::test]
async fn k1_the_history_gives_way_with_a_metric_and_a_warning_before_a_write_is_refused() {
    let port = free_ports(1);
    let cluster = EtcdCluster::start(1, &["--quota-mib=2", format!("--http=127.0.0.1:{port}").leak()]);
    let etcd = cluster.connect(1).await;
    let value = "v".repeat(100_000);
    etcd.put("k", "v").await;
    wait_for_limits(&cluster);
    for key in [0; 10].into_iter().chain(0..19).chain(0..19) {
        etcd.put(&format!("k{key}"), &value).await;
    }
    cluster.servers.server(1).wait_for_log("early compaction");
    let metrics = std::io::read_to_string(http(port, "GET /metrics", "", "").unwrap()).unwrap();
    let lost = metrics.lines().find_map(|line| line.strip_prefix("raft_store_history_lost_early_total "));
    assert_ne!(lost.unwrap(), "0");

    let RangeRequest { key, range_end, .. } = prefix("k");
    etcd.0.call::<()>(DELETE, &DeleteRangeRequest { key, range_end, prev_kv: false }).await.unwrap();
    etcd.put("k", &value.repeat(5)).await;
}
