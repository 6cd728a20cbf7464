//! Lineages (faults M12, M13), and settings that must be equal (fault N10).

use raft_core::config::{LeaderLease, MembershipChange};
use raft_core::error::{Mismatch, Refusal, StorageError};
use raft_core::internals::force_new_cluster;
use raft_core::status::Notice;
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Action, Config, Configuration, Event, LogIndex, MemStorage, Node, NodeId, Storage, Term};
use raft_suite::internals::{BufferedStorage, Cluster};

use crate::support::cluster::change;

const DISCOVERY_TICKS: u32 = 100;

fn config(id: u32) -> Config {
    let mut config = Config::new(NodeId(id));
    config.discovery_ticks = DISCOVERY_TICKS;
    config
}

fn disk(voters: u32, incarnation: u64) -> MemStorage {
    MemStorage::new(Configuration::new((1..=voters).map(NodeId)), Incarnation(incarnation))
}

/// Three new servers.
fn new_cluster(modify: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        let mut config = config(id);
        modify(&mut config);
        cluster.add(config, disk(3, id.into()));
    }
    cluster
}

/// Server 1 leads, and all servers have applied `x`.
fn with_data() -> Cluster {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    cluster.elect(1);
    cluster.propose(1, "x");
    cluster.run(3);
    assert_eq!(cluster.applied, [["x"]; 3]);
    cluster
}

fn wipe(cluster: &mut Cluster, id: u32, incarnation: u64) {
    cluster.restart(id, disk(3, incarnation).into());
}

fn force(cluster: &mut Cluster, id: u32) {
    let mut storage = cluster.node(id).storage().clone().crash(0);
    force_new_cluster(&mut storage, NodeId(id), "", 77, std::time::Duration::ZERO).unwrap();
    cluster.restart(id, storage.crash(usize::MAX));
}

/// The empty batch that marks a recovery: only its flag is set.
fn recovery() -> String {
    format!("{}\x02", "\0".repeat(56))
}

fn refused(cluster: &Cluster, id: u32) -> Vec<u32> {
    cluster.node(id).status().refused.iter().map(|(peer, _)| peer.0).collect()
}

