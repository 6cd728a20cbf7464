use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use super::directory::FileSystem;
use super::*;
use crate::system::tests::{drop_privileges, set_mode};

mod groups;
mod journal;
mod model;
mod simulated;

const DEADLINE: Duration = Duration::from_secs(20);

/// The test chooses when each call is performed, and its result.
struct ScriptedFileSystem {
    began: Sender<String>,
    results: Mutex<Receiver<Result<(), DiskError>>>,
}

impl ScriptedFileSystem {
    fn call(&self, call: String) -> Result<(), DiskError> {
        self.began.send(call).unwrap();
        self.results.lock().unwrap().recv_timeout(DEADLINE).unwrap()
    }
}

impl FileSystem for ScriptedFileSystem {
    fn create(&self, _: u64, name: &str) -> Result<(), DiskError> {
        self.call(format!("create {name}"))
    }

    fn write(&self, _: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.call(format!("write {} at {offset} of {name}", bytes.len()))
    }

    fn reserve(&self, _: u64, name: &str, len: u64) -> Result<(), DiskError> {
        self.call(format!("reserve {len} for {name}"))
    }

    fn sync(&self, _: u64, name: &str) -> Result<(), DiskError> {
        self.call(format!("sync {name}"))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.call(format!("rename {from} to {to}"))
    }

    fn remove(&self, _: u64, name: &str) -> Result<(), DiskError> {
        self.call(format!("remove {name}"))
    }
}

struct TestDisk {
    disk: FileDisk,
    began: Receiver<String>,
    results: Sender<Result<(), DiskError>>,
    notified: Receiver<()>,
    _dir: Option<tempfile::TempDir>,
}

fn test_disk() -> TestDisk {
    let dir = tempfile::tempdir().unwrap();
    for name in ["a", "b"] {
        std::fs::write(dir.path().join(name), b"").unwrap();
    }
    scripted(FileDisk::open(dir.path(), || ()).unwrap(), Some(dir))
}

fn scripted(mut disk: FileDisk, dir: Option<tempfile::TempDir>) -> TestDisk {
    let (began_sender, began) = channel();
    let (results, results_receiver) = channel();
    let (notify, notified) = channel();
    let file_system = ScriptedFileSystem { began: began_sender, results: Mutex::new(results_receiver) };
    let notify = move || notify.send(()).unwrap_or_default();
    let host = &disk._lock.as_ref().unwrap().host;
    let owner = Owner { group: GroupId(0), journal: Arc::clone(&host.journal), notify: Box::new(notify) };
    disk.queue = WriteQueue::new(Arc::new(file_system), Arc::clone(&host.resources), Some(owner));
    TestDisk { disk, began, results, notified, _dir: dir }
}

fn write<'a>(file: &'a str, offset: u64, bytes: &'a [u8]) -> FileOperation<'a> {
    FileOperation::Write { file, offset, bytes }
}

fn io(what: &str) -> DiskError {
    DiskError::Io { what: String::from(what) }
}

impl TestDisk {
    fn began(&self) -> String {
        self.began.recv_timeout(DEADLINE).unwrap()
    }

    /// Expects these calls in this order, and lets them succeed.
    fn allow(&self, calls: &[&str]) {
        calls.iter().for_each(|call| self.expect(call, Ok(())));
    }

    fn expect(&self, call: &str, result: Result<(), DiskError>) {
        assert_eq!(self.began(), call);
        self.results.send(result).unwrap();
    }
}

fn open(dir: &Path) -> (FileDisk, Receiver<()>) {
    let (notify, notified) = channel();
    (FileDisk::open(dir, move || notify.send(()).unwrap_or_default()).unwrap(), notified)
}

fn open_empty() -> (tempfile::TempDir, FileDisk, Receiver<()>) {
    let dir = tempfile::tempdir().unwrap();
    let (disk, notified) = open(dir.path());
    (dir, disk, notified)
}

fn complete(disk: &mut FileDisk, notified: &Receiver<()>, operation: FileOperation<'_>) {
    let ticket = disk.submit(operation).unwrap();
    wait_durable(disk, notified, ticket);
}

fn wait_durable(disk: &mut FileDisk, notified: &Receiver<()>, ticket: u64) {
    while disk.durable().unwrap() < ticket {
        notified.recv_timeout(DEADLINE).unwrap();
    }
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < DEADLINE);
        std::thread::sleep(Duration::from_micros(100));
    }
}

