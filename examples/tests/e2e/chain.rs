//! `chain`, on directories written by real servers and logs.

use std::path::{Path, PathBuf};

use raft_core::storage::{Incarnation, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage as _, Term};
use raft_kv::BlockLog;
use raft_kv::log::{ClusterId, FileDisk, Genesis, LogOptions};
use serde_json::{Value, json};

use crate::support::{Cluster, ProgramOutput, program, run_program, wait_until};

fn chain(words: &[&str]) -> ProgramOutput {
    run_program(program("chain").args(words), "")
}

fn verify_noted(dir: &Path, block: &Value, output: &str) -> ProgramOutput {
    let height = block["height"].to_string();
    chain(&["verify", text(dir), "--height", &height, "--hash", block["hash"].as_str().unwrap(), "-o", output])
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A log of 40 blocks in small segments, with a snapshot of block 30.
fn log_directory(archive: bool) -> tempfile::TempDir {
    log_with(archive, None, 40)
}

/// With `received`, the snapshot is that of another chain, at this height.
fn log_with(archive: bool, received: Option<u64>, committed: u64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(dir.path(), || ()).unwrap();
    let members = Configuration::new([NodeId(1)]);
    let mut options = LogOptions::default();
    options.segment_bytes = 2000;
    options.archive = archive;
    let id = ClusterId::from_name("chain");
    let mut log = BlockLog::create(disk, Genesis::new(id, members.clone()), Incarnation(1), options).unwrap();
    let mut last = 0;
    let mut write = |log: &mut BlockLog<FileDisk>, op| {
        last += 1;
        log.write(Write { id: WriteId(last), op }).unwrap();
        while log.persisted().unwrap() < WriteId(last) {
            std::thread::yield_now();
        }
    };
    for height in 1..=40 {
        let payload = Payload::Command(vec![height as u8; 200].into());
        let entry = Entry { index: LogIndex(height), term: Term(1), payload };
        write(&mut log, WriteOp::Append { entries: [entry].into(), digests: None });
    }
    let index = LogIndex(received.unwrap_or(30));
    let term = Term(1);
    let state = Some(Digest([5; 32]));
    let digest = received.map_or_else(|| log.digest(index).unwrap(), |_| Some(Digest([6; 32])));
    let configuration = members.clone();
    let meta = SnapshotMeta {
        last_included_index: index,
        last_included_term: term,
        digest,
        configuration,
        state,
        apply_state: Default::default(),
    };
    let chunk = SnapshotChunk { meta, offset: 0, data: b"the state".as_slice().into(), done: true };
    write(&mut log, WriteOp::SnapshotChunk(chunk.into()));
    write(&mut log, WriteOp::InstallSnapshot { index, keep_from: received.is_none().then_some(LogIndex(31)) });
    log.seal(LogIndex(committed));
    log.into_disk().shutdown().unwrap();
    // Opening the log deletes the segments that the snapshot covers.
    let disk = FileDisk::open(dir.path(), || ()).unwrap();
    BlockLog::open(disk, Genesis::new(id, members), options).unwrap().into_disk().shutdown().unwrap();
    dir
}

fn segment(dir: &Path, at: usize) -> PathBuf {
    let mut files: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.file_name().unwrap().to_str().unwrap().starts_with("segment-"));
    files.sort();
    files[at].clone()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn the_chain_of_a_killed_server_is_verified_shown_and_exported() {
    let mut cluster = Cluster::start(1);
    cluster.script(1, &[], "put 'a' 1\nput 'b' [2]\ncas 'a' 1 'new'\ndel 'b'\n").code(0);
    let dir = cluster.server_dir(1);
    chain(&["verify", text(&dir)]).code(2).logs("in use");
    cluster.kill(1);
    let ran = chain(&["verify", text(&dir)]);
    assert!(ran.status.success() && ran.stderr.is_empty(), "{}{}", ran.stdout, ran.stderr);
    let lines: Vec<&str> = ran.stdout.lines().collect();
    assert!(lines[0].contains(": cluster ") && lines[1].starts_with("blocks 1 to "), "{}", ran.stdout);
    assert!(lines.last().unwrap().starts_with("no damage"), "{}", ran.stdout);
    let ran = chain(&["export", text(&dir)]);
    assert!(ran.status.success() && ran.stderr.lines().count() == 1, "{}", ran.stderr);
    let blocks = ran.lines();
    assert_eq!((&blocks[0]["kind"], &blocks[0]["height"]), (&"genesis".into(), &0.into()));
    for (pair, height) in blocks.windows(2).zip(1..) {
        assert_eq!((&pair[1]["prev_hash"], &pair[1]["height"]), (&pair[0]["hash"], &height.into()));
    }
    let transactions = blocks.iter().filter_map(|block| block["transactions"].as_array()).flatten();
    let operation = |it: &Value| format!("{} {} {}", it["operation"], it["key"], it["value"]).replace('"', "");
    let operations: Vec<String> = transactions.map(operation).filter(|text| !text.starts_with("open")).collect();
    assert_eq!(operations, ["put 'a' 1", "put 'b' [2]", "cas 'a' null", "del 'b' null"]);
    let last = blocks.len() - 1;
    let ran = chain(&["show", text(&dir), "--from", &last.to_string(), "-o", "json"]);
    assert_eq!(ran.lines(), blocks[last..], "show -o json prints the same as export");
    let ran = chain(&["show", text(&dir), "--to", "1"]);
    let lines: Vec<&str> = ran.stdout.lines().collect();
    assert!(lines[0] == "block 0 term 0" && lines.iter().any(|line| line.starts_with("block 1 term 1")));
    assert!(!ran.stdout.contains("block 2 "), "{}", ran.stdout);
    let ran = chain(&["show", text(&dir), "--from", "99999"]);
    assert!(ran.status.success() && ran.stdout.is_empty() && ran.stderr.contains("the last block is "));

    // Each exported hash covers the content of its block, and the hash before it.
    let genesis = Genesis::new(ClusterId::from_name("example"), Configuration::new([NodeId(1)]));
    let log = BlockLog::open(FileDisk::open(&dir, || ()).unwrap(), genesis, LogOptions::default()).unwrap();
    for (exported, height) in blocks[1..].iter().zip(1..) {
        let block = log.block(LogIndex(height)).unwrap();
        let hash =
            |prev: Digest, payload: &[u8]| format!("{:.64}", prev.link(block.height, block.term, block.kind, payload));
        assert_eq!(exported["hash"], hash(block.prev_hash, &block.payload));
        assert_ne!(exported["hash"], hash(Digest([1; 32]), &block.payload), "another predecessor");
        assert_ne!(exported["hash"], hash(block.prev_hash, &[&block.payload[..], b"!"].concat()), "another content");
    }
    log.into_disk().shutdown().unwrap();

    // The verification finds a changed value.
    let segment = segment(&dir, 0);
    flip(&segment, std::fs::read(&segment).unwrap().windows(3).position(|bytes| bytes == b"new").unwrap());
    chain(&["verify", text(&dir)]).code(1).prints("invalid checksum");
}

#[test]
fn c9_a_block_that_may_be_replaced_is_marked() {
    for (received, committed, first_marked) in [(None, 33, 34), (None, 0, 31), (Some(50), 50, 1), (Some(38), 38, 1)] {
        let dir = log_with(true, received, committed);
        let dir = text(dir.path());
        chain(&["verify", dir]).code(0);
        for block in chain(&["export", dir]).lines() {
            assert_eq!(block["committed"], block["height"].as_u64().unwrap() < first_marked, "{received:?}: {block}");
        }
        chain(&["show", dir, "--from=35", "--to=35"]).prints("not known to be committed");
    }
}

#[test]
fn a_flipped_byte_is_reported_with_file_and_offset() {
    let dir = log_directory(true);
    let intact = chain(&["verify", text(dir.path())]).code(0);
    intact.prints("blocks 1 to 40 in ").prints(" in the archive").prints("with a snapshot of block 30");
    let archived = segment(&dir.path().join("archive"), 1);
    let live = segment(dir.path(), 0);
    flip(&archived, 900);
    flip(&live, 10);
    let ran = chain(&["verify", text(dir.path())]).code(1).logs("is damaged in 2 places");
    let damage: Vec<&str> = ran.stdout.lines().filter(|line| line.starts_with("damage: ")).collect();
    assert!(damage[0].starts_with(&format!("damage: {} at byte ", archived.display())), "{}", ran.stdout);
    let byte: usize = damage[0].split(" at byte ").nth(1).unwrap().split(':').next().unwrap().parse().unwrap();
    assert!((600..=900).contains(&byte), "the frame with byte 900 begins at {byte}");
    assert!(damage[1].starts_with(&format!("damage: {} at byte 0: ", live.display())), "{}", ran.stdout);
    assert!(ran.stdout.contains("what to do: "), "{}", ran.stdout);
    let lines = chain(&["verify", text(dir.path()), "-o", "json"]).code(1).lines();
    assert_eq!((&lines[0]["byte"], &lines[0]["severity"]), (&byte.into(), &"damage".into()));
    assert_eq!(lines.last().unwrap()["sound"], false);
    let export = chain(&["export", text(dir.path())]);
    assert!(export.status.code() == Some(1) && export.stdout.lines().count() > 35, "the intact blocks are exported");
}

#[test]
fn an_unknown_payload_is_exported_in_hexadecimal() {
    let dir = log_directory(false);
    let ran = chain(&["export", text(dir.path()), "--from", "39"]);
    let blocks = ran.lines();
    assert_eq!((blocks.len(), &blocks[0]["payload"]), (2, &"27".repeat(200).into()));
    assert_eq!((blocks[0].get("transactions"), &blocks[0]["kind"]), (None, &"command".into()));
    let ran = chain(&["show", text(dir.path())]).code(1).logs("--archive");
    assert!(ran.stderr.contains("the output does not have all data"), "the snapshot is not of a key-value store");
    assert!(ran.stderr.contains("chain: blocks 1 to "), "{}", ran.stderr);
}

#[test]
fn an_export_contains_the_snapshot_in_place_of_deleted_blocks() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-mib=1"]);
    cluster.client(1, &["put", "'old'", "'kept'"]).ok();
    // More than a segment.
    let script: String = (0..80).map(|_| format!("put 'other' '{}'\n", "x".repeat(900_000))).collect();
    cluster.script(1, &["--timeout=30s"], &script).code(0);
    let dir = cluster.server_dir(1);
    wait_until("the first segment to be deleted", || !dir.join("segment-0000000000000001").exists());
    cluster.server(1).send("print blockchain");
    wait_until("the chain", || cluster.server(1).output().iter().any(|line| line.ends_with("are in the snapshot")));
    cluster.kill(1);
    let ran = chain(&["export", text(&dir)]).code(0);
    let pairs: Vec<Value> = ran.lines().into_iter().filter(|line| line.get("snapshot").is_some()).collect();
    assert!(pairs.iter().any(|pair| pair["key"] == "'old'" && pair["value"] == "'kept'"), "{} pairs", pairs.len());
    chain(&["show", text(&dir)]).code(0).prints("'old': 'kept'");
}

