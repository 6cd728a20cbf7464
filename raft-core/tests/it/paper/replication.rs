//! Log replication, its safety, crashes and timing (§5.3 to §5.6).

use super::*;

// §5.3 Log replication.

/// "The leader appends the command to its log as a new entry, then issues AppendEntries RPCs in parallel to each of the
/// other servers to replicate the entry. When the entry has been safely replicated, the leader applies the entry to its
/// state machine." And at the end of §5.3: "a single slow follower will not impact performance."
#[test]
fn s5_3_a_command_is_committed_after_one_round_trip_to_a_majority() {
    let mut cluster = elected(5);
    cluster.propose(1, "x");
    assert_eq!(cluster.network.len(), 4);
    for _ in 0..2 {
        cluster.deliver(0);
    }
    let answers: Vec<_> = cluster.network.split_off(2);
    cluster.network.clear();
    for answer in answers {
        assert_eq!(cluster.applied[0].len(), 0);
        let done = cluster.step(1, answer.clone());
        assert!(answer.from == NodeId(2) || done.contains(&Action::Apply { first: LogIndex(2), last: LogIndex(2) }));
    }
    assert_eq!(cluster.applied[0], ["x"]);
}

/// "If followers crash or run slowly, or if network packets are lost, the leader retries AppendEntries RPCs
/// indefinitely (even after it has responded to the client) until all followers eventually store all log entries."
#[test]
fn s5_3_the_leader_retries_until_every_follower_stores_every_entry() {
    let mut cluster = elected(3);
    cluster.isolate(3);
    cluster.propose(1, "x");
    cluster.run(20 * ELECTION_TIMEOUT);
    assert_eq!((cluster.applied[0].len(), cluster.log(3)), (1, vec![1]));
    cluster.crash(3, 0);
    cluster.reconnect();
    cluster.run(2 * HEARTBEAT_INTERVAL);
    assert_eq!((cluster.log(3), cluster.applied[2].len()), (vec![1, 1], 1));
}

/// "A log entry is committed once the leader that created the entry has replicated it on a majority of the servers. …
/// This also commits all preceding entries in the leader's log, including entries created by previous leaders."
#[test]
fn s5_3_a_commit_includes_all_preceding_entries() {
    let mut cluster = with_logs(&[&[1, 2, 2], &[1], &[1]], 0);
    cluster.elect(1);
    assert_eq!((cluster.log(1), cluster.commit(1)), (vec![1, 2, 2, 3], 4));
    assert_eq!(cluster.applied[0], ["c1", "c2", "c3"]);
}

/// "The leader keeps track of the highest index it knows to be committed, and it includes that index in future
/// AppendEntries RPCs (including heartbeats) so that the other servers eventually find out. Once a follower learns that
/// a log entry is committed, it applies the entry to its local state machine (in log order)."
#[test]
fn s5_3_followers_learn_the_commit_index_and_apply_entries_in_log_order() {
    let mut cluster = elected(3);
    for command in ["x", "y", "z"] {
        cluster.propose(1, command);
    }
    cluster.run(HEARTBEAT_INTERVAL);
    for follower in [2, 3] {
        assert_eq!(cluster.commit(follower), 4);
        assert_eq!(cluster.applied[follower as usize - 1], ["x", "y", "z"]);
    }
}

/// "A leader creates at most one entry with a given log index in a given term, and log entries never change their
/// position in the log."
#[test]
fn s5_3_a_leader_uses_each_index_once() {
    let mut cluster = elected(3);
    for next in 2..10 {
        let appended = Action::ProposalAppended { first: LogIndex(next), last: LogIndex(next), term: Term(1) };
        assert!(cluster.propose(1, "x").contains(&appended));
    }
}

/// "When sending an AppendEntries RPC, the leader includes the index and term of the entry in its log that immediately
/// precedes the new entries. If the follower does not find an entry in its log with the same index and term, then it
/// refuses the new entries."
#[test]
fn s5_3_every_append_contains_the_consistency_check() {
    let mut cluster = leader(&[1, 2]);
    cluster.step(1, message(2, 1, 3, accepted(3)));
    let sent = appends_in(sent_to(&cluster.propose(1, "x"), 2));
    assert_eq!((sent[0].prev_log_index, sent[0].prev_log_term), (LogIndex(3), Term(3)));
    let mut follower = server(&[1, 2]);
    follower.step(1, message(2, 1, 3, Body::AppendEntries(sent[0].clone())));
    assert!(is_rejection(&follower.network[0].body));
}

/// Figure 7: "When the leader at the top comes to power, it is possible that any of scenarios (a–f) could occur in
/// follower logs." All of them end with the leader's log: "the leader handles inconsistencies by forcing the followers'
/// logs to duplicate its own."
#[test]
fn s5_3_figure_7_every_follower_gets_the_log_of_the_leader() {
    let leader = &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6][..];
    let a = &[1, 1, 1, 4, 4, 5, 5, 6, 6][..];
    let b = &[1, 1, 1, 4][..];
    let c = &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6][..];
    let d = &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7][..];
    let e = &[1, 1, 1, 4, 4, 4, 4][..];
    let f = &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3][..];
    let mut cluster = with_logs(&[leader, a, b, c, d, e, f], 7);
    cluster.elect(1);
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(cluster.term(1), 8);
    for (id, name) in (2..).zip('a'..='f') {
        assert_eq!(cluster.log(id), [leader, &[8]].concat(), "({name})");
        assert_eq!(cluster.commit(id), 11, "({name})");
    }
}

