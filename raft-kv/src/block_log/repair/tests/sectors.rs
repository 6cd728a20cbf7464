//! Overwrites each sector and each page of each file, with garbage and with zeros (fault D15). The log must then open
//! with all its contents, or be repaired. Opening, inspection and the scrub must agree.

use raft_core::storage::WriteOp;

use super::*;
use crate::block_log::seal::SEAL;
use crate::block_log::{ScrubOutcome, scrub};

const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// Three pages, the last one in part.
const SEGMENTS: LogOptions = segments_of(9_000);

fn entry(height: u64) -> Entry {
    command(height, 1 + height / 9, format!("what block {height} says "))
}

/// Writes small frames, so that one page has many of them. Each term begins with a vote.
fn write_up_to(log: &mut Log<FileDisk>, last: u64) {
    for height in log.last_index().0 + 1..=last {
        let is_new_term = height == 1 || height.is_multiple_of(9);
        let vote = is_new_term.then(|| vote(entry(height).term.0, 2));
        persist(log, vote.into_iter().chain([append_entry(entry(height))]));
    }
}

/// Returns the number of repairs.
fn damage_everywhere(whole: &TestDir) -> usize {
    let held = read(&whole.copy().open().unwrap());
    let mut repairs = 0;
    for (file, bytes) in whole.files().into_iter().filter(|(file, _)| file != "spare") {
        for (len, fill) in [(SECTOR, 0), (SECTOR, 0xa5), (PAGE, 0), (PAGE, 0xa5)] {
            for start in (0..bytes.len()).step_by(len) {
                let mut changed = bytes.clone();
                changed[start..bytes.len().min(start + len)].fill(fill);
                if changed != bytes {
                    let dir = whole.copy();
                    dir.write(&file, &changed);
                    let place = format!("{len} times {fill} at byte {start} of {file}");
                    let is_repaired = open_or_repair(&dir, &held, &place);
                    assert!(!is_repaired || file != SEAL, "{place}");
                    repairs += usize::from(is_repaired);
                }
            }
        }
    }
    repairs
}

/// Returns whether the log needed a repair.
fn open_or_repair(dir: &TestDir, held: &LogModel, place: &str) -> bool {
    let is_intact = Inspection::of(dir.path(), |_, _| ()).unwrap().is_intact();
    let scrubbed = scrub(dir.path(), &Default::default(), |_| true).unwrap();
    assert_eq!(matches!(scrubbed, ScrubOutcome::Intact(_)), is_intact, "{place}: {scrubbed:?}");
    let opened = dir.open().and_then(|log| Ok(LogModel::read(&log)?));
    assert_eq!((opened.is_ok(), is_damaged(&opened)), (is_intact, !is_intact), "{place}");
    if !is_intact {
        let Diagnosis::Repairable(repair) = diagnose(dir) else { panic!("{place}: not repairable") };
        complete(*repair, &(1..=held.last().height.0).map(entry).collect::<Vec<_>>());
    }
    let log = dir.open().unwrap_or_else(|error| panic!("{place}: {error}"));
    let found = read(&log);
    assert_eq!((log.incarnation(), found.hard_state, found.last()), (DISK, held.hard_state, held.last()), "{place}");
    assert!(found.blocks.ends_with(&held.blocks), "{place}");
    !is_intact
}

fn check_sealed(write: impl FnOnce(&mut Log<FileDisk>)) -> usize {
    let dir = TestDir::new(SEGMENTS);
    let mut log = dir.open().unwrap();
    write(&mut log);
    log.seal(LogIndex(0));
    close(log);
    damage_everywhere(&dir)
}

#[test]
fn d15_a_log_in_one_sector_is_not_taken_for_a_new_one() {
    assert_eq!(check_sealed(|_| ()), 4);
    assert_eq!(check_sealed(|log| persist(log, [vote(1, 2)])), 4);
}

#[test]
fn d15_a_bad_sector_or_page_loses_no_block_and_no_vote() {
    let repairs = check_sealed(|log| {
        write_up_to(log, 20);
        log.seal(LogIndex(20));
        write_up_to(log, 45);
        persist(log, [vote(9, 3)]);
    });
    assert!(repairs > 20, "{repairs}");
}

#[test]
fn d15_a_last_segment_with_a_bad_beginning_is_not_deleted() {
    let repairs = check_sealed(|log| {
        write_up_to(log, 30);
        let meta = SnapshotMeta { configuration: servers(), state: None, ..describe(log, 25) };
        persist(log, snapshot_writes(&meta, 5_000, 2, Some(20)));
        while log.segment_count() == 1 {
            write_up_to(log, log.last_index().0 + 1);
        }
    });
    assert!(repairs > 60, "{repairs}");
}

/// The first checkpoint is lost, and no earlier segment shows where this one starts.
#[test]
fn d15_the_only_segment_after_log_compaction_is_repaired() {
    let repairs = check_sealed(|log| {
        write_up_to(log, 90);
        let meta = SnapshotMeta { configuration: servers(), state: None, ..describe(log, 88) };
        persist(log, snapshot_writes(&meta, 9, 1, Some(89)));
        persist(log, [WriteOp::DiscardSnapshot]);
        assert_eq!((log.segment_count(), log.segments.last().number), (1, 2));
    });
    assert!(repairs > 8, "{repairs}");
}

#[test]
fn d15_a_restart_seals_the_log() {
    let dir = TestDir::new(SEGMENTS);
    write_up_to(&mut dir.open().unwrap(), 10);
    close(dir.open().unwrap());
    assert!(damage_everywhere(&dir) >= 6);
}

/// A restore and a forced recovery write their log in this way.
#[test]
fn d15_closing_seals_writes_that_are_in_progress() {
    let dir = TestDir::new(SEGMENTS);
    let mut log = dir.open().unwrap();
    write(&mut log, vote(1, 2)).unwrap();
    write(&mut log, append_entry(entry(1))).unwrap();
    log.close().unwrap();
    assert_eq!(damage_everywhere(&dir), 4);
}

#[test]
fn d15_a_repair_seals_the_new_log() {
    let dir = TestDir::new(SEGMENTS);
    let mut log = dir.open().unwrap();
    write_up_to(&mut log, 10);
    log.close().unwrap();
    damage_block(&dir, 10);
    complete(begin_repair(&dir), &(1..=10).map(entry).collect::<Vec<_>>());
    assert!(damage_everywhere(&dir) >= 6);
}

/// Later writes may have been in the missing file, so the seal is not enough for a repair.
#[test]
fn d12_a_missing_last_segment_or_the_seal_of_another_log_needs_a_reset() {
    let (whole, ..) = written();
    close(whole.open().unwrap());
    let segments: Vec<String> = whole.files().into_keys().filter(|file| segment_number(file).is_some()).collect();
    let other = open_or_create(crate::disk::MemDisk::new(), Incarnation(9), OPTIONS).unwrap();
    let changes: [&dyn Fn(&TestDir); 3] = [
        &|dir| dir.remove(segments.last().unwrap()),
        &|dir| dir.files().keys().filter(|file| *file != SEAL).for_each(|file| dir.remove(file)),
        &|dir| dir.write(SEAL, other.disk().bytes(SEAL)),
    ];
    for change in changes {
        let dir = whole.copy();
        change(&dir);
        assert!(is_damaged(&dir.open()) && !Inspection::of(dir.path(), |_, _| ()).unwrap().is_intact());
        assert!(matches!(diagnose(&dir), Diagnosis::Unrepairable { .. }));
    }
}
