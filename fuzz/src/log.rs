//! Block logs on in-memory disks, for several targets.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage, Term};
use raft_kv::BlockLog;
use raft_kv::internals::MemDisk;
use raft_kv::log::{ClusterId, Genesis, LogOptions, OpenError};

pub type Files = BTreeMap<String, Vec<u8>>;

fn options() -> LogOptions {
    let mut options = LogOptions::default();
    options.segment_bytes = 700;
    options
}

pub fn members() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId))
}

pub fn open(files: Files) -> Result<BlockLog<MemDisk>, OpenError> {
    let cluster = ClusterId::from_name("fuzz");
    BlockLog::open_or_create(MemDisk::from_files(files), Genesis::new(cluster, members()), Incarnation(7), options())
}

/// Everything that can be read from a log.
#[derive(Debug, PartialEq, Eq)]
pub struct LogContents {
    pub hard_state: HardState,
    pub first: LogIndex,
    pub entries: Vec<Entry>,
    pub snapshot: SnapshotMeta,
    pub state: Vec<u8>,
}

/// Reads the whole log.
pub fn read(log: &BlockLog<MemDisk>) -> Result<LogContents, StorageError> {
    let (first, last) = (log.first_index(), log.last_index());
    let entries = log.entries(first, last, usize::MAX)?;
    let mut prev = log.digest(first.prev())?;
    for block in log.blocks(first) {
        let block = block?;
        assert!(block.is_intact() && prev == Some(block.prev_hash));
        prev = Some(block.hash);
    }
    assert_eq!(log.digest(last)?, prev);
    let _ = log.configurations();
    let snapshot = log.snapshot_meta()?;
    let index = snapshot.last_included_index;
    let state = if index.0 > 0 { log.snapshot_chunk(index, 0, usize::MAX)?.to_vec() } else { Vec::new() };
    Ok(LogContents { hard_state: log.hard_state()?, first, entries, snapshot, state })
}

/// Checks that a log which could be read accepts a write, and contains it after a restart.
pub fn check_append(mut log: BlockLog<MemDisk>, before: &LogContents) {
    let last = log.last_index();
    let Some(index) = last.0.checked_add(1).map(LogIndex) else { return };
    let entry = Entry { index, term: log.term(last).expect("the last term"), payload: Payload::Noop };
    log.write(Write { id: WriteId(1), op: append(entry.clone()) }).expect("an append");
    log.disk_mut().sync();
    assert_eq!(log.persisted(), Ok(WriteId(1)));
    let files = log.disk().crash(0, |_, _| true).contents();
    let after = read(&open(files).expect("a valid log")).expect("a readable log");
    assert_eq!(after.entries.split_last(), Some((&entry, &before.entries[..])));
    assert_eq!((after.hard_state, after.first), (before.hard_state, before.first));
    assert_eq!((after.snapshot, &after.state), (before.snapshot.clone(), &before.state));
}

fn append(entry: Entry) -> WriteOp {
    WriteOp::Append { entries: [entry].into(), digests: None }
}

/// The files of a directory with all kinds of content, after each of its writes.
pub fn valid() -> Vec<Files> {
    let mut log = open(Files::new()).expect("a new log");
    let mut stages = vec![log.disk().contents()];
    let mut write = |log: &mut BlockLog<MemDisk>, op| {
        log.write(Write { id: WriteId(stages.len() as u64), op }).expect("a write");
        log.disk_mut().sync();
        log.persisted().expect("a durable write");
        log.disk_mut().sync();
        stages.push(log.disk().contents());
    };
    let block = |index: u64, term: u64| {
        let payload = match index % 5 {
            0 => Payload::Configuration(members().to_bytes().into()),
            1 => Payload::Noop,
            _ => Payload::Command(Bytes::from(vec![index as u8; 20 * index as usize % 90])),
        };
        append(Entry { index: LogIndex(index), term: Term(term), payload })
    };
    let vote = |term| {
        WriteOp::HardState(HardState { current_term: Term(term), voted_for: Some(NodeId(2)), ..HardState::default() })
    };
    write(&mut log, vote(1));
    (1..=9).for_each(|index| write(&mut log, block(index, 1)));
    write(&mut log, WriteOp::Truncate(LogIndex(8)));
    write(&mut log, vote(2));
    (8..=11).for_each(|index| write(&mut log, block(index, 2)));
    let meta = SnapshotMeta {
        last_included_index: LogIndex(9),
        last_included_term: Term(2),
        digest: log.digest(LogIndex(9)).expect("a block"),
        configuration: members(),
        state: Some(Digest([5; 32])),
        apply_state: raft_core::replica::ApplyState::new(),
    };
    for (offset, data, done) in [(0, &b"the state, "[..], false), (11, b"in two chunks", true)] {
        let chunk = SnapshotChunk { meta: meta.clone(), offset, data: Bytes::from_static(data), done };
        write(&mut log, WriteOp::SnapshotChunk(chunk.into()));
    }
    write(&mut log, WriteOp::InstallSnapshot { index: LogIndex(9), keep_from: Some(LogIndex(8)) });
    (12..=16).for_each(|index| write(&mut log, block(index, 2)));
    stages
}
