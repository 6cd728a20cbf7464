//! Lineages (faults M12, M13), and settings that must be equal (fault N10).

use raft_core::config::{LeaderLease, MembershipChange};
use raft_core::error::{InitRefusal, Mismatch, StorageError};
use raft_core::internals::force_new_cluster;
use raft_core::status::Notice;
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Action, Configuration, Event, LogIndex, MemStorage, Message, Node, NodeId, Storage};
use raft_suite::internals::Cluster;

use crate::support::cluster::{ELECTION_TIMEOUT, change};
use crate::support::founders::{DISCOVERY_TICKS, config, disk, new_cluster, notices, wipe, with_data};
use crate::support::messages::{heartbeat, message, request_vote};

fn force(cluster: &mut Cluster, id: u64) {
    let mut storage = cluster.node(id).storage().clone().crash(0);
    force_new_cluster(&mut storage, NodeId(id), "", 77, std::time::Duration::ZERO).unwrap();
    cluster.restart(id, storage.crash(usize::MAX));
}

/// The empty batch that marks a recovery: only its flag is set.
fn recovery() -> String {
    format!("{}\x02", "\0".repeat(56))
}

fn refused(cluster: &Cluster, id: u64) -> Vec<u64> {
    cluster.node(id).status().refused.iter().map(|(peer, _)| peer.0).collect()
}

#[test]
fn m12_the_lineage_is_durable_before_the_first_command() {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    let lineage = cluster.node(1).lineage();
    assert!(lineage.is_known());
    for id in 1..=3 {
        cluster.crash(id, 0);
        assert_eq!((cluster.node(id).lineage(), cluster.log(id)), (lineage, vec![1]));
    }
}

#[test]
fn m12_a_wiped_majority_that_reaches_the_data_creates_no_cluster() {
    let mut cluster = with_data();
    cluster.crash(1, 0);
    wipe(&mut cluster, 2, 20);
    wipe(&mut cluster, 3, 30);
    cluster.run(3 * DISCOVERY_TICKS);
    assert!(cluster.leaders().is_empty());
    assert!(cluster.notices.contains(&(2, Action::Notice(Notice::ClusterFound { peer: NodeId(1), is_member: true }))));
    assert!(cluster.node(2).status().is_replaced);

    // They remember the cluster when they can no longer reach it.
    cluster.isolate(1);
    (2..=3).for_each(|id| cluster.crash(id, 0));
    cluster.run(3 * DISCOVERY_TICKS);
    assert!(cluster.leaders().is_empty());
}

#[test]
fn m12_an_empty_server_does_not_vote_before_it_has_tried_to_reach_the_others() {
    let mut cluster = with_data();
    cluster.crash(1, 0);
    cluster.cut.extend([(1, 2), (2, 1)]);
    cluster.down.insert(3);
    wipe(&mut cluster, 2, 20);
    cluster.run(2 * DISCOVERY_TICKS);
    cluster.down.clear();
    wipe(&mut cluster, 3, 30);
    cluster.step(2, Event::Campaign);
    cluster.settle();
    cluster.run(2 * DISCOVERY_TICKS);
    assert!(cluster.leaders().is_empty());
}

#[test]
fn an_empty_server_votes_at_once_for_a_candidate_that_has_recorded_its_disk() {
    let mut cluster = with_data();
    cluster.down.insert(1);
    // The same disk, as if none of its entries had become durable.
    wipe(&mut cluster, 2, 2);
    for _ in 0..2 * DISCOVERY_TICKS {
        cluster.step(2, Event::PeerCannotGreet);
        cluster.run(1);
    }
    assert_eq!(cluster.node(2).leader(), Some(NodeId(3)));
}

#[test]
fn m10_an_empty_disk_that_the_cluster_has_recorded_does_not_count_as_lost() {
    for (incarnation, is_replaced) in [(2, false), (20, true)] {
        let mut cluster = with_data();
        cluster.down.insert(1);
        cluster.crash(3, 0);
        wipe(&mut cluster, 2, incarnation);
        cluster.run(1);
        assert_eq!(cluster.node(2).status().is_replaced, is_replaced);
    }
}

