//! §6 Cluster membership changes.

use raft_core::storage::Incarnation;

use super::*;

/// Voters and outgoing voters of a server's configuration.
fn halves(cluster: &Cluster, id: u64) -> (Vec<u64>, Vec<u64>) {
    let configuration = cluster.node(id).status().configuration;
    let ids = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
    (ids(configuration.voters()), ids(configuration.voters_outgoing()))
}

/// Servers 1 to 3 are the voters, and server 1 is the leader. Only its own log contains the change to {3,4,5}.
fn joint_at_the_leader() -> Cluster {
    let mut cluster = elected_with_spares(3, 5);
    cluster.step(1, change(&[3, 4, 5], &[], false));
    assert_eq!(halves(&cluster, 1), (vec![3, 4, 5], vec![1, 2, 3]));
    cluster
}

/// Delivers the messages to this server and loses all others.
fn deliver_only_to(cluster: &mut Cluster, id: u64) {
    cluster.network.retain(|message| message.to == NodeId(id));
    while !cluster.network.is_empty() {
        cluster.deliver(0);
        cluster.network.retain(|message| message.to == NodeId(id));
    }
}

/// "The cluster first switches to a transitional configuration we call joint consensus; once the joint consensus has
/// been committed, the system then transitions to the new configuration."
#[test]
fn s6_a_change_goes_through_joint_consensus() {
    let mut cluster = joint_at_the_leader();
    assert_eq!(cluster.commit(1), 1);
    cluster.run(2 * LONGEST_TIMEOUT);
    for id in [3, 4, 5] {
        assert_eq!(halves(&cluster, id), (vec![3, 4, 5], vec![]), "server {id}");
        let held = configurations(&cluster, id);
        let new = Configuration::new([3, 4, 5].map(NodeId));
        assert_eq!(held, [Configuration::joint([3, 4, 5].map(NodeId), [1, 2, 3].map(NodeId), []), new]);
    }
}

/// "Log entries are replicated to all servers in both configurations."
#[test]
fn s6_entries_are_replicated_to_both_configurations() {
    let mut cluster = joint_at_the_leader();
    let actions = cluster.propose(1, "x");
    let entries = |id| sent_to(&actions, id).iter().filter(|body| matches!(body, Body::AppendEntries(_))).count();
    // Servers 4 and 5 are still probed: they must acknowledge the change first.
    assert_eq!((entries(2), entries(3)), (1, 1));
    cluster.run(3);
    for id in 2..=5 {
        assert_eq!(cluster.applied[id - 1], ["x"], "server {id}");
    }
}

/// "Agreement (for elections and entry commitment) requires separate majorities from both the old and new
/// configurations." This is the case of commitment.
#[test]
fn s6_an_entry_needs_a_majority_of_each_half() {
    for (acknowledging, commits) in
        [(&[2, 3][..], false), (&[4, 5], false), (&[2, 5], false), (&[3, 4], true), (&[2, 4, 5], true)]
    {
        let mut cluster = joint_at_the_leader();
        cluster.observer.trust_other_nodes();
        for id in acknowledging {
            cluster.step(1, message(*id, 1, 1, accepted(2)));
        }
        assert_eq!(cluster.commit(1) >= 2, commits, "held by 1 and {acknowledging:?}");
    }
}

/// The case of elections.
#[test]
fn s6_a_leader_needs_a_majority_of_each_half() {
    let joint = Configuration::joint([3, 4, 5].map(NodeId), [1, 2, 3].map(NodeId), []);
    for (votes, wins) in
        [(vec![2], false), (vec![2, 3], false), (vec![4, 5], false), (vec![2, 4, 5], true), (vec![3, 4], true)]
    {
        let mut cluster = Cluster::empty();
        cluster.observer.trust_other_nodes();
        cluster.add(Config::new(NodeId(1)), MemStorage::new(joint.clone(), Incarnation::UNKNOWN));
        cluster.step(1, Event::Campaign);
        for id in 2..=5 {
            cluster.step(1, message(id, 1, 0, pre_vote_response(1, true)));
        }
        assert_eq!(cluster.node(1).role(), RoleName::Candidate);
        for id in &votes {
            cluster.step(1, message(*id, 1, 1, vote(true)));
        }
        assert_eq!(cluster.node(1).role() == RoleName::Leader, wins, "with the votes of {votes:?}");
    }
}

/// "Any server from either configuration may serve as leader."
#[test]
fn s6_a_server_of_either_half_can_become_leader() {
    for id in 1..=5 {
        let joint = Configuration::joint([3, 4, 5].map(NodeId), [1, 2, 3].map(NodeId), []);
        let mut cluster = Cluster::empty();
        for id in 1..=5 {
            cluster.add(Config::new(NodeId(id)), MemStorage::new(joint.clone(), Incarnation::UNKNOWN));
        }
        cluster.elect(id);
        assert_eq!(cluster.commit(id), 2, "its no-op, and the final configuration that it appends itself");
    }
}

/// "Once a given server adds the new configuration entry to its log, it uses that configuration for all future
/// decisions (a server always uses the latest configuration in its log, regardless of whether the entry is committed)."
#[test]
fn s6_a_server_uses_the_latest_configuration_in_its_log() {
    let mut cluster = joint_at_the_leader();
    assert_eq!(cluster.commit(1), 1);
    deliver_only_to(&mut cluster, 2);
    assert_eq!((cluster.commit(2), halves(&cluster, 2)), (1, (vec![3, 4, 5], vec![1, 2, 3])));
    // If that entry is deleted, the previous configuration is active again.
    cluster.observer.trust_other_nodes();
    cluster.step(2, message(3, 2, 2, append((1, 1), &[2], 1)));
    assert_eq!(halves(&cluster, 2), (vec![1, 2, 3], vec![]));
}

