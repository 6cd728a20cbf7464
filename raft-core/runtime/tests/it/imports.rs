//! Existing data become the state of a new cluster, and no start destroys them (fault A9).

use raft_core::error::StartError;
use raft_runtime::{Application, BackupError, Raft, Replicated, ServerError};
use serde::{Deserialize, Serialize};

use crate::backups::Database as Log;
use crate::databases::{SharedFile, Table};
use crate::support::virtual_options;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Notes {
    text: String,
    migrations: Vec<u32>,
    /// A snapshot loses this field.
    #[serde(skip_deserializing)]
    unread: u64,
}

impl Application for Notes {
    type Command = ();
    type Reply = ();

    const VERSION: u32 = 2;

    fn apply(&mut self, (): ()) {}

    fn migrate(&mut self, version: u32) {
        self.migrations.push(version);
    }
}

async fn import(log: &Log, existing: impl Replicated) -> Result<(), BackupError> {
    Raft::builder(virtual_options(1, 3)).storage(log.clone()).import(existing).await
}

async fn start<A: Replicated>(log: &Log, initial: A) -> Result<Raft<A>, ServerError> {
    Raft::builder(virtual_options(1, 3)).storage(log.clone()).transport(|_| Ok(Vec::new())).start(initial).await
}

/// Imports with a log that fails after this number of commits, and then again. Returns `None` if they were enough.
async fn import_twice<A: Replicated>(commits: u32, existing: impl Fn() -> A) -> Option<Log> {
    let log = Log::default();
    *log.commits_left.lock().unwrap() = Some(commits);
    if import(&log, existing()).await.is_ok() {
        assert!(commits >= 6, "the import takes only {commits} commits");
        return None;
    }
    *log.commits_left.lock().unwrap() = None;
    import(&log, existing()).await.unwrap();
    Some(log)
}

fn existing_file() -> SharedFile {
    let file = SharedFile::default();
    file.lock().unwrap().rows = vec![1, 2];
    file
}

#[tokio::test(start_paused = true)]
async fn a9_a_start_on_existing_data_is_refused_and_changes_nothing() {
    let log = Log::default();
    let file = existing_file();
    let error = start(&log, Table::on_disk(file.clone())).await.unwrap_err();
    assert!(matches!(error, ServerError::Start(StartError::UnreplicatedData)), "{error}");
    assert!(log.values.lock().unwrap().is_empty());
    let file = file.lock().unwrap();
    assert!(file.rows == [1, 2] && file.metadata_rows.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a9_the_import_of_a_database_can_be_repeated_after_each_write() {
    for commits in 0.. {
        let file = existing_file();
        let Some(log) = import_twice(commits, || Table::on_disk(file.clone())).await else { return };
        let raft = start(&log, Table::on_disk(file)).await.unwrap();
        raft.write(3).await.unwrap();
        assert_eq!(raft.read(Table::rows).await.unwrap(), [1, 2, 3], "after {commits} commits");
    }
}

#[tokio::test(start_paused = true)]
async fn a9_an_import_flushes_the_database() {
    let file = existing_file();
    import(&Log::default(), Table::on_disk(file.clone())).await.unwrap();
    assert!(!file.lock().unwrap().needs_flush);
}

#[tokio::test(start_paused = true)]
async fn a9_the_import_of_a_large_state_can_be_repeated_and_migrates_it_once() {
    let existing = Notes { text: "x".repeat(3 << 20), ..Notes::default() };
    let migrated = Notes { migrations: vec![2], ..existing.clone() };
    for commits in 0.. {
        let Some(log) = import_twice(commits, || existing.clone()).await else { return };
        let raft = start(&log, Notes::default()).await.unwrap();
        raft.write(()).await.unwrap();
        assert!(raft.read(|notes| *notes == migrated).await.unwrap(), "after {commits} commits");
    }
}

#[tokio::test(start_paused = true)]
async fn a9_a_state_that_its_snapshot_would_change_is_not_imported() {
    let log = Log::default();
    assert!(matches!(import(&log, Notes { unread: 1, ..Notes::default() }).await, Err(BackupError::Snapshot(_))));
    assert!(matches!(start(&log, Notes::default()).await, Err(ServerError::RestoreInterrupted)));
}

#[tokio::test(start_paused = true)]
async fn a9_an_import_takes_neither_an_empty_database_nor_that_of_a_cluster() {
    let log = Log::default();
    let used = existing_file();
    import(&log, Table::on_disk(used.clone())).await.unwrap();
    assert!(matches!(import(&log, Table::on_disk(used.clone())).await, Err(BackupError::NotEmpty)));
    let raft = start(&log, Table::on_disk(used.clone())).await.unwrap();
    raft.write(3).await.unwrap();
    raft.shutdown().await.unwrap();

    for (file, expected) in [(SharedFile::default(), StartError::NothingToImport), (used, StartError::ForeignDatabase)]
    {
        let other_log = Log::default();
        let error = import(&other_log, Table::on_disk(file)).await.unwrap_err();
        assert!(matches!(&error, BackupError::Server(ServerError::Start(found)) if *found == expected), "{error}");
        assert!(other_log.values.lock().unwrap().is_empty());
    }
}