#[test]
fn m12_the_lineage_is_durable_before_the_first_command() {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    cluster.step(1, Event::Campaign);
    while cluster.leaders().is_empty() {
        cluster.deliver(0);
    }
    cluster.propose(1, "early");
    assert_eq!(cluster.refusals, [Refusal::NoCommitInTerm]);
    cluster.settle();
    cluster.propose(1, "x");
    cluster.settle();
    let lineage = cluster.node(1).lineage();
    assert!(lineage.is_known());
    for id in 1..=3 {
        cluster.crash(id, 0);
        assert_eq!(cluster.node(id).lineage(), lineage);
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
fn m12_an_empty_candidate_gives_up_when_it_reaches_a_member_that_may_have_data() {
    let mut cluster = new_cluster(|_| ());
    (1..=3).for_each(|id| cluster.isolate(id));
    cluster.run(DISCOVERY_TICKS);
    cluster.reconnect();
    cluster.isolate(3);
    cluster.step(1, Event::Campaign);
    cluster.step(1, Event::PeerCannotGreet);
    cluster.settle();
    assert!(cluster.leaders().is_empty());

    // The member stays silent, so the wait ends.
    cluster.run(2 * DISCOVERY_TICKS);
    assert_eq!(cluster.leaders().len(), 1);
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
    cluster.propose(cluster.leaders()[0], "y");
    cluster.run(5);
    assert_eq!(cluster.applied, [["y"]; 3]);
}

#[test]
fn m12_a_majority_of_new_servers_starts_without_the_others_after_a_while() {
    let mut cluster = new_cluster(|_| ());
    cluster.isolate(3);
    cluster.run(DISCOVERY_TICKS - 1);
    assert!(cluster.leaders().is_empty());
    cluster.run(60);
    let [leader] = cluster.leaders()[..] else { panic!("no leader") };
    cluster.propose(leader, "x");
    cluster.cut.clear();
    cluster.run(10);
    assert_eq!(cluster.applied, [["x"]; 3]);
}

#[test]
fn m12_a_server_with_data_does_not_follow_a_cluster_that_was_created_without_it() {
    let mut cluster = with_data();
    cluster.isolate(1);
    cluster.crash(1, 0); // It no longer knows what is committed.
    wipe(&mut cluster, 2, 20);
    wipe(&mut cluster, 3, 30);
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
fn m12_a_provisional_lineage_is_replaced_by_the_committed_one() {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    cluster.step(1, Event::Campaign);
    while cluster.node(1).status().last_index < LogIndex(2) {
        cluster.deliver(0);
    }
    // The other cluster has another entry with the same index and term.
    cluster.network.clear();
    cluster.isolate(1);
    cluster.crash(1, 0);
    wipe(&mut cluster, 2, 20);
    wipe(&mut cluster, 3, 30);
    cluster.tick(3, DISCOVERY_TICKS);
    cluster.network.clear();
    cluster.tick(2, DISCOVERY_TICKS);
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.term(2), cluster.term(1)), (vec![2], 1, 1));
    cluster.propose(2, "y");
    cluster.cut.clear();
    cluster.run(DISCOVERY_TICKS);
    assert_eq!(cluster.applied, [["y"]; 3]);
    let second = |id| cluster.node(id).storage().entries(LogIndex(2), LogIndex(2), 1);
    assert_eq!(second(1), second(2));
}

#[test]
fn m12_a_server_without_a_lineage_joins_a_cluster_that_begins_in_a_later_term() {
    for survivor in [1, 2] {
        let mut cluster = new_cluster(|_| ());
        cluster.run(1);
        cluster.step(1, Event::Campaign);
        while cluster.node(survivor).status().last_index < LogIndex(2) {
            cluster.deliver(0);
        }
        cluster.network.clear();
        (1..=3).filter(|id| *id != survivor).for_each(|id| wipe(&mut cluster, id, (10 * id).into()));
        cluster.isolate(survivor);
        (1..=3).for_each(|id| cluster.tick(id, DISCOVERY_TICKS));
        fail_elections(&mut cluster, 3, 1);
        cluster.elect(3);
        assert_eq!(cluster.node(3).storage().term(LogIndex(1)), Ok(Term(2)));
        cluster.propose(3, "x");
        cluster.reconnect();
        cluster.run(10);
        assert_eq!(cluster.applied, [["x"]; 3], "server {survivor} has kept its disk");
    }
}

/// The server campaigns until it has reached `last_term`. Its requests for votes reach nobody.
fn fail_elections(cluster: &mut Cluster, id: u32, last_term: u64) {
    while cluster.term(id) < last_term {
        cluster.network.clear();
        let term = cluster.term(id);
        cluster.step(id, Event::Campaign);
        while cluster.term(id) == term {
            cluster.deliver(0);
        }
    }
    cluster.network.clear();
}

/// Runs an election until it is won. The entries of the new leader reach nobody.
fn elect_and_crash(cluster: &mut Cluster, id: u32) {
    cluster.step(id, Event::Campaign);
    while cluster.leaders().is_empty() {
        cluster.deliver(0);
    }
    cluster.network.clear();
    cluster.crash(id, 0);
}

#[test]
fn m12_a_second_leader_records_the_disks_of_its_voters_at_once() {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    cluster.isolate(2);
    (0..2).for_each(|_| elect_and_crash(&mut cluster, 1));
    let disks = [1, 2, 3].map(|id| cluster.node(1).configuration().incarnation(NodeId(id)));
    assert_eq!(disks, [Incarnation(1), Incarnation::UNKNOWN, Incarnation(3)]);
    assert_eq!(cluster.node(1).status().last_index, LogIndex(2));
}

#[test]
fn m12_a_cluster_is_created_although_a_wiped_server_has_elected_two_leaders_in_one_term() {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    cluster.step(1, Event::Campaign);
    while cluster.node(2).status().last_index == LogIndex(0) {
        cluster.deliver(0);
    }
    cluster.network.clear();
    (1..=3).for_each(|id| cluster.crash(id, 0));
    cluster.cut.extend([(1, 2), (2, 1)]);
    for id in [1, 2] {
        wipe(&mut cluster, 3, (30 + id).into());
        cluster.run(1);
        elect_and_crash(&mut cluster, id);
    }
    assert_eq!([1, 2].map(|id| cluster.node(id).storage().term(LogIndex(2))), [Ok(Term(2)), Ok(Term(2))]);
    assert_ne!(cluster.node(1).configuration(), cluster.node(2).configuration());

    cluster.reconnect();
    cluster.elect(1);
    cluster.run(10);
    cluster.propose(1, "x");
    cluster.run(10);
    assert_eq!(cluster.applied[..2], [["x"]; 2]);
}

#[test]
fn m12_a_no_op_is_not_mistaken_for_an_entry_of_another_lineage() {
    // No hash chain: it would detect the mistake.
    let unchained = |incarnation: u32| BufferedStorage::new(disk(3, incarnation.into()));
    let mut cluster = Cluster::empty();
    (1..=3).for_each(|id| cluster.add(config(id), unchained(id)));
    cluster.run(1);
    (0..3).for_each(|_| elect_and_crash(&mut cluster, 1));
    cluster.isolate(1);
    (2..=3).for_each(|id| cluster.restart(id, unchained(10 * id)));
    (2..=3).for_each(|id| cluster.tick(id, DISCOVERY_TICKS));
    // Two elections fail, so the second cluster begins in term 3.
    fail_elections(&mut cluster, 2, 2);
    cluster.elect(2);
    cluster.propose(2, "x");
    cluster.settle();
    // The same index and term now name a no-op on server 1, and the command on the others.
    assert_eq!([1, 2].map(|id| cluster.node(id).storage().term(LogIndex(3))), [Ok(Term(3)), Ok(Term(3))]);

    (2..=3).for_each(|id| cluster.crash(id, 0));
    cluster.elect(2);
    cluster.propose(2, "y");
    cluster.reconnect();
    cluster.run(DISCOVERY_TICKS);
    assert_eq!(cluster.applied, [["x", "y"]; 3]);
}

#[test]
fn m13_a_survivor_refuses_the_old_servers_and_all_keep_their_writes() {
    let mut cluster = with_data();
    cluster.isolate(1);
    for id in [2, 3, 2] {
        (2..=3).for_each(|id| cluster.crash(id, 0));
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
fn n10_a_server_with_another_setting_is_refused_and_both_values_are_named() {
    let mut cluster = new_cluster(|config| config.lease = (config.id.0 < 3).then_some(LeaderLease::new(1)));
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
        cluster.add(config(id), disk(voters, id.into()));
    }
    cluster.run(3 * DISCOVERY_TICKS);
    assert_eq!((cluster.leaders(), refused(&cluster, 1)), (vec![], vec![3]));
    cluster.isolate(3);
    cluster.run(2 * DISCOVERY_TICKS);
    assert_eq!(cluster.leaders().len(), 1);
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
