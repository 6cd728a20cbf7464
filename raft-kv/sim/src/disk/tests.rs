//! Tests of the simulated disk: the numbered rules of the disk contract, and the injected faults.

use itertools::Itertools;
use raft_core_sim::internals::rng;

use super::*;

fn io(what: &str) -> DiskError {
    DiskError::Io { what: String::from(what) }
}

fn with_file(file: &str, bytes: &[u8]) -> SimDisk {
    let mut disk = SimDisk::new(String::from("disk 1"));
    disk.settle(&[FileOperation::Create { file }, frame(file, 0, bytes)]).unwrap();
    disk
}

const fn write(offset: u64, bytes: &[u8]) -> FileOperation<'_> {
    FileOperation::Write { file: "a", offset, bytes }
}

fn read(disk: &SimDisk, offset: u64, len: usize) -> Result<Vec<u8>, DiskError> {
    let mut buffer = vec![0; len];
    disk.read_at("a", offset, &mut buffer).map(|()| buffer)
}

fn contents_of(disk: &SimDisk) -> Vec<u8> {
    disk.contents().remove("a").unwrap_or_default()
}

fn sync(disk: &SimDisk) {
    assert!(disk.begin_sync().is_some());
    disk.end_sync();
}

#[test]
fn contract_2_writes_during_a_sync_wait_for_the_next_one() {
    let mut disk = with_file("a", b"");
    assert_eq!(disk.begin_sync(), None);
    assert_eq!(disk.submit(write(0, b"ab")), Ok(1));
    assert_eq!(disk.begin_sync(), Some(2));
    assert_eq!(disk.submit(write(2, b"c")), Ok(2));
    assert_eq!(disk.submit(FileOperation::Rename { from: "a", to: "b" }), Ok(3));
    assert_eq!((disk.begin_sync(), disk.durable(), disk.is_syncing()), (None, Ok(0), true));
    disk.end_sync();
    assert_eq!((disk.durable(), disk.is_syncing()), (Ok(1), false));
    disk.end_sync();
    assert_eq!((disk.durable(), disk.begin_sync()), (Ok(1), Some(2)));
    disk.end_sync();
    assert_eq!((disk.durable(), disk.begin_sync(), disk.writes()), (Ok(3), None, 3));
    assert_eq!((disk.files(), disk.contents()["b"].as_slice()), (vec![String::from("b")], &b"abc"[..]));
}

#[test]
fn contract_3_a_crash_keeps_durable_writes_and_any_part_of_the_others_in_order() {
    let mut lengths = BTreeSet::new();
    let mut torn = 0;
    let mut whole = 0;
    let mut renamed = 0;
    for seed in 0..2_000 {
        let mut disk = with_file("a", &[1; 1600]);
        disk.submit(write(1600, &[3; 1000])).unwrap();
        let _ = disk.begin_sync();
        disk.submit(write(2600, &[4; 500])).unwrap();
        disk.submit(FileOperation::Rename { from: "a", to: "b" }).unwrap();
        disk.submit(FileOperation::Write { file: "b", offset: 0, bytes: &[5; 600] }).unwrap();
        disk.crash(&mut rng(seed, "disk"));
        let submitted = [vec![1; 1600], vec![3; 1000], vec![4; 500]].concat();
        let contents = disk.contents();
        if let Some(after) = contents.get("b") {
            let kept = after.iter().take_while(|byte| **byte == 5).count();
            assert!(
                kept <= 600 && after[600..] == submitted[600..],
                "seed {seed}: all writes before a rename are whole"
            );
            renamed += 1;
            continue;
        }
        let left = contents_of(&disk);
        assert_eq!(left[..1600], submitted[..1600], "seed {seed}");
        for start in (1536..left.len()).step_by(512) {
            let sector = start.max(1600)..(start + 512).min(left.len());
            let left = &left[sector.clone()];
            let was = &submitted[sector];
            let is_part = left.iter().zip(was).all(|(left, was)| left == was || *left == 0);
            assert!(is_part, "seed {seed}");
        }
        lengths.insert(left.len());
        torn += u32::from(left[1600..].contains(&0));
        whole += u32::from(left == submitted);
    }
    assert!(lengths.len() > 300 && torn > 200 && renamed > 300, "{} lengths, {torn} torn, {renamed}", lengths.len());
    assert!(lengths.contains(&1600), "{whole}");
}

