//! Opens a directory of the current format version, and refuses one of the previous version.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::replica::ApplyState;
use raft_core::storage::{HardState, Incarnation, LineageId, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage, Term};
use raft_kv::BlockLog;
use raft_kv::log::{ClusterId, FileDisk, Genesis, LogOptions, OpenError};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");

const CURRENT: &str = "v14";

fn open(dir: &Path) -> Result<BlockLog<FileDisk>, OpenError> {
    let disk = FileDisk::open(dir, || ()).unwrap();
    let members = Configuration::new([1, 2, 3].map(NodeId));
    let mut options = LogOptions::default();
    options.segment_bytes = 700;
    BlockLog::open_or_create(disk, Genesis::new(ClusterId::from_name("golden"), members), Incarnation(0x60_1d), options)
}

fn write_golden(dir: &Path) {
    let mut log = open(dir).unwrap();
    let mut last = 0;
    let mut write = |log: &mut BlockLog<FileDisk>, op| {
        last += 1;
        log.write(Write { id: WriteId(last), op }).unwrap();
        while log.persisted().unwrap() < WriteId(last) {
            std::thread::yield_now();
        }
    };
    let vote = |term, id| {
        WriteOp::HardState(HardState {
            current_term: Term(term),
            voted_for: Some(NodeId(id)),
            lineage: LineageId(0x1d),
            has_joined: false,
        })
    };
    let append = |index, term, payload| {
        let entry = Entry { index: LogIndex(index), term: Term(term), payload };
        WriteOp::Append { entries: [entry].into(), digests: None }
    };
    let command = |index: u64| Payload::Command(Bytes::from(format!("command {index}").repeat(5)));
    write(&mut log, vote(1, 1));
    write(&mut log, append(1, 1, Payload::Noop));
    for index in 2..=9 {
        write(&mut log, append(index, 1, command(index)));
    }
    write(&mut log, WriteOp::Truncate(LogIndex(8)));
    write(&mut log, vote(3, 2));
    let members = Configuration::new([1, 2, 3, 4].map(NodeId));
    write(&mut log, append(8, 3, Payload::Configuration(members.to_bytes().into())));
    let meta = SnapshotMeta {
        last_included_index: LogIndex(6),
        last_included_term: Term(1),
        digest: log.digest(LogIndex(6)).unwrap(),
        configuration: Configuration::new([1, 2, 3].map(NodeId)),
        state: Some(Digest([0x5a; 32])),
        apply_state: ApplyState::from_bytes(&[7; 56]).unwrap(),
    };
    for (offset, data, done) in [(0, &b"the state, "[..], false), (11, b"in two chunks", true)] {
        let data = Bytes::from_static(data);
        write(&mut log, WriteOp::SnapshotChunk(SnapshotChunk { meta: meta.clone(), offset, data, done }.into()));
    }
    write(&mut log, WriteOp::InstallSnapshot { index: LogIndex(6), keep_from: Some(LogIndex(5)) });
    for index in 9..=12 {
        write(&mut log, append(index, 3, command(index)));
    }
    log.seal(LogIndex(11));
    log.into_disk().shutdown().unwrap();
}

fn files_in(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names = names.filter(|name| name != "LOCK" && !name.starts_with("spare"));
    names.map(|name| (name.clone(), std::fs::read(dir.join(name)).unwrap())).collect()
}

fn copy(from: &Path, to: &Path) {
    files_in(from).iter().for_each(|(name, bytes)| std::fs::write(to.join(name), bytes).unwrap());
}

/// Opening a log writes to its files, so the tests use a copy.
fn copy_of(version: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    copy(&PathBuf::from(GOLDEN).join(version), dir.path());
    dir
}

fn check(dir: &Path) {
    let log = open(dir).unwrap();
    let vote =
        HardState { current_term: Term(3), voted_for: Some(NodeId(2)), lineage: LineageId(0x1d), has_joined: false };
    assert_eq!((log.hard_state(), log.incarnation()), (Ok(vote), Incarnation(0x60_1d)));
    assert_eq!((log.first_index(), log.last_index()), (LogIndex(5), LogIndex(12)));
    assert_eq!(log.commit_index(), LogIndex(11));
    let hash = |index| log.digest(LogIndex(index)).unwrap().unwrap().to_string();
    assert_eq!([hash(4), hash(12)], HASHES);
    let blocks: Vec<_> = log.blocks(LogIndex(5)).map(Result::unwrap).collect();
    assert!(blocks.iter().all(raft_kv::log::Block::is_intact) && blocks.len() == 8);
    let terms: Vec<u64> = blocks.iter().map(|block| block.term.0).collect();
    assert_eq!(terms, [1, 1, 1, 3, 3, 3, 3, 3]);
    assert_eq!(log.configurations().unwrap(), [(LogIndex(8), Configuration::new([1, 2, 3, 4].map(NodeId)))]);
    let meta = log.snapshot_meta().unwrap();
    assert_eq!((meta.last_included_index, meta.state), (LogIndex(6), Some(Digest([0x5a; 32]))));
    assert_eq!(meta.apply_state.to_bytes(), [7; 56]);
    assert_eq!(log.snapshot_chunk(LogIndex(6), 0, 99).unwrap(), "the state, in two chunks");
    let removed = StorageError::Compacted { index: LogIndex(4), first: LogIndex(5) };
    assert_eq!(log.entries(LogIndex(4), LogIndex(4), 1), Err(removed));
}

/// Hashes of blocks 4 and 12.
const HASHES: [&str; 2] = [
    "e14379725a7fad6a96bc5d7200110454cb3c34817d5ad3a7bddfaf1ba57fcc98",
    "8d02ed59727aeefba2494063932a25e21155ba2fad9444f788045715858c40ad",
];

#[test]
fn the_previous_version_is_refused_and_not_changed() {
    let dir = copy_of("v13");
    let before = files_in(dir.path());
    let error = open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("has format version 13, but this program supports version 14"), "{error}");
    assert_eq!(files_in(dir.path()), before);
}

/// `BLESS=1` replaces the directory of the current version.
#[test]
fn the_current_version_is_read() {
    let dir = tempfile::tempdir().unwrap();
    write_golden(dir.path());
    if std::env::var_os("BLESS").is_some() {
        let target = PathBuf::from(GOLDEN).join(CURRENT);
        if target.exists() {
            std::fs::remove_dir_all(&target).unwrap();
        }
        std::fs::create_dir(&target).unwrap();
        copy(dir.path(), &target);
    }
    check(dir.path());
    check(copy_of(CURRENT).path());
}
