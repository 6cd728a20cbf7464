//! Servers that lost their disks (faults M10 and D8) are detected, and do not vote until they are removed and added
//! again.

use raft_core::error::{PeerFault, Refusal};
use raft_core::message::{Body, PreVote, ReadId};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::Incarnation;
use raft_core::{Action, Config, Configuration, Event, LogIndex, Message, NodeId, Storage as _, Term};

use crate::support::cluster::{Cluster, all_entries, change, configurations, elected, started, storage_on};
use crate::support::messages::{
    accepted, append_entries, from_disk, heartbeat, heartbeat_response, message, pre_vote_response, request_vote,
    sent_to, vote,
};
use crate::support::single_node::SingleNode;

/// A response of server 3 is ignored, because it does not come from the recorded disk.
const OTHER_DISK: Action =
    Action::Notice(Notice::MessageDropped { from: NodeId(3), reason: PeerFault::OtherIncarnation });

/// Incarnations of the members in the configuration of a node. 0 if none is recorded.
fn recorded(cluster: &Cluster, id: u64) -> Vec<u64> {
    let configuration = cluster.node(id).status().configuration;
    configuration.members().into_iter().map(|member| configuration.incarnation(member).0).collect()
}

/// Kinds of the entries in a log: 0 is a no-op, 1 a command, 2 a configuration.
fn kinds(cluster: &Cluster, id: u64) -> Vec<u8> {
    all_entries(cluster.node(id)).iter().map(|entry| entry.payload.kind()).collect()
}

/// How often `by` has reported that the disk of `id` was replaced.
fn count_replaced(cluster: &Cluster, by: u64, id: u64) -> usize {
    let text = (by, Action::Notice(Notice::DiskReplaced { id: NodeId(id) }));
    cluster.notices.iter().filter(|notice| **notice == text).count()
}

/// Elects `id` after the other servers have not received heartbeats for an election timeout.
fn elect_after_timeout(cluster: &mut Cluster, id: u64) {
    (1..=3).filter(|other| *other != id).for_each(|other| cluster.tick(other, 15));
    cluster.network.clear();
    cluster.elect(id);
}

/// Three servers with the incarnations 10, 20 and 30, which every configuration records. Server 1 leads in term 2.
fn cluster_of_three() -> Cluster {
    let cluster = started(3, 3);
    for id in 1..=3 {
        assert_eq!(recorded(&cluster, id), [10, 20, 30], "node {id}");
    }
    cluster
}

#[test]
fn m10_a_leader_records_each_incarnation_once() {
    let mut cluster = cluster_of_three();
    assert_eq!(kinds(&cluster, 1), [2, 0], "the first configuration and the no-op");
    cluster.run(40);
    elect_after_timeout(&mut cluster, 2);
    cluster.run(40);
    assert_eq!(kinds(&cluster, 2), [2, 0, 0], "the next leader has nothing to record");
}

#[test]
fn m10_nothing_is_recorded_if_storages_have_no_incarnation() {
    let mut cluster = elected(3);
    cluster.run(20);
    assert_eq!((kinds(&cluster, 1), recorded(&cluster, 1)), (vec![0], vec![0, 0, 0]));
}

#[test]
fn m10_a_single_server_records_itself() {
    let mut cluster = Cluster::with_incarnations(1, 1, 0);
    cluster.elect(1);
    assert_eq!((kinds(&cluster, 1), recorded(&cluster, 1)), (vec![2, 0], vec![10]));
}

/// Server 1 has just become the leader of term 3, and has committed nothing in it. Server 4 is a learner that has never
/// responded.
fn new_leader_with_an_unrecorded_learner() -> Cluster {
    let mut cluster = started(3, 4);
    cluster.isolate(4);
    cluster.step(1, change(&[1, 2, 3], &[4], true));
    cluster.run(9);
    (1..=3).for_each(|id| cluster.crash(id, 0));
    cluster.step(1, Event::Campaign);
    while cluster.node(1).role() != RoleName::Leader {
        cluster.deliver(0);
    }
    cluster
}

