//! Violations that the oracle must report. The servers are correct, so the tests forge writes, messages and responses,
//! or tamper with a disk or the oracle. The prefix of a test, such as `i7`, is the number of its invariant in
//! `oracle.rs`. Other prefixes are faults of raft-core/tests/faults.md.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raft_core::internals::{StateDigest, StateReport, StateSource};
use raft_core::machine::Position;
use raft_core::message::{AppendEntriesResponse, Body, Heartbeat, HeartbeatResponse, RequestVoteResponse};
use raft_core::replica::{ClusterRequest, Input, Outcome, Reply, RequestId};
use raft_core::status::ReadKind;
use raft_core::storage::{HardState, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, Event, LogIndex, Message, NodeId, Payload, Storage, Term};

use super::group::TestGroup;
use crate::oracle::past::ClusterPast;
use crate::oracle::shadow::EntryMark;

/// Returns an idle group of three voters, its leader, and one follower.
fn settled() -> (TestGroup, u64, u64) {
    let mut group = TestGroup::new(1, 3, 0);
    group.settle();
    let leader = group.leader().unwrap();
    (group, leader, 1 + leader % 3)
}

/// Returns the remaining one of the servers 1, 2 and 3.
fn other_follower(leader: u64, follower: u64) -> u64 {
    1 + 2 + 3 - leader - follower
}

/// Runs `act`, which must panic with a violation, and returns the name of the rule.
fn broken_rule(act: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(act)).expect_err("no violation was reported");
    let message = panic.downcast_ref::<String>().cloned().unwrap_or_default();
    // The message has the form "time: rule: details".
    message.split(": ").nth(1).unwrap_or(&message).to_owned()
}

fn term(group: &TestGroup, id: u64) -> Term {
    group.servers[&id].node().current_term()
}

/// Writes to the storage of a server, bypassing its node, and returns the rule that this breaks.
fn forge(group: &mut TestGroup, id: u64, op: WriteOp) -> String {
    broken_rule(|| {
        group.input(id, |server| {
            // The id is above all that the node has used. The tap sees the write even if the storage refuses it.
            let _ = server.storage_mut().write(Write { id: WriteId(1 << 40), op });
        });
    })
}

/// Returns an entry that continues the log of a server in its current term.
fn entry(group: &TestGroup, id: u64, payload: Payload) -> Entry {
    let index = group.servers[&id].node().storage().last_index().next();
    Entry { index, term: term(group, id), payload }
}

/// Reports a forged message as sent, and returns the rule that it breaks.
fn rule_broken_by(group: &mut TestGroup, from: u64, to: u64, term: Term, body: Body) -> &'static str {
    let message = Message::new(NodeId(from), NodeId(to), term, body);
    group.oracle.sent(&message).expect_err("no violation was reported").rule
}

/// Reports a forged reply as sent, and returns the rule that it breaks.
fn rule_broken_by_reply(group: &mut TestGroup, id: u64, outcome: Outcome) -> &'static str {
    let reply = Reply { request: RequestId(0), outcome };
    group.oracle.replied(NodeId(id), &reply).expect_err("no violation was reported").rule
}

#[test]
fn i1_a_second_leader_in_a_term() {
    let (mut group, leader, follower) = settled();
    let term = term(&group, leader);
    let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 1 });
    assert_eq!(rule_broken_by(&mut group, follower, leader, term, body), "election safety");
}

#[test]
fn i2_a_second_vote_and_a_vote_that_is_not_durable() {
    let (mut group, leader, follower) = settled();
    let now = term(&group, follower);
    let grant = || Body::RequestVoteResponse(RequestVoteResponse { vote_granted: true });
    let other = other_follower(leader, follower);
    assert_eq!(rule_broken_by(&mut group, follower, other, now, grant()), "a vote is durable");
    assert_eq!(rule_broken_by(&mut group, follower, other, now.next(), grant()), "nothing is sent too early");
    let mut past = ClusterPast::default();
    // A second vote in a term is allowed only with another disk.
    past.record_vote(NodeId(1), 0, Term(3), NodeId(2)).unwrap();
    past.record_vote(NodeId(1), 1, Term(3), NodeId(3)).unwrap();
    assert_eq!(past.record_vote(NodeId(1), 0, Term(3), NodeId(3)).unwrap_err().rule, "one vote per term");
}

