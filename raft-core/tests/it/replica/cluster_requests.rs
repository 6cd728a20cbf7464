//! Membership requests, removal and rejoin.

use raft_core::config::MembershipChange;
use raft_core::error::{InitRefusal, Obstacle, PeerFault, Refusal, RejoinDelay, StartError};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Limits, Outcome, RequestId};
use raft_core::status::{MemberRole, Notice, Readiness, RoleName};
use raft_core::storage::{FormerMembership, Incarnation, LineageId};
use raft_core::{Config, Configuration, MemStorage, Message, NodeId, Replica, Storage as _, Term};

use crate::support::messages::{heartbeat_response, message};
use crate::support::servers::{Servers, add, address, empty_storage, transfer};
use crate::support::sum::Sum;

fn add_learner(id: u64) -> ClusterRequest {
    ClusterRequest::AddLearner { id: NodeId(id), address: address(id) }
}

fn remove(id: u64) -> ClusterRequest {
    ClusterRequest::Remove { id: NodeId(id) }
}

fn set_voters(voters: &[u64]) -> ClusterRequest {
    let addresses = voters.iter().map(|id| (NodeId(*id), address(*id))).collect();
    let voters = voters.iter().copied().map(NodeId).collect();
    ClusterRequest::SetMembers(MembershipChange { voters, learners: Vec::new(), catch_up: true, addresses })
}

#[test]
fn each_request_works_on_any_server_although_messages_are_lost_and_duplicated() {
    for (origin, is_unreliable) in [(1, false), (2, false), (2, true)] {
        let mut servers = Servers::new();
        servers.is_unreliable = is_unreliable;
        [4, 5].into_iter().for_each(|id| servers.join(id));
        for (change, members) in [
            (add(4), "1,2,3,4"),
            (add_learner(5), "1,2,3,4, learners 5"),
            (ClusterRequest::Promote { id: NodeId(5) }, "1,2,3,4,5"),
            (add_learner(4), "1,2,3,5, learners 4"),
            (remove(4), "1,2,3,5"),
            (set_voters(&[1, 2, 4, 5]), "1,2,4,5"),
        ] {
            assert_eq!(servers.call(origin, change), Outcome::Done);
            assert_eq!((servers.members(origin), servers[origin].status().is_changing), (members.into(), false));
        }
        assert_eq!(servers.call(origin, transfer(Some(5))), Outcome::Done);
        assert_eq!(servers[origin].status().leader, Some(NodeId(5)));
        assert_eq!(servers.call(origin, transfer(None)), Outcome::Done);
        assert_ne!(servers.leader(), 5);
    }
}

#[test]
fn an_impossible_request_is_refused_with_its_reason() {
    let mut servers = Servers::new();
    assert_eq!(servers.call(2, add(3)), Outcome::Done, "it records the address");
    for (change, reason) in [
        (add(3), Refusal::Unchanged),
        (set_voters(&[]), Refusal::EmptyVoters),
        (remove(9), Refusal::NoMember { id: NodeId(9) }),
        (ClusterRequest::Promote { id: NodeId(9) }, Refusal::NoMember { id: NodeId(9) }),
        (ClusterRequest::AddVoter { id: NodeId(9), address: address(1) }, Refusal::AddressTaken { holder: NodeId(1) }),
        (transfer(Some(9)), Refusal::NotVoter { id: NodeId(9) }),
    ] {
        assert_eq!(servers.call(2, change), Outcome::Refused(reason));
    }
}

#[test]
fn an_addition_continues_after_a_compaction_and_a_failover() {
    let mut servers = Servers::new();
    let request = servers.request(2, add(4));
    servers.run(10);
    servers.increment(1, 3);
    compact(&mut servers);
    servers.run(5);
    assert_eq!(servers.role(1, 4), Some(MemberRole::CatchingUp));
    servers.stop(1);
    servers.join(4);
    assert_eq!((servers.outcome(request), servers.members(2)), (Outcome::Done, "1,2,3,4".into()));
}

#[test]
fn a_list_of_members_is_not_set_again_after_a_failover() {
    let mut servers = Servers::new();
    let request = servers.request(2, set_voters(&[2, 3, 4]));
    servers.run(10);
    servers.stop(1);
    servers.join(4);
    assert_eq!((servers.outcome(request), servers.members(2)), (Outcome::Unknown, "1,2,3, learners 4".into()));
}

