use super::segments::{RECEIVING, SPARE};
use super::*;

fn apply(log: &mut Log, step: &LogOperation) {
    for op in writes(log, step) {
        write(log, op).unwrap();
        sync(log);
    }
    log.disk_mut().sync();
}

fn append(log: &mut Log, count: usize) {
    (0..count).for_each(|_| apply(log, &LogOperation::Append(vec![(0, 60)])));
}

const SNAPSHOT: LogOperation = snapshot(1, 300, 2, 1);

fn names(log: &Log) -> Vec<String> {
    log.disk().files()
}

fn segments(log: &Log) -> Vec<u64> {
    names(log).iter().filter_map(|name| segment_number(name)).collect()
}

#[test]
fn the_log_continues_across_segments() {
    let mut log = create(SHORT);
    append(&mut log, 40);
    let held = read(&log);
    assert_eq!(log.last_index(), LogIndex(40));
    assert!(segments(&log).len() > 10 && log.segment_count() == segments(&log).len(), "{:?}", names(&log));
    let log = reopen(&log, SHORT);
    assert_eq!(read(&log), held);
    assert_eq!(read(&reopen(&log, LONG)), held, "the length of segments may change");
}

#[test]
fn a_write_longer_than_a_segment_gets_a_longer_segment() {
    let mut log = create(SHORT);
    for len in [10, 5_000, 10, 700] {
        apply(&mut log, &LogOperation::Append(vec![(0, len)]));
    }
    let lens: Vec<u64> = (1..=4).map(|number| log.disk().len(&segment_name(number)).unwrap()).collect();
    assert!(lens[0] <= 628 && lens[1] > 5_000 && lens[2] <= 628 && lens[3] > 700, "{lens:?}");
    assert_eq!(read(&reopen(&log, SHORT)), read(&log));
}

fn delete_unneeded(log: &mut Log) -> usize {
    let mut rounds = 0;
    while !log.pending_reclaims.is_empty() {
        let held = names(log).len();
        sync(log);
        assert!(names(log).len() + 1 >= held, "more than one file in a round");
        rounds += 1;
    }
    rounds
}

#[test]
fn log_compaction_deletes_old_files_and_reuses_one() {
    let mut log = create(SHORT);
    append(&mut log, 30);
    apply(&mut log, &SNAPSHOT);
    append(&mut log, 30);
    let before = segments(&log);
    assert!(before.len() < 32 && before[0] > 5, "{before:?}");
    assert!(names(&log).contains(&String::from("snapshot-0000000000000029")));
    apply(&mut log, &SNAPSHOT);
    // One file per round, so that writes to the log wait for one deletion at most.
    assert!(delete_unneeded(&mut log) > before.len() / 2);
    append(&mut log, 1);
    let after = segments(&log);
    assert!(after[0] >= *before.last().unwrap() - 2, "{after:?}");
    let others: Vec<String> = names(&log).into_iter().filter(|name| segment_number(name).is_none()).collect();
    assert_eq!(others, [SEAL, "snapshot-0000000000000059", SPARE], "one snapshot, and one spare");
    assert_eq!(read(&reopen(&log, SHORT)), read(&log));
}

/// The reused file still contains old frames after the new ones.
#[test]
fn an_old_segment_file_is_reused() {
    let options = segments_of(3_000);
    let mut log = create(options);
    let mut recycled = 0;
    for _ in 0..12 {
        let last = log.segments.last().number;
        while log.segments.last().number == last {
            append(&mut log, 1);
        }
        apply(&mut log, &SNAPSHOT);
        log.persisted().unwrap();
        log.disk_mut().sync();
        recycled += u32::from(log.disk().bytes(SPARE).starts_with(b"raftseg\n"));
        let held = read(&log);
        let len = log.disk().len(&segment_name(log.segments.last().number)).unwrap();
        assert!(len > end(&log) as u64 || recycled < 2, "nothing stale is behind");
        assert_eq!(read(&reopen(&log, options)), held);
    }
    assert!(recycled > 5, "{recycled}");
}

