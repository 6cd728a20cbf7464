//! Empty servers found a cluster with one promise per disk (faults M12, A7).

use raft_core::error::{Fault, InitRefusal, PeerFault};
use raft_core::internals::{EmptyServer, Greeting, force_new_cluster};
use raft_core::message::Body;
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{HardState, Incarnation, LineageId};
use raft_core::{Configuration, Event, MemStorage, Message, NodeId, Storage as _, Term};
use raft_suite::internals::Cluster;

use crate::support::cluster::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, change};
use crate::support::founders::{
    DISCOVERY_TICKS, config, disk, new_cluster, notices, promised_disk, proposal, report, votes_of_3, wipe, with_data,
};

/// Long enough for a server to report what it waits for.
const LONG_WAIT: u32 = 2 * DISCOVERY_TICKS;

fn durable(cluster: &Cluster, id: u64) -> HardState {
    cluster.node(id).storage().durable().hard_state().unwrap()
}

fn promises(cluster: &Cluster) -> [Option<LineageId>; 3] {
    [1, 2, 3].map(|id| durable(cluster, id).promise())
}

fn log_lengths(cluster: &Cluster) -> [usize; 3] {
    [1, 2, 3].map(|id| cluster.log(id).len())
}

fn pending_writes(cluster: &Cluster) -> [usize; 3] {
    [1, 2, 3].map(|id| cluster.node(id).storage().pending())
}

/// Returns a server's notices about obstacles to the founding.
fn obstacles(cluster: &Cluster, id: u64) -> Vec<Notice> {
    notices(cluster, id, |notice| matches!(notice, Notice::MemberAwaited { .. } | Notice::FoundingBlocked(_)))
}

/// Asserts that all three logs have just the first configuration, which names these disks.
#[track_caller]
fn assert_founded(cluster: &Cluster, disks: [u64; 3]) {
    for id in 1..=3 {
        let node = cluster.node(id);
        assert_eq!(cluster.log(id), [1], "server {id}");
        assert_eq!([1, 2, 3].map(|member| node.configuration().incarnation(NodeId(member)).0), disks, "server {id}");
        assert_eq!(durable(cluster, id).adopted_lineage(), proposal(disks).id(), "server {id}");
    }
}

/// Three new servers, of which only server 1 has made its promise. Servers 2 and 3 have then restarted.
fn with_one_promise() -> Cluster {
    let mut cluster = new_cluster(|_| ());
    cluster.hanging.insert(2);
    cluster.run(1);
    cluster.hanging.clear();
    (1..=3).for_each(|id| cluster.crash(id, 0));
    assert_eq!(promises(&cluster), [Some(proposal([1, 2, 3]).id()), None, None]);
    cluster
}

/// Restarts server 3, and returns the greeting with which server 1 responds to it.
fn greeting_of_1(cluster: &mut Cluster) -> Greeting {
    cluster.crash(3, 0);
    cluster.tick(3, 1);
    cluster.network.retain(|message| message.to == NodeId(1));
    cluster.deliver(0);
    let Body::Greeting(greeting) = cluster.network.remove(0).body else { panic!("server 1 has not responded") };
    *greeting
}

#[test]
fn m12_the_first_entry_names_all_disks_before_any_election() {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    assert_founded(&cluster, [1, 2, 3]);
    cluster.elect(2);
    for id in 1..=3 {
        assert_eq!(cluster.log(id), [1, 2]);
        assert_eq!(notices(&cluster, id, |notice| *notice == Notice::ClusterFounded).len(), 1);
    }
}

#[test]
fn m12_a_majority_of_new_servers_waits_for_the_others_and_names_them() {
    let mut cluster = new_cluster(|_| ());
    cluster.isolate(3);
    cluster.step(1, Event::Campaign);
    cluster.run(LONG_WAIT);
    assert_eq!((promises(&cluster), log_lengths(&cluster), cluster.term(1)), ([None; 3], [0; 3], 0));
    assert_eq!(obstacles(&cluster, 1), [Notice::MemberAwaited { peer: NodeId(3) }]);

    cluster.reconnect();
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(cluster.leaders(), [1], "the requested election follows the founding");
}

