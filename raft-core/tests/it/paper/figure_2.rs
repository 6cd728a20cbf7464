//! The rules of Figure 2.

use super::*;

// Figure 2, "State".

/// "Persistent state on all servers": currentTerm, votedFor and log[] survive a crash; "volatile state", commitIndex
/// and lastApplied, starts at 0.
#[test]
fn figure_2_state_term_vote_and_log_survive_a_crash_and_the_rest_does_not() {
    let mut cluster = elected(3);
    cluster.propose(1, "x");
    cluster.settle();
    assert_eq!((cluster.commit(1), cluster.node(1).last_applied().0), (2, 2));
    cluster.crash(1, 0);
    assert_eq!((cluster.term(1), cluster.log(1)), (1, vec![1, 1]));
    assert_eq!((cluster.commit(1), cluster.node(1).last_applied().0), (0, 0));
    let answer = sent_to(&cluster.step(1, message(2, 1, 1, request_vote((9, 9)))), 2);
    assert_eq!(answer, [vote(false)], "it voted for itself in term 1");
}

/// "Updated on stable storage before responding to RPCs."
#[test]
fn figure_2_state_no_response_is_sent_before_the_state_is_durable() {
    let mut cluster = server(&[]);
    cluster.sync = false;
    cluster.step(1, message(2, 1, 1, request_vote((0, 0))));
    assert_eq!(cluster.network, []);
    cluster.persist(1, usize::MAX);
    assert_eq!(cluster.network, [message(1, 2, 1, vote(true))]);
    cluster.network.clear();
    cluster.step(1, message(2, 1, 1, append((0, 0), &[1], 0)));
    assert_eq!(cluster.network, []);
    cluster.persist(1, usize::MAX);
    assert_eq!(cluster.network, [message(1, 2, 1, accepted(1))]);
}

/// "Volatile state on leaders (reinitialized after election)": nextIndex to the leader's last log index + 1, matchIndex
/// to 0.
#[test]
fn figure_2_state_a_new_leader_starts_next_index_after_its_last_entry_and_match_index_at_0() {
    let cluster = leader(&[1, 1]);
    for (follower, progress) in cluster.node(1).status().followers {
        assert_eq!((progress.next_index(), progress.match_index()), (LogIndex(3), LogIndex(0)), "{follower}");
    }
}

// Figure 2, "AppendEntries RPC".

/// Receiver 1: "Reply false if term < currentTerm."
#[test]
fn figure_2_append_entries_1_an_old_term_is_rejected() {
    let mut cluster = server_in_term(&[1], 5);
    cluster.step(1, message(2, 1, 4, append((1, 1), &[4], 2)));
    assert!(is_rejection(&cluster.network[0].body), "{:?}", cluster.network);
    assert_eq!(cluster.network[0].term, Term(5), "the response contains the current term");
    assert_eq!((cluster.log(1), cluster.commit(1)), (vec![1], 0));
}

/// Receiver 2: "Reply false if log doesn't contain an entry at prevLogIndex whose term matches prevLogTerm."
#[test]
fn figure_2_append_entries_2_a_request_is_rejected_without_the_previous_entry() {
    for (prev, why) in [((2, 3), "the log is too short"), ((2, 2), "the entry there has another term")] {
        let mut cluster = server(&[1, 1]);
        cluster.step(1, message(2, 1, 3, append(prev, &[3], 0)));
        assert!(is_rejection(&cluster.network[0].body), "{why}");
        assert_eq!(cluster.log(1), [1, 1], "{why}");
    }
}

/// Receiver 3: "If an existing entry conflicts with a new one (same index but different terms), delete the existing
/// entry and all that follow it."
#[test]
fn figure_2_append_entries_3_a_conflicting_entry_and_all_that_follow_it_are_deleted() {
    let mut cluster = server(&[1, 1, 1, 1]);
    cluster.step(1, message(2, 1, 2, append((1, 2), &[2], 0)));
    assert_eq!(cluster.log(1), [1, 1, 2]);
}

