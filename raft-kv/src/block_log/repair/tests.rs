//! Damages a directory in one place at a time. It must be repaired or reset, and must never lose data silently.

use raft_core::Storage;
use raft_core::error::StorageError;
use raft_core::storage::Incarnation;

use super::*;
use crate::block_log::tests::fixture::*;
use crate::block_log::tests::model::{self, LogModel, snapshot_writes};
use crate::log::LogOptions;

mod sectors;

const OPTIONS: LogOptions = segments_of(900);

const FORMER: raft_core::storage::FormerMembership = raft_core::storage::FormerMembership {
    lineage: raft_core::storage::LineageId(0xfe),
    was_voter: false,
    disk: raft_core::storage::Incarnation(7),
    was_reset: true,
};

/// Writes blocks 1 to 24 in three terms and a snapshot of block 9. Also returns all blocks, as another server has them.
fn written() -> (TestDir, LogModel, Vec<Entry>) {
    let dir = TestDir::new(OPTIONS);
    let mut log = dir.open().unwrap();
    let entry = |height| command(height, 1 + height / 9, format!("what block {height} says ").repeat(4));
    for height in 1..=24_u64 {
        if height == 1 || height.is_multiple_of(9) {
            persist(&mut log, [vote(entry(height).term.0, 2)]);
        }
        persist(&mut log, [append_entry(entry(height))]);
        if height == 12 {
            let meta = SnapshotMeta { configuration: servers(), state: None, ..describe(&log, 9) };
            persist(&mut log, snapshot_writes(&meta, 9, 1, Some(8)));
        }
    }
    let held = read(&log);
    close(log);
    (dir, held, (1..=24).map(entry).collect())
}

/// Leaves out the blocks that the snapshot covers, because a repair need not keep them.
fn read(log: &Log<FileDisk>) -> LogModel {
    model::read(log).compacted()
}

/// Returns the name of the damaged file.
fn damage_block(dir: &TestDir, height: u64) -> String {
    let text = format!("what block {height} says");
    let find = |bytes: &[u8]| bytes.windows(text.len()).position(|window| window == text.as_bytes());
    let (file, at) = dir.files().into_iter().find_map(|(file, bytes)| Some((file, find(&bytes)?))).unwrap();
    dir.flip(&file, at + 3, 1);
    file
}

fn diagnose(dir: &TestDir) -> Diagnosis {
    Diagnosis::of(FileDisk::open(dir.path(), || ()).unwrap(), &genesis()).unwrap()
}

fn begin_repair(dir: &TestDir) -> Repair {
    let Diagnosis::Repairable(repair) = diagnose(dir) else { panic!("not repairable") };
    *repair
}

/// Supplies the missing blocks like another server, and finishes the repair. Returns the number of blocks.
fn complete(mut repair: Repair, entries: &[Entry]) -> usize {
    let mut fetched = 0;
    while let Some((first, last)) = repair.missing() {
        let part = &entries[first.0 as usize - 1..last.min(first.next()).0 as usize];
        fetched += part.len();
        repair.add_blocks(part).unwrap();
    }
    repair.finish().unwrap();
    fetched
}

#[test]
fn d2_a_damaged_log_is_repaired_from_peers_or_reset() {
    let (whole, held, entries) = written();
    let mut repaired = 0;
    let mut fetched = 0;
    let mut resets = 0;
    for (file, bytes) in whole.files() {
        for at in (0..used_len(&bytes)).step_by(61) {
            let dir = whole.copy();
            dir.flip(&file, at, 0x20);
            let place = format!("byte {at} of {file}");
            let opened = dir.open().and_then(|log| Ok(log.snapshot_chunk(LogIndex(9), 0, 99).map(|_| log)?));
            match opened {
                Ok(log) => {
                    let found = read(&log);
                    assert!(found == held || found.blocks.len() + 1 == held.blocks.len(), "{place}");
                    continue;
                }
                Err(OpenError::Storage(StorageError::Damaged { .. })) => {}
                Err(error) => panic!("{place}: {error}"),
            }
            match diagnose(&dir) {
                Diagnosis::Repairable(repair) => {
                    assert!(!repair.damage().is_empty(), "{place}");
                    fetched += complete(*repair, &entries);
                    let found = read(&dir.open().unwrap_or_else(|error| panic!("{place}: {error}")));
                    assert_eq!(found.hard_state, held.hard_state, "{place}");
                    assert!(found.blocks.ends_with(&held.blocks), "{place}");
                    assert_eq!(found.blocks.len() == 24, is_snapshot(&file), "{place}");
                    repaired += 1;
                }
                Diagnosis::Unrepairable { disk, .. } => {
                    std::fs::create_dir(dir.join("archive")).unwrap();
                    let aside = reset(disk, &genesis(), Incarnation(99), OPTIONS, FORMER).unwrap();
                    assert_eq!(former_membership(&FileDisk::open(dir.path(), || ()).unwrap()), Some(FORMER));
                    assert!(!is_reset_pending(&FileDisk::open(dir.path(), || ()).unwrap()));
                    assert!(aside.join(&file).exists() && aside.join("archive").exists());
                    assert!(!dir.join("archive").exists());
                    let log = dir.open().unwrap();
                    assert_eq!((log.incarnation(), log.last_index()), (Incarnation(99), LogIndex(0)), "{place}");
                    drop(log);
                    store_former_membership(dir.path(), None).unwrap();
                    assert_eq!(former_membership(&FileDisk::open(dir.path(), || ()).unwrap()), None);
                    resets += 1;
                }
            }
        }
    }
    assert!(repaired > 15 && fetched > 9 && resets > 0, "{repaired} repaired, {fetched} fetched, {resets} resets");
}

