//! The journal on a simulated device: crashes at each operation, failed syncs, a full disk, damage, and its limits.

use std::fs;

use proptest::prelude::RngExt as _;

use super::super::journal::JournalLimits;
use super::super::queue::Request;
use super::model::{GROUPS, Operation, Run, SEGMENT, SMALL, rng};
use super::simulated::{Event, Fault, Image, SECTOR, SimulatedDevice};
use super::*;

/// Its groups never have to make a checkpoint.
const LARGE: JournalLimits = JournalLimits { bytes: 1 << 20, backlog_bytes: 1 << 18, ..SMALL };

fn is_journal_segment(path: &Path) -> bool {
    path.starts_with(JOURNAL) && path.to_str().unwrap().contains("segment-")
}

fn marker(run: &Run, group: u64) -> PathBuf {
    HostDirectory::group_dir(run.device.dir.path(), GroupId(group)).join(MARKER)
}

/// Returns a host whose groups have writes that only its journal has, once that is sealed.
fn journaled() -> Run {
    let mut run = Run::start(LARGE);
    for group in GROUPS.repeat(4) {
        run.append(group, 300);
        run.submit(group, Operation::Write("seal", 0, vec![run.device.syncs() as u8; 40]));
        run.complete(group);
    }
    wait_until(|| {
        let events = run.device.events.lock();
        events.iter().rfind(|event| matches!(event, Event::Sync(_)))
            == Some(&Event::Sync(Path::new(JOURNAL).join("seal")))
    });
    run
}

/// The files after a power failure at this moment, with the number of each group's durable operations.
fn crash_now(run: &Run) -> (Image, BTreeMap<u64, usize>) {
    let count = run.device.events.lock().len();
    (run.device.crash(count, || false), run.durable_after(count))
}

#[test]
fn d1_a_power_failure_after_any_operation_keeps_the_contract() {
    let short_membership = JournalLimits { membership: Duration::from_millis(10), ..SMALL };
    for (seed, limits) in (0..).zip([SMALL, SMALL, LARGE, short_membership]) {
        let mut rng = rng(seed);
        let mut run = Run::start(limits);
        run.random_steps(150, &mut rng);
        run.disks.clear();
        let count = run.device.events.lock().len();
        for count in 0..=count {
            run.check_crash(count, || false);
            run.check_crash(count, || rng.random());
        }
    }
}

#[test]
fn d1_a_power_failure_during_a_replay_keeps_the_contract() {
    let run = journaled();
    let (image, durable) = crash_now(&run);
    let replayed = SimulatedDevice::with(image);
    drop(replayed.open_host(LARGE));
    assert!(!replayed.dir.path().join(JOURNAL).exists());

    let mut rng = rng(0);
    let count = replayed.events.lock().len();
    for (count, share) in (0..=count).flat_map(|count| [(count, 0.0), (count, 0.5)]) {
        let device = SimulatedDevice::with(replayed.crash(count, || rng.random_bool(share)));
        run.history.check_host(&device.open_host(LARGE), &durable);
    }
}

#[test]
fn d5_a_checkpoint_that_overtakes_the_journal_does_not_complete_a_write() {
    let mut run = journaled();
    let device = Arc::clone(&run.device);
    let _hanging = device.journal_syncs.write();
    let before = device.events.lock().len();

    // A replay would still overwrite this with the previous seal.
    run.submit(1, Operation::Write("seal", 0, vec![255; 40]));
    run.disks[&1].queue.request(Request::Checkpoint);
    wait_until(|| device.events.lock()[before..].iter().any(|event| matches!(event, Event::Durable(1, _))));
    let count = device.events.lock().len();
    run.check_crash(count, || false);
}

