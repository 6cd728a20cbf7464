//! Checks the system calls with which the real file layer syncs its files and directories, and their order (fault D4).
//!
//! Each test runs under `strace` in an empty working directory. The host's directory is `data`.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::storage::{self, FormerMembership, HardState, Incarnation, LineageId, WriteId, WriteOp};
use raft_core::{Configuration, GroupId, NodeId, Storage as _, Term};
use raft_kv::BlockLog;
use raft_kv::internals::FileOperation::{Create, Remove, Rename, Write};
use raft_kv::internals::{Disk as _, HostDirectory, repair};
use raft_kv::log::{ClusterId, FileDisk, Genesis, LogOptions};
use raft_suite::internals::FileTrace;

#[test]
#[ignore = "needs strace"]
fn d4_each_change_of_a_name_is_synced_before_it_counts_as_durable() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut disk = open_disk(&mut trace);
    let mut complete = |operation| {
        let ticket = disk.submit(operation).unwrap();
        wait_until(|| disk.durable().unwrap() >= ticket);
        trace.take()
    };

    assert_eq!(complete(Create { file: "a" }), ["create data/a", "sync data"]);
    assert_eq!(complete(Rename { from: "a", to: "b" }), ["rename data/a data/b", "sync data"]);
    // The new name is synced first, so that a power failure can't leave the file without any name.
    assert_eq!(
        complete(Rename { from: "b", to: "archive/b" }),
        ["mkdir data/archive", "sync data", "rename data/b data/archive/b", "sync data/archive", "sync data"]
    );
    assert_eq!(complete(Remove { file: "archive/b" }), ["remove data/archive/b", "sync data/archive"]);
}

#[test]
#[ignore = "needs strace"]
fn d5_writes_are_synced_before_a_rename_and_before_they_count_as_durable() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut disk = open_disk_with_file(&mut trace, "a");
    let write = |file| Write { file, offset: 0, bytes: b"data" };

    // Unlike separate submissions, these operations certainly form one group commit.
    disk.settle(&[write("a"), Rename { from: "a", to: "b" }]).unwrap();
    assert_eq!(trace.take(), ["write data/a", "sync data/a", "rename data/a data/b", "sync data"]);

    let ticket = disk.submit(write("b")).unwrap();
    wait_until(|| disk.durable().unwrap() >= ticket);
    assert_eq!(trace.take(), ["write data/b", "sync data/b"]);
}

#[test]
#[ignore = "needs strace"]
fn d4_each_new_directory_is_synced_in_its_parent() {
    let Some(mut trace) = FileTrace::start() else { return };
    let _host = HostDirectory::open("a/b").unwrap();
    // The last sync is the one that each start makes.
    assert_eq!(trace.take(), ["mkdir a", "sync .", "mkdir a/b", "sync a", "sync a", "create a/b/LOCK"]);
}

/// The process that created these names may have crashed before it synced them.
#[test]
#[ignore = "needs strace"]
fn d4_a_start_syncs_the_directories_that_already_exist() {
    let Some(mut trace) = FileTrace::start() else { return };
    fs::create_dir_all("data/groups/7").unwrap();
    trace.take();

    let host = HostDirectory::open("data").unwrap();
    assert_eq!(trace.take(), ["sync .", "create data/LOCK"]);
    host.disk(GroupId(0), || ()).unwrap();
    assert_eq!(trace.take(), ["sync data"]);
    host.disk(GroupId(7), || ()).unwrap();
    assert_eq!(trace.take(), ["sync data/groups", "sync data", "sync data/groups/7"]);
}

/// A crash may have come between the move of a segment to the archive and the syncs of the two directories.
#[test]
#[ignore = "needs strace"]
fn d4_a_start_syncs_the_archive_before_the_directory_of_the_log() {
    let Some(mut trace) = FileTrace::start() else { return };
    let host = open_host(&mut trace, &["data/archive"]);
    host.disk(GroupId(0), || ()).unwrap();
    assert_eq!(trace.take(), ["sync data/archive", "sync data"]);
}

#[test]
#[ignore = "needs strace"]
fn d4_the_type_of_a_group_is_synced_with_its_name() {
    let Some(mut trace) = FileTrace::start() else { return };
    let host = open_host(&mut trace, &[]);
    host.store_type(GroupId(0), "counter").unwrap();
    assert_eq!(trace.take(), ["create data/type", "write data/type", "sync data/type", "sync data"]);
}

