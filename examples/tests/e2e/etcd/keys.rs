//! Reads, writes, limits and the members. `differential.rs` covers the details of the service KV.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::*;
use crate::support::{Process, wait_until};

#[tokio::test]
async fn a_follower_has_applied_a_write_when_it_replies_and_other_clients_see_bytes() {
    let cluster = EtcdCluster::start(3, &[]);
    let follower = cluster.connect(cluster.roles()[1]).await;
    for revision in 2..20 {
        assert_eq!(follower.put("k", &revision.to_string()).await, revision);
        assert_eq!(
            follower.range(RangeRequest { serializable: true, ..prefix("k") }).await.kvs[0].mod_revision,
            revision
        );
    }
    assert_eq!(cluster.servers.client(1, &["get", "b'k'"]).ok()["result"], "b'19'");
    cluster.servers.script(1, &[], "put 'hidden' 1\nput b'n' 12\nput b's' 'text'\n").code(0);
    let all = follower.range(RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }).await;
    let pairs: Vec<_> = all.kvs.iter().map(|pair| [&pair.key, &pair.value]).collect();
    assert_eq!(pairs, [["k", "19"], ["n", "12"], ["s", "text"]]);
}

/// A tick lasts two seconds here, so the leader's own timer is too late for these reads.
#[tokio::test]
async fn k4_a_range_finds_no_key_after_its_date() {
    let cluster = EtcdCluster::start(1, &["--election-timeout-ms=30000"]);
    let etcd = cluster.connect(1).await;
    for _ in 0..4 {
        cluster.servers.client(1, &["put", "b'k'", "1", "--ttl", "20ms"]).ok();
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(etcd.range(prefix("k")).await.count, 0);
    }
}

#[tokio::test]
async fn p6_a_transaction_that_only_reads_does_not_enter_the_log() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "v").await;
    // The index in etcd's `Status` is updated once per tick, so it could still lack the first entries of the cluster.
    let last_index = || cluster.servers.converged()["last"].as_u64().unwrap();
    let compare = vec![Compare { key: "k".into(), version: 1, ..Default::default() }];
    let success = vec![RequestOp { request_range: Some(prefix("k")), ..Default::default() }];
    let request = TxnRequest { compare, success, failure: Vec::new() };
    let before = last_index();
    for _ in 0..200 {
        let response: TxnResponse = etcd.0.call(TXN, &request).await.unwrap();
        assert_eq!(response.responses[0].response_range.as_ref().unwrap().kvs[0].value, "v");
    }
    let appended = last_index() - before;
    assert!(appended < 5, "{appended} entries were appended");
}

#[tokio::test]
async fn p9_a_transaction_has_thousands_of_single_keys_but_only_128_scans() {
    const LARGEST: usize = 4096;
    const SCANS_MAX: usize = 128;
    const TOO_MANY: &str = "InvalidArgument: etcdserver: too many operations in txn request";
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let txn = async |compare, success| {
        etcd.0.call::<TxnResponse>(TXN, &TxnRequest { compare, success, failure: Vec::new() }).await
    };
    let write = |n: usize| RequestOp { request_put: Some(put(&format!("k{n}"), "v")), ..Default::default() };
    let read = |range| RequestOp { request_range: Some(range), ..Default::default() };
    let get = |n: usize| read(RangeRequest { key: format!("k{n}").into(), ..Default::default() });

    for operations in [Vec::from_iter((0..LARGEST).map(write)), Vec::from_iter((0..LARGEST).map(get))] {
        assert_eq!(txn(Vec::new(), operations).await.unwrap().responses.len(), LARGEST);
    }
    let exists = |n| Compare { key: format!("k{n}").into(), version: 1, ..Default::default() };
    assert!(txn((0..1000).map(exists).collect(), (0..1000).map(write).collect()).await.unwrap().succeeded);
    assert_eq!(failure(txn(Vec::new(), (0..=LARGEST).map(write).collect()).await), TOO_MANY);

    let scans = |count| vec![read(prefix("none")); count];
    assert_eq!(txn(Vec::new(), scans(SCANS_MAX)).await.unwrap().responses.len(), SCANS_MAX);
    assert_eq!(failure(txn(Vec::new(), scans(SCANS_MAX + 1)).await), TOO_MANY);
    let compared_range = Compare { key: "a".into(), range_end: "z".into(), ..Default::default() };
    assert_eq!(failure(txn(vec![compared_range; SCANS_MAX + 1], Vec::new()).await), TOO_MANY);
    let nested = TxnRequest { success: scans(SCANS_MAX), ..Default::default() };
    let nested = RequestOp { request_txn: Some(nested), ..Default::default() };
    assert_eq!(failure(txn(Vec::new(), vec![nested; 2]).await), TOO_MANY);
}

