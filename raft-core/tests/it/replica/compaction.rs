//! Log compaction by replicas: automatically, on request, and with a snapshot of the leader.

use raft_core::error::{Fault, PeerFault, RestoreError, StartError};
use raft_core::internals::force_new_cluster;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Limits, Outcome, RequestId};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{Incarnation, Snapshot, SnapshotChunk, SnapshotMeta};
use raft_core::{
    Bytes, Config, Configuration, Digest, Entry, LogIndex, MemStorage, Message, NodeId, Replica, StateMachine,
    Storage as _, Term,
};

use crate::support::cluster::digest;
use crate::support::messages::receive;
use crate::support::servers::{Servers, poll_and_run, replica};
use crate::support::single_node::meta;
use crate::support::sum::Sum;

#[test]
fn automatic_snapshots_limit_the_length_of_the_log() {
    let mut servers = Servers::compacting();
    assert_eq!(servers.increment(1, 100), 100);
    servers.run(5);
    for server in servers.running.values() {
        let status = server.status();
        let held = status.last_index.0 + 1 - status.first_index.0;
        // An entry costs 29 bytes, so a snapshot is due after 11 entries.
        assert!(held <= 2 + 11, "{status:?}");
        assert_eq!((status.last_applied, server.machine().unwrap().sum), (LogIndex(101), 100));
    }
}

#[test]
fn a_follower_that_missed_many_small_entries_needs_no_snapshot_even_from_a_restarted_leader() {
    let mut servers = Servers::plain(3);
    let storage = servers.stop(3);
    servers.increment(1, 5000);
    for id in [1, 2] {
        servers.restart(id);
        servers.run_until(|servers| servers[id].machine().unwrap().sum == 5000);
        servers[id].create_snapshot();
        servers.run_until(|servers| servers[id].status().snapshot_index > LogIndex(5000));
    }

    servers.start(3, Some(storage), |_| ());
    servers.run_until(|servers| servers[3].machine().unwrap().sum == 5000);
    assert_eq!(servers[3].status().snapshot_index, LogIndex(0));

    // An empty server doesn't replay the whole history, although all of it would fit into the tail.
    servers.start(4, Some(MemStorage::new(Configuration::new([]), Incarnation::UNKNOWN)), |_| ());
    servers.call(servers.leader(), ClusterRequest::AddLearner { id: NodeId(4), address: String::new() });
    servers.run_until(|servers| servers[4].machine().is_some_and(|machine| machine.sum == 5000));
    assert!(servers[4].status().snapshot_index > LogIndex(5000));
}

#[test]
fn s10_the_tail_stays_close_to_its_limit_although_the_server_restarts_often() {
    const TAIL_BYTES: usize = 4000;
    let mut servers = Servers::plain_with(3, |config, _| config.tail_bytes = TAIL_BYTES);
    servers.increment(1, 100);
    for _ in 0..10 {
        // Each run of server 3 appends much less than the limit.
        servers.restart(3);
        servers.increment(1, 10);
        servers.converge();
        servers[3].create_snapshot();
        servers.settle();

        let storage = servers[3].node().storage();
        let kept = storage.entries(storage.first_index(), storage.last_index(), usize::MAX).unwrap();
        let bytes: usize = kept.iter().map(Entry::counted_bytes).sum();
        assert!((TAIL_BYTES * 7 / 8..=TAIL_BYTES).contains(&bytes), "{bytes} bytes");
    }
}

#[test]
fn a_restarted_server_restores_its_snapshot_and_applies_the_rest() {
    let mut servers = Servers::compacting();
    servers.increment(1, 30);
    let status = servers[2].status();
    assert!(status.snapshot_index.0 > 10 && status.snapshot_index < status.last_index, "{status:?}");
    let covered = status.snapshot_index.0 - 1;
    servers.restart(2);
    let again = &servers[2];
    assert_eq!((again.machine().unwrap().sum, again.status().last_applied.0), (covered, covered + 1));
    servers.run(10);
    assert_eq!(
        (servers[2].machine().unwrap().sum, servers[2].status().last_applied),
        (30, LogIndex(32)),
        "with a digest"
    );
}