#[test]
fn m12_the_disks_promise_in_the_order_of_their_ids() {
    let mut cluster = new_cluster(|_| ());
    cluster.sync = false;
    for (next, pending) in [(1, [1, 0, 0]), (2, [0, 1, 0]), (3, [0, 0, 1])] {
        cluster.run(2 * ELECTION_TIMEOUT);
        assert_eq!((pending_writes(&cluster), log_lengths(&cluster)), (pending, [0; 3]), "before disk {next}");
        cluster.persist(next, 1);
    }
    assert_eq!(promises(&cluster), [Some(proposal([1, 2, 3]).id()); 3]);
    cluster.settle_with_disks();
    assert_founded(&cluster, [1, 2, 3]);
}

#[test]
fn m12_a_promise_is_only_reported_when_it_is_durable() {
    let mut cluster = new_cluster(|_| ());
    cluster.hanging.insert(1);
    cluster.run(1);
    assert_eq!(pending_writes(&cluster), [1, 0, 0]);
    let early = greeting_of_1(&mut cluster);
    assert_eq!((early.report, early.proposal.unwrap().promised()), (Ok(report(1, 1)), 0));

    cluster.persist(1, 1);
    cluster.network.clear();
    let late = greeting_of_1(&mut cluster);
    assert_eq!((late.report.unwrap().is_unused(), late.proposal.unwrap().promised()), (false, 1));
}

#[test]
fn m12_a_disk_makes_no_second_promise_while_it_writes_the_first() {
    let mut cluster = new_cluster(|_| ());
    cluster.hanging.insert(1);
    cluster.run(1);
    wipe(&mut cluster, 3, 30);
    cluster.run(2 * ELECTION_TIMEOUT);
    assert_eq!(pending_writes(&cluster), [1, 0, 0]);
    cluster.persist(1, 1);
    assert_eq!(promises(&cluster), [Some(proposal([1, 2, 3]).id()), None, None]);
}

#[test]
fn m12_a_promise_that_a_crash_has_undone_binds_nobody() {
    let mut cluster = new_cluster(|_| ());
    cluster.hanging.insert(1);
    cluster.run(1);
    cluster.hanging.clear();
    // Server 2 restarts too, or it would offer the proposal with the old disk again.
    (1..=2).for_each(|id| cluster.crash(id, 0));
    wipe(&mut cluster, 3, 30);
    cluster.run(1);
    assert_founded(&cluster, [1, 2, 30]);
}

#[test]
fn m12_a_promise_survives_a_restart_and_only_its_own_disks_finish_it() {
    let mut cluster = with_one_promise();
    wipe(&mut cluster, 3, 30);
    cluster.run(LONG_WAIT);
    assert_eq!(promises(&cluster), [Some(proposal([1, 2, 3]).id()), None, None]);
    assert_eq!(log_lengths(&cluster), [0; 3]);

    // The original disk returns.
    wipe(&mut cluster, 3, 3);
    cluster.run(1);
    assert_founded(&cluster, [1, 2, 3]);
}

/// After the last promise, each server writes its hard state with the lineage, and then the first entry.
#[test]
fn m12_the_founding_survives_a_crash_of_all_servers_around_the_first_entry() {
    for combination in 0..27 {
        let surviving = [combination % 3, combination / 3 % 3, combination / 9];
        let mut cluster = new_cluster(|_| ());
        cluster.sync = false;
        cluster.run(1);
        for id in 1..=3 {
            cluster.persist(id, 1);
            cluster.settle();
        }
        assert_eq!(pending_writes(&cluster), [2; 3]);
        (1..).zip(surviving).for_each(|(id, writes)| cluster.crash(id, writes));
        assert_eq!(log_lengths(&cluster), surviving.map(|writes| writes / 2));

        cluster.sync = true;
        cluster.run(4 * ELECTION_TIMEOUT);
        let [leader] = cluster.leaders()[..] else { panic!("no leader after {surviving:?}") };
        cluster.propose(leader, "x");
        cluster.run(HEARTBEAT_INTERVAL);
        assert_eq!(cluster.applied, [["x"]; 3], "{surviving:?}");
        assert_eq!(cluster.node(leader).lineage(), proposal([1, 2, 3]).id(), "{surviving:?}");
    }
}

