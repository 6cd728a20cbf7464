use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use raft_core::message::Entries;
use raft_core::storage::{SnapshotChunk, WriteOp};
use raft_core::{NodeId, Payload};

use super::frame::{BLOCK_HEADER_LEN, BlockRef, FRAME_HEADER_LEN};
use super::*;
use crate::block::ClusterId;
use crate::disk::MemDisk;

mod bit_flips;
mod crash_images;
mod files;
pub(super) mod fixture;
mod groups;
pub(super) mod model;
mod processes;
mod random_runs;
mod suite;
pub(super) mod traced_disk;

use fixture::*;
use model::{LogModel, LogOperation, WriterModel, appends, read, snapshot, writes};
use traced_disk::{Spares, TracedDisk};

fn disk_with(bytes: &[u8]) -> MemDisk {
    MemDisk::from_files([(String::from(FIRST), bytes.to_vec())])
}

fn first(log: &Log) -> Vec<u8> {
    let mut disk = log.disk().clone();
    disk.sync();
    disk.bytes(FIRST).to_vec()
}

/// Appends blocks with these terms and payload lengths after `last`, and supplies their hashes.
fn append_op(last: BlockRef, blocks: &[(u64, usize)]) -> WriteOp {
    let mut entries = Vec::new();
    let mut digests = Vec::new();
    for (&(term, len), index) in blocks.iter().zip(last.height.0 + 1..) {
        let entry = command(index, term, vec![(index * 31 + term) as u8; len]);
        let entry = if len == 0 { Entry { payload: Payload::Noop, ..entry } } else { entry };
        digests.push(link(digests.last().unwrap_or(&last.hash), &entry));
        entries.push(entry);
    }
    WriteOp::Append { entries: entries.into(), digests: Some(digests.into()) }
}

fn append_blocks(log: &mut Log, blocks: &[(u64, usize)]) {
    write(log, append_op(log.contents.last(), blocks)).unwrap();
}

/// A log with the expected contents after each write. If `synced`, each write was durable before the next one;
/// otherwise only the genesis is durable.
struct RecordedLog {
    log: Log,
    states: Vec<(usize, LogModel)>,
    bytes: Vec<u8>,
}

fn record(synced: bool) -> RecordedLog {
    let mut log = create(LONG);
    let mut writer = WriterModel::of(LogModel::new());
    let mut states = vec![(end(&log), LogModel::new())];
    let script: [&dyn Fn(BlockRef) -> WriteOp; 8] = [
        &|_| vote(1, 1),
        &|last| append_op(last, &[(1, 0), (1, 9)]),
        &|last| append_op(last, &[(1, 30)]),
        &|_| vote(2, 0),
        &|_| WriteOp::Truncate(LogIndex(2)),
        &|last| append_op(last, &[(2, 5), (2, 0), (2, 700)]),
        &|_| vote(3, 2),
        &|last| append_op(last, &[(3, 40)]),
    ];
    for op in script {
        let model = writer.write(&mut log, op(writer.model.last()));
        states.push((end(&log), model.clone()));
        if synced {
            log.disk_mut().sync();
        }
    }
    let bytes = first(&log);
    RecordedLog { log, states, bytes }
}

impl RecordedLog {
    fn at(&self, len: usize) -> &LogModel {
        let holds = |(end, _): &&(usize, LogModel)| *end <= len;
        &self.states.iter().rev().find(holds).expect("the genesis is durable").1
    }

    fn founding_len(&self) -> usize {
        self.states[0].0
    }
}

