//! Servers that are connected by links with limited bandwidth.

use std::io::read_to_string;

use redis::cmd;

use crate::redis_clients::connect;
use crate::support::{Cluster, Proxy, free_ports, http, wait_for, wait_until};

/// Three servers. Server 1 leads.
struct LinkedCluster {
    cluster: Cluster,
    link: Proxy,
    /// Server N serves HTTP on this port plus N.
    http_base_port: u16,
}

impl LinkedCluster {
    /// All connections of the `remote` servers to other servers cross the link.
    fn start(remote: &[u16], options: &[&'static str]) -> Self {
        let mut cluster = Cluster::new(3);
        let link = Proxy::default();
        let http_base_port = free_ports(3);
        cluster.redis = true;
        cluster.options = options.into();
        let addresses = [1, 2, 3].map(|id| (id, link.forward([cluster.base_port + id])));
        for id in 1..=3 {
            let crosses = |other: u16| other != id && (remote.contains(&id) || remote.contains(&other));
            let listed = addresses.iter().map(|(other, linked)| match crosses(*other) {
                true => format!("--peers={other}={linked}"),
                false => format!("--peers={other}=127.0.0.1:{}", cluster.base_port + other),
            });
            let http = format!("--http=127.0.0.1:{}", http_base_port + id);
            cluster.own_options.insert(id, listed.chain([http]).collect());
        }
        cluster.start_all();
        cluster.client(1, &["--timeout=30s", "transfer", "1"]).ok();
        Self { cluster, link, http_base_port }
    }

    fn write(&self, keys: impl Iterator<Item = usize>, bytes: usize) {
        let mut redis = connect(self.cluster.redis_port(1)).unwrap();
        keys.for_each(|key| cmd("SET").arg(key).arg(vec![key as u8; bytes]).exec(&mut redis).unwrap());
    }

    fn number(&self, id: u16, field: &str) -> u64 {
        wait_for("a status", || {
            self.cluster.statuses().into_iter().find(|status| status["server"] == id)?[field].as_u64()
        })
    }

    /// The body of the response.
    fn get(&self, id: u16, path: &str) -> String {
        let response = http(self.http_base_port + id, &format!("GET {path}"), "", "").and_then(read_to_string);
        let response = response.unwrap_or_default();
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        assert_eq!(head.starts_with("HTTP/1.1 200"), body == "ok\n", "{response}");
        body.into()
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn p7_a_rolling_restart_waits_until_the_restarted_server_has_caught_up() {
    let mut linked = LinkedCluster::start(&[3], &[]);
    linked.cluster.kill(3);
    linked.write(0..20, 100_000);
    let goal = linked.number(1, "applied");
    linked.cluster.client(1, &["stoppable", "2"]).code(1).prints("server 3 does not respond");

    // The missing entries would need minutes.
    linked.link.set_kbit_per_second(100);
    linked.cluster.start_server(3);
    wait_until("server 3 to have a leader", || linked.get(3, "/readyz").contains("has not caught up"));
    assert!(linked.get(2, "/stoppable").contains("server 3 does not respond, has not caught up"));
    assert_ne!(linked.get(3, "/readyz"), "ok\n");

    linked.link.set_kbit_per_second(100_000);
    wait_until("server 3 to be ready", || linked.get(3, "/readyz") == "ok\n");
    assert!(linked.number(3, "applied") >= goal);
    let info: String = cmd("INFO").query(&mut connect(linked.cluster.redis_port(3)).unwrap()).unwrap();
    assert!(info.contains("raft_ready:1"), "{info}");
    wait_until("server 2 to be stoppable", || linked.get(2, "/stoppable") == "ok\n");
    wait_until("the client to agree", || linked.cluster.client(1, &["stoppable", "2"]).status.success());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n12_large_values_on_a_narrow_link_are_written_without_an_election() {
    // With the default timeout, a busy machine can cause an election too.
    let linked = LinkedCluster::start(&[1, 2, 3], &["--election-timeout-ms=1500"]);
    let term = linked.number(1, "term");
    // One value needs more than two election timeouts.
    linked.link.set_kbit_per_second(2_000);
    linked.write(0..2, 1_000_000);
    assert_eq!(linked.cluster.converged()["term"], term);
    assert!(linked.link.bytes() < 5_000_000, "{} bytes were sent, where 4 MB are needed", linked.link.bytes());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn s14_a_snapshot_crosses_a_narrow_link_once() {
    let mut linked = LinkedCluster::start(&[3], &["--snapshot-mib=1"]);
    linked.cluster.kill(3);
    linked.write((0..40).map(|number| number % 20), 100_000);
    let goal = linked.number(1, "applied");
    let term = linked.number(1, "term");
    wait_until("a snapshot with all writes", || {
        // This fails for server 3.
        linked.cluster.client(1, &["snapshot"]);
        // Digest entries may follow the writes at any time, and the snapshot then includes them.
        let has_snapshot = |index| linked.cluster.server(1).log_line_count(&format!("snapshot of entry {index},")) > 0;
        (goal..=linked.number(1, "applied")).any(has_snapshot)
    });
    linked.link.set_kbit_per_second(10_000);
    let before = linked.link.bytes();
    linked.cluster.start_server(3);
    wait_until("server 3 to catch up", || linked.number(3, "applied") >= goal);
    linked.cluster.server(3).wait_for_log("received a snapshot");
    let bytes = linked.link.bytes() - before;
    assert!(bytes < 5_000_000, "{bytes} bytes were sent for 2 MB of pairs and 2 MB of history");
    assert_eq!(linked.number(1, "term"), term);
}
