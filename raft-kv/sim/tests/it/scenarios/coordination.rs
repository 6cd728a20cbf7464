//! Leases, locks and watches across failovers and snapshots. The workload checks each reply.

use std::collections::BTreeSet;

use raft_kv_sim::plan::InjectedFault;

use super::*;

/// The leases that were renewed in this time.
fn renewed(observed: &ObservedRun, from: Time, until: Time) -> BTreeSet<&str> {
    let ids = observed.between(from, until).filter_map(|entry| match &entry.event {
        TraceEvent::Client { words, .. } => Some(words.strip_prefix("renew lease ")?.split_once(": lease")?.0),
        _ => None,
    });
    ids.collect()
}

#[test]
fn a_lease_that_is_renewed_survives_a_failover_and_an_outage_longer_than_its_ttl() {
    let at = Time::secs(4);
    let down = Time::secs(4);
    for targets in [vec![FaultTarget::Leader], vec![server(1), server(2), server(3)]] {
        let mut plan = world(3);
        plan.shape.clients = 8;
        plan.shape.think = Time::millis(100);
        let plan = targets.into_iter().fold(plan, |plan, target| plan.with(at, InjectedFault::Crash { target, down }));
        let observed = run_application("coordination", plan);
        let before = renewed(&observed, Time::ZERO, at);
        let after = renewed(&observed, at + down, Time::secs(10));
        assert!(observed.leaders().len() > 1 && !before.is_disjoint(&after), "{before:?} {after:?}");
        assert_eq!(observed.client_events("loses lease"), 0);
    }
}

#[test]
fn watchers_and_lock_holders_continue_on_servers_that_start_from_snapshots() {
    let mut plan = compacting(world(3));
    plan.shape.limits.max_chunk_bytes = 1_000;
    for (id, second) in [(1, 2), (2, 4), (3, 6)] {
        plan = plan.with(Time::secs(second), InjectedFault::Crash { target: server(id), down: Time::millis(1_500) });
    }
    let observed = run_application("coordination", plan);
    assert!((1..=3).any(|id| !observed.notices(NodeId(id), "SnapshotReceived").is_empty()));
    for text in ["events before revision", "Failed(Compacted", "write with token"] {
        assert!(observed.client_events(text) > 0, "{text}");
    }
}

#[test]
fn k2_revisions_do_not_repeat_after_a_restore_or_a_forced_recovery_that_loses_some() {
    let target = server(3);
    let down = Time::millis(200);
    let isolation = InjectedFault::Isolate { target, lasts: Time::secs(2) };
    for (name, fault) in [
        ("restore", InjectedFault::Restore { target, down }),
        ("forced recovery", InjectedFault::ForcedRecovery { target, down }),
    ] {
        let plan = compacting(world(3)).with(Time::secs(3), isolation.clone()).with(Time::millis(4_500), fault);
        let observed = run_application("coordination", plan);
        assert_eq!(observed.report.faults.get(name), Some(&1), "{:?}", observed.report.faults);
        assert!(observed.client_events("before revision 16387") > 0);
    }
}
