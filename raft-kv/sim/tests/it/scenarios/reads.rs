//! Reads on a follower that is cut off together with its leader. The leader's clock is slow, so it still leads long
//! after the others have replaced it.

use raft_core::NodeId;
use raft_kv_sim::Time;
use raft_kv_sim::plan::{InjectedFault, RunPlan};

use super::{run, server, world};

const CUT: Time = Time::secs(3);
const LASTS: Time = Time::secs(3);

/// Server 1 leads until it is cut off with the others of `minority`. The rest of the five servers stays connected.
fn stranded(voters: u32, minority: &[u32]) -> RunPlan {
    let mut plan = world(voters);
    plan.shape.others = 5 - voters;
    plan.shape.duration = Time::secs(7);
    plan.shape.clients = 8;
    let majority = (1..=5).filter(|id| !minority.contains(id)).collect();
    plan.with(Time::secs(2), InjectedFault::Transfer { to: 1 })
        .with(CUT, InjectedFault::Drift { target: server(1), permille: 50, lasts: LASTS })
        .with(CUT, InjectedFault::Partition { sides: vec![minority.into(), majority], lasts: LASTS })
}

fn members(voters: &[u32], learners: &[u32]) -> InjectedFault {
    InjectedFault::Membership { voters: voters.into(), learners: learners.into(), catch_up: false }
}

/// Runs the plan, in which the oracle checks each read. Server 1 must get requests after it was replaced.
fn assert_no_stale_read(plan: RunPlan) {
    let observed = run(plan);
    assert_eq!(observed.leader_at(CUT), NodeId(1));
    let deposed = observed.succeeded(NodeId(1), CUT)..CUT + LASTS;
    assert!(observed.sent_to(NodeId(1), "ReadIndex").iter().any(|(at, _)| deposed.contains(at)));
}

#[test]
fn r3_one_voter_of_five_does_not_confirm_a_deposed_leader() {
    assert_no_stale_read(stranded(5, &[1, 2]));
}

#[test]
fn r3_a_learner_does_not_confirm_a_deposed_leader() {
    assert_no_stale_read(stranded(3, &[1, 4, 5]).with(Time::secs(1), members(&[1, 2, 3], &[4, 5])));
}

#[test]
fn r3_the_new_voters_of_a_joint_configuration_do_not_confirm_a_deposed_leader() {
    let plan = stranded(3, &[1, 4, 5]).with(Time::secs(1), members(&[1, 2, 3], &[4, 5]));
    assert_no_stale_read(plan.with(CUT + Time::millis(1), members(&[1, 4, 5], &[])));
}