#[test]
#[ignore = "needs strace"]
fn d4_the_delete_of_a_group_without_files_is_synced() {
    let Some(mut trace) = FileTrace::start() else { return };
    let host = open_host(&mut trace, &["data/groups/7", "data/deleted"]);
    host.delete(GroupId(7)).unwrap();
    assert_eq!(
        trace.take(),
        [
            "rename data/groups/7 data/deleted/7",
            "sync data",
            "sync data/deleted",
            "sync data/deleted/7",
            "sync data/groups"
        ]
    );
}

#[test]
#[ignore = "needs strace"]
fn d4_an_interrupted_delete_is_synced_before_and_after_its_files_are_removed() {
    let Some(mut trace) = FileTrace::start() else { return };
    fs::create_dir_all("data/groups").unwrap();
    fs::create_dir_all("data/deleted/0/deleting").unwrap();
    fs::write("data/seal", "").unwrap();
    trace.take();

    HostDirectory::open("data").unwrap();
    let start = ["sync .", "create data/LOCK"].as_slice();
    let rename = &["sync data", "sync data/deleted", "sync data/deleted/0", "sync data/groups"];
    let log = &["remove data/seal", "sync data"];
    let marker = &["remove data/deleted/0/deleting", "sync data/deleted/0"];
    assert_eq!(trace.take(), [start, rename, log, marker].concat());
}

#[test]
#[ignore = "needs strace"]
fn d4_each_change_of_the_former_membership_is_synced() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut store = |former| {
        repair::store_former_membership(Path::new("."), former).unwrap();
        trace.take()
    };
    let learner = &MARKER.replace("voter", "learner");

    assert_eq!(store(Some(FORMER)), [&format!("create {MARKER}"), "sync ."]);
    let renamed = store(Some(FormerMembership { was_voter: false, ..FORMER }));
    assert_eq!(renamed, [&format!("rename {MARKER} {learner}"), "sync ."]);
    assert_eq!(store(None), [&format!("remove {learner}"), "sync ."]);
}

#[test]
#[ignore = "needs strace"]
fn d4_a_reset_syncs_the_subdirectories_that_it_moves_before_it_creates_a_log() {
    let Some(mut trace) = FileTrace::start() else { return };
    let disk = open_host(&mut trace, &["data/archive", "data/damaged"]).disk(GroupId(0), || ()).unwrap();
    trace.take();

    repair::reset(disk, &genesis(), Incarnation(3), LogOptions::default(), FORMER).unwrap();
    let operations = trace.take();
    let membership = format!("create data/{MARKER}");
    let markers = [&membership, "sync data", "create data/starting-over", "sync data"];
    let aside = &["mkdir data/aside-1", "sync data"];
    let archive = &["rename data/archive data/aside-1/archive", "sync data/aside-1", "sync data"];
    let damaged = &["rename data/damaged data/aside-1/damaged", "sync data/aside-1", "sync data"];
    let before_log = [markers.as_slice(), aside, archive, damaged].concat();
    assert_eq!(operations[..before_log.len()], before_log);
}

#[test]
#[ignore = "needs strace"]
fn d16_a_restore_syncs_its_writes_and_its_seal_before_it_removes_its_marker() {
    let Some(mut trace) = FileTrace::start() else { return };
    let log = BlockLog::begin_restore(Path::new("data"), None, genesis(), Incarnation(1), LogOptions::default());
    let mut log = log.unwrap();
    let op = WriteOp::HardState(HardState { current_term: Term(1), ..HardState::default() });
    log.write(storage::Write { id: WriteId(1), op }).unwrap();
    log.finish_restore().unwrap();

    let mut operations = trace.take();
    // Another thread prepares the next segment meanwhile, and syncs the directory at any time.
    operations.retain(|operation| !operation.contains("spare") && operation != "sync data");
    let segment = ["write data/segment-0000000000000001", "sync data/segment-0000000000000001"].as_slice();
    let seal_slot = &["write data/seal", "sync data/seal"];
    let end = [segment, seal_slot, seal_slot, &["remove data/restoring"]].concat();
    assert_eq!(operations[operations.len() - end.len()..], end);
}

#[test]
#[ignore = "needs strace"]
fn a_prepared_file_is_synced_after_each_mebibyte_and_at_its_end() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut disk = open_disk(&mut trace);
    disk.prepare("spare", 2 * MIB + 1);
    wait_until(|| disk.holds("spare"));

    let creation = vec!["create data/spare-1.new", "sync data", "allocate data/spare-1.new"];
    let zeros = ["write data/spare-1.new", "sync data/spare-1.new"].repeat(3);
    assert_eq!(trace.take(), [creation, zeros].concat());
}

#[test]
#[ignore = "needs strace"]
fn without_fallocate_a_reservation_is_synced_after_each_mebibyte() {
    let Some(mut trace) = FileTrace::start_with(&["--inject=fallocate:error=EOPNOTSUPP"]) else { return };
    let mut disk = open_disk_with_file(&mut trace, "a");
    disk.reserve("a", 2 * MIB);
    assert_eq!(trace.take(), ["write data/a", "sync data/a"].repeat(2));
}

