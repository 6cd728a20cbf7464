//! Entries and snapshots that a server cannot read (faults V1, S11).

use raft_core::error::{Fault, Refusal, StartError, StorageError};
use raft_core::internals::Batch;
use raft_core::replica::{Limits, Outcome};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{HardState, Incarnation};
use raft_core::{Bytes, Config, Configuration, Entry, LogIndex, MemStorage, NodeId, Payload, Storage, Term};

use crate::support::messages::{append_entries, message, receive};
use crate::support::servers::{Servers, replica};
use crate::support::sum::UNDECODABLE;

/// Each server has counted to 3, in the entries 2 to 4. A snapshot is due after 900 bytes, and removes the whole log.
fn cluster(size: u64) -> Servers {
    let mut servers = Servers::plain_with(size, |config, limits| {
        config.tail_entries = 0;
        limits.snapshot_every_bytes = Some(900);
    });
    servers.increment(1, 3);
    servers.run_only(&[1], 5);
    servers.notices.clear();
    servers
}

fn batch(commands: &[&[u8]]) -> Bytes {
    let mut batch = Batch::default();
    assert!(commands.iter().all(|command| batch.push(command)));
    batch.into_payload()
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry { index: LogIndex(index), term: Term(1), payload }
}

/// Each with the reason in the error.
fn unreadable_batches() -> [(Payload, &'static str); 2] {
    let whole = batch(&[&[1], &[1, 2]]);
    let cut_off = whole.slice(..whole.len() - 1);
    [
        (Payload::Command(batch(&[&[1], UNDECODABLE])), "command 1: unknown"),
        (Payload::Command(cut_off), "its last 5 bytes are not a command"),
    ]
}

#[test]
fn v1_a_command_that_cannot_be_decoded_does_not_enter_the_log() {
    let mut servers = cluster(3);
    let request = servers.submit(1, UNDECODABLE);
    servers.settle();
    assert_eq!(servers.outcomes[&request], Outcome::Refused(Refusal::Undecodable));
    assert_eq!(servers[1].status().last_index, LogIndex(4));
    assert_eq!(servers.increment(1, 1), 4);
}

#[test]
fn v1_a_server_stops_at_a_committed_entry_that_it_cannot_decode() {
    for (payload, what) in unreadable_batches() {
        let mut servers = cluster(3);
        let later = (6..30).map(|index| entry(index, Payload::Command(batch(&[&[1]]))));
        let entries = [entry(5, payload)].into_iter().chain(later).collect();
        servers.cut = Some(2);
        receive(&mut servers[2], message(1, 2, 1, append_entries((1, 4), entries, 29)));
        servers.run_only(&[2], 3);
        servers[2].create_snapshot();
        servers[2].campaign();
        servers.run_only(&[2], 3);

        let status = servers[2].status();
        let Some(Fault::Unreadable(entry)) = status.fault else { panic!("{:?}", status.fault) };
        assert_eq!((entry.index, entry.what, status.role), (LogIndex(5), what.into(), RoleName::Follower));
        assert_eq!((status.snapshot_index, status.first_index), (LogIndex(0), LogIndex(1)));
        assert_eq!(servers[2].machine().unwrap().sum, 3, "nothing of this entry or a later one is applied");
    }
}

#[test]
fn v1_a_server_does_not_start_with_a_log_that_it_cannot_decode() {
    let others = [
        (Payload::Configuration("x".into()), "not a configuration"),
        (Payload::StateDigest("x".into()), "not a state digest"),
    ];
    for (payload, what) in unreadable_batches().into_iter().chain(others) {
        let hard_state = HardState { current_term: Term(1), ..HardState::default() };
        let log = vec![entry(1, Payload::Noop), entry(2, payload)];
        let storage =
            MemStorage::new(Configuration::new([NodeId(1)]), Incarnation::UNKNOWN).with_log(hard_state, log).unwrap();
        let error = replica(Config::new(NodeId(1)), Limits::default(), storage).err();
        let Some(StartError::Unreadable(entry)) = error else { panic!("{error:?}") };
        assert_eq!((entry.index, entry.what), (LogIndex(2), what.into()));
    }
}

#[test]
fn s11_a_snapshot_that_the_state_machine_rejects_does_not_replace_the_log() {
    let mut servers = cluster(1);
    servers[1].machine().unwrap().snapshot_padding.set(1);
    // Enough for one snapshot, but not for a second attempt.
    for _ in 0..12 {
        servers.submit(1, &[1]);
        servers.run_only(&[1], 3);
    }
    assert_eq!(servers.take_notices(1), [Notice::SnapshotDiscarded("not eight bytes".into())]);
    assert_eq!((servers[1].machine().unwrap().sum, servers[1].status().first_index), (15, LogIndex(1)));

    servers[1].machine().unwrap().snapshot_padding.set(0);
    servers[1].create_snapshot();
    servers.run_only(&[1], 3);
    assert_eq!(servers[1].status().snapshot_index, LogIndex(16));
}

#[test]
fn s11_a_snapshot_that_omits_a_field_does_not_replace_the_log() {
    let mut servers = cluster(1);
    servers[1].machine().unwrap().omitted.set(1);
    servers[1].create_snapshot();
    servers.run_only(&[1], 3);
    assert!(matches!(&servers.take_notices(1)[..], [Notice::SnapshotDiscarded(why)] if why.contains("another state")));
    assert_eq!((servers[1].status().fault, servers[1].status().first_index), (None, LogIndex(1)));

    servers[1].machine().unwrap().omitted.set(0);
    servers[1].create_snapshot();
    servers.run_only(&[1], 3);
    assert_eq!(servers[1].status().snapshot_index, LogIndex(4));
}

#[test]
fn s11_a_snapshot_of_another_state_changes_neither_the_state_nor_the_log() {
    let mut servers = cluster(1);
    servers[1].machine().unwrap().snapshot_excess.set(1);
    servers[1].create_snapshot();
    let write = servers.submit(1, &[1]);
    let read = servers.query(1);
    servers.run_only(&[1], 3);
    let status = servers[1].status();
    assert_eq!((status.fault, status.first_index), (None, LogIndex(1)));
    assert!(matches!(&servers.take_notices(1)[..], [Notice::SnapshotDiscarded(why)] if why.contains("another state")));
    assert_eq!([write, read].map(|request| servers.reply(request)), ["4", "4"]);
}

#[test]
fn s11_a_snapshot_that_is_damaged_on_the_disk_does_not_replace_the_log() {
    let mut servers = cluster(1);
    let damage = StorageError::Damaged { place: "byte 7".into(), what: "invalid checksum".into() };
    servers[1].storage_mut().snapshot_error = Some(damage.clone());
    servers[1].create_snapshot();
    servers.run_only(&[1], 3);
    assert_eq!(servers.take_notices(1), [Notice::SnapshotDiscarded(damage.to_string())]);
    assert_eq!((servers[1].status().fault, servers[1].status().first_index), (None, LogIndex(1)));
    assert!(servers[1].storage_mut().inner.snapshot_chunk(LogIndex(4), 0, 8).is_err(), "its space is free again");
}
