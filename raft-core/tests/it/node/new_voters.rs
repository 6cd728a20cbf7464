//! Adding voters whose disks may have been lost or may be unreachable (fault M10). See also `lost_disks.rs`.

use raft_core::error::Refusal;
use raft_core::message::Body;
use raft_core::status::{Notice, RoleName};
use raft_core::storage::Incarnation;
use raft_core::{Action, Event, NodeId};

use crate::support::cluster::{Cluster, all_entries, change, configuration, configurations, started};
use crate::support::messages::{accepted, from_disk, heartbeat_response, message, sent_to};

/// Three voters, and server 4 as a learner that has caught up.
fn with_learner() -> Cluster {
    let mut cluster = started(3, 4);
    cluster.step(1, change(&[1, 2, 3], &[4], false));
    cluster.run(6);
    cluster
}

/// Three voters. A change to `voters` waits, because server 4 is unreachable.
fn waiting_for_server_4(voters: &[u64], catch_up: bool) -> Cluster {
    let mut cluster = started(3, 4);
    cluster.isolate(4);
    cluster.step(1, change(voters, &[], catch_up));
    cluster
}

/// If the leader promoted it, {1,2} would never have a quorum again, although both servers run.
#[test]
fn m10_a_learner_with_a_replaced_disk_is_not_promoted_immediately() {
    let mut cluster = started(1, 2);
    cluster.step(1, change(&[1], &[2], false));
    cluster.run(6);
    assert_eq!(configuration(&cluster, 1).incarnation(NodeId(2)), Incarnation(20));
    cluster.wipe(2, 21);
    cluster.run(20);
    assert!(
        cluster.notices.contains(&(1, Action::Notice(Notice::DiskReplaced { id: NodeId(2) }))),
        "the leader has detected it"
    );
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.run(60);
    assert_eq!(cluster.leaders(), [1], "{:?}", configuration(&cluster, 1));
    // The solution: remove it and add it again.
    cluster.step(1, change(&[1], &[], false));
    cluster.run(6);
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.run(20);
    let now = configuration(&cluster, 1);
    assert_eq!((now.voters().len(), now.incarnation(NodeId(2)), now.is_joint()), (2, Incarnation(21), false));
}

/// Found on a running cluster: one of three servers had lost its disk, and another one was removed by mistake. The
/// change could never be committed.
#[test]
fn m10_a_change_that_needs_a_lost_disk_is_refused() {
    let mut cluster = started(3, 4);
    cluster.wipe(2, 21);
    cluster.run(20);
    let lost = [Action::Notice(Notice::MembershipRefused(Refusal::DiskLost { id: NodeId(2) }))];
    for voters in [&[1, 2][..], &[2], &[2, 3]] {
        assert_eq!(cluster.step(1, change(voters, &[], true)), lost, "{voters:?}");
    }
    // Changes that leave a quorum without it, or remove it, are possible.
    cluster.step(1, change(&[1, 2, 3, 4], &[], true));
    cluster.run(20);
    assert_eq!(configuration(&cluster, 1).voters().len(), 4);
    cluster.step(1, change(&[1, 3], &[], true));
    cluster.run(20);
    assert_eq!(
        (configuration(&cluster, 1).voters(), configuration(&cluster, 1).is_joint()),
        (&[NodeId(1), NodeId(3)][..], false)
    );
}

/// Both disks respond before the change is committed.
#[test]
fn m10_a_delayed_response_of_the_lost_disk_promotes_no_learner() {
    let mut cluster = started(2, 2);
    cluster.step(1, change(&[1], &[], false));
    cluster.run(6);
    assert_eq!(configuration(&cluster, 1).members(), [NodeId(1)]);
    cluster.wipe(2, 21);
    cluster.sync = false;
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.step(1, from_disk(20, message(2, 1, 2, heartbeat_response(0))));
    cluster.step(1, from_disk(21, message(2, 1, 2, heartbeat_response(0))));
    cluster.persist(1, usize::MAX);
    cluster.sync = true;
    cluster.run(60);
    assert_eq!(cluster.leaders(), [1], "{:?}", configuration(&cluster, 1));
}