#[test]
fn m12_an_adopted_lineage_is_no_promise() {
    let mut cluster = with_data();
    let lineage = cluster.node(1).lineage();
    cluster.crash(1, 0);
    wipe(&mut cluster, 2, 20);
    wipe(&mut cluster, 3, 30);
    cluster.run(1);
    let adopted = durable(&cluster, 2);
    assert_eq!((adopted.current_term, adopted.promise(), adopted.adopted_lineage()), (Term(1), None, lineage));

    // The last copy of the data is lost too.
    wipe(&mut cluster, 1, 10);
    cluster.run(LONG_WAIT);
    assert_eq!((promises(&cluster), log_lengths(&cluster)), ([None; 3], [0; 3]));
    assert_eq!(obstacles(&cluster, 1), [Notice::FoundingBlocked(InitRefusal::OtherLineage(NodeId(2)))]);
}

#[test]
fn m12_a_response_to_the_greeting_of_a_lost_disk_does_not_count_for_the_new_one() {
    for (incarnation, counts) in [(3, true), (30, false)] {
        let mut cluster = with_data();
        cluster.crash(3, 0);
        cluster.tick(3, 1);
        cluster.network.retain(|message| message.to == NodeId(1));
        cluster.deliver(0);
        let response = cluster.network.remove(0);
        wipe(&mut cluster, 3, incarnation);
        cluster.step(3, response);
        assert_eq!(cluster.node(3).lineage().is_known(), counts);
    }
}

#[test]
fn m12_a_server_cannot_report_the_empty_disk_of_another() {
    let mut cluster = new_cluster(|_| ());
    cluster.tick(2, 1);
    let greeting = cluster.network.iter().find(|message| message.to == NodeId(1)).unwrap().clone();
    cluster.step(1, Message { from: NodeId(3), ..greeting });
    assert_eq!(
        notices(&cluster, 1, |_| true),
        [Notice::MessageDropped { from: NodeId(3), reason: PeerFault::Misrouted }]
    );
}

#[test]
fn m12_a_promise_is_no_lineage() {
    let cluster = with_one_promise();
    assert_eq!((cluster.node(1).lineage(), cluster.term(1)), (LineageId::UNKNOWN, 0));
    assert_eq!(durable(&cluster, 1).adopted_lineage(), LineageId::UNKNOWN);
}

#[test]
fn m12_a_promise_does_not_keep_a_server_from_being_added() {
    let mut cluster = with_data();
    cluster.add(config(4), promised_disk(4));
    cluster.step(1, change(&[1, 2, 3, 4], &[], true));
    cluster.run(ELECTION_TIMEOUT);
    assert_eq!(cluster.applied, [["x"]; 4]);
    assert_eq!(cluster.node(4).configuration().voters(), [1, 2, 3, 4].map(NodeId));
    assert_eq!(durable(&cluster, 4).adopted_lineage(), cluster.node(1).lineage());
}

#[test]
fn m12_the_advice_to_delete_directories_needs_all_servers_to_respond_as_empty() {
    let awaited = Notice::MemberAwaited { peer: NodeId(2) };
    let advice = Notice::FoundingBlocked(InitRefusal::OtherPromise(NodeId(1)));
    assert!(advice.to_string().contains("delete") && !awaited.to_string().contains("delete"));

    let mut cluster = with_one_promise();
    wipe(&mut cluster, 3, 30);
    for (is_down, expected) in [(true, &awaited), (false, &advice), (true, &awaited)] {
        cluster.down = if is_down { [2].into() } else { [].into() };
        cluster.notices.clear();
        cluster.run(LONG_WAIT);
        for id in [1, 3] {
            assert_eq!(obstacles(&cluster, id), std::slice::from_ref(expected), "server {id}");
        }
    }
}

/// Servers 1 and 2 have promised, and have waited long for server 3, which now returns. Server 1 has a new disk.
fn with_last_promise_due() -> Cluster {
    let mut cluster = new_cluster(|_| ());
    cluster.hanging.insert(3);
    cluster.run(1);
    cluster.hanging.clear();
    cluster.crash(3, 0);
    cluster.down.insert(3);
    assert_eq!(promises(&cluster).map(|promise| promise.is_some()), [true, true, false]);
    wipe(&mut cluster, 1, 10);
    cluster.run(LONG_WAIT);
    cluster.down.clear();
    cluster.notices.clear();
    cluster
}

