use proptest::prelude::*;
use raft_core::{Entries, NodeId, Payload, WriteOp};

use std::sync::Arc;

use super::frame::{BLOCK_HEADER_LEN, BlockRef, FRAME_HEADER_LEN, INCARNATION_AT};
use super::*;
use crate::block::link;
use crate::disk::{DiskError, MemDisk};
use crate::proof::ChainSource;

mod files;
mod random_runs;

type Log = BlockLog<MemDisk>;

const DISK: Incarnation = Incarnation(0x1122_3344_5566_7788);

fn cluster() -> ClusterId {
    ClusterId::from_name("test")
}

fn servers() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId))
}

const LONG: LogOptions = LogOptions { segment_bytes: 1 << 20, archive: false };

const SHORT: LogOptions = LogOptions { segment_bytes: 600, archive: false };

const FIRST: &str = "segment-0000000000000001";

fn open(disk: MemDisk) -> Result<Log, OpenError> {
    Log::open(disk, cluster(), servers(), LONG)
}

fn open_or_create(disk: MemDisk, new: Incarnation) -> Result<Log, OpenError> {
    Log::open_or_create(disk, cluster(), servers(), new, LONG)
}

fn create() -> Log {
    create_with(DISK, LONG)
}

fn create_with(incarnation: Incarnation, options: LogOptions) -> Log {
    Log::create(MemDisk::new(), cluster(), servers(), incarnation, options).unwrap()
}

fn disk_with(bytes: &[u8]) -> MemDisk {
    MemDisk::from_files([(String::from(FIRST), bytes.to_vec())])
}

fn first(log: &Log) -> Vec<u8> {
    let mut disk = log.disk().clone();
    disk.sync();
    disk.bytes(FIRST).to_vec()
}

fn is_damaged<T>(opened: &Result<T, OpenError>) -> bool {
    matches!(opened, Err(OpenError::Storage(StorageError::Damaged { .. })))
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    hard_state: HardState,
    entries: Vec<Entry>,
}

impl Model {
    fn apply(&mut self, op: &WriteOp) {
        match op {
            WriteOp::HardState(hard_state) => self.hard_state = *hard_state,
            WriteOp::Truncate(from) => self.entries.truncate(from.0 as usize - 1),
            WriteOp::Append { entries, .. } => self.entries.extend_from_slice(entries),
            WriteOp::SnapshotChunk(_) | WriteOp::InstallSnapshot { .. } | WriteOp::DiscardSnapshot => {
                panic!("these tests have no snapshots")
            }
        }
    }

    /// Recomputes the hashes from the genesis on.
    fn read(log: &Log) -> Self {
        let last = log.last_index();
        let entries = log.entries(LogIndex(1), last, usize::MAX).unwrap();
        let mut hash = log.snapshot_meta().unwrap().digest.unwrap();
        let blocks: Vec<_> = log.blocks(LogIndex(0)).map(Result::unwrap).collect();
        assert_eq!(blocks.len(), entries.len() + 1);
        assert_eq!(blocks[0].hash, hash);
        for (entry, block) in entries.iter().zip(&blocks[1..]) {
            assert!(block.is_intact());
            assert_eq!((block.height, block.term, block.prev_hash), (entry.index, entry.term, hash));
            hash = link(&hash, entry);
            assert_eq!(log.digest(entry.index).unwrap(), Some(hash));
            assert_eq!(log.term(entry.index).unwrap(), entry.term);
            assert_eq!(log.entries(entry.index, last, 1).unwrap(), std::slice::from_ref(entry));
        }
        assert_eq!(log.term(last.next()), Err(StorageError::OutOfRange { index: last.next(), last }));
        assert!(log.digest(last.next()).is_err() && log.entries(last, last.next(), 9).is_err());
        Self { hard_state: log.hard_state().unwrap(), entries }
    }
}

fn write(log: &mut Log, op: WriteOp) -> Result<WriteId, StorageError> {
    let id = log.last_write.next();
    log.write(Write { id, op }).map(|()| id)
}