/// The change appends a joint configuration and the final one.
#[test]
fn promoting_a_known_learner_does_not_wait_for_it() {
    let mut cluster = with_learner();
    let before = configurations(&cluster, 1).len();
    cluster.isolate(4);
    cluster.step(1, change(&[1, 2, 3, 4], &[], false));
    assert!(configuration(&cluster, 1).is_joint());
    cluster.run(10);
    assert_eq!(configurations(&cluster, 1).len() - before, 2);
}

/// The unreachable new voter remains a learner, until another change replaces the first.
#[test]
fn another_change_can_exclude_an_unreachable_new_voter() {
    let mut cluster = started(3, 5);
    cluster.isolate(5);
    cluster.step(1, change(&[1, 2, 3, 4, 5], &[], false));
    cluster.run(30);
    assert_eq!(configuration(&cluster, 1).to_string(), "1,2,3,4, learners 5");
    cluster.step(1, change(&[1, 2, 3, 4], &[], false));
    cluster.run(10);
    let now = configuration(&cluster, 1);
    assert_eq!((now.voters().len(), now.learners().len(), now.is_joint()), (4, 0, false));
    assert_eq!(
        cluster.step(1, change(&[1, 2, 3, 4], &[], false)),
        [Action::Notice(Notice::MembershipRefused(Refusal::Unchanged))]
    );
}

/// With and without `catch_up`.
#[test]
fn a_waiting_change_can_be_replaced() {
    for (first, second) in [(true, false), (false, true)] {
        let mut cluster = waiting_for_server_4(&[1, 2, 3, 4], first);
        cluster.run(6);
        cluster.step(1, change(&[1, 2, 3, 4], &[], second));
        cluster.run(6);
        assert_eq!(configuration(&cluster, 1).voters().len(), 3);
        cluster.reconnect();
        cluster.run(20);
        let now = configuration(&cluster, 1);
        assert_eq!((now.voters().len(), now.incarnation(NodeId(4))), (4, Incarnation(40)), "{first}");
        // The incarnation is recorded only once.
        let entries = all_entries(cluster.node(1)).len();
        cluster.run(50);
        assert_eq!(all_entries(cluster.node(1)).len(), entries);
    }
}

#[test]
fn a_waiting_promotion_can_be_cancelled() {
    let mut cluster = waiting_for_server_4(&[1, 2, 3, 4], false);
    cluster.run(6);
    cluster.step(1, change(&[1, 2, 3], &[4], false));
    cluster.run(6);
    cluster.reconnect();
    cluster.run(20);
    assert_eq!((configuration(&cluster, 1).voters().len(), configuration(&cluster, 1).learners().len()), (3, 1));
}

/// The new voter responds during the transfer.
#[test]
fn a_waiting_promotion_survives_a_failed_leadership_transfer() {
    let mut cluster = waiting_for_server_4(&[1, 2, 3, 4], false);
    cluster.run(6);
    cluster.cut.clear();
    cluster.isolate(3);
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    cluster.step(1, from_disk(40, message(4, 1, 2, heartbeat_response(0))));
    cluster.run(30);
    assert_eq!(cluster.leaders(), [1]);
    assert_eq!(configuration(&cluster, 1).voters().len(), 4, "{}", configuration(&cluster, 1));
}

/// Conformance case 7 (`tests/scripts`), with incarnations.
#[test]
fn a_promoted_learner_votes_before_it_has_the_new_configuration() {
    let mut cluster = started(2, 3);
    cluster.step(1, change(&[1, 2], &[3], false));
    cluster.run(6);
    cluster.cut.extend([(1, 3), (3, 1)]);
    cluster.step(1, change(&[1, 2, 3], &[], false));
    cluster.settle();
    assert!(!configuration(&cluster, 3).is_voter(NodeId(3)) && configuration(&cluster, 2).is_voter(NodeId(3)));
    cluster.reconnect();
    cluster.isolate(1);
    cluster.tick(2, 15);
    cluster.tick(3, 15);
    cluster.network.clear();
    cluster.elect(2);
    cluster.run(6);
    assert!(configuration(&cluster, 3).is_voter(NodeId(3)));
    assert_eq!(cluster.commit(2), cluster.node(2).status().last_index.0);
}