#[test]
fn other_changes_do_not_cancel_an_addition() {
    let mut servers = Servers::new();
    let requests = [servers.request(1, add(4)), servers.request(2, add(5))];
    servers.run(20);
    assert_eq!(servers.call(2, remove(1)), Outcome::Refused(Refusal::PendingVoter { id: NodeId(4) }));
    assert_eq!(servers.call(2, remove(3)), Outcome::Done);
    assert_eq!([4, 5].map(|id| servers.role(1, id)), [Some(MemberRole::CatchingUp); 2]);
    [4, 5].into_iter().for_each(|id| servers.join(id));
    assert_eq!(requests.map(|request| servers.outcome(request)), [Outcome::Done, Outcome::Done]);
    assert_eq!(servers.members(2), "1,2,4,5");
}

#[test]
fn a8_a_new_server_that_is_down_blocks_no_other_addition() {
    for (healthy, down) in [(4, 5), (5, 4)] {
        let mut servers = Servers::new();
        let requests = [4, 5].map(|id| servers.request(2, add(id)));
        servers.run(20);
        for (id, members) in [(healthy, format!("1,2,3,{healthy}, learners {down}")), (down, "1,2,3,4,5".into())] {
            servers.join(id);
            assert_eq!((servers.outcome(requests[id as usize - 4]), servers.members(2)), (Outcome::Done, members));
        }
    }
}

#[test]
fn a_delayed_copy_does_not_undo_a_later_change() {
    let mut servers = Servers::new();
    servers.join(4);
    for change in [add(4), remove(4), add_learner(4), transfer(Some(3)), transfer(Some(1))] {
        assert_eq!(servers.call(2, change), Outcome::Done);
    }
    let before = servers[1].status();
    for message in std::mem::take(&mut servers.sent) {
        servers.deliver(message);
        servers.run(1);
    }
    let after = servers[1].status();
    assert_eq!((after.term, after.last_index), (before.term, before.last_index));
}

/// Requests a change on server 2, which receives the leader's version, but no later response.
fn request_without_responses(servers: &mut Servers, change: ClusterRequest) -> RequestId {
    let request = servers.request(2, change);
    for from in [2, 1] {
        servers[from].transport_mut().split_off(0).into_iter().for_each(|sent| servers.deliver(sent));
    }
    servers.deaf.push(2);
    request
}

#[test]
fn a_retry_does_not_undo_a_later_change() {
    let mut servers = Servers::new();
    let request = request_without_responses(&mut servers, add(4));
    servers.run(5);
    assert_eq!(servers.call(3, remove(4)), Outcome::Done);
    servers.deaf.clear();
    assert_eq!((servers.outcome(request), servers.members(1)), (Outcome::Unknown, "1,2,3".into()));
}

/// Begins with the learner 4, and makes both changes. The origin of the first one doesn't learn that it has begun.
fn overtaken(first: ClusterRequest, later: ClusterRequest) -> (Servers, RequestId) {
    let mut servers = Servers::new();
    servers.join(4);
    assert_eq!(servers.call(1, add_learner(4)), Outcome::Done);
    let request = request_without_responses(&mut servers, first);
    servers.run(20);
    assert_ne!(servers.members(1), "1,2,3, learners 4");
    assert_eq!(servers.call(1, later), Outcome::Done);
    (servers, request)
}

fn compact(servers: &mut Servers) {
    servers.running.values_mut().for_each(|server| server.create_snapshot());
    servers.settle();
}

#[test]
fn a_retry_does_not_undo_a_demotion_after_a_compaction_and_a_failover() {
    let (mut servers, request) = overtaken(ClusterRequest::Promote { id: NodeId(4) }, add_learner(4));
    compact(&mut servers);
    assert_eq!(servers.call(1, transfer(Some(3))), Outcome::Done);
    servers.deaf.clear();
    assert_eq!((servers.outcome(request), servers.members(3)), (Outcome::Unknown, "1,2,3, learners 4".into()));
}