#[test]
fn a_new_log_contains_only_the_genesis() {
    let log = create(LONG);
    assert_eq!(read(&log), LogModel::new());
    let meta = log.snapshot_meta().unwrap();
    assert_eq!((meta.last_included_index, meta.last_included_term), (LogIndex(0), Term(0)));
    assert_eq!((meta.digest, meta.configuration), (Some(log.genesis().block().hash), servers()));
    assert_eq!(log.digest(LogIndex(0)), Ok(meta.digest));
    assert_eq!(log.term(LogIndex(0)), Ok(Term(0)));
    let compacted = StorageError::Compacted { index: LogIndex(0), first: LogIndex(1) };
    assert_eq!(log.entries(LogIndex(0), LogIndex(0), 1), Err(compacted));
}

#[test]
fn n3_a_log_of_another_cluster_is_refused_but_not_one_with_other_initial_members() {
    let disk = create(LONG).into_disk();
    let error = Log::open_or_create(disk.clone(), Genesis::new(ClusterId::from_name("other"), servers()), DISK, LONG)
        .unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, OpenError::OtherGenesis { .. }) && text.starts_with("memory was created for"), "{text}");
    assert!(text.contains(&genesis().cluster.to_string()), "{text}");
    let two = Configuration::new([1, 2].map(NodeId));
    assert_eq!(Log::open(disk.clone(), Genesis::new(genesis().cluster, two), LONG).unwrap().genesis(), &genesis());
    assert_eq!(open(disk, LONG).unwrap().last_index(), LogIndex(0));
}

#[test]
fn opening_a_missing_log_or_creating_an_existing_one_fails() {
    assert_eq!(open(MemDisk::new(), LONG).unwrap_err(), OpenError::Missing { place: String::from("memory") });
    let error = Log::create(create(LONG).into_disk(), genesis(), DISK, LONG).unwrap_err();
    assert_eq!(error, OpenError::Exists { place: String::from("memory") });
}

#[test]
fn another_format_version_is_reported() {
    let mut disk = create(LONG).into_disk();
    disk.corrupt(FIRST, |bytes| {
        bytes[8] = 99;
        let crc = crate::crc::crc32c(&bytes[..28]).to_le_bytes();
        bytes[28..32].copy_from_slice(&crc);
    });
    let error = open(disk, LONG).unwrap_err();
    assert_eq!(error, OpenError::Version { place: format!("memory/{FIRST}"), found: 99, known: frame::VERSION });
}

#[test]
fn writes_out_of_order_are_refused_and_change_nothing() {
    let RecordedLog { mut log, states, .. } = record(true);
    let before = log.disk().submitted();
    let good = append_op(log.contents.last(), &[(3, 1)]);
    let WriteOp::Append { entries, digests } = good.clone() else { panic!("not an append") };
    let gap: Entries = entries.iter().map(|entry| Entry { index: entry.index.next(), ..entry.clone() }).collect();
    let mut wrong: Vec<WriteOp> = vec![
        WriteOp::Truncate(LogIndex(0)),
        WriteOp::Truncate(log.last_index().next()),
        WriteOp::Append { entries: gap, digests: None },
        append_op(log.contents.last(), &[(2, 1)]),
        append_op(log.contents.last(), &[(4, 1), (3, 1)]),
        append_op(log.contents.last(), &[]),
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
    assert_eq!(read(&log), states.last().unwrap().1);
    write(&mut log, WriteOp::Append { entries, digests: None }).unwrap();
    assert_eq!(log.digest(log.last_index()).unwrap(), digests.map(|digests| digests[0]));
}

#[test]
fn reads_respect_the_byte_limit() {
    let mut log = create(LONG);
    append_blocks(&mut log, &[(1, 10), (1, 10), (1, 10)]);
    for synced in [false, true] {
        let count = |max_bytes| log.entries(LogIndex(1), LogIndex(3), max_bytes).unwrap().len();
        // Each block costs 34 bytes.
        assert_eq!([0, 34, 35, 68, 69, 1000].map(count), [1, 1, 2, 2, 3, 3], "synced: {synced}");
        assert_eq!(log.entries(LogIndex(3), LogIndex(2), 9), Ok(Vec::new()));
        sync(&mut log);
        assert!(log.unsynced.is_empty());
    }
}

#[test]
fn d5_a_write_is_reported_only_when_it_is_durable() {
    let mut log = create(SHORT);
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
    assert_eq!(read(&log).blocks, states.last().unwrap().1.blocks);
    let log = open(log.disk().crash(0, |_, _| true), LONG).unwrap();
    assert_eq!(read(&log), states.last().unwrap().1);
}

#[test]
fn d6_a_write_to_a_failed_disk_has_no_effect() {
    let mut log = create(LONG);
    log.disk_mut().fail(DiskError::Io { what: String::from("the device is gone") });
    let op = append_op(log.contents.last(), &[(1, 1)]);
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
        open_or_create(disk, DISK, LONG),
        Err(OpenError::Disk(DiskError::Io { .. }) | OpenError::Storage(StorageError::Io { .. }))
    ));
}

