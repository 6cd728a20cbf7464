//! The rows, the remarks and the verdict of `status`.

use std::fs::rename;
use std::process::Command;

use crate::support::{Cluster, Process, ProgramOutput, wait_for};

pub const DEGRADED: i32 = 5;
pub const UNAVAILABLE: i32 = 3;

/// Waits until `status` prints all these texts. The client lists three servers.
fn status_with(cluster: &Cluster, texts: &[&str]) -> ProgramOutput {
    wait_for(texts[0], || {
        let ran = cluster.client(1, &["-o", "repr", "--servers=3", "status"]);
        texts.iter().all(|text| ran.stdout.contains(text)).then_some(ran)
    })
}

#[test]
fn the_verdict_counts_missing_links_and_dead_members() {
    let mut cluster = Cluster::start(3);
    let healthy = status_with(&cluster, &["\nhealthy: 1 more server may fail\n"]).code(0);
    assert!(!healthy.stdout.contains("problem"), "{healthy:?}");
    let sync_times = healthy.stdout.lines().filter(|row| row.ends_with(" ms"));
    assert_eq!(sync_times.count(), 3, "{healthy:?}");

    let cut = format!("failLink {}", cluster.base_port + 3);
    cluster.server(2).console(&cut, |line| line.contains("is cut"));
    let no_reserve = "\ndegraded: no more servers may fail\n";
    status_with(&cluster, &["problem: servers 2 and 3 are not connected", no_reserve]).code(DEGRADED);

    cluster.kill(3);
    status_with(&cluster, &["problem: server 3 gives no status", no_reserve]).code(DEGRADED);
    cluster.kill(2);
    status_with(&cluster, &["\nunavailable: "]).code(UNAVAILABLE);
}

#[test]
fn m10_the_verdict_explains_why_servers_wait_after_two_lost_disks() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    cluster.kill_all();
    (2..=3).for_each(|id| cluster.delete_files(id));
    cluster.options = vec!["--join"];
    (1..=3).for_each(|id| cluster.start_server(id));
    status_with(&cluster, &["servers have lost their disks", "\nunavailable: "]).code(UNAVAILABLE);
}

#[test]
fn the_verdict_names_a_listed_server_until_it_votes() {
    let mut cluster = Cluster::with_spare_ports(2, 3);
    (1..=3).for_each(|id| cluster.start_server(id));
    status_with(&cluster, &["  not a member  ", "problem: server 3 runs", "\ndegraded"]).code(DEGRADED);

    cluster.client(1, &["add", "3", &format!("127.0.0.1:{}", cluster.base_port + 3), "learner"]).ok();
    status_with(&cluster, &["problem: server 3 is a learner", "`promote 3`", "\ndegraded"]).code(DEGRADED);
    cluster.client(1, &["promote", "3"]).ok();
    status_with(&cluster, &["\nhealthy: 1 more server may fail"]).code(0);
}

#[test]
fn a_nearly_full_store_is_healthy_and_gets_a_remark() {
    let cluster = Cluster::start_with(3, &["--quota-mib=1"]);
    let empty = status_with(&cluster, &["\nhealthy"]);
    assert!(!empty.stdout.contains("nearly full"), "{empty:?}");
    cluster.script(1, &[], &format!("put 1 '{}'\n", "v".repeat(900_000))).code(0);

    let status = status_with(&cluster, &["server 1: nearly full: the data use 85 % of the quota", "\nhealthy"]).code(0);
    let row: Vec<&str> = status.stdout.lines().nth(1).unwrap().split_whitespace().collect();
    let ["1", address, "leader" | "follower", release, _lag, _size, "KiB", "of", "1.00", "MiB", _sync, "ms"] = row[..]
    else {
        panic!("{status:?}")
    };
    assert_eq!([address, release], [&format!("127.0.0.1:{}", cluster.base_port + 1), env!("CARGO_PKG_VERSION")]);
    cluster.server(1).wait_for_log(release);
}

#[test]
fn m10_the_verdict_names_the_servers_on_old_disks() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    let aside = |cluster: &Cluster, age: &str, id: u16| cluster.dir.path().join(format!("{age}-{id}"));
    for id in [3, 2] {
        cluster.kill(id);
        rename(cluster.server_dir(id), aside(&cluster, "old", id)).unwrap();
        cluster.start_server(id);
        status_with(&cluster, &[&format!("server {id}: rejoin"), "\nhealthy"]);
    }
    cluster.client(1, &["put", "'a'", "2"]).ok();

    let exchange_disks = |cluster: &mut Cluster, removed: &str, inserted: &str| {
        cluster.kill_all();
        for id in [2, 3] {
            rename(cluster.server_dir(id), aside(cluster, removed, id)).unwrap();
            rename(aside(cluster, inserted, id), cluster.server_dir(id)).unwrap();
        }
        (1..=3).for_each(|id| cluster.start_server(id));
    };
    exchange_disks(&mut cluster, "new", "old");
    status_with(&cluster, &["are in use on servers 2, 3", "Do not wipe"]).code(UNAVAILABLE);

    // The advice works.
    exchange_disks(&mut cluster, "old", "new");
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "2");

    // An old disk is also named if a leader has rejected it before.
    cluster.kill(3);
    cluster.delete_files(3);
    rename(aside(&cluster, "old", 3), cluster.server_dir(3)).unwrap();
    cluster.start_server(3);
    status_with(&cluster, &["server 3 has an empty or an old disk"]);
    cluster.kill(1);
    status_with(&cluster, &["are in use on server 3", "Do not wipe"]).code(UNAVAILABLE);
}

#[test]
#[ignore = "needs strace, and the right to trace a process"]
fn p7_the_cluster_is_unavailable_while_the_disks_of_all_followers_hang() {
    let cluster = Cluster::start_with(3, &["--election-timeout-ms=1000"]);
    cluster.client(1, &["put", "'a'", "1"]).ok();
    cluster.client(1, &["transfer", "1"]).ok();
    cluster.converged();
    let tracers = [2, 3].map(|id| {
        let mut strace = Command::new("strace");
        strace.args(["-f", "--trace=fdatasync", "--inject=fdatasync:delay_enter=100s"]);
        let tracer = Process::start(strace.arg(format!("--attach={}", cluster.server(id).child.id())));
        tracer.wait_for_log("attached");
        tracer
    });
    assert!(!cluster.client(1, &["--timeout=2s", "put", "'b'", "2"]).status.success());
    let reasons = ["server 1 is not ready: this leader commits nothing", "server 2 is not ready: the disk"];
    status_with(&cluster, &reasons).code(UNAVAILABLE);
    assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "1");

    drop(tracers);
    status_with(&cluster, &["\nhealthy"]).code(0);
}