#[test]
fn d2_blocks_of_another_chain_are_refused() {
    let (dir, held, entries) = written();
    let file = damage_block(&dir, 20);
    let mut repair = begin_repair(&dir);
    assert_eq!(repair.missing(), Some((LogIndex(20), LogIndex(20))));
    assert!(repair.finish().is_err(), "a block is missing");
    let other = command(20, entries[19].term.0, "another chain");
    let misfit = |first, last| Err(ChainMismatch { first: LogIndex(first), last: LogIndex(last) }.into());
    assert_eq!(repair.add_blocks(&[other]), misfit(20, 21));
    assert_eq!(repair.add_blocks(&entries[20..21]), misfit(20, 20));
    assert_eq!((repair.missing(), repair.add_blocks(&entries[19..20])), (Some((LogIndex(20), LogIndex(20))), Ok(())));
    complete(repair, &[]);
    assert_eq!(read(&dir.open().unwrap()), held);
    assert!(dir.join(DAMAGED).join(file).exists());
}

#[test]
fn d2_earlier_damaged_files_are_kept() {
    let (dir, _, entries) = written();
    let file = damage_block(&dir, 20);
    let aside = dir.join(DAMAGED);
    std::fs::create_dir(&aside).unwrap();
    std::fs::write(aside.join(&file), b"of the first time").unwrap();
    let corrupted = std::fs::read(dir.join(&file)).unwrap();
    complete(begin_repair(&dir), &entries);
    assert_eq!(std::fs::read(aside.join(&file)).unwrap(), b"of the first time");
    assert_eq!(std::fs::read(aside.join(format!("{file}-2"))).unwrap(), corrupted);
}

/// The seal shows that this is no torn write, and which block is missing.
#[test]
fn d10_a_damaged_last_block_is_repaired_if_the_log_was_sealed() {
    let (dir, held, entries) = written();
    let mut log = dir.open().unwrap();
    damage_block(&dir, 24);
    let block = log.block(LogIndex(24));
    assert!(matches!(block, Err(StorageError::Damaged { .. })), "{block:?}");
    log.seal(LogIndex(0));
    close(log);
    assert!(is_damaged(&dir.open()));
    let repair = begin_repair(&dir);
    assert_eq!(repair.missing(), Some((LogIndex(24), LogIndex(24))));
    complete(repair, &entries);
    assert_eq!(read(&dir.open().unwrap()), held);
}

/// A partly moved log must not look complete.
#[test]
fn d2_a_crash_while_old_segments_are_moved_is_repaired() {
    let (dir, held, entries) = written();
    damage_block(&dir, 20);
    let before = dir.copy();
    complete(begin_repair(&dir), &entries);
    let new = segment_name(dir.files().keys().filter_map(|name| segment_number(name)).max().unwrap());
    let old_files = before.files();
    before.write(&new, &dir.read(&new));
    for old in old_files.keys().filter(|name| segment_number(name).is_some()) {
        let image = before.copy();
        if image.open().is_err() {
            let mut repair = begin_repair(&image);
            assert_eq!(repair.missing(), None);
            repair.finish().unwrap();
        }
        assert_eq!(read(&image.open().unwrap()), held);
        before.remove(old);
    }
    assert_eq!(read(&before.open().unwrap()), held);
}

