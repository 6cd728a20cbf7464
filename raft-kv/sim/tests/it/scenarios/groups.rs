//! Several groups on shared hosts.

use raft_kv_sim::internals::Hosting;
use raft_kv_sim::plan::InjectedFault;

use super::*;

#[test]
fn groups_move_away_from_a_host_and_return_after_a_delete_and_a_crash() {
    let move_to =
        |voters: [u32; 3]| InjectedFault::Membership { voters: voters.into(), learners: Vec::new(), catch_up: true };
    let mut plan = compacting(world(3))
        .with(Time::secs(2), move_to([2, 3, 4]))
        .with(Time::secs(9), InjectedFault::Crash { target: server(1), down: Time::millis(100) })
        .with(Time::millis(9_500), move_to([1, 2, 3]));
    plan.shape.hosting = Some(Hosting { groups: 3, preferred_after_ticks: Some(20) });
    plan.shape.others = 1;
    plan.shape.clients = 1;
    plan.shape.think = Time::millis(200);
    let run = run_whatever_happens(&kv_simulation(), plan);
    assert_eq!(["deleted replica", "crash"].map(|kind| run.report.faults[kind]), [1, 1]);
    let is_led_by_1 = [Time::secs(2), Time::secs(9), run.report.simulated].map(|at| run.leader_at(at) == NodeId(1));
    assert_eq!(is_led_by_1, [true, false, true]);
}