fn append_op(log: &Log, blocks: &[(u64, usize)]) -> WriteOp {
    let mut hash = log.digest(log.last_index()).unwrap().unwrap();
    let first = log.last_index().0 + 1;
    let entry = |(&(term, len), index): (&(u64, usize), u64)| {
        let bytes = Bytes::from(vec![(index * 31 + term) as u8; len]);
        let payload = if len == 0 { Payload::Noop } else { Payload::Command(bytes) };
        Entry { index: LogIndex(index), term: Term(term), payload }
    };
    let entries: Vec<_> = blocks.iter().zip(first..).map(entry).collect();
    let link = |entry| {
        hash = log.link(&hash, entry).unwrap();
        hash
    };
    let digests = Some(entries.iter().map(link).collect());
    WriteOp::Append { entries: entries.into(), digests }
}

fn vote(term: u64, id: u32) -> WriteOp {
    WriteOp::HardState(HardState { current_term: Term(term), voted_for: (id != 0).then_some(NodeId(id)) })
}

/// A log with the expected contents after each write. If `synced`, each write was durable before the next one;
/// otherwise only the genesis is durable.
struct RecordedLog {
    log: Log,
    states: Vec<(u64, Model)>,
    bytes: Vec<u8>,
}

fn record(synced: bool) -> RecordedLog {
    let mut log = create();
    let mut model = Model::default();
    let mut states = vec![(end(&log), model.clone())];
    let script: [&dyn Fn(&Log) -> WriteOp; 8] = [
        &|_| vote(1, 1),
        &|log| append_op(log, &[(1, 0), (1, 9)]),
        &|log| append_op(log, &[(1, 30)]),
        &|_| vote(2, 0),
        &|_| WriteOp::Truncate(LogIndex(2)),
        &|log| append_op(log, &[(2, 5), (2, 0), (2, 700)]),
        &|_| vote(3, 2),
        &|log| append_op(log, &[(3, 40)]),
    ];
    for op in script {
        let op = op(&log);
        model.apply(&op);
        write(&mut log, op).unwrap();
        states.push((end(&log), model.clone()));
        if synced {
            log.disk_mut().sync();
        }
    }
    let bytes = first(&log);
    RecordedLog { log, states, bytes }
}

fn end(log: &Log) -> u64 {
    log.segments.last().offset(log.segments.end())
}

impl RecordedLog {
    fn at(&self, len: usize) -> &Model {
        let holds = |(end, _): &&(u64, Model)| *end <= len as u64;
        &self.states.iter().rev().find(holds).expect("the genesis is durable").1
    }

    fn founding_len(&self) -> usize {
        self.states[0].0 as usize
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

#[test]
fn a_new_log_contains_only_the_genesis() {
    let log = create();
    assert_eq!(Model::read(&log), Model::default());
    let meta = log.snapshot_meta().unwrap();
    assert_eq!((meta.last_included_index, meta.last_included_term), (LogIndex(0), Term(0)));
    assert_eq!((meta.digest, meta.configuration), (Some(log.genesis().block().hash), servers()));
    assert_eq!(log.digest(LogIndex(0)), Ok(meta.digest));
    assert_eq!(log.term(LogIndex(0)), Ok(Term(0)));
    let compacted = StorageError::Compacted { index: LogIndex(0), first: LogIndex(1) };
    assert_eq!(log.entries(LogIndex(0), LogIndex(0), 1), Err(compacted));
}

#[test]
fn n3_a_log_of_another_cluster_or_initial_configuration_is_refused() {
    let disk = create().into_disk();
    let error = Log::open_or_create(disk.clone(), ClusterId::from_name("other"), servers(), DISK, LONG).unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, OpenError::OtherGenesis { .. }) && text.starts_with("memory was created for"), "{text}");
    assert!(text.contains(&cluster().to_string()) && text.contains("with servers 1,2,3"), "{text}");
    let two = Configuration::new([1, 2].map(NodeId));
    assert!(matches!(Log::open(disk.clone(), cluster(), two, LONG), Err(OpenError::OtherGenesis { .. })));
    assert_eq!(open(disk).unwrap().last_index(), LogIndex(0));
}

#[test]
fn opening_a_missing_log_or_creating_an_existing_one_fails() {
    assert_eq!(open(MemDisk::new()).unwrap_err(), OpenError::Missing { place: String::from("memory") });
    let error = Log::create(create().into_disk(), cluster(), servers(), DISK, LONG).unwrap_err();
    assert_eq!(error, OpenError::Exists { place: String::from("memory") });
}