#[test]
fn the_survivor_of_a_lost_majority_can_continue_alone() {
    let mut servers = Servers::compacting();
    servers.increment(1, 30);
    servers.run(5);
    let mut storage = servers[2].storage_mut().inner.clone().reopen();
    let last = storage.last_index();
    assert_eq!(force_new_cluster(&mut storage, NodeId(2), "db2:1", 7, std::time::Duration::ZERO), Ok(Some(last)));
    storage.persisted().unwrap();
    let mut storage = storage.reopen();
    assert_eq!(
        force_new_cluster(&mut storage, NodeId(2), "db2:1", 8, std::time::Duration::ZERO),
        Ok(None),
        "it is already alone"
    );
    let mut alone = replica(Config::new(NodeId(2)), Limits::default(), storage.reopen()).unwrap();
    alone.campaign();
    poll_and_run(&mut alone);
    alone.submit(RequestId(1), &[1]);
    poll_and_run(&mut alone);
    let Outcome::Applied { reply, .. } = alone.next_reply().unwrap().outcome else { panic!() };
    assert_eq!((reply, alone.status().configuration.members()), (Bytes::from("31"), vec![NodeId(2)]));
}

#[test]
fn s6_a_snapshot_replaces_the_state_of_a_lagging_server() {
    let mut servers = Servers::compacting();
    servers.increment(1, 5);
    servers.run(5);
    servers.cut = Some(3);
    servers.increment(1, 40);
    assert_eq!(servers[3].machine().unwrap().sum, 5);
    servers.cut = None;
    servers.run(10);
    assert_eq!(servers[3].machine().unwrap().sum, 45, "the state is replaced, not merged");
    let status = servers[3].status();
    assert!(status.snapshot_index > LogIndex(6) && status.last_applied == servers[1].status().last_index, "{status:?}");
    // The server counts towards a quorum again.
    servers.cut = Some(2);
    assert_eq!(servers.increment(1, 1), 46);
}

#[test]
fn a_snapshot_transfer_succeeds_although_new_snapshots_are_due_meanwhile() {
    let mut servers = Servers::compacting();
    servers.increment(1, 3);
    servers.cut = Some(3);
    servers.increment(1, 42);
    // From now on, the link to server 3 delivers one message per tick.
    servers.undelivered.clear();
    let installed = |servers: &Servers| servers[3].status().snapshot_index;
    assert_eq!(installed(&servers), LogIndex(0));
    for round in 0..60 {
        for _ in 0..15 {
            servers.submit(1, &[1]);
            servers.settle();
        }
        servers[1].tick();
        if let Some(message) = servers.undelivered.pop_front() {
            servers.deliver(message);
        }
        servers.settle();
        if installed(&servers) > LogIndex(0) {
            return assert!(round > 3, "the transfer took longer than the time between two snapshots");
        }
    }
    panic!("{:?}", servers[1].status());
}

#[test]
fn s7_a_request_that_a_snapshot_does_not_cover_is_sent_again() {
    let mut servers = Servers::compacting();
    servers.cut = Some(1);
    let waiting = servers.submit(1, &[100]);
    servers.settle();
    servers.run_only(&[2, 3], 40);
    let leader = if servers[2].status().role == RoleName::Leader { 2 } else { 3 };
    assert_eq!(servers.increment(leader, 40), 40);
    assert_eq!(servers.outcomes.get(&waiting), None);
    servers.cut = None;
    servers.run(20);
    assert_eq!(servers.reply(waiting), "140");
    assert_eq!(servers[1].machine().unwrap().sum, 140);
    assert!(servers[1].status().snapshot_index > LogIndex(2));
}

#[test]
fn a_snapshot_can_be_requested() {
    let mut servers = Servers::plain_with(1, |config, _| config.tail_entries = 0);
    servers.increment(1, 3);
    servers[1].create_snapshot();
    servers.settle();
    assert_eq!(servers[1].status().snapshot_index, LogIndex(4));
    let installed = Notice::SnapshotInstalled { index: LogIndex(4), first_index: LogIndex(5) };
    assert_eq!(servers.take_notices(1).pop(), Some(installed));
    servers[1].create_snapshot();
    let refused = Notice::SnapshotRefused(raft_core::error::Refusal::Unchanged);
    assert_eq!(servers.take_notices(1).pop(), Some(refused));
    assert_eq!(servers.increment(1, 1), 4);
}

/// A storage with a snapshot of entry 50.
fn with_snapshot(state: &[u8], digest: Digest) -> MemStorage {
    let snapshot = Snapshot { meta: SnapshotMeta { state: Some(digest), ..meta(50, 9) }, state: state.to_vec().into() };
    MemStorage::new(snapshot.meta.configuration.clone(), Incarnation::UNKNOWN)
        .with_snapshot(
            raft_core::storage::HardState { current_term: Term(9), ..raft_core::storage::HardState::default() },
            snapshot,
        )
        .unwrap()
}

