//! The four client threads with which these tests start each server: their shared state, and their sleep.

use std::collections::BTreeSet;

use redis::{Connection, cmd};

use crate::redis_clients::connect;
use crate::support::Cluster;

fn server() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.redis = true;
    cluster.start_all();
    cluster
}

#[test]
fn a_scan_continues_on_another_thread_and_client_ids_are_unique() {
    let cluster = server();
    let mut connections = [(); 4].map(|()| connect(cluster.redis_port(1)).unwrap());
    let id = |connection: &mut Connection| cmd("CLIENT").arg("ID").query::<u64>(connection).unwrap();
    assert_eq!(connections.iter_mut().map(id).collect::<BTreeSet<_>>().len(), 4);

    let keys = ["a", "b", "c", "d"];
    cmd("MSET").arg(&keys.map(|key| (key, 1))).exec(&mut connections[0]).unwrap();
    let mut cursor = 0_u64;
    for (connection, key) in connections.iter_mut().zip(keys) {
        let page: Vec<String>;
        (cursor, page) = cmd("SCAN").arg(cursor).arg("COUNT").arg(1).query(connection).unwrap();
        assert_eq!(page, [key]);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_further_thread_without_connections_does_not_wake() {
    use std::fs::{read_dir, read_to_string};
    use std::time::{Duration, Instant};

    let cluster = server();
    let context_switches = || -> Vec<String> {
        let threads = read_dir(format!("/proc/{}/task", cluster.server(1).child.id())).unwrap();
        let statuses = threads.filter_map(|thread| read_to_string(thread.unwrap().path().join("status")).ok());
        let switches = |status: String| status.lines().filter(|line| line.contains("ctxt_switches")).collect();
        statuses.filter(|status| status.contains("raft-1-clients")).map(switches).collect()
    };
    assert_eq!(context_switches().len(), 4);

    // The connections of the start may still be closing, so the first attempts can fail.
    crate::support::wait_until("three threads to sleep while the first one serves a client", || {
        let before = context_switches();
        let mut connection = connect(cluster.redis_port(1)).unwrap();
        // This is longer than the period of any timer of the server's tasks.
        let end = Instant::now() + Duration::from_millis(1200);
        while Instant::now() < end {
            redis::pipe().cmd("INCR").arg("n").cmd("GET").arg("n").exec(&mut connection).unwrap();
            std::thread::sleep(Duration::from_millis(10));
        }
        drop(connection);
        before[1..] == context_switches()[1..]
    });
}