/// Conformance case 8 (`tests/scripts`), with incarnations.
#[test]
fn removing_a_server_commits_earlier_entries() {
    let mut cluster = started(2, 2);
    cluster.step(1, change(&[1], &[], false));
    cluster.propose(1, "x");
    let commit = cluster.commit(1);
    cluster.network.retain(|m| m.to == NodeId(2));
    assert!(commit < cluster.node(1).status().last_index.0);
    cluster.settle();
    cluster.isolate(2);
    cluster.propose(1, "y");
    assert_eq!(cluster.commit(1), cluster.node(1).status().last_index.0);
    assert_eq!((configuration(&cluster, 1).members(), cluster.applied[0].len()), (vec![NodeId(1)], 2));
}

/// Conformance case 9 (`tests/scripts`), with incarnations.
#[test]
fn a_removed_leader_transfers_leadership_after_the_change() {
    let mut cluster = started(3, 3);
    cluster.isolate(3);
    let commit = cluster.commit(1);
    cluster.step(1, change(&[2, 3], &[], false));
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.commit(1)), (vec![1], commit));
    cluster.propose(1, "x");
    cluster.settle();
    assert_eq!(cluster.commit(1), commit);
    cluster.reconnect();
    cluster.run(8);
    assert_ne!(cluster.leaders(), [1]);
    assert_eq!(configuration(&cluster, 2).members(), [NodeId(2), NodeId(3)]);
    cluster.propose(1, "y");
    assert!(matches!(cluster.refusals[..], [Refusal::NotLeader { .. }]));
    cluster.isolate(1);
    cluster.tick(1, 100);
    cluster.step(1, Event::Campaign);
    assert_eq!(cluster.node(1).role(), RoleName::Follower);
    let entries = all_entries(cluster.node(2)).len();
    cluster.run(20);
    assert_eq!(all_entries(cluster.node(2)).len(), entries);
}

/// Conformance case 11 (`tests/scripts`), with incarnations.
#[test]
fn a_leader_can_be_replaced_by_a_new_server_in_one_change() {
    for compacted in [false, true] {
        for catch_up in [false, true] {
            let mut cluster = started(3, 4);
            cluster.propose(1, "a");
            cluster.run(3);
            if compacted {
                cluster.create_snapshot(1);
            }
            cluster.step(1, change(&[2, 3, 4], &[], catch_up));
            cluster.run(30);
            let leader = cluster.leaders()[0];
            assert_ne!(leader, 1);
            assert_eq!(configuration(&cluster, 4).members(), [2, 3, 4].map(NodeId));
            assert_eq!(configuration(&cluster, 4).incarnation(NodeId(4)), Incarnation(40));
            assert_eq!(cluster.applied[3], ["a"]);
            cluster.isolate(1);
            cluster.tick(1, 100);
            cluster.step(1, Event::Campaign);
            assert_eq!(cluster.node(1).role(), RoleName::Follower);
        }
    }
}

/// Conformance case 13 (`tests/scripts`), with incarnations. A new voter that lacks the change remains a learner. Once
/// it votes, it counts as active for an election timeout.
#[test]
fn an_unreachable_new_voter_does_not_depose_the_leader() {
    let mut cluster = started(1, 2);
    cluster.tick(1, 14);
    cluster.isolate(2);
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.tick(1, 100);
    assert_eq!((cluster.leaders(), configuration(&cluster, 1).is_voter(NodeId(2))), (vec![1], false));
    cluster.step(1, from_disk(20, message(2, 1, 2, accepted(cluster.commit(1)))));
    assert!(configuration(&cluster, 1).is_joint(), "{}", configuration(&cluster, 1));
    cluster.tick(1, 14);
    assert_eq!(cluster.leaders(), [1]);
    cluster.tick(1, 1);
    assert_eq!(cluster.leaders(), Vec::<u64>::new());
}

#[test]
fn a_leader_that_becomes_a_learner_and_a_voter_again_keeps_its_incarnation() {
    for catch_up in [false, true] {
        let mut cluster = started(3, 3);
        cluster.step(1, change(&[2, 3], &[1], false));
        cluster.run(20);
        let leader = cluster.leaders()[0];
        assert_ne!(leader, 1);
        assert_eq!(configuration(&cluster, leader).incarnation(NodeId(1)), Incarnation(10));
        cluster.step(leader, change(&[1, 2, 3], &[], catch_up));
        cluster.run(20);
        let now = configuration(&cluster, leader);
        assert_eq!((now.voters().len(), now.incarnation(NodeId(1))), (3, Incarnation(10)));
    }
}