#[test]
fn d3_d6_a_failed_sync_or_a_full_disk_loses_nothing_that_was_durable() {
    let mut failed_files = BTreeSet::new();
    for (number, fault) in (0..90).flat_map(|number| [Fault::Sync, Fault::Full].map(|fault| (number, fault))) {
        let mut run = Run::start(SMALL);
        *run.device.fault.lock() = Some(fault(run.device.syncs() + number));
        run.random_steps(110, &mut rng(number as u8));
        let count = run.device.events.lock().len();
        run.check_crash(count, || false);

        // A group that has failed gets its writes back without a restart.
        run.disks.clear();
        *run.device.fault.lock() = None;
        let count = run.device.events.lock().len();
        run.check_crash(count, || false);
        run.history.check_host(&run.host, &run.durable_after(count));
        assert!(GROUPS.iter().all(|group| !marker(&run, *group).exists()));
        let count = run.device.events.lock().len();
        run.check_crash(count, || false);

        for event in run.device.events.lock().iter() {
            if let Event::FailedSync(path) = event {
                failed_files.insert(path.iter().next().unwrap().to_owned());
            }
        }
    }
    assert_eq!(failed_files, ["groups".into(), JOURNAL.into()].into());
}

#[test]
fn d3_after_a_failed_sync_the_journal_is_never_written_again() {
    let mut run = journaled();
    *run.device.fault.lock() = Some(Fault::Sync(0));
    for group in GROUPS.repeat(3) {
        run.append(group, 100);
        run.complete(group);
    }
    wait_until(|| !run.device.dir.path().join(JOURNAL).exists());
    assert!(GROUPS.iter().all(|group| !marker(&run, *group).exists() && run.disks[group].queue.durable().is_ok()));

    let events = run.device.events.lock().clone();
    let failure = events.iter().position(|event| matches!(event, Event::FailedSync(path) if is_journal_segment(path)));
    let later = &events[failure.unwrap()..];
    assert!(
        !later
            .iter()
            .any(|event| matches!(event, Event::Write(path, ..) | Event::Sync(path) if is_journal_segment(path)))
    );
    run.check_crash(events.len(), || false);
}

#[test]
fn d2_damage_to_the_journal_or_to_a_marker_never_goes_unnoticed() {
    let run = journaled();
    let (intact, durable) = crash_now(&run);
    let mut images = vec![intact.clone().into_iter().filter(|(path, _)| !path.starts_with(JOURNAL)).collect::<Image>()];
    for (path, bytes) in intact.iter().filter(|(path, _)| path.starts_with(JOURNAL) || path.ends_with(MARKER)) {
        let mut change = |change: &dyn Fn(&mut Vec<u8>)| {
            change(images.push_mut(intact.clone()).get_mut(path).unwrap());
        };
        for start in
            (0..bytes.len()).step_by(SECTOR).filter(|start| bytes[*start..].iter().take(SECTOR).any(|it| *it != 0))
        {
            change(&|bytes| bytes[start] ^= 1);
            change(&|bytes| bytes.iter_mut().skip(start).take(SECTOR).for_each(|byte| *byte = 0));
            change(&|bytes| bytes.truncate(start));
        }
        if path.starts_with(JOURNAL) {
            images.push_mut(intact.clone()).remove(path);
        }
    }

    let mut losses = 0;
    for image in images {
        let has_journal = image.keys().any(|path| path.starts_with(JOURNAL));
        let device = SimulatedDevice::with(image);
        // The second start must come to the same result, although the first has removed the journal.
        for _ in 0..2 {
            let host = device.open_host(LARGE);
            for group in GROUPS {
                match host.disk(GroupId(group), || ()) {
                    Ok(disk) => run.history.check(group, &disk, durable[&group]),
                    Err(error) => {
                        assert!(matches!(error, DiskError::JournalLost { .. }), "{error}");
                        assert_eq!(device.dir.path().join("damaged-journal-1").exists(), has_journal);
                        losses += 1;
                    }
                }
            }
        }
    }
    assert!(losses > 100, "{losses}");
}