#[test]
fn no_kind_of_retry_undoes_a_later_change_whether_or_not_the_log_still_has_it() {
    for is_compacted in [false, true] {
        for (first, later) in [
            (remove(4), add_learner(4)),
            (ClusterRequest::Promote { id: NodeId(4) }, add_learner(4)),
            (add_learner(3), add(3)),
        ] {
            let (mut servers, request) = overtaken(first, later);
            if is_compacted {
                compact(&mut servers);
            }
            servers.deaf.clear();
            assert_eq!((servers.outcome(request), servers.members(1)), (Outcome::Unknown, "1,2,3, learners 4".into()));
        }
    }
}

#[test]
fn a_retry_does_not_undo_a_removal_that_the_next_leader_has_compacted() {
    let (mut servers, request) = overtaken(add(4), remove(4));
    compact(&mut servers);
    assert_eq!(servers.call(1, transfer(Some(3))), Outcome::Done);
    servers.deaf.clear();
    assert_eq!((servers.outcome(request), servers.members(3)), (Outcome::Unknown, "1,2,3".into()));
}

/// Server 1 begins a change while it's cut off, and its callers give up. The next leader lacks that change.
fn lose_change(servers: &mut Servers, change: ClusterRequest) {
    servers.cut = Some(1);
    servers.request(1, change);
    servers.settle();
    assert_ne!(servers[1].node().configuration(), servers[2].node().configuration());
    servers[1].cancel(|_| true);
    servers.run_only(&[2, 3], 60);
    servers.cut = None;
    servers.converge();
}

#[test]
fn a_leader_does_not_resume_an_addition_that_it_has_deferred_in_an_earlier_term() {
    let mut servers = Servers::new();
    servers.request(1, add(4));
    servers.run(20);
    lose_change(&mut servers, add_learner(5));
    assert_eq!([remove(4), transfer(Some(1))].map(|change| servers.call(2, change)), [Outcome::Done, Outcome::Done]);
    servers.run(20);
    assert_eq!(servers.members(1), "1,2,3");
}

fn move_3() -> ClusterRequest {
    ClusterRequest::AddVoter { id: NodeId(3), address: "moved".into() }
}

fn address_of_3(servers: &Servers, on: u64) -> String {
    servers[on].peers()[&NodeId(3)].address.clone()
}

#[test]
fn m11_an_added_address_replaces_the_listed_one_also_after_a_restart() {
    let mut servers = Servers::new();
    servers.stop(3);
    assert_eq!(servers.call(1, move_3()), Outcome::Done);
    servers.converge();
    assert_eq!([1, 2].map(|on| address_of_3(&servers, on)), ["moved"; 2]);
    servers.restart(2);
    assert_eq!(address_of_3(&servers, 2), "moved");
}

#[test]
fn m11_a_retry_does_not_undo_a_later_change_of_a_voters_address() {
    let mut servers = Servers::new();
    let request = request_without_responses(&mut servers, move_3());
    servers.run(5);
    assert_eq!(address_of_3(&servers, 1), "moved");
    assert_eq!(servers.call(1, add(3)), Outcome::Done);
    servers.deaf.clear();
    assert_eq!((servers.outcome(request), address_of_3(&servers, 1)), (Outcome::Unknown, address(3)));
}

#[test]
fn m11_an_address_that_was_never_committed_is_forgotten() {
    let mut servers = Servers::new();
    lose_change(&mut servers, move_3());
    assert_eq!(address_of_3(&servers, 1), address(3));
}

#[test]
fn a_removal_is_not_done_before_it_is_committed() {
    let mut servers = Servers::new();
    servers.is_lost = |message| matches!(message.body, Body::AppendEntries(_));
    let request = servers.request(2, remove(3));
    servers.run(100);
    assert_eq!(servers.outcomes.get(&request), None);
    servers.is_lost = |_| false;
    assert_eq!((servers.outcome(request), servers.members(2)), (Outcome::Done, "1,2".into()));
}

#[test]
fn a_transfer_to_any_voter_is_not_done_while_the_leader_stays() {
    let mut servers = Servers::new();
    servers.is_lost = |message| matches!(message.body, Body::TimeoutNow);
    assert_eq!((servers.call(2, transfer(None)), servers.leader()), (Outcome::Unknown, 1));
}

