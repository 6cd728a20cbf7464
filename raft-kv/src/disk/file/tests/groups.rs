//! Several groups in the directory of one host.

use std::fs;

use super::super::open_files::OPEN_MAX;
use super::super::resources::WRITERS_MAX;
use super::*;

fn host() -> (tempfile::TempDir, Arc<HostDirectory>) {
    let dir = tempfile::tempdir().unwrap();
    let host = HostDirectory::open(dir.path()).unwrap();
    (dir, host)
}

fn disk_with(host: &Arc<HostDirectory>, group: u64, file: &str) -> FileDisk {
    let mut disk = host.disk(GroupId(group), || ()).unwrap();
    disk.settle(&[FileOperation::Create { file }, write(file, 0, b"kept")]).unwrap();
    disk
}

fn scripted_group(host: &Arc<HostDirectory>, group: usize) -> TestDisk {
    scripted(disk_with(host, group as u64, "a"), None)
}

/// Makes the host close the files that its groups don't need, by opening others.
fn close_unused_files(host: &HostDirectory) {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("other"), "").unwrap();
    let directory = Directory::new(dir.path(), Arc::clone(&host.resources.descriptors));
    for file in 0..OPEN_MAX as u64 {
        directory.add(file, "other");
        directory.open(file).unwrap();
    }
}