#[test]
fn i3_a_durable_term_vote_or_entry_is_lost() {
    // A server starts with an old copy of its disk, which lacks entries.
    let (mut group, _, follower) = settled();
    let old = group.servers.get_mut(&follower).unwrap().storage_mut().inner().durable_copy();
    group.submit(group.leader().unwrap());
    group.settle();
    group.crash(follower, 0);
    group.disks.insert(follower, old);
    assert_eq!(group.try_start(follower).unwrap_err().rule, "durable state");

    let (mut group, leader, follower) = settled();
    let old = group.servers.get_mut(&follower).unwrap().storage_mut().inner().durable_copy();
    // This time, the copy also lacks a term.
    let before = term(&group, follower);
    group.request(leader, ClusterRequest::TransferLeadership { target: None });
    group.settle();
    assert!(term(&group, follower) > before, "there is no new leader");
    group.crash(follower, 0);
    group.disks.insert(follower, old);
    assert_eq!(group.try_start(follower).unwrap_err().rule, "durable term and vote");

    let (mut group, _, follower) = settled();
    // A running server writes a lower term.
    let lower = HardState { current_term: Term(0), ..HardState::default() };
    assert_eq!(forge(&mut group, follower, WriteOp::HardState(lower)), "term and vote");
}

#[test]
fn i4_a_leader_removes_an_entry() {
    let (mut group, leader, _) = settled();
    group.network.clear();
    group.submit(leader);
    let last = group.servers[&leader].node().storage().last_index();
    assert_eq!(forge(&mut group, leader, WriteOp::Truncate(last)), "leader append-only");
}

#[test]
fn i5_two_entries_with_equal_index_and_term() {
    let (mut group, leader, follower) = settled();
    group.submit(leader);
    let forged = entry(&group, follower, Payload::Noop);
    let op = WriteOp::Append { entries: [forged].into(), digests: Some([Digest([9; 32])].into()) };
    assert_eq!(forge(&mut group, follower, op), "log matching");
}

#[test]
fn i6_another_entry_is_committed() {
    let (mut group, leader, _) = settled();
    let position = Position { index: LogIndex(2), term: Term(1), number: 0, digest: Some(Digest([9; 32])) };
    let outcome = Outcome::Applied { position, reply: Bytes::new() };
    assert_eq!(rule_broken_by_reply(&mut group, leader, outcome), "state machine safety");
    let mut past = ClusterPast::default();
    let [one, other] = [1, 2].map(|byte| EntryMark { term: Term(1), digest: Some(Digest([byte; 32])) });
    assert!(past.record_commit(NodeId(1), Term(1), LogIndex(1), one).unwrap());
    assert!(!past.record_commit(NodeId(2), Term(1), LogIndex(1), one).unwrap());
    assert_eq!(past.record_commit(NodeId(2), Term(2), LogIndex(1), other).unwrap_err().rule, "state machine safety");
}

#[test]
fn i7_a_leader_lacks_a_committed_entry() {
    let (mut group, leader, follower) = settled();
    // The oracle records a commit that no log has, so the next leader lacks it.
    let beyond = LogIndex(group.oracle.committed().0 + 5);
    let mark = EntryMark { term: term(&group, leader), digest: Some(Digest([9; 32])) };
    group.oracle.past.record_commit(NodeId(leader), mark.term, beyond, mark).unwrap();
    group.crash(leader, 0);
    let rule = broken_rule(|| {
        (0..20).for_each(|_| group.accept(follower, Input::Tick));
        group.settle();
    });
    assert_eq!(rule, "leader completeness");
}

#[test]
fn i7_i8_a_majority_of_the_disks_is_lost() {
    let (mut group, leader, follower) = settled();
    group.crash(other_follower(leader, follower), 0);
    let rule = broken_rule(|| {
        // Disks without incarnations start as in the paper, so they elect a leader.
        group.wipe(leader, raft_core::storage::Incarnation::UNKNOWN);
        group.wipe(follower, raft_core::storage::Incarnation::UNKNOWN);
        group.network.clear();
        group.settle();
    });
    assert!(
        ["state machine safety", "leader completeness", "election safety", "log matching"].contains(&&*rule),
        "{rule}"
    );
}

#[test]
fn i8_a_commit_without_a_quorum() {
    let (mut group, leader, follower) = settled();
    group.network.clear();
    group.submit(leader);
    group.network.clear();
    let term = term(&group, leader);
    // The leader receives a forged acknowledgement of an entry that no follower has.
    let match_index = group.servers[&leader].node().storage().last_index();
    let body = Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index });
    let node = group.servers[&leader].node();
    let lineage = node.lineage();
    let settings = node.settings_digest();
    let from_incarnation = group.incarnations[&follower];
    let forged =
        Message { lineage, settings, from_incarnation, ..Message::new(NodeId(follower), NodeId(leader), term, body) };
    group.sync(leader);
    let rule = broken_rule(|| group.accept(leader, Input::Message(forged)));
    assert_eq!(rule, "commit evidence");

    let (mut group, leader, follower) = settled();
    let term = group.servers[&leader].node().current_term();
    // The leader announces a commit index that nobody has reached.
    let body = Body::Heartbeat(Heartbeat { leader_commit: group.oracle.committed().next(), round: 1 });
    assert_eq!(rule_broken_by(&mut group, leader, follower, term, body), "commit evidence");
}

