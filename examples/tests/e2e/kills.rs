//! Kills servers at random moments, hundreds of times, while clients write, and snapshots and log compaction run. One
//! test runs the key-value store, and the other one hosts with many groups, which share a journal.
//!
//! ```text
//! .ci/long kills    # KILLS=200, some minutes
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::embedding::example;
use crate::many_groups::{Clients, GROUPS, Hosts};
use crate::support::{Cluster, Process, random_below, wait_for, wait_until};

const WRITERS: u64 = 3;

/// Long writes always have the same key: the log grows, but the state does not.
const LONG_EVERY: u64 = 4;
const LONG_BYTES: usize = 48 << 10;

const IN_FLIGHT: u64 = 4;

/// Writes until `stop` is set. Returns the numbers of the acknowledged writes, and how many were not acknowledged.
fn start_writer(cluster: &Cluster, writer: u64, stop: Arc<AtomicBool>) -> JoinHandle<(Vec<u64>, u64)> {
    let client = Process::start(cluster.client_command(writer as u16).args(["--keep-going", "--timeout=60s"]));
    std::thread::spawn(move || {
        let mut sent = 0;
        while !stop.load(Ordering::Relaxed) {
            if sent < client.output().len() as u64 + IN_FLIGHT {
                client.send(write(writer, sent));
                sent += 1;
            }
            std::thread::park_timeout(Duration::from_millis(4));
        }
        let answers = client.answers();
        assert_eq!(answers.len() as u64, sent, "each write has a reply");
        let (acknowledged, others): (Vec<u64>, _) = (0..sent).partition(|n| answers[*n as usize]["ok"] == true);
        (acknowledged, others.len() as u64)
    })
}

fn is_long(n: u64) -> bool {
    n.is_multiple_of(LONG_EVERY)
}

fn write(writer: u64, n: u64) -> String {
    if is_long(n) {
        format!("put 'long {writer}' '{n} {}'", "x".repeat(LONG_BYTES))
    } else {
        format!("put ({writer}, {n}) {n}")
    }
}

fn kill_some(cluster: &mut Cluster, kill: u64) {
    std::thread::park_timeout(Duration::from_millis(random_below(900)));
    let first = 1 + random_below(3) as u16;
    let second = (kill % 10 == 9).then_some(first % 3 + 1);
    cluster.kill(first);
    second.iter().for_each(|id| cluster.kill(*id));
    std::thread::park_timeout(Duration::from_millis(random_below(400)));
    cluster.start_server(first);
    second.iter().for_each(|id| cluster.start_server(*id));
}

fn check_writes(cluster: &Cluster, writer: u64, acknowledged: &[u64]) -> usize {
    let short = acknowledged.iter().filter(|n| !is_long(**n));
    cluster.assert_stored("--timeout=60s", short.map(|n| (format!("({writer}, {n})"), n.to_string())));
    // The key of the long writes has the last acknowledged value, or that of a later write whose outcome is unknown.
    let last = acknowledged.iter().rfind(|n| is_long(**n)).unwrap();
    let value = cluster.client(900, &["get", &format!("'long {writer}'")]).ok()["result"].to_string();
    let held: u64 = value.trim_start_matches(['"', '\'']).split(' ').next().unwrap().parse().unwrap();
    assert!(held >= *last && value.len() > LONG_BYTES, "{held} is older than {last}");
    acknowledged.len()
}

fn names(cluster: &Cluster, id: u16) -> Vec<String> {
    let files = std::fs::read_dir(cluster.server_dir(id)).unwrap();
    files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
}

