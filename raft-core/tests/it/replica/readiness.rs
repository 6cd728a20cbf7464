//! When a server is ready, and when it may be stopped (fault P7).

use raft_core::error::Refusal;
use raft_core::message::{Body, ReadIndexResponse, ReadToken};
use raft_core::replica::{ClusterRequest, Outcome, RequestId};
use raft_core::status::{MemberRole, Notice, Readiness};
use raft_core::{LogIndex, Message, NodeId};

use crate::support::servers::{Servers, address};

fn readiness(servers: &Servers, id: u64) -> Readiness {
    servers[id].status().readiness
}

fn ready_servers() -> Servers {
    let mut servers = Servers::new();
    servers.run_until(|servers| (1..=3).all(|id| readiness(servers, id) == Readiness::Ready));
    servers
}

/// Server 3 still receives heartbeats.
fn is_data_for_3(message: &Message) -> bool {
    message.to == NodeId(3) && matches!(message.body, Body::AppendEntries(_) | Body::InstallSnapshot(_))
}

fn check(servers: &mut Servers, on: u64, id: u64) -> Outcome {
    let request = servers.next_request();
    servers[on].check_stoppable(request, NodeId(id));
    servers.outcome(request)
}

const fn needs(missing: u64) -> Outcome {
    Outcome::Refused(Refusal::NeededForQuorum { missing: Some(NodeId(missing)) })
}

#[test]
fn p7_a_restarted_server_is_ready_only_when_it_has_caught_up() {
    let mut servers = ready_servers();
    let storage = servers.stop(3);
    servers.write(1, &[1]);
    servers.is_lost = is_data_for_3;
    servers.start(3, Some(storage), |_| ());
    assert_eq!(readiness(&servers, 3), Readiness::NoLeader);
    servers.run_until(|servers| servers[3].node().leader().is_some());
    for _ in 0..200 {
        servers.run(1);
        assert_eq!(readiness(&servers, 3), Readiness::CatchingUp);
    }
    servers.is_lost = |_| false;
    servers.run_until(|servers| readiness(servers, 3) == Readiness::Ready);
    assert_eq!(servers[3].machine().unwrap().sum, 1);
}

#[test]
fn p7_a_read_index_from_before_a_restart_does_not_make_a_server_ready() {
    let mut servers = ready_servers();
    servers.is_lost = |message| matches!(message.body, Body::ReadIndexResponse(_)) && message.to == NodeId(3);
    servers.restart(3);
    servers.run_until(|servers| !servers.undelivered.is_empty());
    let response = servers.undelivered.pop_front().unwrap();
    let Body::ReadIndexResponse(current) = response.body else { panic!("{response:?}") };
    let token = ReadToken { boot_id: current.token.boot_id - 1, ..current.token };
    let old = ReadIndexResponse { token, index: Some(LogIndex(1)), lease: false };

    for (body, expected) in [(old, Readiness::CatchingUp), (current, Readiness::Ready)] {
        servers.deliver(Message { body: Body::ReadIndexResponse(body), ..response.clone() });
        servers.run(2);
        assert_eq!(readiness(&servers, 3), expected);
    }
}

#[test]
fn p7_a_server_that_falls_behind_or_cannot_reach_its_leader_is_no_longer_ready() {
    for is_lost in [is_data_for_3, |message: &Message| message.from == NodeId(3)] {
        let mut servers = ready_servers();
        servers.is_lost = is_lost;
        servers.write(1, &[1]);
        servers.run_until(|servers| readiness(servers, 3) == Readiness::CatchingUp);
        assert_eq!([1, 2].map(|id| readiness(&servers, id)), [Readiness::Ready; 2]);
    }
}

#[test]
fn p7_a_server_that_was_paused_is_not_ready_until_it_has_caught_up() {
    let mut servers = ready_servers();
    let paused = servers.running.remove(&3).unwrap();
    servers.write(1, &[1]);
    servers.run(600);
    servers.is_lost = is_data_for_3;
    servers.running.insert(3, paused);
    servers.run(2);
    assert_eq!(readiness(&servers, 3), Readiness::CatchingUp);
    servers.is_lost = |_| false;
    servers.run_until(|servers| readiness(servers, 3) == Readiness::Ready);
}

#[test]
fn p7_a_follower_that_lags_by_a_second_under_load_stays_ready() {
    let mut servers = ready_servers();
    for _ in 0..10 {
        servers.is_lost = is_data_for_3;
        for tick in 0..110 {
            if tick == 100 {
                servers.is_lost = |_| false;
            }
            servers.submit(1, &[1]);
            servers.run(1);
            assert_eq!([1, 2, 3].map(|id| readiness(&servers, id)), [Readiness::Ready; 3]);
        }
    }
}