fn open_files_in(dir: &Path) -> usize {
    let targets = std::fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|entry| entry.path().read_link());
    targets.filter(|path| path.starts_with(dir)).count()
}

fn read(disk: &FileDisk, file: &str) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(disk.len(file).unwrap()).unwrap()];
    disk.read_at(file, 0, &mut bytes).unwrap();
    bytes
}

#[test]
fn writes_that_wait_for_a_sync_are_merged_per_file() {
    let mut test_disk = test_disk();
    assert_eq!(test_disk.disk.submit(write("a", 0, b"one")), Ok(1));
    assert_eq!(test_disk.began(), "write 3 at 0 of a");
    assert_eq!(test_disk.disk.submit(write("a", 3, b"four")), Ok(2));
    assert_eq!(test_disk.disk.submit(write("a", 7, b"seven")), Ok(3));
    assert_eq!(test_disk.disk.submit(write("b", 0, b"b")), Ok(4));
    test_disk.results.send(Ok(())).unwrap();
    test_disk.allow(&["sync a"]);
    test_disk.notified.recv_timeout(DEADLINE).unwrap();
    assert_eq!(test_disk.disk.durable(), Ok(1));
    test_disk.allow(&["write 9 at 3 of a", "write 1 at 0 of b", "sync a", "sync b"]);
    test_disk.notified.recv_timeout(DEADLINE).unwrap();
    assert_eq!(test_disk.disk.durable(), Ok(4));
    test_disk.disk.shutdown().unwrap();
}

#[test]
fn d4_all_operations_except_writes_are_barriers() {
    let mut test_disk = test_disk();
    test_disk.disk.submit(write("a", 0, b"one")).unwrap();
    assert_eq!(test_disk.began(), "write 3 at 0 of a");
    test_disk.disk.submit(write("a", 3, b"two")).unwrap();
    test_disk.disk.submit(FileOperation::Create { file: "c" }).unwrap();
    test_disk.disk.submit(write("c", 0, b"c")).unwrap();
    test_disk.disk.submit(FileOperation::Rename { from: "c", to: "d" }).unwrap();
    test_disk.disk.submit(write("d", 1, b"d")).unwrap();
    test_disk.disk.submit(FileOperation::Remove { file: "b" }).unwrap();
    assert_eq!(test_disk.disk.files(), ["a", "d"], "as everything submitted leaves them");
    test_disk.results.send(Ok(())).unwrap();
    test_disk.allow(&["sync a"]);
    test_disk.allow(&["write 3 at 3 of a", "sync a", "create c", "write 1 at 0 of c", "sync c", "rename c to d"]);
    test_disk.allow(&["write 1 at 1 of d", "sync d", "remove b"]);
    wait_durable(&mut test_disk.disk, &test_disk.notified, 7);
    test_disk.disk.shutdown().unwrap();
}

#[test]
fn d3_a_failed_fsync_is_permanent_and_never_retried() {
    let mut test_disk = test_disk();
    test_disk.disk.submit(write("a", 0, b"one")).unwrap();
    test_disk.allow(&["write 3 at 0 of a"]);
    test_disk.disk.submit(write("a", 3, b"waits")).unwrap();
    test_disk.expect("sync a", Err(io("the device is gone")));
    test_disk.notified.recv_timeout(DEADLINE).unwrap();
    let error = test_disk.disk.durable().unwrap_err();
    assert_eq!(error, io("the device is gone"));
    assert_eq!(test_disk.disk.submit(write("a", 8, b"two")), Err(error.clone()));
    assert_eq!(test_disk.disk.submit(FileOperation::Remove { file: "b" }), Err(error.clone()));
    assert_eq!(test_disk.disk.durable(), Err(error.clone()));
    assert_eq!(test_disk.disk.files(), ["a", "b"]);
    assert_eq!(test_disk.disk.shutdown(), Err(error));
    assert!(test_disk.began.recv_timeout(DEADLINE).is_err(), "the writer has ended without another call");
}

#[test]
fn d5_a_write_is_durable_only_after_its_own_sync() {
    let mut test_disk = test_disk();
    test_disk.disk.submit(write("a", 0, b"one")).unwrap();
    test_disk.allow(&["write 3 at 0 of a"]);
    assert_eq!(test_disk.began(), "sync a");
    test_disk.disk.submit(write("a", 3, b"two")).unwrap();
    assert_eq!(test_disk.disk.durable(), Ok(0));
    test_disk.results.send(Ok(())).unwrap();
    assert_eq!(test_disk.began(), "write 3 at 3 of a");
    assert_eq!(test_disk.disk.durable(), Ok(1));
    test_disk.results.send(Ok(())).unwrap();
    test_disk.allow(&["sync a"]);
    test_disk.disk.shutdown().unwrap();
}