#[test]
fn cancelling_a_request_ends_no_other() {
    let mut servers = Servers::new();
    let [cancelled, kept] = [4, 5].map(|id| servers.request(2, add(id)));
    servers[2].cancel(|request| request == cancelled);
    servers.join(5);
    assert_eq!((servers.outcome(kept), servers.members(2)), (Outcome::Done, "1,2,3,5".into()));
}

#[test]
fn a_cancelled_request_is_refused_only_if_it_has_not_begun() {
    let mut servers = Servers::new();
    let begun = servers.request(2, add(4));
    servers.run(5);
    servers.stop(1);
    let waiting = servers.request(2, remove(3));
    servers[2].cancel(|_| true);
    let no_leader = Outcome::Refused(Refusal::NotLeader { leader: None });
    let silent = Outcome::Blocked(Obstacle::Silent { id: NodeId(4), address: address(4) }.into());
    assert_eq!([begun, waiting].map(|request| servers.outcome(request)), [silent, no_leader]);
}

#[test]
fn an_addition_still_learns_its_obstacle_after_later_writes() {
    let mut servers = Servers::new();
    servers.join(4);
    servers.is_lost = |message| message.to == NodeId(4) && message.carries_data();
    let request = servers.request(2, add(4));
    servers.run(10);
    servers.increment(1, 3);
    servers.run(10);
    servers.stop(4);
    servers.run(100);
    servers[2].cancel(|_| true);
    let silent = Obstacle::Silent { id: NodeId(4), address: address(4) };
    assert_eq!(servers.outcome(request), Outcome::Blocked(silent.into()));
}

#[test]
fn a_transfer_to_a_stopped_server_is_not_repeated() {
    let mut servers = Servers::new();
    servers.stop(3);
    assert_eq!(servers.call(2, transfer(Some(3))), Outcome::Unknown);
    assert_eq!(servers.count(1, &Notice::TransferAborted { target: NodeId(3) }), 1);
}

#[test]
fn a_server_joins_after_all_initial_members_have_removed_themselves() {
    let mut servers = Servers::new();
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        servers.join(new);
        assert_eq!([add(new), remove(old)].map(|change| servers.call(old, change)), [Outcome::Done, Outcome::Done]);
        servers.stop(old);
    }
    servers.join(7);
    assert_eq!((servers.call(4, add(7)), servers.members(7)), (Outcome::Done, "4,5,6,7".into()));
    servers.run(300);
    let peers: Vec<_> = servers[7].peers().into_iter().map(|(id, peer)| (id.0, peer.address)).collect();
    assert_eq!(peers, [4, 5, 6].map(|id| (id, address(id))));
}

#[test]
fn a_removed_server_stops_unless_it_is_added_again() {
    let mut servers = Servers::new();
    servers.join(4);
    assert_eq!([remove(2), remove(3)].map(|change| servers.call(1, change)), [Outcome::Done, Outcome::Done]);
    servers.run_until(|servers| [2, 3].map(|id| servers.count(id, &Notice::Removed)) == [1, 1]);
    assert_eq!(servers.call(3, add(4)), Outcome::Refused(Refusal::NoMember { id: NodeId(3) }));
    assert_eq!(servers.call(1, add(2)), Outcome::Done);
    servers.run(400);
    assert!(!servers[3].is_removed());
    servers.run(200);
    assert_eq!([1, 2, 3, 4].map(|id| servers[id].is_removed()), [false, false, true, false]);
}

/// Whether this message tells a server that it's no member.
fn denies_membership(message: &Message) -> bool {
    message.to_string().contains("NoMember")
}

#[test]
fn m7_a_server_that_was_added_again_may_not_be_deleted_although_it_lacks_that_entry() {
    let mut servers = Servers::new();
    assert_eq!(servers.call(1, remove(3)), Outcome::Done);
    servers.run_until(|servers| servers[3].loop_status().may_be_deleted);
    let late = servers.sent.iter().find(|message| denies_membership(message)).unwrap().clone();

    servers.is_lost = |message| message.to == NodeId(3) && matches!(message.body, Body::AppendEntries(_));
    assert_eq!(servers.call(1, add_learner(3)), Outcome::Done);
    servers.run(200);
    assert_eq!((servers.role(3, 3), servers[3].loop_status().may_be_deleted), (None, false));
    servers.deliver(late);
    assert!(!servers[3].loop_status().may_be_deleted, "the response belongs to an earlier check");
}