#[tokio::test]
async fn p9_a_large_range_can_be_read_and_deleted_at_once() {
    // The keys must exceed the work limit of a command, 8 MiB, and each counts as its length plus 256 bytes. With short keys,
    // a debug build on a busy machine would need more than the server's timeout to delete them.
    const KEY_BYTES: usize = 2000;
    let padding = "-".repeat(KEY_BYTES);
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    for batch in 0..250 {
        let put =
            |n| RequestOp { request_put: Some(put(&format!("k{batch:03}{n:03}{padding}"), "v")), ..Default::default() };
        etcd.0
            .call::<()>(TXN, &TxnRequest { success: (0..16).map(put).collect(), ..Default::default() })
            .await
            .unwrap();
    }
    let all = etcd.range(RangeRequest { sort_order: SortOrder::Descend as i32, ..prefix("k") }).await;
    assert!(all.count == 4000 && all.kvs.len() == 4000 && all.kvs.is_sorted_by(|a, b| a.key > b.key));
    let page = etcd.range(RangeRequest { limit: 1250, revision: 201, ..prefix("k") }).await;
    assert_eq!((page.kvs.len(), page.count, page.more, page.header.unwrap().revision), (1250, 3200, true, 251));

    let RangeRequest { key, range_end, .. } = prefix("k");
    let response: DeleteRangeResponse =
        etcd.0.call(DELETE, &DeleteRangeRequest { key, range_end, prev_kv: true }).await.unwrap();
    assert_eq!((response.deleted, response.header.unwrap().revision), (4000, 252));
    assert!(response.prev_kvs.iter().eq(all.kvs.iter().rev()));
}

#[tokio::test]
async fn requests_have_the_size_limits_of_etcd_and_the_quota_raises_an_alarm() {
    let cluster = EtcdCluster::start(1, &["--quota-mib=4"]);
    let etcd = cluster.connect(1).await;
    let put_bytes = async |bytes| etcd.0.call::<()>(PUT, &put("k", &"v".repeat(bytes))).await;
    let alarms = async || etcd.0.call::<AlarmResponse>("/etcdserverpb.Maintenance/Alarm", &()).await.unwrap().alarms;
    assert_eq!(failure(put_bytes(3 << 19).await), "InvalidArgument: etcdserver: request is too large");
    assert!(failure(put_bytes(3 << 20).await).starts_with("ResourceExhausted: grpc: received message larger than max"));
    assert_eq!(alarms().await, []);
    put_bytes((3 << 19) - 100).await.unwrap();
    assert_eq!(etcd.range(prefix("k")).await.kvs[0].value.len(), (3 << 19) - 100);
    let put_key = async |key| etcd.0.call::<()>(PUT, &put(key, &"v".repeat(1 << 20))).await;
    for key in ["a", "b", "c"] {
        put_key(key).await.unwrap();
    }
    assert_eq!(failure(put_key("d").await), "ResourceExhausted: etcdserver: mvcc: database space exceeded");
    in_time(async { while alarms().await != [AlarmMember { member_id: 1, alarm: AlarmType::NoSpace as i32 }] {} })
        .await;
    assert_eq!(etcd.0.call::<()>("/etcdserverpb.KV/RangeStream", &()).await.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test]
async fn n5_responses_that_a_client_does_not_read_are_limited() {
    let cluster = EtcdCluster::start(1, &[]);
    let greedy = cluster.connect(1).await;
    let other = cluster.connect(1).await;
    other.put("large", &"v".repeat(1 << 20)).await;
    let mut unread = Vec::new();
    let read = async || greedy.0.call::<()>(RANGE, &prefix("large")).await;
    let refusal = loop {
        if unread.len() >= 250
            && let Err(refusal) = read().await
        {
            break refusal;
        }
        assert!(unread.len() < 400, "there is no limit");
        unread.push(greedy.0.open(RANGE).await.unwrap());
        unread.last_mut().unwrap().send(&prefix("large")).unwrap();
    };
    assert!(refusal.message().contains("need too much memory"), "{refusal}");
    assert_eq!(other.range(prefix("large")).await.count, 1);
    drop(unread);
    in_time(async { while read().await.is_err() {} }).await;
}

#[tokio::test]
async fn n14_connections_without_a_request_do_not_displace_clients() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "v").await;
    let mut endless = TcpStream::connect(("127.0.0.1", cluster.port(1))).unwrap();
    endless.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    drop(endless.write_all(&[b'x'; 20_000]));
    let closed = endless.read(&mut [0]);
    assert!(matches!(closed.map_err(|error| error.kind()), Ok(0) | Err(std::io::ErrorKind::ConnectionReset)));
    let _silent: Vec<_> = (0..300).map(|_| TcpStream::connect(("127.0.0.1", cluster.port(1))).unwrap()).collect();
    assert_eq!((etcd.put("k", "v").await, cluster.connect(1).await.put("k", "v").await), (3, 4));
}