#[test]
fn m12_a_halted_server_still_shows_that_it_has_data() {
    let mut cluster = with_data();
    cluster.step(1, Event::WriteFailed(StorageError::Io { what: "no space".into() }));
    wipe(&mut cluster, 2, 20);
    wipe(&mut cluster, 3, 30);
    cluster.run(3 * DISCOVERY_TICKS);
    assert!(cluster.leaders().is_empty());
}

#[test]
fn m12_empty_servers_do_not_pass_on_a_lineage_whose_data_is_gone() {
    let mut cluster = with_data();
    cluster.crash(1, 0);
    cluster.isolate(2);
    wipe(&mut cluster, 3, 30);
    cluster.run(5);
    assert!(cluster.node(3).lineage().is_known());
    cluster.reconnect();
    wipe(&mut cluster, 1, 10);
    wipe(&mut cluster, 2, 20);
    cluster.run(DISCOVERY_TICKS);
    assert_eq!([1, 2].map(|id| cluster.node(id).lineage()), [LineageId::UNKNOWN; 2]);

    // The operator follows the advice to delete the last directory too.
    wipe(&mut cluster, 3, 31);
    cluster.run(DISCOVERY_TICKS);
    cluster.propose(cluster.leaders()[0], "y");
    cluster.run(5);
    assert_eq!(cluster.applied, [["y"]; 3]);
}

#[test]
fn m12_a_server_with_data_does_not_follow_a_cluster_that_was_created_without_it() {
    let mut cluster = with_data();
    cluster.isolate(1);
    cluster.crash(1, 0); // It no longer knows what is committed.
    // The others have lost their disks, and their new lists lack server 1.
    for id in [2, 3] {
        let members = Configuration::new([2, 3].map(NodeId));
        cluster.restart(id, MemStorage::new(members, Incarnation(10 * id)).into());
    }
    cluster.run(2 * DISCOVERY_TICKS);
    cluster.propose(cluster.leaders()[0], "y");
    let head = cluster.node(1).storage().entries(LogIndex(1), cluster.node(1).status().last_index, usize::MAX);
    cluster.cut.clear();
    cluster.run(DISCOVERY_TICKS);
    assert_eq!(cluster.node(1).storage().entries(LogIndex(1), cluster.node(1).status().last_index, usize::MAX), head);
    assert_eq!([1, 2, 3].map(|id| refused(&cluster, id)), [vec![2, 3], vec![1], vec![1]]);
    assert_eq!(cluster.node(1).leader(), None);
}

#[test]
fn m13_a_survivor_refuses_the_old_servers_and_all_keep_their_writes() {
    let mut cluster = with_data();
    cluster.isolate(1);
    for id in [2, 3, 2] {
        (2..=3).for_each(|id| cluster.crash(id, 0));
        // They wait for the greeting of server 1.
        (2..=3).for_each(|id| cluster.tick(id, ELECTION_TIMEOUT));
        cluster.network.clear();
        cluster.elect(id);
    }
    cluster.propose(2, "old");
    force(&mut cluster, 1);
    cluster.elect(1);
    cluster.propose(1, "precious");
    cluster.cut.clear();
    cluster.crash(1, 0);
    cluster.run(DISCOVERY_TICKS);
    assert_eq!(cluster.applied, [vec!["x", &recovery(), "precious"], vec!["x", "old"], vec!["x", "old"]]);
    let mismatch = Mismatch::Lineage { own: LineageId(77), other: cluster.node(2).lineage() };
    let notice = (1, Action::Notice(Notice::PeerRefused { peer: NodeId(2), mismatch: mismatch.into() }));
    assert_eq!(cluster.notices.iter().filter(|other| **other == notice).count(), 1);
    assert_eq!(refused(&cluster, 2), [1]);
}

#[test]
fn m13_an_empty_server_joins_the_new_lineage_although_it_has_met_the_old_one() {
    let mut cluster = with_data();
    cluster.crash(1, 0);
    wipe(&mut cluster, 2, 20);
    wipe(&mut cluster, 3, 30);
    cluster.run(10);
    force(&mut cluster, 1);
    cluster.elect(1);
    let voters = [1, 2, 3].map(NodeId).into();
    let change = MembershipChange { voters, learners: Vec::new(), catch_up: true, addresses: Vec::new() };
    cluster.step(1, Event::ChangeMembership(change));
    cluster.run(20);
    assert_eq!(cluster.applied, [["x", &recovery()]; 3]);
    assert_eq!(cluster.node(2).configuration().voters().len(), 3);
    assert_eq!(cluster.node(2).lineage(), LineageId(77));
}

