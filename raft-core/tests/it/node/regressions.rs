//! Bugs that this crate once had. Each test is named after the correct behaviour.

use raft_core::error::{Refusal, StartError, StorageError};
use raft_core::message::{Body, ReadId};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{HardState, Incarnation};
use raft_core::{Action, Config, Configuration, Entry, Event, LogIndex, MemStorage, Node, NodeId, Payload, Term};
use raft_suite::internals::short_hash;

use crate::support::cluster::{Cluster, change, commit_on, elected, elected_with_spares, entries, storage, with_logs};
use crate::support::messages::{
    accepted, append, append_entries, diverged, heartbeat, message, pre_vote_response, rejected, request_vote, sent_to,
};
use crate::support::single_node::SingleNode;

#[test]
fn a_duplicated_vote_request_of_the_leader_does_not_make_a_follower_forget_it() {
    let mut cluster = Cluster::new(3);
    cluster.step(2, message(1, 2, 1, request_vote((0, 0))));
    cluster.step(2, message(1, 2, 1, heartbeat(0)));
    let again = cluster.step(2, message(1, 2, 1, request_vote((0, 0))));
    assert_eq!(cluster.network.len(), 3, "{again:?}");
    assert_eq!(cluster.node(2).leader(), Some(NodeId(1)));
    assert!(cluster.step(2, message(3, 2, 7, request_vote((9, 9)))).is_empty(), "fault E11: the follower has a leader");
}

#[test]
fn an_overlapping_entry_with_another_digest_is_not_acknowledged() {
    let mut cluster = with_logs(&[&[1, 1, 1], &[], &[]], 0);
    let mut theirs = entries(&[1, 1, 1])[1..].to_vec();
    theirs[1].payload = Payload::Command("other".into());
    let mut request = append_entries((1, 1), theirs, 0);
    if let Body::AppendEntries(request) = &mut request {
        let digest = short_hash(&raft_core::Digest([0; 32]), &entries(&[1])[0]);
        request.prev_log_hash = Some(std::sync::Arc::new(digest));
    }
    let answer = sent_to(&cluster.step(1, message(2, 1, 1, request)), 2);
    assert_eq!(answer, [diverged(3)]);
}

/// Invariant 15: a disk that hangs for hours must not fill the memory with responses.
#[test]
fn the_messages_that_wait_for_a_hanging_disk_are_limited() {
    let mut cluster = Cluster::new(3);
    cluster.sync = false;
    for _ in 0..1_000 {
        cluster.step(1, message(2, 1, 5, heartbeat(0)));
        cluster.step(1, message(2, 1, 5, append((0, 0), &[5], 0)));
        cluster.step(1, message(2, 1, 5, append((4, 9), &[], 0)));
        cluster.step(1, message(3, 1, 5, request_vote((9, 9))));
    }
    for _ in 0..100 {
        cluster.tick(1, 30);
    }
    cluster.persist(1, usize::MAX);
    assert!(cluster.network.len() < 20, "{} messages at once", cluster.network.len());
}

#[test]
fn a_node_refuses_the_storage_of_another_server() {
    let start = |id, disk, recorded: [u64; 2]| {
        let members = Configuration::new([NodeId(1), NodeId(2)])
            .with_incarnation(NodeId(1), Incarnation(recorded[0]))
            .with_incarnation(NodeId(2), Incarnation(recorded[1]));
        Node::new(Config::new(NodeId(id)), MemStorage::new(members, Incarnation(disk))).err()
    };
    for id in [1, 9] {
        assert_eq!(start(id, 22, [11, 22]), Some(StartError::OtherOwner { id: NodeId(id), owner: NodeId(2) }));
    }
    assert_eq!(start(2, 22, [11, 22]), None);
    assert_eq!(start(2, 33, [11, 22]), None, "a new disk has no owner yet");
    assert_eq!(start(2, 11, [11, 11]), None, "a member may have begun as a copy of another one");
}

#[test]
fn a_log_with_a_higher_term_than_the_hard_state_is_reported_as_damaged() {
    let mut storage = storage(1, &[1, 3], 3);
    let older = raft_core::storage::WriteOp::HardState(HardState { current_term: Term(2), ..HardState::default() });
    raft_core::Storage::write(
        &mut storage,
        raft_core::storage::Write { id: raft_core::storage::WriteId(1), op: older },
    )
    .unwrap();
    let started = Node::new(Config::new(NodeId(1)), storage.reopen());
    assert!(matches!(started, Err(StartError::Storage(StorageError::Damaged { .. }))));
}

#[test]
fn the_longest_election_timeout_is_valid() {
    let mut config = Config::new(NodeId(1));
    config.election_timeout_ticks = u32::MAX;
    assert!(Node::new(config, MemStorage::new(Configuration::new([NodeId(1)]), Incarnation::UNKNOWN)).is_ok());
}

