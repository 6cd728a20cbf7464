//! Reads on followers (dissertation §6.4) and by lease (§6.4.1): faults R1 to R5, lost, duplicated and reordered
//! messages, elections and restarts.

use raft_core::config::LeaderLease;
use raft_core::error::{Refusal, StorageError};
use raft_core::message::{Body, PreVote, ReadId, ReadIndex, ReadIndexResponse, ReadToken, RequestVote};
use raft_core::status::ReadKind::{ForwardedLease, ForwardedQuorum};
use raft_core::status::{Notice, ReadKind, RoleName};
use raft_core::storage::Incarnation;
use raft_core::{Action, Config, Event, LogIndex, Message, NodeId, Term};

use crate::support::cluster::{
    Cluster, ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, change, commit_on, elected, elected_with_spares, storage, storage_on,
};
use crate::support::messages::{
    heartbeat, heartbeat_of_round, heartbeat_response, message, pre_vote_response, send, sent_to, vote,
};

fn read(id: u64) -> Event {
    Event::Read(ReadId(id))
}

fn token(boot_id: u64, sequence: u64) -> ReadToken {
    ReadToken { boot_id, sequence }
}

fn read_index(boot_id: u64, sequence: u64) -> Body {
    Body::ReadIndex(ReadIndex { token: token(boot_id, sequence) })
}

fn read_index_response(boot_id: u64, sequence: u64, index: u64) -> Body {
    let token = token(boot_id, sequence);
    let index = Some(LogIndex(index));
    Body::ReadIndexResponse(ReadIndexResponse { token, index, lease: false })
}

/// The response of a server that is not the leader.
fn negative_response(boot_id: u64, sequence: u64) -> Body {
    Body::ReadIndexResponse(ReadIndexResponse { token: token(boot_id, sequence), index: None, lease: false })
}

fn ready(read: u64, index: u64, kind: ReadKind) -> Action {
    Action::ReadReady { read: ReadId(read), index: LogIndex(index), kind }
}

fn failed(read: u64, reason: Refusal) -> Action {
    Action::ReadFailed { read: ReadId(read), reason }
}

/// All answered reads, with the node that answered each.
fn finished_reads(cluster: &Cluster) -> Vec<(u64, Action)> {
    let is_answer = |action: &Action| matches!(action, Action::ReadReady { .. } | Action::ReadFailed { .. });
    cluster.notices.iter().filter(|(_, action)| is_answer(action)).cloned().collect()
}

/// Three nodes. Node 1 is the leader of term 1, and its no-op is committed on all of them.
fn idle() -> Cluster {
    let mut cluster = elected(3);
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!([1, 2, 3].map(|id| cluster.commit(id)), [1, 1, 1]);
    cluster
}

/// Like [`idle`], but nodes 4 and 5 are learners. Their requests take part in the rounds, as those of the voters in a
/// larger cluster do. Entry 2 is committed.
fn with_learners() -> Cluster {
    let mut cluster = elected_with_spares(3, 5);
    cluster.step(1, change(&[1, 2, 3], &[4, 5], false));
    cluster.run(HEARTBEAT_INTERVAL);
    cluster
}

/// The responses to requests among these actions, each as its receiver, boot id and sequence number.
fn responses(actions: &[Action]) -> Vec<(u64, u64, u64)> {
    let response = |action: &Action| match action {
        Action::Send(Message { to, body: Body::ReadIndexResponse(ReadIndexResponse { token, .. }), .. }) => {
            Some((to.0, token.boot_id, token.sequence))
        }
        _ => None,
    };
    actions.iter().filter_map(response).collect()
}

/// Node 1 becomes the leader of term 1, but its no-op is not durable anywhere.
fn win_without_a_commit(cluster: &mut Cluster) {
    cluster.sync = false;
    cluster.step(1, Event::Campaign);
    cluster.step(1, message(2, 1, 1, pre_vote_response(1, true)));
    cluster.persist(1, usize::MAX);
    cluster.step(1, message(2, 1, 1, vote(true)));
}

// Reads on a busy leader.

/// The leader has confirmed eight rounds in this tick, and node 3 was always the first to respond.
fn busy() -> Cluster {
    let mut cluster = idle();
    for round in 1..=8 {
        assert_eq!(cluster.step(1, read(round)), [round_to(2, round), round_to(3, round)]);
        assert_eq!(cluster.step(1, message(3, 1, 1, heartbeat_response(round))), [ready(round, 1, ReadKind::Quorum)]);
        assert_eq!(cluster.step(1, message(2, 1, 1, heartbeat_response(round))), []);
    }
    cluster
}

fn round_to(follower: u64, round: u64) -> Action {
    send(1, follower, 1, heartbeat_of_round(1, round))
}

#[test]
fn a_busy_leader_asks_only_the_fastest_quorum_until_the_next_tick() {
    let mut cluster = busy();
    assert_eq!(cluster.step(1, read(9)), [round_to(3, 9)]);
    assert_eq!(cluster.step(1, message(3, 1, 1, heartbeat_response(9))), [ready(9, 1, ReadKind::Quorum)]);
    assert_eq!(cluster.step(1, Event::Tick), []);
    assert_eq!(cluster.step(1, read(10)), [round_to(2, 10), round_to(3, 10)]);
}

#[test]
fn only_the_last_round_to_all_followers_chooses_the_fastest() {
    let mut cluster = idle();
    for round in 1..=8 {
        let fastest = if round < 8 { 2 } else { 3 };
        cluster.step(1, read(round));
        cluster.step(1, message(fastest, 1, 1, heartbeat_response(round)));
    }
    assert_eq!(cluster.step(1, read(9)), [round_to(3, 9)]);
}

#[test]
fn a_tick_does_not_repeat_a_round_that_went_to_all_followers() {
    let mut cluster = idle();
    cluster.step(1, read(1));
    assert_eq!(cluster.step(1, Event::Tick), []);
}

