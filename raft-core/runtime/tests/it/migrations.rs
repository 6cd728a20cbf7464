//! Migrations that fail: in the dry run before an activation, or after it (fault V5).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use raft_core::error::{Fault, Obstacle, Refusal};
use raft_runtime::{Application, Cause, Database, Error, MetadataRow, OnDisk, Raft, Rejection, TestCluster};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::support::{PATIENCE, SHORT, status, wait_until};

/// Version 2 requires unique numbers, and doubles them. Version 3 requires that there are at most two.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Numbers<const VERSION: u32>(Vec<u64>);

impl<const VERSION: u32> Application for Numbers<VERSION> {
    /// `None` removes the last number.
    type Command = Option<u64>;
    type Reply = ();

    const VERSION: u32 = VERSION;

    fn apply(&mut self, command: Option<u64>) {
        match command {
            Some(number) => self.0.push(number),
            None => drop(self.0.pop()),
        }
    }

    fn version_of(_: &Option<u64>) -> u32 {
        1
    }

    fn migrate(&mut self, version: u32) {
        if version == 2 {
            self.0.iter_mut().for_each(|number| *number *= 2);
            assert!(BTreeSet::from_iter(&self.0).len() == self.0.len(), "a duplicate");
        } else {
            assert!(self.0.len() <= 2, "too many");
        }
    }
}

/// Three servers with these numbers in version 1, which run the release `VERSION`. Returns server 3.
async fn upgraded<const VERSION: u32>(numbers: &[u64]) -> (TestCluster<Numbers<1>>, Raft<Numbers<VERSION>>) {
    let mut cluster = TestCluster::start(3, Numbers::default).await;
    for number in numbers {
        cluster.server(1).write(Some(*number)).await.unwrap();
    }
    cluster.restart_as(1, Numbers::<VERSION>::default()).await;
    cluster.restart_as(2, Numbers::<VERSION>::default()).await;
    let raft = cluster.restart_as(3, Numbers::default()).await;
    (cluster, raft)
}

#[track_caller]
fn reason_of_dry_run(result: Result<(), Error>) -> String {
    match result {
        Err(Error::NotApplied(Rejection::DryRun { reason, .. })) => reason,
        other => panic!("not refused by the dry run: {other:?}"),
    }
}

#[track_caller]
fn obstacle(result: Result<(), Error>) -> Obstacle {
    match result {
        Err(Error::Blocked(obstacle)) => *obstacle,
        other => panic!("not blocked: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn v5_a_migration_that_panics_only_refuses_the_activation() {
    let (mut cluster, raft) = upgraded::<2>(&[1, 1]).await;
    assert_eq!(reason_of_dry_run(raft.activate(2).await), "`migrate(2)` has panicked: a duplicate");
    assert_eq!(raft.read(|numbers| numbers.0.clone()).await.unwrap(), [1, 1]);

    // The previous release still starts, and removes the duplicate.
    cluster.restart(3).await.write(None).await.unwrap();
    let raft = cluster.restart_as(3, Numbers::<2>::default()).await;
    raft.activate(2).await.unwrap();
    assert_eq!(raft.read_local(|numbers| numbers.0.clone()).await.unwrap(), [2]);
}

#[tokio::test(start_paused = true)]
async fn v5_a_dry_run_tries_each_version_up_to_the_requested_one() {
    let (_cluster, raft) = upgraded::<3>(&[1, 2, 3]).await;
    assert_eq!(reason_of_dry_run(raft.activate(3).await), "`migrate(3)` has panicked: too many");
    raft.activate(2).await.unwrap();

    // Neither an active version nor an unknown one is tried.
    raft.write(Some(6)).await.unwrap();
    raft.activate(2).await.unwrap();
    let unknown = raft.activate(4).await;
    assert!(matches!(unknown, Err(Error::NotApplied(Rejection::Refused(Refusal::UnsupportedVersion { .. })))));
    assert_eq!(reason_of_dry_run(raft.activate(3).await), "`migrate(3)` has panicked: too many");
}

#[tokio::test(start_paused = true)]
async fn v5_a_dry_run_has_the_writes_that_its_server_has_missed() {
    let (cluster, raft) = upgraded::<2>(&[1]).await;
    cluster.partition([3]);
    assert!(raft.activate(2).await.unwrap_err().is_retryable());
    cluster.server(1).write(Some(1)).await.unwrap();
    cluster.heal();
    assert_eq!(reason_of_dry_run(raft.activate(2).await), "`migrate(2)` has panicked: a duplicate");
}

#[tokio::test(start_paused = true)]
async fn v5_a_migration_that_fails_after_its_dry_run_is_reported_as_a_halt() {
    let (mut cluster, raft) = upgraded::<2>(&[1]).await;
    // An old release delays the activation, so that the duplicate follows the dry run.
    cluster.restart(1).await;
    let activation = tokio::spawn({
        let raft = raft.with_timeout(PATIENCE);
        async move { raft.activate(2).await }
    });
    tokio::time::sleep(Duration::from_secs(5)).await;
    raft.write(Some(1)).await.unwrap();
    let mut watch = raft.watch(|_| false);
    cluster.restart_as(1, Numbers::<2>::default()).await;

    let is_panic =
        |result| matches!(obstacle(result), Obstacle::Halted { fault, .. } if matches!(*fault, Fault::Panicked(_)));
    assert!(is_panic(activation.await.unwrap()));

    // No skip can end this halt, so nothing waits for one. A repeated call does not deny the activation either.
    raft.stopped().await;
    assert!(matches!(watch.wait_for(|is_done| *is_done).await, Err(Error::Stopped(_))));
    assert!(matches!(raft.leadership().await, Err(Error::Stopped(_))));
    assert!(is_panic(raft.activate(2).await));
}

/// A mistake: its clones share the number.
#[derive(Clone, Default)]
struct SharedNumber<const VERSION: u32>(Arc<Mutex<u64>>);

impl<const VERSION: u32> Serialize for SharedNumber<VERSION> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.lock().unwrap().serialize(serializer)
    }
}

