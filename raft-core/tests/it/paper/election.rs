//! Terms and leader election (§5.1, §5.2).

use super::*;

// §5.1 Raft basics.

/// "Five is a typical number, which allows the system to tolerate two failures."
#[test]
fn s5_1_five_servers_tolerate_two_failures_and_not_three() {
    let mut cluster = elected(5);
    cluster.isolate(4);
    cluster.isolate(5);
    cluster.propose(1, "x");
    cluster.settle();
    assert_eq!(cluster.applied[0], ["x"]);
    cluster.isolate(3);
    cluster.propose(1, "y");
    cluster.settle();
    assert_eq!(cluster.applied[0], ["x"]);
}

/// "Followers are passive: they issue no requests on their own but simply respond to requests from leaders and
/// candidates."
#[test]
fn s5_1_a_follower_sends_only_responses() {
    let mut cluster = server(&[]);
    for _ in 0..100 {
        cluster.step(1, message(2, 1, 1, heartbeat(0)));
        cluster.tick(1, ELECTION_TIMEOUT - 1);
    }
    assert!(cluster.network.iter().all(|message| message.body == heartbeat_response(0)));
}

/// "If a client contacts a follower, the follower redirects it to the leader."
#[test]
fn s5_1_a_follower_names_the_leader_to_clients() {
    let mut cluster = elected(3);
    cluster.propose(2, "x");
    assert_eq!(cluster.refusals, [Refusal::NotLeader { leader: Some(NodeId(1)) }]);
}

/// "Terms are numbered with consecutive integers. Each term begins with an election."
#[test]
fn s5_1_terms_are_consecutive_and_each_begins_with_an_election() {
    let mut cluster = Cluster::new(3);
    for term in 1..=5 {
        for id in 1..=3 {
            time_out(&mut cluster, id);
        }
        win(&mut cluster, 1 + term % 3);
        cluster.settle();
        assert_eq!(cluster.term(1 + term % 3), term);
    }
}

/// "If one server's current term is smaller than the other's, then it updates its current term to the larger value."
#[test]
fn s5_1_a_server_adopts_a_higher_term() {
    let mut cluster = server_in_term(&[], 2);
    cluster.step(1, message(2, 1, 5, heartbeat(0)));
    assert_eq!(cluster.term(1), 5);
    cluster.step(1, message(3, 1, 3, heartbeat(0)));
    assert_eq!(cluster.term(1), 5, "and never a lower one");
}

/// "If a candidate or leader discovers that its term is out of date, it immediately reverts to follower state."
#[test]
fn s5_1_a_leader_with_an_old_term_becomes_a_follower() {
    let mut cluster = elected(3);
    cluster.isolate(1);
    time_out(&mut cluster, 3);
    cluster.elect(2);
    assert_eq!(cluster.leaders(), [1, 2]);
    cluster.reconnect();
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.term(1)), (vec![2], 2));
}

/// "If a server receives a request with a stale term number, it rejects the request."
#[test]
fn s5_1_requests_with_an_old_term_change_nothing() {
    for request in [append((0, 0), &[1], 1), heartbeat(1), request_vote((4, 4))] {
        let mut cluster = server_in_term(&[], 5);
        cluster.step(1, message(2, 1, 4, request));
        assert_eq!((cluster.log(1), cluster.commit(1), cluster.node(1).leader()), (vec![], 0, None));
        assert_eq!(cluster.network[0].term, Term(5), "the response contains the current term");
    }
}

/// "Servers retry RPCs if they do not receive a response in a timely manner, and they issue RPCs in parallel for best
/// performance."
#[test]
fn s5_1_lost_requests_are_repeated() {
    let mut cluster = elected(3);
    let sent = cluster.propose(1, "x");
    assert_eq!([2, 3].map(|to| appends_in(sent_to(&sent, to)).len()), [1, 1], "in parallel");
    cluster.network.clear();
    cluster.run(2 * HEARTBEAT_INTERVAL);
    assert_eq!(cluster.commit(3), 2);
}

// §5.2 Leader election.

/// "When servers start up, they begin as followers."
#[test]
fn s5_2_a_server_starts_as_a_follower() {
    let mut cluster = Cluster::new(3);
    assert_eq!([1, 2, 3].map(|id| cluster.node(id).role()), [RoleName::Follower; 3]);
    cluster.elect(1);
    cluster.crash(1, 0);
    assert_eq!(cluster.node(1).role(), RoleName::Follower, "even a former leader");
}

/// "A server remains in follower state as long as it receives valid RPCs from a leader or candidate. Leaders send
/// periodic heartbeats … to all followers in order to maintain their authority."
#[test]
fn s5_2_heartbeats_prevent_elections() {
    let mut cluster = Cluster::new(5);
    cluster.elect(3);
    cluster.run(20 * ELECTION_TIMEOUT);
    assert_eq!((cluster.leaders(), cluster.term(1)), (vec![3], 1));
}