#[test]
fn d6_a_full_device_is_reported_and_nothing_is_acknowledged() {
    let mut test_disk = test_disk();
    test_disk.disk.submit(write("a", 0, b"one")).unwrap();
    let full = DiskError::io("write", "a", &io::Error::from(io::ErrorKind::StorageFull));
    test_disk.expect("write 3 at 0 of a", Err(full));
    test_disk.notified.recv_timeout(DEADLINE).unwrap();
    let error = test_disk.disk.durable().unwrap_err();
    assert!(matches!(error, DiskError::Full { .. }), "{error}");
    assert!(error.to_string().contains("free some space"), "{error}");
    assert_eq!(test_disk.disk.shutdown(), Err(error));
}

#[test]
fn a_panic_of_the_writer_thread_is_an_error_and_not_a_hang() {
    let dir = tempfile::tempdir().unwrap();
    let mut disk = FileDisk::open(dir.path(), || panic!("the test's notify panics")).unwrap();
    disk.submit(FileOperation::Create { file: "a" }).unwrap();
    wait_until(|| disk.durable().is_err());
    assert!(disk.submit(write("a", 0, b"two")).is_err());
    assert!(disk.shutdown().is_err());
}

#[test]
fn shutdown_completes_all_submitted_operations() {
    let (dir, mut disk, _notified) = open_empty();
    disk.settle(&[FileOperation::Create { file: "a" }, write("a", 0, b"head")]).unwrap();
    for at in 0..100 {
        disk.submit(write("a", 4 + 10 * at, b"0123456789")).unwrap();
    }
    disk.submit(FileOperation::Rename { from: "a", to: "b" }).unwrap();
    disk.shutdown().unwrap();
    let (mut disk, notified) = open(dir.path());
    assert_eq!((disk.files(), disk.len("b")), (vec![String::from("b")], Ok(1004)));
    disk.settle(&[write("b", 14, b"tail"), write("b", 18, &[0; 986])]).unwrap();
    disk.reserve("b", 1500);
    disk.reserve("b", 1200);
    complete(&mut disk, &notified, write("b", 18, b"!"));
    let bytes = read(&disk, "b");
    let zeros = vec![0; 1481];
    assert_eq!((&bytes[..19], &bytes[19..]), (b"head0123456789tail!".as_slice(), zeros.as_slice()));
    assert!(matches!(disk.read_at("b", 1, &mut [0; 1500]), Err(DiskError::PastEnd { end: 1501, .. })));
    assert!(matches!(disk.read_at("a", 0, &mut [0]), Err(DiskError::NoFile { .. })));
}

#[test]
fn a_file_can_be_read_while_it_is_renamed() {
    let (_dir, mut disk, notified) = open_empty();
    disk.submit(FileOperation::Create { file: "a" }).unwrap();
    complete(&mut disk, &notified, write("a", 0, b"abc"));
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "below/d"), ("below/d", "a")].repeat(20) {
        disk.submit(FileOperation::Rename { from, to }).unwrap();
        assert_eq!(read(&disk, to), b"abc");
    }
    assert_eq!(disk.files(), ["a"]);
    disk.shutdown().unwrap();
}

#[test]
fn a_prepared_file_contains_zeros_and_is_then_like_any_other() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("spare-3.new"), b"of an earlier run").unwrap();
    let (mut disk, notified) = open(dir.path());
    assert_eq!(disk.files(), [""; 0]);
    for round in 0..3 {
        disk.prepare("spare", 3_000_000);
        disk.prepare("spare", 5);
        while !disk.holds("spare") {
            std::thread::yield_now();
        }
        let name = format!("file {round}");
        disk.submit(FileOperation::Rename { from: "spare", to: &name }).unwrap();
        assert!(!disk.holds("spare"));
        complete(&mut disk, &notified, write(&name, 1, b"x"));
        let bytes = read(&disk, &name);
        assert_eq!((bytes.len(), bytes[1], bytes.iter().filter(|byte| **byte != 0).count()), (3_000_000, b'x', 1));
    }
    disk.prepare("spare", 1 << 30);
    disk.shutdown().unwrap();
    assert_eq!(open(dir.path()).0.files(), ["file 0", "file 1", "file 2"], "one that was not ready is gone");
}