#[test]
fn nothing_is_deleted_before_the_installation_is_durable() {
    let mut log = create(SHORT);
    append(&mut log, 30);
    let all = segments(&log);
    for op in writes(&log, &SNAPSHOT) {
        write(&mut log, op).unwrap();
        log.persisted().unwrap();
        assert_eq!(segments(&log)[..all.len()], all);
    }
    let held = read(&reopen(&log, SHORT));
    assert_eq!((held.before.height.next(), segments(&reopen(&log, SHORT))), (LogIndex(1), all.clone()));
    sync(&mut log);
    assert!(segments(&log)[0] > all[0]);
}

#[test]
fn segments_move_to_the_archive_unchanged() {
    let options = LogOptions { archive: true, ..SHORT };
    let mut log = create(options);
    append(&mut log, 30);
    let bytes = log.disk().bytes(FIRST).to_vec();
    let blocks: Vec<_> = log.blocks(LogIndex(0)).map(Result::unwrap).collect();
    apply(&mut log, &SNAPSHOT);
    log.persisted().unwrap();
    sync(&mut log);
    assert!(!names(&log).contains(&String::from(FIRST)));
    assert_eq!(log.disk().bytes(&format!("archive/{FIRST}")), bytes);
    assert_eq!(read(&reopen(&log, options)), read(&log));
    assert!(log.first_index() > LogIndex(20));
    let dir = copy_with_archive(&log);
    let found = inspect::Inspection::of(dir.path(), |_, _| ()).unwrap();
    for block in blocks {
        assert_eq!(found.block(block.height), Ok(Some(block.into())));
    }
}

#[test]
fn a_spare_is_requested_when_a_segment_is_half_full() {
    let options = segments_of(2_000);
    let mut log = create(options);
    append(&mut log, 4);
    assert!(!log.disk().holds(SPARE));
    append(&mut log, 4);
    assert_eq!(log.disk().bytes(SPARE), [0; 2_000]);
    append(&mut log, 5);
    assert_eq!((segments(&log), log.disk().len(&segment_name(2))), (vec![1, 2], Ok(2_000)));
    assert_eq!(read(&reopen(&log, options)), read(&log));
}

#[test]
fn d2_a_missing_segment_or_snapshot_is_damage() {
    let mut log = small();
    // Without a tail: a first segment that the snapshot covers may be missing, as after log compaction.
    apply(&mut log, &snapshot(1, 300, 2, 0));
    append(&mut log, 9);
    let contents = reopen(&log, SHORT).disk().contents();
    for name in contents.keys().filter(|name| ![SPARE, SEAL].contains(&name.as_str())) {
        let mut less = contents.clone();
        less.remove(name);
        let opened = open_or_create(MemDisk::from_files(less), DISK, SHORT);
        assert!(is_damaged(&opened), "{name}");
    }
}

/// The writer thread creates or renames a segment before it writes to it, and a file may grow with its frames.
#[test]
fn d12_a_segment_is_not_too_short_while_its_writes_wait() {
    let mut log = create(SHORT);
    let demanded = |log: &Log| BTreeMap::from_iter(log.segments.durable_lengths(log.durable.position));
    let stored = |log: &Log, file: &str| log.disk().crash(0, |_, _| true).len(file).unwrap_or(0);
    for waiting in 1..8 {
        (0..waiting).for_each(|_| append_blocks(&mut log, &[(1, 60)]));
        for (file, len) in demanded(&log) {
            assert!(len <= stored(&log, &file), "{len} bytes of {file}");
        }

        sync(&mut log);
        assert_eq!(demanded(&log)[&log.segments.last().name()], end(&log) as u64, "all durable bytes count");
    }
    assert!(log.segment_count() > 5);
}