/// "If a follower receives no communication over a period of time called the election timeout, then it assumes there is
/// no viable leader and begins an election to choose a new leader."
#[test]
fn s5_2_a_failed_leader_is_replaced() {
    let mut cluster = elected(3);
    cluster.isolate(1);
    cluster.run(4 * ELECTION_TIMEOUT);
    assert_eq!(cluster.leaders().len(), 1);
    assert_ne!(cluster.leaders(), [1]);
}

/// "A candidate wins an election if it receives votes from a majority of the servers in the full cluster for the same
/// term."
#[test]
fn s5_2_a_leader_needs_votes_of_a_majority_of_the_full_cluster_in_one_term() {
    let mut cluster = Cluster::new(5);
    cluster.observer.trust_other_nodes();
    cluster.step(1, Event::Campaign);
    for voter in [2, 3] {
        cluster.step(1, message(voter, 1, 0, pre_vote_response(1, true)));
    }
    let votes = [(2, 1, RoleName::Candidate), (3, 0, RoleName::Candidate), (4, 1, RoleName::Leader)];
    for (voter, term, role) in votes {
        cluster.step(1, message(voter, 1, term, vote(true)));
        assert_eq!(cluster.node(1).role(), role, "after the vote of {voter} in term {term}");
    }
}

/// "Each server will vote for at most one candidate in a given term, on a first-come-first-served basis."
#[test]
fn s5_2_the_first_candidate_gets_the_vote_of_a_term_even_after_a_restart() {
    let mut cluster = server(&[]);
    cluster.step(1, message(3, 1, 1, request_vote((0, 0))));
    cluster.step(1, message(2, 1, 1, request_vote((0, 0))));
    cluster.crash(1, 0);
    cluster.step(1, message(2, 1, 1, request_vote((0, 0))));
    cluster.step(1, message(2, 1, 2, request_vote((0, 0))));
    let answers = [(3, 1, true), (2, 1, false), (2, 1, false), (2, 2, true)];
    assert_eq!(cluster.network, answers.map(|(to, term, granted)| message(1, to, term, vote(granted))));
}

/// "If the leader's term is at least as large as the candidate's current term, then the candidate recognizes the leader
/// as legitimate. … If the term in the RPC is smaller, then the candidate rejects the RPC and continues in candidate
/// state."
#[test]
fn s5_2_a_candidate_accepts_a_leader_of_its_own_or_a_later_term() {
    for (term, role) in [(2, RoleName::Candidate), (3, RoleName::Follower), (4, RoleName::Follower)] {
        let mut cluster = candidate(&[2]);
        cluster.step(1, message(3, 1, term, append((0, 0), &[], 0)));
        assert_eq!(cluster.node(1).role(), role, "a leader of term {term} and a candidate of term 3");
    }
}

/// "If many followers become candidates at the same time, votes could be split so that no candidate obtains a majority.
/// When this happens, each candidate will time out and start a new election."
#[test]
fn s5_2_after_a_split_vote_a_later_term_has_a_leader() {
    let mut cluster = Cluster::new(4);
    for id in [1, 2] {
        cluster.step(id, Event::Campaign);
    }
    // All servers grant both pre-votes. Then server 3 votes for server 1, and server 4 for server 2.
    while let Some(at) = cluster.network.iter().position(|message| is_pre_vote(&message.body)) {
        cluster.deliver(at);
    }
    assert_eq!([1, 2].map(|id| cluster.node(id).role()), [RoleName::Candidate; 2]);
    cluster.network.retain(|message| [(1, 3), (2, 4)].contains(&(message.from.0, message.to.0)));
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.term(3), cluster.term(4)), (vec![], 1, 1));
    cluster.run(6 * LONGEST_TIMEOUT);
    assert_eq!(cluster.leaders().len(), 1);
    assert!(cluster.term(cluster.leaders()[0]) > 1);
}

/// "Election timeouts are chosen randomly from a fixed interval. … This spreads out the servers so that in most cases
/// only a single server will time out."
#[test]
fn s5_2_election_timeouts_are_spread_over_a_fixed_interval() {
    let timeout = |seed: u64| {
        let mut cluster = Cluster::with_seed(3, seed);
        let mut ticks = 0;
        while cluster.node(1).role() == RoleName::Follower {
            cluster.tick(1, 1);
            ticks += 1;
            assert!(ticks <= LONGEST_TIMEOUT, "seed {seed}: no election timeout");
        }
        ticks
    };
    let drawn: std::collections::BTreeSet<u32> = (0..300).map(timeout).collect();
    assert_eq!(drawn, (ELECTION_TIMEOUT..LONGEST_TIMEOUT).collect(), "every value of [T, 1.75 T) and no other");
}
