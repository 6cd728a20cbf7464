//! A state in a database, through the handle.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::error::{Fault, Refusal, StartError};
use raft_core::machine::ApplyStep;
use raft_core::{MemStorage, NodeId};
use raft_runtime::{
    Cause, Database, Error, MetadataRow, OnDisk, OpenStorage, Raft, RaftOptions, Rejection, ServerError,
    StorageContext, TestCluster,
};
use raft_typed::codec;
use raft_typed::internals::SessionReply;

use crate::hosts::Disks;
use crate::sessions::{open_sessions, write_in_session};
use crate::support::{HangingRead, PATIENCE, TAIL_ENTRIES, next, status, virtual_network, virtual_options, wait_until};

/// The file of a database. Only one connection can have it open.
#[derive(Default)]
pub(crate) struct File {
    pub(crate) rows: Vec<u64>,
    pub(crate) metadata_rows: BTreeMap<u32, Vec<u8>>,
    /// Whether a power failure could undo the last change.
    pub(crate) needs_flush: bool,
    flushes: u64,
    is_open: bool,
    is_full: bool,
    has_reader: bool,
    applied: u64,
    /// A changed release adds this to each new row.
    bonus: u64,
}

/// The command that deletes all earlier rows.
const DELETE: u64 = u64::MAX;

/// The command that panics after it has changed the transaction.
const PANIC: u64 = u64::MAX - 1;

/// The command that fails after it has changed the transaction.
const INVALID: u64 = u64::MAX - 2;

/// The row for which `next_deadline` panics.
const ENDLESS: u64 = u64::MAX - 3;

pub(crate) type SharedFile = Arc<Mutex<File>>;

pub(crate) struct Table {
    file: SharedFile,
    uncommitted: Vec<u64>,
}

impl Table {
    pub(crate) fn on_disk(file: SharedFile) -> OnDisk<Self> {
        OnDisk::new(move || {
            if std::mem::replace(&mut file.lock().unwrap().is_open, true) {
                return Err("it is locked".into());
            }
            Ok(Self { file: file.clone(), uncommitted: Vec::new() })
        })
    }

    pub(crate) fn rows(&self) -> Vec<u64> {
        self.file.lock().unwrap().rows.clone()
    }
}

impl Database for Table {
    type Command = u64;
    type Reply = ();

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        Ok(self.file.lock().unwrap().metadata_rows.clone().into_iter().collect())
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(!self.rows().is_empty())
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(())
    }

    fn apply(&mut self, row: u64) -> Result<(), Cause> {
        self.uncommitted.push(row + self.file.lock().unwrap().bonus);
        assert_ne!(row, PANIC);
        if row == INVALID {
            return Err("a constraint is violated".into());
        }
        let mut file = self.file.lock().unwrap();
        file.applied += 1;
        if file.is_full { Err("the disk is full".into()) } else { Ok(()) }
    }

    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        let mut file = self.file.lock().unwrap();
        for row in self.uncommitted.drain(..) {
            if row == DELETE { file.rows.clear() } else { file.rows.push(row) }
        }
        file.metadata_rows.extend(metadata_rows);
        file.needs_flush = true;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Cause> {
        let mut file = self.file.lock().unwrap();
        file.needs_flush = false;
        file.flushes += 1;
        Ok(())
    }

    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        let rows = self.rows();
        Ok(move |out: &mut dyn Write| Ok(out.write_all(&codec::encode(&rows))?))
    }

    fn restore(
        &mut self,
        snapshot: &mut dyn Read,
        metadata_rows: impl Iterator<Item = MetadataRow>,
    ) -> Result<(), Cause> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.file.lock().unwrap().rows = codec::decode(&bytes)?;
        self.commit(metadata_rows)
    }

    fn reader(&self) -> Result<Option<Self>, Cause> {
        let has_reader = self.file.lock().unwrap().has_reader;
        Ok(has_reader.then(|| Self { file: self.file.clone(), uncommitted: Vec::new() }))
    }

    fn next_deadline(&self) -> Result<Option<Duration>, Cause> {
        assert!(!self.rows().contains(&ENDLESS));
        Ok(None)
    }

    fn checksum(&self) -> Result<u64, Cause> {
        let rows = [self.rows(), self.uncommitted.clone()].concat();
        Ok(rows.into_iter().fold(0, |sum, row| if row == DELETE { 0 } else { sum.wrapping_add(row) }))
    }

    fn size(&self) -> Result<Option<u64>, Cause> {
        Ok(Some(1000 * self.file.lock().unwrap().rows.len() as u64))
    }

    fn may_grow(row: &u64) -> bool {
        *row != DELETE
    }

    fn clear(&mut self) -> Result<(), Cause> {
        *self.file.lock().unwrap() = File { is_open: true, needs_flush: true, ..File::default() };
        Ok(())
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.file.lock().unwrap().is_open = false;
    }
}

