use raft_core::WriteOp;

use super::*;
use crate::block_log::tests::fixture::*;

fn append(log: &mut Log, height: u64, term: u64) {
    write(log, append_entry(command(height, term, "a command"))).unwrap();
}

fn sealed_height(disk: &impl Disk) -> u64 {
    Seal::read(disk).unwrap().unwrap().end.last.height.0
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
    let mut log = create(LONG);
    for height in 1..=4 {
        append(&mut log, height, 1);
        sync(&mut log);
        log.seal(LogIndex(height - 1));
        log.seal(LogIndex(height));
        // Garbage replaces each slot that has a write in progress.
        let mut written = Vec::new();
        let mut disk = log.disk().crash(u64::MAX, |_, sector| {
            written.push(sector as usize * 512);
            true
        });
        disk.corrupt(SEAL, |bytes| written.iter().for_each(|at| bytes[*at..][..SLOT_LEN].fill(0xa5)));
        assert_eq!((written.len(), sealed_height(&disk)), (2, height - 1));
    }
}

#[test]
fn d15_a_missing_seal_is_replaced_and_an_unchanged_one_is_kept() {
    let mut log = create(LONG);
    append(&mut log, 1, 1);
    sync(&mut log);
    log.seal(LogIndex(1));
    sync(&mut log);
    log.seal(LogIndex(1));
    assert_eq!(log.disk().unsynced(), 0);
    assert_eq!(reopen(&log, LONG).disk().contents(), log.disk().contents());
    log.disk_mut().settle(&[FileOperation::Remove { file: SEAL }]).unwrap();
    assert_eq!(sealed_height(reopen(&log, LONG).disk()), 1);
}
