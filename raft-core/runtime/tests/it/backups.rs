//! Backups, restores and forced recoveries of storages that know nothing about them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::{Bytes, Digest, Entry, LogIndex, MemStorage, Message, NodeId, StateMachine, Storage};
use raft_runtime::{
    BackendChange, BackupError, BackupInfo, BlockingBackend, BlockingStorage, Builder, Cause, OpenStorage, Raft, Raw,
    Replicated as _, ServerError, StorageContext, TestCluster,
};
use raft_suite::internals::short_hash;

use crate::support::{
    Command, HangingRead, Journal, PATIENCE, SHORT, isolate, journal, next, status, three, virtual_options, wait_until,
};

/// A database that fails after a number of commits.
#[derive(Clone, Default)]
pub(crate) struct Database {
    pub(crate) values: Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>,
    pub(crate) commits_left: Arc<Mutex<Option<u32>>>,
}

impl BlockingBackend for Database {
    type Error = io::Error;

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.values.lock().unwrap().get(key).cloned())
    }

    fn commit(&self, changes: &[BackendChange]) -> io::Result<()> {
        if let Some(left) = &mut *self.commits_left.lock().unwrap() {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        }
        let mut values = self.values.lock().unwrap();
        for change in changes {
            match change {
                BackendChange::Put { key, value } => drop(values.insert(key.clone(), value.to_vec())),
                BackendChange::Delete(range) => values.retain(|key, _| !range.contains(key)),
            }
        }
        Ok(())
    }
}

impl OpenStorage for Database {
    type Storage = BlockingStorage<Self>;

    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        Ok(BlockingStorage::open(self.clone(), context)?)
    }
}

/// A storage with a hash chain.
#[derive(Clone)]
struct Chained(Arc<Mutex<Option<MemStorage>>>, fn(&Digest, &Entry) -> Digest);

impl OpenStorage for Chained {
    type Storage = MemStorage;

    fn open(&mut self, context: &StorageContext) -> Result<MemStorage, Cause> {
        let new = MemStorage::new(context.configuration.clone(), context.incarnation);
        Ok(self.0.lock().unwrap().clone().map_or(new.with_hash_chain(self.1), MemStorage::reopen))
    }

    fn close(&mut self, storage: &mut MemStorage) {
        *self.0.lock().unwrap() = Some(storage.clone());
    }
}

/// The first byte of each command. It provides no fresh state, so its backups have log entries.
#[derive(Clone, Default)]
struct Numbers(Vec<u8>);

impl StateMachine for Numbers {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        self.0.push(command[0]);
        Bytes::new()
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, self.0.clone())
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        self.0 = snapshot.remaining()?.to_vec();
        Ok(())
    }
    fn digest(&self) -> Digest {
        Digest(std::array::from_fn(|position| self.0.get(position).copied().unwrap_or(0)))
    }
}

async fn numbers(raft: &Raft<Raw<Numbers>>) -> Vec<u8> {
    raft.read(|numbers| numbers.0.clone()).await.unwrap()
}

/// Restores the backup of a journal, and returns its numbers.
async fn restored_journal(backup: &Path) -> Vec<u64> {
    let database = Database::default();
    let builder = || Raft::builder(virtual_options(1, 3)).storage(database.clone());
    builder().restore(backup, Journal::default()).await.unwrap();
    let raft = builder().transport(|_| Ok(Vec::<Message>::new())).start(Journal::default()).await.unwrap();
    journal(&raft.with_timeout(PATIENCE)).await
}

fn builder<S: OpenStorage>(id: u32, storage: S) -> Builder<Raw<Numbers>, S> {
    Raft::builder(virtual_options(id, 3)).storage(storage)
}

async fn start(id: u32, storage: impl OpenStorage) -> Result<Raft<Raw<Numbers>>, ServerError> {
    let started = builder(id, storage).transport(|_| Ok(Vec::<Message>::new())).start(Raw::default());
    Ok(started.await?.with_timeout(PATIENCE))
}