#[test]
fn m12_no_server_advises_deleting_directories_while_the_last_promise_is_being_written() {
    for sync_ticks in [HEARTBEAT_INTERVAL, 2 * LONG_WAIT] {
        let mut cluster = with_last_promise_due();
        cluster.hanging.insert(3);
        cluster.run(sync_ticks);
        cluster.hanging.clear();
        cluster.persist(3, 1);
        cluster.run(LONG_WAIT);
        assert_eq!([1, 2, 3].map(|id| obstacles(&cluster, id)), [[], [], []], "{sync_ticks} ticks");
        assert_eq!(cluster.leaders().len(), 1);
    }
}

#[test]
fn m12_the_advice_to_delete_directories_outlasts_the_reports() {
    let mut cluster = with_last_promise_due();
    // Server 1 gets the report of server 3, but no news of the founding that follows.
    cluster.cut = vec![(2, 3), (3, 2)];
    cluster.run(HEARTBEAT_INTERVAL);
    cluster.reconnect();
    cluster.isolate(1);
    cluster.run(LONG_WAIT);
    assert_eq!(cluster.leaders().len(), 1);
    assert_eq!(notices(&cluster, 1, |notice| matches!(notice, Notice::FoundingBlocked(_))), []);
}

#[test]
fn m12_no_server_advises_deleting_directories_while_one_has_data() {
    let mut cluster = with_data();
    cluster.crash(3, 0);
    cluster.restart(1, promised_disk(10).into());
    wipe(&mut cluster, 2, 20);
    cluster.run(LONG_WAIT);
    assert_eq!([1, 2, 3].map(|id| obstacles(&cluster, id)), [[], [], []]);
    assert_eq!(log_lengths(&cluster), [0, 0, 3]);
}

#[test]
fn m10_an_empty_server_only_votes_for_a_candidate_that_names_its_disk() {
    for has_joined in [true, false] {
        for (named, is_granted) in [(0, false), (3, false), (30, true)] {
            let mut cluster = with_data();
            let empty = disk(3, 30).with_log(HardState { has_joined, ..HardState::default() }, Vec::new()).unwrap();
            cluster.restart(3, empty.into());
            // The cluster contacts it, and all waits for greetings end.
            cluster.run(HEARTBEAT_INTERVAL);
            cluster.tick(3, LONG_WAIT);
            assert_eq!(votes_of_3(&mut cluster, named, (2, 3)), [is_granted; 2], "disk {named}");
        }
    }
}

#[test]
fn a_caller_may_stand_in_for_an_absent_server_after_the_discovery() {
    let mut cluster = new_cluster(|config| config.waits_for_all_members = config.id == NodeId(2));
    cluster.down.insert(3);
    cluster.run(DISCOVERY_TICKS - 1);
    assert!(cluster.node(1).stalled_founding().is_none());
    cluster.run(1);
    assert!(cluster.node(2).stalled_founding().is_none());
    assert_eq!(cluster.node(1).stalled_founding().unwrap().present, [report(1, 1), report(2, 2)]);

    cluster.step(1, Event::StandIn(Box::new(proposal([1, 2, 3]))));
    cluster.settle();
    let mut held = cluster.node(1).stalled_founding().unwrap().proposal.unwrap();
    assert_eq!((held.next_disk(), log_lengths(&cluster)), (Some((NodeId(3), Incarnation(3))), [0; 3]));

    let promise = held.promise_of(&report(3, 3)).unwrap();
    held.count_promises(&EmptyServer::new(NodeId(3), Incarnation(3), promise, Vec::new()).unwrap());
    cluster.step(1, Event::StandIn(Box::new(held)));
    cluster.settle();
    assert_eq!(log_lengths(&cluster), [1, 1, 0]);
}

#[test]
fn m12_a_server_that_cannot_greet_does_not_count_as_absent() {
    let mut cluster = new_cluster(|_| ());
    cluster.down.insert(3);
    cluster.run(DISCOVERY_TICKS);
    cluster.step(1, Event::PeerCannotGreet);
    cluster.run(DISCOVERY_TICKS - 1);
    assert!(cluster.node(1).stalled_founding().is_none());
    cluster.run(1);
    assert!(cluster.node(1).stalled_founding().is_some());
}