#[test]
fn m7_a_deposed_leader_cannot_confirm_the_removal_of_a_server_that_was_added_later() {
    let mut servers = Servers::new();
    let paused = servers.running.remove(&1).unwrap();
    servers.join(4);
    assert_eq!(servers.call(2, add(4)), Outcome::Done);
    servers.converge();
    (2..=3).for_each(|id| drop(servers.stop(id)));
    servers.running.insert(1, paused);
    // A greeting would show server 1 that it lags.
    servers.is_lost = |message| message.body.is_greeting();
    servers.run_only(&[4], 300);
    assert!(servers.sent.iter().any(denies_membership));
    assert_eq!((servers.count(4, &Notice::Removed), servers[4].loop_status().may_be_deleted), (0, false));
}

#[test]
fn m10_a_server_rejoins_after_a_reset_and_finds_a_leader_that_is_not_in_its_list() {
    let mut servers = Servers::new();
    servers.join(4);
    assert_eq!([add(4), transfer(Some(4))].map(|change| servers.call(1, change)), [Outcome::Done, Outcome::Done]);
    servers.reset(3, true);
    servers.run_until(|servers| !servers[3].is_rejoining());
    let disk = servers[3].storage_mut().incarnation();
    assert_eq!(servers[4].node().configuration().incarnation(NodeId(3)), disk);
    assert_eq!((servers.role(4, 3), servers.count(3, &Notice::Rejoined)), (Some(MemberRole::Voter), 1));
    assert_eq!(servers.count(3, &Notice::DiskReplaced { id: NodeId(3) }), 0);
}

#[test]
fn m10_a_learner_rejoins_as_a_learner() {
    let mut servers = Servers::new();
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id: NodeId(3), address: address(3) }), Outcome::Done);
    servers.reset(3, false);
    servers.run_until(|servers| !servers[3].is_rejoining());
    servers.run(50);
    assert_eq!([1, 3].map(|on| servers.role(on, 3)), [Some(MemberRole::Learner); 2]);
}

/// Resets server 3, turns it off at once, and removes it. Returns a function that boots it again.
fn remove_during_reset(servers: &mut Servers) -> impl FnOnce(&mut Servers) + use<> {
    servers.reset(3, true);
    let former = servers[3].former_membership();
    let disk = servers.stop(3);
    assert_eq!(servers.call(1, remove(3)), Outcome::Done);
    move |servers| servers.start(3, Some(disk), |config| config.rejoin = former)
}

#[test]
fn m10_a_server_that_is_removed_during_its_reset_stays_out() {
    let mut servers = Servers::new();
    let boot = remove_during_reset(&mut servers);
    boot(&mut servers);
    servers.run(300);
    assert_eq!((servers.members(1).as_str(), servers.count(3, &Notice::RejoinCancelled)), ("1,2", 1));
}

#[test]
fn m10_a_server_that_is_added_again_during_its_reset_keeps_the_new_role() {
    let mut servers = Servers::new();
    let boot = remove_during_reset(&mut servers);
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id: NodeId(3), address: address(3) }), Outcome::Done);
    boot(&mut servers);
    servers.run(300);
    assert_eq!((servers.role(3, 3), servers[3].is_rejoining()), (Some(MemberRole::Learner), false));
}

#[test]
fn m10_a_reset_server_does_not_displace_its_silent_replacement() {
    let mut servers = Servers::new();
    let boot = remove_during_reset(&mut servers);
    servers.join(3);
    assert_eq!(servers.call(1, add(3)), Outcome::Done);
    let members = servers[1].node().configuration().clone();
    servers.stop(3);
    boot(&mut servers);
    servers.run(300);
    assert_eq!(*servers[1].node().configuration(), members);
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(RejoinDelay::OtherDisk)), 1);
}

