//! State machines with their own database (fault S12).

use raft_core::error::{DatabaseError, Fault, StartError};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Outcome};
use raft_core::status::Notice;
use raft_core::storage::{FormerMembership, Incarnation, LineageId, Snapshot, SnapshotMeta};
use raft_core::{Digest, LogIndex, MemStorage, NodeId, Storage};
use raft_typed::internals::{OperationId, SessionCommand, session_id};
use raft_typed::session::DIRECT_PREFIX;
use raft_typed::{OnDisk, decode, encode};

use crate::support::faulty_database::{Disk, SharedDisk, Table};
use crate::support::servers::{Servers, add, poll_and_apply};

struct Databases {
    servers: Servers<OnDisk<Table>>,
    /// By the id of the server.
    disks: [SharedDisk; 5],
    /// Number of inserted rows. Each row is its own number.
    rows: u64,
}

/// The log is compacted after about ten inserts, and keeps two entries.
const INTERVAL_BYTES: usize = 900;

impl Databases {
    fn new(snapshot_every_bytes: Option<usize>) -> Self {
        let disks: [SharedDisk; 5] = Default::default();
        let shared = disks.clone();
        let mut servers = Servers::stopped(move |id| {
            let disk = shared[id as usize].clone();
            OnDisk::new(move || Ok(disk.open(None)))
        });
        servers.configure = Box::new(move |config, limits| {
            config.tail_entries = 2;
            limits.snapshot_every_bytes = snapshot_every_bytes;
        });
        Self { servers: servers.started(), disks, rows: 0 }
    }

    fn insert(&mut self, count: u64) {
        for _ in 0..count {
            let outcome = self.servers.write(1, &insertion(self.rows));
            self.rows += 1;
            assert!(
                matches!(&outcome, Outcome::Applied { reply, .. } if decode(reply) == Ok(self.rows)),
                "{outcome:?}"
            );
        }
        self.servers.run(4);
    }

    fn insert_until_halt_of(&mut self, id: u64) {
        while !self.servers[id].is_halted() {
            assert!(self.rows < 3000, "server {id} does not halt");
            self.insert(20);
        }
    }

    /// Each running server has each row once, and has migrated once.
    #[track_caller]
    fn assert_complete(&mut self) {
        self.servers.converge();
        for id in self.servers.running.keys() {
            let data = self.disks[*id as usize].committed().data;
            assert_eq!((data.rows, data.migrations), ((0..self.rows).collect(), vec![2]), "server {id}");
        }
    }

    fn start(&mut self, id: u64, storage: MemStorage) -> Result<(), StartError> {
        self.servers.try_start(id, Some(storage), (self.servers.machine)(id), |_| ())
    }

    fn power_failure(&mut self, id: u64, transactions: usize) {
        self.disks[id as usize].power_failure(transactions);
        self.servers.restart(id);
    }

    fn snapshots(&self) -> usize {
        self.disks.iter().map(|disk| disk.lock().snapshots).sum()
    }

    fn first_index(&mut self, id: u64) -> u64 {
        self.servers[id].status().first_index.0
    }

    /// Server 3 falls behind the compacted log, and needs a snapshot. Returns its log.
    fn leave_behind(&mut self) -> MemStorage {
        self.insert(3);
        let storage = self.servers.stop(3);
        self.servers.run(20);
        self.insert(30);
        storage
    }
}

fn insertion(row: u64) -> Vec<u8> {
    [DIRECT_PREFIX, &encode(&row).unwrap()].concat()
}

#[test]
fn s12_a_restart_applies_only_the_entries_that_the_database_lacks() {
    let mut databases = Databases::new(None);
    databases.insert(10);
    for lost in [0, 3, 10] {
        let applied = databases.disks[2].lock().applied;
        databases.power_failure(2, lost);
        databases.assert_complete();
        assert_eq!(databases.disks[2].lock().applied, applied + lost);
    }
    assert_eq!(databases.snapshots(), 0);
}

