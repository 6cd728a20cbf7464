//! The log of one group among others.

use raft_core::GroupId;

use super::*;
use crate::block_log::inspect::Inspection;
use crate::disk::HostDirectory;

fn genesis_of(group: u64) -> Genesis {
    Genesis { group: GroupId(group), ..genesis() }
}

fn open_group(host: &Arc<HostDirectory>, group: u64) -> Result<Log<FileDisk>, OpenError> {
    Log::open_or_create(host.disk(GroupId(group), || ())?, genesis_of(group), DISK, LogOptions::default())
}

fn log_among(other_groups: u64) -> Log<TracedDisk> {
    let mut disk = TracedDisk::new(MemDisk::new().reserving(), Spares::AtOnce);
    disk.other_groups = other_groups;
    create_on(disk, LogOptions::default())
}

fn write_durably(log: &mut Log<TracedDisk>, op: WriteOp) {
    write(log, op).unwrap();
    log.disk_mut().mem.sync();
    log.persisted().unwrap();
}

fn append_bytes(log: &mut Log<TracedDisk>, bytes: usize) {
    write_durably(log, append_entry(command(log.last_index().0 + 1, 1, vec![1; bytes])));
}

#[test]
fn n3_the_directory_of_another_group_is_refused_even_if_its_log_is_empty() {
    let dir = tempfile::tempdir().unwrap();
    let host = HostDirectory::open(dir.path()).unwrap();
    let misplaced = dir.path().join("groups/2");
    close(open_group(&host, 1).unwrap());
    std::fs::rename(dir.path().join("groups/1"), &misplaced).unwrap();
    let before = files_in(&misplaced);
    assert!(matches!(open_group(&host, 2), Err(OpenError::OtherGroup { found: GroupId(1), .. })));
    assert!(files_in(&misplaced) == before);
}

#[test]
fn a_group_is_restored_and_inspected_beside_others_while_its_host_is_stopped() {
    let dir = tempfile::tempdir().unwrap();
    for group in [1, 0, 2] {
        Log::begin_restore(dir.path(), None, genesis_of(group), DISK, LONG).unwrap().finish_restore().unwrap();
    }
    let inspect = || Inspection::of(dir.path().join("groups/2"), |_, _| ());
    assert!(inspect().is_ok_and(|found| found.is_intact() && found.genesis() == Some(&genesis_of(2))));
    let host = HostDirectory::open(dir.path()).unwrap();
    assert_eq!(host.stored_groups(), [0, 1, 2].map(GroupId).into());
    assert!(matches!(inspect(), Err(OpenError::Disk(DiskError::InUse { .. }))));
}

#[test]
fn d12_a_write_to_a_deleted_file_reports_damage() {
    let mut log = create(LONG);
    log.disk_mut().fail(DiskError::NoFile { place: FIRST.into() });
    assert!(matches!(write(&mut log, vote(1, 1)), Err(StorageError::Damaged { .. })));
    assert!(matches!(log.persisted(), Err(StorageError::Damaged { .. })));
}

#[test]
fn the_segments_of_a_compacted_log_stay_within_its_share() {
    let mut log = log_among(511);
    for index in 1..=40 {
        append_bytes(&mut log, 30_000);
        for op in [chunk(&describe(&log, index), 0, b"state", true), install(index, Some(index))] {
            write_durably(&mut log, op);
        }
    }
    let longest = |log: &Log<TracedDisk>| log.disk().mem.contents().values().map(Vec::len).max();
    assert_eq!(longest(&log), Some(128 << 10));
    (0..30).for_each(|_| append_bytes(&mut log, 30_000));
    assert!(longest(&log) > Some(128 << 10), "a long log gets long segments");
}

#[test]
fn d6_a_group_notices_at_once_that_others_have_claimed_its_reserve() {
    let mut log = log_among(1);
    assert!(log.has_free_space());
    log.disk_mut().free_bytes = Some(1 << 20);
    assert!(!log.has_free_space());
}

#[test]
fn d6_a_group_takes_at_most_half_of_the_space_while_others_exist() {
    for (other_groups, is_alone) in [(0, true), (1, false)] {
        let mut log = log_among(other_groups);
        log.disk_mut().free_bytes = Some(10 << 30);
        assert!(log.has_space_for_snapshot(4 << 30) && log.has_space_for_growth(4 << 30));
        assert_eq!([log.has_space_for_snapshot(6 << 30), log.has_space_for_growth(6 << 30)], [is_alone; 2]);
        log.disk_mut().free_bytes = Some((2 << 20) + 100_000);
        append_bytes(&mut log, 500_000);
        assert_eq!(log.has_free_space(), is_alone);
    }
}
