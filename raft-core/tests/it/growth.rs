//! The way back from a full disk or quota (fault D17). The size of the state is its sum.

use raft_core::{Body, Limits, LogIndex, NodeId, Notice, Outcome, Refusal, Storage};

use crate::replica_cluster::{DELETE, ReplicaCluster, add, notices};

const FULL: Option<Refusal> = Some(Refusal::DiskFull);

/// Three servers whose state has the size 100.
fn cluster(change: impl Fn(NodeId, &mut Limits)) -> ReplicaCluster {
    let mut cluster = ReplicaCluster::with(3, |config, limits| change(config.id, limits));
    cluster.servers.iter().for_each(|server| server.machine().has_size.set(true));
    assert_eq!(refusal(&mut cluster, 1, &[100]), None);
    cluster.ticks(&[1, 2, 3], 5);
    cluster
}

fn refusal(cluster: &mut ReplicaCluster, id: u32, command: &[u8]) -> Option<Refusal> {
    let request = cluster.submit(id, command);
    cluster.settle();
    match &cluster.outcomes[&request] {
        Outcome::Applied { .. } => None,
        Outcome::Refused(refusal) => Some(*refusal),
        other => panic!("{other:?}"),
    }
}

fn refusals(cluster: &mut ReplicaCluster) -> [Option<Refusal>; 3] {
    [1, 2, 3].map(|id| refusal(cluster, id, &[0]))
}

fn fill_disks(cluster: &mut ReplicaCluster, ids: &[usize]) {
    ids.iter().for_each(|id| cluster.servers[id - 1].storage_mut().growth_bytes = 100);
    cluster.ticks(&[1, 2, 3], 3);
}

fn timeouts(cluster: &mut ReplicaCluster, ids: &[u32], count: u32) {
    cluster.ticks(ids, count * raft_core::Config::new(NodeId(1)).election_timeout_ticks);
}

#[test]
fn d17_the_lowest_quota_refuses_growth_on_all_servers_until_a_delete() {
    let mut cluster = cluster(|id, limits| limits.max_state_bytes = Some(if id == NodeId(3) { 100 } else { 999 }));
    let exceeded = Refusal::QuotaExceeded { limit: 100 };
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_eq!(refusals(&mut cluster), [Some(exceeded); 3]);
    assert_eq!(cluster.servers[1].status().growth_refusal, Some(exceeded));
    let (refused, deleted, read) = (cluster.submit(2, &[1]), cluster.submit(2, DELETE), cluster.query(1));
    cluster.settle();
    assert_eq!(cluster.outcomes[&refused], Outcome::Refused(exceeded));
    assert_eq!([deleted, read].map(|request| cluster.reply(request)), ["0", "100"]);
    assert_eq!(refusals(&mut cluster), [None; 3]);
    cluster.ticks(&[1, 2, 3], 3);
    assert!(notices(&mut cluster.servers[1]).ends_with(&[Notice::GrowthRefused(exceeded), Notice::GrowthAccepted]));
}

#[test]
fn d17_pending_commands_count_towards_the_quota() {
    let mut cluster = cluster(|_, limits| limits.max_state_bytes = Some(150));
    cluster.submit(1, &[0; 50]);
    assert_eq!(refusal(&mut cluster, 1, &[0]), Some(Refusal::QuotaExceeded { limit: 150 }));
}

#[test]
fn d17_the_quota_of_a_stopped_server_expires() {
    let mut cluster = cluster(|id, limits| limits.max_state_bytes = (id == NodeId(3)).then_some(100));
    cluster.cut = Some(3);
    assert!(refusal(&mut cluster, 2, &[0]).is_some());
    timeouts(&mut cluster, &[1, 2], 4);
    assert_eq!(refusal(&mut cluster, 2, &[0]), None);
}

#[test]
fn d17_growth_needs_a_quorum_with_space() {
    let mut cluster = cluster(|_, _| ());
    fill_disks(&mut cluster, &[2]);
    assert_eq!(refusals(&mut cluster), [None, FULL, None]);
    cluster.cut = Some(3);
    timeouts(&mut cluster, &[1, 2], 2);
    assert_eq!(refusal(&mut cluster, 1, &[0]), FULL, "the other follower does not respond");
    cluster.cut = None;
    fill_disks(&mut cluster, &[3]);
    assert_eq!(refusals(&mut cluster), [FULL; 3]);
    assert!(!cluster.servers[0].status().has_free_space);
    assert_eq!(refusal(&mut cluster, 2, DELETE), None);
    cluster.ticks(&[1, 2, 3], 9);
    assert_eq!(refusals(&mut cluster), [None; 3]);
}

#[test]
fn d17_a_leader_without_space_transfers_its_leadership_only_if_that_helps() {
    let mut cluster = cluster(|_, _| ());
    fill_disks(&mut cluster, &[1, 2]);
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_eq!((refusals(&mut cluster), cluster.servers[2].status().leader), ([FULL; 3], Some(NodeId(1))));
    cluster.servers[1].storage_mut().growth_bytes = u64::MAX;
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_ne!(cluster.servers[2].status().leader, Some(NodeId(1)));
    assert_eq!(refusals(&mut cluster), [FULL, None, None]);
}