#[test]
fn d2_after_a_clean_shutdown_damage_is_never_taken_for_a_torn_write() {
    for (is_vote, options) in [(true, LONG), (false, LONG), (true, SHORT), (false, SHORT)] {
        let mut log = create(options);
        let append = append_op(log.contents.last(), &[(1, 40)]);
        let ops = if is_vote { [append, vote(3, 2)] } else { [vote(3, 2), append] };
        for op in ops {
            write(&mut log, op).unwrap();
            log.disk_mut().sync();
        }
        let held = read(&log);
        log.seal(LogIndex(0));
        for kept in (0..=log.disk().unsynced()).rev().step_by(raft_suite::internals::stride()) {
            let sealed = log.disk().crash(kept, |_, _| true);
            assert_eq!(read(&open(sealed, LONG).unwrap()), held, "{kept}");
        }
        log.disk_mut().sync();
        for at in 0..first(&log).len() {
            let mut disk = log.disk().crash(0, |_, _| true);
            disk.corrupt(FIRST, |bytes| bytes[at] ^= 4);
            assert!(is_damaged(&open(disk, LONG)), "byte {at}");
        }
    }
}

/// A replica seals its log when it is idle. Damage in the last block is then no torn write, and the server still knows
/// what was committed.
#[test]
fn d10_an_idle_server_marks_the_end_of_its_log() {
    use raft_core::replica::{Deadline, Input, Limits, Now, Operation, RequestId};
    use raft_core::{Config, Message, Replica};
    let disk = MemDisk::new();
    let members = Configuration::new([NodeId(1)]);
    let log = Log::create(disk, Genesis::new(genesis().cluster, members.clone()), DISK, LONG).unwrap();
    let machine = raft_typed::session::Sessions::<crate::KvMachine>::default();
    let mut config = Config::new(NodeId(1));
    config.boot_id = Some(1);
    let mut server = Replica::new(config, Limits::default(), log, Vec::<Message>::new(), machine).unwrap();
    let mut run = |ticks, command: Option<&[u8]>| {
        let now = Now::default();
        if let Some(command) = command {
            server.accept(now, Input::Request(RequestId(1), Deadline::NEVER, Operation::Write { command, term: None }));
        }
        for _ in 0..=ticks {
            server.run_tasks(now);
            server.storage_mut().disk_mut().sync();
            server.run_tasks(now);
            server.accept(now, Input::Tick);
        }
        server.storage_mut().disk_mut().sync();
        server.storage_mut().disk().crash(0, |_, _| true)
    };
    let open = |disk| Log::open(disk, Genesis::new(genesis().cluster, members.clone()), LONG);
    let command = crate::command::KvCommand::OpenSession { client: 999, nonce: 0x1122_3344 }.encode();
    let damage_last_block = |mut disk: MemDisk| {
        let position = disk.bytes(FIRST).windows(command.len()).rposition(|bytes| bytes == command).unwrap();
        disk.corrupt(FIRST, |bytes| bytes[position] ^= 1);
        open(disk)
    };
    run(40, None);
    let disk = run(0, Some(&command));
    let last = open(disk.clone()).unwrap().last_index();
    assert_eq!(damage_last_block(disk).unwrap().last_index(), last.prev(), "taken for a torn write");
    let sealed = run(10, None);
    assert!(is_damaged(&damage_last_block(sealed.clone())));
    assert_eq!(open(sealed).unwrap().commit_index(), last);
    // Fault D15: the server writes in every tick, and damage covers the last frames together.
    let mut busy = (0..5).map(|_| run(0, Some(&command))).last().unwrap();
    let sealed_end = Seal::read(&busy).unwrap().unwrap().end;
    assert!(sealed_end.last.height > last);
    busy.corrupt(FIRST, |bytes| bytes[sealed_end.position as usize..].fill(0));
    assert!(is_damaged(&open(busy)));
}