#[test]
fn m10_an_empty_disk_waits_if_the_transport_cannot_confirm_its_address() {
    let mut servers = Servers::new();
    let members = servers[1].node().configuration().clone();
    servers.join(3);
    servers.run(600);
    assert_eq!(*servers[1].node().configuration(), members);
    assert_eq!(servers.count(3, &Notice::RejoinDelayed(RejoinDelay::AddressUnconfirmed)), 1);
}

#[test]
fn m10_a_member_that_has_lost_its_disk_cannot_just_be_added_again() {
    let mut servers = Servers::new();
    servers.join(3);
    servers.run(100);
    assert_eq!([1, 2, 3].map(|id| servers.role(1, id) == Some(MemberRole::Replaced)), [false, false, true]);
    assert_eq!(servers.call(2, add(3)), Outcome::Refused(Refusal::DiskLost { id: NodeId(3) }));
}

#[test]
fn m12_an_empty_server_adopts_the_lineage_from_the_address_of_a_member_with_data() {
    let mut old = Servers::new();
    // A server that campaigns announces its address.
    old.cut = Some(3);
    old.run(60);
    let address = old.sent.iter().rfind(|message| (message.from.0, message.to.0) == (3, 1)).unwrap();

    let mut wiped = Servers::stopped(|_| Sum::default());
    wiped.start(1, Some(empty_storage(11)), |_| ());
    assert!(!wiped[1].node().lineage().is_known());
    wiped.deliver(address.clone());
    assert_eq!(wiped[1].node().lineage(), old[3].node().lineage());
}

#[test]
fn m13_a_server_does_not_rejoin_another_lineage() {
    let mut servers = Servers::new();
    let members = servers.members(1);
    let former = FormerMembership { lineage: LineageId(7), was_voter: true, disk: Incarnation(3), was_reset: true };
    servers.start(3, None, |config| config.rejoin = Some(former));
    servers.run(300);
    let status = servers[3].status();
    assert_eq!((status.lineage, status.last_index.0, status.refused.len()), (former.lineage, 0, 2));
    assert_eq!((servers.members(1), servers[3].is_rejoining()), (members, true));
}

#[test]
fn n10_a_server_whose_storage_has_another_hash_chain_is_refused() {
    let mut servers = Servers::new();
    let chained = empty_storage(9).with_hash_chain(|previous, _| *previous);
    servers.start(3, Some(chained), |config| config.is_initial_member = false);
    servers.run(20);
    let (_, mismatch) = servers[3].status().refused.remove(0);
    assert!(mismatch.to_string().contains("hash chain"), "{mismatch}");
}

#[test]
fn m10_an_old_machine_stops_only_while_its_replacement_responds() {
    let mut servers = Servers::new();
    let old_disk = servers.stop(3);
    assert_eq!(servers.call(1, remove(3)), Outcome::Done);
    servers.join(3);
    assert_eq!(servers.call(1, add(3)), Outcome::Done);
    servers.stop(3);
    servers.start(3, Some(old_disk), |_| ());
    servers.run(1000);
    assert!(!servers[3].is_replaced() && !servers[3].is_removed());
    assert_eq!(servers.role(1, 3), Some(MemberRole::Voter), "its greetings report no lost disk");
}

/// Resets server 3, and returns a response of its lost disk that the leader has not received.
fn reset_with_late_response(servers: &mut Servers) -> Message {
    servers.is_lost = |message| message.from == NodeId(3) && matches!(message.body, Body::HeartbeatResponse(_));
    servers.run(5);
    servers.is_lost = |_| false;
    servers.reset(3, true);
    servers.undelivered.pop_back().unwrap()
}

#[test]
fn m10_late_responses_of_a_lost_disk_do_not_stop_the_new_one() {
    let mut servers = Servers::new();
    let late = reset_with_late_response(&mut servers);
    for _ in 0..1000 {
        servers.deliver(late.clone());
        servers.run(1);
        assert!(!servers[3].is_removed());
    }
    assert!(servers[3].is_rejoining(), "the leader replaces no disk that responds");
    servers.run_until(|servers| !servers[3].is_rejoining());
}