/// "When rejecting an AppendEntries request, the follower can include the term of the conflicting entry and the first
/// index it stores for that term. … One AppendEntries RPC will be required for each term with conflicting entries,
/// rather than one RPC per entry."
#[test]
fn s5_3_each_conflicting_term_costs_one_round_trip() {
    let common = [1; 3];
    let theirs = [&common[..], &[2; 50], &[3; 50]].concat();
    let mine = [&common[..], &[4; 100]].concat();
    let mut cluster = with_logs(&[&mine, &theirs, &mine], 0);
    cluster.step(1, Event::Campaign);
    let mut rejections = 0;
    while !cluster.network.is_empty() {
        rejections += usize::from(is_rejection(&cluster.network[0].body));
        cluster.deliver(0);
    }
    assert_eq!(cluster.log(2), cluster.log(1));
    assert!(rejections <= 2, "{rejections} for two conflicting terms of 50 entries");
}

// §5.4.1 Election restriction.

/// "If the logs have last entries with different terms, then the log with the later term is more up-to-date. If the
/// logs end with the same term, then whichever log is longer is more up-to-date."
#[test]
fn s5_4_1_a_candidate_needs_a_log_that_is_at_least_as_up_to_date() {
    for (last, granted) in [((3, 1), true), ((2, 3), true), ((2, 2), true), ((2, 1), false), ((1, 9), false)] {
        let mut cluster = server(&[1, 2]);
        cluster.step(1, message(2, 1, 4, request_vote(last)));
        assert_eq!(cluster.network, [message(1, 2, 4, vote(granted))], "(term, index) {last:?} against (2, 2)");
    }
}

/// "Raft uses the voting process to prevent a candidate from winning an election unless its log contains all committed
/// entries. A candidate must contact a majority of the cluster in order to be elected, which means that every committed
/// entry must be present in at least one of those servers." The test tries each majority that can hold the entry (see
/// also §5.4.3, Figure 9).
#[test]
fn s5_4_1_no_server_without_a_committed_entry_is_elected() {
    for holders in (0_u32..32).filter(|set| set.count_ones() == 3) {
        let holds = |id: u64| holders & (1 << (id - 1)) != 0;
        let logs: Vec<&[u64]> = (1..=5).map(|id| if holds(id) { &[1, 2][..] } else { &[1][..] }).collect();
        for id in 1..=5 {
            let mut cluster = with_logs(&logs, 2);
            cluster.step(id, Event::Campaign);
            cluster.settle();
            assert_eq!(cluster.leaders().contains(&id), holds(id), "{id} of {logs:?}");
        }
    }
}

// §5.4.2 Committing entries from previous terms: Figure 8 is the script
// `l1_entries_of_earlier_terms_are_not_committed_by_counting_replicas`.

// §5.5 Follower and candidate crashes.

/// "If a server crashes after completing an RPC but before responding, then it will receive the same RPC again after it
/// restarts. Raft RPCs are idempotent, so this causes no harm."
#[test]
fn s5_5_requests_are_idempotent() {
    for request in [append((1, 1), &[2, 2], 2), request_vote((9, 9)), heartbeat(1)] {
        let mut cluster = server(&[1, 1]);
        cluster.step(1, message(2, 1, 2, request.clone()));
        let log = cluster.log(1);
        let commit = cluster.commit(1);
        cluster.step(1, message(2, 1, 2, request.clone()));
        cluster.crash(1, 0);
        cluster.step(1, message(2, 1, 2, request.clone()));
        assert_eq!((cluster.log(1), cluster.commit(1)), (log, commit), "{request:?}");
        assert_eq!(cluster.network, vec![cluster.network[0].clone(); 3], "the responses are equal");
    }
}

/// "If a follower or candidate crashes, then future RequestVote and AppendEntries RPCs sent to it will fail. Raft
/// handles these failures by retrying indefinitely; if the crashed server restarts, then the RPC will complete
/// successfully."
#[test]
fn s5_5_a_restarted_follower_receives_the_missing_entries() {
    let mut cluster = elected(3);
    cluster.sync = false;
    cluster.propose(1, "x");
    cluster.settle();
    cluster.crash(2, 0);
    assert_eq!(cluster.log(2), [1], "the lost entry was not durable and not acknowledged");
    cluster.sync = true;
    cluster.persist(1, usize::MAX);
    cluster.persist(3, usize::MAX);
    cluster.run(2 * HEARTBEAT_INTERVAL);
    assert_eq!((cluster.log(2), cluster.commit(2)), (vec![1, 1], 2));
}

// §5.6 Timing and availability.

/// "Raft will be able to elect and maintain a steady leader as long as the system satisfies … broadcastTime ≪
/// electionTimeout ≪ MTBF."
#[test]
fn s5_6_a_leader_remains_while_messages_are_faster_than_the_election_timeout() {
    for seed in 0..5 {
        let mut cluster = Cluster::with_seed(5, seed);
        cluster.run(3 * LONGEST_TIMEOUT);
        let led = cluster.observer.terms_led();
        assert!(!led.is_empty(), "seed {seed}: no leader");
        cluster.run(10 * LONGEST_TIMEOUT);
        assert_eq!(cluster.observer.terms_led(), led, "seed {seed}: another election");
    }
}