#[test]
fn contract_4_reads_return_only_bytes_that_are_durable_or_older_than_this_run() {
    let mut disk = with_file("a", b"abc");
    disk.submit(write(3, b"de")).unwrap();
    let past = |end| Err(DiskError::PastEnd { place: String::from("disk 1/a"), end });
    assert_eq!(read(&disk, 1, 2), Ok(b"bc".to_vec()));
    assert_eq!(read(&disk, 1, 3), past(4));
    assert_eq!(read(&disk, u64::MAX, 3), past(u64::MAX));
    let _ = disk.begin_sync();
    assert_eq!(read(&disk, 3, 1), past(4));
    disk.end_sync();
    assert_eq!(read(&disk, 0, 5), Ok(b"abcde".to_vec()));
    disk.submit(write(5, b"fg")).unwrap();
    disk.crash_with(1, |_, _| true);
    assert_eq!((read(&disk, 3, 3), read(&disk, 3, 4), disk.torn()), (Ok(b"def".to_vec()), past(7), (1, 0)));
}

#[test]
fn contract_5_there_is_no_write_after_a_failure() {
    let mut disk = with_file("a", b"abc");
    disk.submit(write(3, b"de")).unwrap();
    let _ = disk.begin_sync();
    disk.fail(io("first"));
    disk.fail(io("second"));
    assert_eq!((disk.durable(), disk.has_failed()), (Ok(0), false));
    disk.end_sync();
    assert!(disk.has_failed());
    disk.fail(io("third"));
    assert_eq!(disk.durable(), Err(io("first")));
    assert_eq!(disk.submit(write(5, b"f")), Err(io("first")));
    assert_eq!((disk.begin_sync(), read(&disk, 0, 3)), (None, Ok(b"abc".to_vec())));
    disk.crash_with(0, |_, _| true);
    assert_eq!(disk.settle(&[]), Ok(()));
    assert_eq!((disk.durable(), disk.submit(write(3, b"x"))), (Ok(0), Ok(1)));
    sync(&disk);
    assert_eq!(disk.durable(), Ok(1));
}

#[test]
fn a_failure_without_a_running_sync_hits_the_next_one() {
    let mut disk = with_file("a", b"");
    disk.fail(io("next"));
    assert_eq!((disk.durable(), disk.submit(write(0, b"a"))), (Ok(0), Ok(1)));
    sync(&disk);
    assert_eq!(disk.durable(), Err(io("next")));
    disk.crash_with(0, |_, _| true);
    disk.fail(io("settling"));
    assert_eq!(disk.settle(&[write(0, b"abc")]), Err(io("settling")));
    assert_eq!((contents_of(&disk), disk.submit(write(0, b"a"))), (Vec::new(), Err(io("settling"))));
    disk.crash_with(0, |_, _| true);
    disk.fail(io("before the crash"));
    disk.crash_with(0, |_, _| true);
    assert_eq!(disk.settle(&[write(0, b"abc")]), Ok(()));
}

#[test]
fn contract_6_settle_comes_before_the_first_write() {
    let mut disk = with_file("a", b"abcdef");
    disk.crash_with(0, |_, _| true);
    assert_eq!(disk.settle(&[write(2, b"xy"), write(4, &[0, 0])]), Ok(()));
    assert_eq!(contents_of(&disk), b"abxy\0\0");
    disk.submit(write(4, b"z")).unwrap();
    assert!(matches!(disk.settle(&[]), Err(DiskError::Io { .. })));
}

#[test]
fn a_full_disk_refuses_writes_until_it_is_opened_again() {
    let mut disk = with_file("a", b"abc");
    disk.submit(write(3, b"d")).unwrap();
    let _ = disk.begin_sync();
    disk.set_full(true);
    let full = || DiskError::Full { what: String::from("write disk 1/a") };
    assert_eq!(disk.submit(write(2, b"cd")), Ok(2), "the file has this space already");
    assert_eq!(disk.submit(write(4, b"e")), Err(full()));
    disk.end_sync();
    disk.set_full(false);
    assert_eq!((disk.durable(), contents_of(&disk)), (Err(full()), b"abc".to_vec()));
    disk.crash_with(1, |_, _| true);
    disk.set_full(true);
    assert_eq!((disk.settle(&[write(1, b"xyz")]), disk.has_space_for(1)), (Ok(()), false));
    disk.prepare("spare", 9);
    assert_eq!((disk.holds("spare"), disk.lacks_space()), (false, true));
    disk.set_full(false);
    disk.prepare("spare", 9);
    assert_eq!((disk.holds("spare"), disk.lacks_space(), disk.has_space_for(1)), (true, false, true));
    assert_eq!(disk.submit(write(4, b"e")), Ok(2));
    disk.crash_with(9, |_, _| true);
    disk.set_full(true);
    assert_eq!(disk.settle(&[write(4, b"efg")]), Err(full()));
}

