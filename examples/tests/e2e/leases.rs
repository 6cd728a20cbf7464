//! Reads from a lease (`server --lease-drift-ms`).

use std::time::Duration;

use redis::{RedisResult, Value, cmd};
use rustix::process::Signal;

use crate::redis_clients::connect;
use crate::support::{Cluster, wait_for};

/// Returns the leader too. The lease lasts almost a second.
fn cluster() -> (Cluster, u16) {
    let mut cluster = Cluster::new(3);
    cluster.redis = true;
    cluster.options = vec!["--election-timeout-ms=1000", "--lease-drift-ms=100"];
    let leader = cluster.start_all();
    (cluster, leader)
}

#[test]
fn a_leader_with_a_lease_answers_reads_alone() {
    let (cluster, leader) = cluster();
    cmd("SET").arg("k").arg("1").exec(&mut connect(cluster.redis_port(leader)).unwrap()).unwrap();
    let others = || (1..=3).filter(|id| *id != leader);
    wait_for("a read while the other servers are stopped", || {
        let mut connection = connect(cluster.redis_port(leader)).unwrap();
        connection.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        others().for_each(|id| cluster.server(id).signal(Signal::STOP));
        let read: RedisResult<String> = cmd("GET").arg("k").query(&mut connection);
        others().for_each(|id| cluster.server(id).signal(Signal::CONT));
        read.ok().filter(|value| value == "1")
    });
}

#[test]
fn r4_a_lease_does_not_outlast_a_pause() {
    let (cluster, leader) = cluster();
    let mut connection = connect(cluster.redis_port(leader)).unwrap();
    cmd("SET").arg("k").arg("old").exec(&mut connection).unwrap();
    cluster.server(leader).signal(Signal::STOP);
    let mut other = connect(cluster.redis_port(leader % 3 + 1)).unwrap();
    wait_for("a new leader", || cmd("SET").arg("k").arg("new").exec(&mut other).ok());
    connection.send_packed_command(&cmd("GET").arg("k").get_packed_command()).unwrap();
    cluster.server(leader).signal(Signal::CONT);
    assert_eq!(connection.recv_response().unwrap(), Value::BulkString(b"new".to_vec()));
}