#[test]
fn a_server_votes_only_once_in_the_highest_term() {
    let mut cluster = Cluster::new(3);
    cluster.step(1, message(2, 1, u64::MAX, request_vote((9, 9))));
    assert_eq!(cluster.term(1), u64::MAX);
    cluster.network.clear();
    cluster.step(1, Event::Campaign);
    cluster.step(1, message(3, 1, 0, pre_vote_response(u64::MAX, true)));
    assert_ne!(
        cluster.node(1).role(),
        RoleName::Candidate,
        "no higher term exists, and the vote of this term is given"
    );
}

#[test]
fn a_follower_that_rejects_acknowledged_entries_is_probed_once_per_heartbeat() {
    let mut cluster = Cluster::new(3);
    cluster.observer.trust_other_nodes();
    cluster.elect(1);
    cluster.propose(1, "x");
    cluster.settle();
    cluster.step(1, Event::Unreachable(NodeId(2)));
    let last = cluster.node(1).status().last_index.0;
    let sent = cluster.step(1, message(2, 1, 1, rejected(last, (0, 0))));
    assert_eq!(sent_to(&sent, 2), [], "otherwise the two servers would send messages without end");
}

/// A single entry is always sent. Two entries that exceed the limit together are not sent together.
#[test]
fn an_append_from_the_storage_respects_the_size_limit() {
    let limit = entries(&[1])[0].counted_bytes() * 2 - 1;
    let mut cluster = Cluster::empty();
    let mut config = Config::new(NodeId(1));
    config.max_append_bytes = limit;
    cluster.add(config, storage(3, &[1; 5], 1));
    for id in 2..=3 {
        cluster.add(Config::new(NodeId(id)), storage(3, &[], 0));
    }
    cluster.step(1, Event::Campaign);
    while !cluster.network.is_empty() {
        let message = &cluster.network[0];
        if let Body::AppendEntries(request) = &message.body {
            let bytes: usize = request.entries.iter().map(Entry::counted_bytes).sum();
            assert!(bytes <= limit || request.entries.len() == 1, "{bytes} bytes in {}", request.entries.len());
        }
        cluster.deliver(0);
    }
    assert_eq!(cluster.log(2), cluster.log(1));
}

#[test]
fn responses_of_non_members_are_not_stored() {
    let mut cluster = Cluster::new(3);
    cluster.step(1, Event::Campaign);
    let size = |cluster: &Cluster| format!("{:?}", cluster.node(1)).len();
    let before = size(&cluster);
    for sender in 100..1_000 {
        cluster.step(1, message(sender, 1, 0, pre_vote_response(1, true)));
    }
    assert_eq!(size(&cluster), before);
    assert_eq!(cluster.notices.iter().filter(|(_, notice)| matches!(notice, Action::Halt(_))).count(), 0);
}

/// Each server reaches only its neighbours. The first leader remains the leader.
#[test]
fn e8_a_chain_of_servers_elects_a_bounded_number_of_leaders() {
    for (nodes, seed) in (3..=5).flat_map(|nodes| (0..2).map(move |seed| (nodes, seed))) {
        let mut cluster = Cluster::with_seed(nodes, seed);
        let far = |(a, b): &(u64, u64)| a.abs_diff(*b) > 1;
        cluster.cut = (1..=nodes).flat_map(|a| (1..=nodes).map(move |b| (a, b))).filter(far).collect();
        cluster.run(300);
        let before = cluster.observer.terms_led();
        assert!((1..=3).contains(&before.len()), "{nodes} servers, seed {seed}: {before:?}");
        cluster.run(300);
        assert_eq!(cluster.observer.terms_led(), before, "{nodes} servers, seed {seed}");
    }
}

/// The followers have committed the entry before.
#[test]
fn d5_a_leader_applies_an_entry_only_after_it_is_durable_on_its_own_disk() {
    let mut cluster = elected(3);
    commit_on(&mut cluster, [2, 3]);
    assert_eq!((cluster.commit(1), cluster.applied[0].len()), (2, 0));
    cluster.persist(1, 1);
    assert_eq!((cluster.commit(1), cluster.applied[0].len()), (2, 1));
}

#[test]
fn a_confirmed_read_that_waits_for_its_entries_fails_when_the_node_halts() {
    let mut cluster = elected(3);
    commit_on(&mut cluster, [2, 3]);
    cluster.step(1, Event::Read(ReadId(1)));
    cluster.settle();
    assert_eq!(cluster.observer.unanswered_reads(), 1, "entry 2 is committed, but not durable on the leader");
    let actions = cluster.step(1, Event::WriteFailed(StorageError::Io { what: "fdatasync".into() }));
    assert!(actions.contains(&Action::ReadFailed { read: ReadId(1), reason: Refusal::Halted }), "{actions:?}");
}

fn voters(cluster: &Cluster, id: u64) -> Vec<u64> {
    cluster.node(id).status().configuration.voters().iter().map(|id| id.0).collect()
}