#[test]
fn a_noted_block_exposes_a_chain_that_was_replaced_by_a_valid_one() {
    let mut cluster = Cluster::start(1);
    let put = cluster.client(1, &["put", "'account'", "1"]).ok();
    let dir = cluster.server_dir(1);
    cluster.kill(1);
    verify_noted(&dir, &put, "text").code(0).prints(&format!("not rewritten: blocks 0 to {}", put["height"]));

    cluster.delete_files(1);
    cluster.start_all();
    cluster.script(2, &[], &"put 'account' 1000000\n".repeat(10)).code(0);
    cluster.kill(1);
    chain(&["verify", text(&dir)]).code(0);
    let ran = verify_noted(&dir, &put, "json").code(1).logs("the chain was rewritten");
    assert_eq!(ran.lines().last().unwrap()["sound"], false);
}

#[test]
fn a_noted_block_needs_all_later_blocks_but_no_earlier_one() {
    let whole = log_directory(true);
    let blocks = chain(&["export", text(whole.path())]).lines();
    let ran = verify_noted(whole.path(), &blocks[2], "json").code(0);
    assert_eq!(ran.lines().last().unwrap()["unchanged"], json!([0, 2]));
    let beyond = json!({"height": 41, "hash": blocks[40]["hash"]});
    verify_noted(whole.path(), &beyond, "text").code(1).logs("the last block is 40");

    let compacted = log_directory(false);
    verify_noted(compacted.path(), &blocks[35], "text").code(0);
    verify_noted(compacted.path(), &blocks[2], "text").code(1).logs("--archive");

    std::fs::remove_file(segment(&whole.path().join("archive"), 1)).unwrap();
    for dir in [whole, log_with(true, Some(50), 50), log_with(true, Some(38), 38)] {
        verify_noted(dir.path(), &blocks[2], "text").code(1).logs("has a gap");
    }
}

#[test]
fn errors_say_what_to_do() {
    chain(&["verify", "dir", "--height=1"]).code(2).logs("--hash");
    chain(&["verify", "dir", "--height=1", "--hash=58de4303"]).code(2).logs("64 hexadecimal digits");
    chain(&["verify", "/nowhere"]).code(2).logs("/nowhere: No such file");
    chain(&["verify"]).code(2).logs("<PATH>");
    let empty = tempfile::tempdir().unwrap();
    chain(&["verify", text(empty.path())]).code(2);
    assert_eq!(std::fs::read_dir(empty.path()).unwrap().count(), 0, "it creates no file");
}