#[test]
fn a_read_waits_for_one_tick_if_the_fastest_follower_fails() {
    let mut cluster = busy();
    cluster.step(1, read(9));
    assert_eq!(cluster.step(1, Event::Tick), [round_to(2, 9), round_to(3, 9)]);
    assert_eq!(cluster.step(1, message(2, 1, 1, heartbeat_response(9))), [ready(9, 1, ReadKind::Quorum)]);
}

#[test]
fn a_slower_follower_that_waits_for_a_round_receives_all_rounds() {
    let mut cluster = with_learners();
    for round in 1..=8 {
        cluster.step(1, read(round));
        cluster.step(1, message(3, 1, 1, heartbeat_response(round)));
    }
    let round = |to, round| send(1, to, 1, heartbeat_of_round(2, round));
    assert_eq!(cluster.step(1, message(4, 1, 1, read_index(1, 1))), [round(3, 9), round(4, 9)]);
    cluster.step(1, message(3, 1, 1, heartbeat_response(9)));
    assert_eq!(cluster.step(1, read(10)), [round(3, 10), round(4, 10)]);
}

// Reads on followers.

#[test]
fn a_follower_gets_the_read_index_from_its_leader_and_serves_the_read() {
    let mut cluster = idle();
    cluster.sync = false;
    assert_eq!(cluster.step(2, read(7)), [send(2, 1, 1, read_index(1, 1))]);
    let response = send(1, 2, 1, read_index_response(1, 1, 1));
    assert_eq!(cluster.step(1, message(2, 1, 1, read_index(1, 1))), [response], "the two are a quorum");
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1))), [ready(7, 1, ForwardedQuorum)]);
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1))), []);
}

#[test]
fn r3_a_follower_serves_a_read_after_it_has_applied_the_read_index() {
    let mut cluster = idle();
    cluster.cut.push((1, 2));
    cluster.propose(1, "x");
    cluster.settle();
    cluster.reconnect();
    assert_eq!((cluster.commit(1), cluster.commit(2)), (2, 1));
    cluster.step(2, read(7));
    assert_eq!(
        cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 2))),
        [],
        "entry 2 is not applied on this server"
    );
    cluster.network.clear();
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(cluster.commit(2), 2);
    assert_eq!(finished_reads(&cluster), [(2, ready(7, 2, ForwardedQuorum))]);
}

#[test]
fn reads_that_arrive_during_a_request_share_the_next_one() {
    let mut cluster = idle();
    assert_eq!(cluster.step(2, read(1)), [send(2, 1, 1, read_index(1, 1))]);
    assert_eq!(cluster.step(2, read(2)), []);
    assert_eq!(cluster.step(2, read(3)), []);
    let kind = ForwardedQuorum;
    let next = [ready(1, 1, kind), send(2, 1, 1, read_index(1, 2))];
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1))), next);
    let rest = [ready(2, 1, kind), ready(3, 1, kind)];
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 2, 1))), rest);
    assert_eq!(cluster.step(2, read(4)), [send(2, 1, 1, read_index(1, 3))]);
}

#[test]
fn a_follower_repeats_its_request_every_heartbeat_interval() {
    let mut cluster = idle();
    cluster.tick(2, 1);
    cluster.step(2, read(7));
    for _ in 0..2 {
        for _ in 1..HEARTBEAT_INTERVAL {
            assert_eq!(cluster.step(2, Event::Tick), []);
        }
        assert_eq!(cluster.step(2, Event::Tick), [send(2, 1, 1, read_index(1, 1))]);
    }
    cluster.settle();
    assert_eq!(finished_reads(&cluster), [(2, ready(7, 1, ForwardedQuorum))], "three requests, but one answer");
    for _ in 0..2 * HEARTBEAT_INTERVAL {
        assert_eq!(cluster.step(2, Event::Tick), [], "no request is open");
    }
}

#[test]
fn p4_skipped_ticks_count_towards_heartbeats_but_not_towards_elections() {
    let mut cluster = idle();
    for _ in 0..2 {
        for (id, heartbeats) in [(1, 2), (2, 0)] {
            assert_eq!(cluster.step(id, Event::TicksSkipped(1000)), []);
            assert_eq!(cluster.step(id, Event::Tick).len(), heartbeats);
        }
    }
    assert_eq!(cluster.leaders(), [1]);
}

/// Advances the time of a node that receives heartbeats, and returns its actions on the last tick.
fn tick_with_heartbeats(cluster: &mut Cluster, id: u64, times: u32) -> Vec<Action> {
    let mut actions = Vec::new();
    for _ in 0..times {
        cluster.step(id, message(1, id, 1, heartbeat(0)));
        actions = cluster.step(id, Event::Tick);
    }
    cluster.network.clear();
    actions
}

#[test]
fn an_unanswered_request_times_out_after_three_election_timeouts() {
    let mut cluster = idle();
    cluster.tick(2, 2);
    cluster.step(2, read(7));
    cluster.step(2, read(8));
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 3 * ELECTION_TIMEOUT - 1), []);
    assert_eq!(finished_reads(&cluster), []);
    let late = Refusal::ReadTimeout { leader: Some(NodeId(1)) };
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 1), [failed(7, late), send(2, 1, 1, read_index(1, 2))]);
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1))), [], "too late");
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 3 * ELECTION_TIMEOUT), [failed(8, late)]);
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, HEARTBEAT_INTERVAL), []);
}

#[test]
fn a_read_on_a_lagging_follower_times_out_after_an_election_timeout() {
    let mut cluster = idle();
    for (id, index) in [(7, 2), (8, 3)] {
        cluster.step(2, read(id));
        assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, id - 6, index))), []);
        tick_with_heartbeats(&mut cluster, 2, 1);
    }
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, ELECTION_TIMEOUT - 3), []);
    let late = Refusal::ReadTimeout { leader: Some(NodeId(1)) };
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 1), [failed(7, late)]);
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 1), [failed(8, late)]);
}

