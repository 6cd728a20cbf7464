//! Logs and writes for all tests of the block log.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::*;

pub(crate) type Log<D = MemDisk> = BlockLog<D>;

pub(crate) type Files = BTreeMap<String, Vec<u8>>;

pub(crate) const DISK: Incarnation = Incarnation(0x1122_3344_5566_7788);
pub(crate) const LONG: LogOptions = segments_of(1 << 20);
pub(crate) const SHORT: LogOptions = segments_of(628);
pub(crate) const FIRST: &str = "segment-0000000000000001";
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

pub(crate) const fn segments_of(segment_bytes: u64) -> LogOptions {
    LogOptions { segment_bytes, archive: false }
}

pub(crate) fn servers() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId))
}

pub(crate) fn genesis() -> Genesis {
    Genesis::new(ClusterId::from_name("test"), servers())
}

pub(crate) fn create(options: LogOptions) -> Log {
    create_on(MemDisk::new(), options)
}

pub(crate) fn create_on<D: Disk>(disk: D, options: LogOptions) -> Log<D> {
    Log::create(disk, genesis(), DISK, options).unwrap()
}

pub(crate) fn open<D: Disk>(disk: D, options: LogOptions) -> Result<Log<D>, OpenError> {
    Log::open(disk, genesis(), options)
}

pub(crate) fn open_or_create<D: Disk>(disk: D, new: Incarnation, options: LogOptions) -> Result<Log<D>, OpenError> {
    Log::open_or_create(disk, genesis(), new, options)
}

/// Opens a copy of the log's durable data.
pub(crate) fn reopen(log: &Log, options: LogOptions) -> Log {
    open(log.disk().crash(0, |_, _| true), options).unwrap()
}

pub(crate) fn is_damaged<T>(opened: &Result<T, OpenError>) -> bool {
    matches!(opened, Err(OpenError::Storage(StorageError::Damaged { .. })))
}

/// The offset after the last frame in the last segment.
pub(crate) fn end(log: &Log<impl Disk>) -> usize {
    log.segments.last().offset(log.segments.end()) as usize
}

/// The length without the zeros at the end.
pub(crate) fn used_len(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)
}

pub(crate) fn write(log: &mut Log<impl Disk>, op: WriteOp) -> Result<(), StorageError> {
    log.write(Write { id: log.last_write.next(), op })
}

/// Makes all writes durable, and checks that the log reports them.
pub(crate) fn sync(log: &mut Log) {
    log.disk_mut().sync();
    assert_eq!(log.persisted(), Ok(log.last_write));
}

/// Each write is durable before the next one begins.
pub(crate) fn persist(log: &mut Log<FileDisk>, ops: impl IntoIterator<Item = WriteOp>) {
    for op in ops {
        write(log, op).unwrap();
        let start = Instant::now();
        while log.persisted().unwrap() < log.last_write {
            assert!(start.elapsed() < DEADLINE);
            std::thread::yield_now();
        }
    }
}

pub(crate) fn close(log: Log<FileDisk>) {
    log.into_disk().shutdown().unwrap();
}

/// Id 0 stands for no vote.
pub(crate) fn vote(term: u64, id: u64) -> WriteOp {
    WriteOp::HardState(HardState {
        current_term: Term(term),
        voted_for: (id != 0).then_some(NodeId(id)),
        ..HardState::default()
    })
}

pub(crate) fn command(index: u64, term: u64, bytes: impl Into<Bytes>) -> Entry {
    Entry { index: LogIndex(index), term: Term(term), payload: Payload::Command(bytes.into()) }
}

pub(crate) fn append_entry(entry: Entry) -> WriteOp {
    WriteOp::Append { entries: [entry].into(), digests: None }
}

/// Describes a snapshot of another chain if the log has no such block.
pub(crate) fn describe(log: &impl Storage, index: u64) -> SnapshotMeta {
    let other = Some(Digest([index as u8; 32]));
    SnapshotMeta {
        last_included_index: LogIndex(index),
        last_included_term: log.term(LogIndex(index).min(log.last_index())).unwrap(),
        digest: log.digest(LogIndex(index)).unwrap_or(other),
        configuration: Configuration::new([NodeId(index), NodeId(1)]),
        state: Some(Digest([!index as u8; 32])),
        apply_state: raft_core::replica::ApplyState::new(),
    }
}

pub(crate) fn chunk(meta: &SnapshotMeta, offset: usize, data: &[u8], done: bool) -> WriteOp {
    let data = Bytes::copy_from_slice(data);
    WriteOp::SnapshotChunk(SnapshotChunk { meta: meta.clone(), offset: offset as u64, data, done }.into())
}

pub(crate) fn install(index: u64, keep_from: Option<u64>) -> WriteOp {
    WriteOp::InstallSnapshot { index: LogIndex(index), keep_from: keep_from.map(LogIndex) }
}

/// A temporary directory for a log.
pub(crate) struct TestDir {
    dir: tempfile::TempDir,
    options: LogOptions,
}

impl TestDir {
    pub(crate) fn new(options: LogOptions) -> Self {
        Self { dir: tempfile::tempdir().unwrap(), options }
    }

    pub(crate) fn open(&self) -> Result<Log<FileDisk>, OpenError> {
        open_or_create(FileDisk::open(self.path(), || ())?, DISK, self.options)
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn join(&self, file: &str) -> PathBuf {
        self.path().join(file)
    }

    pub(crate) fn read(&self, file: &str) -> Vec<u8> {
        std::fs::read(self.join(file)).unwrap()
    }

    pub(crate) fn write(&self, file: &str, bytes: &[u8]) {
        std::fs::write(self.join(file), bytes).unwrap();
    }

    pub(crate) fn flip(&self, file: &str, at: usize, bits: u8) {
        let mut bytes = self.read(file);
        bytes[at] ^= bits;
        self.write(file, &bytes);
    }

    pub(crate) fn remove(&self, file: &str) {
        std::fs::remove_file(self.join(file)).unwrap();
    }

    /// Leaves out the lock, and prepared files, which the disk deletes when it opens the directory.
    pub(crate) fn files(&self) -> Files {
        files_in(self.path()).into_iter().filter(|(name, _)| name != "LOCK" && !name.ends_with(".new")).collect()
    }

    pub(crate) fn copy(&self) -> Self {
        let copy = Self::new(self.options);
        self.files().iter().for_each(|(name, bytes)| copy.write(name, bytes));
        copy
    }
}

pub(crate) fn files_in(dir: &Path) -> Files {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file());
    // The lock file is empty, and Windows refuses to read it while it is locked.
    let read = |path: &Path| if path.ends_with("LOCK") { Vec::new() } else { std::fs::read(path).unwrap() };
    files.map(|entry| (entry.file_name().into_string().unwrap(), read(&entry.path()))).collect()
}
