//! The tests of `redb_storage.rs`.

use std::io;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use raft_core::Configuration;
use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_runtime::{BlockingBackend as _, BlockingStorage, Raft, RaftOptions, ServerError, StorageContext};
use raft_suite::StorageHarness;
use raft_suite::internals::FileTrace;
use redb::{BackendError, Database, StorageBackend};

use crate::redb_storage::{self, Counter, Network, Redb};

#[tokio::test]
async fn a_cluster_on_redb_survives_its_leader_and_grows() {
    let dir = tempfile::tempdir().unwrap();
    let network = Network::default();
    let start = async |options| redb_storage::start(options, dir.path().into(), network.clone()).await.unwrap();
    let addresses = [1, 2, 3, 4].map(|id| format!("server {id}"));
    let options = |id: u32| RaftOptions::new(id, (1..=3_u32).zip(&addresses));
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(start(options(id)).await.with_timeout(TIMEOUT));
    }
    servers[0].write(1).await.unwrap();
    let leader = remove_leader(&mut servers).await;
    servers[0].write(10).await.unwrap();
    assert_eq!(leader.read(|counter| counter.0).await.unwrap(), 11);

    // After a shutdown, the others would not have to notice that the leader is gone. A panic of its thread is a crash.
    leader.inbox().inspect::<()>(|_| std::panic::resume_unwind(Box::new(()))).await.unwrap_err();
    assert!(matches!(leader.stopped().await, ServerError::Panicked));
    servers[1].write(100).await.unwrap();

    // The new server receives a snapshot or the log, and is needed for the quorum of three out of four.
    servers[0].snapshot().await.unwrap();
    let mut joining = options(4);
    joining.join = true;
    joining.address = Some(addresses[3].clone());
    let new = start(joining).await.with_timeout(TIMEOUT);
    servers[0].add_member(4, &addresses[3]).await.unwrap();
    new.write(1000).await.unwrap();
    servers.push(new);
    for raft in servers.iter().rev() {
        assert_eq!(raft.read(|counter| counter.0).await.unwrap(), 1111);
        assert_eq!(raft.status().borrow().as_ref().unwrap().configuration.voters().len(), 4);
    }
    for raft in servers {
        raft.shutdown().await.unwrap();
    }
}

#[tokio::test]
#[cfg(unix)]
async fn n11_only_the_owner_can_read_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let raft = redb_storage::start(RaftOptions::new(1, [(1, "one")]), dir.path().join("a/b"), Network::default());
    raft.await.unwrap().shutdown().await.unwrap();
    let mode = |name| std::os::unix::fs::MetadataExt::mode(&dir.path().join(name).metadata().unwrap()) & 0o777;
    assert_eq!(["a", "a/b", "a/b/1.redb"].map(mode), [0o700, 0o700, 0o600]);
}

async fn remove_leader(servers: &mut Vec<Raft<Counter>>) -> Raft<Counter> {
    let leads = |raft: &Raft<Counter>| raft.status().borrow().as_ref().unwrap().role == RoleName::Leader;
    let find = async {
        loop {
            match servers.iter().position(leads) {
                Some(position) => return servers.remove(position),
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, find).await.unwrap()
}

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
#[ignore = "needs strace"]
async fn d4_the_names_of_a_new_file_and_its_new_directories_are_synced() {
    let Some(mut trace) = FileTrace::start() else { return };
    let options = RaftOptions::new(1, [(1, "one")]);
    let raft = redb_storage::start(options, "data/redb".into(), Network::default()).await.unwrap();
    raft.shutdown().await.unwrap();

    let mut operations = trace.take();
    // The writes and syncs of the file itself are up to redb.
    operations.retain(|operation| operation.starts_with("create") || !operation.ends_with("1.redb"));
    // redb opens the new file with the same flag that has created it.
    operations.dedup();
    let created = ["mkdir data", "mkdir data/redb", "create data/redb/1.redb"];
    assert_eq!(operations, [created, ["sync data/redb", "sync data", "sync ."]].concat());
}

#[test]
fn the_storage_conforms_with_crashes_and_failures() {
    raft_suite::storage(Harness(MemoryFile::default()));
}

struct Harness(MemoryFile);

/// A file for redb that loses its unsynced writes in a crash.
#[derive(Clone, Debug, Default)]
struct MemoryFile(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    written: Vec<u8>,
    synced: Vec<u8>,
    is_failing: bool,
}

impl Harness {
    fn open(&mut self, bytes: Vec<u8>, configuration: Configuration) -> Result<BlockingStorage<Redb>, String> {
        self.0 = MemoryFile(Arc::new(Mutex::new(Content { written: bytes.clone(), synced: bytes, is_failing: false })));
        let backend = Redb(Database::builder().create_with_backend(self.0.clone()).map_err(|error| error.to_string())?);
        backend.commit(&[]).map_err(|error| error.to_string())?;
        let mut context = StorageContext::new(&RaftOptions::new(1, [(1, "")]), Waker::noop().clone());
        context.configuration = configuration;
        BlockingStorage::open(backend, &context).map_err(|error| error.to_string())
    }
}

impl StorageHarness for Harness {
    type Storage = BlockingStorage<Redb>;

    fn create(&mut self, genesis: Configuration, _: Incarnation) -> Self::Storage {
        self.open(Vec::new(), genesis).unwrap()
    }

    fn advance(&mut self, _: &mut Self::Storage) {
        std::thread::sleep(Duration::from_millis(1));
    }

    fn crash_points(&self, _: &Self::Storage) -> u64 {
        2
    }

    /// Point 0 is a loss of power, and point 1 lets the writes in progress finish.
    fn crash(&mut self, mut storage: Self::Storage, point: u64) -> Result<Self::Storage, String> {
        if point == 0 {
            self.fail(&mut storage);
        }
        drop(storage);
        let synced = self.0.0.lock().unwrap().synced.clone();
        self.open(synced, Configuration::new([]))
    }

    fn fail(&mut self, _: &mut Self::Storage) -> bool {
        self.0.0.lock().unwrap().is_failing = true;
        true
    }

    fn seeds(&self) -> u64 {
        8_u64.div_ceil(raft_suite::internals::stride() as u64)
    }
}

impl StorageBackend for MemoryFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().unwrap().written.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        out.copy_from_slice(&self.0.lock().unwrap().written[offset as usize..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.0.lock().unwrap().written.resize(length as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let Content { written, synced, is_failing } = &mut *self.0.lock().unwrap();
        if *is_failing {
            return Err(io::Error::other("the disk has failed").into());
        }
        synced.clone_from(written);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.lock().unwrap().written[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }
}
