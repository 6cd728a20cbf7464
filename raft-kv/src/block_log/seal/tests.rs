use raft_core::storage::WriteOp;

use super::*;
use crate::block_log::inspect::{FindingSeverity, Inspection};
use crate::block_log::tests::fixture::*;
use crate::disk::ReadOnlyDisk;

fn append(log: &mut Log, height: u64, term: u64) {
    write(log, append_entry(command(height, term, "a command"))).unwrap();
}

fn sealed_height(disk: &impl Disk) -> u64 {
    Seal::read(disk).unwrap().unwrap().end.last.height.0
}

/// The height in each slot, or `None` if the slot is invalid.
fn slots(disk: &impl Disk) -> [Option<u64>; 3] {
    SLOT_OFFSETS.map(|offset| Seal::read_slot(disk, offset).unwrap().map(|seal| seal.end.last.height.0))
}

/// A log whose seal has only the two slots of release 0.4.0, on a disk that doesn't let the file grow.
fn with_two_slots() -> Log {
    let mut log = create(LONG);
    log.disk_mut().corrupt(SEAL, |bytes| bytes.truncate(PAGE_LEN + SLOT_LEN));
    reopen(&log, LONG)
}

#[test]
fn d15_one_write_stores_two_copies_and_spares_the_previous_seal() {
    let mut log = create(LONG);
    for (height, expected) in [(1, [0, 1, 1]), (2, [2, 2, 1]), (3, [2, 3, 3])] {
        append(&mut log, height, 1);
        sync(&mut log);
        log.seal(LogIndex(height));
        assert_eq!(log.disk().unsynced(), (PAGE_LEN + SLOT_LEN) as u64);
        sync(&mut log);
        assert_eq!(slots(log.disk()), expected.map(Some));
        log.seal(LogIndex(height));
        assert_eq!(log.disk().unsynced(), 0);
    }
}

#[test]
fn a_file_with_two_slots_gets_the_third_when_it_is_opened() {
    let log = with_two_slots();
    let log = open(log.disk().crash(0, |_, _| true).reserving(), LONG).unwrap();
    assert_eq!(slots(log.disk()), [Some(0); 3]);
}

/// A directory has such a slot if release 0.4.0 has written to it after a rollback.
#[test]
fn an_outdated_third_slot_is_ignored_and_replaced() {
    let mut log = create(LONG);
    let outdated = log.disk().bytes(SEAL)[2 * PAGE_LEN..].to_vec();
    append(&mut log, 1, 1);
    sync(&mut log);
    log.seal(LogIndex(1));
    sync(&mut log);
    log.disk_mut().corrupt(SEAL, |bytes| bytes[2 * PAGE_LEN..].copy_from_slice(&outdated));
    let log = reopen(&log, LONG);
    assert_eq!((log.commit_index(), slots(log.disk())), (LogIndex(1), [Some(1); 3]));
}

#[test]
fn d6_with_two_slots_an_unchanged_seal_is_copied_once_it_is_durable() {
    let mut log = with_two_slots();
    append(&mut log, 1, 1);
    sync(&mut log);
    log.seal(LogIndex(1));
    log.seal(LogIndex(1));
    assert_eq!(log.disk().unsynced(), SLOT_LEN as u64);
    sync(&mut log);
    assert!(slots(&log.disk().crash(0, |_, _| true)).contains(&Some(0)));
    log.seal(LogIndex(1));
    sync(&mut log);
    assert_eq!(slots(log.disk()), [Some(1), Some(1), None]);
}

#[test]
fn d6_a_vote_for_a_large_id_is_sealed_without_growing_the_file() {
    let mut log = create(LONG);
    let len = log.disk().bytes(SEAL).len();
    for (term, id) in [(1, u64::MAX), (2, 3), (3, 1 << 32)] {
        write(&mut log, vote(term, id)).unwrap();
        sync(&mut log);
        while !log.poll_sealed().unwrap() {
            sync(&mut log);
        }
        let vote_in = |offset| Seal::read_slot(log.disk(), offset).unwrap().unwrap().end.hard_state.voted_for;
        assert_eq!(SLOT_OFFSETS.map(vote_in), [Some(raft_core::NodeId(id)); 3]);
        assert_eq!(log.disk().bytes(SEAL).len(), len);
    }
}

#[test]
fn d15_a_damaged_slot_is_written_again() {
    let mut log = create(LONG);
    append(&mut log, 1, 1);
    sync(&mut log);
    let mut log = reopen(&log, LONG);
    for offset in SLOT_OFFSETS {
        assert_eq!(slots(log.disk()), [Some(1); 3]);
        log.disk_mut().corrupt(SEAL, |bytes| bytes[offset as usize..][..SLOT_LEN].fill(0xa5));
        log.seal(LogIndex(0));
        sync(&mut log);
    }
    assert_eq!(slots(log.disk()), [Some(1); 3]);
}