#[test]
fn m10_a_leader_records_nothing_before_it_commits_an_entry_of_its_term() {
    let mut cluster = new_leader_with_an_unrecorded_learner();
    cluster.step(1, from_disk(40, message(4, 1, 3, heartbeat_response(0))));
    assert_eq!(recorded(&cluster, 1), [10, 20, 30, 0]);
    cluster.settle();
    assert_eq!(recorded(&cluster, 1), [10, 20, 30, 40]);
}

/// Servers 1 and 3 commit an entry. Then server 3 loses its disk, and server 1 is isolated. Server 2 lacks the entry,
/// and must not be elected with the vote of server 3.
fn lose_the_disk_of_a_quorum_member(incarnations: bool) -> Cluster {
    let mut cluster = if incarnations { cluster_of_three() } else { elected(3) };
    cluster.isolate(2);
    cluster.propose(1, "x");
    cluster.settle();
    assert_eq!(cluster.commit(1), cluster.node(1).status().last_index.0, "1 and 3 have committed it");
    cluster.wipe(3, if incarnations { 31 } else { 0 });
    cluster.network.clear();
    cluster.reconnect();
    cluster.isolate(1);
    cluster.tick(2, 30);
    cluster.settle();
    cluster.run(60);
    cluster
}

#[test]
fn m10_d8_a_server_that_lost_its_disk_elects_nobody() {
    let mut cluster = lose_the_disk_of_a_quorum_member(true);
    assert_ne!(cluster.node(2).role(), RoleName::Leader);
    assert_eq!(count_replaced(&cluster, 3, 3), 1, "the greeting of server 2 names the lost disk");
    assert_eq!(cluster.term(2), 2, "its pre-vote does not count either");
    cluster.reconnect();
    cluster.run(60);
    let leader = cluster.leaders()[0];
    assert_eq!(cluster.applied[leader as usize - 1], ["x"], "nothing is lost when server 1 is back");
}

#[test]
#[should_panic(expected = "Leader Completeness")]
fn m10_without_incarnations_the_committed_entry_is_lost() {
    lose_the_disk_of_a_quorum_member(false);
}

#[test]
fn m10_a_vote_of_another_disk_is_dropped() {
    let mut cluster = cluster_of_three();
    cluster.isolate(2);
    cluster.tick(2, 30);
    let granted = |disk| from_disk(disk, message(3, 2, 2, pre_vote_response(3, true)));
    cluster.step(2, granted(31));
    assert_eq!(cluster.node(2).role(), RoleName::PreCandidate);
    cluster.step(2, granted(30));
    assert_eq!(cluster.node(2).role(), RoleName::Candidate);
    let vote = |disk| from_disk(disk, message(3, 2, 3, vote(true)));
    assert_eq!(cluster.step(2, vote(31)), [OTHER_DISK]);
    assert_eq!(cluster.step(2, vote(0)), [OTHER_DISK], "a response without an incarnation does not match either");
    assert_eq!(cluster.node(2).role(), RoleName::Candidate);
    cluster.step(2, vote(30));
    assert_eq!(cluster.node(2).role(), RoleName::Leader);
}

#[test]
fn m10_a_server_with_a_replaced_disk_gets_no_entries_and_does_not_vote() {
    let mut cluster = cluster_of_three();
    cluster.propose(1, "x");
    cluster.wipe(3, 31);
    assert!(!cluster.node(3).status().is_replaced, "nobody has told it yet");
    cluster.run(9);
    let status = cluster.node(3).status();
    assert_eq!((status.is_replaced, status.incarnation, status.last_index), (true, Incarnation(31), LogIndex(0)));
    assert_eq!(count_replaced(&cluster, 1, 3), 0, "the old disk may still run");
    cluster.run(30);
    assert_eq!((count_replaced(&cluster, 3, 3), count_replaced(&cluster, 1, 3)), (1, 1), "each reports it once");
    // It neither votes, nor campaigns, nor accepts leadership.
    cluster.isolate(3);
    cluster.tick(3, 200);
    assert_eq!((cluster.node(3).role(), cluster.network.len()), (RoleName::Follower, 0));
    let last_log_index = LogIndex(99);
    let last_log_term = Term(2);
    let pre_vote = Body::PreVote(PreVote { next_term: Term(3), last_log_index, last_log_term });
    let answers = sent_to(&cluster.step(3, message(2, 3, 2, pre_vote)), 2);
    assert!(matches!(answers[..], [Body::PreVoteResponse(answer)] if !answer.vote_granted));
    cluster.step(3, message(2, 3, 3, request_vote((2, 99))));
    assert_eq!(cluster.network.pop().map(|message| message.body), Some(vote(false)));
    assert_eq!(cluster.node(3).voted_for(), None);
    cluster.step(3, Event::Campaign);
    assert_eq!(cluster.node(3).role(), RoleName::Follower);
    cluster.step(3, message(1, 3, 3, Body::TimeoutNow));
    assert_eq!(cluster.node(3).role(), RoleName::Follower);
}