#[test]
fn a_read_does_not_time_out_while_it_only_waits_for_the_disk() {
    let mut cluster = idle();
    commit_on(&mut cluster, [1, 3]);
    cluster.propose(1, "y");
    cluster.settle();
    assert_eq!((cluster.commit(2), cluster.node(2).last_applied()), (2, LogIndex(1)));
    cluster.step(2, read(7));
    cluster.settle();
    tick_with_heartbeats(&mut cluster, 2, 2 * ELECTION_TIMEOUT);
    assert_eq!(finished_reads(&cluster), []);
    cluster.persist(2, usize::MAX);
    assert_eq!(finished_reads(&cluster), [(2, ready(7, 2, ForwardedQuorum))]);
}

#[test]
fn r2_a_response_confirms_only_reads_that_arrived_before_its_request() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1)));
    cluster.step(2, read(2));
    for other in [
        read_index_response(1, 1, 1),
        read_index_response(1, 3, 1),
        read_index_response(0, 2, 1),
        read_index_response(2, 2, 1),
        negative_response(1, 1),
    ] {
        assert_eq!(cluster.step(2, message(1, 2, 1, other)), []);
    }
    assert_eq!(cluster.step(2, message(3, 2, 1, read_index_response(1, 2, 1))), [], "the request did not go to node 3");
    assert_eq!(cluster.step(2, message(1, 2, 0, read_index_response(1, 2, 1))), [], "a response of another term");
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 2, 1))), [ready(2, 1, ForwardedQuorum)]);
}

/// The delayed heartbeat is from an earlier term of the same leader. The response has the current term, but belongs to
/// an earlier round.
#[test]
fn r2_a_response_to_a_heartbeat_of_an_earlier_term_confirms_no_read() {
    let mut cluster = idle();
    for (leader, next) in [(1, 2), (2, 1)] {
        cluster.step(leader, Event::TransferLeadership(NodeId(next)));
        cluster.run(HEARTBEAT_INTERVAL);
    }
    cluster.step(1, read(9));
    cluster.network.clear();
    for late in cluster.step(2, message(1, 2, 1, heartbeat_of_round(0, 7))) {
        let Action::Send(response) = late else { panic!("{late:?}") };
        assert_eq!((response.from, response.to, response.term), (NodeId(2), NodeId(1), Term(3)));
        cluster.step(1, Event::Message(response));
    }
    assert_eq!(finished_reads(&cluster), []);
    cluster.network.clear();
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(finished_reads(&cluster), [(1, ready(9, 3, ReadKind::Quorum))], "the round of the read confirms it");
}

#[test]
fn r2_a_response_from_before_a_restart_confirms_no_read() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    assert_eq!(responses(&cluster.step(1, message(2, 1, 1, read_index(1, 1)))), [(2, 1, 1)]);
    cluster.network.clear();
    cluster.propose(1, "x");
    cluster.settle();
    cluster.crash(2, 0);
    cluster.step(2, message(1, 2, 1, heartbeat(0)));
    assert_eq!(
        cluster.step(2, read(2)),
        [send(2, 1, 1, read_index(2, 1))],
        "the same sequence number, but another boot id"
    );
    assert_eq!(cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1))), []);
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(finished_reads(&cluster), [(2, ready(2, 2, ForwardedQuorum))]);
}

#[test]
fn an_overtaken_response_does_not_undo_the_confirmation_of_a_round() {
    let mut cluster = elected(5);
    cluster.step(1, read(1));
    for (from, round) in [(2, 1), (2, 0), (3, 1)] {
        cluster.step(1, message(from, 1, 1, heartbeat_response(round)));
    }
    assert_eq!(finished_reads(&cluster), [(1, ready(1, 1, ReadKind::Quorum))]);
}

#[test]
fn a_round_has_the_latest_request_of_each_follower() {
    let mut cluster = with_learners();
    assert_eq!(cluster.step(1, message(4, 1, 1, read_index(1, 5))).len(), 4, "a heartbeat round");
    for (from, boot_id, sequence) in [(4, 1, 6), (5, 1, 1), (4, 9, 1), (4, 9, 3), (4, 9, 2)] {
        assert_eq!(cluster.step(1, message(from, 1, 1, read_index(boot_id, sequence))), []);
    }
    assert_eq!(cluster.step(1, message(3, 1, 1, heartbeat_response(0))), [], "a response to another round");
    assert_eq!(responses(&cluster.step(1, message(3, 1, 1, heartbeat_response(1)))), [(4, 1, 5)]);
    assert_eq!(responses(&cluster.step(1, message(3, 1, 1, heartbeat_response(2)))), [(5, 1, 1), (4, 9, 3)]);
    assert_eq!(cluster.step(1, message(2, 1, 1, heartbeat_response(2))), [], "each is answered only once");
    assert_eq!(
        cluster.step(1, message(4, 1, 1, read_index(9, 3))).len(),
        4,
        "the response may be lost, so the leader starts a new round"
    );
}

#[test]
fn a_duplicated_request_causes_no_further_round() {
    let mut cluster = with_learners();
    cluster.step(1, message(4, 1, 1, read_index(1, 5)));
    assert_eq!(cluster.step(1, message(4, 1, 1, read_index(1, 5))), []);
    assert_eq!(cluster.step(1, message(4, 1, 1, read_index(1, 4))), [], "an older one");
    assert_eq!(cluster.step(1, message(3, 1, 1, heartbeat_response(1))), [send(1, 4, 1, read_index_response(1, 5, 2))]);
}