#[test]
fn d12_the_journal_of_another_run_is_not_replayed() {
    let (mut image, _) = crash_now(&journaled());
    image.retain(|path, _| !path.starts_with(JOURNAL));
    image.extend(crash_now(&journaled()).0.into_iter().filter(|(path, _)| path.starts_with(JOURNAL)));
    let device = SimulatedDevice::with(image);
    assert!(matches!(device.open_host(LARGE).disk(GroupId(1), || ()), Err(DiskError::JournalLost { .. })));
    assert!(!device.dir.path().join("damaged-journal-1").exists(), "that journal has nothing for these groups");
}

#[test]
fn d12_a_running_host_notices_a_deleted_marker_or_journal() {
    let mut run = journaled();
    fs::remove_file(marker(&run, 1)).unwrap();
    assert!(matches!(run.disks[&1].check_marker(), Err(DiskError::NoFile { .. })));

    fs::remove_dir_all(run.device.dir.path().join(JOURNAL)).unwrap();
    wait_until(|| !marker(&run, 2).exists() && !marker(&run, 3).exists());
    run.append(2, 10);
    run.complete(2);
    let (mut image, durable) = crash_now(&run);
    image.retain(|path, _| !path.starts_with(JOURNAL) && !path.ends_with(MARKER));
    let device = SimulatedDevice::with(image);
    run.history.check(2, &device.open_host(LARGE).disk(GroupId(2), || ()).unwrap(), durable[&2]);
}

#[test]
fn a_group_that_cannot_be_replayed_keeps_the_journal_for_its_next_start() {
    let run = journaled();
    let (image, durable) = crash_now(&run);
    let device = SimulatedDevice::with(image);
    *device.fault.lock() = Some(Fault::Full(0));
    assert!(matches!(device.open_host(LARGE).disk(GroupId(1), || ()), Err(DiskError::Full { .. })));
    *device.fault.lock() = None;
    run.history.check_host(&device.open_host(LARGE), &durable);
}

#[test]
fn a_late_replay_keeps_the_journal_for_a_group_with_a_damaged_marker() {
    let (mut image, _) = crash_now(&journaled());
    image.get_mut(&HostDirectory::group_dir(Path::new(""), GroupId(2)).join(MARKER)).unwrap()[20] ^= 1;
    let device = SimulatedDevice::with(image);
    *device.fault.lock() = Some(Fault::Full(0));
    let host = device.open_host(LARGE);
    *device.fault.lock() = None;

    let (notify, notified) = std::sync::mpsc::channel();
    let [mut first, _third] = [1, 3].map(|group| {
        let notify = notify.clone();
        host.disk(GroupId(group), move || notify.send(()).unwrap_or_default()).unwrap()
    });
    complete(&mut first, &notified, write(SEGMENT, 1201, b"x"));
    wait_until(|| first.dir().join(MARKER).exists());
    assert!(device.dir.path().join("damaged-journal-1").exists());
}

#[test]
fn a_failed_checkpoint_is_repeated_although_the_marker_was_deleted() {
    let mut run = journaled();
    let (_, durable) = crash_now(&run);
    fs::remove_file(marker(&run, 1)).unwrap();
    *run.device.fault.lock() = Some(Fault::Full(0));
    assert!(run.disks.remove(&1).unwrap().shutdown().is_err());
    *run.device.fault.lock() = None;
    run.history.check(1, &run.host.disk(GroupId(1), || ()).unwrap(), durable[&1]);
}

#[test]
fn a_deleted_group_does_not_get_its_journaled_writes_back() {
    let mut run = journaled();
    *run.device.fault.lock() = Some(Fault::Sync(0));
    assert!(run.disks.remove(&1).unwrap().shutdown().is_err() && marker(&run, 1).exists());
    run.host.delete(GroupId(1)).unwrap();
    assert_eq!(run.host.disk(GroupId(1), || ()).unwrap().files(), [""; 0]);
}