#[test]
fn s12_the_log_is_compacted_only_up_to_the_flush_and_without_a_snapshot() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    for _ in 0..12 {
        databases.insert(4);
        (1..=3).for_each(|id| databases.power_failure(id, usize::MAX));
        databases.assert_complete();
    }
    assert!(databases.first_index(1) > 40);
    assert_eq!(databases.snapshots(), 0);
}

#[test]
fn s10_the_log_of_a_database_is_compacted_although_its_server_restarts_often() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    for _ in 0..10 {
        databases.insert(4);
        databases.servers.restart(3);
    }
    assert!(databases.first_index(3) > 25, "{}", databases.first_index(3));
}

#[test]
fn s12_a_snapshot_is_created_for_a_follower_that_needs_it() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let storage = databases.leave_behind();
    assert_eq!(databases.snapshots(), 0);
    databases.start(3, storage).unwrap();
    databases.assert_complete();
    assert_eq!(databases.snapshots(), 1);

    databases.power_failure(3, usize::MAX);
    databases.assert_complete();
    // The leader keeps its log for a while after a transfer.
    databases.servers.run(300);
    databases.insert(30);
    databases.servers.join(4);
    assert_eq!(databases.servers.call(4, add(4)), Outcome::Done);
    databases.assert_complete();
    assert_eq!(databases.snapshots(), 2);
}

/// The leader commits nothing in its term before the follower has the snapshot.
#[test]
fn s12_a_restarted_leader_creates_a_snapshot_for_the_follower_that_its_quorum_needs() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let storage = databases.leave_behind();
    databases.servers.stop(2);
    databases.servers.restart(1);
    databases.start(3, storage).unwrap();
    databases.assert_complete();
}

#[test]
fn s12_a_snapshot_is_created_for_a_backup_and_stays_while_the_backup_reads_it() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    databases.insert(15);
    let chunk = |databases: &mut Databases, offset| databases.servers[2].snapshot_chunk(offset, 8).unwrap().unwrap();
    let waiting = chunk(&mut databases, 0);
    assert!(waiting.data.is_empty() && !waiting.done);
    databases.servers.settle();
    let first = chunk(&mut databases, 0);
    databases.insert(30);
    let second = chunk(&mut databases, 8);
    assert_eq!((first.data.len(), second.data.len(), &second.meta), (8, 8, &first.meta));
    databases.servers.run(300);
    databases.insert(1);
    assert!(databases.servers[2].status().snapshot_index > first.meta.last_included_index);
    assert_eq!(databases.snapshots(), 1);
}

#[test]
fn s12_a_crash_between_restoring_and_installing_a_snapshot_repeats_nothing() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let old_log = databases.leave_behind();
    databases.start(3, old_log.clone()).unwrap();
    databases.assert_complete();
    databases.servers.stop(3);
    // The term is the same, so this is the log before the installation.
    databases.start(3, old_log).unwrap();
    databases.insert(2);
    databases.assert_complete();
}

#[test]
fn s12_an_io_error_halts_only_that_server_and_is_never_a_reply() {
    let mut databases = Databases::new(None);
    databases.insert(2);
    databases.disks[1].lock().is_full = true;
    assert_eq!(databases.servers.write(1, &insertion(2)), Outcome::Unknown);
    let step = format!("{}.0", databases.servers[1].node().last_applied().next());
    let advice = format!("if the step itself is the cause, restart all servers with RAFT_SKIP={step} to skip it");
    let error = DatabaseError::new(format!("the disk is full (in step {step}; {advice})"));
    assert_eq!(databases.servers[1].status().fault, Some(Fault::Database(error)));
    assert!(matches!(databases.servers.write(2, &insertion(3)), Outcome::Applied { .. }));
    assert_eq!(databases.disks[1].committed().data.rows, [0, 1]);

    databases.rows = 4;
    databases.disks[1].lock().is_full = false;
    databases.servers.restart(1);
    databases.assert_complete();
}

#[test]
fn a2_an_error_of_a_checksum_is_no_difference() {
    let mut databases = Databases::new(None);
    databases.disks[3].lock().fails_checksums = true;
    databases.insert_until_halt_of(3);
    let error = DatabaseError::new("a page is unreadable");
    assert_eq!(databases.servers[3].status().fault, Some(Fault::Database(error)));
    databases.disks[3].lock().fails_checksums = false;
    databases.servers.restart(3);
    databases.assert_complete();
}