#[test]
fn a_delayed_acknowledgement_of_the_lost_disk_does_not_count_as_caught_up() {
    let mut cluster = started(3, 3);
    cluster.propose(1, "x");
    cluster.run(3);
    let matched = cluster.commit(1);
    cluster.step(1, change(&[1, 2], &[], true));
    cluster.run(6);
    cluster.wipe(3, 31);
    cluster.step(1, change(&[1, 2, 3], &[], true));
    cluster.step(1, from_disk(30, message(3, 1, 2, accepted(matched))));
    cluster.run(40);
    assert!(!configuration(&cluster, 1).is_voter(NodeId(3)), "{:?}", configuration(&cluster, 1));
    // The solution: remove it and add it again.
    cluster.step(1, change(&[1, 2], &[], true));
    cluster.run(10);
    cluster.step(1, change(&[1, 2, 3], &[], true));
    cluster.run(20);
    assert_eq!(configuration(&cluster, 1).incarnation(NodeId(3)), Incarnation(31));
    assert!(configuration(&cluster, 1).is_voter(NodeId(3)));
}

/// A delayed response may come from the lost disk.
#[test]
fn m10_a_new_voter_must_have_acknowledged_the_entry_that_added_it() {
    let mut cluster = started(2, 2);
    cluster.step(1, change(&[1], &[], false));
    cluster.run(6);
    cluster.wipe(2, 21);
    cluster.isolate(2);
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.step(1, from_disk(20, message(2, 1, 2, heartbeat_response(0))));
    cluster.reconnect();
    cluster.run(100);
    assert_eq!((cluster.leaders(), configuration(&cluster, 1).is_voter(NodeId(2))), (vec![1], false));
    // The solution: remove it and add it again.
    cluster.step(1, change(&[1], &[], false));
    cluster.run(6);
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.run(20);
    assert_eq!((configuration(&cluster, 1).is_voter(NodeId(2)), cluster.leaders()), (true, vec![1]));
}

/// The change was possible when it was requested, but no longer is when its new voter responds.
#[test]
fn m10_a_waiting_change_is_not_started_if_a_remaining_voter_loses_its_disk() {
    for catch_up in [false, true] {
        let mut cluster = waiting_for_server_4(&[2, 4], catch_up);
        cluster.run(6);
        cluster.wipe_to_join(2, 21);
        cluster.run(20);
        assert!(
            cluster.notices.contains(&(1, Action::Notice(Notice::DiskReplaced { id: NodeId(2) }))),
            "the leader has detected it"
        );
        cluster.reconnect();
        cluster.run(200);
        assert_eq!(
            (cluster.leaders(), configuration(&cluster, 1).is_joint()),
            (vec![1], false),
            "{:?}",
            configuration(&cluster, 1)
        );
        // The solution: remove the server that lost its disk.
        cluster.step(1, change(&[1, 3, 4], &[], catch_up));
        cluster.run(20);
        assert_eq!(configuration(&cluster, 1).voters(), [1, 3, 4].map(NodeId));
    }
}

/// The recorded disk may have been lost since.
#[test]
fn m10_a_new_leader_waits_for_a_response_of_a_learner_before_it_promotes_it() {
    let mut cluster = started(1, 2);
    cluster.step(1, change(&[1], &[2], false));
    cluster.run(6);
    assert_eq!(configuration(&cluster, 1).incarnation(NodeId(2)), Incarnation(20));
    cluster.wipe_to_join(2, 21);
    cluster.crash(1, 0);
    cluster.step(1, Event::Campaign);
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.run(100);
    assert_eq!((cluster.leaders(), configuration(&cluster, 1).is_voter(NodeId(2))), (vec![1], false));
}

/// The leader would wait for ever.
#[test]
fn m10_promoting_a_learner_that_lost_its_disk_is_refused() {
    let mut cluster = started(3, 3);
    cluster.wipe_to_join(3, 31);
    cluster.run(6);
    cluster.step(1, change(&[1, 2], &[3], false));
    cluster.run(20);
    let lost = [Action::Notice(Notice::MembershipRefused(Refusal::DiskLost { id: NodeId(3) }))];
    assert_eq!(cluster.step(1, change(&[1, 2, 3], &[], false)), lost);
}