#[test]
fn i9_a_committed_entry_is_removed() {
    let (mut group, _, follower) = settled();
    let op = WriteOp::Truncate(group.oracle.committed());
    assert_eq!(forge(&mut group, follower, op), "committed entries stay");
}

#[test]
fn i10_disjoint_quorums_and_two_uncommitted_changes() {
    let configuration = |new: &[u64], old: &[u64]| {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        Payload::Configuration(Configuration::joint(ids(new), ids(old), []).to_bytes().into())
    };
    let (mut group, _, follower) = settled();
    // The voters change without a joint configuration.
    let forged = entry(&group, follower, configuration(&[1, 2, 4], &[]));
    let op = WriteOp::Append { entries: [forged].into(), digests: None };
    assert_eq!(forge(&mut group, follower, op), "configurations");

    let (mut group, _, follower) = settled();
    // Both transitions are valid, and keep the voters' disks, but the second does not wait for the first to commit.
    let pinned = |payload: Payload, group: &TestGroup| {
        let known = Configuration::from_bytes(payload.bytes()).unwrap();
        let known =
            group.incarnations.iter().fold(known, |known, (id, disk)| known.with_incarnation(NodeId(*id), *disk));
        Payload::Configuration(known.to_bytes().into())
    };
    let first = entry(&group, follower, pinned(configuration(&[1, 2], &[1, 2, 3]), &group));
    let second = pinned(configuration(&[1, 2], &[]), &group);
    let second = Entry { index: first.index.next(), term: first.term, payload: second };
    let op = WriteOp::Append { entries: [first, second].into(), digests: None };
    assert_eq!(forge(&mut group, follower, op), "configurations");
}

#[test]
fn i11_a_response_from_an_entry_that_is_not_applied() {
    let (mut group, leader, _) = settled();
    let index = group.oracle.committed().next();
    let outcome = Outcome::Readable { index, kind: ReadKind::Quorum };
    assert_eq!(rule_broken_by_reply(&mut group, leader, outcome), "durable responses");
    let position = Position { index, term: Term(1), number: 0, digest: None };
    let outcome = Outcome::Applied { position, reply: Bytes::new() };
    assert_eq!(rule_broken_by_reply(&mut group, leader, outcome), "state machine safety");
}

#[test]
fn i12_a_state_machine_makes_a_mistake() {
    for (silent, rule) in [(false, "equal applies"), (true, "equal states")] {
        let mut group = TestGroup::new(3, 3, 0);
        group.machine.silent = silent;
        // The servers must not find the difference themselves.
        group.state_digest_every = None;
        (1..=3).for_each(|id| group.crash(id, 0));
        group.start(1);
        group.start(2);
        group.machine.wrong_from = Some(10);
        group.start(3);
        assert_eq!(broken_rule(|| (0..12).for_each(|_| group.settle())), rule);
    }
    let mut past = ClusterPast::default();
    past.record_snapshot(NodeId(1), LogIndex(4), Digest([1; 32])).unwrap();
    assert_eq!(past.record_snapshot(NodeId(2), LogIndex(4), Digest([2; 32])).unwrap_err().rule, "equal states");
}

#[test]
fn i12_a_server_with_a_different_state_continues() {
    let (mut group, _, follower) = settled();
    // Each server submits one command, and a comparison follows.
    let index = LogIndex(group.oracle.committed().0 + 3);
    let digest = StateDigest { index, state: Digest([9; 32]) };
    let event = Event::StateDigested(StateReport { digest, source: StateSource::Live, is_disputed: false });
    group.input(follower, |server| server.storage_mut().observe_event(&event));
    assert_eq!(broken_rule(|| (0..3).for_each(|_| group.settle())), "servers with a different state stop");
}

#[test]
fn i12_a_server_with_a_different_state_stops() {
    for leads in [false, true] {
        let (mut group, leader, follower) = settled();
        let altered = if leads { leader } else { follower };
        group.oracle.alter_state(NodeId(altered));
        (0..3).for_each(|_| group.settle());
        let halted: Vec<u64> = (1..=3).filter(|id| group.servers[id].node().is_halted()).collect();
        assert_eq!(halted, [altered]);
        group.crash(altered, 0);
        group.start(altered);
        group.heal();
    }
}

#[test]
fn i15_a_queue_passes_its_budget() {
    let (mut group, leader, _) = settled();
    // Only the oracle's limit is lowered. The inputs below are enough for an audit to become due.
    group.oracle.limits.max_inflight = 0;
    let rule = broken_rule(|| {
        (0..100).for_each(|_| {
            group.submit(leader);
            group.sync(leader);
        });
    });
    assert_eq!(rule, "budgets");
}