impl<'de, const VERSION: u32> Deserialize<'de> for SharedNumber<VERSION> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Arc::new(Mutex::new(u64::deserialize(deserializer)?))))
    }
}

impl<const VERSION: u32> Application for SharedNumber<VERSION> {
    type Command = u64;
    type Reply = ();

    const VERSION: u32 = VERSION;

    fn apply(&mut self, number: u64) {
        *self.0.lock().unwrap() = number;
    }

    fn migrate(&mut self, _version: u32) {
        *self.0.lock().unwrap() *= 2;
    }
}

#[tokio::test(start_paused = true)]
async fn v5_a_state_that_a_dry_run_has_changed_is_rebuilt() {
    let mut cluster = TestCluster::start(1, SharedNumber::<1>::default).await;
    cluster.server(1).write(7).await.unwrap();
    let raft = cluster.restart_as(1, SharedNumber::<2>::default()).await;
    assert!(reason_of_dry_run(raft.activate(2).await).contains("has changed the original"));
    assert_eq!(raft.watch(|number| *number.0.lock().unwrap()).next().await.unwrap(), 7);
}

/// The file of a [`Table`].
#[derive(Default)]
struct File {
    committed: Content,
    /// The content that remains when the last connection is closed.
    flushed: Content,
    connections: u32,
    migrations: u32,
    /// A migration waits until its number is at most this.
    allowed_migrations: u32,
    /// A mistake: the migration does not use the transaction.
    commits_migration: bool,
}

#[derive(Clone, Default)]
struct Content {
    numbers: Numbers<2>,
    metadata_rows: BTreeMap<u32, Vec<u8>>,
}

type SharedFile = Arc<(Mutex<File>, Condvar)>;

/// Has the migration of [`Numbers`]. It cannot be opened while an earlier instance or its reader is open.
struct Table<const VERSION: u32> {
    file: SharedFile,
    transaction: Numbers<2>,
}

impl<const VERSION: u32> Table<VERSION> {
    fn on_disk(file: SharedFile) -> OnDisk<Self> {
        OnDisk::new(move || {
            let is_locked = file.0.lock().unwrap().connections > 0;
            if is_locked { Err("it is locked".into()) } else { Ok(Self::connect(&file)) }
        })
    }

    fn connect(file: &SharedFile) -> Self {
        file.0.lock().unwrap().connections += 1;
        Self { file: file.clone(), transaction: Numbers::default() }
    }

    fn file(&self) -> std::sync::MutexGuard<'_, File> {
        self.file.0.lock().unwrap()
    }

    fn numbers(&self) -> Vec<u64> {
        self.file().committed.numbers.0.clone()
    }
}

impl<const VERSION: u32> Drop for Table<VERSION> {
    fn drop(&mut self) {
        let mut file = self.file();
        file.connections -= 1;
        if file.connections == 0 {
            file.committed = file.flushed.clone();
        }
    }
}

impl<const VERSION: u32> Database for Table<VERSION> {
    type Command = Option<u64>;
    type Reply = ();

