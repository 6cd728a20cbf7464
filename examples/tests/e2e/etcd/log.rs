//! The lines about slow syncs and unusual requests. They are the same for all ports, so these tests use them all.

use std::io::Write as _;
use std::net::TcpStream;

use raft_kv::users::Access;
use rustix::process::Signal;

use super::*;
use crate::support::{PASSWORD, Process, http, token, wait_until};

#[tokio::test]
async fn each_port_logs_a_denial_with_its_user_and_key_but_no_secret() {
    let cluster = start(1, &[]);
    let server = cluster.servers.server(1);
    cluster.servers.enable_users(&[("ann", Access::ReadWrite, "own")]);
    let login = format!("--user=ann:{PASSWORD}");
    let mut etcd = cluster.connect(1).await;
    etcd.0.log_in("ann", PASSWORD).await.unwrap();

    let long_key = format!("'{}'", "é".repeat(500));
    cluster.servers.client(1, &[&login, "put", &long_key, "'private'"]).code(1);
    cluster.servers.client(1, &[&login, "get", "'native'"]).code(1);
    redis(&cluster, &format!("auth ann {PASSWORD}; set own private; set redis private; set own private"));
    etcd.0.call::<()>(PUT, &put("line\nbreak", "private")).await.unwrap_err();
    let mut watch = etcd.0.open(WATCH).await.unwrap();
    watch.send(&WatchRequest { create_request: Some(watch_of("watched", 0)), ..Default::default() }).unwrap();
    assert!(next_response(&mut watch).await.canceled);

    for request in [
        &format!("(client 1): write '{}'..., ", "é".repeat(31)),
        "(client 1): read 'native', ",
        "(Redis): write b'redis', ",
        r"(etcd): Put b'line\nbreak', ",
        "(etcd): watch b'watched', ",
    ] {
        server.wait_for_line(&["Z  WARN server 1: denied request from 127.0.0.1:", request, r#"a token of "ann""#]);
    }
    for secret in ["private", PASSWORD, &token("ann")] {
        assert_eq!(server.log_line_count(secret), 0, "{secret}");
    }
}

#[tokio::test]
async fn a_flood_of_denials_is_counted_and_hides_no_other_kind_of_line() {
    const FLOOD: usize = 100;
    let cluster = start(1, &[]);
    let server = cluster.servers.server(1);
    cluster.servers.enable_users(&[]);

    // The key is `json` in base64.
    let _gateway = http(cluster.port(1), "POST /v3/kv/deleterange", "", r#"{"key":"anNvbg=="}"#).unwrap();
    server.wait_for_line(&["denied request", "(etcd): DeleteRange b'json'", "an anonymous client"]);
    redis(&cluster, &format!("{}auth root wrong", "get flood; ".repeat(FLOOD)));
    server.wait_for_line(&[r#"a login of user "root" from 127.0.0.1:"#, "(Redis) has failed"]);

    wait_until("a line or a count for each denial", || {
        let reports = |count| server.log_line_count(&format!("omitted {count} more lines about denied requests"));
        let omitted: usize = (1..=FLOOD).map(|count| count * reports(count)).sum();
        omitted > 0 && omitted + server.log_line_count("b'flood'") == FLOOD
    });
}

#[tokio::test]
async fn a_list_in_small_pages_gets_one_line() {
    let cluster = start(1, &[]);
    let server = cluster.servers.server(1);
    let etcd = cluster.connect(1).await;
    let keys: Vec<String> = (10..60).map(|number| format!("k{number}{}", "k".repeat(50_000))).collect();
    for key in &keys {
        etcd.put(key, "v").await;
    }

    for key in keys {
        etcd.range(RangeRequest { key: key.into(), limit: 1, ..prefix("k") }).await;
    }
    server.wait_for_line(&["large request", "(etcd): range b'k10k"]);

    let url = format!("redis://127.0.0.1:{}", cluster.servers.redis_port(1));
    let mut connection = ::redis::Client::open(url).unwrap().get_connection().unwrap();
    assert_eq!(::redis::Commands::scan::<String>(&mut connection).unwrap().count(), 50);
    server.wait_for_line(&["large request", "(Redis): range from the first key"]);
    assert_eq!(server.log_line_count("large request"), 2);
}

#[tokio::test]
async fn each_port_logs_large_lists_and_backups() {
    let cluster = start(1, &[]);
    let server = cluster.servers.server(1);
    let etcd = cluster.connect(1).await;
    for key in ["big/1", "big/2", "big/3"] {
        etcd.put(key, &"v".repeat(1_000_000)).await;
    }

    etcd.range(prefix("big/")).await;
    redis(&cluster, "get big/2; get big/2; get big/2; mget big/1 big/2 big/3");
    cluster.servers.client(1, &["scan", "b'big/'"]).code(0);
    for request in ["(etcd): Range b'big/', 300", "(Redis): read b'big/1', 300", "(client 1): range b'big/', 300"] {
        server.wait_for_line(&["large request", request]);
    }
    assert_eq!(server.log_line_count("large request"), 3, "one value is not large, even in a pipeline");

    // This client keeps its connection, so only the pause ends its backup.
    let client = Process::start(&mut cluster.servers.client_command(1));
    client.send(format!("backup {}", cluster.servers.dir.path().join("backup").display()));
    server.wait_for_log("(client 1): backup, ");
    let mut call = etcd.0.open(BACKUP).await.unwrap();
    call.send(&()).unwrap();
    while in_time(call.next::<SnapshotResponse>()).await.unwrap().is_some() {}
    server.wait_for_log("(etcd): backup, ");
}

#[tokio::test]
async fn each_port_logs_a_delete_of_many_keys() {
    let cluster = start(1, &[]);
    let server = cluster.servers.server(1);
    let etcd = cluster.connect(1).await;
    let keys = |prefix: &'static str, count| (0..count).map(move |n| format!("{prefix}{n}"));
    for (prefix, count) in [("few/", 999), ("etcd/", 1000), ("native/", 1001), ("redis/", 1002)] {
        let success =
            keys(prefix, count).map(|key| RequestOp { request_put: Some(put(&key, "")), ..Default::default() });
        etcd.0.call::<()>(TXN, &TxnRequest { success: success.collect(), ..Default::default() }).await.unwrap();
    }

    for RangeRequest { key, range_end, .. } in [prefix("few/"), prefix("etcd/")] {
        etcd.0.call::<()>(DELETE, &DeleteRangeRequest { key, range_end, prev_kv: false }).await.unwrap();
    }
    cluster.servers.client(1, &["del", "b'native/'", "--prefix"]).code(0);
    redis(&cluster, &format!("del {}", Vec::from_iter(keys("redis/", 1002)).join(" ")));
    for request in
        ["(etcd): 1000 keys, range b'etcd/'", "(client 1): 1001 keys, range b'native/'", "(Redis): 1002 keys"]
    {
        server.wait_for_line(&["large delete from 127.0.0.1:", request]);
    }
    assert_eq!(server.log_line_count("large delete"), 3);

    let lease = etcd.grant(600).await;
    let leased =
        |key: String| RequestOp { request_put: Some(PutRequest { lease, ..put(&key, "") }), ..Default::default() };
    let success = keys("leased/", 1003).map(leased).collect();
    etcd.0.call::<()>(TXN, &TxnRequest { success, ..Default::default() }).await.unwrap();
    etcd.0.call::<()>("/etcdserverpb.Lease/LeaseRevoke", &LeaseRef { id: lease }).await.unwrap();
    server.wait_for_line(&["large delete", "(etcd): 1003 keys, lease of b'leased/0'"]);
}

// Other threads send and cancel the call while this one waits for the server.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_is_logged_although_its_client_gives_up() {
    // With this timeout, the leader still accepts the delete after its follower has gone silent.
    let cluster = start(2, &["--election-timeout-ms=3000"]);
    let leader = cluster.servers.leader();
    let [server, follower] = [leader, 3 - leader].map(|id| cluster.servers.server(id));
    let etcd = cluster.connect(leader).await;
    etcd.put("jobs/1", "v").await;

    // Without the follower, the delete cannot be committed.
    follower.signal(Signal::STOP);
    let RangeRequest { key, range_end, .. } = prefix("jobs/");
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let client = etcd.0.clone();
    let call = tokio::spawn(async move { client.call::<()>(DELETE, &request).await });
    wait_until("the delete in the leader's log", || {
        server.send("print blockchain");
        server.output().iter().any(|line| line.contains("del b'jobs/'"))
    });

    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    server.wait_for_line(&["delete with an unknown outcome", "(etcd): range b'jobs/'"]);
}

#[test]
fn p1_a_server_logs_its_pause() {
    let cluster = Cluster::start(1);
    let server = cluster.server(1);
    server.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(500));
    server.signal(Signal::CONT);
    server.wait_for_line(&["this server was paused for ", " ms of processor time"]);
}

#[test]
fn a_server_warns_if_it_advertises_loopback_on_an_open_port() {
    const ADVICE: &str = "add --etcd-advertise http://HOST:";
    const OPEN: [&str; 2] = ["--client-listen=0.0.0.0", "--insecure"];
    let warnings = |options: &[&'static str]| start(1, options).servers.server(1).log_line_count(ADVICE);
    assert_eq!(warnings(&OPEN), 1);
    assert_eq!(warnings(&[OPEN[0], OPEN[1], "--etcd-advertise=http://etcd:2379"]), 0);
    assert_eq!(warnings(&[]), 0);
}

#[tokio::test]
async fn the_receiving_server_logs_a_slow_write_but_no_lock_or_watch() {
    // With this delay of each message, every commit is slow.
    let cluster = start(2, &["--delay-ms=260", "--election-timeout-ms=2000"]);
    let [server, other] = [1, 2].map(|id| cluster.servers.server(id));
    let etcd = cluster.connect(1).await;
    let watch = etcd.watch("lock", 0).await;
    let lock = CampaignRequest { name: "lock".into(), ..Default::default() };
    etcd.0.call::<()>("/v3lockpb.Lock/Lock", &lock).await.unwrap();
    drop(watch);

    etcd.put("grpc", "v").await;
    redis(&cluster, "set redis v");
    server.wait_for_line(&["slow request", "(etcd): Put b'grpc'"]);
    server.wait_for_line(&["slow request", "(Redis): write b'redis'"]);
    assert_eq!([server, other].map(|it| it.log_line_count("(etcd)")), [1, 0]);

    cluster.servers.client(1, &["put", "'native'", "1"]).ok();
    wait_until("a line about our client", || [server, other].iter().any(|it| it.log_line_count("write 'native'") > 0));
}

#[test]
fn a_line_names_the_server_that_relays_a_client() {
    let cluster = Cluster::start(2);
    cluster.enable_users(&[]);
    let peers = format!("--peers=1=127.0.0.1:{},2=127.0.0.1:1", cluster.base_port + 1);
    cluster.client(7, &[&peers, "snapshot"]).prints("permission denied");
    cluster.server(2).wait_for_log("(client 7, through server 1): administration");
}

#[test]
#[ignore = "needs strace"]
fn a_slow_sync_is_logged_and_shown_in_the_status() {
    const SLOW_DISK: &str = "strace -D -f -qq -o /dev/null -e trace=fdatasync -e inject=fdatasync:delay_enter=300000";
    let mut cluster = Cluster::new(1);
    cluster.server_prefix = |_| SLOW_DISK.split(' ').map(String::from).collect();
    cluster.start_server(1);
    cluster.server(1).wait_for_line(&["server 1: slow disk", &cluster.server_dir(1).display().to_string()]);
    wait_until("the sync time", || cluster.statuses()[0]["sync_ms"].as_f64() >= Some(300.0));
}

fn start(count: u16, options: &[&'static str]) -> EtcdCluster {
    let mut cluster = EtcdCluster::new(count);
    cluster.servers.redis = true;
    cluster.servers.options = options.into();
    cluster.servers.start_all();
    cluster
}

/// Sends the commands to server 1 as one pipeline, and waits for their replies.
fn redis(cluster: &EtcdCluster, script: &str) {
    let mut socket = TcpStream::connect(("127.0.0.1", cluster.servers.redis_port(1))).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket.write_all(format!("{script}; quit; ").replace("; ", "\r\n").as_bytes()).unwrap();
    std::io::read_to_string(socket).unwrap();
}