#[test]
fn m10_a_waiting_change_keeps_the_incarnations_of_leaving_voters() {
    let mut cluster = waiting_for_server_4(&[1, 2, 4], false);
    cluster.run(6);
    assert_eq!([1, 2, 3].map(|id| configuration(&cluster, 1).incarnation(NodeId(id)).0), [10, 20, 30]);
}

/// Found on a running cluster: one of three servers had crashed and lost its disk, which the leader could not detect.
/// Another one was removed by mistake, and the cluster had no leader again.
#[test]
fn m10_a_change_that_needs_an_unreachable_voter_is_refused() {
    let mut cluster = started(3, 3);
    cluster.isolate(2);
    cluster.run(20);
    let silent = [Action::Notice(Notice::MembershipRefused(Refusal::VoterUnreachable { id: NodeId(2) }))];
    for voters in [&[1, 2][..], &[2, 3], &[2]] {
        assert_eq!(cluster.step(1, change(voters, &[], true)), silent, "{voters:?}");
    }
    cluster.reconnect();
    cluster.run(3);
    // A closed connection counts immediately.
    cluster.step(1, Event::Unreachable(NodeId(2)));
    assert_eq!(cluster.step(1, change(&[1, 2], &[], true)), silent);
    cluster.run(3);
    cluster.step(1, change(&[1, 2], &[], true));
    cluster.run(20);
    assert_eq!(configuration(&cluster, 1).members(), [1, 2].map(NodeId));
}

#[test]
fn m10_a_waiting_change_starts_only_when_all_voters_that_it_needs_are_reachable() {
    for catch_up in [false, true] {
        let mut cluster = waiting_for_server_4(&[2, 4], catch_up);
        cluster.reconnect();
        cluster.isolate(2);
        cluster.step(1, Event::Unreachable(NodeId(2)));
        cluster.run(20);
        assert_eq!(cluster.node(4).status().last_index, cluster.node(1).status().last_index, "it has caught up");
        assert!(!configuration(&cluster, 1).is_voter(NodeId(4)), "{catch_up}: {}", configuration(&cluster, 1));
        cluster.reconnect();
        cluster.run(30);
        let leader = cluster.leaders()[0];
        assert_eq!(configuration(&cluster, leader).members(), [2, 4].map(NodeId), "{catch_up}");
    }
}

/// The lost disk acknowledged only entries from before the learner was added.
#[test]
fn m10_a_delayed_response_does_not_promote_an_existing_learner() {
    let mut cluster = started(2, 2);
    cluster.step(1, change(&[1], &[], false));
    cluster.run(6);
    cluster.wipe_to_join(2, 21);
    cluster.isolate(2);
    cluster.step(1, change(&[1], &[2], false));
    cluster.run(2);
    cluster.step(1, from_disk(20, message(2, 1, 2, heartbeat_response(0))));
    cluster.step(1, change(&[1, 2], &[], false));
    cluster.reconnect();
    cluster.run(200);
    assert_eq!((cluster.leaders(), configuration(&cluster, 1).is_joint()), (vec![1], false));
}

/// One new voter has caught up, but fails before the other one has.
#[test]
fn m10_a_change_does_not_start_if_a_new_voter_became_unreachable() {
    for catch_up in [false, true] {
        let mut cluster = started(3, 5);
        cluster.isolate(5);
        cluster.step(1, change(&[4, 5], &[], catch_up));
        cluster.run(10);
        assert_eq!(cluster.node(4).status().last_index, cluster.node(1).status().last_index);
        cluster.reconnect();
        cluster.isolate(4);
        cluster.cut.extend([(1, 5), (5, 1)]);
        cluster.wipe_to_join(4, 41);
        cluster.run(100);
        assert_eq!(cluster.leaders(), [1]);
        cluster.cut.retain(|ends| *ends != (1, 5) && *ends != (5, 1));
        cluster.run(30);
        cluster.reconnect();
        cluster.run(200);
        assert_eq!((cluster.leaders(), configuration(&cluster, 1).is_joint()), (vec![1], false), "{catch_up}");
    }
}

