//! Scenarios in which the state of one server is altered. That server must stop, and no other (invariant 12).

use raft_core::NodeId;
use raft_kv_sim::Time;
use raft_kv_sim::internals::TraceEvent;
use raft_kv_sim::plan::{InjectedFault, RunPlan};

use super::{ObservedRun, number, run, server, started, world};

fn altered(id: u32) -> (RunPlan, Time) {
    let mut plan = world(3);
    let at = Time::secs(3);
    plan.shape.limits.state_digest_every = Some(8);
    (plan.with(at, InjectedFault::AlteredState { target: server(id) }), at)
}

fn only_this_server_stops(observed: &ObservedRun, id: NodeId, at: Time) {
    let halts = |what: &TraceEvent| matches!(what, TraceEvent::Halted { .. });
    let of_it = |what: &TraceEvent| matches!(what, TraceEvent::Halted { server, why } if *server == id && why.contains("the state differs"));
    let when = observed.when(of_it);
    assert_eq!((when.len(), observed.when(halts)), (1, when.clone()));
    let halted = when[0];
    assert!(halted > at && halted < at + Time::secs(1), "the server stopped at {halted}");
    let restart =
        observed.when(started(id)).into_iter().find(|begins| *begins > halted).expect("the server does not restart");
    for other in [1, 2, 3].map(NodeId).into_iter().filter(|other| *other != id) {
        assert_eq!(observed.when(started(other)).len(), 1, "server {other} restarted");
        assert!(
            observed.commits_after(other, halted).is_some_and(|commits| commits < restart),
            "server {other} was blocked"
        );
    }
    assert!(observed.commits_after(id, restart).is_some(), "the server does not catch up");
}

#[test]
fn i12_a_follower_with_a_different_state_stops_and_recovers() {
    let follower = {
        let leader = run(world(3)).leader_at(Time::secs(3));
        [1, 2, 3].into_iter().find(|id| NodeId::from(*id) != leader).unwrap()
    };
    let (plan, at) = altered(follower);
    let observed = run(plan);
    assert_ne!(observed.leader_at(at), follower.into());
    only_this_server_stops(&observed, follower.into(), at);
    let leader = observed.leader_at(at);
    assert!(!observed.notices(leader, "StateDiffers").is_empty(), "the leader does not report the difference");
}

#[test]
fn i12_a_leader_with_a_different_state_stops_and_no_follower_does() {
    let leader = run(world(3)).leader_at(Time::secs(3));
    let (plan, at) = altered(number(leader));
    let observed = run(plan);
    assert_eq!(observed.leader_at(at), leader);
    only_this_server_stops(&observed, leader, at);
    observed.succeeded(leader, at);
}