#[tokio::test]
async fn the_member_list_has_the_etcd_port_of_each_server() {
    let cluster = EtcdCluster::start(3, &[]);
    let etcd = cluster.connect(2).await;
    let leader = cluster.servers.leader();
    let expected: Vec<_> = (1..=3).map(|id| vec![format!("http://127.0.0.1:{}", cluster.port(id))]).collect();
    let urls = async || {
        let list: MemberListResponse = etcd.0.call("/etcdserverpb.Cluster/MemberList", &()).await.unwrap();
        list.members.into_iter().map(|member| member.client_urls).collect::<Vec<_>>()
    };
    in_time(async { while urls().await != expected {} }).await;
    let status: StatusResponse = etcd.0.call(STATUS, &()).await.unwrap();
    assert_eq!((status.leader, status.header.unwrap().member_id, &status.version[..]), (leader.into(), 2, "3.6.17"));
}

#[tokio::test]
async fn the_status_of_an_empty_store_has_a_size_and_the_quota() {
    let cluster = EtcdCluster::start(1, &["--quota-mib=64"]);
    let status: StatusResponse = cluster.connect(1).await.0.call(STATUS, &()).await.unwrap();
    assert_eq!((status.db_size, status.db_size_in_use, status.db_size_quota), (1, 1, 64 << 20));
}

#[tokio::test]
async fn the_status_has_the_fields_of_etcd_3_6() {
    let cluster = EtcdCluster::start(1, &[]);
    let status: StatusResponse = cluster.connect(1).await.0.call(STATUS, &()).await.unwrap();
    assert_eq!(status.storage_version, "3.6.0");
    assert_eq!(status.downgrade_info, Some(DowngradeInfo { enabled: false }));
}

#[tokio::test]
async fn the_survivor_of_a_lost_majority_answers_its_first_serializable_read() {
    let mut cluster = EtcdCluster::start(2, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "v").await;
    wait_until("both servers to be ready", || cluster.servers.client(1, &["status"]).status.success());
    cluster.servers.kill(2);
    in_time(async { while etcd.0.call::<StatusResponse>(STATUS, &()).await.unwrap().leader != 0 {} }).await;
    assert_eq!(etcd.range(RangeRequest { serializable: true, ..prefix("k") }).await.count, 1);
}

#[tokio::test]
async fn the_demo_has_an_etcd_port_per_server() {
    let cluster = Cluster::new(3);
    let first = free_ports(3) + 1;
    let demo = Process::start(cluster.demo_command().arg(format!("--etcd-port={first}")));
    wait_until("a leader", || demo.output().iter().any(|line| line.contains(" leads ")));
    for port in first..first + 3 {
        wait_until("the port to open", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Etcd(EtcdClient::connect(port).await.unwrap()).put("k", "v").await;
    }
}

#[tokio::test]
async fn p9_a_write_with_very_many_costly_reads_is_refused() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put(&"k".repeat(60_000), "").await;
    let count =
        RequestOp { request_range: Some(RangeRequest { count_only: true, ..prefix("k") }), ..Default::default() };
    let counts = TxnRequest { success: vec![count; 40], ..Default::default() };
    let mut success = vec![RequestOp { request_txn: Some(counts), ..Default::default() }; 40];
    success.push(RequestOp { request_put: Some(put("a", "")), ..Default::default() });
    let refusal = failure(etcd.0.call::<()>(TXN, &TxnRequest { success, ..Default::default() }).await);
    assert!(refusal.starts_with("ResourceExhausted"), "{refusal}");
    assert_eq!(etcd.range(prefix("a")).await.count, 0);
}