pub(super) fn small() -> Log {
    let mut log = create(SHORT);
    apply(&mut log, &LogOperation::HardState(3, 2));
    append(&mut log, 8);
    apply(&mut log, &SNAPSHOT);
    append(&mut log, 5);
    apply(&mut log, &LogOperation::Truncate(3));
    apply(&mut log, &LogOperation::HardState(5, 1));
    append(&mut log, 4);
    apply(&mut log, &SNAPSHOT);
    append(&mut log, 9);
    log.persisted().unwrap();
    log
}

/// It is kept if a frame in it shows that it was durable.
#[test]
fn d1_an_incomplete_last_segment_is_deleted() {
    let options = segments_of(1_500);
    let mut log = create(options);
    append(&mut log, 20);
    let held = read(&log);
    let contents = log.disk().contents();
    let next = segment_name(log.segments.last().number + 1);
    for bytes in [Vec::new(), vec![0; 600], contents[FIRST].clone(), contents[FIRST][..40].to_vec()] {
        let mut files = contents.clone();
        files.insert(next.clone(), bytes);
        let found = open(MemDisk::from_files(files), SHORT).unwrap();
        assert_eq!((read(&found), found.disk().holds(&next)), (held.clone(), false));
    }
    let last = log.segments.last().name();
    let mut files = contents;
    files.get_mut(&last).unwrap()[9] ^= 1;
    assert!(is_damaged(&open(MemDisk::from_files(files), SHORT)));
}

#[test]
fn s3_files_of_uninstalled_snapshots_are_deleted() {
    let mut log = small();
    let ops = writes(&log, &SNAPSHOT);
    let (chunks, install) = ops.split_at(ops.len() - 1);
    for op in chunks {
        write(&mut log, op.clone()).unwrap();
    }
    log.disk_mut().sync();
    assert!(names(&log).iter().any(|name| name.starts_with(segments::RECEIVING)));
    let count = |log: &Log| names(log).iter().filter(|name| segment_number(name).is_none() && *name != SEAL).count();
    assert_eq!(count(&reopen(&log, SHORT)), 1, "the snapshot that is installed");
    // The snapshot file has its final name, but the install frame is missing.
    let before = log.disk().submitted();
    write(&mut log, install[0].clone()).unwrap();
    log.disk_mut().sync_to(before + 1);
    assert_eq!(count(&log), 3);
    let found = reopen(&log, SHORT);
    assert_eq!((count(&found), LogModel::read(&found).is_ok()), (1, true));
}

/// After a failed sync, the kernel may show bytes that are not on the device and treat them as clean.
#[test]
fn d3_opening_a_log_makes_the_data_of_a_failed_sync_durable() {
    for mask in [0, 1, 2, 0x5555] {
        let mut log = create(LONG);
        append(&mut log, 3);
        for _ in 0..6 {
            append_blocks(&mut log, &[(1, 300)]);
        }
        let in_doubt = log.disk().crash_in_doubt(u64::MAX, |_, sector| mask & (1 << (sector % 16)) != 0);
        let found = open(in_doubt, LONG).unwrap();
        let held = read(&found);
        assert_eq!(found.last_index(), LogIndex(9), "all of it is shown");
        assert_eq!(read(&reopen(&found, LONG)), held);
    }
}

#[test]
fn d9_an_unreadable_directory_is_an_error() {
    let mut disk = small().into_disk();
    let before = disk.contents();
    disk.fail_reads(true);
    let opened = open_or_create(disk.clone(), DISK, SHORT);
    assert!(matches!(opened, Err(OpenError::Disk(DiskError::Io { .. }) | OpenError::Storage(StorageError::Io { .. }))));
    assert_eq!(disk.contents(), before);
}

const SEGMENTS_OF_4_KB: LogOptions = segments_of(4_000);