/// A whole snapshot in one chunk, from the leader of term 9.
fn forged(state: &'static [u8], digest: Digest) -> Message {
    let meta = SnapshotMeta { state: Some(digest), ..meta(50, 9) };
    let chunk = SnapshotChunk { meta, offset: 0, data: state.into(), done: true };
    Message::new(NodeId(1), NodeId(3), Term(9), Body::InstallSnapshot(chunk.into()))
}

#[test]
fn s5_an_invalid_snapshot_is_dropped_and_one_with_a_wrong_digest_halts_the_server() {
    let mut servers = Servers::compacting();
    servers.increment(1, 3);
    servers.run(5);
    receive(&mut servers[3], forged(b"short", Sum::default().digest()));
    poll_and_run(&mut servers[3]);
    let dropped = Notice::MessageDropped { from: NodeId(1), reason: PeerFault::InvalidSnapshot };
    let reason = Sum::default().restore(&mut b"short"[..].into()).unwrap_err().what;
    let notices = servers.take_notices(3);
    assert!(notices.ends_with(&[Notice::SnapshotNotRestored { index: LogIndex(50), reason }, dropped]), "{notices:?}");
    assert_eq!((servers[3].machine().unwrap().sum, servers[3].status().snapshot_index), (3, LogIndex(0)));
    // The state 7 with the digest of the state 0.
    receive(&mut servers[3], forged(&[7, 0, 0, 0, 0, 0, 0, 0], Sum::default().digest()));
    poll_and_run(&mut servers[3]);
    let fault = Fault::SnapshotDigest { index: LogIndex(50) };
    assert_eq!(servers.take_notices(3).pop(), Some(Notice::Halted(fault)));
    // The snapshot was not installed, so a restart restores the previous state.
    servers.restart(3);
    let again = &servers[3];
    assert_eq!((again.status().snapshot_index, again.status().last_index), (LogIndex(0), LogIndex(4)));
}

#[test]
fn p8_a_restore_that_fails_after_discarding_the_state_allows_no_read_and_halts_the_server() {
    let mut servers = Servers::compacting();
    servers.increment(1, 3);
    servers.run(5);
    let server = &mut servers[3];
    server.machine().unwrap().discards_state.set(true);
    receive(server, forged(b"short", Sum::default().digest()));
    server.poll();
    let task = server.take_task().unwrap().run(&mut |request| server.serve(request));
    assert!(matches!(&task, raft_core::replica::Task::Machine(task) if task.is_state_unverified()));
    server.finish_task(task);
    assert!(server.is_halted());
}

#[test]
fn a_server_does_not_start_from_a_snapshot_that_cannot_be_restored() {
    let start = |state: &[u8]| {
        replica(Config::new(NodeId(3)), Limits::default(), with_snapshot(state, Sum::default().digest())).err()
    };
    let error = RestoreError::new("not eight bytes");
    assert_eq!(start(b"short"), Some(StartError::Snapshot { index: LogIndex(50), error }));
    let error = RestoreError::new("the restored state has another digest");
    assert_eq!(start(&[7, 0, 0, 0, 0, 0, 0, 0]), Some(StartError::Snapshot { index: LogIndex(50), error }));
}

/// Its state consists of this number of zero bytes, and its digest contains the number.
#[derive(Default)]
struct LargeMachine(usize);

impl StateMachine for LargeMachine {
    fn apply(&mut self, _: &Position, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, vec![0; self.0])
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        self.0 = snapshot.remaining()?.len();
        Ok(())
    }
    fn digest(&self) -> Digest {
        digest(self.0.to_le_bytes())
    }
}

#[test]
fn a_large_state_is_read_completely() {
    // The replica reads it in chunks of one MiB.
    for bytes in [(1 << 20) - 1, 1 << 20, (1 << 20) + 1, 2 << 20] {
        let storage = with_snapshot(&vec![0; bytes], LargeMachine(bytes).digest());
        let replica = Replica::new(
            crate::support::servers::booted(Config::new(NodeId(3))),
            Limits::default(),
            storage,
            Vec::<Message>::new(),
            LargeMachine(0),
        )
        .unwrap();
        assert_eq!(replica.machine().unwrap().0, bytes);
    }
}
