//! Clients and servers behind load balancers and slow links.

use std::time::Duration;

use raft_core::NodeId;
use raft_net_tcp::{Client, ClientOptions};

use crate::support::{Cluster, Process, Proxy, program, run_program, wait_until};

/// For the client, the addresses that the servers announce lead nowhere.
const INNER_NETWORK: &str = "--peers=1=127.0.0.1:1,2=127.0.0.1:1,3=127.0.0.1:1,4=127.0.0.1:1";

fn ports(cluster: &Cluster, ids: impl IntoIterator<Item = u16>) -> Vec<u16> {
    ids.into_iter().map(|id| cluster.base_port + id).collect()
}

fn run_all_commands(cluster: &mut Cluster, options: &[&str]) {
    // Whatever its timeout, `status` reports a server as unreachable if it takes a second to respond.
    wait_until("the status of all three servers", || {
        let ran = cluster.script(1, options, "status\n");
        let statuses = ran.lines()[0]["result"].as_array().cloned().unwrap_or_default();
        statuses.iter().any(|status| status["role"] == "leader")
            && statuses.len() == 3
            && statuses.iter().all(|status| status["role"].is_string())
    });
    cluster.start_server(4);
    let backup = cluster.dir.path().join("backup");
    let new = cluster.base_port + 4;
    let script = format!(
        "put 1 2\nget 1\nscan\nmembers\nactivate 1\nadd 4 127.0.0.1:{new} learner\npromote 4\n\
         transfer 4\nremove 4\nsnapshot\nbackup {}\n",
        backup.display()
    );
    let lines = cluster.script(1, options, &script).code(0).lines();
    assert_eq!(lines.len(), script.lines().count());
    assert_eq!(lines[1]["result"], "2");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn c8_every_command_works_through_a_load_balancer_with_tls() {
    let mut cluster = Cluster::with_spare_ports(3, 4);
    // A transfer must end within an election timeout, and TLS handshakes are slow in a debug build.
    cluster.options = vec!["--election-timeout-ms=1500"];
    cluster.create_certificates(1);
    run_program(program("server").arg("certs").arg(cluster.certificates()).arg("--servers=4"), "").code(0);
    cluster.start_all();
    let balancer = Proxy::default().forward(ports(&cluster, 1..=3));
    let peers = format!("--peers={balancer}");
    run_all_commands(&mut cluster, &[&peers, INNER_NETWORK]);

    cluster.kill(cluster.leader());
    let client = cluster.tls_option("client-1");
    cluster.script(1, &[&peers, INNER_NETWORK, &client], "put 1 3\nmembers\n").code(0);
    cluster.client(1, &[&peers, INNER_NETWORK, &client, "remove", "1"]).code(1).prints("does not permit");
}

#[test]
fn c8_every_command_works_if_only_one_follower_can_be_reached() {
    let mut cluster = Cluster::with_spare_ports(3, 4);
    let follower = cluster.start_all() % 3 + 1;
    let address = format!("127.0.0.1:{}", cluster.base_port + follower);
    cluster.client(1, &[&format!("--peers=127.0.0.1:1,{address}"), INNER_NETWORK, "put", "1", "1"]).ok();
    run_program(program("server").args(["1", "--peers", &address]), "").code(1).logs("needs the id of each server");
    run_all_commands(
        &mut cluster,
        &[&INNER_NETWORK.replace(&format!("{follower}=127.0.0.1:1"), &format!("{follower}={address}"))],
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn c8_a_client_dials_the_addresses_of_members_only_if_it_was_given_one_of_them() {
    let mut cluster = Cluster::new(3);
    let follower = cluster.start_all() % 3 + 1;
    let addresses =
        [Proxy::default().forward(ports(&cluster, [follower])), format!("127.0.0.1:{}", cluster.base_port + follower)];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut options = ClientOptions::default();
    options.cluster = "example".into();
    options.deadline = Duration::from_secs(3);
    let mut clients = addresses.map(|address| Client::new([(Client::ANY_SERVER, address)], options.clone()));
    let other = NodeId(u64::from(follower) % 3 + 1);
    for client in &mut clients {
        wait_until("the members", || runtime.block_on(client.statuses()).len() == 3);
    }
    cluster.kill(follower);
    let [outside, inside] = clients.map(|client| runtime.block_on(client.operator().status(other)));
    assert!(outside.is_err() && inside.is_ok(), "{outside:?} {inside:?}");
}

#[test]
fn a_client_without_a_majority_prints_why_it_waits() {
    let mut cluster = Cluster::new(3);
    cluster.start_server(1);
    let mut client = Process::start(cluster.client_command(1).args(["--timeout=60s", "put", "1", "1"]));
    client.wait_for_log("waiting for a leader");
    cluster.start_server(2);
    assert!(client.wait().success());
    assert_eq!(client.log_line_count("waiting"), 1);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n12_transfers_that_outlast_the_timeout_of_a_client_complete_and_are_not_repeated() {
    const BYTES: usize = 600_000;
    let cluster = Cluster::storing(1, "0", "0");
    let run = |script: &str| {
        let link = Proxy::default();
        link.set_kbit_per_second(2000);
        let peers = format!("--peers=1={}", link.forward(ports(&cluster, [1])));
        cluster.script(1, &[&peers, "--timeout=2s"], script).ok();
        let bytes = link.bytes();
        assert!((BYTES..BYTES * 5 / 4).contains(&bytes), "{script:.10}: {bytes}");
    };
    run(&format!("put 1 '{}'", "v".repeat(BYTES)));
    let backup = format!("backup {}", cluster.dir.path().join("backup").display());
    std::thread::scope(|scope| ["get 1", "scan", &backup].map(|script| drop(scope.spawn(move || run(script)))));
}

/// A handshake outlasts the head start, so both servers dial. The connection that one gives up still reaches the other.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n13_two_servers_that_dial_each_other_through_a_tunnel_stay_connected() {
    let cluster = Cluster::new(2);
    let link = Proxy::with_round_trip(Duration::from_millis(400)).like_a_tunnel();
    let [first, second] = [1, 2].map(|id| format!("--peers={id}={}", link.forward(ports(&cluster, [id]))));
    let own = |id| format!("--peers={id}=127.0.0.1:{}", cluster.base_port + id);
    let start = |(id, other)| {
        Process::start(cluster.server_command(id).arg(own(id)).arg(other).arg("--election-timeout-ms=2000"))
    };
    let servers = [(1, &second), (2, &first)].map(start);
    wait_until("a leader", || servers.iter().any(|server| server.log_line_count("leader of term") > 0));
    assert!(servers.iter().all(|server| server.log_line_count("is disconnected") <= 1));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n13_servers_and_clients_connect_over_a_long_round_trip() {
    let mut cluster = Cluster::new(2);
    cluster.create_certificates(0);
    let link = Proxy::with_round_trip(Duration::from_millis(800));
    let [first, second] = [1, 2].map(|id| format!("--peers={id}={}", link.forward(ports(&cluster, [id]))));
    let own = |id| format!("--peers={id}=127.0.0.1:{}", cluster.base_port + id);
    let start = |(id, other)| Process::start(cluster.server_command(id).arg(own(id)).arg(other));
    let servers = [(1, &second), (2, &first)].map(start);
    servers.iter().for_each(|server| server.wait_for_log("is connected"));
    let status = cluster.client(1, &[&first, &second, "status"]).lines().remove(0);
    assert!(status["result"].as_array().unwrap().iter().all(|server| server["role"].is_string()), "{status}");

    // At this distance, the default election timeout is too short to keep a leader.
    wait_until("the round trip among the problems", || {
        let problems = cluster.client(1, &["status"]).lines()[0]["problems"].to_string();
        problems.contains("the round trip to server") && problems.contains("--election-timeout-ms")
    });
}
