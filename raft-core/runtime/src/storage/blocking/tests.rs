use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::task::Waker;
use std::time::{Duration, Instant};

use raft_core::storage::{Incarnation, SnapshotChunk, WriteOp};
use raft_core::{Configuration, NodeId, Payload};
use raft_suite::StorageHarness;

use super::*;
use crate::options::RaftOptions;

/// A database whose commits wait for a permit.
#[derive(Clone, Default)]
struct GatedBackend(Arc<(Mutex<Disk>, Condvar)>);

#[derive(Default)]
struct Disk {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    permits: u64,
    commits: u64,
    /// Commits without a permit fail instead of waiting.
    is_failing: bool,
}

impl GatedBackend {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.0.lock().unwrap()
    }

    fn allow(&self, permits: u64, is_failing: bool) {
        let mut disk = self.disk();
        disk.permits = permits;
        disk.is_failing = is_failing;
        self.0.1.notify_all();
    }

    fn open(&self, configuration: Configuration, cluster: &str) -> Result<Gated, StorageError> {
        self.allow(1, false);
        let context = StorageContext::new(&RaftOptions::new(1, [(1, "")]), Waker::noop().clone());
        BlockingStorage::open(self.clone(), &StorageContext { configuration, cluster: cluster.into(), ..context })
    }
}

impl BlockingBackend for GatedBackend {
    type Error = io::Error;

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.disk().values.get(key).cloned())
    }

    fn commit(&self, changes: &[BackendChange]) -> io::Result<()> {
        // The timeout lets a test end that drops a storage with writes in progress.
        let is_blocked = |disk: &mut Disk| disk.permits == 0 && !disk.is_failing;
        let (mut disk, _) = self.0.1.wait_timeout_while(self.disk(), Duration::from_secs(30), is_blocked).unwrap();
        disk.permits = disk.permits.checked_sub(1).ok_or_else(|| io::Error::other("the disk has failed"))?;
        disk.commits += 1;
        for change in changes {
            match change {
                BackendChange::Put { key, value } => drop(disk.values.insert(key.clone(), value.to_vec())),
                BackendChange::Delete(range) => {
                    assert!(!range.is_empty());
                    disk.values.retain(|key, _| !range.contains(key));
                }
            }
        }
        Ok(())
    }
}

type Gated = BlockingStorage<GatedBackend>;

struct Harness(GatedBackend);

impl StorageHarness for Harness {
    type Storage = Gated;

    fn create(&mut self, genesis: Configuration, _: Incarnation) -> Gated {
        self.0 = GatedBackend::default();
        self.0.open(genesis, "test").unwrap()
    }

    fn advance(&mut self, _: &mut Gated) {
        let is_failing = self.0.disk().is_failing;
        self.0.allow(u64::from(!is_failing), is_failing);
        std::thread::sleep(Duration::from_micros(200));
    }

    fn crash_points(&self, _: &Gated) -> u64 {
        3
    }

    /// Two commits cover all writes: the one in progress, and one for those that wait.
    fn crash(&mut self, storage: Gated, point: u64) -> Result<Gated, String> {
        self.0.allow(point, true);
        drop(storage);
        self.0.open(Configuration::new([]), "test").map_err(|error| error.to_string())
    }

    fn fail(&mut self, _: &mut Gated) -> bool {
        self.0.allow(0, true);
        true
    }
}

#[test]
fn the_storage_conforms_with_crashes_and_failures() {
    raft_suite::storage(Harness(GatedBackend::default()));
}

fn create() -> (GatedBackend, Gated) {
    let backend = GatedBackend::default();
    let storage = backend.open(Configuration::new([NodeId(1)]), "test").unwrap();
    (backend, storage)
}

fn entry(index: u64) -> Entry {
    Entry { index: LogIndex(index), term: Term(1), payload: Payload::Command(vec![7; 10].into()) }
}