#[test]
fn reads_fail_until_the_fault_ends() {
    let mut disk = with_file("a", b"abc");
    disk.fail_reads(true);
    assert!(matches!(read(&disk, 0, 1), Err(DiskError::Exhausted { .. })));
    assert_eq!(disk.submit(write(3, b"d")), Ok(1));
    disk.crash_with(1, |_, _| true);
    assert!(read(&disk, 0, 1).is_err());
    disk.fail_reads(false);
    assert_eq!(read(&disk, 0, 1), Ok(b"a".to_vec()));
}

/// After a failed sync, reads may return bytes that are not durable. They survive another crash only if they are
/// written again.
#[test]
fn d3_bytes_of_a_failed_sync_are_unreliable_until_they_are_written_again() {
    let mut looked_whole = 0;
    let mut went = 0;
    for seed in 0..200 {
        for rewrites in [true, false] {
            let mut rng = rng(seed, "doubtful");
            let mut disk = with_file("a", &[1; 600]);
            disk.submit(write(600, &[2; 2000])).unwrap();
            disk.fail(io("sync"));
            sync(&disk);
            disk.crash(&mut rng);
            let found = contents_of(&disk);
            disk.settle(&[write(600, if rewrites { &found[600..] } else { &[] })]).unwrap();
            disk.crash(&mut rng);
            let lost = contents_of(&disk) != found;
            assert!(!(rewrites && lost), "seed {seed}");
            assert_eq!(contents_of(&disk)[..600], [1_u8; 600]);
            looked_whole += u32::from(found.len() == 2600 && !found.contains(&0));
            went += u32::from(lost);
        }
    }
    assert!(looked_whole > 100 && went > 30, "{looked_whole}, {went}");
}

#[test]
fn a_wiped_disk_is_empty() {
    let mut disk = with_file("a", b"abc");
    disk.submit(write(3, b"d")).unwrap();
    disk.fail(io("never"));
    disk.wipe();
    assert_eq!((disk.files(), disk.durable(), disk.writes()), (Vec::new(), Ok(0), 1));
    assert_eq!(disk.place(), "disk 1");
    assert_eq!(disk.settle(&[FileOperation::Create { file: "a" }]), Ok(()));
    assert_eq!(disk.rot(&mut rng(1, "rot")), None);
}

const ONE: &str = "segment-0000000000000001";
const TWO: &str = "segment-0000000000000002";

const fn frame<'a>(file: &'a str, offset: u64, bytes: &'a [u8]) -> FileOperation<'a> {
    FileOperation::Write { file, offset, bytes }
}

fn last_damage(disk: &SimDisk) -> BTreeMap<String, u64> {
    let mut rng = rng(1, "rot");
    (0..800).filter_map(|_| disk.rot(&mut rng)).into_grouping_map().max().into_iter().collect()
}

#[test]
fn rot_spares_bytes_that_no_durable_frame_covers() {
    let mut disk = with_file(ONE, &[1; 100]);
    disk.submit(frame(ONE, 100, &[1; 50])).unwrap();
    assert!(last_damage(&disk).is_empty());
    sync(&disk);
    assert!((90..100).contains(&last_damage(&disk)[ONE]));
    // The writer does not know yet that this frame is durable, so the next frame does not cover it.
    disk.submit(frame(ONE, 150, &[1; 50])).unwrap();
    sync(&disk);
    assert!(last_damage(&disk)[ONE] < 100);
    assert_eq!(disk.durable(), Ok(2));
    disk.submit(frame(ONE, 200, &[1; 50])).unwrap();
    assert!(last_damage(&disk)[ONE] < 100);
    sync(&disk);
    assert!((150..200).contains(&last_damage(&disk)[ONE]));
    // A log that ends before its last covering frame has none.
    disk.crash_with(0, |_, _| true);
    disk.settle(&[frame(ONE, 150, &[1; 90]), frame(ONE, 240, &[0; 10])]).unwrap();
    assert!(last_damage(&disk).is_empty());
}

