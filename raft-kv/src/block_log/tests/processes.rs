//! Tests of the block log with real files and processes. A child process runs this test binary again, with an
//! environment variable that makes it run [`child`] only.

use std::io::{BufRead, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};

use super::*;
use crate::system::FileExt as _;

const CHILD: &str = "RAFT_KV_TEST_CHILD";
const DIR: &str = "RAFT_KV_TEST_DIR";

/// So short that each child begins several segments.
const OPTIONS: LogOptions = segments_of(64 << 10);

const IN_FLIGHT: u64 = 8;

/// The contents determine the next write, so the parent can compute the writes of a child.
fn next_op(model: &LogModel) -> WriteOp {
    let term = model.hard_state.current_term.0;
    let last = model.last();
    if term % 3 == 2 && last.height.0 > 0 && last.height.0.is_multiple_of(2) {
        return WriteOp::Truncate(last.height);
    }
    if last.term.0 == term {
        return vote(term + 1, u64::from(!term.is_multiple_of(4)));
    }
    let len = |index: u64| if index.is_multiple_of(7) { 9000 } else { (index * 13 % 300) as usize };
    append_op(last, &[1, 2, 3].map(|ahead| (term, len(last.height.0 + ahead))))
}

#[test]
fn child() {
    let Ok(role) = std::env::var(CHILD) else { return };
    let (notify, notified) = channel();
    let disk = FileDisk::open(std::env::var(DIR).unwrap(), move || notify.send(()).unwrap_or_default()).unwrap();
    let log = open_or_create(disk, DISK, OPTIONS).unwrap();
    let writer = WriterModel::of(LogModel::read(&log).unwrap());
    print_line("acknowledged 0");
    match role.as_str() {
        "write" => write_for_ever(log, writer, &notified),
        // The parent may be unable to kill this process.
        "hold" => drop(std::io::stdin().read_line(&mut String::new())),
        other => panic!("unknown role {other}"),
    }
}

fn write_for_ever(mut log: Log<FileDisk>, mut writer: WriterModel, notified: &Receiver<()>) {
    let mut reported = 0;
    loop {
        while log.last_write.0 < reported + IN_FLIGHT {
            writer.write(&mut log, next_op(&writer.model));
        }
        notified.recv_timeout(DEADLINE).expect("the writer thread reports");
        let persisted = log.persisted().unwrap().0;
        if persisted > reported {
            reported = persisted;
            print_line(&format!("acknowledged {reported}"));
        }
    }
}

/// The test harness would delay the line.
fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").unwrap();
    out.flush().unwrap();
}

struct ChildProcess {
    process: Child,
    acknowledged: Receiver<u64>,
}

impl ChildProcess {
    fn start(role: &str, dir: &Path) -> Self {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["block_log::tests::processes::child", "--exact", "--nocapture"])
            .env(CHILD, role)
            .env(DIR, dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let acknowledged = read_lines(process.stdout.take().unwrap());
        Self { process, acknowledged }
    }

    fn next(&self) -> u64 {
        self.acknowledged.recv_timeout(DEADLINE).expect("the child acknowledges")
    }

    fn kill(mut self) -> Vec<u64> {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        let mut rest = Vec::new();
        loop {
            match self.acknowledged.recv_timeout(DEADLINE) {
                Ok(step) => rest.push(step),
                Err(RecvTimeoutError::Disconnected) => return rest,
                Err(RecvTimeoutError::Timeout) => panic!("the killed child's output never ended"),
            }
        }
    }
}

fn read_lines(out: ChildStdout) -> Receiver<u64> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(out).lines().map_while(Result::ok) {
            // The test harness may have printed text on the same line.
            if let Some((_, step)) = line.split_once("acknowledged ") {
                let _ = sender.send(step.parse().unwrap());
            }
        }
    });
    receiver
}