#[test]
fn d10_damage_in_the_mark_itself_does_not_hide_later_blocks() {
    let mut log = create(LONG);
    append_blocks(&mut log, &[(1, 40)]);
    sync(&mut log);
    log.seal(LogIndex(0));
    append_blocks(&mut log, &[(1, 40)]);
    sync(&mut log);
    log.disk_mut().corrupt(SEAL, |bytes| bytes.fill(0xa5));
    assert_eq!(read(&reopen(&log, LONG)), read(&log));
}

/// Contract 4 of [`Disk`]. Changes each byte of each block.
#[test]
fn d9_bytes_that_change_while_the_server_runs_are_damage() {
    let RecordedLog { mut log, states, .. } = record(true);
    log.persisted().unwrap();
    let model = &states.last().unwrap().1;
    for (entry, _) in &model.blocks {
        let offset = log.segments.last().offset(log.contents.index.locate(entry.index).unwrap().0);
        for at in offset as usize..offset as usize + BLOCK_HEADER_LEN + entry.payload.bytes().len() {
            log.disk_mut().corrupt(FIRST, |bytes| bytes[at] ^= 0x40);
            let error = log.entries(entry.index, entry.index, 1).unwrap_err();
            assert!(matches!(error, StorageError::Damaged { .. }), "byte {at}: {error}");
            log.disk_mut().corrupt(FIRST, |bytes| bytes[at] ^= 0x40);
        }
    }
    assert_eq!(read(&log), *model);
}

#[test]
fn d1_a_truncated_file_opens_with_all_complete_writes() {
    for synced in [true, false] {
        let recorded = record(synced);
        for len in (recorded.founding_len()..=recorded.bytes.len()).step_by(raft_suite::internals::stride()) {
            let mut log = open(disk_with(&recorded.bytes[..len]), LONG).unwrap();
            assert_eq!(read(&log), *recorded.at(len), "cut at {len}");
            append_blocks(&mut log, &[(7, 3)]);
            log.disk_mut().sync();
            assert_eq!(log.persisted(), Ok(WriteId(1)));
            let expected = read(&log);
            assert_eq!(read(&open(log.into_disk(), LONG).unwrap()), expected);
        }
    }
}

#[test]
fn d1_an_interrupted_creation_is_repeated() {
    let first_segment = first(&create(LONG));
    for len in [0, 40, first_segment.len()] {
        let disk = MemDisk::from_files([(String::from("partial-first-segment"), vec![7; len])]);
        let log = open_or_create(disk, DISK, LONG).unwrap();
        assert_eq!(log.disk().bytes(FIRST), first_segment, "{len}");
    }
}

#[test]
fn m10_a_log_keeps_its_incarnation_and_the_chain_does_not_depend_on_it() {
    let mut log = create(LONG);
    append_blocks(&mut log, &[(1, 3)]);
    log.disk_mut().sync();
    let log = open(log.into_disk(), LONG).unwrap();
    assert_eq!(log.incarnation(), DISK);
    let log = open_or_create(log.into_disk(), Incarnation(9), LONG).unwrap();
    assert_eq!((log.incarnation(), log.last_index()), (DISK, LogIndex(1)));
    let other = open_or_create(MemDisk::new(), Incarnation(9), LONG).unwrap();
    assert_eq!((other.incarnation(), other.digest(LogIndex(0))), (Incarnation(9), create(LONG).digest(LogIndex(0))));
    assert_ne!(first(&other), first(&create(LONG)));
}