#[test]
fn n10_nobody_stands_in_for_an_absent_server_while_another_has_another_list() {
    let mut cluster = new_cluster(|_| ());
    cluster.down.insert(3);
    cluster.restart(2, disk(2, 2).into());
    cluster.run(LONG_WAIT);
    assert!(cluster.node(1).stalled_founding().is_none());
}

#[test]
fn n10_nobody_stands_in_for_a_server_that_has_reported_another_initial_state() {
    let mut cluster = new_cluster(|config| config.initial_state_hash = u64::from(config.id == NodeId(3)));
    cluster.run(2 * DISCOVERY_TICKS);
    let conflict = InitRefusal::OtherInitialState(NodeId(3));
    assert_eq!((obstacles(&cluster, 1), log_lengths(&cluster)), (vec![Notice::FoundingBlocked(conflict)], [0; 3]));

    cluster.down.insert(3);
    cluster.run(2 * DISCOVERY_TICKS);
    assert_eq!(cluster.node(1).initial_state_conflict(), Some(conflict));
    assert!(cluster.node(1).stalled_founding().is_none());
}

#[test]
fn n10_a_server_with_another_initial_state_does_not_promise_a_proposal() {
    let mut cluster = new_cluster(|config| config.initial_state_hash = u64::from(config.id == NodeId(3)));
    cluster.step(1, Event::StandIn(Box::new(proposal([1, 2, 3]))));
    cluster.run(DISCOVERY_TICKS);
    let held = greeting_of_1(&mut cluster).proposal.unwrap();
    assert_eq!((held.next_disk(), log_lengths(&cluster)), (Some((NodeId(3), Incarnation(3))), [0; 3]));
}

/// Server 1 has lost its disk, lists only itself, and has founded a second cluster that has committed `y`.
fn with_second_cluster() -> Cluster {
    let mut cluster = with_data();
    cluster.isolate(1);
    cluster.restart(1, disk(1, 10).into());
    cluster.elect(1);
    cluster.propose(1, "y");
    assert_eq!(cluster.applied[0], ["y"]);
    cluster
}

#[test]
fn m12_a_sole_founder_halts_when_another_cluster_expects_another_disk_under_its_id() {
    let mut cluster = with_second_cluster();
    let files = format!("{:?}", cluster.node(1).storage());
    cluster.cut = vec![(3, 1)];
    cluster.run(4 * ELECTION_TIMEOUT);
    assert_eq!(cluster.node(1).status().fault, Some(Fault::OtherCluster { peer: NodeId(2) }));
    assert_eq!(format!("{:?}", cluster.node(1).storage()), files);
    assert_eq!([2, 3].map(|id| cluster.node(id).is_halted()), [false; 2]);
}

#[test]
fn m13_a_sole_voter_keeps_serving_after_a_forced_recovery() {
    let mut cluster = with_second_cluster();
    let mut storage = cluster.node(1).storage().clone().crash(0);
    force_new_cluster(&mut storage, NodeId(1), "", 77, std::time::Duration::ZERO).unwrap();
    cluster.restart(1, storage.crash(usize::MAX));
    cluster.reconnect();
    cluster.run(4 * ELECTION_TIMEOUT);
    let status = cluster.node(1).status();
    assert_eq!((status.fault, status.role), (None, RoleName::Leader));
    assert!(!status.refused.is_empty(), "the other cluster has contacted it");
}

#[test]
fn m12_a_sole_founder_waits_an_election_timeout_for_a_cluster_to_contact_it() {
    for is_contacted in [false, true] {
        let mut cluster = with_data();
        let alone = MemStorage::new(Configuration::new([NodeId(3)]), Incarnation(30));
        cluster.restart(3, alone.into());
        cluster.tick(3, ELECTION_TIMEOUT - 1);
        assert!(cluster.log(3).is_empty());
        if is_contacted {
            cluster.tick(1, HEARTBEAT_INTERVAL);
            cluster.settle();
        }
        cluster.tick(3, 1);
        assert_eq!(cluster.log(3).len(), usize::from(!is_contacted));
    }
}
