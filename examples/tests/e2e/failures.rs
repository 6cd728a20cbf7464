//! Crashes, cut links and retries: no acknowledged write is lost, and none is applied twice.

use std::io::Write as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use raft_core::GroupId;
use raft_kv::log::ClusterId;
use raft_kv::store::{Key, KvQuery};
use raft_net_tcp::internals::handshake::Role;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_net_tcp::internals::{ClientConnection, Identity};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use crate::support::{Cluster, DEADLINE, Process, random_below, wait_for, wait_until};

#[test]
fn e16_a_killed_leader_is_replaced_although_the_timers_of_the_others_outlast_the_client() {
    let mut cluster = Cluster::start(3);
    cluster.client(1, &["put 'key' 1"]).ok();
    // A server that has just started only votes once all others have greeted it (fault D10). The election after a
    // restart of all servers shows that they have.
    cluster.kill_all();
    cluster.own_options.extend([2, 3].map(|id| (id, vec!["--election-timeout-ms=60000".into()])));
    (1..=3).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["--timeout=50s", "put 'key' 2"]).ok();
    wait_until("the followers to be ready", || cluster.client(9, &["stoppable", "1"]).status.success());
    cluster.kill(1);
    cluster.client(1, &["--timeout=30s", "put 'key' 3"]).ok();
    assert_eq!(cluster.client(1, &["get 'key'"]).ok()["result"], "3");
}

#[test]
fn no_write_is_lost_when_all_servers_are_killed_and_restarted() {
    let mut cluster = Cluster::start(3);
    cluster.put_numbers(100, &[]);
    let before = cluster.converged();
    cluster.kill_all();
    (1..=3).for_each(|id| cluster.start_server(id));
    cluster.assert_stored("--timeout=30s", (0..100).zip(0..));
    let after = cluster.converged();
    assert!(after["last"].as_u64() > before["last"].as_u64());
}

#[test]
fn a_minority_serves_neither_reads_nor_writes() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    let leader = cluster.leader();
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.kill(id);
    }
    let put = cluster.client(1, &["--timeout=2s", "put", "'a'", "2"]);
    let line = &put.lines()[0];
    assert_eq!(line["ok"], false);
    let expected = if line["unknown"] == true { 4 } else { 3 };
    assert_eq!(put.status.code(), Some(expected), "{line}");
    let get = cluster.client(1, &["--timeout=2s", "get", "'a'"]);
    assert_eq!(get.status.code(), Some(3), "a read without a majority could be stale: {}", get.stdout);
}

#[test]
fn an_isolated_leader_is_replaced_and_becomes_a_follower() {
    let cluster = Cluster::storing(3, "'a'", "1");
    let old = cluster.leader();
    let base_port = cluster.base_port;
    let others: Vec<u16> = (1..=3).filter(|id| *id != old).collect();
    for other in &others {
        cluster.server(old).console(format!("failLink {}", base_port + other), |line| line.ends_with("cut"));
    }
    cluster.client(1, &["put", "'a'", "2"]).ok();
    let leaders = || cluster.statuses().into_iter().filter(|status| status["role"] == "leader").collect::<Vec<_>>();
    wait_until("the old leader to step down", || matches!(&leaders()[..], [leader] if leader["server"] != old));
    for other in &others {
        cluster.server(old).console(format!("fixLink {}", base_port + other), |line| line.ends_with("restored"));
    }
    cluster.converged();
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "2");
}

#[test]
fn a_client_without_a_link_to_the_leader_writes_through_another_server() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    cluster.server(leader).console("failLink 7005", |line| line.ends_with("cut"));
    cluster.client(5, &["put", "1", "1"]).ok();
    assert_eq!(cluster.client(5, &["get", "1"]).ok()["result"], "1");
    cluster.server(leader).console("fixLink 7005", |line| line.ends_with("restored"));
    cluster.client(5, &["put", "1", "3"]).ok();
    assert_eq!(cluster.client(6, &["get", "1"]).ok()["result"], "3");
}

#[test]
fn a_cluster_with_delayed_messages_elects_a_leader_and_serves_clients() {
    let cluster = Cluster::start_with(3, &["--delay-ms=200"]);
    cluster.client(1, &["put", "'a'", "1"]).ok();
    assert_eq!(cluster.client(2, &["get", "'a'"]).ok()["result"], "1");
}

