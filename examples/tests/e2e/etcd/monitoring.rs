//! The probes and the metrics, on the etcd port and on that of `--http`.

use std::io::{Write as _, read_to_string};
use std::net::TcpStream;

use super::*;
use crate::support::{Process, wait_until};

/// Returns the status and the body. HTTP/1.0 has no chunks.
pub(crate) fn get(port: u16, path: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { return String::new() };
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let response = read_to_string(stream).unwrap();
    format!("{} {}", &response[9..12], response.split_once("\r\n\r\n").unwrap().1)
}

pub(super) fn metric(port: u16, name: &str) -> Option<f64> {
    get(port, "/metrics").lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// The checks that pass without a leader.
const LOCAL_CHECKS: [&str; 5] = [
    "/livez/serializable_read",
    "/readyz/serializable_read",
    "/readyz/data_corruption",
    "/readyz/non_learner",
    "/readyz?exclude=linearizable_read",
];

pub(super) const HEALTHY: &str = r#"200 {"health":"true","reason":""}"#;

#[tokio::test]
async fn the_probes_and_the_metrics_of_etcd_follow_the_cluster_on_both_ports() {
    let mut cluster = EtcdCluster::new(2);
    let ports = [cluster.port(1), free_ports(1) + 1];
    cluster.servers.options = vec!["--quota-mib=64", "--delay-ms=2"];
    cluster.servers.own_options.get_mut(&1).unwrap().push(format!("--http=127.0.0.1:{}", ports[1]));
    cluster.servers.start_all();
    let responds = |path: &str, expected: &str| {
        wait_until(path, || ports.iter().all(|port| get(*port, path).starts_with(expected)));
    };
    let is = |name: &str, is_expected: fn(f64) -> bool| {
        wait_until(name, || ports.iter().all(|port| metric(*port, name).is_some_and(is_expected)));
    };
    responds("/health", HEALTHY);
    responds("/readyz?verbose", "200 ok\n");
    responds("/unknown", "404");
    responds("/readyz/unknown", "404");
    responds("/readyz/linearizable_read", "200 ok\n");
    LOCAL_CHECKS.iter().for_each(|path| responds(path, "200 ok\n"));

    let etcd = cluster.connect(1).await;
    etcd.put("k", &"v".repeat(10_000)).await;
    // A second connection runs on another thread, whose calls must count too.
    cluster.connect(1).await.0.call::<()>(PUT, &put("", "v")).await.unwrap_err();
    let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for code in ["OK", "InvalidArgument"] {
        is(&format!(r#"grpc_server_handled_total{{grpc_code="{code}",{labels}}}"#), |calls| calls == 1.0);
    }
    is(&format!(r#"grpc_server_handling_seconds_bucket{{{labels},le="+Inf"}}"#), |calls| calls == 2.0);
    is(&format!(r#"grpc_server_handling_seconds_bucket{{{labels},le="0.002"}}"#), |calls| calls < 2.0);
    is("etcd_server_has_leader", |has| has == 1.0);
    is("etcd_server_leader_changes_seen_total", |changes| changes >= 1.0);
    is("etcd_server_quota_backend_bytes", |bytes| bytes == f64::from(64 << 20));
    is("etcd_mvcc_db_total_size_in_bytes", |bytes| bytes > 10_000.0);
    is("etcd_mvcc_db_total_size_in_use_in_bytes", |bytes| bytes > 10_000.0);
    is("etcd_disk_wal_fsync_duration_seconds_count", |syncs| syncs > 0.0);
    is("etcd_disk_backend_commit_duration_seconds_count", |syncs| syncs == 0.0);
    is(r#"etcd_network_peer_round_trip_time_seconds_sum{To="2"}"#, |seconds| seconds >= 0.004);

    let failures = ["etcd_server_proposals_failed_total", r#"etcd_network_peer_sent_failures_total{To="2"}"#];
    let before = failures.map(|name| metric(ports[0], name).unwrap());
    cluster.servers.kill(2);
    responds("/health", r#"503 {"health":"false","reason":"RAFT NO LEADER"}"#);
    responds("/health?exclude=NOSPACE&serializable=true", HEALTHY);
    responds("/readyz", "503");
    responds("/livez", "200 ok\n");
    responds("/readyz/linearizable_read", "503");
    LOCAL_CHECKS.iter().for_each(|path| responds(path, "200 ok\n"));
    is("etcd_server_has_leader", |has| has == 0.0);
    let mut impatient = etcd.0.clone();
    impatient.metadata.insert("grpc-timeout", "50m".parse().unwrap());
    in_time(async {
        while failures.iter().zip(before).any(|(name, before)| metric(ports[0], name) <= Some(before)) {
            impatient.call::<()>(PUT, &put("k", "v")).await.unwrap_err();
        }
    })
    .await;
    // This call fails before its method is looked up.
    impatient.metadata.insert("hasleader", "true".parse().unwrap());
    let code = async || impatient.call::<()>("/etcdserverpb.KV/Invented", &()).await.unwrap_err().code();
    in_time(async {
        while code().await != Code::Unavailable {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert!(!get(ports[0], "/metrics").contains("Invented"));

    // A restarted server refuses local reads until it has caught up.
    cluster.servers.start_server(1);
    responds("/livez/serializable_read", "200 ok\n");
    responds("/readyz/serializable_read", "503");
    responds("/readyz?exclude=linearizable_read", "503");
}

#[test]
fn the_metrics_of_an_idle_leader_show_a_dead_follower() {
    let mut cluster = EtcdCluster::start(3, &["--prefer-leader=1"]);
    let port = cluster.port(1);
    let has_responded = || metric(port, r#"raft_follower_has_responded{peer="3"}"#);
    wait_until("server 3 to respond", || has_responded() == Some(1.0));
    cluster.servers.kill(3);
    wait_until("server 3 to be silent", || has_responded() == Some(0.0));
    assert_eq!(metric(port, "raft_voters"), Some(3.0));
}

#[test]
fn a_watch_counts_until_its_client_has_left() {
    let cluster = EtcdCluster::start(1, &[]);
    let watches = || metric(cluster.port(1), "raft_store_watches");
    assert_eq!(watches(), Some(0.0));
    let watcher = Process::start(cluster.servers.client_command(1).arg("watch"));
    wait_until("one watch", || watches() == Some(1.0));
    drop(watcher);
    wait_until("no watch", || watches() == Some(0.0));
}