#[test]
fn another_format_version_is_reported() {
    let mut disk = create().into_disk();
    disk.corrupt(FIRST, |bytes| {
        bytes[8] = 9;
        let crc = crate::crc::crc32c(&bytes[..28]).to_le_bytes();
        bytes[28..32].copy_from_slice(&crc);
    });
    let error = open(disk).unwrap_err();
    assert_eq!(error, OpenError::Version { place: format!("memory/{FIRST}"), found: 9, known: 5 });
}

#[test]
fn writes_out_of_order_are_refused_and_change_nothing() {
    let RecordedLog { mut log, states, .. } = record(true);
    let before = log.disk().submitted();
    let good = append_op(&log, &[(3, 1)]);
    let WriteOp::Append { entries, digests } = good.clone() else { panic!("not an append") };
    let gap: Entries = entries.iter().map(|entry| Entry { index: entry.index.next(), ..entry.clone() }).collect();
    let mut wrong: Vec<WriteOp> = vec![
        WriteOp::Truncate(LogIndex(0)),
        WriteOp::Truncate(log.last_index().next()),
        WriteOp::Append { entries: gap, digests: None },
        append_op(&log, &[(2, 1)]),
        append_op(&log, &[(4, 1), (3, 1)]),
        append_op(&log, &[]),
        WriteOp::Append { entries: entries.clone(), digests: Some(Arc::new([])) },
    ];
    if cfg!(debug_assertions) {
        wrong.push(WriteOp::Append { entries: entries.clone(), digests: Some(Arc::new([Digest([1; 32])])) });
    }
    for op in wrong {
        assert!(matches!(write(&mut log, op), Err(StorageError::OutOfOrder { .. })));
    }
    let id = WriteId(log.last_write.0 + 2);
    assert!(matches!(log.write(Write { id, op: good.clone() }), Err(StorageError::OutOfOrder { .. })));
    assert_eq!(log.disk().submitted(), before);
    assert_eq!(Model::read(&log), states.last().unwrap().1);
    write(&mut log, WriteOp::Append { entries, digests: None }).unwrap();
    assert_eq!(log.digest(log.last_index()).unwrap(), digests.map(|digests| digests[0]));
}

#[test]
fn reads_respect_the_byte_limit() {
    let mut log = create();
    let op = append_op(&log, &[(1, 10), (1, 10), (1, 10)]);
    write(&mut log, op).unwrap();
    for synced in [false, true] {
        let count = |max_bytes| log.entries(LogIndex(1), LogIndex(3), max_bytes).unwrap().len();
        // Each block costs 34 bytes.
        assert_eq!([0, 34, 35, 68, 69, 1000].map(count), [1, 1, 2, 2, 3, 3], "synced: {synced}");
        assert_eq!(log.entries(LogIndex(3), LogIndex(2), 9), Ok(Vec::new()));
        log.disk_mut().sync();
        log.persisted().unwrap();
        assert!(log.unsynced.is_empty());
    }
}

#[test]
fn d5_a_write_is_reported_only_when_it_is_durable() {
    let mut log = create_with(DISK, SHORT);
    let mut tickets = Vec::new();
    for term in 1..30 {
        write(&mut log, vote(term, 0)).unwrap();
        tickets.push(log.pending_writes.back().unwrap().ticket);
    }
    assert!(log.segment_count() > 2);
    assert_eq!(log.persisted(), Ok(WriteId(0)));
    for (ticket, id) in tickets.into_iter().zip(1..) {
        log.disk_mut().sync_to(ticket - 1);
        assert_eq!(log.persisted(), Ok(WriteId(id - 1)));
        log.disk_mut().sync_to(ticket);
        assert_eq!(log.persisted(), Ok(WriteId(id)));
    }
    assert_eq!(log.unsynced_bytes(), 0);
}

