//! Servers that start from an old copy of their disk (fault D10).

use raft_core::error::Fault;
use raft_core::message::{AppendEntries, Body};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{Incarnation, LineageId, SnapshotMeta};
use raft_core::{Digest, Event, LogIndex, Message, Node, NodeId, Storage as _, Term};
use raft_suite::internals::Cluster;

use crate::support::cluster::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, change};
use crate::support::founders::{config, disk, new_cluster, notices, votes_of_3, wipe, with_data};
use crate::support::messages::message;
use crate::support::servers::address;
use crate::support::single_node::{chunk, meta};

/// The last entry of servers 2 and 3 in [`restored`], as (term, index).
const OLD_END: (u64, u64) = (2, 3);

/// Servers 1 and 3 have committed `y` as entry 4. Server 3 has then started from a copy that lacks it, and server 2,
/// which never had it, has restarted too.
fn restored() -> Cluster {
    let mut cluster = with_data();
    let copy = cluster.node(3).storage().clone().crash(0);
    cluster.isolate(2);
    cluster.propose(1, "y");
    cluster.settle();
    assert_eq!(cluster.commit(1), 4);
    cluster.reconnect();
    cluster.restart(3, copy);
    cluster.crash(2, 0);
    cluster
}

/// Delivers all greetings after `change` has been applied to them, and drops the other messages.
fn deliver_greetings(cluster: &mut Cluster, change: impl Fn(&mut Message)) {
    loop {
        cluster.network.retain(|message| message.body.is_greeting());
        let Some(next) = cluster.network.first_mut() else { return };
        change(next);
        cluster.deliver(0);
    }
}

/// Like [`restored`], after server 3 has exchanged its first greetings.
fn greeted(change: impl Fn(&mut Message)) -> Cluster {
    let mut cluster = restored();
    cluster.tick(3, 1);
    deliver_greetings(&mut cluster, change);
    cluster
}

#[test]
fn d10_an_old_copy_does_not_outvote_a_running_server_that_has_the_write() {
    let mut cluster = restored();
    // Server 1 steps down, so it sends no entries. It then only reaches server 3, and doesn't campaign for a while.
    cluster.tick(1, 2 * ELECTION_TIMEOUT);
    cluster.network.clear();
    cluster.cut.extend([(1, 2), (2, 1)]);
    for _ in 0..10 * ELECTION_TIMEOUT {
        (2..=3).for_each(|id| cluster.tick(id, 1));
        cluster.settle();
    }
    assert!(cluster.leaders().is_empty());

    cluster.reconnect();
    cluster.run(4 * ELECTION_TIMEOUT);
    assert_eq!(cluster.applied, [["x", "y"]; 3]);
}

#[test]
fn d10_an_old_copy_that_already_has_a_leader_still_asks_what_is_committed() {
    let mut cluster = restored();
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.network.retain(|message| message.to == NodeId(3) && matches!(message.body, Body::Heartbeat(_)));
    cluster.deliver(0);
    assert_eq!(cluster.node(3).leader(), Some(NodeId(1)));

    // The leader fails before it has sent the missing entry.
    cluster.tick(3, 1);
    deliver_greetings(&mut cluster, |_| ());
    cluster.tick(3, 2 * ELECTION_TIMEOUT);
    assert_eq!(votes_of_3(&mut cluster, 3, OLD_END), [false; 2]);
}

#[test]
fn d10_votes_and_pre_votes_need_a_log_as_up_to_date_as_the_reported_entry() {
    for (last, is_granted) in [(OLD_END, false), ((2, 4), true), ((3, 3), true)] {
        assert_eq!(votes_of_3(&mut greeted(|_| ()), 3, last), [is_granted; 2], "{last:?}");
    }
}