#[test]
fn a2_a_database_with_other_data_but_the_same_replies_halts() {
    let mut databases = Databases::new(None);
    databases.insert(2);
    databases.servers.run(150);
    databases.disks[3].lock().unflushed.last_mut().unwrap().data.rows.reverse();
    databases.servers.restart(3);
    databases.servers.run_until(|servers| servers[3].is_halted());
    assert_eq!(databases.servers[1].status().fault, None);
}

#[test]
fn s12_a_server_does_not_start_with_another_database_or_one_that_is_too_old() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    databases.insert(3);
    let old = databases.disks[3].lock().clone();
    databases.insert(30);
    let own = databases.disks[3].lock().clone();
    let foreign = databases.disks[2].lock().clone();
    let storage = databases.servers.stop(3);
    let compacted = storage.snapshot_meta().unwrap().last_included_index;
    let mut start_with = |disk: Disk| {
        let content = format!("{:?}", (&disk.flushed, &disk.unflushed));
        *databases.disks[3].lock() = disk;
        let error = databases.start(3, storage.clone()).err();
        let disk = databases.disks[3].lock();
        assert_eq!(format!("{:?}", (&disk.flushed, &disk.unflushed)), content, "the database is unchanged");
        error
    };
    assert_eq!(start_with(foreign), Some(StartError::ForeignDatabase));
    assert_eq!(start_with(Disk::default()), Some(StartError::DatabaseBehind { applied: LogIndex(0), compacted }));
    assert!(matches!(start_with(old), Some(StartError::DatabaseBehind { applied, .. }) if applied > LogIndex(3)));
    assert_eq!(start_with(own), None);
    databases.assert_complete();
}

#[test]
fn s12_a_reset_clears_the_database_for_good() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    databases.insert(30);
    databases.servers.reset(3, true);
    assert!(databases.disks[3].committed().data.rows.is_empty());
    databases.servers.run_until(|servers| !servers[3].is_rejoining());
    databases.assert_complete();
    databases.power_failure(3, usize::MAX);
    databases.assert_complete();
}

#[test]
fn a9_a_reset_clears_no_database_of_another_cluster() {
    let mut databases = Databases::new(None);
    databases.insert(3);
    let rejoin =
        Some(FormerMembership { lineage: LineageId(7), was_voter: true, disk: Incarnation(3), was_reset: true });
    let started = databases.servers.try_start(4, None, (databases.servers.machine)(3), |config| config.rejoin = rejoin);
    assert_eq!(started, Err(StartError::ForeignDatabase));
    databases.assert_complete();
}

#[test]
fn c1_a_session_applies_a_repeated_write_once_across_crashes_and_restores() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let write = |databases: &mut Databases, on, command: &[u8]| match databases.servers.write(on, command) {
        Outcome::Applied { reply, .. } => reply,
        other => panic!("{other:?}"),
    };
    write(&mut databases, 1, &SessionCommand::<()>::OpenSession { client: 7, nonce: 0 }.encode());
    let request = OperationId { client: 7, session: session_id(1, 0), number: 1 };
    let command =
        [SessionCommand::Write { request, acknowledged: 0, operation: () }.encode(), encode(&0).unwrap()].concat();
    let storage = databases.servers.stop(3);
    let reply = write(&mut databases, 1, &command);
    databases.rows = 1;
    for lost in [0, 2, usize::MAX] {
        [1, 2].into_iter().for_each(|id| databases.power_failure(id, lost));
        assert_eq!(write(&mut databases, 2, &command), reply);
    }
    databases.insert(30);
    databases.start(3, storage).unwrap();
    databases.assert_complete();
    databases.servers.restart(3);
    assert_eq!(write(&mut databases, 3, &command), reply);
    databases.assert_complete();
}

