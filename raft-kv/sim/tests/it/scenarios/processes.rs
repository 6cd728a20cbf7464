//! Processes that are paused, crash, or have a wrong clock.

use raft_core::NodeId;
use raft_core::status::RoleName;
use raft_kv_sim::Time;
use raft_kv_sim::internals::TraceEvent;
use raft_kv_sim::plan::{FaultTarget, InjectedFault};

use super::{number, run, run_whatever_happens, server, started, world};

#[test]
fn p1_a_paused_leader_serves_no_stale_reads_when_it_continues() {
    let stop = InjectedFault::Pause { target: FaultTarget::Leader, lasts: Time::secs(3) };
    // The paused process is unreachable for a little longer, because the others close their connections.
    let cut = InjectedFault::Isolate { target: FaultTarget::Leader, lasts: Time::millis(3_100) };
    // The seed decides whether a client tries the paused server.
    let mut plan = world(3);
    plan.seed = 18;
    let observed = run(plan.with(Time::secs(2), cut).with(Time::secs(2), stop));
    let old = observed.leader_at(Time::secs(2));
    assert_eq!(observed.when(|what| matches!(what, TraceEvent::Paused { server } if *server == old)), [Time::secs(2)]);
    let resumed = Time::secs(5);
    assert_eq!(observed.when(|what| matches!(what, TraceEvent::Resumed { server } if *server == old)), [resumed]);
    let succeeded = observed.succeeded(old, Time::secs(2));
    assert!(succeeded < resumed, "there was no new leader during the pause");
    let new = observed.leader_at(resumed - Time::millis(1));
    assert!(
        observed.commits_after(new, succeeded + Time::millis(200)).is_some_and(|at| at < resumed),
        "no new data was written"
    );
    // The old leader still considers itself the leader, and a client sends it a read.
    let asked = observed.between(succeeded, resumed + Time::millis(20)).any(|entry| {
        matches!(&entry.event, TraceEvent::Client { words, .. } if words.contains("get") && words.contains(&format!("to server {old}")))
    });
    assert!(asked, "no client sent a read to the paused server");
    let steps_down = observed
        .when(|what| matches!(what, TraceEvent::Role { server, role: RoleName::Follower, .. } if *server == old));
    assert!(steps_down.iter().any(|at| *at >= resumed), "the server was no longer leader when it continued");
}

#[test]
fn e4_a_long_log_with_a_low_term_wins_against_a_short_log_with_a_high_term() {
    let long = run(world(3)).leader_at(Time::secs(2));
    let short = number(long) % 3 + 1;
    let isolate = |id| InjectedFault::Isolate { target: server(id), lasts: Time::secs(2) };
    let plan = world(3).with(Time::secs(2), isolate(short)).with(Time::secs(4), isolate(number(long)));
    // The third server raises the term of the short log, and crashes before it can extend that log.
    let crashed = run(plan.clone()).succeeded(long, Time::secs(4)) + Time::micros(1);
    let observed = run(plan.with(crashed, InjectedFault::Crash { target: FaultTarget::Leader, down: Time::secs(5) }));
    assert_ne!(observed.leader_at(Time::secs(6)), long);
    assert_eq!(observed.leader_at(Time::secs(9)), long);
}

#[test]
fn p2_a_server_recovers_from_a_crash_at_any_write() {
    let mut plan = world(3);
    for round in 0..40 {
        for id in 1..=3 {
            let at = Time::millis(500 + round * 200 + u64::from(id) * 40);
            let writes = u32::try_from(round).unwrap() % 3 + 1;
            let durable = round % 2 == 0;
            let crash = InjectedFault::CrashAtWrite { target: server(id), writes, durable, down: Time::millis(15) };
            plan = plan.with(at, crash);
        }
    }
    let observed = run_whatever_happens(&raft_kv_sim::kv_simulation(), plan);
    for id in [1, 2, 3].map(NodeId) {
        let crashes = observed.when(|what| *what == TraceEvent::Crashed { server: id });
        let starts = observed.when(started(id));
        assert!(crashes.len() >= 15, "server {id} crashed only {} times", crashes.len());
        assert!(starts.len() > crashes.len(), "server {id} started only {} times", starts.len());
    }
    let first_death = observed.when(|what| matches!(what, TraceEvent::Crashed { .. }))[0];
    assert!(
        observed.commits_after(NodeId(1), first_death + Time::secs(4)).is_some(),
        "nothing was committed between crashes"
    );
}

/// Faults D5 and P2: a single server cannot ask others.
#[test]
fn d5_a_single_server_keeps_acknowledged_writes_after_a_crash_at_any_write() {
    let crash =
        |writes, durable| InjectedFault::CrashAtWrite { target: server(1), writes, durable, down: Time::millis(15) };
    for first in 1..=3 {
        let mut plan = world(1);
        plan.shape.duration = Time::secs(4);
        for (number, writes) in (first..first + 12).enumerate() {
            plan = plan.with(Time::millis(300 * number as u64), crash(writes, number % 2 == 0));
        }
        let observed = run_whatever_happens(&raft_kv_sim::kv_simulation(), plan);
        let crashes = observed.when(|what| matches!(what, TraceEvent::Crashed { .. }));
        assert!(crashes.len() >= 5, "the server crashed only {} times", crashes.len());
        assert!(observed.commits_after(NodeId(1), crashes[4]).is_some(), "nothing was committed after the crashes");
    }
}