/// The opposite of receiver 3.
#[test]
fn figure_2_append_entries_3_without_a_conflict_nothing_is_deleted() {
    let mut cluster = server(&[1, 1, 1, 1]);
    cluster.step(1, message(2, 1, 1, append((1, 1), &[1], 0)));
    assert_eq!(cluster.log(1), [1, 1, 1, 1]);
}

/// Receiver 4: "Append any new entries not already in the log."
#[test]
fn figure_2_append_entries_4_only_new_entries_are_appended() {
    let mut cluster = server(&[1, 1]);
    let actions = cluster.step(1, message(2, 1, 1, append((0, 0), &[1, 1, 1], 0)));
    assert_eq!(cluster.log(1), [1, 1, 1]);
    let written = actions.iter().find_map(|action| match action {
        Action::Persist(write) => Some(write.op.clone()),
        _ => None,
    });
    let Some(WriteOp::Append { entries, .. }) = written else { panic!("no append: {actions:?}") };
    assert_eq!(entries.iter().map(|entry| entry.index.0).collect::<Vec<_>>(), [3]);
}

/// Receiver 5: "If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of last new entry)."
#[test]
fn figure_2_append_entries_5_the_commit_index_is_the_minimum_of_leader_commit_and_the_last_new_entry() {
    for (terms, leader_commit, commit) in [(&[1, 1][..], 2, 2), (&[1, 1], 9, 3), (&[], 9, 1), (&[1, 1], 0, 0)] {
        let mut cluster = server(&[1, 1, 1]);
        cluster.step(1, message(2, 1, 1, append((1, 1), terms, leader_commit)));
        assert_eq!(cluster.commit(1), commit, "{terms:?}, leaderCommit {leader_commit}");
    }
}

// Figure 2, "RequestVote RPC".

/// Receiver 1: "Reply false if term < currentTerm."
#[test]
fn figure_2_request_vote_1_an_old_term_is_rejected() {
    let mut cluster = server_in_term(&[1], 5);
    cluster.step(1, message(2, 1, 4, request_vote((4, 9))));
    assert_eq!(cluster.network, [message(1, 2, 5, vote(false))]);
}

/// Receiver 2: "If votedFor is null or candidateId, and candidate's log is at least as up-to-date as receiver's log,
/// grant vote."
#[test]
fn figure_2_request_vote_2_one_candidate_with_an_up_to_date_log_gets_the_vote() {
    let mut cluster = server(&[1, 1]);
    cluster.step(1, message(2, 1, 2, request_vote((1, 1))));
    cluster.step(1, message(3, 1, 2, request_vote((1, 2))));
    cluster.step(1, message(2, 1, 2, request_vote((1, 2))));
    cluster.step(1, message(3, 1, 2, request_vote((1, 2))));
    let answers = [(2, false), (3, true), (2, false), (3, true)];
    assert_eq!(cluster.network, answers.map(|(to, granted)| message(1, to, 2, vote(granted))));
}

// Figure 2, "Rules for Servers".

/// All servers 1: "If commitIndex > lastApplied: increment lastApplied, apply log[lastApplied] to state machine."
#[test]
fn figure_2_all_servers_1_committed_entries_are_applied_in_order() {
    let mut cluster = server(&[1, 1, 1]);
    for commit in [1, 3] {
        cluster.step(1, message(2, 1, 1, append((1, 3), &[], commit)));
        assert_eq!((cluster.commit(1), cluster.node(1).last_applied().0), (commit, commit));
    }
    assert_eq!(cluster.applied[0], ["c1", "c2", "c3"]);
}

/// All servers 2: "If RPC request or response contains term T > currentTerm: set currentTerm = T, convert to follower."
#[test]
fn figure_2_all_servers_2_a_higher_term_in_any_message_makes_a_follower() {
    let bodies = [append((0, 0), &[], 0), heartbeat(0), heartbeat_response(0), accepted(0), vote(false), vote(true)];
    for (body, role) in bodies.into_iter().flat_map(|body| [(body.clone(), leader(&[])), (body, candidate(&[]))]) {
        let mut cluster = role;
        cluster.step(1, message(2, 1, 7, body.clone()));
        assert_eq!((cluster.term(1), cluster.node(1).role()), (7, RoleName::Follower), "{body:?}");
    }
    let mut cluster = candidate(&[]);
    cluster.step(1, message(2, 1, 7, request_vote((0, 0))));
    assert_eq!((cluster.term(1), cluster.node(1).role()), (7, RoleName::Follower));
}