#[test]
fn m10_a_damaged_first_checkpoint_is_never_taken_for_an_interrupted_creation() {
    let first_segment = first(&create(LONG));
    for at in SEGMENT_HEADER_LEN..first_segment.len() {
        let mut bytes = first_segment.clone();
        bytes[at] ^= 0x10;
        assert!(is_damaged(&open_or_create(disk_with(&bytes), Incarnation(9), LONG)), "byte {at}");
    }
}

#[test]
fn m11_the_address_book_survives_a_restart_and_a_damaged_one_is_empty() {
    let mut log = create(LONG);
    for book in ["first", "second"] {
        log.store_address_book(book.into());
    }
    let mut disk = log.into_disk();
    disk.sync();
    assert_eq!(open(disk.clone(), LONG).unwrap().address_book(), "second");
    disk.corrupt("addresses", |bytes| bytes[5] ^= 1);
    assert_eq!(open(disk, LONG).unwrap().address_book(), "");
}

#[test]
fn a_file_that_is_not_a_log_is_refused_and_kept() {
    for bytes in [&b"my only copy of the thesis"[..], &[7; 4000], &[0; 4000]] {
        let opened = open_or_create(disk_with(bytes), DISK, LONG);
        assert!(is_damaged(&opened), "{opened:?}");
    }
}

/// The last frame has no evidence that it was durable, and is dropped like a torn write.
#[test]
fn d2_a_changed_byte_is_damage_or_a_torn_write_and_never_a_wrong_result() {
    let recorded = record(true);
    let last_frame = recorded.states[recorded.states.len() - 2].0;
    for at in 0..recorded.bytes.len() {
        for change in [0x01, 0x80, 0xff] {
            let mut bytes = recorded.bytes.to_vec();
            bytes[at] ^= change;
            match open(disk_with(&bytes), LONG) {
                Err(OpenError::Storage(StorageError::Damaged { what, .. })) => {
                    assert!(at < last_frame, "byte {at}");
                    assert!(what.contains("nothing was changed"), "{what}");
                }
                Err(error) => panic!("byte {at}: {error}"),
                Ok(log) => {
                    assert!(at >= last_frame, "byte {at} is durable, and a later frame says so");
                    assert_eq!(read(&log), *recorded.at(last_frame));
                }
            }
        }
    }
}

#[test]
fn d2_a_zeroed_range_is_damage_if_a_later_frame_header_is_intact() {
    let recorded = record(true);
    let last_frame = recorded.states[recorded.states.len() - 2].0;
    for start in recorded.founding_len()..last_frame {
        let mut bytes = recorded.bytes.to_vec();
        bytes[start..last_frame].fill(0);
        let changed = bytes != recorded.bytes;
        // The last frame's body may be lost as well: its header alone is evidence.
        bytes[last_frame + FRAME_HEADER_LEN..].fill(0);
        assert!(is_damaged(&open(disk_with(&bytes), LONG)) || !changed, "from {start}");
    }
}

/// Such frames have the wrong position.
#[test]
fn d1_frames_inside_a_payload_are_not_evidence_of_damage() {
    let mut forged = Vec::new();
    frame::encode_frame(1 << 40, 1 << 40, &mut forged, frame::encode_append).unwrap();
    let mut log = create(LONG);
    write(&mut log, vote(1, 0)).unwrap();
    log.disk_mut().sync();
    write(&mut log, append_entry(command(1, 1, forged.repeat(100)))).unwrap();
    let crashed = log.disk().crash(u64::MAX, |_, sector| sector != 0);
    let log = open(crashed, LONG).unwrap();
    assert_eq!((log.last_index(), log.hard_state().unwrap().current_term), (LogIndex(0), Term(1)));
}