#[test]
fn rot_hits_earlier_segments_and_installed_snapshots() {
    let mut disk = with_file(ONE, &[1; 100]);
    disk.submit(frame(ONE, 100, &[1; 50])).unwrap();
    disk.submit(FileOperation::Create { file: "receiving-1" }).unwrap();
    disk.submit(frame("receiving-1", 0, &[1; 80])).unwrap();
    disk.submit(FileOperation::Create { file: TWO }).unwrap();
    disk.submit(frame(TWO, 0, &[1; 70])).unwrap();
    assert!(last_damage(&disk).is_empty());
    sync(&disk);
    assert_eq!(last_damage(&disk).keys().collect::<Vec<_>>(), [ONE]);
    assert!((140..150).contains(&last_damage(&disk)[ONE]));
    disk.submit(FileOperation::Rename { from: "receiving-1", to: "snapshot-7" }).unwrap();
    disk.submit(frame(TWO, 70, &[1; 70])).unwrap();
    assert!(!last_damage(&disk).contains_key("snapshot-7"));
    sync(&disk);
    assert_eq!(last_damage(&disk).keys().collect::<Vec<_>>(), [ONE, "snapshot-7"]);
    disk.submit(FileOperation::Remove { file: ONE }).unwrap();
    sync(&disk);
    assert_eq!(last_damage(&disk).keys().collect::<Vec<_>>(), ["snapshot-7"]);
}

#[test]
fn a_frame_covers_bytes_after_a_restart_if_it_survived() {
    for (len, covers) in [(105, true), (102, false)] {
        let mut disk = with_file(ONE, &[1; 100]);
        disk.submit(frame(ONE, 100, b"frame")).unwrap();
        disk.crash_with(5, |_, _| true);
        assert!(last_damage(&disk).is_empty());
        disk.settle(&[frame(ONE, len, &[]), frame(ONE, len, &[0; 9])]).unwrap();
        assert_eq!(!last_damage(&disk).is_empty(), covers);
        disk.submit(frame(ONE, len, b"x")).unwrap();
        sync(&disk);
        assert!(last_damage(&disk)[ONE] >= 100);
    }
}

#[test]
fn rot_flips_one_to_eight_bits_close_together_or_anywhere() {
    let mut counts = BTreeSet::new();
    let mut near = 0;
    for seed in 0..400 {
        let mut disk = with_file(ONE, &[1; 10_000]);
        disk.submit(frame(ONE, 10_000, b"x")).unwrap();
        sync(&disk);
        let first = disk.rot(&mut rng(seed, "rot")).unwrap().1 as usize;
        let bytes = disk.contents().remove(ONE).unwrap();
        let flipped: Vec<usize> = (0..10_000).filter(|at| bytes[*at] != 1).collect();
        counts.insert(bytes[..10_000].iter().map(|byte| (byte ^ 1).count_ones()).sum::<u32>());
        assert_eq!(flipped.first(), Some(&first));
        near += u32::from((flipped.last().unwrap() - first) as u64 <= LOCAL_DAMAGE_BITS / 8);
    }
    assert_eq!((counts.first(), counts.last(), counts.len()), (Some(&1), Some(&8), 8));
    assert!((150..300).contains(&near), "{near}");
}

#[test]
fn equal_seeds_give_equal_bytes() {
    let run = |seed| {
        let mut rng = rng(seed, "disk");
        let mut disk = with_file("a", &[7; 300]);
        let mut end = 300;
        for number in 0..20_u8 {
            let bytes = vec![number + 1; 200 + 31 * usize::from(number)];
            disk.submit(write(end, &bytes)).unwrap();
            end += bytes.len() as u64;
            if number % 3 == 0 {
                sync(&disk);
                disk.durable().unwrap();
            }
            if number % 7 == 6 {
                disk.crash(&mut rng);
                end = contents_of(&disk).len() as u64;
            }
        }
        disk.crash(&mut rng);
        disk.contents()
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}

#[test]
fn a_crash_during_creation_keeps_a_whole_segment_or_none() {
    let left: BTreeSet<Option<usize>> = (0..200)
        .map(|seed| {
            let disk = with_file("a", &[7; 100]);
            disk.crash_during_creation(&mut rng(seed, "disk"));
            disk.contents().get("a").map(Vec::len)
        })
        .collect();
    assert_eq!(left, [None, Some(100)].into());
}
