//! The way back from a full disk or quota (fault D17). The size of the state is its sum.

use raft_core::error::Refusal;
use raft_core::message::Body;
use raft_core::replica::{Limits, Outcome};
use raft_core::status::Notice;
use raft_core::{LogIndex, NodeId, Storage};

use crate::support::servers::Servers;
use crate::support::sum::DELETE;

const FULL: Option<Refusal> = Some(Refusal::DiskFull);

/// Three servers whose state has the size 100.
fn cluster(change: impl Fn(NodeId, &mut Limits) + 'static) -> Servers {
    let mut servers = Servers::plain_with(3, move |config, limits| change(config.id, limits));
    servers.running.values().for_each(|server| server.machine().unwrap().has_size.set(true));
    assert_eq!(refusal(&mut servers, 1, &[100]), None);
    servers.run(5);
    servers
}

fn refusal(servers: &mut Servers, id: u64, command: &[u8]) -> Option<Refusal> {
    let request = servers.submit(id, command);
    servers.settle();
    match &servers.outcomes[&request] {
        Outcome::Applied { .. } => None,
        Outcome::Refused(refusal) => Some(*refusal),
        other => panic!("{other:?}"),
    }
}

fn refusals(servers: &mut Servers) -> [Option<Refusal>; 3] {
    [1, 2, 3].map(|id| refusal(servers, id, &[0]))
}

/// The log does not grow by itself afterwards.
fn await_digest_entry(servers: &mut Servers) {
    timeouts(servers, &[1, 2, 3], 4);
}

fn fill_disks(servers: &mut Servers, ids: &[u64]) {
    ids.iter().for_each(|id| servers[*id].storage_mut().growth_bytes = 100);
    servers.run(3);
}

fn timeouts(servers: &mut Servers, ids: &[u64], count: u32) {
    servers.run_only(ids, count * raft_core::Config::new(NodeId(1)).election_timeout_ticks);
}

#[test]
fn d17_the_lowest_quota_refuses_growth_on_all_servers_until_a_delete() {
    let mut servers = cluster(|id, limits| limits.max_state_bytes = Some(if id == NodeId(3) { 100 } else { 999 }));
    let exceeded = Refusal::QuotaExceeded { limit: 100 };
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_eq!(refusals(&mut servers), [Some(exceeded); 3]);
    assert_eq!(servers[2].status().growth_refusal, Some(exceeded));
    let refused = servers.submit(2, &[1]);
    let deleted = servers.submit(2, DELETE);
    let read = servers.query(1);
    servers.settle();
    assert_eq!(servers.outcomes[&refused], Outcome::Refused(exceeded));
    assert_eq!([deleted, read].map(|request| servers.reply(request)), ["0", "100"]);
    assert_eq!(refusals(&mut servers), [None; 3]);
    servers.run(3);
    assert!(servers.take_notices(2).ends_with(&[Notice::GrowthRefused(exceeded), Notice::GrowthAccepted]));
}

#[test]
fn d17_pending_commands_count_towards_the_quota() {
    let mut servers = cluster(|_, limits| limits.max_state_bytes = Some(150));
    servers.submit(1, &[0; 50]);
    assert_eq!(refusal(&mut servers, 1, &[0]), Some(Refusal::QuotaExceeded { limit: 150 }));
}

#[test]
fn d17_the_quota_of_a_stopped_server_expires() {
    let mut servers = cluster(|id, limits| limits.max_state_bytes = (id == NodeId(3)).then_some(100));
    servers.cut = Some(3);
    assert!(refusal(&mut servers, 2, &[0]).is_some());
    timeouts(&mut servers, &[1, 2], 4);
    assert_eq!(refusal(&mut servers, 2, &[0]), None);
}

#[test]
fn d17_growth_needs_a_quorum_with_space() {
    let mut servers = cluster(|_, _| ());
    fill_disks(&mut servers, &[2]);
    assert_eq!(refusals(&mut servers), [None, FULL, None]);
    servers.cut = Some(3);
    timeouts(&mut servers, &[1, 2], 2);
    assert_eq!(refusal(&mut servers, 1, &[0]), FULL, "the other follower does not respond");
    servers.cut = None;
    fill_disks(&mut servers, &[3]);
    assert_eq!(refusals(&mut servers), [FULL; 3]);
    assert!(!servers[1].status().has_free_space);
    assert_eq!(refusal(&mut servers, 2, DELETE), None);
    servers.run(9);
    assert_eq!(refusals(&mut servers), [None; 3]);
}

#[test]
fn d17_a_leader_without_space_transfers_its_leadership_only_if_that_helps() {
    let mut servers = cluster(|_, _| ());
    fill_disks(&mut servers, &[1, 2]);
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_eq!((refusals(&mut servers), servers[3].status().leader), ([FULL; 3], Some(NodeId(1))));
    servers[2].storage_mut().growth_bytes = u64::MAX;
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_ne!(servers[3].status().leader, Some(NodeId(1)));
    assert_eq!(refusals(&mut servers), [FULL, None, None]);
}