fn names(dir: &Path) -> Vec<String> {
    entries(dir).unwrap().into_iter().map(|(name, _)| name).collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn e14_a_free_writer_takes_the_whole_batch_of_the_group_that_has_waited_longest() {
    let (_dir, host) = host();
    let mut groups: Vec<_> = (0..WRITERS_MAX + 2).map(|group| scripted_group(&host, group)).collect();
    groups.iter_mut().for_each(|group| drop(group.disk.submit(write("a", 0, b"one"))));
    let [busy, others @ .., first, second] = &mut groups[..] else { panic!() };
    others.iter().chain([&*busy]).for_each(|group| group.allow(&["write 3 at 0 of a"]));
    busy.disk.submit(write("a", 3, b"two")).unwrap();
    first.disk.submit(write("a", 3, b"two")).unwrap();
    let positions = || [&busy, &first, &second].map(|group| group.disk.queue_position());
    assert_eq!(positions(), [None, Some(0), Some(1)]);
    busy.allow(&["sync a"]);
    first.allow(&["write 6 at 0 of a"]);
    assert_eq!(positions(), [Some(1), None, Some(0)]);
    first.expect("sync a", Err(io("a failure stays within its group")));
    second.allow(&["write 3 at 0 of a", "sync a"]);
    busy.allow(&["write 3 at 3 of a", "sync a"]);
    others.iter().for_each(|group| group.allow(&["sync a"]));
    assert_eq!(groups.into_iter().filter_map(|group| group.disk.shutdown().err()).count(), 1);
}

#[test]
fn d6_an_accepted_write_takes_its_space_from_all_groups_at_once() {
    let (_dir, host) = host();
    let mut writing = scripted_group(&host, 1);
    let other = disk_with(&host, 2, "a");
    assert!(other.has_space_for(1000));
    let before = other.unclaimed_bytes();
    writing.disk.submit(write("a", 0, &[1; 1000])).unwrap();
    assert_eq!(other.unclaimed_bytes(), before - 1000);
    writing.allow(&["write 1000 at 0 of a", "sync a"]);
    host.resources.device.claim(1 << 60);
    assert!(!other.has_space_for(1), "a measurement keeps the claims");
    host.resources.device.release(1 << 60);
    assert!(other.has_space_for(1));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn d3_a_file_stays_open_between_a_write_and_its_sync() {
    let (dir, host) = host();
    let disk = disk_with(&host, 1, "a");
    let group_dir = dir.path().join(GROUPS);
    close_unused_files(&host);
    assert_eq!(open_files_in(&group_dir), 0);
    let file = disk.entry("a").unwrap().file;
    disk.directory.write(file, "a", 4, b"!").unwrap();
    close_unused_files(&host);
    assert_eq!((read(&disk, "a"), open_files_in(&group_dir)), (b"kept!".to_vec(), 1));
    disk.directory.sync(file, "a").unwrap();
    assert_eq!(open_files_in(&group_dir), 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn a_host_with_more_groups_than_open_files_keeps_the_latest_files_open() {
    let (dir, host) = host();
    let group_dir = dir.path().join(GROUPS);
    let mut disks: Vec<_> = (1..=OPEN_MAX as u64 + 10).map(|group| disk_with(&host, group, "a")).collect();
    assert_eq!(open_files_in(&group_dir), OPEN_MAX);

    assert_eq!(open_files_in(disks[0].dir()), 0);
    assert_eq!(read(&disks[0], "a"), b"kept");
    assert_eq!((open_files_in(disks[0].dir()), open_files_in(&group_dir)), (1, OPEN_MAX));

    // Neither a deleted file nor a closed group keeps a descriptor.
    disks[0].settle(&[FileOperation::Remove { file: "a" }]).unwrap();
    assert_eq!(open_files_in(&group_dir), OPEN_MAX - 1);
    drop(disks);
    assert_eq!(open_files_in(&group_dir), 0);
}

#[test]
fn d12_a_file_that_was_replaced_while_it_was_closed_is_neither_read_nor_written() {
    let (_dir, host) = host();
    let mut disk = disk_with(&host, 1, "a");
    assert_eq!(disk.check_file("a", 4), Ok(()));
    close_unused_files(&host);
    let path = disk.dir().join("a");
    let copy = disk.dir().join("copy");
    fs::copy(&path, &copy).unwrap();
    fs::rename(&copy, &path).unwrap();
    let missing = Err(DiskError::NoFile { place: disk.place_of("a") });
    assert_eq!(disk.check_file("a", 4), missing);
    assert_eq!(disk.read_at("a", 0, &mut [0]), missing);
    disk.submit(write("a", 0, b"lost")).unwrap();
    assert_eq!(disk.shutdown(), missing);
    assert_eq!(fs::read(path).unwrap(), b"kept");
}

#[test]
fn a_closed_file_can_be_read_while_it_is_renamed() {
    let (_dir, host) = host();
    let mut disk = disk_with(&host, 1, "a");
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "a")].repeat(5) {
        close_unused_files(&host);
        let ticket = disk.submit(FileOperation::Rename { from, to }).unwrap();
        wait_until(|| {
            let is_readable = read(&disk, to) == b"kept";
            close_unused_files(&host);
            is_readable && disk.durable() == Ok(ticket)
        });
    }
}

#[test]
fn d7_one_lock_covers_all_groups() {
    let (dir, host) = host();
    let disk = disk_with(&host, 1, "a");
    let is_in_use = |error| matches!(error, Some(DiskError::InUse { .. }));
    assert!(is_in_use(host.disk(GroupId(1), || ()).err()) && is_in_use(host.delete(GroupId(1)).err()));
    assert!(is_in_use(HostDirectory::open(dir.path()).err()) && is_in_use(HostDirectory::open(disk.dir()).err()));
    assert_eq!(names(disk.dir()), ["a"]);
}

#[test]
fn a_delete_leaves_an_empty_directory_and_the_files_of_others() {
    let (dir, host) = host();
    fs::write(dir.path().join("notes"), "").unwrap();
    drop(disk_with(&host, 2, "seal"));
    for group in [0, 1, 0, 1] {
        drop(disk_with(&host, group, "seal"));
        assert_eq!(host.stored_groups(), [group, 2].map(GroupId).into());
        host.delete(GroupId(group)).unwrap();
        host.delete(GroupId(group)).unwrap();
        assert_eq!(names(&dir.path().join(format!("deleted/{group}"))), [""; 0]);
    }
    assert_eq!(names(dir.path()), ["LOCK", "deleted", "groups", "notes"]);
    assert_eq!(names(&dir.path().join("groups")), ["2"]);
    drop((disk_with(&host, 0, "seal"), host));
    let host = HostDirectory::open(dir.path()).unwrap();
    assert_eq!(host.stored_groups(), [0, 2].map(GroupId).into(), "group 0 has joined again");
    assert_eq!(host.deleted_groups(), Ok([0, 1].map(GroupId).into()));
}

#[test]
fn a_start_finishes_an_interrupted_delete() {
    let dir = tempfile::tempdir().unwrap();
    for below in ["deleted/0/deleting", "deleted/1/archive", "aside-1"] {
        fs::create_dir_all(dir.path().join(below)).unwrap();
    }
    for file in ["seal", "deleted/1/seal", "deleted/1/archive/a"] {
        fs::write(dir.path().join(file), "").unwrap();
    }
    let host = HostDirectory::open(dir.path()).unwrap();
    assert_eq!((host.stored_groups(), host.deleted_groups()), ([].into(), Ok([0, 1].map(GroupId).into())));
    assert_eq!(names(dir.path()), ["LOCK", "deleted"]);
    assert!(["deleted/0", "deleted/1"].iter().all(|below| names(&dir.path().join(below)).is_empty()));
}

#[test]
fn a_delete_that_cannot_be_finished_blocks_only_its_group() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("deleted")).unwrap();
    for file in ["seal", "deleted/0"] {
        fs::write(dir.path().join(file), "").unwrap();
    }
    let host = HostDirectory::open(dir.path()).unwrap();
    assert_eq!(host.disk(GroupId(0), || ()).unwrap_err(), host.failed_deletes()[&GroupId(0)]);
    drop(disk_with(&host, 1, "a"));
    assert_eq!(host.stored_groups(), [GroupId(1)].into());
}

#[test]
fn a_damaged_type_counts_as_missing() {
    let (dir, host) = host();
    host.store_type(GroupId(0), "Pair<A, B>").unwrap();
    assert_eq!(host.stored_type(GroupId(0)).unwrap(), "Pair<A, B>");
    let path = dir.path().join("type");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace('B', "C")).unwrap();
    assert_eq!(host.stored_type(GroupId(0)), None);
}