#[test]
#[ignore = "needs strace"]
fn p9_a_large_file_is_freed_in_synced_steps_once_its_removal_is_durable() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut disk = open_disk_with_file(&mut trace, "a");
    fs::File::options().write(true).open("data/a").unwrap().set_len(80 * MIB).unwrap();
    trace.take();

    disk.settle(&[Remove { file: "a" }]).unwrap();
    // The thread that frees the file closes it after the last step.
    let deleted = std::path::absolute("data/a (deleted)").unwrap();
    let open_files = || fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|entry| entry.path().read_link());
    wait_until(|| open_files().all(|path| path != deleted));
    let steps = ["truncate data/a", "sync data/a"].repeat(5);
    assert_eq!(trace.take(), [vec!["remove data/a", "sync data"], steps].concat());
}

/// The tests on the simulated device check the syncs of the files, but take each change of a name for durable.
#[test]
#[ignore = "needs strace"]
fn d4_the_journal_is_durable_before_a_marker_and_is_removed_after_its_removal_is() {
    const SEGMENT: &str = "segment-0000000000000001";
    const MARKER: &str = "data/groups/1/segment-0000000000000000";
    let Some(mut trace) = FileTrace::start() else { return };
    let host = open_host(&mut trace, &[]);
    let [mut disk, other] = [1, 2].map(|group| host.disk(GroupId(group), || ()).unwrap());
    disk.settle(&[Create { file: SEGMENT }]).unwrap();
    assert!(disk.has_space_for(128 * MIB));
    trace.take();

    // The first write makes the group join, so the second goes to the journal.
    for offset in 0..2 {
        let ticket = disk.submit(Write { file: SEGMENT, offset, bytes: b"x" }).unwrap();
        wait_until(|| disk.durable().unwrap() >= ticket);
    }
    drop((disk, other));
    let mut operations = trace.take();
    operations.retain(|operation| !operation.contains("data/journal/") && operation != "sync data/journal");
    let [write, sync] = ["write", "sync"].map(|verb| format!("{verb} data/groups/1/{SEGMENT}"));
    let own_write = [write.as_str(), &sync];
    let journal = ["mkdir data/journal", "sync data"];
    let partial = ["create data/groups/1/partial-marker", "sync data/groups/1"];
    let contents = ["write data/groups/1/partial-marker", "sync data/groups/1/partial-marker"];
    let rename = [&format!("rename data/groups/1/partial-marker {MARKER}"), "sync data/groups/1"];
    let leave = [&format!("remove {MARKER}"), "sync data/groups/1"];
    assert_eq!(operations, [own_write, journal, partial, contents, rename, own_write, leave].concat());

    // A start can't tell whether the crash has come before that last sync.
    fs::rename("data/journal", "kept").unwrap();
    drop(host);
    fs::rename("kept", "data/journal").unwrap();
    trace.take();
    HostDirectory::open("data").unwrap();
    let operations = trace.take();
    let removal = operations.iter().position(|operation| operation.starts_with("remove data/journal/seal"));
    assert!(operations[..removal.unwrap()].contains(&"sync data/groups/1".into()), "{operations:?}");
}

/// Opens a host that has these directories, and discards the trace so far.
fn open_host(trace: &mut FileTrace, dirs: &[&str]) -> Arc<HostDirectory> {
    dirs.iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
    let host = HostDirectory::open("data").unwrap();
    trace.take();
    host
}

/// Opens an empty disk, and discards the trace so far.
fn open_disk(trace: &mut FileTrace) -> FileDisk {
    let disk = FileDisk::open("data", || ()).unwrap();
    trace.take();
    disk
}

/// Opens a disk with one empty file, and discards the trace so far.
fn open_disk_with_file(trace: &mut FileTrace, file: &str) -> FileDisk {
    let mut disk = open_disk(trace);
    disk.settle(&[Create { file }]).unwrap();
    trace.take();
    disk
}

fn genesis() -> Genesis {
    Genesis::new(ClusterId([7; 16]), Configuration::new([NodeId(1)]))
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < DEADLINE, "the condition is still false");
        std::thread::sleep(Duration::from_millis(1));
    }
}

const DEADLINE: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

const FORMER: FormerMembership =
    FormerMembership { lineage: LineageId(1), was_voter: true, disk: Incarnation(2), was_reset: true };
/// The name of the file that records `FORMER`.
const MARKER: &str = "rejoining-voter-0000000000000001-0000000000000002-reset";