/// A follower's backup of the numbers `[1, 2, 3]`. If there is a snapshot, it covers the first command.
async fn back_up(dir: &Path, has_snapshot: bool) -> PathBuf {
    let cluster = TestCluster::start(3, Raw::<Numbers>::default).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let follower = cluster.server(next(leader.id())).with_timeout(PATIENCE);
    follower.write(vec![1]).await.unwrap();
    if has_snapshot {
        follower.snapshot().await.unwrap();
    }
    for number in [2, 3] {
        leader.write(vec![number; 700_000]).await.unwrap();
    }
    let path = dir.join(format!("backup-{has_snapshot}"));
    follower.backup(&path).await.unwrap();
    path
}

/// Restores a backup, appends a number, and returns the numbers and a new backup.
async fn continue_from(backup: &Path, storage: impl OpenStorage + Clone, number: u8) -> (Vec<u8>, PathBuf) {
    builder(1, storage.clone()).restore(backup, Raw::default()).await.unwrap();
    let raft = start(1, storage).await.unwrap();
    raft.write(vec![number]).await.unwrap();
    assert_eq!(status(&raft).configuration.members(), [NodeId(1)]);
    let path = backup.with_added_extension("next");
    raft.backup(&path).await.unwrap();
    (numbers(&raft).await, path)
}