#[test]
fn d1_zeros_overwrite_a_torn_write_and_the_file_keeps_its_length() {
    let options = segments_of(10_000);
    let mut log = create_on(MemDisk::new().reserving(), options);
    append(&mut log, 3);
    let held = read(&log);
    let durable = end(&log);
    for _ in 0..3 {
        append_blocks(&mut log, &[(1, 600)]);
    }
    // The second sector after the durable part is lost.
    let mut sectors = 0;
    let missing = |_: &str, _| {
        sectors += 1;
        sectors != 2
    };
    let torn = log.disk().crash(u64::MAX, missing);
    assert!(torn.bytes(FIRST)[durable..].iter().any(|byte| *byte != 0), "something is behind");
    let log = open(torn, options).unwrap();
    assert_eq!(read(&log), held);
    let bytes = log.disk().bytes(FIRST);
    assert_eq!((bytes.len(), bytes[durable..].iter().all(|byte| *byte == 0)), (10_000, true));
    assert_eq!(read(&reopen(&log, options)), held);
}

#[test]
fn d6_a_full_disk_is_reported_before_a_write_fails() {
    let mut log = create_on(MemDisk::new().reserving(), SEGMENTS_OF_4_KB);
    log.disk_mut().set_full(true);
    let mut count = 0;
    while log.has_space_for_commands() {
        append(&mut log, 1);
        count += 1;
    }
    assert!(count > 10 && log.segment_count() == 1, "{count}");
    for term in 3..12 {
        apply(&mut log, &LogOperation::HardState(term, 1));
    }
    assert!(!log.has_space_for_commands() && !log.has_space_beside_snapshot(0));
    let mut log = reopen(&log, SEGMENTS_OF_4_KB);
    assert_eq!((log.hard_state().unwrap().current_term, log.last_index()), (Term(11), LogIndex(count)));
    apply(&mut log, &LogOperation::HardState(12, 1));
    assert!(!log.has_space_for_commands());
    log.disk_mut().set_full(false);
    log.persisted().unwrap();
    assert!(log.has_space_for_commands() && log.disk().holds(SPARE) && log.has_space_beside_snapshot(1 << 40));
    append(&mut log, 40);
    assert!(log.segment_count() > 1);
    assert_eq!(read(&reopen(&log, SEGMENTS_OF_4_KB)), read(&log));
}

#[test]
fn a_new_log_takes_little_space() {
    let dir = TestDir::new(LogOptions::default());
    for index in 1..=2 {
        let mut log = dir.open().unwrap();
        persist(&mut log, [vote(1, 1), append_entry(command(index, 1, "put"))]);
        close(log);
        let bytes: usize = files_in(dir.path()).values().map(Vec::len).sum();
        assert!(bytes < 74_100, "{bytes}");
    }
}

#[test]
fn segments_double_up_to_their_full_length_and_short_ones_are_not_reused() {
    let mut log = create_on(MemDisk::new().reserving(), segments_of(144 << 10));
    while log.segment_count() < 4 {
        apply(&mut log, &LogOperation::Append(vec![(0, 1_000)]));
    }
    let lengths = [1, 2, 3, 4].map(|number| log.disk().len(&segment_name(number)).unwrap());
    assert_eq!(lengths, [64 << 10, 128 << 10, 144 << 10, 144 << 10]);
    append(&mut log, 5);
    apply(&mut log, &SNAPSHOT);
    delete_unneeded(&mut log);
    assert_eq!((segments(&log), log.disk().len(SPARE)), (vec![4], Ok(144 << 10)));
}

#[test]
fn d6_a_short_log_on_a_full_disk_refuses_commands_and_still_stores_votes() {
    let mut log = create_on(MemDisk::new().reserving(), LogOptions::default());
    append(&mut log, 1);
    log.disk_mut().set_full(true);
    log.persisted().unwrap();
    assert!(!log.has_space_for_commands(), "a large command would not fit");
    let mut log = reopen(&log, LogOptions::default());
    assert!(!log.has_space_for_commands());
    apply(&mut log, &LogOperation::HardState(9, 1));
    log.disk_mut().set_full(false);
    log.persisted().unwrap();
    assert!(log.has_space_for_commands());
}

