//! The same events always lead to the same actions: in one process, in different processes, and in debug and release
//! builds. A golden file contains the digests of some runs.
//!
//! If a change of the protocol changes the runs, update the file with
//! `UPDATE=1 cargo test --test it determinism`.

use std::fmt::Write as _;
use std::process::Command;

use raft_core::Event;
use raft_core::message::ReadId;

use crate::support::cluster::Cluster;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/it/node/traces.golden");

/// A random run of three servers with lost messages, crashes and slow disks: the complete state after each operation.
fn trace(seed: u64) -> String {
    let mut cluster = Cluster::with_seed(3, seed);
    let mut text = String::new();
    let mut random = seed;
    cluster.sync = false;
    for number in 0..600 {
        // Knuth's MMIX generator. Its high bits are the most random.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let choice = random >> 33;
        let node = 1 + choice / 64 % 3;
        let in_flight = cluster.network.len();
        match choice % 64 {
            0..12 => cluster.tick(node, 1 + (choice / 256 % 6) as u32),
            12..40 if in_flight > 0 => cluster.deliver((choice / 256) as usize % in_flight),
            40..42 if in_flight > 0 => drop(cluster.network.remove((choice / 256) as usize % in_flight)),
            42..44 if in_flight > 0 => {
                cluster.network.push(cluster.network[(choice / 256) as usize % in_flight].clone())
            }
            44..48 => drop(cluster.propose(node, "command")),
            48..49 => drop(cluster.step(node, Event::Read(ReadId(number)))),
            49..62 => cluster.persist(node, 1 + (choice / 256 % 4) as usize),
            62 => cluster.crash(node, (choice / 256 % 3) as usize),
            _ => drop(cluster.step(node, Event::Campaign)),
        }
        writeln!(text, "{number}: {:?}", cluster.network).unwrap();
        for node in &cluster.nodes {
            writeln!(text, "  {:?}", node.status()).unwrap();
        }
    }
    writeln!(text, "{:?}\n{:?}", cluster.notices, cluster.applied).unwrap();
    text
}

/// 64 bits of FNV-1a.
fn digest(text: &str) -> u64 {
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, mix)
}

/// One line per seed: the seed, the digest of its trace, and the trace's length in bytes.
fn digests() -> String {
    let line = |seed: u64| {
        let text = trace(seed);
        format!("{seed} {:016x} {}\n", digest(&text), text.len())
    };
    (1..=4).map(line).collect()
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    assert!(trace(1) == trace(1));
    assert!(trace(1) != trace(2));
}

#[test]
fn traces_equal_those_of_the_golden_file_in_every_build_profile() {
    let now = digests();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(GOLDEN, &now).unwrap();
    }
    assert_eq!(now, std::fs::read_to_string(GOLDEN).unwrap(), "seed, digest, bytes; left: this build, right: {GOLDEN}");
}

#[test]
fn another_process_gives_the_same_traces() {
    let parse = |line: &str| line.strip_prefix("trace ").map(|line| format!("{line}\n"));
    let args = ["--exact", "node::determinism::print_traces", "--ignored", "--nocapture"];
    let other = Command::new(std::env::current_exe().unwrap()).args(args).output().unwrap();
    let other = String::from_utf8(other.stdout).unwrap();
    assert_eq!(other.lines().filter_map(parse).collect::<String>(), digests());
}

#[test]
#[ignore = "another test runs this in a separate process"]
fn print_traces() {
    println!();
    for line in digests().lines() {
        println!("trace {line}");
    }
}
