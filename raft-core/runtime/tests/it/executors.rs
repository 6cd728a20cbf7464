//! The builder, the handle and the host work without a Tokio runtime.

use pollster::block_on;
use raft_core::Message;
use raft_runtime::{Raft, RaftOptions};

use crate::backups::Database;
use crate::hosts::{Disks, Network};
use crate::support::{Command, Journal, PATIENCE, journal};

#[test]
fn a_server_is_imported_backed_up_and_restored_without_tokio() {
    block_on(async {
        let builder = |storage: &Database| Raft::builder(options()).storage(storage.clone());
        let start = |storage| builder(storage).transport(|_| Ok(Vec::<Message>::new())).start(Journal::default());
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup");

        let imported = Database::default();
        builder(&imported).import(Journal(vec![1])).await.unwrap();
        let raft = start(&imported).await.unwrap().with_timeout(PATIENCE);
        raft.write(Command::Push(2)).await.unwrap();
        raft.backup(&backup).await.unwrap();
        raft.shutdown().await.unwrap();

        let restored = Database::default();
        builder(&restored).restore(&backup, Journal::default()).await.unwrap();
        let raft = start(&restored).await.unwrap();
        assert_eq!(journal(&raft).await, [1, 2]);
        raft.shutdown().await.unwrap();
    });
}

#[test]
fn a_group_is_created_deleted_and_restored_without_tokio() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup");
        let host = Network::new(options()).start(1, &Disks::default()).await;

        let raft = host.create(7, [(1, 1)], Journal::default()).await.unwrap().with_timeout(PATIENCE);
        raft.write(Command::Push(1)).await.unwrap();
        raft.backup(&backup).await.unwrap();
        host.force_delete(7).await.unwrap();

        let raft = host.restore(7, &backup, Journal::default(), &[]).await.unwrap();
        assert_eq!(journal(&raft).await, [1]);
        host.shutdown().await.unwrap();
    });
}

fn options() -> RaftOptions {
    RaftOptions::new(1, [(1, 1)])
}