/// A suspended terminal (Ctrl-S) or a supervisor that does not read can block standard error.
#[test]
fn a_server_continues_when_its_standard_error_is_blocked() {
    let cluster = Cluster::new(1);
    let (_unread, mut full) = std::io::pipe().unwrap();
    full.write_all(&[b'.'; PIPE_BYTES]).unwrap();
    let mut server =
        cluster.server_command(1).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(full).spawn().unwrap();
    let put = cluster.client(1, &["--timeout=20s", "put", "'a'", "1"]);
    for _ in 0..3 {
        drop(
            std::net::TcpStream::connect(("127.0.0.1", cluster.base_port + 1))
                .and_then(|mut it| it.write_all(&[0xff; 64])),
        );
    }
    let get = cluster.client(1, &["--timeout=20s", "get", "'a'"]);
    kill_process(Pid::from_child(&server), Signal::TERM).unwrap();
    wait_for("the server to end", || server.try_wait().unwrap());
    assert!(put.status.success() && get.status.success(), "{}{}", put.stdout, get.stdout);

    /// Capacity of a pipe on Linux.
    const PIPE_BYTES: usize = 1 << 16;
}

#[test]
fn each_failed_leader_is_replaced() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    let mut times: Vec<Duration> = (0..5)
        .map(|_| {
            let leader = cluster.leader();
            cluster.converged();
            cluster.kill(leader);
            let start = Instant::now();
            let put = cluster.client(1, &["--timeout=30s", "put", "'a'", "1"]).ok();
            let time = start.elapsed();
            assert_ne!(cluster.leader(), leader, "{put}");
            cluster.start_server(leader);
            time
        })
        .collect();
    times.sort_unstable();
    // To measure: `cargo test-all --release --test e2e each_failed -- --nocapture` on an idle machine.
    println!("time from the crash of a leader to the reply to the next write: {times:?}");
}

#[test]
fn a_leader_that_stops_transfers_leadership_first() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    let old = cluster.leader();
    cluster.server(old).signal(Signal::TERM);
    assert_eq!(cluster.wait_for_exit(old).code(), Some(0));
    let now = cluster.statuses();
    let leader = now.iter().find(|status| status["role"] == "leader");
    assert!(leader.is_some_and(|leader| leader["server"] != old), "there is no new leader: {now:?}");
}

#[tokio::test]
async fn a_paused_leader_serves_no_stale_read_when_it_resumes() {
    // An isolated leader steps down after it has run for an election timeout. It must receive the read before that.
    let cluster = Cluster::start_with(3, &["--election-timeout-ms=2000"]);
    cluster.client(1, &["put", "b'a'", "1"]).ok();
    let old = cluster.leader();
    let set_links = |command: &str| {
        for other in (1..=3).filter(|id| *id != old) {
            let port = cluster.base_port + other;
            cluster.server(old).console(format!("{command} {port}"), |line| line.starts_with("the link"));
        }
    };
    let mut connection = connect(&cluster, old).await;
    let get = KvQuery::Get { key: Key::of_bytes(b"a").canonical }.encode();
    connection.enqueue(RequestBody::Query(&get)).unwrap();
    let response = timeout(DEADLINE, connection.receive()).await.unwrap().unwrap();
    assert!(matches!(response.body, ResponseBody::Answered { .. }), "{response:?}");

    // The leader is replaced during its pause. With working links, it would receive the new term as soon as it resumes.
    set_links("failLink");
    cluster.server(old).signal(Signal::STOP);
    cluster.client(1, &["put", "b'a'", "2"]).ok();

    // It resumes as a leader with the old value, and with a read in its socket.
    connection.enqueue(RequestBody::Query(&get)).unwrap();
    connection.flush().await.unwrap();
    cluster.server(old).signal(Signal::CONT);
    let response = timeout(DEADLINE, connection.receive()).await.unwrap().unwrap();
    assert!(matches!(response.body, ResponseBody::Refused(_)), "a stale read: {response:?}");

    set_links("fixLink");
    assert_eq!(cluster.client(2, &["get", "b'a'"]).ok()["result"], "2");
    cluster.converged();
    let chain = cluster.server(old).console("print depth", |_| true);
    assert_eq!(chain.len(), 1);
}

/// Opens a connection to one server. Unlike a client, it never turns to another one.
async fn connect(cluster: &Cluster, id: u16) -> ClientConnection {
    let cluster_id = ClusterId::from_name("example").0;
    let identity =
        Identity { cluster: cluster_id, group: GroupId(0), client: 2, role: Role::Client, tls: None, streams: None };
    let address = format!("127.0.0.1:{}", cluster.base_port + id);
    ClientConnection::connect(&address, None, &identity, DEADLINE).await.unwrap()
}