#[test]
fn reads_of_the_leader_and_of_its_followers_share_heartbeat_rounds() {
    let mut cluster = with_learners();
    assert_eq!(cluster.step(1, read(1)).len(), 4);
    assert_eq!(cluster.step(1, message(4, 1, 1, read_index(1, 1))), []);
    assert_eq!(cluster.step(1, read(2)), []);
    let first = cluster.step(1, message(3, 1, 1, heartbeat_response(1)));
    assert_eq!((&first[0], first.len()), (&ready(1, 2, ReadKind::Quorum), 5), "and another round begins");
    let second = cluster.step(1, message(3, 1, 1, heartbeat_response(2)));
    assert_eq!(second, [ready(2, 2, ReadKind::Quorum), send(1, 4, 1, read_index_response(1, 1, 2))]);
}

#[test]
fn a_request_extends_no_lease() {
    let mut cluster = before_lease();
    cluster.network.clear();
    let request = Message { settings: cluster.node(1).settings_digest(), ..message(2, 1, 1, read_index(1, 1)) };
    cluster.step(1, request);
    let [Message { body, .. }] = &cluster.network[..] else { panic!("{:?}", cluster.network) };
    assert_eq!((body, lease(&cluster, 1)), (&read_index_response(1, 1, 1), None));
}

#[test]
fn m10_the_request_of_another_disk_gets_no_response() {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        cluster.add(Config::new(NodeId(id)), storage_on(Incarnation(id * 10), 3, &[], 0));
    }
    cluster.run(ELECTION_TIMEOUT - 1);
    cluster.elect(1);
    cluster.run(HEARTBEAT_INTERVAL);
    let lineage = cluster.node(1).lineage();
    let settings = cluster.node(1).settings_digest();
    let request = |disk| Message { lineage, settings, from_incarnation: disk, ..message(2, 1, 2, read_index(1, 1)) };
    assert_eq!(responses(&cluster.step(1, request(Incarnation(21)))), []);
    assert_eq!(responses(&cluster.step(1, request(Incarnation(20)))), [(2, 1, 1)]);
}

// Several rounds and requests in flight.

/// Begins a round or a request for this read, beside those in flight. Returns the actions of that step.
fn pipeline(cluster: &mut Cluster, id: u64, number: u64) -> Vec<Action> {
    assert_eq!(cluster.step(id, read(number)), []);
    cluster.step(id, Event::PipelineReads)
}

#[test]
fn r2_a_round_confirms_the_earlier_ones_but_no_later_one() {
    let mut cluster = idle();
    cluster.step(1, read(1));
    for round in 2..=3 {
        assert_eq!(pipeline(&mut cluster, 1, round), [round_to(2, round), round_to(3, round)]);
    }
    assert_eq!(cluster.step(1, Event::PipelineReads), [], "no read waits");
    cluster.step(1, read(4));
    let confirmed = [1, 2].map(|read| ready(read, 1, ReadKind::Quorum));
    assert_eq!(cluster.step(1, message(3, 1, 1, heartbeat_response(2))), confirmed, "read 4 waits for round 3");
    let last = [ready(3, 1, ReadKind::Quorum), round_to(2, 4), round_to(3, 4)];
    assert_eq!(cluster.step(1, message(3, 1, 1, heartbeat_response(3))), last);
}

#[test]
fn r2_a_response_confirms_the_earlier_requests_but_no_later_one() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    for sequence in 2..=3 {
        assert_eq!(pipeline(&mut cluster, 2, sequence), [send(2, 1, 1, read_index(1, sequence))]);
    }
    assert_eq!(cluster.step(2, Event::PipelineReads), [], "no read waits");
    cluster.step(2, read(4));
    let mut respond = |sequence| cluster.step(2, message(1, 2, 1, read_index_response(1, sequence, 1)));
    assert_eq!(respond(2), [1, 2].map(|read| ready(read, 1, ForwardedQuorum)), "read 4 waits for request 3");
    assert_eq!(respond(1), [], "it was overtaken");
    assert_eq!(respond(3), [ready(3, 1, ForwardedQuorum), send(2, 1, 1, read_index(1, 4))]);
}

#[test]
fn a_steady_stream_of_requests_gets_a_response_per_round() {
    let mut cluster = with_learners();
    cluster.step(1, message(4, 1, 1, read_index(1, 1)));
    for round in 1..=3 {
        cluster.step(1, message(4, 1, 1, read_index(1, round + 1)));
        cluster.step(1, Event::PipelineReads);
        assert_eq!(responses(&cluster.step(1, message(3, 1, 1, heartbeat_response(round)))), [(4, 1, round)]);
    }
}

#[test]
fn only_the_newest_request_is_repeated() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    cluster.tick(2, 1);
    pipeline(&mut cluster, 2, 2);
    let sent: Vec<_> = (0..HEARTBEAT_INTERVAL).flat_map(|_| cluster.step(2, Event::Tick)).collect();
    assert_eq!(sent, [send(2, 1, 1, read_index(1, 2))]);
}

#[test]
fn each_request_times_out_at_its_own_time() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    pipeline(&mut cluster, 2, 2);
    tick_with_heartbeats(&mut cluster, 2, 1);
    pipeline(&mut cluster, 2, 3);
    let late = |read| failed(read, Refusal::ReadTimeout { leader: Some(NodeId(1)) });
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 3 * ELECTION_TIMEOUT - 1), [late(1), late(2)]);
    assert_eq!(tick_with_heartbeats(&mut cluster, 2, 1), [late(3)]);
}

