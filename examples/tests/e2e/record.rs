//! Recordings of real servers, and `replay`.

use std::path::{Path, PathBuf};

use raft_core::{Config, Configuration, Event, MemStorage, Node, NodeId, Storage as _};
use raft_kv::recording::{Recorder, RecordingEnd};

use crate::support::{Cluster, ProgramOutput, program, run_program};

fn replay(file: &Path, options: &[&str]) -> ProgramOutput {
    run_program(program("replay").arg(file).args(options), "")
}

fn recorded_node(directory: &Path) -> (Node<Recorder<MemStorage>>, PathBuf) {
    let (config, storage) = (Config::new(NodeId(1)), MemStorage::new(Configuration::new([NodeId(1)])));
    let recorder = Recorder::start(storage, &config, directory, u64::MAX, |what| panic!("{what}")).unwrap();
    let path = recorder.path().unwrap().to_owned();
    (Node::new(config, recorder).unwrap(), path)
}

/// Five ticks and an election that, according to the recording, had no actions. Returns the number of this false step.
fn false_recording(directory: &Path) -> (PathBuf, u64) {
    let (mut node, path) = recorded_node(directory);
    (0..5).for_each(|_| drop(node.step(Event::Tick)));
    node.storage_mut().step_begins(&Event::Campaign);
    node.storage_mut().step_ends(&[]);
    (path, 6)
}

#[test]
fn recordings_of_all_servers_of_a_cluster_are_replayed() {
    let mut cluster = Cluster::new(3);
    let dir = cluster.dir.path().join("recordings");
    cluster.options.push(format!("--record={}", dir.display()).leak());
    let first = cluster.start_all();
    let script: String = (0..30).map(|n| format!("put {n} 'value {n}'\nget {n}\n")).collect();
    cluster.script(1, &[], &script).code(0);
    cluster.kill(first);
    cluster.client(1, &["put", "'b'", "2"]).ok();
    cluster.start_server(first);
    cluster.converged();
    for id in 1..=3 {
        cluster.server(id).signal(rustix::process::Signal::TERM);
        assert!(cluster.wait_for_exit(id).success());
    }
    let files: Vec<PathBuf> = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 4, "one file per run: {files:?}");
    for file in &files {
        let ran = replay(file, &["--quiet"]);
        assert!(ran.status.success(), "{}: {}{}", file.display(), ran.stdout, ran.stderr);
        let was_killed = file.ends_with(format!("node-{first}-1.rec"));
        let has_stopped = ran.stdout.contains(&RecordingEnd::Stopped.to_string());
        assert_eq!(was_killed, !has_stopped, "{}", ran.stdout);
    }
    let output = |file: &PathBuf| replay(file, &[]).stdout;
    let is_transferred = files.iter().map(output).any(|text| text.contains(" transfer leadership\n"));
    assert!(is_transferred, "a leader that stops transfers leadership");
    let file = dir.join(format!("node-{first}-1.rec"));
    let (one, other) = (replay(&file, &[]), replay(&file, &[]));
    assert_eq!(one.stdout, other.stdout, "the output is deterministic");
    for line in ["-> now leader in term ", "-> appended as ", "put 7 'value 7'", "is durable", "-> apply "] {
        assert!(one.stdout.contains(line), "{line}");
    }
}

#[test]
fn the_replay_ends_at_the_first_step_that_differs() {
    let directory = tempfile::tempdir().unwrap();
    let (file, step) = false_recording(directory.path());
    let ran = replay(&file, &["-q"]);
    assert_eq!((ran.status.code(), ran.stdout.as_str()), (Some(1), ""));
    let expected = format!("step {step}: ");
    assert!(ran.stderr.contains(&expected) && ran.stderr.lines().count() == 1, "{}", ran.stderr);
    let ran = replay(&file, &["--from", "100"]).code(1);
    assert!(ran.stdout.contains("-> now "), "the step that differs is always printed: {}", ran.stdout);
    assert!(!ran.stdout.contains("\n5 +"));
    assert!(replay(&file, &["-q", "--until", "5"]).status.success());
}

#[test]
fn from_and_until_select_steps() {
    let directory = tempfile::tempdir().unwrap();
    let (file, _) = false_recording(directory.path());
    let ran = replay(&file, &["--from", "2", "--until", "3"]);
    let numbers: Vec<_> = ran.stdout.lines().filter(|line| line.ends_with(" tick")).collect();
    assert_eq!(numbers.len(), 2, "{}", ran.stdout);
    assert!(numbers[0].starts_with("2 +") && numbers[1].starts_with("3 +"));
    assert!(ran.stdout.ends_with("3 steps replayed as recorded; stopped at --until\n"), "{}", ran.stdout);
    assert!(ran.stdout.starts_with("start of server 1 at 2"), "{}", ran.stdout);
}

#[test]
fn an_unreadable_file_gives_one_line_and_exit_code_1() {
    let directory = tempfile::tempdir().unwrap();
    let (file, _) = false_recording(directory.path());
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, &bytes).unwrap();
    for bytes in [bytes.as_slice(), b"#!/bin/sh\n# another file\n"] {
        std::fs::write(&file, bytes).unwrap();
        let ran = replay(&file, &["-q"]).code(1);
        assert!(ran.stderr.starts_with("replay: ") && ran.stderr.lines().count() == 1, "{}", ran.stderr);
    }
    replay(&directory.path().join("none"), &[]).code(1).logs("none: ");
}

#[test]
fn a_recording_without_steps_is_not_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let (file, _) = false_recording(directory.path());
    let all = std::fs::read(&file).unwrap();
    for length in [0, 16, 20] {
        std::fs::write(&file, &all[..length]).unwrap();
        replay(&file, &[]).code(0).prints("contains no steps");
    }
    let (_, file) = recorded_node(directory.path());
    replay(&file, &[]).code(0).prints("contains no steps");
}

#[test]
fn a_server_that_cannot_record_does_not_start() {
    let mut cluster = Cluster::new(1);
    let dir = cluster.dir.path().join("recordings");
    std::fs::write(&dir, "a file").unwrap();
    cluster.options.push(format!("--record={}", dir.display()).leak());
    run_program(&mut cluster.server_command(1), "").code(1).logs("recordings");
}