#[test]
fn p7_a_server_is_not_ready_while_it_receives_a_snapshot() {
    let mut servers = Servers::compacting();
    servers.run(3);
    assert_eq!(servers[3].status().readiness, Readiness::Ready);
    servers.cut = Some(3);
    servers.increment(1, 40);
    servers.undelivered.clear();
    let is_receiving = (0..100).any(|_| {
        servers.run_only(&[1], 1);
        std::mem::take(&mut servers.undelivered).into_iter().for_each(|message| servers.deliver(message));
        servers[3].status().receiving.is_some()
    });
    assert!(is_receiving);
    assert_eq!(servers[3].status().readiness, Readiness::CatchingUp);
}

#[test]
fn p7_a_server_is_ready_only_as_a_member_with_a_leader() {
    let mut servers = ready_servers();
    servers.join(4);
    servers.run(50);
    assert_eq!(readiness(&servers, 4), Readiness::NoLeader);
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id: NodeId(4), address: address(4) }), Outcome::Done);
    servers.run_until(|servers| readiness(servers, 4) == Readiness::Ready);

    servers.start(3, None, |_| ());
    servers.run_until(|servers| readiness(servers, 3) == Readiness::NoMember);
    servers.stop(2);
    servers.run_until(|servers| [1, 4].map(|id| readiness(servers, id)) == [Readiness::NoLeader; 2]);
}

#[test]
fn p7_a_voter_that_rejoins_is_ready_only_with_its_vote() {
    let mut servers = ready_servers();
    // A leader of release 0.5.0 may demote the voter, so that its new disk begins as a learner.
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id: NodeId(3), address: address(3) }), Outcome::Done);
    servers.run(5);
    servers.reset(3, true);
    servers.run_until(|servers| servers[3].status().last_index.0 > 0);
    // Its request for the vote is lost.
    servers.is_lost = |message| message.from == NodeId(3) && matches!(message.body, Body::Cluster(_));
    servers.run_until(|servers| servers[3].status().read_readiness == Readiness::Ready);
    assert_eq!((servers.role(1, 3), readiness(&servers, 3)), (Some(MemberRole::Learner), Readiness::Rejoining));

    servers.is_lost = |_| false;
    servers.run_until(|servers| readiness(servers, 3) == Readiness::Ready);
    servers.stop(2);
    assert!(matches!(servers.write(1, &[1]), Outcome::Applied { .. }));
}

/// 5 s, with the default length of a tick.
const STALL_TICKS: u32 = 250;

#[test]
fn p7_hung_disks_of_all_followers_end_the_readiness_but_not_the_reads() {
    let mut servers = ready_servers();
    let all = |servers: &Servers| [1, 2, 3].map(|id| readiness(servers, id));
    (2..=3).for_each(|id| servers[id].storage_mut().hangs = true);
    servers.submit(1, &[1]);
    servers.run(STALL_TICKS - 5);
    assert_eq!(all(&servers), [Readiness::Ready; 3]);

    servers.run(4 * STALL_TICKS);
    assert_eq!(all(&servers), [Readiness::CommitStalled, Readiness::DiskStalled, Readiness::DiskStalled]);
    assert_eq!([1, 2, 3].map(|id| servers[id].status().read_readiness), [Readiness::Ready; 3]);
    assert_eq!(servers.count(2, &Notice::WriteStall(Readiness::DiskStalled)), 1);
    let read = servers.query(1);
    assert!(matches!(servers.outcome(read), Outcome::Readable { .. }));

    // One disk recovers. The other server falls behind, and still names its disk.
    servers[2].storage_mut().hangs = false;
    servers.run_until(|servers| servers[3].status().read_readiness == Readiness::CatchingUp);
    assert_eq!(all(&servers), [Readiness::Ready, Readiness::Ready, Readiness::DiskStalled]);
    assert_eq!(servers.count(2, &Notice::WriteStallEnded), 1);
}

#[test]
fn e15_slow_disks_that_always_have_pending_writes_are_ready() {
    let mut servers = ready_servers();
    (2..=3).for_each(|id| servers[id].storage_mut().hangs = true);
    for tick in 1..4 * STALL_TICKS {
        // Each sync takes four election timeouts.
        if tick % 60 == 0 {
            (2..=3).for_each(|id| servers[id].storage_mut().sync());
        }
        servers.submit(1, &[1]);
        servers.run(1);
        assert_eq!([1, 2, 3].map(|id| readiness(&servers, id)), [Readiness::Ready; 3]);
    }
    assert!(servers[2].status().disk_latency.as_millis() > 1000);
}