/// A server was removed and added again with its new disk. It does not know that yet, and only a leader can tell it. A quorum may need
/// its vote, so the candidate names the disk that its configuration records.
#[test]
fn m5_m10_a_server_with_a_replaced_disk_votes_for_a_candidate_that_has_recorded_the_new_disk() {
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    cluster.run(9);
    assert!(cluster.node(3).status().is_replaced);
    cluster.isolate(3);
    cluster.tick(3, 200);
    let last_log_index = LogIndex(99);
    let last_log_term = Term(2);
    let for_disk = |disk, message| Message { to_incarnation: Incarnation(disk), ..message };
    let pre_vote = message(2, 3, 2, Body::PreVote(PreVote { next_term: Term(3), last_log_index, last_log_term }));
    let request = message(2, 3, 3, request_vote((2, 99)));
    for message in [pre_vote.clone(), request.clone()] {
        let answers = sent_to(&cluster.step(3, for_disk(30, message)), 2);
        assert!(matches!(answers[..], [Body::Greeting(_)]), "{answers:?}");
    }
    assert_eq!(sent_to(&cluster.step(3, for_disk(31, pre_vote)), 2), [pre_vote_response(3, true)]);
    cluster.step(3, for_disk(31, request));
    assert_eq!(cluster.network.pop().map(|message| message.body), Some(vote(true)));
    assert_eq!(cluster.node(3).voted_for(), Some(NodeId(2)));
    // The opposite case: the voter's own configuration records its disk, but that of the candidate does not.
    cluster.isolate(2);
    cluster.tick(2, 200);
    cluster.step(2, for_disk(21, message(1, 2, 9, request_vote((2, 99)))));
    assert_eq!(cluster.term(2), 2);
}

#[test]
fn m10_responses_of_a_replaced_disk_do_not_count_for_commits_reads_or_leadership() {
    let mut cluster = cluster_of_three();
    let commit = cluster.commit(1);
    cluster.isolate(2);
    cluster.wipe(3, 31);
    cluster.propose(1, "x");
    cluster.step(1, Event::Read(ReadId(1)));
    cluster.run(9);
    assert_eq!(cluster.commit(1), commit);
    assert_eq!(cluster.observer.unanswered_reads(), 1);
    cluster.run(15);
    assert_eq!(cluster.node(1).role(), RoleName::Follower, "a replaced disk does not count towards its quorum");
    cluster.reconnect();
    cluster.run(60);
    let leader = cluster.leaders()[0];
    assert_eq!(cluster.applied[leader as usize - 1], ["x"], "two of three are a quorum");
}

#[test]
fn m10_leadership_is_not_transferred_to_a_replaced_disk() {
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    cluster.run(30);
    let target = NodeId(3);
    let reason = Refusal::NotVoter { id: NodeId(3) };
    assert_eq!(
        cluster.step(1, Event::TransferLeadership(target)),
        [Action::Notice(Notice::TransferRefused { target, reason })]
    );
    cluster.isolate(2);
    cluster.step(1, Event::ResignLeadership);
    cluster.reconnect();
    cluster.propose(1, "x");
    cluster.network.retain(|message| message.to != NodeId(2));
    cluster.settle();
    assert_eq!(cluster.node(1).status().transfer, Some(NodeId(2)));
}

