//! The storages that release 0.4.0 has left.

use raft_core::error::InitRefusal;
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{HardState, Incarnation, LineageId, Snapshot, WriteOp};
use raft_core::{Action, Configuration, Entry, LogIndex, MemStorage, Message, NodeId, Payload, Term};
use raft_suite::internals::{Cluster, all_entries};

use crate::support::cluster::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL};
use crate::support::founders::{DISCOVERY_TICKS, config, disk, notices, votes_of_3};
use crate::support::messages::{heartbeat, message};
use crate::support::single_node::{SingleNode, meta};

/// The id that release 0.4.0 gives a lineage whose first configuration records the disks 1 and 2.
const LINEAGE: LineageId = LineageId(0xbcd9_dbb4_9673_066b);

/// The first leader's no-op, and its configuration with the disks of the servers 1 and 2.
fn first_entries(disks: [u64; 2]) -> Vec<Entry> {
    let members = Configuration::new([1, 2, 3].map(NodeId))
        .with_incarnation(NodeId(1), Incarnation(disks[0]))
        .with_incarnation(NodeId(2), Incarnation(disks[1]));
    let payloads = [Payload::Noop, Payload::Configuration(members.to_bytes().into())];
    (1..).zip(payloads).map(|(index, payload)| Entry { index: LogIndex(index), term: Term(1), payload }).collect()
}

fn stored(incarnation: u64, term: u64, lineage: LineageId, entries: &[Entry]) -> MemStorage {
    let hard_state = HardState { current_term: Term(term), lineage, ..HardState::default() };
    disk(3, incarnation).with_log(hard_state, entries.to_vec()).unwrap()
}

/// Servers 1 and 2 have created a cluster, and have never recorded the disk of server 3.
fn upgraded(third: MemStorage) -> Cluster {
    let mut cluster = Cluster::empty();
    (1..=2).for_each(|id| cluster.add(config(id), stored(id, 1, LINEAGE, &first_entries([1, 2]))));
    cluster.add(config(3), third);
    cluster
}

/// The states in which release 0.4.0 may have left server 3, and whether its entries belong to another beginning.
fn unrecorded_disks() -> [(&'static str, MemStorage, bool); 6] {
    let entries = first_entries([1, 2]);
    [
        ("the whole log", stored(3, 1, LINEAGE, &entries), false),
        ("both entries without an id", stored(3, 1, LineageId::UNKNOWN, &entries), false),
        ("the no-op without an id", stored(3, 1, LineageId::UNKNOWN, &entries[..1]), true),
        ("the entries of an abandoned start", stored(3, 1, LineageId::UNKNOWN, &first_entries([11, 12])), true),
        ("an adopted lineage in term 0", stored(3, 0, LINEAGE, &[]), false),
        ("nothing", disk(3, 3), false),
    ]
}

#[test]
fn a_voter_whose_disk_was_never_recorded_gets_its_vote_from_the_next_leader() {
    for (state, third, must_discard) in unrecorded_disks() {
        let mut cluster = upgraded(third);
        cluster.steps = Some(Vec::new());
        cluster.run(1);
        cluster.elect(1);
        cluster.run(2 * HEARTBEAT_INTERVAL);
        assert_eq!(cluster.node(3).lineage(), LINEAGE, "{state}");
        assert_eq!(all_entries(cluster.node(3)), all_entries(cluster.node(1)), "{state}");
        assert_eq!(cluster.node(3).configuration().incarnation(NodeId(3)), Incarnation(3), "{state}");
        let mut actions = cluster.steps.take().unwrap().into_iter().flat_map(|step| step.actions);
        let has_discarded =
            actions.any(|it| matches!(it, Action::Persist(write) if matches!(write.op, WriteOp::Truncate(_))));
        assert_eq!(has_discarded, must_discard, "{state}");

        cluster.down.insert(1);
        cluster.run(4 * ELECTION_TIMEOUT);
        let leader = cluster.node(3).leader().unwrap();
        cluster.propose(leader.0, "x");
        cluster.settle();
        assert_eq!(cluster.applied[1..], [["x"]; 2], "{state}");
    }
}

#[test]
fn m10_an_unrecorded_disk_does_not_campaign_and_only_votes_for_a_candidate_that_names_it() {
    for (named, is_granted) in [(0, false), (3, true)] {
        for (state, third, _) in unrecorded_disks() {
            let mut cluster = upgraded(third);
            cluster.tick(3, 4 * ELECTION_TIMEOUT);
            assert_eq!(cluster.node(3).role(), RoleName::Follower, "{state}");
            assert_eq!(votes_of_3(&mut cluster, named, (1, 2)), [is_granted; 2], "{state}");
        }
    }
}

/// Server 3 may have committed entries together with server 1, on a disk that it has since lost.
#[test]
fn m10_a_joining_disk_does_not_vote_even_if_no_incarnation_is_recorded_for_it() {
    let mut cluster = upgraded(stored(31, 1, LINEAGE, &first_entries([1, 2])));
    cluster.down.insert(1);
    cluster.run(10 * ELECTION_TIMEOUT);
    assert_eq!((cluster.leaders(), cluster.term(2)), (vec![], 1));
    assert_eq!(notices(&cluster, 2, |notice| *notice == Notice::DiskUnrecorded { id: NodeId(3) }).len(), 1);
}

#[test]
fn an_unfinished_first_start_of_release_0_4_0_waits_and_reports_why() {
    let entries = first_entries([1, 2]);
    for length in 0..=2 {
        let mut cluster: Cluster = Cluster::empty();
        (1..=3).for_each(|id| cluster.add(config(id), stored(id, 1, LineageId::UNKNOWN, &entries[..length])));
        cluster.run(2 * DISCOVERY_TICKS);
        assert_eq!((cluster.leaders(), cluster.log(1).len()), (vec![], length));
        let blocked = notices(&cluster, 1, |notice| matches!(notice, Notice::FoundingBlocked(_)));
        assert_eq!(blocked[0], Notice::FoundingBlocked(InitRefusal::UnfinishedStart(NodeId(1))), "{length} entries");
    }
}

#[test]
fn m13_committed_entries_without_an_id_are_not_discarded_for_another_lineage() {
    let hard_state = HardState { current_term: Term(1), ..HardState::default() };
    let snapshot = Snapshot { meta: meta(2, 1), state: "state".into() };
    let mut solo = SingleNode::new(config(1), disk(3, 1).with_snapshot(hard_state, snapshot).unwrap());
    solo.step(Message { lineage: LINEAGE, ..message(2, 1, 2, heartbeat(0)) });
    let status = solo.node.status();
    assert_eq!((status.lineage, status.last_index, status.fault), (LineageId::UNKNOWN, LogIndex(2), None));
}