#[test]
fn a_new_voter_is_promoted_while_an_old_voter_is_down() {
    let mut cluster = elected_with_spares(3, 4);
    cluster.isolate(3);
    cluster.propose(1, "x");
    cluster.settle();
    cluster.step(1, change(&[1, 2, 3, 4], &[], true));
    cluster.run(6);
    assert_eq!((voters(&cluster, 1), cluster.node(1).status().promotion), (vec![1, 2, 3, 4], None));
}

#[test]
fn a_leadership_transfer_is_aborted_when_its_target_is_removed() {
    let mut cluster = elected(3);
    cluster.step(1, change(&[1, 2], &[3], false));
    cluster.isolate(3);
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    cluster.settle();
    assert_eq!(voters(&cluster, 1), [1, 2]);
    assert!(cluster.notices.contains(&(1, Action::Notice(Notice::TransferAborted { target: NodeId(3) }))));
    assert!(
        matches!(cluster.propose(1, "x")[0], Action::ProposalAppended { .. }),
        "the transfer no longer blocks proposals"
    );
}

#[test]
fn a_leader_is_not_deposed_if_only_half_of_the_servers_have_another_log() {
    let mut cluster = elected(2);
    let actions = cluster.step(1, message(2, 1, 1, diverged(1)));
    assert!(matches!(actions[..], [Action::Notice(Notice::PeerDiverged { peer: NodeId(2), .. })]), "{actions:?}");
    assert_eq!(cluster.leaders(), [1]);
}

#[test]
fn a_new_voter_catches_up_during_constant_writes() {
    let mut cluster = elected_with_spares(1, 2);
    cluster.step(1, change(&[1, 2], &[], true));
    // Server 1 commits alone, so server 2 is always some entries behind.
    for _ in 0..40 {
        cluster.propose(1, "x");
        cluster.tick(1, 1);
        for _ in 0..cluster.network.len() {
            cluster.deliver(0);
        }
    }
    assert_eq!((voters(&cluster, 2), cluster.node(1).status().promotion), (vec![1, 2], None));
}

#[test]
fn a_failed_leader_is_replaced_within_two_election_timeouts() {
    for seed in 0..100 {
        let mut cluster = Cluster::with_seed(3, seed);
        cluster.elect(1);
        cluster.run(3);
        cluster.isolate(1);
        let mut ticks = 0;
        while cluster.leaders() == [1] || cluster.leaders().is_empty() {
            for id in [2, 3] {
                cluster.tick(id, 1);
                cluster.settle();
            }
            ticks += 1;
            assert!(ticks <= 2 * 15, "seed {seed}: no leader within {ticks} ticks");
        }
    }
}

#[test]
fn an_invalid_configuration_entry_is_reported_as_damaged() {
    let hard_state = HardState { current_term: Term(1), ..HardState::default() };
    let payload = Payload::Configuration(vec![0xff; 12].into());
    let log = vec![Entry { index: LogIndex(1), term: Term(1), payload }];
    let storage =
        MemStorage::new(Configuration::new([NodeId(1)]), Incarnation::UNKNOWN).with_log(hard_state, log).unwrap();
    assert!(Node::new(Config::new(NodeId(1)), storage).is_err());
}

/// The commit index in a heartbeat is based on the acknowledgements of the receiver. If the receiver has lost its disk
/// since (fault M10), its log may contain entries of a deposed leader instead.
#[test]
fn a_heartbeat_commits_only_entries_of_its_own_leader() {
    let mut cluster = with_logs(&[&[1, 1], &[], &[]], 0);
    cluster.observer.trust_other_nodes();
    cluster.step(1, message(2, 1, 2, heartbeat(2)));
    assert_eq!((cluster.term(1), cluster.commit(1)), (2, 0));
    let theirs = Entry { index: LogIndex(2), term: Term(2), payload: Payload::Noop };
    cluster.step(1, message(2, 1, 2, append_entries((1, 1), vec![theirs], 0)));
    cluster.step(1, message(2, 1, 2, heartbeat(2)));
    assert_eq!(cluster.commit(1), 2, "the entry of the current leader confirms all entries before it");
}

#[test]
fn a_membership_change_is_answered_even_if_the_storage_then_fails() {
    let mut solo = SingleNode::leader(Config::new(NodeId(1)), &[1, 2]);
    solo.step(message(3, 1, 3, accepted(1)));
    solo.step(Event::Unreachable(NodeId(3)));
    *solo.node.storage_mut() = MemStorage::new(Configuration::new((1..=3).map(NodeId)), Incarnation::UNKNOWN);
    let actions = solo.node.step(change(&[1, 2, 3], &[4], false));
    let answer = Action::Notice(Notice::MembershipAppended { index: LogIndex(4), term: Term(3) });
    assert!(matches!(&actions[..], [.., last, Action::Halt(_)] if *last == answer), "{actions:?}");
}