#[test]
fn d15_closing_fills_all_slots_and_inspection_reports_an_invalid_one() {
    let dir = TestDir::new(LONG);
    let mut log = dir.open().unwrap();
    write(&mut log, append_entry(command(1, 1, "a command"))).unwrap();
    log.close().unwrap();
    assert_eq!(slots(&ReadOnlyDisk::unlocked(dir.path()).unwrap()), [Some(1); 3]);
    dir.write(SEAL, &dir.read(SEAL)[..SLOT_LEN]);
    let inspection = Inspection::of(dir.path(), |_, _| ()).unwrap();
    let findings: Vec<_> = inspection.findings().iter().map(|found| (found.severity, found.byte)).collect();
    assert_eq!(findings, [(FindingSeverity::Harmless, Some(4096))]);
}

#[test]
fn d15_the_removal_of_an_unsealed_frame_is_reported() {
    let mut log = create(LONG);
    let start = log.disk().bytes(FIRST).len();
    append(&mut log, 1, 1);
    sync(&mut log);
    assert_eq!(reopen(&log, LONG).removed_tail_bytes(), 0);
    let end = log.disk().bytes(FIRST).len();
    for at in [end - 1, start] {
        log.disk_mut().corrupt(FIRST, |bytes| bytes[at] ^= 0x80);
        let opened = reopen(&log, LONG);
        assert_eq!((opened.last_index(), opened.removed_tail_bytes()), (LogIndex(0), (end - start) as u64));
        assert_eq!(reopen(&opened, LONG).removed_tail_bytes(), 0);
    }
}

#[test]
fn d15_a_seal_covers_only_durable_writes() {
    let mut log = create(LONG);
    append(&mut log, 1, 1);
    sync(&mut log);
    append(&mut log, 2, 1);
    log.seal(LogIndex(2));
    let disk = log.disk().crash(u64::MAX, |file, _| file == SEAL);
    assert_eq!(sealed_height(&disk), 1);
    let log = open(disk, LONG).unwrap();
    assert_eq!((log.last_index(), log.commit_index()), (LogIndex(1), LogIndex(1)));
}

#[test]
fn d15_blocks_that_are_being_replaced_are_not_sealed_as_committed() {
    let mut log = create(LONG);
    append(&mut log, 1, 1);
    sync(&mut log);
    write(&mut log, WriteOp::Truncate(LogIndex(1))).unwrap();
    append(&mut log, 1, 2);
    log.seal(LogIndex(1));
    let log = open(log.disk().crash(u64::MAX, |file, _| file == SEAL), LONG).unwrap();
    assert_eq!((log.term(LogIndex(1)), log.commit_index()), (Ok(raft_core::Term(1)), LogIndex(0)));
}

#[test]
fn d15_a_crash_never_tears_the_last_durable_seal() {
    for mut log in [create(LONG), with_two_slots()] {
        for height in 1..=4 {
            append(&mut log, height, 1);
            sync(&mut log);
            log.seal(LogIndex(height - 1));
            log.seal(LogIndex(height));
            // Garbage replaces each page that has a write in progress.
            let mut pages = Vec::new();
            let mut disk = log.disk().crash(u64::MAX, |_, sector| {
                pages.push(sector as usize * 512 / PAGE_LEN);
                true
            });
            disk.corrupt(SEAL, |bytes| pages.iter().for_each(|page| bytes[page * PAGE_LEN..][..SLOT_LEN].fill(0xa5)));
            assert_eq!(sealed_height(&disk), height - 1);
            sync(&mut log);
        }
    }
}

#[test]
fn d15_a_seal_waits_for_the_previous_one() {
    let mut log = create(LONG);
    append(&mut log, 1, 1);
    sync(&mut log);
    log.seal(LogIndex(0));
    append(&mut log, 2, 1);
    log.seal(LogIndex(1));
    sync(&mut log);
    sync(&mut log);
    assert_eq!(slots(log.disk()), [2, 2, 1].map(Some));
    assert_eq!(log.commit_index(), LogIndex(1));
}

#[test]
fn d15_a_missing_seal_is_replaced_and_an_unchanged_one_is_kept() {
    let mut log = create(LONG);
    append(&mut log, 1, 1);
    for _ in 0..3 {
        sync(&mut log);
        log.seal(LogIndex(1));
    }
    assert_eq!(log.disk().unsynced(), 0);
    while !log.poll_sealed().unwrap() {
        sync(&mut log);
    }
    assert_eq!(reopen(&log, LONG).disk().contents(), log.disk().contents());
    log.disk_mut().settle(&[FileOperation::Remove { file: SEAL }]).unwrap();
    assert_eq!(sealed_height(reopen(&log, LONG).disk()), 1);
}