#[test]
fn d3_after_a_failed_fsync_all_writes_fail_and_reads_work() {
    let RecordedLog { mut log, states, .. } = record(true);
    let reported = log.persisted().unwrap();
    write(&mut log, vote(9, 0)).unwrap();
    log.disk_mut().fail(DiskError::Full { what: String::from("write memory") });
    let poisoned = log.persisted().unwrap_err();
    assert!(matches!(&poisoned, StorageError::Poisoned { what } if what.contains("no space left")), "{poisoned}");
    log.disk_mut().sync();
    assert_eq!(log.persisted().unwrap_err(), poisoned);
    assert_eq!(write(&mut log, vote(10, 0)).unwrap_err(), poisoned);
    assert_eq!(log.persisted, reported);
    assert_eq!(Model::read(&log).entries, states.last().unwrap().1.entries);
    let log = open(log.disk().crash(0, |_, _| true)).unwrap();
    assert_eq!(Model::read(&log), states.last().unwrap().1);
}

#[test]
fn d6_a_write_to_a_failed_disk_has_no_effect() {
    let mut log = create();
    log.disk_mut().fail(DiskError::Io { what: String::from("the device is gone") });
    let op = append_op(&log, &[(1, 1)]);
    assert!(matches!(write(&mut log, op), Err(StorageError::Poisoned { .. })));
    assert_eq!((log.last_index(), log.last_write), (LogIndex(0), WriteId(0)));
}

#[test]
fn d9_a_read_error_is_never_an_empty_result() {
    let RecordedLog { mut log, .. } = record(true);
    log.persisted().unwrap();
    let last = log.last_index();
    log.disk_mut().fail_reads(true);
    assert!(matches!(log.entries(LogIndex(1), last, 9), Err(StorageError::Io { .. })));
    assert!(matches!(log.digest(last), Err(StorageError::Io { .. })));
    assert!(matches!(log.blocks(last).next(), Some(Err(StorageError::Io { .. }))));
    let disk = log.into_disk();
    assert!(matches!(
        open_or_create(disk, DISK),
        Err(OpenError::Disk(DiskError::Io { .. }) | OpenError::Storage(StorageError::Io { .. }))
    ));
}

/// The final frame itself may be torn or damaged.
#[test]
fn d2_after_a_clean_shutdown_damage_is_never_taken_for_a_torn_write() {
    for (is_vote, options) in [(true, LONG), (false, LONG), (true, SHORT), (false, SHORT)] {
        let mut log = create_with(DISK, options);
        let append = append_op(&log, &[(1, 40)]);
        let ops = if is_vote { [append, vote(3, 2)] } else { [vote(3, 2), append] };
        for op in ops {
            write(&mut log, op).unwrap();
            log.disk_mut().sync();
        }
        let (held, durable) = (Model::read(&log), end(&log) as usize);
        log.seal(LogIndex(0));
        for kept in 0..=log.disk().unsynced() {
            let sealed = log.disk().crash(kept, |_, _| true);
            assert_eq!(Model::read(&open(sealed).unwrap()), held, "{kept}");
        }
        log.disk_mut().sync();
        for at in 0..first(&log).len() {
            let mut disk = log.disk().crash(0, |_, _| true);
            disk.corrupt(FIRST, |bytes| bytes[at] ^= 4);
            match open(disk) {
                Ok(log) => assert!(at >= durable && Model::read(&log) == held, "byte {at} of {durable}"),
                opened => assert!(at < durable && is_damaged(&opened), "byte {at} of {durable}: {opened:?}"),
            }
        }
    }
}

/// A replica seals its log when it is idle. Damage in the last block is then no torn write, and the server still knows
/// what was committed.
#[test]
fn d10_an_idle_server_marks_the_end_of_its_log() {
    use raft_core::{Config, Limits, Message, Replica, RequestId};
    let disk = MemDisk::new();
    let members = Configuration::new([NodeId(1)]);
    let log = Log::create(disk, cluster(), members.clone(), DISK, LONG).unwrap();
    let machine = crate::KvMachine::default();
    let mut server =
        Replica::new(Config::new(NodeId(1)), Limits::default(), log, Vec::<Message>::new(), machine).unwrap();
    let mut run = |ticks, command: Option<&[u8]>| {
        command.into_iter().for_each(|command| server.submit(RequestId(1), command));
        for _ in 0..=ticks {
            server.poll();
            server.storage_mut().disk_mut().sync();
            server.poll();
            server.tick();
        }
        server.storage_mut().disk_mut().sync();
        server.storage_mut().disk().crash(0, |_, _| true)
    };
    let open = |disk| Log::open(disk, cluster(), members.clone(), LONG);
    let damage_last_block = |mut disk: MemDisk| {
        let position = disk.bytes(FIRST).windows(9).rposition(|bytes| bytes == b"a command").unwrap();
        disk.corrupt(FIRST, |bytes| bytes[position] ^= 1);
        open(disk)
    };
    run(40, None);
    let disk = run(0, Some(b"a command"));
    let last = open(disk.clone()).unwrap().last_index();
    assert_eq!(damage_last_block(disk).unwrap().last_index(), last.prev(), "taken for a torn write");
    let sealed = run(10, None);
    assert!(is_damaged(&damage_last_block(sealed.clone())));
    assert_eq!(open(sealed).unwrap().commit_index(), last);
}