/// Two clients increment the counter with `cas`: exactly one of them succeeds for each value.
#[test]
fn c1_no_increment_of_a_counter_is_applied_twice() {
    const STEPS: u32 = 300;
    let mut cluster = Cluster::storing(3, "'n'", "0");
    let script: String = (0..STEPS).map(|n| format!("cas 'n' {n} {}\n", n + 1)).collect();
    let start = |id| Process::start(cluster.client_command(id).args(["--keep-going", "--timeout=30s"]));
    let clients = [1, 2].map(start);
    clients.iter().for_each(|client| client.send(&script));
    for round in 1..=3 {
        let answered = || clients.iter().map(|client| client.output().len() as u32).sum::<u32>();
        wait_until("the clients to make progress", || answered() >= round * STEPS / 3);
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.start_server(leader);
    }
    let results = clients.map(Process::answers);
    let count = |field: &str| results.iter().flatten().filter(|line| line[field] == true).count() as u64;
    let taken = count("ok");
    let unknown = count("unknown");
    let value: u64 = cluster.client(3, &["get", "'n'"]).ok()["result"].as_str().unwrap().parse().unwrap();
    assert_eq!(results.iter().map(Vec::len).sum::<usize>(), 2 * STEPS as usize);
    assert!(taken <= value && value <= taken + unknown, "{taken} taken, {unknown} unknown, the counter is {value}");
    assert_eq!(unknown, 0, "each retry succeeded before the deadline");
    cluster.converged();
}

/// `RUNS=10` runs the long version.
#[test]
fn p2_acknowledged_writes_survive_crashes_of_the_leader() {
    let runs = std::env::var("RUNS").ok().and_then(|runs| runs.parse().ok()).unwrap_or(1);
    for run in 1..=runs {
        one_run(run);
    }
}

fn one_run(run: u32) {
    const WRITES: u64 = 200;
    const CRASHES: u64 = 5;
    let mut cluster = Cluster::start(3);
    let client = Process::start(cluster.client_command(1).args(["--keep-going", "--timeout=30s"]));
    let acknowledgements = || client.output().iter().filter(|line| line.contains(r#""ok":true"#)).count();
    let writes_per_crash = WRITES / CRASHES;
    for first in (0..CRASHES).map(|crash| crash * writes_per_crash) {
        // Each leader crashes after some writes of a burst are acknowledged, while the client sends the others.
        let leader = cluster.leader();
        let goal = acknowledgements() + 1 + random_below(writes_per_crash / 2) as usize;
        let end = first + writes_per_crash;
        (first..end).for_each(|n| client.send(format!("put {n} 'value {n}'")));
        wait_until("acknowledged writes", || acknowledgements() >= goal);
        cluster.kill(leader);
        cluster.start_server(leader);
        wait_until("the remaining answers", || client.output().len() as u64 == end);
    }
    let answers = client.answers();
    assert_eq!(answers.len() as u64, WRITES);
    let acknowledged: Vec<u64> = (0..WRITES).filter(|n| answers[*n as usize]["ok"] == true).collect();
    cluster.assert_stored("--timeout=30s", acknowledged.iter().map(|n| (n.to_string(), format!("'value {n}'"))));
    let last = cluster.converged();
    let end = last["last"].to_string();
    let chains = [1, 2, 3].map(|id| cluster.server(id).chain("print blockchain", &last["head"]));
    assert!(chains[0] == chains[1] && chains[1] == chains[2], "all hashes are equal at equal height");
    for n in 0..WRITES {
        let write = format!(") put {n} 'value {n}'");
        let requests = chains[0].iter().filter_map(|line| line.split(" * ").nth(1));
        let numbers: Vec<&str> = requests.filter(|request| request.ends_with(&write)).collect();
        let mut distinct = numbers.clone();
        distinct.dedup();
        assert!(distinct.len() <= 1, "write {n} keeps its number in all attempts: {numbers:?}");
    }
    println!(
        "run {run}: {CRASHES} crashes, {} of {WRITES} acknowledged, three equal chains of {end} blocks",
        acknowledged.len()
    );
}

#[test]
fn status_says_that_a_follower_has_not_responded_to_the_new_leader() {
    let mut cluster = Cluster::storing(3, "1", "2");
    let old = cluster.leader();
    cluster.kill(old);
    let leader = cluster.leader();
    cluster.client(1, &["-o", "repr", "status", "--details"]).prints(&format!("  follower {old}: no response\n"));
    let status = cluster.statuses().into_iter().find(|status| status["server"] == leader).unwrap();
    let expected = serde_json::json!({"server": old, "responded": false, "match": null});
    assert!(status["followers"].as_array().unwrap().contains(&expected), "{status}");
}