/// The change was waiting for an unreachable old voter.
#[test]
fn m10_a_change_does_not_start_if_a_new_voter_lost_its_disk_meanwhile() {
    for catch_up in [false, true] {
        let mut cluster = waiting_for_server_4(&[2, 4], catch_up);
        cluster.reconnect();
        cluster.isolate(2);
        cluster.step(1, Event::Unreachable(NodeId(2)));
        cluster.run(20);
        cluster.isolate(4);
        cluster.wipe_to_join(4, 41);
        cluster.run(100);
        cluster.reconnect();
        cluster.isolate(4);
        cluster.run(30);
        cluster.reconnect();
        cluster.run(200);
        assert_eq!((cluster.leaders(), configuration(&cluster, 1).is_joint()), (vec![1], false), "{catch_up}");
    }
}

#[test]
fn m10_a_refusal_names_the_server_that_prevents_the_change() {
    let mut cluster = started(5, 5);
    cluster.wipe_to_join(2, 21);
    cluster.run(6);
    cluster.isolate(3);
    cluster.run(16);
    let refused = |cluster: &mut Cluster, voters: &[u64]| cluster.step(1, change(voters, &[], true));
    let lost = [Action::Notice(Notice::MembershipRefused(Refusal::DiskLost { id: NodeId(2) }))];
    assert_eq!(refused(&mut cluster, &[1, 2, 3, 4]), lost, "it responds, but with another disk");
    let silent = [Action::Notice(Notice::MembershipRefused(Refusal::VoterUnreachable { id: NodeId(3) }))];
    assert_eq!(refused(&mut cluster, &[1, 3]), silent);
}

#[test]
fn a_voter_is_unreachable_after_an_election_timeout() {
    for (ticks, is_silent) in [(14, false), (15, true)] {
        let mut cluster = started(3, 3);
        cluster.step(1, from_disk(20, message(2, 1, 2, heartbeat_response(0))));
        cluster.isolate(2);
        cluster.run(ticks);
        let actions = cluster.step(1, change(&[1, 2], &[], true));
        let silent = [Action::Notice(Notice::MembershipRefused(Refusal::VoterUnreachable { id: NodeId(2) }))];
        assert_eq!(actions == silent, is_silent, "{ticks}: {actions:?}");
    }
}

/// All entries are replicated, so no acknowledgement will arrive.
#[test]
fn a_heartbeat_response_can_start_a_waiting_change() {
    let mut cluster = with_learner();
    cluster.isolate(4);
    cluster.step(1, change(&[2, 4], &[], true));
    cluster.run(3);
    cluster.isolate(2);
    cluster.run(20);
    cluster.reconnect();
    cluster.isolate(2);
    cluster.run(6);
    let last = |cluster: &Cluster, id| cluster.node(id).status().last_index;
    assert_eq!([2, 4].map(|id| last(&cluster, id)), [last(&cluster, 1); 2]);
    assert!(!configuration(&cluster, 1).is_voter(NodeId(4)));
    cluster.reconnect();
    cluster.run(30);
    let leader = cluster.leaders()[0];
    assert_eq!(configuration(&cluster, leader).members(), [2, 4].map(NodeId));
}

/// Its entry would follow the last entry of the target, and the transfer would fail.
#[test]
fn a_waiting_change_does_not_start_during_a_leadership_transfer() {
    let mut cluster = with_learner();
    cluster.isolate(4);
    cluster.step(1, change(&[2, 4], &[], true));
    cluster.run(3);
    cluster.step(1, Event::Unreachable(NodeId(2)));
    cluster.reconnect();
    cluster.isolate(2);
    cluster.run(6);
    assert_eq!(cluster.node(4).status().last_index, cluster.node(1).status().last_index);
    cluster.reconnect();
    let actions = cluster.step(1, Event::TransferLeadership(NodeId(2)));
    assert!(sent_to(&actions, 2).contains(&Body::TimeoutNow));
    cluster.network.clear();
    cluster.step(1, from_disk(20, message(2, 1, 2, heartbeat_response(0))));
    assert!(!configuration(&cluster, 1).is_joint());
}