/// The log may also have a prefix of the other writes.
#[test]
fn p2_repeated_kill_9_loses_no_acknowledged_write() {
    let dir = TestDir::new(OPTIONS);
    close(dir.open().unwrap());
    let mut writer = WriterModel::of(LogModel::new());
    let mut step = 0;
    for round in 0..12_u64 {
        let child = ChildProcess::start("write", dir.path());
        let mut acknowledged = child.next();
        for _ in 0..round * round % 50 {
            acknowledged = child.next();
        }
        acknowledged = child.kill().into_iter().fold(acknowledged, u64::max);
        let log = dir.open().unwrap();
        let found = read(&log);
        close(log);
        let mut written = 0;
        while written < acknowledged || writer.model != found {
            assert!(written < acknowledged + IN_FLIGHT, "each acknowledged write, then some that were begun");
            writer.apply(&next_op(&writer.model));
            written += 1;
        }
        step += written;
    }
    assert!(step > 100, "only {step} writes in all rounds");
}

#[test]
fn d7_a_second_process_cannot_open_the_directory() {
    let dir = TestDir::new(OPTIONS);
    let holder = ChildProcess::start("hold", dir.path());
    holder.next();
    let error = dir.open().unwrap_err();
    assert_eq!(error, OpenError::Disk(DiskError::InUse { dir: dir.path().display().to_string() }));
    assert!(error.to_string().contains("in use by another process"), "{error}");
    holder.kill();
    dir.open().unwrap();
}

fn three_blocks(dir: &TestDir) -> Vec<u8> {
    let mut log = dir.open().unwrap();
    persist(&mut log, (1..=3).map(|index| append_entry(command(index, 1, vec![index as u8; 100]))));
    close(log);
    used(dir)
}

fn used(dir: &TestDir) -> Vec<u8> {
    let bytes = dir.read(FIRST);
    bytes[..used_len(&bytes)].to_vec()
}

#[test]
fn d2_a_damaged_file_is_refused_and_not_changed() {
    let dir = TestDir::new(OPTIONS);
    let mut bytes = three_blocks(&dir);
    let path = dir.join(FIRST);
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    std::fs::write(&path, &bytes).unwrap();
    for _ in 0..2 {
        let error = dir.open().unwrap_err();
        let OpenError::Storage(StorageError::Damaged { place, what }) = error else { panic!("{error}") };
        assert!(place.starts_with(&path.display().to_string()), "{place}");
        assert!(what.contains("nothing was changed: repair the log"), "{what}");
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
    }
    bytes[middle] ^= 0x10;
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(dir.open().unwrap().last_index(), LogIndex(3));
}

#[test]
fn d1_zeros_overwrite_a_torn_write_in_a_real_file() {
    let dir = TestDir::new(OPTIONS);
    let bytes = three_blocks(&dir);
    let path = dir.join(FIRST);
    for lost in (1..=100).step_by(9) {
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        file.write_all_at(&vec![0; lost], (bytes.len() - lost) as u64).unwrap();
        let log = dir.open().unwrap();
        assert_eq!(log.last_index(), LogIndex(2));
        close(log);
        assert_eq!(used(&dir), &bytes[..bytes.len() - 186]);
        assert_eq!(std::fs::metadata(&path).unwrap().len(), OPTIONS.segment_bytes);
    }
    std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert_eq!(dir.open().unwrap().last_index(), LogIndex(2));
    assert_eq!(std::fs::metadata(&path).unwrap().len(), OPTIONS.segment_bytes);
}

#[test]
fn d9_a_file_truncated_while_the_server_runs_is_damage() {
    let dir = TestDir::new(OPTIONS);
    let bytes = three_blocks(&dir);
    let log = dir.open().unwrap();
    std::fs::File::options().write(true).open(dir.join(FIRST)).unwrap().set_len(bytes.len() as u64 - 1).unwrap();
    assert!(matches!(log.entries(LogIndex(3), LogIndex(3), 1), Err(StorageError::Damaged { .. })));
    assert_eq!(log.entries(LogIndex(2), LogIndex(2), 1).unwrap().len(), 1);
}

#[test]
fn shutdown_completes_submitted_writes() {
    let dir = TestDir::new(OPTIONS);
    let mut log = dir.open().unwrap();
    for id in 1..=200 {
        write(&mut log, append_entry(command(id, 1, vec![id as u8; 50]))).unwrap();
    }
    close(log);
    assert_eq!(dir.open().unwrap().last_index(), LogIndex(200));
}