fn append(storage: &mut Gated, index: u64) {
    let op = WriteOp::Append { entries: vec![entry(index)].into(), digests: None };
    storage.write(Write { id: WriteId(index), op }).unwrap();
}

fn make_durable(backend: &GatedBackend, storage: &mut Gated, write: u64) {
    backend.allow(u64::MAX, false);
    let deadline = Instant::now() + Duration::from_secs(30);
    while storage.persisted() != Ok(WriteId(write)) {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
}

#[test]
fn writes_do_not_wait_for_the_backend_and_share_a_commit() {
    let (backend, mut storage) = create();
    (1..=100).for_each(|index| append(&mut storage, index));
    assert_eq!(storage.persisted(), Ok(WriteId(0)));
    assert_eq!(storage.entries(LogIndex(1), LogIndex(100), usize::MAX), Ok((1..=100).map(entry).collect()));
    make_durable(&backend, &mut storage, 100);
    assert!(backend.disk().commits <= 3, "one to open the storage, and two for the writes");
}

#[test]
fn a_snapshot_of_many_pages_is_read_back_and_replaces_older_data() {
    let (backend, mut storage) = create();
    append(&mut storage, 1);
    let state: Vec<u8> = (0..200_000_u32).map(|byte| (byte % 251) as u8).collect();
    let mut ops = Vec::new();
    for (index, chunk_bytes) in [(LogIndex(5), 150_000), (LogIndex(9), 25_000)] {
        let meta = SnapshotMeta { last_included_index: index, ..storage.snapshot_meta().unwrap() };
        for (data, offset) in state.chunks(chunk_bytes).zip((0..).step_by(chunk_bytes)) {
            let meta = meta.clone();
            let done = offset + data.len() == state.len();
            let chunk = SnapshotChunk { meta, offset: offset as u64, data: data.to_vec().into(), done };
            ops.push(WriteOp::SnapshotChunk(chunk.into()));
        }
        ops.push(WriteOp::InstallSnapshot { index, keep_from: None });
    }
    let last = ops.len() as u64 + 1;
    ops.into_iter().zip(2..).for_each(|(op, id)| storage.write(Write { id: WriteId(id), op }).unwrap());
    make_durable(&backend, &mut storage, last);
    for (offset, end) in [(0, 200_000), (64_511, 64_513), (64_512, 129_024), (100_000, 199_999)] {
        assert_eq!(storage.snapshot_chunk(LogIndex(9), offset as u64, end - offset).unwrap(), state[offset..end]);
    }
    assert_eq!(backend.disk().values.len(), 5, "the layout and four pages");
}

#[test]
fn d9_a_changed_or_missing_value_is_reported_as_damage() {
    let (backend, mut storage) = create();
    (1..=3).for_each(|index| append(&mut storage, index));
    make_durable(&backend, &mut storage, 3);
    let key = |index| Key::Entry(LogIndex(index)).to_bytes();
    let moved = backend.disk().values.remove(&key(1)).unwrap();
    backend.disk().values.insert(key(2), moved);
    backend.disk().values.get_mut(&key(3)).unwrap()[9] ^= 1;
    for index in (1..=3).map(LogIndex) {
        assert!(matches!(storage.entries(index, index, 0), Err(StorageError::Damaged { .. })), "{index}");
    }
}

#[test]
fn the_storage_of_another_cluster_is_refused() {
    let (backend, _) = create();
    let error = backend.open(Configuration::new([NodeId(1)]), "other").err().unwrap();
    assert_eq!(error.to_string(), r#"the storage belongs to the cluster "test", not to "other""#);
}

#[test]
fn the_storage_of_another_group_is_refused() {
    let (backend, _) = create();
    let options = RaftOptions { group: 7.into(), cluster: "test".into(), ..RaftOptions::new(1, [(1, "")]) };
    let error = BlockingStorage::open(backend, &StorageContext::new(&options, Waker::noop().clone())).err().unwrap();
    assert_eq!(error.to_string(), "the storage belongs to group 0, not to group 7");
}