#[test]
fn m10_d8_a_replaced_disk_counts_after_its_server_was_removed_and_added_again() {
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    cluster.run(9);
    assert_eq!(
        cluster.step(1, change(&[1, 2, 3], &[], true)),
        [Action::Notice(Notice::MembershipRefused(Refusal::Unchanged))]
    );
    cluster.step(1, change(&[1, 2], &[], true));
    cluster.run(9);
    assert_eq!(recorded(&cluster, 1), [10, 20]);
    cluster.step(1, change(&[1, 2, 3], &[], true));
    cluster.run(20);
    assert_eq!((recorded(&cluster, 1), recorded(&cluster, 3)), (vec![10, 20, 31], vec![10, 20, 31]));
    assert!(!cluster.node(3).status().is_replaced);
    cluster.isolate(2);
    cluster.propose(1, "x");
    cluster.run(3);
    assert_eq!(cluster.commit(1), cluster.node(1).status().last_index.0, "servers 1 and 3 are a quorum");
    elect_after_timeout(&mut cluster, 3);
}

/// This holds without `catch_up` too. Otherwise, the configuration could not record the disk of the new voter, and a
/// server whose log records its old disk would never vote.
#[test]
fn m5_m10_a_new_voter_must_have_responded_first() {
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    cluster.run(9);
    assert!(cluster.node(3).status().is_replaced);
    cluster.isolate(3);
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.run(9);
    cluster.step(1, change(&[1, 3], &[], false));
    cluster.run(30);
    let waiting = Configuration::joint([1, 2].map(NodeId), [], [NodeId(3)]);
    let held = cluster.node(1).status().configuration;
    assert_eq!((held.voters(), held.learners()), (waiting.voters(), waiting.learners()), "server 3 has not responded");
    cluster.step(1, from_disk(31, message(3, 1, 2, heartbeat_response(0))));
    cluster.run(9);
    assert!(!cluster.node(1).status().configuration.is_voter(NodeId(3)), "the response may come from the lost disk");
    cluster.step(1, from_disk(31, message(3, 1, 2, accepted(cluster.commit(1)))));
    cluster.run(9);
    let held = cluster.node(1).status().configuration;
    assert!(held.is_joint() && held.is_voter(NodeId(3)), "{held:?}");
    assert_eq!(held.incarnation(NodeId(3)), Incarnation(31));
    // The leader fails before server 3 has the new configuration, and no quorum exists without server 3.
    cluster.crash(1, 0);
    cluster.reconnect();
    assert!(cluster.node(3).status().is_replaced);
    elect_after_timeout(&mut cluster, 1);
    cluster.run(9);
    let held = cluster.node(3).status().configuration;
    assert_eq!((held.voters(), held.is_joint()), (&[NodeId(1), NodeId(3)][..], false));
}

#[test]
fn without_incarnations_a_new_voter_counts_immediately() {
    let mut cluster = elected(3);
    cluster.run(6);
    cluster.step(1, change(&[1, 2, 3, 4], &[], false));
    assert!(cluster.node(1).status().configuration.is_joint());
}

/// With `catch_up`, a new voter is first a learner, and responds as one.
#[test]
fn m10_the_incarnation_of_a_new_voter_is_recorded_before_it_votes() {
    let mut cluster = started(3, 4);
    cluster.step(1, change(&[1, 2, 3, 4], &[], true));
    cluster.run(20);
    let held = configurations(&cluster, 1);
    let voting: Vec<_> = held.iter().filter(|held| held.is_voter(NodeId(4))).collect();
    assert_eq!(voting.len(), 2, "the joint configuration and the final one");
    assert!(voting.iter().all(|held| held.incarnation(NodeId(4)) == Incarnation(40)), "{held:?}");
}

#[test]
fn m10_a_leader_that_lost_its_disk_neither_leads_nor_votes() {
    let mut cluster = cluster_of_three();
    cluster.propose(1, "x");
    cluster.settle();
    cluster.wipe(1, 11);
    cluster.run(60);
    let leader = cluster.leaders()[0];
    assert_ne!(leader, 1);
    assert!(cluster.node(1).status().is_replaced);
    assert_eq!(cluster.applied[leader as usize - 1], ["x"]);
    cluster.isolate(leader);
    cluster.run(60);
    assert_eq!(cluster.leaders(), Vec::<u64>::new(), "server 1 votes for nobody");
}