#[test]
fn a_prepared_file_is_only_allocated_if_it_is_short_or_the_log_has_large_group_commits() {
    const LONG: u64 = 1 << 20;
    for (file, bytes, len, has_zeros) in [
        ("segment-1", 100, LONG, true),
        ("segment-1", 100, LONG / 2, false),
        ("segment-1", 2 << 20, LONG, false),
        ("receiving-1", 2 << 20, LONG, true),
    ] {
        let mut test_disk = test_disk();
        test_disk.results.send(Ok(())).unwrap();
        test_disk.disk.settle(&[FileOperation::Create { file }]).unwrap();
        assert_eq!(test_disk.began(), format!("create {file}"));
        test_disk.disk.submit(write(file, 0, &vec![1; bytes])).unwrap();
        test_disk.allow(&[&format!("write {bytes} at 0 of {file}"), &format!("sync {file}")]);
        wait_durable(&mut test_disk.disk, &test_disk.notified, 1);
        test_disk.disk.prepare("spare", len);
        test_disk.allow(&["create spare-4.new", &format!("reserve {len} for spare-4.new")]);
        if has_zeros {
            for offset in (0..len).step_by(65536) {
                test_disk.allow(&[&format!("write 65536 at {offset} of spare-4.new")]);
            }
        }
        test_disk.allow(&["sync spare-4.new"]);
        wait_until(|| test_disk.disk.holds("spare"));
    }
}

/// Otherwise a write to this name would go to another file than the one that is read after a restart.
#[test]
fn d6_a_prepared_file_never_replaces_another_file() {
    let (dir, mut disk, notified) = open_empty();
    disk.settle(&[FileOperation::Create { file: "a" }, write("a", 0, b"kept")]).unwrap();
    disk.prepare("spare", 20_000_000);
    disk.submit(FileOperation::Rename { from: "a", to: "spare" }).unwrap();
    wait_until(|| disk.queue.prepared().is_some());
    let files = disk.files();
    complete(&mut disk, &notified, write("spare", 4, b"!"));
    assert_eq!(disk.len("spare"), Ok(5));
    assert_eq!((files, read(&disk, "spare")), (vec![String::from("spare")], b"kept!".to_vec()));
    disk.submit(FileOperation::Rename { from: "spare", to: "b" }).unwrap();
    disk.shutdown().unwrap();
    let mut left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["LOCK", "b"]);
    assert_eq!(read(&open(dir.path()).0, "b"), b"kept!");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn many_files_can_be_read_with_few_open() {
    let (dir, mut disk, notified) = open_empty();
    let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let changes = names.iter().flat_map(|file| [FileOperation::Create { file }, write(file, 0, file.as_bytes())]);
    disk.settle(&changes.collect::<Vec<_>>()).unwrap();
    for name in &names {
        assert_eq!(read(&disk, name), name.as_bytes());
    }
    let open_files = open_files_in(dir.path());
    assert!(open_files < 80, "{open_files}");
    complete(&mut disk, &notified, write("7", 1, b"!"));
    assert_eq!(read(&disk, "7"), b"7!");
}

#[test]
fn d4_missing_parent_directories_are_created() {
    let dir = tempfile::tempdir().unwrap();
    let deep = dir.path().join("a/b/c");
    let (disk, _notified) = open(&deep);
    assert_eq!(disk.place(), deep.display().to_string());
    drop(disk);
    assert_eq!(open(&deep).0.files(), [""; 0]);
}

#[test]
fn d7_a_directory_cannot_be_opened_twice() {
    let (dir, disk, _notified) = open_empty();
    let error = FileDisk::open(dir.path(), || ()).unwrap_err();
    assert_eq!(error, DiskError::InUse { dir: dir.path().display().to_string() });
    disk.shutdown().unwrap();
    FileDisk::open(dir.path(), || ()).unwrap();
}

/// A child process that is being started shares our open files until it executes its program.
#[test]
fn d7_closing_releases_the_lock_even_if_a_copy_of_its_file_is_open() {
    let (dir, disk, _notified) = open_empty();
    let copy = disk._lock.as_ref().unwrap().host._lock.0.try_clone().unwrap();
    disk.shutdown().unwrap();
    FileDisk::open(dir.path(), || ()).unwrap();
    drop(copy);
}

