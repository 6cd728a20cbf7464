//! Figure 3. Each cluster checks the five properties after every step. These tests create a critical situation for each.
//!
//! The disks have incarnations, as those of real servers do. So the founding, the lineage and the checks of disks
//! are on.

use raft_core::storage::Incarnation;

use super::*;
use crate::support::cluster::{assert_disks_are_recorded, storage_on};
use crate::support::messages::from_disk;

/// "Election Safety: at most one leader can be elected in a given term."
#[test]
fn figure_3_election_safety() {
    let mut cluster = founded();
    cluster.step(1, Event::Campaign);
    cluster.step(2, Event::Campaign);
    cluster.settle();
    assert_eq!(cluster.leaders().len(), 1);
    assert_eq!(cluster.term(1), cluster.term(2));
    assert_disks_are_recorded(&cluster);
}

/// "Leader Append-Only: a leader never overwrites or deletes entries in its log; it only appends new entries."
#[test]
fn figure_3_leader_append_only() {
    let mut cluster = established();
    cluster.step(1, Event::TransferLeadership(NodeId(2)));
    cluster.settle();
    assert_eq!(cluster.log(2), [1, 2, 3]);

    // A follower would replace its last entry by this one.
    let conflicting = message(1, 2, 3, append((2, 2), &[2], 0));
    let actions = cluster.step(2, from_disk(1, conflicting));
    assert_eq!(actions, [Action::Notice(Notice::MessageDropped { from: NodeId(1), reason: PeerFault::SecondLeader })]);
    assert_eq!(cluster.log(2), [1, 2, 3]);
}

/// "Log Matching: if two logs contain an entry with the same index and term, then the logs are identical in all entries
/// up through the given index."
#[test]
fn figure_3_log_matching() {
    let mut cluster = established();
    // Two leaders in a row append entries that reach no other server.
    cluster.propose(1, "x");
    cluster.propose(1, "y");
    time_out(&mut cluster, 3);
    win(&mut cluster, 2);
    cluster.network.clear();
    assert_eq!([1, 2, 3].map(|id| cluster.log(id)), [vec![1, 2, 2, 2], vec![1, 2, 3], vec![1, 2]]);

    cluster.crash(2, 0);
    cluster.elect(2);
    assert_eq!([1, 2, 3].map(|id| cluster.log(id)), [1, 2, 3].map(|_| vec![1, 2, 3, 4]));
}

/// "Leader Completeness: if a log entry is committed in a given term, then that entry will be present in the logs of
/// the leaders for all higher-numbered terms."
#[test]
fn figure_3_leader_completeness() {
    let mut cluster = established();
    cluster.isolate(3);
    cluster.propose(1, "x");
    cluster.settle();
    cluster.reconnect();
    cluster.isolate(1);
    cluster.run(10 * ELECTION_TIMEOUT);
    assert_eq!(cluster.leaders(), [2], "server 3 lacks a committed entry");
}

/// "State Machine Safety: if a server has applied a log entry at a given index to its state machine, no other server
/// will ever apply a different log entry for the same index."
#[test]
fn figure_3_state_machine_safety() {
    let mut cluster = founded();
    for (leader, command) in [(1, "x"), (2, "y"), (3, "z")] {
        for id in 1..=3 {
            time_out(&mut cluster, id);
        }
        win(&mut cluster, leader);
        cluster.propose(leader, command);
        cluster.run(HEARTBEAT_INTERVAL);
    }
    for applied in &cluster.applied {
        assert_eq!(applied, &["x", "y", "z"]);
    }
    assert_disks_are_recorded(&cluster);
}

/// Three servers that have founded a cluster. The incarnation of each disk is the id of its server.
fn founded() -> Cluster {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        let mut config = Config::new(NodeId(id));
        config.seed = id;
        cluster.add(config, storage_on(Incarnation(id), 3, &[], 0));
    }
    cluster.run(1);
    cluster
}

/// Server 1 leads in term 2. Each log has the first configuration, and that leader's no-op.
fn established() -> Cluster {
    let mut cluster = founded();
    cluster.elect(1);
    assert_disks_are_recorded(&cluster);
    cluster
}