#[test]
fn d10_a_server_that_lacks_a_reported_entry_does_not_campaign_and_reports_why_once() {
    let mut cluster = greeted(|_| ());
    cluster.step(3, Event::Campaign);
    cluster.tick(3, 30 * ELECTION_TIMEOUT);
    assert_eq!((cluster.node(3).role(), &cluster.network[..]), (RoleName::Follower, &[][..]));
    let awaited = notices(&cluster, 3, |notice| matches!(notice, Notice::CommittedEntryAwaited { .. }));
    assert_eq!(awaited, [Notice::CommittedEntryAwaited { peer: NodeId(1), index: LogIndex(4) }]);
}

#[test]
fn d10_a_late_greeting_ends_a_campaign() {
    let mut cluster = restored();
    cluster.tick(3, 2 * ELECTION_TIMEOUT);
    assert_eq!(cluster.node(3).role(), RoleName::PreCandidate);
    deliver_greetings(&mut cluster, |_| ());
    assert_eq!(cluster.node(3).role(), RoleName::Follower);
}

#[test]
fn d10_the_committed_entry_of_another_lineage_does_not_count() {
    let mut cluster = greeted(|greeting| {
        if greeting.from == NodeId(1) {
            greeting.lineage = LineageId(77);
        }
    });
    assert_eq!(votes_of_3(&mut cluster, 3, OLD_END), [true; 2]);
}

#[test]
fn d10_a_server_that_joins_another_lineage_forgets_the_committed_entry_of_its_old_one() {
    let mut old = with_data();
    let mut new = new_cluster(|_| ());
    wipe(&mut new, 3, 33);
    new.run(1);
    new.isolate(3);
    new.elect(1);
    assert!(new.commit(1) < old.commit(1) && new.node(1).lineage() != old.node(1).lineage());

    // Server 3 is empty, and its first greeting reaches the other cluster.
    wipe(&mut new, 3, 33);
    new.tick(3, 1);
    old.network.clear();
    old.step(1, new.network.iter().find(|sent| sent.to == NodeId(1)).unwrap().clone());
    new.network.clear();
    new.step(3, old.network.pop().unwrap());
    assert_eq!(new.node(3).lineage(), old.node(1).lineage());

    new.reconnect();
    new.run(ELECTION_TIMEOUT);
    assert_eq!(new.commit(3), new.commit(1));
    new.tick(3, 2 * ELECTION_TIMEOUT);
    assert_eq!(votes_of_3(&mut new, 33, (2, 2)), [true; 2]);
}

#[test]
fn d10_a_restart_gives_up_a_reported_entry_whose_last_copy_is_gone() {
    let mut cluster = greeted(|_| ());
    cluster.down.insert(1);
    cluster.crash(3, 0);
    cluster.tick(3, ELECTION_TIMEOUT);
    assert_eq!(votes_of_3(&mut cluster, 3, OLD_END), [true; 2]);
}

#[test]
fn d10_the_wait_for_greetings_lasts_an_election_timeout_or_the_discovery() {
    for (discovery_ticks, wait) in [(100, ELECTION_TIMEOUT), (5, 5)] {
        for (ticks, is_granted) in [(wait - 1, false), (wait, true)] {
            let mut cluster = restored();
            let mut config = config(3);
            config.discovery_ticks = discovery_ticks;
            cluster.nodes[2] = Node::new(config, cluster.node(3).storage().clone()).unwrap();
            cluster.down.insert(1);
            cluster.tick(3, ticks);
            deliver_greetings(&mut cluster, |_| ());
            assert_eq!(votes_of_3(&mut cluster, 3, OLD_END), [is_granted; 2], "after {ticks} ticks");
        }
    }
}

#[test]
fn d10_a_requested_election_begins_as_soon_as_all_voters_have_greeted() {
    let mut cluster = with_data();
    (1..=3).for_each(|id| cluster.crash(id, 0));
    cluster.step(3, Event::Campaign);
    let (to_1, to_2) = cluster.network.drain(..).partition(|message| message.to == NodeId(1));
    for (greetings, role) in [(to_1, RoleName::Follower), (to_2, RoleName::PreCandidate)] {
        cluster.network = greetings;
        deliver_greetings(&mut cluster, |_| ());
        assert_eq!(cluster.node(3).role(), role);
    }
}