/// For example the `lost+found` of a file system.
#[test]
#[cfg_attr(windows, ignore = "needs file modes")]
fn an_unreadable_subdirectory_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let below = dir.path().join("lost+found");
    std::fs::create_dir(&below).unwrap();
    set_mode(&below, 0);
    set_mode(dir.path(), 0o777);
    std::fs::write(dir.path().join("a"), b"").unwrap();
    let opened = std::thread::scope(|scope| {
        let open = || {
            drop_privileges();
            FileDisk::open(dir.path(), || ()).map(|disk| disk.files())
        };
        scope.spawn(open).join().unwrap()
    });
    set_mode(&below, 0o700);
    assert_eq!(opened, Ok(vec![String::from("a")]));
}

#[test]
fn a_path_that_is_not_a_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, b"").unwrap();
    let error = FileDisk::open(&file, || ()).unwrap_err();
    assert!(error.to_string().contains(&file.display().to_string()), "{error}");
}

#[test]
fn d6_preparing_a_file_on_a_full_disk_is_retried_after_a_delay() {
    let (_dir, mut disk, _notified) = open_empty();
    assert!(!disk.lacks_space() && disk.has_space_for(1) && !disk.has_space_for(u64::MAX));
    disk.queue.set_full_since(Some(Instant::now()));
    disk.prepare("spare", 10);
    assert!(disk.lacks_space() && disk.queue.can_prepare());
    disk.queue.set_full_since(Instant::now().checked_sub(FULL_RETRY_DELAY));
    disk.prepare("spare", 10);
    wait_until(|| disk.queue.prepared().is_some());
    assert!(!disk.lacks_space() && disk.holds("spare"));
}

#[test]
#[cfg_attr(windows, ignore = "deletes and replaces open files")]
fn d12_a_deleted_replaced_or_truncated_file_is_noticed() {
    let (dir, mut disk, notified) = open_empty();
    for file in ["a", "b", "c"] {
        disk.submit(FileOperation::Create { file }).unwrap();
        complete(&mut disk, &notified, write(file, 0, b"kept"));
        assert_eq!(disk.check_file(file, 4), Ok(()));
    }
    assert!(matches!(disk.check_file("a", 5), Err(DiskError::PastEnd { end: 5, .. })));
    std::fs::remove_file(dir.path().join("a")).unwrap();
    std::fs::copy(dir.path().join("b"), dir.path().join("copy")).unwrap();
    std::fs::rename(dir.path().join("copy"), dir.path().join("b")).unwrap();
    std::fs::File::options().write(true).open(dir.path().join("c")).unwrap().set_len(2).unwrap();
    assert!(matches!(disk.check_file("a", 4), Err(DiskError::NoFile { .. })));
    assert!(matches!(disk.check_file("b", 4), Err(DiskError::NoFile { .. })), "another file has this name");
    assert!(matches!(disk.check_file("c", 4), Err(DiskError::PastEnd { .. })));
}

#[test]
fn d13_an_operation_is_repeated_while_the_system_lacks_a_resource() {
    let lacking = || Err(DiskError::Exhausted { what: String::from("too many open files") });
    let mut test_disk = test_disk();
    test_disk.disk.submit(FileOperation::Create { file: "c" }).unwrap();
    test_disk.disk.submit(write("c", 0, b"one")).unwrap();
    for (call, failures) in [("create c", 2), ("write 3 at 0 of c", 1), ("sync c", 1)] {
        (0..failures).for_each(|_| test_disk.expect(call, lacking()));
        test_disk.allow(&[call]);
    }
    wait_durable(&mut test_disk.disk, &test_disk.notified, 2);
    test_disk.disk.shutdown().unwrap();
}

#[test]
#[cfg_attr(windows, ignore = "a deleted file is freed at once")]
fn p9_a_large_file_is_freed_on_another_thread_unless_it_has_a_second_name() {
    let dir = tempfile::tempdir().unwrap();
    let device = Arc::new(device::Device::new(dir.path().into()));
    let directory = Directory::new(dir.path(), Arc::new(open_files::DescriptorCache::new(device)));
    directory.create(1, "a").unwrap();
    let file = directory.open(1).unwrap();
    file.set_len(100 << 20).unwrap();
    std::fs::hard_link(dir.path().join("a"), dir.path().join("b")).unwrap();
    directory.remove(1, "a").unwrap();
    assert!(directory::free_gradually(file.clone()).is_none());
    assert_eq!(file.metadata().unwrap().len(), 100 << 20);
    directory.add(2, "b");
    directory.remove(2, "b").unwrap();
    wait_until(|| file.metadata().unwrap().len() == 0);
}