/// Followers 1: "Respond to RPCs from candidates and leaders."
#[test]
fn figure_2_followers_1_every_request_gets_a_response() {
    for (request, answer) in [
        (request_vote((0, 0)), vote(true)),
        (append((0, 0), &[1], 0), accepted(1)),
        (heartbeat(0), heartbeat_response(0)),
    ] {
        let mut cluster = server(&[]);
        cluster.step(1, message(2, 1, 1, request));
        assert_eq!(cluster.network, [message(1, 2, 1, answer)]);
    }
}

/// Followers 2: "If election timeout elapses without receiving AppendEntries RPC from current leader or granting vote
/// to candidate: convert to candidate." Here by way of a pre-candidate.
#[test]
fn figure_2_followers_2_an_election_timeout_starts_an_election() {
    let mut cluster = server(&[]);
    cluster.tick(1, ELECTION_TIMEOUT - 1);
    assert_eq!(cluster.node(1).role(), RoleName::Follower);
    cluster.tick(1, LONGEST_TIMEOUT - ELECTION_TIMEOUT + 1);
    assert_eq!(cluster.node(1).role(), RoleName::PreCandidate);
    cluster.step(1, message(2, 1, 0, pre_vote_response(1, true)));
    assert_eq!(cluster.node(1).role(), RoleName::Candidate);
}

/// The opposite case.
#[test]
fn figure_2_followers_2_a_request_of_the_leader_or_a_granted_vote_resets_the_timeout() {
    for call in [append((0, 0), &[], 0), heartbeat(0), request_vote((0, 0))] {
        let mut cluster = server(&[]);
        cluster.tick(1, ELECTION_TIMEOUT - 1);
        cluster.step(1, message(2, 1, 1, call.clone()));
        cluster.tick(1, ELECTION_TIMEOUT - 1);
        assert_eq!(cluster.node(1).role(), RoleName::Follower, "{call:?}");
    }
}

/// Candidates 1: "On conversion to candidate, start election: increment currentTerm, vote for self, reset election
/// timer, send RequestVote RPCs to all other servers."
#[test]
fn figure_2_candidates_1_a_candidate_increments_its_term_votes_for_itself_and_requests_votes() {
    let cluster = candidate(&[1, 3]);
    assert_eq!(cluster.term(1), 4);
    let own_vote = HardState { current_term: Term(4), voted_for: Some(NodeId(1)), ..HardState::default() };
    assert_eq!(cluster.node(1).storage().durable().hard_state(), Ok(own_vote));
    let asked = [2, 3].map(|to| message(1, to, 4, request_vote((3, 2))));
    assert_eq!(cluster.network[cluster.network.len() - 2..], asked);
}

/// Candidates 2: "If votes received from majority of servers: become leader."
#[test]
fn figure_2_candidates_2_a_majority_of_votes_makes_a_leader() {
    let mut cluster = candidate(&[]);
    cluster.step(1, message(2, 1, 1, vote(false)));
    assert_eq!(cluster.node(1).role(), RoleName::Candidate);
    cluster.step(1, message(3, 1, 1, vote(true)));
    assert_eq!(cluster.node(1).role(), RoleName::Leader);
}

/// Candidates 3: "If AppendEntries RPC received from new leader: convert to follower."
#[test]
fn figure_2_candidates_3_a_request_of_a_new_leader_makes_a_follower() {
    for call in [append((0, 0), &[], 0), heartbeat(0)] {
        let mut cluster = candidate(&[]);
        cluster.step(1, message(3, 1, 1, call));
        assert_eq!((cluster.node(1).role(), cluster.node(1).leader()), (RoleName::Follower, Some(NodeId(3))));
    }
}