#[test]
fn p3_a_follower_whose_clock_jumps_does_not_disturb_the_leader() {
    let mut plan = world(3);
    let calm = run(plan.clone());
    let leader = calm.leader_at(Time::secs(9));
    assert_eq!(calm.leaders().len(), 1, "the leader changes even without faults");
    for second in 2..9_u32 {
        let follower = (1..=3).filter(|id| NodeId::from(*id) != leader).nth(second as usize % 2).unwrap();
        let ticks = [15, 100, 1_000][second as usize % 3];
        plan = plan.with(Time::secs(second.into()), InjectedFault::Jump { target: server(follower), ticks });
    }
    let observed = run(plan);
    assert_eq!(observed.leaders(), calm.leaders(), "a follower whose clock jumped replaced the leader");
    // The follower's election timeout must have elapsed.
    let asked =
        observed.when(|what| matches!(what, TraceEvent::Sent { words, .. } if words.starts_with("PreVote for")));
    assert!(asked.iter().any(|at| *at >= Time::secs(2)), "the jumps were too short");
}

#[test]
fn p3_commits_continue_when_the_clock_of_the_leader_jumps() {
    let mut plan = world(3);
    for second in 2..9 {
        plan = plan.with(Time::secs(second), InjectedFault::Jump { target: FaultTarget::Leader, ticks: 1_000 });
    }
    let observed = run(plan);
    for second in 2..9 {
        let from = Time::millis(second * 1_000 + 1);
        let until = Time::millis(second * 1_000 + 900);
        let is_commit = |what: &TraceEvent| matches!(what, TraceEvent::Committed { .. });
        assert!(observed.happens_between(from, until, is_commit), "nothing was committed in second {second}");
    }
    assert!(
        observed.leaders().len() > 1,
        "the leader stayed although it had received no responses for its election timeout"
    );
}

#[test]
fn p3_fast_and_slow_clocks_do_not_disturb_the_leader() {
    let mut plan = world(3);
    // Few writes, so that followers receive little except heartbeats.
    plan.shape.think = Time::millis(400);
    let calm = run(plan.clone());
    let leader = calm.leader_at(Time::secs(9));
    assert_eq!(calm.leaders().len(), 1, "the leader changes even without faults");
    let follower = (1..=3).find(|id| NodeId::from(*id) != leader).unwrap();
    // The election timeout of the follower is now shorter than the heartbeat interval of the leader.
    let plan = plan
        .with(Time::secs(2), InjectedFault::Drift { target: server(follower), permille: 3_000, lasts: Time::secs(6) })
        .with(Time::secs(2), InjectedFault::Drift { target: FaultTarget::Leader, permille: 300, lasts: Time::secs(6) });
    let observed = run(plan);
    assert_eq!(observed.leaders(), calm.leaders(), "a follower with a fast clock replaced the leader");
    for id in [1, 2, 3].map(NodeId) {
        assert!(
            observed.commits_after(id, Time::millis(7_500)).is_some_and(|at| at < Time::secs(9)),
            "server {id} does not keep up"
        );
    }
}

/// With one entry per round trip, catching up takes longer than the simulator normally waits. This is not an error.
#[test]
fn a_follower_that_lags_far_behind_can_catch_up() {
    let mut plan = world(3);
    plan.shape.duration = Time::secs(26);
    plan.shape.think = Time::ZERO;
    plan.shape.limits.max_append_bytes = 1;
    plan.shape.limits.max_inflight = 1;
    plan.shape.limits.max_batch_bytes = 1;
    run(plan.with(Time::ZERO, InjectedFault::Isolate { target: server(3), lasts: Time::secs(26) }));
}

#[test]
fn p7_a_planned_restart_happens_only_while_the_others_are_a_quorum() {
    let restart = InjectedFault::PlannedRestart { target: FaultTarget::Leader, down: Time::secs(3) };
    let plan = world(3).with(Time::secs(2), restart.clone()).with(Time::secs(3), restart);
    let faults = run_whatever_happens(&raft_kv_sim::kv_simulation(), plan).report.faults;
    assert_eq!((faults["planned restart"], faults["planned stop"]), (2, 1));
}

#[test]
fn a_backup_gets_a_whole_snapshot_while_the_log_is_compacted_and_connections_break() {
    let target = FaultTarget::Leader;
    let plan = super::compacting(world(3))
        .with(Time::secs(4), InjectedFault::Backup { target })
        .with(Time::secs(4), InjectedFault::Disconnect { target, is_refused: true });
    let faults = run_whatever_happens(&raft_kv_sim::kv_simulation(), plan).report.faults;
    assert_eq!((faults["disconnect"], faults["complete backup"]), (1, 1));
}

#[test]
fn a6_a_healthy_server_takes_over_from_a_hung_state_machine() {
    let hang = InjectedFault::HungMachine { target: FaultTarget::Leader, lasts: Time::secs(6) };
    let observed = run(world(3).with(Time::secs(2), hang));
    let hung = observed.leader_at(Time::secs(2));
    assert_eq!(observed.notices(hung, "MachineStalled").len(), 1);
    assert_ne!(observed.leader_at(Time::secs(7)), hung);
}
