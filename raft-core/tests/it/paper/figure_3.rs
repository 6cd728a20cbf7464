//! Figure 3. Each cluster checks the five properties after every step. These tests create a critical situation for each.

use super::*;

/// "Election Safety: at most one leader can be elected in a given term."
#[test]
fn figure_3_election_safety() {
    let mut cluster = Cluster::new(3);
    cluster.step(1, Event::Campaign);
    cluster.step(2, Event::Campaign);
    cluster.settle();
    assert_eq!(cluster.leaders().len(), 1);
    assert_eq!(cluster.term(1), cluster.term(2));
}

/// "Leader Append-Only: a leader never overwrites or deletes entries in its log; it only appends new entries."
#[test]
fn figure_3_leader_append_only() {
    let mut cluster = leader(&[1, 1]);
    let actions = cluster.step(1, message(2, 1, 2, append((1, 1), &[2], 0)));
    assert_eq!(actions, [Action::Notice(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::SecondLeader })]);
    assert_eq!(cluster.log(1), [1, 1, 2]);
}

/// "Log Matching: if two logs contain an entry with the same index and term, then the logs are identical in all entries
/// up through the given index."
#[test]
fn figure_3_log_matching() {
    let mut cluster = with_logs(&[&[1, 1, 3], &[1, 1, 2, 2], &[1]], 0);
    cluster.elect(1);
    assert_eq!([1, 2, 3].map(|id| cluster.log(id)), [1, 2, 3].map(|_| vec![1, 1, 3, 4]));
}

/// "Leader Completeness: if a log entry is committed in a given term, then that entry will be present in the logs of
/// the leaders for all higher-numbered terms."
#[test]
fn figure_3_leader_completeness() {
    let mut cluster = elected(3);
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
    let mut cluster = Cluster::new(3);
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
}
