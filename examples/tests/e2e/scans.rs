//! `scan` and `history` with results that take many requests.

use std::io::Read as _;
use std::process::Stdio;

use crate::support::{Cluster, Process, Proxy, wait_until};

/// Writes a value of 100 kB for each of these keys.
fn put_large(cluster: &Cluster, keys: impl Iterator<Item = u32>) {
    let value = "x".repeat(100_000);
    cluster.script(1, &[], &keys.map(|key| format!("put {key} '{value}'\n")).collect::<String>()).code(0);
}

/// Changes the store, and removes all earlier revisions from the history.
fn change_and_compact(cluster: &Cluster) {
    let revision = cluster.client(1, &["txn put 0 'new'; put 999 'new'"]).ok()["revision"].clone();
    cluster.client(1, &[&format!("compact {revision}")]).ok();
}

#[test]
fn a_scan_fails_if_its_revision_leaves_the_history() {
    let cluster = Cluster::start(1);
    put_large(&cluster, 0..40);
    let link = Proxy::default();
    link.set_kbit_per_second(200);
    let peers = format!("--peers=1={}", link.forward([cluster.base_port + 1]));
    let mut scan = Process::start(crate::support::program("client").args([&peers, "--timeout=10min", "scan"]));
    wait_until("the start of the first page", || link.bytes() > 10_000);
    change_and_compact(&cluster);
    link.set_kbit_per_second(0);

    assert_eq!(scan.wait().code(), Some(1));
    scan.wait_for_log("its revision has left the history");
    assert!(scan.output().is_empty());
}

#[test]
fn the_order_holds_across_pages() {
    let cluster = Cluster::start(1);
    put_large(&cluster, (10..50).rev());
    let keys = |command| {
        let listed = cluster.client(1, &[command]).ok();
        listed["result"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it[0].as_str().unwrap().parse::<u32>().unwrap())
            .collect::<Vec<_>>()
    };
    let expected: [Vec<u32>; 4] =
        [(10..50).collect(), (10..50).rev().collect(), (20..50).rev().collect(), (10..50).rev().collect()];
    assert_eq!(["scan", "scan --reverse", "scan 30 --reverse", "scan --sort created"].map(keys), expected);
}

#[test]
#[cfg(target_os = "linux")]
fn a_large_result_needs_little_more_memory_than_its_output_and_survives_a_slow_reader() {
    const COUNT: u32 = 400;
    let cluster = Cluster::start_with(1, &["--history-mib=100"]);
    let check = |command: &str| {
        let mut client = cluster.client_command(1).arg(command).stdout(Stdio::piped()).spawn().unwrap();
        let mut pipe = client.stdout.take().unwrap();
        let mut output = vec![0];
        pipe.read_exact(&mut output).unwrap();
        change_and_compact(&cluster);
        let status = std::fs::read_to_string(format!("/proc/{}/status", client.id())).unwrap();
        let peak_kib: usize =
            status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
        pipe.read_to_end(&mut output).unwrap();

        assert!(client.wait().unwrap().success());
        let listed: serde_json::Value = serde_json::from_slice(&output).unwrap();
        assert_eq!(listed["result"].as_array().unwrap().len(), COUNT as usize);
        assert!(peak_kib * 1024 < 3 * output.len(), "{command}: {peak_kib} KiB for {} bytes", output.len());
    };
    put_large(&cluster, 0..COUNT);
    check("scan");
    put_large(&cluster, (0..COUNT).map(|_| 5000));
    check("history 5000");
}