/// "If the leader crashes, a new leader may be chosen under either Cold or Cold,new, depending on whether the winning
/// candidate has received Cold,new."
#[test]
fn s6_after_a_leader_failure_the_old_or_the_joint_configuration_is_used() {
    // No server has received it: the old configuration stays active.
    let mut cluster = joint_at_the_leader();
    cluster.network.clear();
    cluster.isolate(1);
    cluster.run(LONGEST_TIMEOUT * 2);
    let [leader] = cluster.leaders()[..] else { panic!("{:?}", cluster.leaders()) };
    assert_eq!(halves(&cluster, leader), (vec![1, 2, 3], vec![]));
    // Server 3 has received it and is elected: it completes the change.
    let mut cluster = joint_at_the_leader();
    deliver_only_to(&mut cluster, 3);
    cluster.isolate(1);
    (2..=5).filter(|id| *id != 3).for_each(|id| cluster.tick(id, ELECTION_TIMEOUT));
    cluster.network.clear();
    cluster.elect(3);
    cluster.run(HEARTBEAT_INTERVAL * 2);
    assert_eq!(halves(&cluster, 3), (vec![3, 4, 5], vec![]));
}

/// "When the new configuration has been committed under the rules of Cnew, the old configuration is irrelevant and
/// servers not in the new configuration can be shut down."
#[test]
fn s6_after_the_change_the_old_servers_can_be_shut_down() {
    let mut cluster = joint_at_the_leader();
    cluster.run(LONGEST_TIMEOUT * 2);
    cluster.isolate(1);
    cluster.isolate(2);
    let [leader] = cluster.leaders()[..] else { panic!("{:?}", cluster.leaders()) };
    cluster.propose(leader, "x");
    cluster.run(HEARTBEAT_INTERVAL * 2);
    assert_eq!([3, 4, 5].map(|id: usize| cluster.applied[id - 1].len()), [1, 1, 1]);
}

/// "New servers join the cluster as non-voting members (the leader replicates log entries to them, but they are not
/// considered for majorities). Once the new servers have caught up…"
#[test]
fn s6_new_servers_catch_up_as_non_voting_members() {
    let mut cluster = elected_with_spares(3, 5);
    cluster.isolate(4);
    cluster.isolate(5);
    cluster.step(1, change(&[1, 2, 3, 4, 5], &[], true));
    cluster.propose(1, "x");
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(
        (cluster.applied[0].len(), halves(&cluster, 1).0),
        (1, vec![1, 2, 3]),
        "the new servers do not delay commits"
    );
    cluster.reconnect();
    cluster.run(HEARTBEAT_INTERVAL * 4);
    assert_eq!(halves(&cluster, 1), (vec![1, 2, 3, 4, 5], vec![]));
    assert_eq!(cluster.applied[4], ["x"]);
}

/// "The leader steps down (returns to follower state) once it has committed the Cnew log entry. […] It replicates log
/// entries but does not count itself in majorities."
#[test]
fn s6_a_leader_outside_the_new_configuration_does_not_count_itself_and_steps_down() {
    let mut cluster = elected_with_spares(3, 3);
    cluster.step(1, change(&[2, 3], &[], false));
    cluster.network.clear();
    cluster.observer.trust_other_nodes();
    cluster.step(1, message(2, 1, 1, accepted(2)));
    assert_eq!(
        (cluster.commit(1), halves(&cluster, 1)),
        (1, (vec![2, 3], vec![1, 2, 3])),
        "one of {{2,3}} is no majority"
    );
    cluster.step(1, message(3, 1, 1, accepted(2)));
    assert_eq!(
        (cluster.commit(1), halves(&cluster, 1)),
        (2, (vec![2, 3], vec![])),
        "the final configuration is appended"
    );
    cluster.step(1, message(2, 1, 1, accepted(3)));
    assert_eq!((cluster.commit(1), cluster.node(1).role()), (2, RoleName::Leader), "the leader itself does not count");
    cluster.step(1, message(3, 1, 1, accepted(3)));
    assert_eq!(cluster.commit(1), 3);
    cluster.network.clear();
    for _ in 0..ELECTION_TIMEOUT {
        cluster.tick(1, 1);
        cluster.step(1, message(2, 1, 1, heartbeat_response(0)));
        cluster.step(1, message(3, 1, 1, heartbeat_response(0)));
    }
    assert_eq!(cluster.node(1).role(), RoleName::Follower);
    cluster.tick(1, LONGEST_TIMEOUT * 3);
    assert_eq!(cluster.node(1).role(), RoleName::Follower, "it never campaigns again");
}

/// "If a server receives a RequestVote RPC within the minimum election timeout of hearing from a current leader, it
/// does not update its term or grant its vote."
#[test]
fn s6_a_removed_server_does_not_disrupt_the_cluster() {
    let mut cluster = server(&[]);
    cluster.step(1, message(2, 1, 1, heartbeat(0)));
    cluster.tick(1, ELECTION_TIMEOUT - 1);
    assert_eq!(cluster.step(1, message(3, 1, 9, request_vote((9, 9)))), []);
    assert_eq!(cluster.term(1), 1);
    cluster.tick(1, 1);
    let actions = cluster.step(1, message(3, 1, 9, request_vote((9, 9))));
    assert!(!actions.is_empty() && cluster.term(1) == 9, "{actions:?}");
}
