//! The calls in progress on a server that stops, or that loses its quorum.

use std::io::{Read as _, Write as _, read_to_string};
use std::net::TcpStream;

use rustix::process::Signal;

use super::grpc::{Frames, GOAWAY};
use super::*;

#[tokio::test]
async fn k3_a_server_that_stops_completes_what_it_has_accepted() {
    let mut cluster = EtcdCluster::new(1);
    cluster.servers.redis = true;
    cluster.servers.start_all();
    let etcd = cluster.connect(1).await;
    let mut accepted = etcd.0.open(PUT).await.unwrap();
    let mut renewals = etcd.0.open(KEEP_ALIVE).await.unwrap();
    let mut watch = etcd.watch("w", 0).await;
    let (mut idle, _) = Frames::connect(cluster.port(1));
    let head = "POST /v3/kv/put HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 14\r\n\r\n";
    let mut gateway = begin(cluster.port(1), head);
    // Each read ends a batch.
    let redis = begin(cluster.servers.redis_port(1), &"INCR n\r\nGET m\r\n".repeat(20));

    cluster.servers.server(1).signal(Signal::TERM);
    idle.next(GOAWAY);
    for stream in [&mut watch, &mut renewals] {
        assert_eq!(failure(in_time(stream.next::<()>()).await), "Unavailable: etcdserver: server stopped");
    }
    accepted.send(&put("k", "v")).unwrap();
    in_time(accepted.next::<PutResponse>()).await.unwrap().unwrap();
    gateway.write_all(br#"{"key":"aw=="}"#).unwrap();
    assert!(read_to_string(gateway).unwrap().contains("200 OK"));
    assert!(read_to_string(redis).unwrap().ends_with(":20\r\n$-1\r\n"));
    assert!(cluster.servers.wait_for_exit(1).success());
}

/// Sends the text, and waits for the first byte of a response.
fn begin(port: u16, text: &str) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.write_all(text.as_bytes()).unwrap();
    socket.read_exact(&mut [0]).unwrap();
    socket
}

#[tokio::test]
async fn c9_no_leader_is_reported_only_for_a_write_that_was_not_submitted() {
    let mut cluster = EtcdCluster::start(2, &[]);
    let leader = cluster.servers.leader();
    let mut etcd = cluster.connect(leader).await;
    etcd.0.metadata.insert("hasleader", "true".parse().unwrap());
    cluster.servers.kill(3 - leader);
    for expected in ["request timed out", "no leader"] {
        assert_eq!(
            failure(etcd.0.call::<()>(PUT, &put("k", "v")).await),
            format!("Unavailable: etcdserver: {expected}")
        );
    }
}