#[test]
fn r1_a_leader_confirms_no_read_before_the_first_commit_of_its_term() {
    let mut cluster = Cluster::new(3);
    win_without_a_commit(&mut cluster);
    assert_eq!((cluster.node(1).role(), cluster.commit(1)), (RoleName::Leader, 0));
    cluster.network.clear();
    assert_eq!(cluster.step(1, message(2, 1, 1, read_index(1, 1))), []);
    let sent = cluster.step(1, message(2, 1, 1, heartbeat_response(0)));
    assert!(matches!(sent_to(&sent, 2)[..], [Body::AppendEntries(_)]), "but no response to the request: {sent:?}");
    cluster.step(2, message(1, 2, 1, heartbeat(0)));
    cluster.step(2, read(1));
    cluster.sync = true;
    for id in 1..=3 {
        cluster.persist(id, usize::MAX);
    }
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(finished_reads(&cluster), [(2, ready(1, 1, ForwardedQuorum))]);
}

#[test]
fn forwarded_reads_fail_when_the_leader_or_the_term_changes() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    cluster.step(2, read(2));
    let lost = [1, 2].map(|id| failed(id, Refusal::LeadershipLost));
    let actions = cluster.step(2, message(3, 2, 2, heartbeat(0)));
    let reads: Vec<_> = actions.iter().filter(|action| matches!(action, Action::ReadFailed { .. })).cloned().collect();
    assert_eq!(reads, lost);
    assert_eq!(
        cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 1))),
        [],
        "the response of the old leader is too late"
    );
    assert_eq!(cluster.step(2, read(3)), [send(2, 3, 2, read_index(1, 2))], "the request goes to the new leader");
    let silent = cluster.step(2, message(1, 2, 3, negative_response(1, 2)));
    assert!(silent.contains(&failed(3, Refusal::LeadershipLost)), "a higher term without a leader: {silent:?}");
    assert_eq!(cluster.step(2, read(4)), [failed(4, Refusal::NotLeader { leader: None })]);
}

#[test]
fn forwarded_reads_fail_when_the_same_leader_has_a_new_term() {
    for body in [heartbeat(0), read_index_response(1, 1, 1)] {
        let mut cluster = idle();
        cluster.step(2, read(1));
        cluster.step(2, message(1, 2, 3, body));
        assert_eq!(finished_reads(&cluster), [(2, failed(1, Refusal::LeadershipLost))]);
    }
}

#[test]
fn forwarded_reads_fail_when_the_follower_campaigns() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    let actions = cluster.step(2, Event::Campaign);
    assert_eq!(actions[2], failed(1, Refusal::LeadershipLost), "{actions:?}");
}

#[test]
fn a_server_that_is_not_the_leader_responds_negatively() {
    let mut cluster = idle();
    assert_eq!(cluster.step(3, message(2, 3, 1, read_index(1, 1))), [send(3, 2, 1, negative_response(1, 1))]);
    for id in [1, 2] {
        cluster.tick(id, ELECTION_TIMEOUT);
    }
    cluster.network.clear();
    cluster.elect(3);
    assert_eq!(
        cluster.step(3, message(2, 3, 1, read_index(1, 1))),
        [send(3, 2, 2, negative_response(1, 1))],
        "an old term"
    );
    assert_eq!(
        cluster.step(3, message(9, 3, 2, read_index(1, 1))),
        [send(3, 9, 2, negative_response(1, 1))],
        "a non-member"
    );
    cluster.step(2, read(1));
    let lost = [failed(1, Refusal::LeadershipLost)];
    assert_eq!(cluster.step(2, message(3, 2, 2, negative_response(1, 1))), lost);
}

#[test]
fn a_learner_serves_reads() {
    let mut cluster = elected_with_spares(1, 2);
    cluster.step(1, change(&[1], &[2], false));
    cluster.run(HEARTBEAT_INTERVAL);
    cluster.step(2, read(1));
    cluster.settle();
    assert_eq!(finished_reads(&cluster), [(2, ready(1, 2, ForwardedQuorum))]);
}

#[test]
fn a_follower_refuses_reads_without_a_leader_or_a_boot_id() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.step(2, read(1)), [failed(1, Refusal::NotLeader { leader: None })]);
    let mut cluster = Cluster::with_config(3, |config| config.boot_id = None);
    cluster.elect(1);
    assert_eq!(cluster.step(2, read(1)), [failed(1, Refusal::NotLeader { leader: Some(NodeId(1)) })]);
}

#[test]
fn a_halt_fails_forwarded_and_confirmed_reads() {
    let mut cluster = idle();
    cluster.step(2, read(1));
    cluster.step(2, message(1, 2, 1, read_index_response(1, 1, 5)));
    cluster.step(2, read(2));
    cluster.step(2, read(3));
    let error = StorageError::Io { what: "no space".into() };
    let actions = cluster.step(2, Event::WriteFailed(error));
    assert_eq!(actions[..3], [1, 2, 3].map(|id| failed(id, Refusal::Halted)));
    assert_eq!(actions.len(), 4, "three reads and the halt: {actions:?}");
}

#[test]
fn a_minority_serves_no_reads() {
    let mut cluster = elected(5);
    for (a, b) in [1, 2].into_iter().flat_map(|a| [3, 4, 5].map(|b| (a, b))) {
        cluster.cut.extend([(a, b), (b, a)]);
    }
    for id in 3..=5 {
        cluster.tick(id, ELECTION_TIMEOUT);
    }
    cluster.network.clear();
    cluster.elect(3);
    cluster.propose(3, "new");
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.commit(3)), (vec![1, 3], 3));
    cluster.step(1, read(1));
    cluster.step(2, read(2));
    cluster.settle();
    assert_eq!(finished_reads(&cluster), [], "the old leader receives no responses from a quorum");
    cluster.run(2 * ELECTION_TIMEOUT);
    let lost = Refusal::LeadershipLost;
    assert_eq!(finished_reads(&cluster), [(1, failed(1, lost)), (2, failed(2, lost))]);
}

// Reads by lease.

const DRIFT_TICKS: u32 = 2;
const LEASE_TICKS: u32 = ELECTION_TIMEOUT - DRIFT_TICKS;