#[test]
fn s10_an_abandoned_transfer_does_not_stop_the_compaction_of_a_database() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let storage = databases.servers.stop(3);
    databases.insert(3);
    // Only the leader compacts its log. It sends the first of several chunks.
    let leader_log = databases.servers.stop(1);
    databases.servers.start(1, Some(leader_log), |config| config.max_chunk_bytes = 8);
    databases.servers[1].campaign();
    databases.servers.converge();
    lead(&mut databases, 1);
    databases.servers[1].create_snapshot();
    databases.servers.is_lost = |message| matches!(&message.body, Body::InstallSnapshot(chunk) if chunk.offset > 0);
    databases.start(3, storage).unwrap();
    databases.servers.run_until(|servers| servers[3].status().snapshot_progress.is_some());
    lead(&mut databases, 2);
    databases.assert_complete();
    let status = databases.servers[3].status();
    assert_eq!((status.snapshot_index, status.snapshot_progress), (LogIndex(0), None));
    databases.insert(30);
    assert!(databases.first_index(3) > 25, "{}", databases.first_index(3));
}

fn lead(databases: &mut Databases, id: u64) {
    if databases.servers.leader() != id {
        let transfer = ClusterRequest::TransferLeadership { target: Some(NodeId(id)) };
        assert_eq!(databases.servers.call(id, transfer), Outcome::Done);
    }
}

/// More is written during each snapshot than its size.
#[test]
fn s13_a_slow_snapshot_is_not_replaced_before_its_follower_has_asked_for_it() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let storage = databases.leave_behind();
    databases.servers.run_tasks = poll_and_apply;
    databases.start(3, storage).unwrap();
    databases.servers.run(10);
    databases.insert(30);
    databases.servers.run(30);
    // The leader applies this command directly after it has installed the snapshot.
    databases.servers.submit(1, &insertion(databases.rows));
    databases.servers[1].poll();
    databases.rows += 1;
    databases.servers[1].run_tasks();
    databases.servers.run(10);
    assert_eq!(databases.snapshots(), 1);
    databases.assert_complete();
    assert!(databases.servers.notices.iter().any(|it| matches!(it, (3, Notice::SnapshotReceived { .. }))));
}

/// A full disk accepts no entries, so there is no next batch with which the log could be compacted.
#[test]
fn s10_a_compaction_that_had_to_wait_needs_no_further_entry() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    assert_eq!(databases.servers[2].snapshot_chunk(0, 8), Ok(None));
    databases.insert(30);
    assert_eq!(databases.first_index(2), 1, "a backup delays it");
    databases.servers.run(300);
    assert!(databases.first_index(2) > 15);
    databases.power_failure(2, usize::MAX);
    databases.assert_complete();
}

#[test]
fn s5_a_restored_database_with_a_wrong_digest_is_refused_at_every_start() {
    let mut databases = Databases::new(None);
    databases.insert(3);
    databases.servers[3].create_snapshot();
    databases.servers.settle();
    let storage = databases.servers.stop(3);
    let meta = SnapshotMeta { state: Some(Digest([7; 32])), ..storage.snapshot_meta().unwrap() };
    let state = storage.snapshot_chunk(meta.last_included_index, 0, usize::MAX).unwrap();
    let forged = MemStorage::new(meta.configuration.clone(), Incarnation::UNKNOWN)
        .with_snapshot(storage.hard_state().unwrap(), Snapshot { meta, state })
        .unwrap();
    *databases.disks[3].lock() = Disk::default();
    for attempt in 0..2 {
        let error = databases.start(3, forged.clone()).err();
        assert!(matches!(error, Some(StartError::Snapshot { .. })), "{attempt}: {error:?}");
    }
}

#[test]
fn s12_a_snapshot_that_fails_is_repeated_after_a_pause() {
    let mut databases = Databases::new(Some(INTERVAL_BYTES));
    let storage = databases.leave_behind();
    databases.disks[1].lock().is_full = true;
    databases.start(3, storage).unwrap();
    databases.servers.run(100);
    assert_eq!(databases.servers.count(1, &Notice::SnapshotDiscarded("the disk is full".into())), 1);
    assert!(databases.servers[1].snapshot_chunk(0, 8).is_err(), "a backup does not wait for it");
    databases.disks[1].lock().is_full = false;
    databases.assert_complete();
    assert_eq!(databases.servers.leader(), 1);
}
