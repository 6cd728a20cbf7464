//! Local and remote backups of a server in trouble, with and without a fresh state.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::{Bytes, Digest, LogIndex, NodeId, StateMachine};
use raft_net_tcp::{BackupError, BackupInfo, Client, Raft, RaftOptions, Raw, Tcp, TcpOptions};

use crate::cluster::{PATIENCE, within};
use crate::disk::Disk;

/// Counts its commands. With `FRESH`, its backups have only that number.
#[derive(Clone, Default)]
struct Tally<const FRESH: bool>(u8);

impl<const FRESH: bool> StateMachine for Tally<FRESH> {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        self.0 += 1;
        assert!(command != b"panic");
        Bytes::new()
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, [self.0])
    }
    fn backup(&self) -> Option<(Digest, FrozenState)> {
        if FRESH { Some((self.digest(), self.snapshot())) } else { None }
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        self.0 = snapshot.bytes(1)?[0];
        Ok(())
    }
    fn digest(&self) -> Digest {
        Digest([self.0; 32])
    }
}

/// Starts a server, and writes one command.
async fn start<const FRESH: bool>(disk: Disk) -> Raft<Raw<Tally<FRESH>>> {
    let builder = Raft::builder(RaftOptions::new(1, [(1, "127.0.0.1:0")])).storage(disk);
    let builder = builder.transport(|inbox| Tcp::new(TcpOptions::default()).open(inbox));
    let raft = builder.start(Raw(Tally::default())).await.unwrap();
    raft.with_timeout(PATIENCE).write(b"secret".into()).await.unwrap();
    raft
}

/// Checks that a local, a remote and a streamed backup all have the effect of that command, and that the log stays as
/// it is.
async fn check_backups<const FRESH: bool>(raft: &Raft<Raw<Tally<FRESH>>>, may_be_old: bool) {
    let dir = tempfile::tempdir().unwrap();
    let [local, remote, streamed] = ["local", "remote", "streamed"].map(|name| dir.path().join(name));
    let address: std::net::SocketAddr = raft.address().unwrap().parse().unwrap();
    // The client looks for a server that can read until its deadline.
    let deadline = if may_be_old { Duration::from_secs(3) } else { PATIENCE };
    let client = Client::new([(NodeId(1), address)], within(deadline));
    let results = [
        raft.backup(&local).await,
        client.backup(&remote).await,
        client.backup_to(std::fs::File::create(&streamed).unwrap()).await,
    ];

    for (path, result) in [local, remote, streamed].into_iter().zip(results) {
        let info = match result {
            Ok(info) if !may_be_old => info,
            Err(BackupError::MayBeOld(info)) if may_be_old => *info,
            result => panic!("{path:?}: {result:?}"),
        };
        assert_eq!((info.may_be_old, &info), (may_be_old, &BackupInfo::verify(&path).unwrap()));
        assert_eq!(BackupInfo::replay(&path, Tally::<FRESH>::default()).unwrap().0, 1);
        let has_command = String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains("secret");
        assert_eq!(has_command, !FRESH);
    }
    assert_eq!(raft.status().borrow().as_ref().unwrap().snapshot_index, LogIndex(0));
}

async fn back_up_after_a_panic<const FRESH: bool>() {
    let raft = start::<FRESH>(Disk::default()).await;
    raft.write(b"panic".into()).await.unwrap_err();
    let before_panic = raft.stopped().await.panicked_step().unwrap().index.prev();
    let mut status = raft.status();
    drop(status.wait_for(|status| status.as_ref().is_some_and(|it| it.last_applied == before_panic)).await.unwrap());
    check_backups(&raft, true).await;
}

#[tokio::test]
async fn a_backup_after_a_panic_ends_before_its_entry() {
    tokio::join!(back_up_after_a_panic::<false>(), back_up_after_a_panic::<true>());
}

#[tokio::test]
async fn a_fresh_state_is_saved_from_a_full_disk() {
    let disk = Disk::default();
    let raft = start::<true>(disk.clone()).await;
    disk.is_full.store(true, Ordering::Relaxed);
    check_backups(&raft, false).await;
}