fn with_lease(voters: u64) -> Cluster {
    Cluster::with_config(voters, |config| config.lease = Some(LeaderLease::new(DRIFT_TICKS)))
}

fn lease(cluster: &Cluster, id: u64) -> Option<u32> {
    cluster.node(id).status().lease.map(|ticks| ticks.try_into().unwrap())
}

/// Three nodes with leases. Node 1 is the leader of term 1. It has just sent the heartbeats of round 1, at its tick 3.
fn before_lease() -> Cluster {
    let mut cluster = with_lease(3);
    cluster.elect(1);
    assert_eq!(lease(&cluster, 1), None, "no heartbeat was acknowledged yet");
    cluster.tick(1, HEARTBEAT_INTERVAL);
    assert_eq!(lease(&cluster, 1), None);
    cluster
}

/// Like [`before_lease`], and the followers have responded.
fn with_active_lease() -> Cluster {
    let mut cluster = before_lease();
    cluster.settle();
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
    cluster
}

/// The response to the heartbeats of tick 3 arrives just before their lease expires. After that, the other servers may
/// elect a leader and commit entries that this one lacks.
#[test]
fn r4_a_delayed_response_does_not_extend_an_expired_lease() {
    let mut cluster = before_lease();
    while let Some(at) = cluster.network.iter().position(|sent| sent.from == NodeId(1)) {
        cluster.deliver(at);
    }
    cluster.network.clear();
    cluster.isolate(1);
    cluster.tick(1, LEASE_TICKS - 2);
    cluster.step(1, message(2, 1, 1, heartbeat_response(1)));
    cluster.tick(1, 2);
    cluster.tick(2, ELECTION_TIMEOUT);
    cluster.tick(3, ELECTION_TIMEOUT);
    cluster.step(2, Event::Campaign);
    cluster.settle();
    cluster.propose(2, "x");
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.commit(1), cluster.commit(2)), (vec![1, 2], 1, 3));
    assert_eq!(cluster.step(1, read(1)).len(), 2, "a heartbeat round");
    assert_eq!(finished_reads(&cluster), [], "it would be stale");
}

#[test]
fn r4_a_repeated_heartbeat_does_not_extend_the_lease_of_its_round() {
    let mut cluster = with_active_lease();
    cluster.tick(1, 2);
    cluster.propose(1, "x");
    cluster.settle();
    assert_eq!(cluster.commit(2), 2, "a heartbeat at tick 5 with the round of tick 3 announced it");
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS - 2));
    cluster.tick(1, 1);
    cluster.settle();
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS), "the heartbeats of tick 6 extend it");
}

