//! Retried writes, and the sessions that recognise them.

use raft_core::NodeId;
use raft_kv::KvMachine;
use raft_kv_sim::plan::{InjectedFault, RunPlan};
use raft_kv_sim::{Time, kv_simulation, with_short_history};
use raft_typed::session::{SessionLimits, Sessions};

use super::watching::watched;
use super::{compacting, run_in, server, world};

fn rough(mut plan: RunPlan) -> RunPlan {
    let network = &mut plan.shape.network;
    network.loss = 200;
    network.duplication = 300;
    network.late = 100;
    network.late_max = Time::secs(2);
    plan
}

#[test]
fn c1_a_retry_is_answered_but_not_applied_again() {
    let (observed, seen) = watched(rough(world(3)));
    let twice = seen.lock().unwrap().places.values().filter(|places| places.len() > 1).count();
    assert!(twice > 10, "only {twice} writes are in the log twice");
    assert!(observed.client_events("(attempt 2)") > 10, "there were hardly any retries");
}

#[test]
fn c2_sessions_do_not_expire_by_a_clock() {
    let mut plan = world(3);
    plan.shape.duration = Time::secs(60);
    plan.shape.think = Time::secs(4);
    for (id, permille) in [(1, 3_000), (2, 300), (3, 1_300)] {
        plan = plan.with(Time::secs(1), InjectedFault::Drift { target: server(id), permille, lasts: Time::secs(50) });
        plan = plan.with(Time::secs(30), InjectedFault::Jump { target: server(id), ticks: 1_000 });
    }
    let (observed, _) = watched(plan);
    assert_eq!(observed.client_events("has expired"), 0);
    assert!(observed.report.operations > 20);
}

/// Sessions must expire in the order of the log, on all servers, including one that starts from a snapshot.
#[test]
fn c2_sessions_expire_only_by_the_log() {
    let mut limits = SessionLimits::default();
    limits.sessions_max = 2;
    let simulation =
        kv_simulation().state_machine(move || with_short_history(Sessions::new(KvMachine::default(), limits)));
    let isolation = InjectedFault::Isolate { target: server(3), lasts: Time::secs(2) };
    let observed = run_in(&simulation, compacting(world(3)).with(Time::secs(3), isolation));
    assert!(observed.client_events("has expired") > 10, "hardly any session expired");
    assert!(!observed.notices(NodeId(3), "SnapshotInstalled").is_empty());
}

#[test]
fn c3_sessions_survive_a_snapshot() {
    let mut plan = rough(compacting(world(3)));
    plan.shape.limits.max_chunk_bytes = 1 << 20;
    for second in 1..9_u32 {
        let target = server(second % 3 + 1);
        plan = plan.with(Time::secs(second.into()), InjectedFault::Crash { target, down: Time::millis(300) });
    }
    // The retry must reach a server just after its snapshot, which only some runs achieve. Each run checks all writes.
    let has_retry_after_snapshot = (0..20).any(|seed| {
        plan.seed = seed;
        let (_, seen) = watched(plan.clone());
        seen.lock().unwrap().from_snapshot > 0
    });
    assert!(has_retry_after_snapshot, "no server received a retry of a write that it knew only from a snapshot");
}