#[test]
fn d10_damage_in_the_mark_itself_does_not_hide_later_blocks() {
    let mut log = create();
    let append = |log: &mut Log| {
        let op = append_op(log, &[(1, 40)]);
        write(log, op).unwrap();
        log.disk_mut().sync();
        log.persisted().unwrap();
    };
    append(&mut log);
    let mark = end(&log) as usize;
    log.seal(LogIndex(0));
    log.disk_mut().sync();
    log.persisted().unwrap();
    append(&mut log);
    let mut disk = log.disk().crash(0, |_, _| true);
    disk.corrupt(FIRST, |bytes| bytes[mark + 30] ^= 1);
    assert!(is_damaged(&open(disk)));
}

/// Contract 4 of [`Disk`]. Changes each byte of each block.
#[test]
fn d9_bytes_that_change_while_the_server_runs_are_damage() {
    let RecordedLog { mut log, states, .. } = record(true);
    log.persisted().unwrap();
    let model = &states.last().unwrap().1;
    for entry in &model.entries {
        let offset = log.segments.last().offset(log.contents.index.locate(entry.index).unwrap().0);
        for at in offset as usize..offset as usize + BLOCK_HEADER_LEN + entry.payload.bytes().len() {
            log.disk_mut().corrupt(FIRST, |bytes| bytes[at] ^= 0x40);
            let error = log.entries(entry.index, entry.index, 1).unwrap_err();
            assert!(matches!(error, StorageError::Damaged { .. }), "byte {at}: {error}");
            log.disk_mut().corrupt(FIRST, |bytes| bytes[at] ^= 0x40);
        }
    }
    assert_eq!(Model::read(&log), *model);
}

#[test]
fn d1_a_truncated_file_opens_with_all_complete_writes() {
    for synced in [true, false] {
        let recorded = record(synced);
        for len in recorded.founding_len()..=recorded.bytes().len() {
            let mut log = open(disk_with(&recorded.bytes()[..len])).unwrap();
            assert_eq!(Model::read(&log), *recorded.at(len), "cut at {len}");
            let op = append_op(&log, &[(7, 3)]);
            write(&mut log, op).unwrap();
            log.disk_mut().sync();
            assert_eq!(log.persisted(), Ok(WriteId(1)));
            let expected = Model::read(&log);
            assert_eq!(Model::read(&open(log.into_disk()).unwrap()), expected);
        }
    }
}

#[test]
fn d1_an_interrupted_creation_is_repeated() {
    let first_segment = first(&create());
    for len in 0..=first_segment.len() {
        for zeros_from in 0..=len {
            let mut bytes = first_segment[..len].to_vec();
            bytes[zeros_from..].fill(0);
            let is_whole = bytes == first_segment;
            let new = if is_whole { Incarnation(9) } else { DISK };
            let log = open_or_create(disk_with(&bytes), new).unwrap();
            assert_eq!((log.disk().bytes(FIRST), log.incarnation()), (&first_segment[..], DISK), "{len}, {zeros_from}");
        }
    }
}

#[test]
fn m10_a_log_keeps_its_incarnation_and_the_chain_does_not_depend_on_it() {
    let mut log = create();
    let op = append_op(&log, &[(1, 3)]);
    write(&mut log, op).unwrap();
    log.disk_mut().sync();
    let log = open(log.into_disk()).unwrap();
    assert_eq!(log.incarnation(), DISK);
    let log = open_or_create(log.into_disk(), Incarnation(9)).unwrap();
    assert_eq!((log.incarnation(), log.last_index()), (DISK, LogIndex(1)));
    let other = create_with(Incarnation(9), LONG);
    assert_eq!((other.incarnation(), other.digest(LogIndex(0))), (Incarnation(9), create().digest(LogIndex(0))));
    assert_ne!(first(&other), first(&create()));
}