/// A storage that a restore leaves for the server.
#[derive(Clone, Default)]
struct KeptStorage(Arc<Mutex<Option<MemStorage>>>);

impl OpenStorage for KeptStorage {
    type Storage = MemStorage;

    fn open(&mut self, context: &StorageContext) -> Result<MemStorage, Cause> {
        Ok(self
            .0
            .lock()
            .unwrap()
            .take()
            .map_or_else(|| MemStorage::new(context.configuration.clone(), context.incarnation), MemStorage::reopen))
    }

    fn finish_restore(&mut self, storage: MemStorage) -> Result<(), Cause> {
        *self.0.lock().unwrap() = Some(storage);
        Ok(())
    }
}

/// Compacts its logs often. The files are those of the servers 1 to 4.
async fn start(servers: u32) -> (TestCluster<OnDisk<Table>>, impl Fn(NodeId) -> SharedFile) {
    let files: [SharedFile; 4] = Default::default();
    let file = move |id: NodeId| files[id.0 as usize - 1].clone();
    let opened = file.clone();
    let configure = |options: &mut RaftOptions| options.limits.snapshot_every_bytes = Some(1000);
    (TestCluster::start_with(servers, move |id| Table::on_disk(opened(id)), configure).await, file)
}

/// Writes until the log no longer has its first entries, and returns the rows.
async fn fill(raft: &Raft<OnDisk<Table>>) -> Vec<u64> {
    let rows = Vec::from_iter(0..TAIL_ENTRIES + 100);
    for row in &rows {
        raft.write(*row).await.unwrap();
    }
    assert!(status(raft).snapshot_index.0 > TAIL_ENTRIES);
    rows
}