#[test]
fn m10_a_restart_with_the_same_disk_changes_nothing() {
    let mut cluster = cluster_of_three();
    cluster.crash(3, 0);
    cluster.isolate(2);
    cluster.propose(1, "x");
    cluster.run(4);
    assert_eq!(cluster.commit(1), cluster.node(1).status().last_index.0);
    assert_eq!((count_replaced(&cluster, 1, 3), count_replaced(&cluster, 3, 3)), (0, 0));
}

/// The leader remembers the first incarnation of each member until the log records it.
#[test]
fn m10_before_an_incarnation_is_recorded_the_first_disk_that_responds_counts() {
    let mut cluster = new_leader_with_an_unrecorded_learner();
    cluster.step(1, from_disk(40, message(4, 1, 3, heartbeat_response(0))));
    let dropped = Action::Notice(Notice::MessageDropped { from: NodeId(4), reason: PeerFault::OtherIncarnation });
    assert_eq!(cluster.step(1, from_disk(41, message(4, 1, 3, accepted(1)))), [dropped]);
    cluster.settle();
    assert_eq!(recorded(&cluster, 1), [10, 20, 30, 40]);
}

/// A server that lost its disk must not campaign, even if the configuration with its old disk isn't committed.
#[test]
fn m10_a_server_obeys_an_uncommitted_configuration_with_its_old_disk() {
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    let append = message(1, 3, 2, append_entries((0, 0), all_entries(cluster.node(1)), 0));
    let lineage = cluster.node(1).lineage();
    cluster.step(3, Message { lineage, settings: cluster.node(1).settings_digest(), ..append });
    assert_eq!((cluster.log(3), cluster.commit(3), cluster.node(3).status().is_replaced), (vec![1, 2], 0, true));
    cluster.tick(3, 60);
    assert_eq!(cluster.node(3).role(), RoleName::Follower);
}

/// Found on a running cluster: servers without a vote kept redirecting clients to a crashed leader.
#[test]
fn a_server_that_may_not_campaign_forgets_a_silent_leader() {
    let mut cluster = cluster_of_three();
    cluster.step(1, change(&[1, 2], &[3], true));
    cluster.run(9);
    assert_eq!(cluster.node(3).status().leader, Some(NodeId(1)));
    cluster.tick(3, 60);
    let status = cluster.node(3).status();
    assert_eq!((status.role, status.leader), (RoleName::Follower, None));
    cluster.run(6);
    assert_eq!(cluster.node(3).status().leader, Some(NodeId(1)), "it receives heartbeats again");
}

#[test]
fn a_new_member_does_not_report_a_replaced_disk() {
    let mut cluster = started(3, 4);
    cluster.wipe_to_join(4, 41);
    cluster.step(1, change(&[1, 2, 3, 4], &[], true));
    cluster.run(20);
    assert_eq!(recorded(&cluster, 4), [10, 20, 30, 41]);
    assert_eq!(count_replaced(&cluster, 4, 4), 0);
}

#[test]
fn without_incarnations_is_initial_member_has_no_effect() {
    let mut cluster = Cluster::with_config(3, |config| config.is_initial_member = false);
    cluster.elect(1);
    assert!(!cluster.node(1).status().is_replaced);
}

#[test]
fn a_server_with_entries_does_not_record_that_it_has_joined() {
    let mut config = Config::new(NodeId(1));
    config.is_initial_member = false;
    let mut solo = SingleNode::new(config, storage_on(Incarnation(10), 3, &[1], 1));
    solo.step(Event::Tick);
    assert!(!solo.node.storage().hard_state().unwrap().has_joined);
}

/// The disks for which the messages of this step are meant.
fn receiving_disks(cluster: &mut Cluster, id: u64, event: impl Into<Event>) -> Vec<u64> {
    cluster.network.clear();
    cluster.step(id, event);
    cluster.network.iter().map(|message| message.to_incarnation.0).collect()
}

#[test]
fn m10_a_response_names_the_disk_that_has_asked() {
    let mut cluster = cluster_of_three();
    let pre_vote = Body::PreVote(PreVote { next_term: Term(3), last_log_index: LogIndex(99), last_log_term: Term(2) });
    assert_eq!(receiving_disks(&mut cluster, 2, from_disk(31, message(3, 2, 2, pre_vote))), [31]);
}