#[test]
fn m10_an_unreadable_incarnation_is_replaced_only_in_an_empty_log() {
    let first_segment = first(&create());
    let incarnation = SEGMENT_HEADER_LEN + FRAME_HEADER_LEN + INCARNATION_AT;
    for at in incarnation..incarnation + 8 {
        let mut bytes = first_segment.clone();
        bytes[at] ^= 0x10;
        assert!(is_damaged(&open(disk_with(&bytes))), "byte {at}");
        let log = open_or_create(disk_with(&bytes), Incarnation(9)).unwrap();
        assert_eq!((log.incarnation(), first(&log).len()), (Incarnation(9), first_segment.len()), "byte {at}");
        bytes.push(0);
        assert!(is_damaged(&open_or_create(disk_with(&bytes), Incarnation(9))), "byte {at}");
    }
}

#[test]
fn a_file_that_is_not_a_log_is_refused_and_kept() {
    for bytes in [&b"my only copy of the thesis"[..], &[7; 4000], &[0; 4000]] {
        let opened = open_or_create(disk_with(bytes), DISK);
        assert!(is_damaged(&opened), "{opened:?}");
    }
}

/// The last frame has no evidence that it was durable, and is dropped like a torn write.
#[test]
fn d2_a_changed_byte_is_damage_or_a_torn_write_and_never_a_wrong_result() {
    let recorded = record(true);
    let last_frame = recorded.states[recorded.states.len() - 2].0 as usize;
    for at in 0..recorded.bytes().len() {
        for change in [0x01, 0x80, 0xff] {
            let mut bytes = recorded.bytes().to_vec();
            bytes[at] ^= change;
            match open(disk_with(&bytes)) {
                Err(OpenError::Storage(StorageError::Damaged { what, .. })) => {
                    assert!(at < last_frame, "byte {at}");
                    assert!(what.contains("nothing was changed"), "{what}");
                }
                Err(error) => panic!("byte {at}: {error}"),
                Ok(log) => {
                    assert!(at >= last_frame, "byte {at} is durable, and a later frame says so");
                    assert_eq!(Model::read(&log), *recorded.at(last_frame));
                }
            }
        }
    }
}

#[test]
fn d2_a_zeroed_range_is_damage_if_a_later_frame_header_is_intact() {
    let recorded = record(true);
    let last_frame = recorded.states[recorded.states.len() - 2].0 as usize;
    for start in recorded.founding_len()..last_frame {
        let mut bytes = recorded.bytes().to_vec();
        bytes[start..last_frame].fill(0);
        let changed = bytes != recorded.bytes();
        // The last frame's body may be lost as well: its header alone is evidence.
        bytes[last_frame + FRAME_HEADER_LEN..].fill(0);
        assert!(is_damaged(&open(disk_with(&bytes))) || !changed, "from {start}");
    }
}

/// Such frames have the wrong position.
#[test]
fn d1_frames_inside_a_payload_are_not_evidence_of_damage() {
    let mut forged = Vec::new();
    frame::encode_frame(1 << 40, 1 << 40, &mut forged, frame::encode_append).unwrap();
    let mut log = create();
    write(&mut log, vote(1, 0)).unwrap();
    log.disk_mut().sync();
    let payload = Payload::Command(Bytes::from(forged.repeat(100)));
    let entry = Entry { index: LogIndex(1), term: Term(1), payload };
    write(&mut log, WriteOp::Append { entries: Arc::new([entry]), digests: None }).unwrap();
    let crashed = log.disk().crash(u64::MAX, |_, sector| sector != 0);
    let log = open(crashed).unwrap();
    assert_eq!((log.last_index(), log.hard_state().unwrap().current_term), (LogIndex(0), Term(1)));
}