#[test]
fn d17_scarce_space_causes_one_compaction_of_the_whole_log() {
    let mut servers = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    await_digest_entry(&mut servers);
    servers[1].storage_mut().growth_bytes = 110;
    timeouts(&mut servers, &[1, 2, 3], 3);
    let status = servers[1].status();
    assert_eq!((status.snapshot_index, status.growth_refusal), (status.last_index, None));
    assert_eq!(servers[1].node().storage().first_index(), status.last_index.next());
    assert_eq!(servers[2].status().snapshot_index, LogIndex(0));
    assert_eq!(servers.take_notices(1).iter().filter(|it| it.to_string().contains("snapshot")).count(), 1);
}

#[test]
fn d17_deleting_most_data_causes_a_snapshot_for_a_follower_without_space() {
    let mut servers = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    let storage = servers[3].storage_mut();
    storage.growth_bytes = 0;
    storage.is_full = true;
    timeouts(&mut servers, &[1, 2, 3], 1);
    assert_eq!((refusal(&mut servers, 1, &[50]), refusal(&mut servers, 1, DELETE)), (None, None));
    assert_eq!(servers[3].machine().unwrap().sum, 100);
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_eq!(servers[3].machine().unwrap().sum, 0);
}

#[test]
fn d17_a_low_follower_keeps_its_space_and_catches_up_after_a_delete() {
    let mut servers = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    fill_disks(&mut servers, &[3]);
    assert_eq!(refusal(&mut servers, 1, &[50]), None);
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_eq!(servers[3].machine().unwrap().sum, 100);
    assert_eq!(refusal(&mut servers, 1, DELETE), None);
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_eq!((servers[3].machine().unwrap().sum, refusals(&mut servers)), (0, [None; 3]));
}

#[test]
fn d17_a_low_follower_accepts_entries_if_the_quorum_needs_it() {
    for quota in [None, Some(150)] {
        let mut servers = cluster(move |_, limits| limits.max_state_bytes = quota);
        fill_disks(&mut servers, &[3]);
        assert_eq!(refusal(&mut servers, 1, &[50]), None);
        servers.cut = Some(2);
        let delete = servers.submit(1, DELETE);
        timeouts(&mut servers, &[1, 3], 9);
        assert_eq!(servers.reply(delete), "0");
    }
}

#[test]
fn d17_low_followers_accept_the_entries_of_a_leader_whose_reports_are_lost() {
    let mut servers = cluster(|_, _| ());
    servers.is_lost = |message| matches!(message.body, Body::Cluster(_));
    fill_disks(&mut servers, &[2, 3]);
    assert_eq!(refusal(&mut servers, 1, &[50]), None);
}

#[test]
fn d17_a_large_entry_is_not_sent_again_and_again_to_a_follower_that_drops_it() {
    let mut servers = cluster(|_, limits| {
        limits.max_command_bytes = 9000;
        limits.max_queued_bytes = 9000;
    });
    fill_disks(&mut servers, &[3]);
    assert_eq!(refusal(&mut servers, 1, &[1; 8000]), None);
    await_digest_entry(&mut servers);
    servers.is_lost = |message| matches!(&message.body, Body::AppendEntries(it) if !it.entries.is_empty());
    timeouts(&mut servers, &[1, 2, 3], 9);
    assert_eq!(servers.undelivered.len(), 0);
    servers.is_lost = |_| false;
    servers[3].storage_mut().growth_bytes = u64::MAX;
    timeouts(&mut servers, &[1, 2, 3], 3);
    assert_eq!(servers[3].machine().unwrap().sum, 101);
}

#[test]
fn d17_a_follower_that_drops_snapshots_does_not_delay_the_compaction_of_the_leader() {
    // A snapshot is one chunk.
    let mut servers = Servers::plain_with(3, |config, limits| {
        config.tail_entries = 2;
        limits.snapshot_every_bytes = Some(700);
    });
    servers.running.values().for_each(|server| server.machine().unwrap().has_size.set(true));
    // A replica reads the size after it has applied an entry.
    servers.increment(1, 1);
    let storage = servers[3].storage_mut();
    storage.growth_bytes = 0;
    storage.free_bytes = 0;
    storage.is_full = true;
    for _ in 0..5 {
        let before = servers[1].status().snapshot_index;
        servers.increment(1, 40);
        timeouts(&mut servers, &[1, 2, 3], 1);
        assert!(servers[1].status().snapshot_index > before);
    }
}

#[test]
fn d17_a_disk_that_becomes_low_after_a_compaction_gives_up_the_tail() {
    let mut servers = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    for _ in 0..100 {
        assert_eq!(refusal(&mut servers, 1, &[255]), None);
    }
    servers.converge();
    servers[3].create_snapshot();
    servers.settle();
    assert_eq!(servers[3].status().first_index, LogIndex(1));

    // The state is so large that one more entry is not worth a snapshot by itself.
    servers.increment(1, 1);
    fill_disks(&mut servers, &[3]);
    timeouts(&mut servers, &[1, 2, 3], 2);
    let status = servers[3].status();
    assert_eq!(status.first_index, status.snapshot_index.next());
}

#[test]
fn d17_a_state_machine_without_a_size_is_not_limited() {
    let mut servers = Servers::plain_with(3, |_, limits| limits.max_state_bytes = Some(0));
    assert_eq!(refusal(&mut servers, 1, &[100]), None);
    fill_disks(&mut servers, &[1, 2, 3]);
    assert_eq!(refusals(&mut servers), [None; 3]);
}