#[test]
fn p7_a_halted_server_is_not_ready_and_ends_its_checks() {
    let mut servers = Servers::plain(3);
    servers.run(3);
    let request = RequestId(99);
    servers[2].check_stoppable(request, NodeId(2));
    servers[2].storage_mut().poisoned = true;
    servers.settle();
    assert_eq!(servers[2].status().readiness, Readiness::Halted);
    assert_eq!(servers.outcomes[&request], Outcome::Refused(Refusal::Halted));
}

#[test]
fn p7_a_server_may_be_stopped_only_if_the_others_are_a_quorum_that_has_caught_up() {
    let mut servers = ready_servers();
    servers.is_unreliable = true;
    for (on, id) in [(1, 1), (2, 2), (2, 1), (1, 3)] {
        assert_eq!(check(&mut servers, on, id), Outcome::Done);
    }
    assert_eq!(check(&mut servers, 2, 9), Outcome::Refused(Refusal::NoMember { id: NodeId(9) }));

    servers.is_lost = is_data_for_3;
    servers.write(1, &[1]);
    assert_eq!([1, 2, 3].map(|id| check(&mut servers, id, id)), [needs(3), needs(3), Outcome::Done]);
    assert_eq!(readiness(&servers, 3), Readiness::Ready, "the check is stricter than the readiness");

    servers.is_lost = |_| false;
    assert_eq!(check(&mut servers, 2, 2), Outcome::Done);
    servers.stop(3);
    assert_eq!(check(&mut servers, 2, 2), needs(3));
}

#[test]
fn p7_a_voter_whose_disk_is_full_or_nearly_full_does_not_count_although_it_has_caught_up() {
    for is_full in [true, false] {
        let mut servers = ready_servers();
        servers[3].machine().unwrap().has_size.set(true);
        servers.increment(1, 1);
        servers.run(100);
        if is_full {
            servers[3].storage_mut().is_full = true;
        } else {
            servers[3].storage_mut().growth_bytes = 0;
        }
        servers.run(5);
        assert_eq!([2, 3].map(|id| check(&mut servers, id, id)), [needs(3), Outcome::Done], "full: {is_full}");
    }
}

fn is_from_2_to_3(message: &Message) -> bool {
    message.from == NodeId(2) && message.to == NodeId(3)
}

#[test]
fn p7_a_server_may_be_stopped_only_if_the_others_reach_each_other() {
    let mut servers = ready_servers();
    servers.is_lost = is_from_2_to_3;
    assert_eq!([1, 2, 3].map(|id| check(&mut servers, 1, id)), [needs(3), Outcome::Done, Outcome::Done]);
    servers.is_lost = |_| false;
    assert_eq!(check(&mut servers, 1, 1), Outcome::Done);
}

#[test]
fn p7_learners_do_not_count_and_the_check_waits_for_a_membership_change() {
    let mut servers = ready_servers();
    servers.join(4);
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id: NodeId(4), address: address(4) }), Outcome::Done);
    let storage = servers.stop(3);
    assert_eq!([2, 4].map(|id| check(&mut servers, id, id)), [needs(3), Outcome::Done]);

    // The joint configuration cannot commit, although servers 1 and 3 are a quorum of the old voters.
    servers.start(3, Some(storage), |_| ());
    servers.converge();
    servers.is_lost = |message| message.to == NodeId(2) && matches!(message.body, Body::AppendEntries(_));
    servers.request(1, ClusterRequest::Remove { id: NodeId(3) });
    servers.run_until(|servers| servers[1].node().configuration().is_joint());
    assert_eq!(check(&mut servers, 2, 2), Outcome::Refused(Refusal::HealthUnknown));
}

#[test]
fn p7_the_check_fails_without_current_reports() {
    let mut servers = ready_servers();
    assert_eq!(check(&mut servers, 2, 2), Outcome::Done);
    let old = std::mem::take(&mut servers.sent);
    servers.deaf = vec![2];
    let request = servers.next_request();
    servers[2].check_stoppable(request, NodeId(2));
    old.into_iter().for_each(|message| servers.deliver(message));
    assert_eq!(servers.outcome(request), Outcome::Refused(Refusal::HealthUnknown));
}