fn kill_count() -> u64 {
    std::env::var("KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(200)
}

#[test]
#[ignore = "takes minutes: run .ci/long kills"]
fn p2_two_hundred_kills_under_load() {
    let kills = kill_count();
    let start = Instant::now();
    let mut cluster = Cluster::start_with(3, &["--snapshot-mib=2"]);
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (1..=WRITERS).map(|number| start_writer(&cluster, number, stop.clone())).collect();
    for kill in 0..kills {
        kill_some(&mut cluster, kill);
        if kill % 20 == 19 {
            println!("{} kills after {:?}", kill + 1, start.elapsed());
        }
    }
    stop.store(true, Ordering::Relaxed);
    let written: Vec<_> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
    let last = cluster.converged();
    let found: usize = written.iter().zip(1..).map(|((n, _), writer)| check_writes(&cluster, writer, n)).sum();
    let others: u64 = written.iter().map(|(_, others)| others).sum();
    // Each server has one snapshot, and has deleted the beginning of its log if the log was long enough.
    let is_pruned = |id| {
        let one_snapshot = || {
            let names = names(&cluster, id);
            (names.iter().filter(|name| name.starts_with("snapshot-")).count() == 1).then_some(names)
        };
        let names = wait_for("one snapshot", one_snapshot);
        !names.iter().any(|name| name == "segment-0000000000000001")
    };
    let pruned = (1..=3).filter(|id| is_pruned(*id)).count();
    assert!(pruned == 3 || kills < 200, "{pruned} of 3 servers have deleted segments");
    println!(
        "{kills} kills in {:?}: {found} acknowledged writes were found, {others} writes were not acknowledged; \
         three equal chains of {} blocks, {pruned} of them compacted",
        start.elapsed(),
        last["last"]
    );
}

const HOSTS: [u16; 3] = [1, 2, 3];

/// The journal only shares a sync between concurrent writes.
const HOST_WRITERS: usize = 32;

#[test]
#[ignore = "takes minutes: run .ci/long kills"]
fn p2_hosts_with_many_groups_lose_no_write_and_reset_no_group_when_they_are_killed() {
    let start = Instant::now();
    let mut hosts = Hosts::new(3);
    let clients = hosts.clients();
    start_hosts(&mut hosts, &HOSTS);
    HOSTS.into_iter().for_each(|id| hosts.wait_until_open(id));

    std::thread::scope(|scope| {
        let killer = scope.spawn(|| (0..kill_count()).for_each(|kill| kill_hosts(&mut hosts, &clients, kill)));
        // The writers also end if the killer panics.
        let write_until_done = || {
            while !killer.is_finished() {
                write_to_random_group(&clients);
            }
        };
        std::thread::scope(|writers| (0..HOST_WRITERS).for_each(|_| drop(writers.spawn(write_until_done))));
    });

    for id in HOSTS {
        clients.assert_stored(id);
        hosts.assert_healthy(id);
    }
    println!(
        "{} kills in {:?}: each host has all {} acknowledged writes of {GROUPS} groups",
        kill_count(),
        start.elapsed(),
        clients.acknowledged_count()
    );
}

/// Kills one host or all of them while they use their journals, and waits until they have opened their groups again.
fn kill_hosts(hosts: &mut Hosts, clients: &Clients, kill: u64) {
    let victims = if kill.is_multiple_of(3) { HOSTS.to_vec() } else { vec![1 + random_below(3) as u16] };
    wait_until("the hosts to use their journals", || victims.iter().all(|id| hosts.uses_journal(*id)));
    let goal = clients.acknowledged_count() + 1 + random_below(1_000);
    wait_until("more acknowledged writes", || clients.acknowledged_count() >= goal);
    hosts.kill(&victims);
    start_hosts(hosts, &victims);

    // A second kill may interrupt the replay, or the creation of the next journal and its markers. Their times depend
    // on the machine, so the delay varies from a millisecond to a second.
    if kill.is_multiple_of(4) {
        std::thread::sleep(Duration::from_millis(random_below(2 << random_below(10))));
        hosts.kill(&victims);
        start_hosts(hosts, &victims);
    }
    victims.iter().for_each(|id| hosts.wait_until_open(*id));
    if kill % 20 == 19 {
        println!("{} kills, {} acknowledged writes", kill + 1, clients.acknowledged_count());
    }
}

fn start_hosts(hosts: &mut Hosts, ids: &[u16]) {
    ids.iter().for_each(|id| hosts.start(*id, &example("many_groups")));
}

fn write_to_random_group(clients: &Clients) {
    let group = 1 + random_below(GROUPS);
    // Every eighth group also gets long writes, so that it switches between the journal and its own files.
    let is_long = group.is_multiple_of(8) && random_below(2) == 0;
    let bytes = if is_long { LONG_BYTES as u64 } else { random_below(2_000) };
    if clients.write(1 + random_below(3) as u16, group, bytes).is_none() {
        std::thread::park_timeout(Duration::from_millis(20));
    }
}