/// Resets server 3, and runs until a late response of its lost disk makes it count as replaced. Returns that response.
fn replaced_by_late_response() -> (Servers, Message) {
    let mut servers = Servers::new();
    let late = reset_with_late_response(&mut servers);
    // The leader challenges the lost disk at the first request of the new one. That request is delayed, so that the
    // challenge has not failed yet when the new disk asks whether it is a member.
    servers.is_lost = |message| message.from == NodeId(3);
    for _ in 0..80 {
        servers.deliver(late.clone());
        servers.run(1);
    }
    servers.is_lost = |_| false;
    for _ in 0..60 {
        servers.deliver(late.clone());
        servers.run(1);
        if servers[3].is_replaced() {
            break;
        }
    }
    assert!(servers[3].is_replaced());
    (servers, late)
}

#[test]
fn m10_a_reset_server_no_longer_counts_as_replaced_once_the_lost_disk_fails_its_challenge() {
    let (mut servers, late) = replaced_by_late_response();
    for _ in 0..120 {
        servers.deliver(late.clone());
        servers.run(1);
    }
    assert_eq!((servers[3].is_rejoining(), servers[3].is_replaced()), (true, false));
}

#[test]
fn m10_a_reset_server_whose_request_succeeds_no_longer_counts_as_replaced() {
    let (mut servers, _) = replaced_by_late_response();
    // Without entries, only the outcome of its requests can correct the server before its next check, in 105 ticks.
    servers.is_lost = |message| message.to == NodeId(3) && matches!(message.body, Body::AppendEntries(_));
    servers.run(90);
    assert!(!servers[3].is_replaced());
}

#[test]
fn m10_a_leader_answers_the_reads_of_a_former_leader_that_was_replaced() {
    let mut servers = Servers::new();
    assert_eq!(servers.call(1, transfer(Some(2))), Outcome::Done);
    servers.stop(1);
    assert_eq!(servers.call(2, remove(1)), Outcome::Done);
    servers.join(1);
    assert_eq!(servers.call(2, add(1)), Outcome::Done);
    // The leader then responds when server 3 has confirmed its leadership, not when it handles a message of server 1.
    servers.is_lost = |message| message.from == NodeId(1) && matches!(message.body, Body::HeartbeatResponse(_));
    servers.run_until(|servers| servers[1].readiness() == Readiness::Ready);
}

#[test]
fn m7_a_server_that_is_removed_before_it_was_ready_refuses_writes() {
    let mut servers = Servers::new();
    servers.restart(3);
    servers.run_until(|servers| servers[3].node().leader().is_some());
    servers.write(3, &[1]);
    assert_ne!(servers[3].readiness(), Readiness::Ready);
    servers.request(1, remove(3));
    servers.settle();
    assert_eq!(servers.write(3, &[1]), Outcome::Refused(Refusal::Unavailable(Readiness::NoMember)));
}

#[test]
fn m7_a_server_forwards_no_write_while_it_applies_its_removal() {
    let mut servers = Servers::new();
    servers.write(3, &[1]);
    servers.request(1, remove(3));
    for message in servers.withhold(|message| message.to == NodeId(3)) {
        servers.deliver(message);
    }
    servers[3].poll();
    let removal = servers[3].take_task().unwrap();
    let write = servers.submit(3, &[1]);
    servers[3].poll();
    let applied = removal.run(&mut |request| servers[3].serve(request));
    servers[3].finish_task(applied);
    assert_eq!(servers.outcome(write), Outcome::Refused(Refusal::Unavailable(Readiness::NoMember)));
}

#[test]
fn n10_a_follower_no_longer_reports_a_refused_server_after_it_was_added_again() {
    let mut servers = Servers::new();
    let storage = servers.stop(3);
    servers.start(3, Some(storage), |config| config.shared_settings.set("colour", "red"));
    servers.run(40);
    assert_eq!(servers[2].status().refused.len(), 1);
    servers.stop(3);
    assert_eq!(servers.call(1, remove(3)), Outcome::Done);
    servers.start(3, None, |config| {
        config.is_initial_member = false;
        config.addresses = [(NodeId(3), address(3))].into();
    });
    assert_eq!(servers.call(2, add(3)), Outcome::Done);
    assert_eq!(servers[2].status().refused, []);
}