    const VERSION: u32 = VERSION;

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        Ok(self.file().committed.metadata_rows.clone().into_iter().collect())
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(false)
    }

    fn begin(&mut self) -> Result<(), Cause> {
        self.transaction = Numbers(self.numbers());
        Ok(())
    }

    fn apply(&mut self, command: Option<u64>) -> Result<(), Cause> {
        self.transaction.apply(command);
        Ok(())
    }

    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        let mut file = self.file();
        file.committed.numbers = self.transaction.clone();
        file.committed.metadata_rows.extend(metadata_rows);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Cause> {
        let mut file = self.file();
        file.flushed = file.committed.clone();
        Ok(())
    }

    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        // Like a read transaction, this keeps the file locked.
        let connection = Self::connect(&self.file);
        Ok(move |_: &mut dyn Write| {
            drop(connection);
            Ok(())
        })
    }

    fn restore(&mut self, _: &mut dyn Read, _: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        Err("no test has a second server".into())
    }

    fn clear(&mut self) -> Result<(), Cause> {
        Err("no test resets its server".into())
    }

    fn reader(&self) -> Result<Option<Self>, Cause> {
        Ok(Some(Self::connect(&self.file)))
    }

    fn checksum(&self) -> Result<u64, Cause> {
        Ok(if self.file().commits_migration { self.numbers().iter().sum() } else { 0 })
    }

    fn version_of(_: &Option<u64>) -> u32 {
        1
    }

    fn migrate(&mut self, version: u32) -> Result<(), Cause> {
        self.file().migrations += 1;
        drop(self.file.1.wait_while(self.file(), |file| file.migrations > file.allowed_migrations));
        match self.transaction.0[..] {
            [0, ..] => return Err("a zero".into()),
            _ => self.transaction.migrate(version),
        }
        if self.file().commits_migration {
            self.commit(std::iter::empty())?;
            self.flush()?;
        }
        Ok(())
    }
}

/// One server whose database has this number in version 1, and which runs the next release.
async fn upgraded_table(number: u64) -> (TestCluster<OnDisk<Table<1>>>, Raft<OnDisk<Table<2>>>, SharedFile) {
    let file = SharedFile::default();
    allow_migrations(&file, u32::MAX);
    let opened = file.clone();
    let mut cluster = TestCluster::start(1, move || Table::on_disk(opened.clone())).await;
    cluster.server(1).with_timeout(PATIENCE).write(Some(number)).await.unwrap();
    let raft = cluster.restart_as(1, Table::on_disk(file.clone())).await;
    (cluster, raft, file)
}

fn allow_migrations(file: &SharedFile, count: u32) {
    file.0.lock().unwrap().allowed_migrations = count;
    file.1.notify_all();
}

fn migrations(file: &SharedFile) -> u32 {
    file.0.lock().unwrap().migrations
}

#[tokio::test(start_paused = true)]
async fn v5_a_database_is_opened_again_with_its_reader_after_each_dry_run() {
    let (_cluster, raft, file) = upgraded_table(0).await;
    assert_eq!(reason_of_dry_run(raft.activate(2).await), "`migrate(2)` has failed: a zero");
    for command in [None, Some(1), Some(1)] {
        raft.write(command).await.unwrap();
    }
    assert_eq!(reason_of_dry_run(raft.activate(2).await), "`migrate(2)` has panicked: a duplicate");
    assert_eq!(raft.read(Table::numbers).await.unwrap(), [1, 1]);

    raft.write(None).await.unwrap();
    let (snapshot, activation) = tokio::join!(raft.snapshot(), raft.activate(2));
    snapshot.and(activation).unwrap();
    assert_eq!(raft.read_local(Table::numbers).await.unwrap(), [2]);
    assert_eq!(migrations(&file), 4, "one per dry run, and the real one");
}

#[tokio::test(start_paused = true)]
async fn v5_a_database_that_keeps_the_changes_of_a_dry_run_halts() {
    let (_cluster, raft, file) = upgraded_table(1).await;
    raft.write(Some(2)).await.unwrap();
    file.0.lock().unwrap().commits_migration = true;
    assert!(reason_of_dry_run(raft.activate(2).await).contains("must roll them back"));
    assert!(matches!(raft.read_local(Table::numbers).await, Err(Error::Stopped(_))));
}

#[tokio::test]
async fn v5_an_activation_succeeds_only_after_the_migration_of_its_server() {
    let (_cluster, raft, file) = upgraded_table(1).await;
    let patient = raft.with_timeout(PATIENCE);
    assert_eq!(patient.read(Table::numbers).await.unwrap(), [1]);

    // The dry run hangs, while the reader still serves.
    allow_migrations(&file, 0);
    wait_until("a dry run has begun", async || {
        let result = raft.with_timeout(SHORT).activate(2).await;
        assert!(matches!(result, Err(Error::NotApplied(_))), "{result:?}");
        migrations(&file) == 1
    })
    .await;
    assert!(reason_of_dry_run(raft.with_timeout(SHORT).activate(2).await).contains("has not ended in time"));
    assert_eq!(patient.read_local(Table::numbers).await.unwrap(), [1]);

    // The next dry run passes, and the real migration hangs.
    allow_migrations(&file, 2);
    let (activation, ()) = tokio::join!(patient.activate(2), async {
        wait_until("the migration has begun", async || migrations(&file) == 3 && status(&raft).version == 2).await;
        assert!(matches!(obstacle(raft.with_timeout(SHORT).activate(2).await), Obstacle::Migrating { .. }));
        allow_migrations(&file, 3);
    });
    activation.unwrap();
    assert_eq!(patient.read_local(Table::numbers).await.unwrap(), [2]);
}