#[test]
fn m10_a_request_to_the_leader_names_its_disk_and_no_other() {
    let mut cluster = cluster_of_three();
    cluster.step(2, from_disk(30, message(3, 2, 2, vote(false))));
    assert_eq!(receiving_disks(&mut cluster, 2, Event::Forward("x".into())), [10]);
    // Only a faulty server sends a heartbeat in the term of another leader.
    cluster.step(2, from_disk(30, message(3, 2, 2, heartbeat(0))));
    assert_ne!(receiving_disks(&mut cluster, 2, Event::Forward("x".into())), [30]);
}

#[test]
fn m10_a_follower_accepts_a_leader_whose_new_disk_it_has_not_recorded_yet() {
    let mut cluster = cluster_of_three();
    cluster.step(2, from_disk(31, message(3, 2, 3, heartbeat(0))));
    assert_eq!(sent_to(&cluster.step(2, Event::Forward("x".into())), 3).len(), 1);
    assert!(!cluster.notices.contains(&(2, OTHER_DISK)));
}

#[test]
fn m10_a_follower_with_a_leader_does_not_report_the_greeting_of_an_empty_disk() {
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    cluster.run(9);
    assert!(!cluster.notices.contains(&(2, OTHER_DISK)));
}

#[test]
fn m10_a_leader_replaces_the_disk_of_a_learner_at_once_but_not_during_another_change() {
    let replace = |id| Event::ReplaceDisk(NodeId(id), Incarnation(99));
    let mut cluster = started(3, 4);
    assert_eq!(cluster.step(1, replace(4)), [], "no member");
    cluster.step(1, change(&[1, 2, 3], &[4], true));
    assert_eq!(cluster.step(1, replace(4)), [], "the addition is not committed");
    cluster.run(9);
    cluster.step(1, replace(4));
    assert_eq!(recorded(&cluster, 1), [10, 20, 30, 99]);
}

#[test]
fn m10_a_voter_gets_another_disk_only_after_its_vacancy_is_committed() {
    let replace = || Event::ReplaceDisk(NodeId(3), Incarnation(31));
    let mut cluster = cluster_of_three();
    cluster.wipe(3, 31);
    cluster.step(1, replace());
    assert_eq!(recorded(&cluster, 1), [10, 20, Incarnation(30).vacated().0]);
    assert_eq!(cluster.step(1, replace()), []);
    cluster.settle();
    cluster.step(1, replace());
    assert_eq!(recorded(&cluster, 1), [10, 20, 31]);
    assert!(configurations(&cluster, 1).iter().all(|held| held.voters() == [1, 2, 3].map(NodeId)));
}

#[test]
fn m10_a_leader_vacates_no_seat_before_it_commits_an_entry_of_its_term() {
    let replace = || Event::ReplaceDisk(NodeId(3), Incarnation(31));
    let mut cluster = new_leader_with_an_unrecorded_learner();
    assert_eq!(cluster.step(1, replace()), []);
    cluster.settle();
    cluster.step(1, replace());
    assert_eq!(recorded(&cluster, 1), [10, 20, Incarnation(30).vacated().0, 0]);
}

#[test]
fn m10_no_disk_counts_for_a_vacant_seat() {
    let mut cluster = cluster_of_three();
    cluster.isolate(2);
    cluster.step(1, Event::ReplaceDisk(NodeId(3), Incarnation(31)));
    for disk in [30, 31] {
        assert_eq!(cluster.step(1, from_disk(disk, message(3, 1, 2, accepted(3)))), [OTHER_DISK]);
    }
    cluster.run(6);
    assert_eq!((cluster.log(1).len(), cluster.commit(1)), (3, 2));
}

/// A further entry would make the target of the transfer lag behind again.
#[test]
fn m10_a_leader_records_no_incarnation_during_a_leadership_transfer() {
    let mut cluster = started(3, 4);
    cluster.isolate(4);
    cluster.step(1, change(&[1, 2, 3], &[4], true));
    cluster.run(9);
    cluster.step(1, Event::TransferLeadership(NodeId(2)));
    cluster.step(1, from_disk(40, message(4, 1, 2, heartbeat_response(0))));
    assert_eq!(recorded(&cluster, 1), [10, 20, 30, 0]);
}