#[test]
fn small_writes_only_sync_the_journal_and_a_clean_stop_leaves_no_trace_of_it() {
    let mut run = journaled();
    let before = run.device.events.lock().len();
    for group in GROUPS {
        run.append(group, 10);
        run.complete(group);
    }
    let is_own_sync = |event: &Event| matches!(event, Event::Sync(path) if !path.starts_with(JOURNAL));
    assert!(!run.device.events.lock()[before..].iter().any(is_own_sync));
    let reader = crate::disk::ReadOnlyDisk::running(run.disks[&1].dir(), &JournaledWrites::of(&run.disks[&1])).unwrap();
    let mut last = [0];
    assert_eq!((reader.len(SEGMENT), reader.read_at(SEGMENT, 1210, &mut last)), (Ok(1211), Ok(())));
    assert_eq!((reader.files(), last), (vec!["seal".into(), SEGMENT.into()], [1201_usize as u8]));

    let markers = GROUPS.map(|group| marker(&run, group));
    let Run { device, disks, host, .. } = run;
    drop((disks, host));
    assert!(!device.dir.path().join(JOURNAL).exists() && markers.iter().all(|marker| !marker.exists()));
}

#[test]
fn an_idle_group_leaves_the_journal() {
    let run = Run::start(JournalLimits { membership: Duration::from_millis(20), ..LARGE });
    wait_until(|| GROUPS.iter().all(|group| !marker(&run, *group).exists()));
}

#[test]
fn a_single_group_has_no_journal() {
    let (dir, mut disk, notified) = open_empty();
    assert!(disk.has_space_for(JournalLimits::DEFAULT.bytes));
    complete(&mut disk, &notified, FileOperation::Create { file: SEGMENT });
    (0..5).for_each(|offset| complete(&mut disk, &notified, write(SEGMENT, offset, b"x")));
    assert!(!dir.path().join(JOURNAL).exists());
}

#[test]
fn large_writes_and_those_on_an_almost_full_disk_go_to_the_own_files() {
    let mut run = journaled();
    let mut is_journaled_after = |group: u64, len: usize| {
        run.append(group, len);
        run.complete(group);
        run.disks[&group].queue.backlog().is_some()
    };
    assert!(!is_journaled_after(1, LARGE.backlog_bytes) && is_journaled_after(1, 10));
    let journaled: Vec<_> = (0..16).map(|_| is_journaled_after(2, 100_000)).collect();
    assert!(journaled[0] && !journaled[10..].contains(&true), "{journaled:?}");

    run.host.resources.device.claim(1 << 60);
    run.append(3, 10);
    run.complete(3);
    assert!(run.disks[&3].queue.backlog().is_none());
}

#[test]
fn the_journal_stays_bounded_while_checkpoints_hang_and_afterwards() {
    let limits = JournalLimits { backlog_bytes: 1 << 20, ..SMALL };
    let mut run = Run::start(limits);
    let device = Arc::clone(&run.device);
    let assert_bounded = |run: &Run| {
        let backlogs = run.disks.values().filter_map(|disk| disk.queue.backlog());
        assert!(backlogs.map(|backlog| backlog.bytes() as u64).sum::<u64>() <= limits.bytes);
        let segments = crash_now(run).0.into_iter().filter(|(path, _)| is_journal_segment(path));
        assert!(segments.map(|(_, bytes)| bytes.len() as u64).sum::<u64>() <= 4 * limits.bytes);
    };

    // The oldest hold can't end, so the journal fills up.
    let hanging = device.own_syncs.write();
    for group in GROUPS.repeat(100) {
        run.append(group, 300);
    }
    assert_bounded(&run);
    drop(hanging);

    let before = device.events.lock().len();
    for group in GROUPS.repeat(100) {
        run.append(group, 300);
        run.complete(group);
    }
    assert_bounded(&run);
    let events = device.events.lock().clone();
    let journaled =
        events[before..].iter().filter(|event| matches!(event, Event::Sync(path) if is_journal_segment(path)));
    assert!(journaled.count() > 100, "the groups have returned to the journal");
}