/// Candidates 4: "If election timeout elapses: start new election." With pre-vote, the term increases only when a
/// quorum would vote.
#[test]
fn figure_2_candidates_4_another_timeout_starts_another_election() {
    let mut cluster = candidate(&[]);
    cluster.tick(1, LONGEST_TIMEOUT);
    assert_eq!((cluster.node(1).role(), cluster.term(1)), (RoleName::PreCandidate, 1));
    cluster.step(1, message(2, 1, 1, pre_vote_response(2, true)));
    assert_eq!((cluster.node(1).role(), cluster.term(1)), (RoleName::Candidate, 2));
}

/// Leaders 1: "Upon election: send initial AppendEntries RPCs (heartbeat) to each server; repeat during idle periods to
/// prevent election timeouts." Here the first request contains the no-op of §8.
#[test]
fn figure_2_leaders_1_a_leader_sends_messages_immediately_and_in_idle_periods() {
    let mut cluster = candidate(&[]);
    let actions = cluster.step(1, message(2, 1, 1, vote(true)));
    for follower in [2, 3] {
        assert_eq!(appends_in(sent_to(&actions, follower)).len(), 1);
    }
    cluster.network.clear();
    cluster.tick(1, HEARTBEAT_INTERVAL);
    assert_eq!(cluster.network, [2, 3].map(|to| message(1, to, 1, heartbeat(0))));
}

/// Leaders 2: "If command received from client: append entry to local log, respond after entry applied to state
/// machine."
#[test]
fn figure_2_leaders_2_a_command_is_appended_and_applied_after_the_commit() {
    let mut cluster = leader(&[]);
    cluster.propose(1, "x");
    assert_eq!((cluster.log(1), cluster.applied[0].len()), (vec![1, 1], 0));
    cluster.step(1, message(2, 1, 1, accepted(2)));
    assert_eq!(cluster.applied[0], ["x"]);
}

/// Leaders 3: "If last log index ≥ nextIndex for a follower: send AppendEntries RPC with log entries starting at
/// nextIndex. If successful: update nextIndex and matchIndex for follower."
#[test]
fn figure_2_leaders_3_entries_are_sent_from_next_index_and_success_updates_both_indexes() {
    let mut cluster = leader(&[1, 1]);
    cluster.step(1, message(2, 1, 2, accepted(3)));
    let sent = appends_in(sent_to(&cluster.propose(1, "x"), 2));
    assert_eq!((sent[0].prev_log_index, sent[0].entries[0].index), (LogIndex(3), LogIndex(4)));
    cluster.step(1, message(2, 1, 2, accepted(4)));
    let progress = &cluster.node(1).status().followers[0].1;
    assert_eq!((progress.match_index(), progress.next_index()), (LogIndex(4), LogIndex(5)));
}

/// Leaders 3: "If AppendEntries fails because of log inconsistency: decrement nextIndex and retry."
#[test]
fn figure_2_leaders_3_after_a_rejection_the_leader_retries_with_earlier_entries() {
    let mut cluster = leader(&[1, 1]);
    let sent = appends_in(sent_to(&cluster.step(1, message(2, 1, 2, rejected(2, (1, 1)))), 2));
    assert_eq!((sent.len(), sent[0].prev_log_index, sent[0].entries[0].index), (1, LogIndex(1), LogIndex(2)));
}

/// Leaders 4: "If there exists an N such that N > commitIndex, a majority of matchIndex[i] ≥ N, and log[N].term ==
/// currentTerm: set commitIndex = N."
#[test]
fn figure_2_leaders_4_the_commit_index_follows_a_majority_in_the_current_term() {
    let mut cluster = leader(&[1, 1]);
    for (match_index, commit) in [(2, 0), (3, 3)] {
        cluster.step(1, message(2, 1, 2, accepted(match_index)));
        assert_eq!(
            cluster.commit(1),
            commit,
            "server 2 has entries up to {match_index}, and the no-op of term 2 is entry 3"
        );
    }
}