#[test]
fn r4_reordered_and_invalid_heartbeat_responses_do_not_change_the_lease() {
    let mut cluster = before_lease();
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.network.clear();
    cluster.step(1, message(2, 1, 1, heartbeat_response(2)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
    cluster.tick(1, 1);
    cluster.step(1, message(2, 1, 1, heartbeat_response(1)));
    cluster.step(1, message(2, 1, 1, heartbeat_response(0)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS - 1));
    cluster.step(1, message(2, 1, 1, heartbeat_response(99)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS - 1), "round 99 was never sent, so it counts as the latest");
    cluster.step(1, message(2, 1, 0, heartbeat_response(2)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS - 1), "a response of another term");
}

#[test]
fn r4_a_lease_needs_a_quorum() {
    let mut cluster = with_lease(5);
    cluster.elect(1);
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.network.clear();
    cluster.step(1, message(2, 1, 1, heartbeat_response(1)));
    assert_eq!(lease(&cluster, 1), None, "two of five");
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.step(1, message(3, 1, 1, heartbeat_response(2)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS - HEARTBEAT_INTERVAL), "the oldest response of the quorum counts");
    cluster.step(1, message(4, 1, 1, heartbeat_response(2)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
}

/// The new disk does not keep the promise of the old one.
#[test]
fn r4_m10_a_replaced_disk_does_not_count_for_a_lease() {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        let lease = Some(LeaderLease::new(1));
        let mut config = Config::new(NodeId(id));
        config.seed = id;
        config.lease = lease;
        cluster.add(config, storage_on(Incarnation(id * 10), 3, &[], 0));
    }
    cluster.run(ELECTION_TIMEOUT);
    cluster.elect(1);
    cluster.run(2 * HEARTBEAT_INTERVAL);
    assert!(lease(&cluster, 1).is_some());
    cluster.isolate(3);
    cluster.wipe(2, 21);
    cluster.run(ELECTION_TIMEOUT - 1);
    assert_eq!((cluster.leaders(), lease(&cluster, 1)), (vec![1], None));
}

#[test]
fn r4_the_heartbeat_round_of_a_read_also_begins_a_lease() {
    let mut cluster = before_lease();
    cluster.network.clear();
    cluster.tick(1, 1);
    cluster.step(1, read(1));
    cluster.settle();
    assert_eq!(finished_reads(&cluster), [(1, ready(1, 1, ReadKind::Quorum))]);
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
}

#[test]
fn r4_a_drift_bound_of_a_whole_election_timeout_prevents_leases() {
    let mut cluster = Cluster::with_config(3, |config| config.lease = Some(LeaderLease::new(ELECTION_TIMEOUT)));
    cluster.elect(1);
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(lease(&cluster, 1), None);
    assert_eq!(cluster.step(2, Event::Campaign), []);
}

#[test]
fn a_single_voter_always_has_a_lease() {
    let mut cluster = with_lease(1);
    cluster.elect(1);
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
    assert_eq!(cluster.step(1, read(1)), [ready(1, 1, ReadKind::Lease)]);
}

#[test]
fn a_leader_with_a_lease_responds_to_followers_immediately() {
    let mut cluster = with_active_lease();
    cluster.step(2, read(1));
    let response = ReadIndexResponse { token: token(1, 1), index: Some(LogIndex(1)), lease: true };
    let body = Body::ReadIndexResponse(response);
    cluster.network.clear();
    let response = Message { settings: cluster.node(1).settings_digest(), ..message(1, 2, 1, body) };
    assert_eq!(cluster.step(1, message(2, 1, 1, read_index(1, 1))), [Action::Send(response.clone())]);
    assert_eq!(cluster.step(2, response), [ready(1, 1, ForwardedLease)]);
}

#[test]
fn a_lease_also_replaces_the_round_if_the_follower_and_its_leader_are_no_quorum() {
    let mut cluster = with_lease(5);
    cluster.elect(1);
    cluster.run(HEARTBEAT_INTERVAL);
    assert_eq!(responses(&cluster.step(1, message(2, 1, 1, read_index(1, 1)))), [(2, 1, 1)]);
}

#[test]
fn r3_a_read_by_lease_waits_until_all_committed_entries_are_applied() {
    let mut cluster = with_active_lease();
    commit_on(&mut cluster, [2, 3]);
    assert_eq!((cluster.commit(1), cluster.node(1).last_applied()), (2, LogIndex(1)), "not durable on the leader");
    assert_eq!(cluster.step(1, read(1)), []);
    cluster.persist(1, usize::MAX);
    assert_eq!(finished_reads(&cluster), [(1, ready(1, 2, ReadKind::Lease))]);
}

#[test]
fn r1_no_lease_before_the_first_commit_of_the_term() {
    let mut cluster = with_lease(3);
    win_without_a_commit(&mut cluster);
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.network.clear();
    cluster.step(1, message(2, 1, 1, heartbeat_response(1)));
    assert_eq!((cluster.commit(1), lease(&cluster, 1)), (0, None));
    assert_eq!(cluster.step(1, read(1)), []);
    assert_eq!(cluster.step(1, message(3, 1, 1, read_index(1, 1))), []);
}

#[test]
fn r5_the_lease_resumes_after_a_transfer_that_sent_no_timeout_now() {
    let mut cluster = with_active_lease();
    cluster.isolate(3);
    cluster.propose(1, "x");
    cluster.settle();
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    for _ in 1..ELECTION_TIMEOUT {
        cluster.run(1);
        assert_eq!(lease(&cluster, 1), None);
    }
    cluster.run(1);
    assert!(cluster.notices.contains(&(1, Action::Notice(Notice::TransferAborted { target: NodeId(3) }))));
    assert!(lease(&cluster, 1).is_some());
}

/// The message may be delayed, and then starts an election at any time.
#[test]
fn r5_after_a_timeout_now_the_leader_has_no_lease_for_the_rest_of_its_term() {
    let mut cluster = with_active_lease();
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    let late: Vec<_> = std::mem::take(&mut cluster.network);
    assert!(late.iter().any(|message| message.body == Body::TimeoutNow));
    for _ in 0..3 * ELECTION_TIMEOUT {
        cluster.run(1);
        cluster.network.retain(|message| message.body != Body::TimeoutNow);
        assert_eq!(lease(&cluster, 1), None);
        if cluster.term(1) > 1 {
            break;
        }
    }
    cluster.run(2 * ELECTION_TIMEOUT);
    let leader = cluster.leaders()[0];
    assert!(cluster.term(leader) > 1);
    assert!(lease(&cluster, leader).is_some(), "the leader of the next term has a lease");
}

#[test]
fn in_a_joint_configuration_a_lease_needs_a_quorum_of_both_halves() {
    let mut cluster = Cluster::empty();
    for id in 1..=5 {
        let lease = Some(LeaderLease::new(DRIFT_TICKS));
        let mut config = Config::new(NodeId(id));
        config.lease = lease;
        config.boot_id = Some(1);
        cluster.add(config, storage(3, &[], 0));
    }
    cluster.elect(1);
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.settle();
    cluster.step(1, change(&[1, 4, 5], &[], false));
    assert!(cluster.node(1).status().configuration.is_joint());
    assert_eq!(lease(&cluster, 1), None, "nodes 4 and 5 have not responded");
    cluster.network.clear();
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.step(1, message(4, 1, 1, heartbeat_response(2)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS - HEARTBEAT_INTERVAL), "nodes 2 and 3 at tick 3, node 4 at tick 6");
    cluster.step(1, message(2, 1, 1, heartbeat_response(2)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
}

#[test]
fn a_learner_does_not_count_for_a_lease() {
    let mut cluster = with_lease(3);
    cluster.elect(1);
    cluster.step(1, change(&[1, 2], &[3], false));
    cluster.settle();
    cluster.tick(1, HEARTBEAT_INTERVAL);
    cluster.network.clear();
    cluster.step(1, message(3, 1, 1, heartbeat_response(1)));
    assert_eq!(lease(&cluster, 1), None);
    cluster.step(1, message(2, 1, 1, heartbeat_response(1)));
    assert_eq!(lease(&cluster, 1), Some(LEASE_TICKS));
}

// Promises of voters: after a heartbeat, they vote for nobody else for an election timeout.

fn request_vote(cluster: &mut Cluster, id: u64, term: u64, leadership_transfer: bool) -> Vec<Body> {
    let last_log_index = LogIndex(9);
    let last_log_term = Term(1);
    let request = RequestVote { last_log_index, last_log_term, leadership_transfer };
    cluster.sync = true;
    let before = cluster.network.len();
    cluster.step(id, message(3, id, term, Body::RequestVote(request)));
    cluster.network.split_off(before).into_iter().filter(|sent| sent.to == NodeId(3)).map(|sent| sent.body).collect()
}

fn pre_vote(cluster: &mut Cluster, id: u64, next_term: u64) -> bool {
    let next_term = Term(next_term);
    let request = PreVote { next_term, last_log_index: LogIndex(9), last_log_term: Term(1) };
    sent_to(&cluster.step(id, message(3, id, 1, Body::PreVote(request))), 3) == [pre_vote_response(next_term.0, true)]
}

#[test]
fn without_leases_a_voter_votes_after_it_has_learned_of_a_higher_term() {
    let mut cluster = idle();
    cluster.step(2, message(3, 2, 2, pre_vote_response(2, false)));
    assert_eq!(request_vote(&mut cluster, 2, 2, false), [vote(true)]);
}

#[test]
fn r4_a_promise_lasts_an_election_timeout_after_the_last_heartbeat() {
    let mut cluster = with_active_lease();
    cluster.tick(2, 5);
    cluster.step(2, message(1, 2, 1, heartbeat_of_round(0, 1)));
    cluster.step(2, message(3, 2, 2, pre_vote_response(2, false)));
    cluster.tick(2, ELECTION_TIMEOUT - 1);
    assert_eq!(request_vote(&mut cluster, 2, 2, false), [vote(false)]);
    cluster.tick(2, 1);
    assert_eq!(request_vote(&mut cluster, 2, 2, false), [vote(true)]);
}

#[test]
fn r4_a_voter_does_not_campaign_during_its_promise() {
    let mut cluster = with_active_lease();
    cluster.isolate(1);
    cluster.tick(3, ELECTION_TIMEOUT);
    cluster.network.clear();
    assert_eq!(cluster.step(2, Event::Campaign), []);
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.node(2).role()), (vec![1], RoleName::Follower));
    cluster.tick(2, ELECTION_TIMEOUT);
    cluster.step(2, Event::Campaign);
    cluster.settle();
    assert_eq!(cluster.leaders(), [1, 2]);
}

#[test]
fn without_leases_a_restarted_voter_votes_immediately() {
    let mut cluster = idle();
    cluster.crash(2, 0);
    assert!(pre_vote(&mut cluster, 2, 2));
    assert_eq!(request_vote(&mut cluster, 2, 2, false), [vote(true)]);
}

#[test]
fn a_new_server_has_promised_nothing() {
    let mut cluster = with_lease(3);
    cluster.crash(2, 0);
    assert_eq!(request_vote(&mut cluster, 2, 1, false), [vote(true)]);
}

#[test]
fn a_promise_does_not_delay_a_leadership_transfer() {
    let mut cluster = with_active_lease();
    assert_eq!(request_vote(&mut cluster, 2, 2, true), [vote(true)]);
    let mut cluster = with_active_lease();
    cluster.crash(2, 0);
    assert_eq!(
        request_vote(&mut cluster, 2, 2, true),
        [vote(true)],
        "nor does a possible promise from before a restart"
    );
    let mut cluster = with_active_lease();
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.term(3)), (vec![3], 2));
}

#[test]
fn a_granted_vote_is_confirmed_during_a_promise() {
    let mut cluster = with_active_lease();
    assert_eq!(request_vote(&mut cluster, 2, 2, true), [vote(true)]);
    cluster.crash(2, 0);
    assert_eq!(request_vote(&mut cluster, 2, 2, false), [vote(true)], "for the same candidate in the same term");
}

// Random runs with clocks within the drift bound.

/// The tick counts of two servers differ by at most one. While one counts an election timeout, no other counts more
/// than two ticks fewer.
#[test]
fn no_read_is_stale_while_clocks_stay_within_the_drift_bound() {
    let served: Vec<ReadKind> = (1..=40).flat_map(|seed| random_run(seed, 800)).collect();
    for kind in [ReadKind::Quorum, ReadKind::Lease, ForwardedQuorum, ForwardedLease] {
        let count = served.iter().filter(|served| **served == kind).count();
        assert!(count > 20, "{count} reads of kind {kind:?}");
    }
}

/// Returns the kind of each read that was served.
fn random_run(seed: u64, steps: u64) -> Vec<ReadKind> {
    let mut cluster = Cluster::with_config(3, |config| {
        config.election_timeout_ticks = 6;
        config.heartbeat_ticks = 1;
        config.seed = seed.wrapping_mul(31).wrapping_add(config.id.0);
        config.lease = (!seed.is_multiple_of(4)).then(|| LeaderLease::new(2));
    });
    let mut random = seed;
    let mut ticks = [0_u64; 3];
    for number in 0..steps {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let choice = random >> 33;
        let node = 1 + choice / 64 % 3;
        let at = (choice / 256) as usize;
        let in_flight = cluster.network.len();
        match choice % 64 {
            0..12 => {
                let slowest = (0..3).min_by_key(|id| (ticks[*id], (*id + at) % 3)).unwrap();
                ticks[slowest] += 1;
                cluster.tick(slowest as u64 + 1, 1);
            }
            // Mostly in order, like real connections. Otherwise, elections rarely succeed.
            12..34 if in_flight > 0 => cluster.deliver(0),
            34..42 if in_flight > 0 => cluster.deliver(at % in_flight),
            42 if in_flight > 0 => drop(cluster.network.remove(at % in_flight)),
            43 if in_flight > 0 => cluster.network.push(cluster.network[at % in_flight].clone()),
            44..47 => drop(cluster.propose(node, "x")),
            47..56 => drop(cluster.step(node, read(number))),
            56 => drop(cluster.step(node, Event::Campaign)),
            61.. => drop(cluster.step(node, Event::PipelineReads)),
            57 if at.is_multiple_of(4) => {
                drop(cluster.step(node, Event::TransferLeadership(NodeId(1 + at as u64 % 3))))
            }
            58 if at.is_multiple_of(2) => cluster.crash(node, at % 3),
            59 if at.is_multiple_of(2) => cluster.isolate(node),
            60 => cluster.reconnect(),
            _ => {}
        }
    }
    let served = |(_, action)| if let Action::ReadReady { kind, .. } = action { Some(kind) } else { None };
    cluster.notices.into_iter().filter_map(served).collect()
}