/// The evidence may be in another read buffer.
#[test]
fn d2_evidence_is_found_at_any_distance() {
    let window = 1 << 18;
    for len in (window - 115..window - 80).chain([window, 3 * window]) {
        let mut log = create(LONG);
        append_blocks(&mut log, &[(1, len)]);
        log.disk_mut().sync();
        write(&mut log, vote(2, 0)).unwrap();
        log.disk_mut().sync();
        let first_segment = first(&create(LONG)).len();
        log.disk_mut().corrupt(FIRST, |bytes| bytes[first_segment] ^= 1);
        assert!(is_damaged(&open(log.into_disk(), LONG)), "length {len}");
    }
}

/// Only damage or a bug can produce such frames.
#[test]
fn d2_a_frame_that_contradicts_earlier_ones_is_damage() {
    let mut log = create(LONG);
    append_blocks(&mut log, &[(1, 0)]);
    let last = log.contents.last();
    let wrong = Digest([5; 32]);
    let block = |index, term, hash: Option<Digest>, out: &mut Vec<u8>| {
        let entry = Entry { index: LogIndex(index), term: Term(term), payload: Payload::Noop };
        frame::encode_append(out);
        frame::encode_block(&entry, &hash.or(log.link(&last.hash, &entry)).unwrap(), out);
    };
    let described = |height| SnapshotMeta { digest: Some(wrong), ..describe(&log, height) };
    type Forge<'a> = &'a dyn Fn(&mut Vec<u8>);
    let forged: [(bool, Forge<'_>); _] = [
        (true, &|out| block(2, 1, None, out)),
        (false, &|out| block(3, 1, None, out)),
        (false, &|out| block(2, 0, None, out)),
        (false, &|out| block(2, 1, Some(wrong), out)),
        (false, &|out| frame::encode_truncate(&last, out)),
        (false, &|out| frame::encode_truncate(&BlockRef { height: LogIndex(0), hash: wrong, ..last }, out)),
        (false, &|out| frame::encode_checkpoint(&contents::initial_checkpoint(&genesis(), DISK), out)),
        (false, &|out| frame::encode_install(&described(0), None, out)),
        (false, &|out| frame::encode_install(&described(1), Some(LogIndex(2)), out)),
        (false, &|out| frame::encode_install(&described(2), Some(LogIndex(2)), out)),
        // This frame is consistent, but the snapshot file that it names does not exist.
        (false, &|out| frame::encode_install(&described(2), None, out)),
        (false, &|out| out.push(77)),
        (false, &|out| out.extend([3, 1, 2, 3])),
    ];
    for (case, (fine, body)) in forged.into_iter().enumerate() {
        let mut bytes = first(&log);
        let at = log.segments.end();
        frame::encode_frame(at, at, &mut bytes, body).unwrap();
        let opened = open(disk_with(&bytes), LONG);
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
        let mut bytes = recorded.bytes.to_vec();
        for (at, change) in changes {
            bytes[at.index(recorded.bytes.len())] ^= change;
        }
        if let Ok(log) = open(disk_with(&bytes), LONG) {
            let found = read(&log);
            prop_assert!(recorded.states.iter().any(|(_, model)| *model == found));
        }
    }
}

/// Writes the files of a log to a real directory, which an inspection needs.
fn copy_with_archive(log: &Log) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join(segments::ARCHIVE)).unwrap();
    let archived = (1..log.segments.last().number).map(segments::archived_name).filter(|name| log.disk().holds(name));
    for name in archived.chain(log.disk().files()) {
        std::fs::write(dir.path().join(&name), log.disk().bytes(&name)).unwrap();
    }
    dir
}