#[test]
fn m13_an_empty_server_gives_up_its_lineage_only_for_a_leader_that_adds_it() {
    let mut cluster = with_data();
    wipe(&mut cluster, 3, 30);
    cluster.run(5);
    let own = cluster.node(1).lineage();
    let other = LineageId(77);
    for (body, named, expected) in [(request_vote((2, 3)), 30, own), (heartbeat(0), 3, own), (heartbeat(0), 0, other)] {
        cluster.step(3, Message { lineage: other, to_incarnation: Incarnation(named), ..message(2, 3, 9, body) });
        assert_eq!(cluster.node(3).lineage(), expected, "disk {named}");
    }
}

#[test]
fn n10_a_server_with_another_setting_is_refused_and_both_values_are_named() {
    let mut cluster = new_cluster(|config| config.lease = Some(LeaderLease::new(1)));
    cluster.run(1);
    cluster.nodes[2] = Node::new(config(3), cluster.node(3).storage().clone().crash(0)).unwrap();
    cluster.run(2 * DISCOVERY_TICKS);
    cluster.propose(cluster.leaders()[0], "x");
    cluster.run(10);
    assert_eq!(cluster.applied, [vec!["x"], vec!["x"], vec![]]);
    let (_, mismatch) = cluster.node(3).status().refused.remove(0);
    assert_eq!(
        mismatch.to_string(),
        "it differs in the setting \"leases\" (a drift of 1 in an election timeout of 15 ticks; this server: off). Use \
         the same value on all servers"
    );
}

#[test]
fn n10_no_cluster_is_created_while_a_member_has_another_list_of_members() {
    let mut cluster: Cluster = Cluster::empty();
    for (id, voters) in [(1, 3), (2, 3), (3, 5)] {
        cluster.add(config(id), disk(voters, id));
    }
    cluster.run(3 * DISCOVERY_TICKS);
    assert_eq!((cluster.leaders(), refused(&cluster, 1)), (vec![], vec![3]));
    cluster.isolate(3);
    cluster.run(2 * DISCOVERY_TICKS);
    assert!(cluster.leaders().is_empty());

    cluster.reconnect();
    wipe(&mut cluster, 3, 3);
    cluster.run(DISCOVERY_TICKS);
    assert_eq!((cluster.leaders().len(), refused(&cluster, 1)), (1, vec![]));
}

#[test]
fn n10_no_cluster_is_created_while_a_member_has_another_setting() {
    let mut cluster = new_cluster(|config| config.lease = (config.id.0 < 3).then_some(LeaderLease::new(1)));
    cluster.run(2 * DISCOVERY_TICKS);
    assert_eq!([1, 2, 3].map(|id| cluster.log(id).len()), [0; 3]);
    let blocked = notices(&cluster, 1, |notice| matches!(notice, Notice::FoundingBlocked(_)));
    assert_eq!(blocked, [Notice::FoundingBlocked(InitRefusal::OtherSettings(NodeId(3)))]);
}

#[test]
fn n10_a_leader_gives_up_its_lease_when_a_voter_restarts_without_leases() {
    let mut cluster = new_cluster(|config| config.lease = Some(LeaderLease::new(1)));
    cluster.run(1);
    cluster.elect(1);
    cluster.run(6);
    assert!(cluster.node(1).status().lease.is_some());
    cluster.nodes[2] = Node::new(config(3), cluster.node(3).storage().clone().crash(0)).unwrap();
    cluster.run(3);
    assert_eq!((cluster.leaders(), cluster.node(1).status().lease), (vec![1], None));
}

#[test]
fn n10_a_leader_keeps_its_lease_when_a_learner_restarts_without_leases() {
    let mut cluster = new_cluster(|config| config.lease = Some(LeaderLease::new(1)));
    cluster.run(1);
    cluster.elect(1);
    cluster.run(6);
    cluster.step(1, change(&[1, 2], &[3], false));
    cluster.run(6);
    cluster.nodes[2] = Node::new(config(3), cluster.node(3).storage().clone().crash(0)).unwrap();
    cluster.run(3);
    assert!(cluster.node(1).status().lease.is_some());
}