#[test]
fn i16_an_acknowledgement_is_sent_before_the_entries_are_durable() {
    let (mut group, leader, follower) = settled();
    let term = term(&group, leader);
    let match_index = group.oracle.committed().next();
    let body = Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index });
    assert_eq!(rule_broken_by(&mut group, follower, leader, term, body), "acknowledged is durable");
}

#[test]
fn i17_a_server_is_not_idle_at_the_end() {
    let (mut group, leader, follower) = settled();
    group.settled().unwrap();
    group.submit(leader);
    assert_eq!(group.settled().unwrap_err().rule, "settled");
    group.settle();
    group.settled().unwrap();
    group.crash(follower, 0);
    group.submit(leader);
    (0..5).for_each(|id| group.sync(id % 4));
    group.start(follower);
    assert_eq!(group.settled().unwrap_err().rule, "settled");
}

#[test]
fn a_snapshot_of_another_lineage_is_sent() {
    let (mut group, leader, follower) = settled();
    let term = term(&group, leader);
    let mut meta = SnapshotMeta::genesis(Configuration::new([NodeId(1)]));
    meta.last_included_index = LogIndex(2);
    meta.last_included_term = term;
    meta.digest = Some(Digest([9; 32]));
    let chunk = raft_core::storage::SnapshotChunk { meta, offset: 0, data: Bytes::new(), done: true };
    assert_eq!(
        rule_broken_by(&mut group, leader, follower, term, Body::InstallSnapshot(chunk.into())),
        "state machine safety"
    );
}

#[test]
fn i19_an_acknowledged_write_is_removed_after_its_lineage_has_ended() {
    let (mut group, _, follower) = settled();
    // After a restart, the server does not know that the write is committed.
    group.crash(follower, 0);
    group.start(follower);
    group.oracle.excluded(NodeId(follower));
    // The last entry is the digest after the write.
    let op = WriteOp::Truncate(group.oracle.committed().prev());
    assert_eq!(forge(&mut group, follower, op), "acknowledged writes stay");
}

#[test]
fn i18_a_message_of_another_lineage_changes_a_server() {
    let (mut group, leader, follower) = settled();
    group.oracle.excluded(NodeId(follower));
    group.oracle.recovered(NodeId(leader), group.servers[&leader].node().storage()).unwrap();
    group.oracle.delivered(NodeId(leader), NodeId(follower), false);
    assert_eq!(broken_rule(|| group.accept(follower, Input::Campaign)), "lineages are not mixed");
}

#[test]
fn r2_a_read_misses_an_entry_that_was_committed_when_it_arrived() {
    let (mut group, leader, follower) = settled();
    let [early, late, of_outsider] = [1, 2, 3].map(|number| RequestId(1_000 + number));
    let stale = group.servers[&follower].node().last_applied();
    let readable = |request| Reply { request, outcome: Outcome::Readable { index: stale, kind: ReadKind::Quorum } };
    group.oracle.read_arrived(NodeId(follower), early);

    // Only the leader commits the next entry, and then crashes.
    group.submit(leader);
    while group.oracle.committed() == stale {
        group.deliver(0);
        (1..=3).for_each(|id| group.sync(id));
    }
    group.crash(leader, 0);
    assert!(group.servers.values().all(|server| server.node().commit_index() == stale));

    // A read may miss that entry only if it arrived before the commit.
    group.oracle.read_arrived(NodeId(follower), late);
    group.oracle.replied(NodeId(follower), &readable(early)).unwrap();
    assert_eq!(group.oracle.replied(NodeId(follower), &readable(late)).unwrap_err().rule, "no stale reads");

    group.oracle.excluded(NodeId(follower));
    group.oracle.read_arrived(NodeId(follower), of_outsider);
    group.oracle.replied(NodeId(follower), &readable(of_outsider)).unwrap();
}

#[test]
fn r3_a_deposed_leader_serves_a_read() {
    let (mut group, leader, follower) = settled();
    let old_term = term(&group, leader);
    // The others elect a new leader while the old one is paused.
    let paused = group.servers.remove(&leader).unwrap();
    group.settle();
    group.servers.insert(leader, paused);

    // The old leader receives a forged confirmation of its round.
    group.read(leader);
    let heartbeat = group.network.iter().find(|message| message.to == NodeId(follower)).unwrap().clone();
    let Body::Heartbeat(Heartbeat { round, .. }) = heartbeat.body else { panic!("the read has begun no round") };
    let body = Body::HeartbeatResponse(HeartbeatResponse { round, is_watched: false });
    let from_incarnation = group.incarnations[&follower];
    let forged = Message {
        from_incarnation,
        lineage: heartbeat.lineage,
        settings: heartbeat.settings,
        ..Message::new(NodeId(follower), NodeId(leader), old_term, body)
    };
    assert_eq!(broken_rule(|| group.accept(leader, Input::Message(forged))), "no stale reads");
}