#[test]
fn d17_scarce_space_causes_one_compaction_of_the_whole_log() {
    let mut cluster = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    cluster.servers[0].storage_mut().growth_bytes = 110;
    timeouts(&mut cluster, &[1, 2, 3], 3);
    let status = cluster.servers[0].status();
    assert_eq!((status.snapshot_index, status.growth_refusal), (status.last_index, None));
    assert_eq!(cluster.servers[0].node().storage().first_index(), status.last_index.next());
    assert_eq!(cluster.servers[1].status().snapshot_index, LogIndex(0));
    assert_eq!(notices(&mut cluster.servers[0]).iter().filter(|it| it.to_string().contains("snapshot")).count(), 1);
}

#[test]
fn d17_deleting_most_data_causes_a_snapshot_for_a_follower_without_space() {
    let mut cluster = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    let storage = cluster.servers[2].storage_mut();
    (storage.growth_bytes, storage.is_full) = (0, true);
    timeouts(&mut cluster, &[1, 2, 3], 1);
    assert_eq!((refusal(&mut cluster, 1, &[50]), refusal(&mut cluster, 1, DELETE)), (None, None));
    assert_eq!(cluster.servers[2].machine().sum, 100);
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_eq!(cluster.servers[2].machine().sum, 0);
}

#[test]
fn d17_a_low_follower_keeps_its_space_and_catches_up_after_a_delete() {
    let mut cluster = cluster(|_, limits| limits.snapshot_every_bytes = Some(1 << 20));
    fill_disks(&mut cluster, &[3]);
    assert_eq!(refusal(&mut cluster, 1, &[50]), None);
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_eq!(cluster.servers[2].machine().sum, 100);
    assert_eq!(refusal(&mut cluster, 1, DELETE), None);
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_eq!((cluster.servers[2].machine().sum, refusals(&mut cluster)), (0, [None; 3]));
}

#[test]
fn d17_a_low_follower_accepts_entries_if_the_quorum_needs_it() {
    for quota in [None, Some(150)] {
        let mut cluster = cluster(|_, limits| limits.max_state_bytes = quota);
        fill_disks(&mut cluster, &[3]);
        assert_eq!(refusal(&mut cluster, 1, &[50]), None);
        cluster.cut = Some(2);
        let delete = cluster.submit(1, DELETE);
        timeouts(&mut cluster, &[1, 3], 9);
        assert_eq!(cluster.reply(delete), "0");
    }
}

#[test]
fn d17_low_followers_accept_the_entries_of_a_leader_that_sends_no_reports() {
    let mut cluster = cluster(|_, _| ());
    cluster.is_lost = Some(|message| message.body.protocol() > 15);
    fill_disks(&mut cluster, &[2, 3]);
    assert_eq!(refusal(&mut cluster, 1, &[50]), None);
}

#[test]
fn d17_a_large_entry_is_not_sent_again_and_again_to_a_follower_that_drops_it() {
    let mut cluster = cluster(|_, limits| (limits.max_command_bytes, limits.max_queued_bytes) = (9000, 9000));
    fill_disks(&mut cluster, &[3]);
    assert_eq!(refusal(&mut cluster, 1, &[1; 8000]), None);
    cluster.is_lost = Some(|message| matches!(&message.body, Body::AppendEntries(it) if !it.entries.is_empty()));
    timeouts(&mut cluster, &[1, 2, 3], 9);
    assert_eq!(cluster.undelivered.len(), 0);
    cluster.is_lost = None;
    cluster.servers[2].storage_mut().growth_bytes = u64::MAX;
    timeouts(&mut cluster, &[1, 2, 3], 3);
    assert_eq!(cluster.servers[2].machine().sum, 101);
}

#[test]
fn d17_a_follower_that_drops_snapshots_does_not_delay_the_compaction_of_the_leader() {
    // A snapshot is one chunk.
    let mut cluster = ReplicaCluster::with(3, |config, limits| {
        (config.tail_entries, limits.snapshot_every_bytes) = (2, Some(700));
    });
    cluster.servers.iter().for_each(|server| server.machine().has_size.set(true));
    let storage = cluster.servers[2].storage_mut();
    (storage.growth_bytes, storage.free_bytes, storage.is_full) = (0, 0, true);
    for _ in 0..5 {
        let before = cluster.servers[0].status().snapshot_index;
        add(&mut cluster, 1, 40);
        timeouts(&mut cluster, &[1, 2, 3], 1);
        assert!(cluster.servers[0].status().snapshot_index > before);
    }
}

#[test]
fn d17_a_state_machine_without_a_size_is_not_limited() {
    let mut cluster = ReplicaCluster::with(3, |_, limits| limits.max_state_bytes = Some(0));
    assert_eq!(refusal(&mut cluster, 1, &[100]), None);
    fill_disks(&mut cluster, &[1, 2, 3]);
    assert_eq!(refusals(&mut cluster), [None; 3]);
}