#[tokio::test(start_paused = true)]
async fn a_backup_moves_between_storages_with_and_without_hash_chains() {
    let dir = tempfile::tempdir().unwrap();
    let known = |previous: &Digest, it: &Entry| previous.link(it.index, it.term, it.payload.kind(), it.payload.bytes());
    for has_snapshot in [false, true] {
        let backup = back_up(dir.path(), has_snapshot).await;
        assert_eq!(BackupInfo::verify(&backup).unwrap().members.members().len(), 3);
        let (_, backup) = continue_from(&backup, Chained(Arc::default(), known), 4).await;
        let (_, backup) = continue_from(&backup, Chained(Arc::default(), known), 5).await;
        let (_, backup) = continue_from(&backup, Chained(Arc::default(), short_hash), 6).await;
        let (numbers, backup) = continue_from(&backup, Database::default(), 7).await;
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(BackupInfo::verify(&backup).unwrap().members.members(), [NodeId(1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn m12_an_imported_state_does_not_have_the_index_of_a_first_no_op() {
    let storage = Chained(Arc::default(), short_hash);
    builder(1, storage.clone()).import(Raw::default()).await.unwrap();
    let imported = storage.0.lock().unwrap().take().unwrap();
    assert_eq!(imported.snapshot_meta().unwrap().last_included_index, LogIndex(2));
}

#[tokio::test(start_paused = true)]
async fn d16_no_server_starts_with_a_part_of_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let backup = back_up(dir.path(), true).await;
    // The first commit creates the storage, and the second one marks it.
    for commits in 2.. {
        let database = Database::default();
        *database.commits_left.lock().unwrap() = Some(commits);
        let restored = builder(1, database.clone()).restore(&backup, Raw::default()).await;
        *database.commits_left.lock().unwrap() = None;
        if restored.is_ok() {
            assert!(commits >= 7, "the restore takes only {commits} commits");
            assert_eq!(numbers(&start(1, database).await.unwrap()).await, [1, 2, 3]);
            return;
        }
        assert!(matches!(start(1, database.clone()).await, Err(ServerError::RestoreInterrupted)), "{commits}");
        assert!(matches!(builder(1, database).force_new_cluster().await, Err(ServerError::RestoreInterrupted)));
    }
}

#[tokio::test(start_paused = true)]
async fn d16_a_refused_restore_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let backup = back_up(dir.path(), false).await;
    let database = Database::default();
    let restore = async |id, path: &Path| builder(id, database.clone()).restore(path, Raw::default()).await;
    assert!(matches!(restore(2, &backup).await, Err(BackupError::NotFirst { first: NodeId(1) })));
    let cut = dir.path().join("cut");
    let bytes = std::fs::read(&backup).unwrap();
    std::fs::write(&cut, &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(restore(1, &cut).await, Err(BackupError::Damaged { .. })));
    assert!(database.values.lock().unwrap().is_empty());
    restore(1, &backup).await.unwrap();
    let before = database.values.lock().unwrap().clone();
    assert!(matches!(restore(1, &backup).await, Err(BackupError::NotEmpty)));
    assert!(*database.values.lock().unwrap() == before);
}

#[tokio::test(start_paused = true)]
async fn d16_a_failed_backup_leaves_no_file_and_keeps_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let (_cluster, _, follower) = three().await;
    std::fs::write(dir.path().join("old"), "monday").unwrap();
    assert!(matches!(follower.backup(dir.path().join("old")).await, Err(BackupError::Exists)));
    follower.shutdown().await.unwrap();
    assert!(matches!(follower.backup(dir.path().join("new")).await, Err(BackupError::Request(_))));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    assert_eq!(std::fs::read_to_string(dir.path().join("old")).unwrap(), "monday");
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_leader_saves_what_it_has_applied() {
    let dir = tempfile::tempdir().unwrap();
    let [fresh, old] = ["fresh", "old"].map(|name| dir.path().join(name));
    let (cluster, leader, follower) = three().await;
    follower.write(Command::Push(1)).await.unwrap();
    assert!(!follower.backup(&fresh).await.unwrap().may_be_old);
    isolate(&cluster, &follower).await;
    leader.write(Command::Push(2)).await.unwrap();
    follower.status().wait_for(|status| status.as_ref().is_some_and(|it| it.leader.is_none())).await.unwrap();
    let result = follower.with_timeout(SHORT).backup(&old).await;
    let Err(BackupError::MayBeOld(saved)) = result else { panic!("{result:?}") };
    assert!(saved.may_be_old && *saved == BackupInfo::verify(&old).unwrap());
    let digest = |path| BackupInfo::replay(path, Journal::default().machine()).unwrap().digest();
    assert_eq!(digest(&old), digest(&fresh));
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_an_application_has_nothing_that_has_left_its_state() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let (_cluster, _, follower) = three().await;
    follower.write(Command::PushPadded(1, Bytes::from("secret"))).await.unwrap();
    follower.backup(&path).await.unwrap();
    assert!(!String::from_utf8_lossy(&std::fs::read(&path).unwrap()).contains("secret"));
    assert_eq!(status(&follower).snapshot_index, LogIndex(0));
    assert_eq!(restored_journal(&path).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_an_application_ends_before_a_command_that_has_panicked() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let (_cluster, leader, _) = three().await;
    leader.write(Command::Push(1)).await.unwrap();
    leader.write(Command::Panic).await.unwrap_err();
    let before_panic = leader.stopped().await.panicked_step().unwrap().index.prev();
    let mut status = leader.status();
    drop(status.wait_for(|status| status.as_ref().is_some_and(|it| it.last_applied == before_panic)).await.unwrap());
    assert!(matches!(leader.backup(&path).await, Err(BackupError::MayBeOld(_))));
    assert_eq!(restored_journal(&path).await, [1]);
}

#[tokio::test]
async fn a_backup_on_a_server_that_is_still_applying_its_log_names_that_cause() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let (_cluster, leader, follower) = three().await;
    let read = HangingRead::begin(&follower).await;
    leader.write(Command::Push(1)).await.unwrap();

    // On a busy machine, the follower may be without a leader for a moment.
    wait_until("the backup names the cause", async || {
        let result = follower.with_timeout(SHORT).backup(&path).await;
        drop(std::fs::remove_file(&path));
        matches!(result, Err(BackupError::CatchingUp { server, .. }) if server == follower.id())
    })
    .await;

    drop(read);
    follower.backup(&path).await.unwrap();
}