/// The evidence may be in another read buffer.
#[test]
fn d2_evidence_is_found_at_any_distance() {
    let window = 1 << 18;
    for len in (window - 115..window - 80).chain([window, 3 * window]) {
        let mut log = create();
        let op = append_op(&log, &[(1, len)]);
        write(&mut log, op).unwrap();
        log.disk_mut().sync();
        write(&mut log, vote(2, 0)).unwrap();
        log.disk_mut().sync();
        let first_segment = first(&create()).len();
        log.disk_mut().corrupt(FIRST, |bytes| bytes[first_segment] ^= 1);
        assert!(is_damaged(&open(log.into_disk())), "length {len}");
    }
}

/// Only damage or a bug can produce such frames.
#[test]
fn d2_a_frame_that_contradicts_earlier_ones_is_damage() {
    let entry = |index, term| Entry { index: LogIndex(index), term: Term(term), payload: Payload::Noop };
    let block = |entry: Entry, hash: Option<Digest>| {
        move |out: &mut Vec<u8>, prev: &Digest| {
            frame::encode_append(out);
            frame::encode_block(&entry, &hash.unwrap_or_else(|| link(prev, &entry)), out);
        }
    };
    let new = contents::initial_checkpoint(create().genesis(), DISK);
    let at = |height, hash| BlockRef { height: LogIndex(height), term: Term(1), hash };
    let members = SnapshotMeta { digest: Some(Digest([5; 32])), ..SnapshotMeta::genesis(servers()) };
    let described = move |height| SnapshotMeta {
        last_included_index: LogIndex(height),
        last_included_term: Term(1),
        ..members.clone()
    };
    type Forge = Box<dyn Fn(&mut Vec<u8>, &Digest)>;
    let forged: Vec<(bool, Forge)> = vec![
        (true, Box::new(block(entry(2, 1), None))),
        (false, Box::new(block(entry(3, 1), None))),
        (false, Box::new(block(entry(2, 0), None))),
        (false, Box::new(block(entry(2, 1), Some(Digest([5; 32]))))),
        (false, Box::new(move |out, hash| frame::encode_truncate(&at(1, *hash), out))),
        (false, Box::new(move |out, _| frame::encode_truncate(&at(0, Digest([5; 32])), out))),
        (false, Box::new(move |out, _| frame::encode_checkpoint(&new, out))),
        (
            false,
            Box::new({
                let described = described.clone();
                move |out, _| frame::encode_install(&described(0), None, out)
            }),
        ),
        (
            false,
            Box::new({
                let described = described.clone();
                move |out, _| frame::encode_install(&described(1), Some(LogIndex(2)), out)
            }),
        ),
        (
            false,
            Box::new({
                let described = described.clone();
                move |out, _| frame::encode_install(&described(2), Some(LogIndex(2)), out)
            }),
        ),
        // This frame is consistent, but the snapshot file that it names does not exist.
        (false, Box::new(move |out, _| frame::encode_install(&described(2), None, out))),
        (false, Box::new(|out, _| out.push(77))),
        (false, Box::new(|out, _| out.extend([3, 1, 2, 3]))),
    ];
    for (case, (fine, body)) in forged.into_iter().enumerate() {
        let mut log = create();
        let op = append_op(&log, &[(1, 0)]);
        write(&mut log, op).unwrap();
        log.disk_mut().sync();
        let prev = log.digest(LogIndex(1)).unwrap().unwrap();
        let mut bytes = first(&log);
        let at = log.segments.end();
        frame::encode_frame(at, at, &mut bytes, |out| body(out, &prev)).unwrap();
        let opened = open(disk_with(&bytes));
        assert_eq!((opened.is_ok(), is_damaged(&opened)), (fine, !fine), "case {case}");
    }
}

proptest! {
    /// The writes became durable in batches. If the log opens, it has a prefix of them.
    #[test]
    fn d2_random_damage_never_adds_contents(
        changes in prop::collection::vec((any::<prop::sample::Index>(), 1_u8..), 1..4), synced in any::<bool>(),
    ) {
        let recorded = record(synced);
        let mut bytes = recorded.bytes().to_vec();
        for (at, change) in changes {
            bytes[at.index(recorded.bytes().len())] ^= change;
        }
        if let Ok(log) = open(disk_with(&bytes)) {
            let found = Model::read(&log);
            prop_assert!(recorded.states.iter().any(|(_, model)| *model == found));
        }
    }
}