#[tokio::test(start_paused = true)]
async fn s12_a_restart_applies_nothing_again_and_a_new_server_gets_a_snapshot() {
    let (mut cluster, file) = start(1).await;
    let rows = fill(&cluster.leader().await.with_timeout(PATIENCE)).await;
    let restarted = cluster.restart(1).await.with_timeout(PATIENCE);
    assert_eq!(restarted.read(Table::rows).await.unwrap(), rows);
    let new = cluster.add_server().await.with_timeout(PATIENCE);
    assert_eq!(new.read(Table::rows).await.unwrap(), rows);
    assert_eq!([1, 2].map(|id| file(NodeId(id)).lock().unwrap().applied), [rows.len() as u64, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_new_database_keeps_more_than_4096_sessions_across_a_restart() {
    let (mut cluster, _) = start(1).await;
    open_sessions(&cluster.server(1), 4096).await;
    let restarted = cluster.restart(1).await;
    open_sessions(&restarted, 1).await;
    assert!(matches!(write_in_session(&restarted, 1, &7_u64).await, SessionReply::Done { .. }));
}

#[tokio::test(start_paused = true)]
async fn s12_a_server_that_compacts_its_log_flushes_its_database() {
    let (cluster, file) = start(1).await;
    fill(&cluster.leader().await.with_timeout(PATIENCE)).await;
    assert!(file(NodeId(1)).lock().unwrap().flushes > 0);
}

#[tokio::test(start_paused = true)]
async fn a1_a_database_that_replays_lost_transactions_differently_serves_nothing() {
    let (mut cluster, file) = start(1).await;
    let file = file(NodeId(1));
    cluster.server(1).with_timeout(PATIENCE).write(100).await.unwrap();
    cluster.server(1).shutdown().await.unwrap();
    *file.lock().unwrap() = File { bonus: 1, ..File::default() };
    let changed = cluster.restart(1).await;
    assert!(changed.read_local(Table::rows).await.is_err());
    assert!(matches!(changed.stopped().await, ServerError::Halted(Fault::ReplayDiffers { .. })));
    file.lock().unwrap().bonus = 0;
    assert_eq!(cluster.restart(1).await.with_timeout(PATIENCE).read(Table::rows).await.unwrap(), [100]);
}

#[tokio::test(start_paused = true)]
async fn s12_a_full_database_stops_only_its_server() {
    let (mut cluster, file) = start(3).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let full = cluster.server(next(leader.id()));
    let mut rows = full.watch(Table::rows);
    assert_eq!(rows.next().await.unwrap(), [0_u64; 0]);
    file(full.id()).lock().unwrap().is_full = true;
    leader.write(1).await.unwrap();
    let result = rows.next().await;
    assert!(matches!(result, Err(Error::Stopped(ServerError::Halted(Fault::Database(_))))), "{result:?}");
    wait_until("the others continue", async || leader.write(2).await.is_ok()).await;

    file(full.id()).lock().unwrap().is_full = false;
    let restarted = cluster.restart(full.id()).await.with_timeout(PATIENCE);
    assert_eq!(restarted.read(Table::rows).await.unwrap(), [1, 2]);
}

#[tokio::test]
async fn a6_the_reads_of_a_database_with_a_reader_run_beside_writes() {
    let file = Arc::new(Mutex::new(File { has_reader: true, ..File::default() }));
    let mut cluster = TestCluster::start(1, move || Table::on_disk(file.clone())).await;
    let raft = cluster.server(1).with_timeout(PATIENCE);
    let read = HangingRead::begin(&raft).await;
    raft.write(1).await.unwrap();
    assert_eq!(raft.read(Table::rows).await.unwrap(), [1]);
    drop(read);
    assert_eq!(cluster.restart(1).await.read_local(Table::rows).await.unwrap(), [1]);
}

#[tokio::test(start_paused = true)]
async fn d17_a_database_at_its_quota_accepts_only_deletes() {
    let file = SharedFile::default();
    let configure = |options: &mut RaftOptions| options.limits.max_state_bytes = Some(1000);
    let mut cluster = TestCluster::start_with(1, move |_| Table::on_disk(file.clone()), configure).await;
    let mut raft = cluster.server(1).with_timeout(PATIENCE);
    raft.write(1).await.unwrap();
    for _ in 0..2 {
        let result = raft.write(2).await;
        assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::QuotaExceeded { .. })))));
        raft = cluster.restart(1).await.with_timeout(PATIENCE);
    }
    raft.write(DELETE).await.unwrap();
    raft.write(3).await.unwrap();
    assert_eq!(raft.read(Table::rows).await.unwrap(), [3]);
}

#[tokio::test(start_paused = true)]
async fn s13_a_backup_of_a_database_is_restored() {
    let (cluster, _) = start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let path = dir.path().join("backup");
    let rows = fill(&leader).await;
    leader.backup(&path).await.unwrap();

    let storage = KeptStorage::default();
    let file = SharedFile::default();
    let builder = || Raft::builder(virtual_options(1, 1)).storage(storage.clone());
    builder().restore(&path, Table::on_disk(file.clone())).await.unwrap();
    let restored = builder().transport(|_| Ok(Vec::new())).start(Table::on_disk(file)).await.unwrap();
    assert_eq!(restored.with_timeout(PATIENCE).read(Table::rows).await.unwrap(), rows);
}