/// The copy is from before the server was added, so only its list names the other servers.
#[test]
fn d10_a_copy_of_a_server_that_waited_to_join_asks_its_list_before_it_votes() {
    for (is_reachable, is_granted) in [(true, false), (false, true)] {
        let before = restored();
        let mut cluster: Cluster = Cluster::empty();
        (1..=2).for_each(|id| cluster.add(config(id), before.node(id).storage().clone().crash(0)));
        cluster.nodes[0] = before.node(1).clone();
        let mut config = config(3);
        config.addresses = [1, 2, 3].map(|id| (NodeId(id), address(id))).into();
        cluster.add(config, disk(0, 3));
        cluster.tick(3, 10 * ELECTION_TIMEOUT);
        assert_eq!(votes_of_3(&mut cluster, 3, OLD_END), [false; 2], "at the first contact");

        if !is_reachable {
            cluster.isolate(1);
        }
        cluster.tick(3, ELECTION_TIMEOUT);
        deliver_greetings(&mut cluster, |_| ());
        assert_eq!(votes_of_3(&mut cluster, 3, OLD_END)[1], is_granted);
    }
}

#[test]
fn an_ordinary_failover_waits_for_no_greeting() {
    let mut cluster = with_data();
    cluster.down.insert(1);
    cluster.tick(3, ELECTION_TIMEOUT);
    cluster.network.clear();
    cluster.step(2, Event::Campaign);
    assert!(cluster.network.iter().all(|message| matches!(message.body, Body::PreVote(_))));
    cluster.settle();
    assert_eq!(cluster.node(2).role(), RoleName::Leader);
}

#[test]
fn a_single_voter_waits_for_no_greeting() {
    let mut cluster: Cluster = Cluster::empty();
    cluster.add(config(1), disk(1, 1));
    cluster.elect(1);
    cluster.step(1, change(&[1], &[2], false));
    cluster.crash(1, 0);
    cluster.step(1, Event::Campaign);
    assert_eq!((cluster.leaders(), cluster.node(1).configuration().learners()), (vec![1], &[NodeId(2)][..]));
}

/// Passes a message from the leader to server 3, and returns the fault of that server.
fn fault_after(cluster: &mut Cluster, body: Body) -> Option<Fault> {
    cluster.step(3, Message { from_incarnation: Incarnation(1), ..message(1, 3, 2, body) });
    cluster.node(3).status().fault
}

const OTHER_HASH: Digest = Digest([7; 32]);

#[test]
fn d10_a_server_halts_at_another_hash_for_an_entry_that_both_sides_have_committed() {
    let lost = Fault::CommittedEntryLost { index: LogIndex(3) };
    for (own_commit, leader_commit, fault) in [(3, 3, Some(lost)), (3, 2, None), (0, 3, None)] {
        let mut cluster = with_data();
        if own_commit == 0 {
            cluster.crash(3, 0);
        }
        assert_eq!(cluster.commit(3), own_commit);
        let append = AppendEntries {
            prev_log_index: LogIndex(3),
            prev_log_term: Term(2),
            prev_log_hash: Some(OTHER_HASH.into()),
            leader_commit: LogIndex(leader_commit),
            entries: [].into(),
        };
        assert_eq!(fault_after(&mut cluster, Body::AppendEntries(append)), fault);
        assert_eq!(cluster.log(3), [1, 2, 2]);
    }
}

#[test]
fn d10_a_server_halts_at_a_snapshot_with_another_hash_for_a_committed_entry() {
    let mut cluster = with_data();
    let configuration = cluster.node(1).configuration().clone();
    let other = SnapshotMeta { digest: Some(OTHER_HASH), configuration, ..meta(3, 2) };
    let install = Body::InstallSnapshot(chunk(&other, 0, "state", true).into());
    assert_eq!(fault_after(&mut cluster, install), Some(Fault::CommittedEntryLost { index: LogIndex(3) }));
    assert_eq!(cluster.node(3).storage().snapshot_meta().unwrap().last_included_index, LogIndex(0));
}