/// Fills the disk after a snapshot has been received, then the log's free space, then installs the snapshot.
fn install_on_full_disk(log: &mut Log) {
    let chunks = writes(log, &SNAPSHOT);
    let (install, chunks) = chunks.split_last().unwrap();
    for op in chunks {
        write(log, op.clone()).unwrap();
    }
    log.disk_mut().sync();
    log.disk_mut().set_full(true);
    while log.has_space_for_commands() {
        append(log, 1);
    }
    write(log, install.clone()).unwrap();
}

#[test]
fn d6_log_compaction_frees_space() {
    let mut log = create_on(MemDisk::new().reserving(), SEGMENTS_OF_4_KB);
    append(&mut log, 30);
    install_on_full_disk(&mut log);
    sync(&mut log);
    assert!(log.has_space_for_commands() && log.disk().holds(SPARE), "{:?}", names(&log));
    append(&mut log, 10);
}

/// A full disk can leave a spare from a time with shorter segments.
#[test]
fn d6_a_short_spare_is_replaced_when_space_is_free() {
    let mut log = create_on(MemDisk::new().reserving(), SHORT);
    append(&mut log, 10);
    let mut log = reopen(&log, SEGMENTS_OF_4_KB);
    install_on_full_disk(&mut log);
    delete_unneeded(&mut log);
    while log.has_space_for_commands() {
        append(&mut log, 1);
    }
    assert_eq!((log.disk().len(SPARE), log.segment_count()), (Ok(SHORT.segment_bytes), 2));
    log.disk_mut().set_full(false);
    for _ in 0..3 {
        sync(&mut log);
    }
    assert!(log.has_space_for_commands());
    assert_eq!(log.disk().len(SPARE), Ok(SEGMENTS_OF_4_KB.segment_bytes));
    append(&mut log, 200);
    assert_eq!(read(&reopen(&log, SEGMENTS_OF_4_KB)), read(&log));
}

#[test]
fn d6_a_discarded_snapshot_leaves_no_file() {
    let mut log = small();
    let chunks = writes(&log, &SNAPSHOT);
    for count in 1..chunks.len() {
        for op in &chunks[..count] {
            write(&mut log, op.clone()).unwrap();
        }
        assert!(names(&log).iter().any(|name| name.starts_with(RECEIVING)), "{:?}", names(&log));
        write(&mut log, WriteOp::DiscardSnapshot).unwrap();
        assert!(!names(&log).iter().any(|name| name.starts_with(RECEIVING)), "{:?}", names(&log));
    }
    write(&mut log, WriteOp::DiscardSnapshot).unwrap();
    sync(&mut log);
    assert!(matches!(write(&mut log, chunks.last().unwrap().clone()), Err(StorageError::OutOfOrder { .. })));
    for op in chunks {
        write(&mut log, op).unwrap();
    }
}

#[test]
fn d6_the_spare_is_used_early_if_the_file_cannot_grow() {
    let mut log = create(SEGMENTS_OF_4_KB);
    append(&mut log, 14);
    assert!(log.disk().holds(SPARE) && log.segment_count() == 1);
    log.disk_mut().set_full(true);
    append(&mut log, 3);
    assert_eq!((log.segment_count(), log.has_space_for_commands()), (2, true));
    assert_eq!(read(&reopen(&log, SEGMENTS_OF_4_KB)), read(&log));
}

#[test]
fn d6_a_write_to_a_full_disk_poisons_the_log_and_reported_writes_survive() {
    let mut log = small();
    let held = read(&log);
    log.disk_mut().fail(DiskError::Full { what: String::from("write memory") });
    let op = append_op(log.contents.last(), &[(9, 1)]);
    let error = write(&mut log, op).unwrap_err();
    assert!(matches!(&error, StorageError::Poisoned { what } if what.contains("no space left")), "{error}");
    assert_eq!(read(&reopen(&log, SHORT)), held);
}