#[tokio::test(start_paused = true)]
async fn a5_a_database_rolls_back_and_applies_the_other_commands_once() {
    let (mut cluster, _) = start(3).await;
    let raft = cluster.leader().await.with_timeout(PATIENCE);
    let (_, panicked) = tokio::join!(raft.write(1), raft.write(PANIC));
    assert!(matches!(panicked, Err(Error::OutcomeUnknown)));
    let step = raft.stopped().await.panicked_step().unwrap();
    cluster.server(next(raft.id())).with_timeout(PATIENCE).skip(step).await.unwrap();
    cluster.restart(1).await;
    cluster.add_server().await;
    for server in (1..=4).map(|id| cluster.server(id)) {
        wait_until("the server continues", async || server.read(Table::rows).await.is_ok()).await;
        assert_eq!(server.read_local(Table::rows).await.unwrap(), [1]);
        wait_until("the status has the step", async || status(&server).skipped.steps == [step]).await;
    }
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "the lock blocks a thread of the first server")]
async fn a_dropped_cluster_that_cannot_stop_delays_no_other() {
    let (cluster, file) = start(1).await;
    cluster.leader().await;
    // To close the database, the server needs this lock.
    let file = file(NodeId(1));
    let _locked = file.lock().unwrap();
    drop(cluster);
    tokio::time::timeout(PATIENCE, start(1)).await.map(drop).unwrap();
}

#[tokio::test]
async fn a8_a_shutdown_reports_a_database_that_stays_busy() {
    let file = Arc::new(Mutex::new(File { has_reader: true, ..File::default() }));
    let configure = |options: &mut RaftOptions| options.election_timeout /= 10;
    let cluster = TestCluster::start_with(1, move |_| Table::on_disk(file.clone()), configure).await;
    let raft = cluster.server(1);
    let read = HangingRead::begin(&raft).await;
    let result = tokio::time::timeout(PATIENCE, raft.shutdown()).await;
    assert!(matches!(result, Ok(Err(ServerError::DatabaseBusy))), "{result:?}");
    drop(read);
    assert!(matches!(raft.closed().await, ServerError::ShutDown));
}