#[test]
fn n10_a_follower_no_longer_reports_other_initial_members_once_the_cluster_exists() {
    let mut servers = Servers::stopped(|_| Sum::default());
    let longer_list = Configuration::new([1, 2, 3, 4].map(NodeId));
    servers.start(2, None, |_| ());
    servers.start(4, Some(MemStorage::new(longer_list, Incarnation(33))), |_| ());
    servers.run(10);
    assert_eq!(servers[2].status().refused.len(), 1);
    servers.stop(4);
    [1, 3].into_iter().for_each(|id| servers.start(id, None, |_| ()));
    servers.run_until(|servers| servers[2].node().leader().is_some());
    assert_eq!(servers.call(1, transfer(Some(1))), Outcome::Done);
    servers.run(10);
    assert_eq!(servers[2].status().refused, []);
}

#[test]
fn m10_a_server_reports_its_lost_disk_only_if_the_leader_confirms_it() {
    let lost = |id| Notice::DiskReplaced { id: NodeId(id) };
    let mut servers = Servers::new();
    assert_eq!(servers.call(1, remove(2)), Outcome::Done);
    servers.join(2);
    assert_eq!(servers.call(1, add(2)), Outcome::Done);
    servers.join(3);
    servers.run(300);
    assert_eq!([2, 3].map(|id| servers.count(id, &lost(id))), [0, 1]);
}

#[test]
fn a_server_remembers_that_it_has_joined() {
    let mut config = Config::new(NodeId(4));
    config.boot_id = Some(1);
    let refused = Replica::new(config, Limits::default(), empty_storage(1), Vec::new(), Sum::default());
    assert_eq!(refused.err(), Some(StartError::NoMember { id: NodeId(4) }));
    let mut servers = Servers::stopped(|_| Sum::default());
    for id in [3, 4] {
        servers.join(id);
        servers.run(1);
        let storage = servers.stop(id);
        servers.start(id, Some(storage), |_| ());
    }
    (1..=2).for_each(|id| servers.start(id, None, |_| ()));
    servers.run(200);
    assert_eq!(servers.count(1, &Notice::FoundingBlocked(InitRefusal::AwaitsInit(NodeId(3)))), 1);
    assert_eq!(servers[3].status().last_index.0, 0, "it is not the initial member with this id");
}

#[test]
fn n6_a_non_member_and_an_impossible_term_do_not_depose_the_leader() {
    let mut servers = Servers::new();
    let leader = &mut servers[1];
    let lineage = leader.node().lineage();
    let settings = leader.node().settings_digest();
    for (from, term) in [(9, 100), (2, 1 << 56)] {
        leader.receive(Message {
            lineage,
            settings,
            ..Message::new(NodeId(from), NodeId(1), Term(term), Body::TimeoutNow)
        });
    }
    assert_eq!(leader.node().role(), RoleName::Leader);
    assert_eq!(leader.next_notice(), Some(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::TermTooHigh }));
}

#[test]
fn n6_a_non_member_does_not_depose_the_leader_by_naming_its_disk() {
    let mut servers = Servers::new();
    let node = servers[1].node();
    let (lineage, settings, to_incarnation) = (node.lineage(), node.settings_digest(), node.status().incarnation);
    servers.deliver(Message { lineage, settings, to_incarnation, ..message(9, 1, 100, heartbeat_response(0)) });
    assert_eq!(servers[1].node().role(), RoleName::Leader);
}

#[test]
fn a7_only_a_new_cluster_needs_all_initial_members() {
    let mut servers = Servers::stopped(|_| Sum::default());
    servers.configure = Box::new(|config, _| {
        config.waits_for_all_members = true;
        config.discovery_ticks = 30;
    });
    [1, 2].into_iter().for_each(|id| servers.start(id, None, |_| ()));
    servers.run(200);
    assert_eq!((servers[1].status().term, servers.count(1, &Notice::MemberAwaited { peer: NodeId(3) })), (Term(0), 1));

    // Server 3 responds, but receives no entry. It later votes without having reached server 2 again.
    servers.is_lost = |message| message.to == NodeId(3) && !message.body.is_greeting();
    servers.start(3, None, |_| ());
    servers.run(200);
    servers.stop(2);
    [1, 3].into_iter().for_each(|id| servers.restart(id));
    servers.is_lost = |_| false;
    servers.run_until(|servers| servers[3].status().leader == Some(NodeId(1)));
}