#[test]
fn d2_fetched_blocks_are_not_kept_in_memory() {
    let dir = TestDir::new(OPTIONS);
    let mut log = dir.open().unwrap();
    let entries: Vec<Entry> = (1..=24).map(|height| command(height, 1, vec![height as u8; 256 << 10])).collect();
    persist(&mut log, [vote(1, 0)]);
    persist(&mut log, entries.iter().cloned().map(append_entry));
    let held = read(&log);
    close(log);
    for number in 4..=20 {
        dir.remove(&segment_name(number));
    }
    let mut repair = begin_repair(&dir);
    let (first, last) = repair.missing().unwrap();
    let gap = &entries[first.0 as usize - 1..last.0 as usize];
    assert!(gap.len() > 15, "{first} to {last}");
    let in_file = || std::fs::metadata(dir.join(REPAIRING)).unwrap().len();
    // None of these bytes may be read after the end of the shorter log.
    let others: Vec<Entry> = gap.iter().map(|entry| command(entry.index.0, 1, vec![1; 400 << 10])).collect();
    let misfits = others.chunks(1).map(|part| repair.add_blocks(part)).filter(Result::is_err).count();
    assert!(misfits == 1 && repair.is_anchored() && repair.missing() == Some((first, last)));
    let (most, rest) = gap.split_at(gap.len() - 1);
    most.chunks(1).for_each(|part| repair.add_blocks(part).unwrap());
    assert!(in_file() > 3 << 20 && !repair.is_anchored(), "{} bytes are in the file", in_file());
    repair.add_blocks(rest).unwrap();
    assert!(repair.is_anchored() && repair.missing().is_none());
    complete(repair, &[]);
    assert_eq!(read(&dir.open().unwrap()), held);
}

/// A backup may have replaced the directory in the meantime.
#[test]
fn d2_an_unfinished_repair_is_deleted_if_the_log_is_intact() {
    let (dir, held, _) = written();
    let whole = dir.copy();
    damage_block(&dir, 20);
    drop(diagnose(&dir));
    std::fs::copy(dir.join(REPAIRING), whole.join(REPAIRING)).unwrap();
    assert_eq!(read(&whole.open().unwrap()), held);
    assert!(!whole.join(REPAIRING).exists());
}

/// The power fails before the new log has its final name.
#[test]
fn p2_an_interrupted_repair_is_repeated() {
    let (dir, held, entries) = written();
    for height in [14, 20, 21] {
        damage_block(&dir, height);
    }
    let mut images = vec![dir.copy()];
    let mut repair = begin_repair(&dir);
    while let Some((first, _)) = repair.missing() {
        images.push(dir.copy());
        let at = first.0 as usize - 1;
        repair.add_blocks(&entries[at..=at]).unwrap();
    }
    images.push(dir.copy());
    drop(repair);
    for image in images {
        let repairing = image.join(REPAIRING);
        let bytes = std::fs::read(&repairing).unwrap_or_default();
        for len in [0, bytes.len() / 2, bytes.len()] {
            let cut = image.copy();
            if !bytes.is_empty() {
                std::fs::write(cut.join(REPAIRING), &bytes[..len]).unwrap();
            }
            assert!(cut.open().is_err());
            assert_eq!(complete(begin_repair(&cut), &entries), 3);
            assert_eq!(read(&cut.open().unwrap()), held);
            assert!(!cut.join(REPAIRING).exists());
        }
    }
}

/// All old files must be in one of the directories `aside-N`.
#[test]
fn p2_an_interrupted_reset_is_repeated() {
    let (whole, ..) = written();
    let all: Vec<String> = whole.files().into_keys().collect();
    for moved in 0..=all.len() {
        let dir = whole.copy();
        std::fs::write(dir.join("starting-over"), []).unwrap();
        std::fs::create_dir(dir.join("aside-1")).unwrap();
        for file in &all[..moved] {
            std::fs::rename(dir.join(file), dir.join("aside-1").join(file)).unwrap();
        }
        if moved == all.len() {
            dir.open().unwrap().into_disk().shutdown().unwrap();
        }
        let disk = FileDisk::open(dir.path(), || ()).unwrap();
        let aside = reset(disk, &genesis(), Incarnation(99), OPTIONS, FORMER).unwrap();
        assert!(aside.ends_with("aside-2") && former_membership(&FileDisk::open(dir.path(), || ()).unwrap()).is_some());
        assert!(!is_reset_pending(&FileDisk::open(dir.path(), || ()).unwrap()));
        assert_eq!(reset_times(dir.path()).len(), 2);
        let log = dir.open().unwrap();
        assert_eq!((log.incarnation(), log.last_index()), (Incarnation(99), LogIndex(0)));
        for file in &all {
            assert!(["aside-1", "aside-2"].iter().any(|aside| dir.join(aside).join(file).exists()), "{file:?}");
        }
    }
}
