//! The verdict of `status`.

use crate::support::{Cluster, ProgramOutput, wait_for};

pub const DEGRADED: i32 = 5;
const UNAVAILABLE: i32 = 3;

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
    status_with(&cluster, &["server 3: not a member", "problem: server 3 runs", "\ndegraded"]).code(DEGRADED);

    cluster.client(1, &["add", "3", &format!("127.0.0.1:{}", cluster.base_port + 3), "learner"]).ok();
    status_with(&cluster, &["problem: server 3 is a learner", "`promote 3`", "\ndegraded"]).code(DEGRADED);
    cluster.client(1, &["promote", "3"]).ok();
    status_with(&cluster, &["\nhealthy: 1 more server may fail"]).code(0);
}
