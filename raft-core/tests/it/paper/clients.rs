//! §8 Client interaction.

use super::*;

/// "If the client's first choice is not the leader, that server will reject the client's request and supply information
/// about the most recent leader it has heard from."
#[test]
fn s8_a_refusal_contains_the_most_recent_leader() {
    let mut cluster = elected(3);
    time_out(&mut cluster, 2);
    time_out(&mut cluster, 3);
    cluster.propose(3, "x");
    win(&mut cluster, 2);
    cluster.settle();
    cluster.propose(3, "x");
    let named = [None, Some(NodeId(2))].map(|leader| Refusal::NotLeader { leader });
    assert_eq!(cluster.refusals, named, "after an election timeout, a server forgets its leader (fault E6)");
}

/// "A leader must have the latest information on which entries are committed. … Raft handles this by having each leader
/// commit a blank no-op entry into the log at the start of its term."
#[test]
fn s8_a_leader_commits_a_no_op_at_the_start_of_its_term() {
    let mut cluster = with_logs(&[&[1, 1], &[1, 1], &[1, 1]], 0);
    cluster.elect(1);
    assert_eq!((cluster.log(1), cluster.commit(1)), (vec![1, 1, 2], 3));
    assert_eq!(cluster.applied[0], ["c1", "c2"], "the state machine does not receive the no-op");
}

/// A leader does not know the commit index before, so it answers no reads.
#[test]
fn s8_a_read_waits_for_the_leaders_no_op() {
    let mut cluster = Cluster::new(3);
    win(&mut cluster, 1);
    cluster.step(1, Event::Read(ReadId(1)));
    assert_eq!(cluster.network.iter().filter(|message| message.body == heartbeat(0)).count(), 0);
    assert_eq!(reads_ready(&cluster), []);
    cluster.settle();
    assert_eq!(reads_ready(&cluster), [(1, 1)]);
}

/// "A leader must check whether it has been deposed before processing a read-only request. … Raft handles this by
/// having the leader exchange heartbeat messages with a majority of the cluster before responding to read-only
/// requests."
#[test]
fn s8_a_read_is_answered_after_heartbeats_with_a_majority() {
    let mut cluster = elected(5);
    cluster.step(1, Event::Read(ReadId(1)));
    for (follower, ready) in [(2, &[][..]), (3, &[(1, 1)])] {
        cluster.step(1, message(follower, 1, 1, heartbeat_response(1)));
        assert_eq!(reads_ready(&cluster), ready);
    }
}

/// The opposite case: the deposed leader "might return stale data", so it must not answer.
#[test]
fn s8_a_deposed_leader_answers_no_read() {
    let mut cluster = elected(3);
    cluster.isolate(1);
    time_out(&mut cluster, 3);
    cluster.elect(2);
    cluster.propose(2, "newer");
    cluster.settle();
    cluster.step(1, Event::Read(ReadId(1)));
    cluster.settle();
    assert_eq!(reads_ready(&cluster), []);
    cluster.reconnect();
    cluster.run(2 * HEARTBEAT_INTERVAL);
    assert_eq!((reads_ready(&cluster), cluster.observer.unanswered_reads()), (vec![], 0), "the read has failed");
}