#[tokio::test(start_paused = true)]
async fn a5_an_error_of_a_database_names_its_step_which_an_option_skips() {
    let fail = async |skip| {
        let file = SharedFile::default();
        let cluster = TestCluster::start_with(1, move |_| Table::on_disk(file.clone()), |it| it.skip = skip).await;
        let raft = cluster.leader().await.with_timeout(PATIENCE);
        raft.write(INVALID).await.unwrap_err();
        cluster
    };
    let advice = fail(None).await.server(1).stopped().await.to_string();
    let step = advice.split(' ').find_map(|word| ApplyStep::parse(word.strip_prefix("RAFT_SKIP=")?)).unwrap();
    let cluster = fail(Some(step)).await;
    let raft = cluster.server(1).with_timeout(PATIENCE);
    wait_until("the server continues", async || raft.read(Table::rows).await.is_ok()).await;
    raft.write(2).await.unwrap();
    assert_eq!(raft.read(Table::rows).await.unwrap(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a5_a_database_whose_deadline_panics_continues() {
    let (mut cluster, _) = start(1).await;
    cluster.server(1).with_timeout(PATIENCE).write(ENDLESS).await.unwrap();
    let raft = cluster.restart(1).await.with_timeout(PATIENCE);
    raft.write(DELETE).await.unwrap();
    assert_eq!(raft.read(Table::rows).await.unwrap(), [0_u64; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_delete_clears_the_database_of_an_open_or_a_closed_group() {
    let host = virtual_network().start(1, &Disks::default()).await;
    for (id, is_closed) in [(1, false), (2, true)] {
        let file = SharedFile::default();
        let raft = host.create(id, [(1, 1)], Table::on_disk(file.clone())).await.unwrap();
        raft.with_timeout(PATIENCE).write(7).await.unwrap();
        if is_closed {
            raft.shutdown().await.unwrap();
        }
        host.force_delete(id).await.unwrap();
        let file = file.lock().unwrap();
        assert!(file.rows.is_empty() && file.metadata_rows.is_empty() && !file.is_open);
        assert!(!file.needs_flush, "a power failure would bring the rows back");
    }
}

#[tokio::test(start_paused = true)]
async fn a_delete_keeps_the_foreign_database_of_a_cancelled_open() {
    let host = virtual_network().start(1, &Disks::default()).await;
    let [own, foreign]: [SharedFile; 2] = Default::default();
    for (id, file) in [(1, &own), (2, &foreign)] {
        let raft = host.create(id, [(1, 1)], Table::on_disk(file.clone())).await.unwrap();
        raft.with_timeout(PATIENCE).write(7).await.unwrap();
        raft.shutdown().await.unwrap();
    }
    tokio::select! {
        biased;
        opened = host.open(1, Table::on_disk(foreign.clone())) => assert!(opened.is_err()),
        () = async {} => {}
    }
    host.force_delete(1).await.unwrap();
    assert_eq!([own, foreign].map(|file| file.lock().unwrap().rows.len()), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a9_a_delete_keeps_a_database_that_another_group_has_filled_since() {
    let host = virtual_network().start(1, &Disks::default()).await;
    let file = SharedFile::default();
    for id in [1, 2] {
        *file.lock().unwrap() = File::default();
        let raft = host.create(id, [(1, 1)], Table::on_disk(file.clone())).await.unwrap();
        raft.with_timeout(PATIENCE).write(id).await.unwrap();
        raft.shutdown().await.unwrap();
    }
    host.force_delete(1).await.unwrap();
    assert_eq!(file.lock().unwrap().rows, [2]);
}

#[tokio::test(start_paused = true)]
async fn s12_only_one_of_two_groups_gets_a_shared_database() {
    let host = virtual_network().start(1, &Disks::default()).await;
    let file = SharedFile::default();
    let create = |id: u64| host.create(id, [(1, 1)], Table::on_disk(file.clone()));
    // This database allows only one connection at a time.
    create(1).await.unwrap().shutdown().await.unwrap();
    let error = create(2).await.unwrap_err();
    assert!(matches!(error, ServerError::Start(StartError::ForeignDatabase)), "{error}");
    host.open(1, Table::on_disk(file.clone())).await.unwrap().with_timeout(PATIENCE).write(7).await.unwrap();
    host.force_delete(2).await.unwrap();
    assert_eq!(file.lock().unwrap().rows.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_delete_after_a_restart_leaves_a_database_only_on_request() {
    let disks = Disks::default();
    let start = async || virtual_network().start(1, &disks).await;
    let host = start().await;
    let [cleared, kept]: [SharedFile; 2] = Default::default();
    for (id, file) in [(1, &cleared), (2, &kept)] {
        let raft = host.create(id, [(1, 1)], Table::on_disk(file.clone())).await.unwrap();
        raft.with_timeout(PATIENCE).write(7).await.unwrap();
    }
    host.shutdown().await.unwrap();
    let host = start().await;
    assert!(matches!(host.force_delete(1).await, Err(ServerError::DatabaseUnknown { .. })));
    host.open(1, Table::on_disk(cleared.clone())).await.unwrap();
    tokio::try_join!(host.force_delete(1), host.force_delete_storage(2)).unwrap();
    assert_eq!([cleared, kept].map(|file| file.lock().unwrap().rows.len()), [0, 1]);
    assert_eq!(host.groups(), []);
}
