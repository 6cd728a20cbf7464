//! Rolling upgrades, and a state on disk.

use raft_core::replica::ClusterRequest;
use raft_kv_sim::plan::InjectedFault;

use super::*;

const DOWN: Time = Time::millis(100);

#[test]
fn v2_a_version_is_activated_only_after_the_last_upgrade_and_a_rollback_works_until_then() {
    let upgrade = |id| InjectedFault::Upgrade { target: server(id), down: DOWN };
    let activate = InjectedFault::Request { target: server(2), change: ClusterRequest::Activate { version: 2 } };
    let faults = [
        upgrade(1),
        InjectedFault::Snapshot { target: server(1) },
        InjectedFault::Rollback { target: server(1), down: DOWN },
        upgrade(2),
        upgrade(3),
        activate.clone(),
        upgrade(1),
        activate,
    ];
    let plan = faults.into_iter().zip(1..).fold(world(3), |plan, (fault, at)| plan.with(Time::secs(at), fault));
    for application in ["jobs in memory", "jobs on disk"] {
        let observed = run_application(application, plan.clone());
        assert_eq!(observed.report.faults.values().sum::<u64>(), 8, "{:?}", observed.report.faults);
        assert!(!observed.notices(NodeId(1), "SnapshotInstalled").is_empty());
        let activations: Vec<_> = (1..=3).flat_map(|id| observed.notices(NodeId(id), "activates version 2")).collect();
        assert!(matches!(activations[..], [(at, _)] if at > Time::secs(7)), "{activations:?}");
    }
}

#[test]
fn v4_an_activation_under_writes_is_refused_until_the_faulty_release_is_replaced() {
    let upgrade = |id| InjectedFault::Upgrade { target: server(id), down: DOWN };
    let activate = InjectedFault::Request { target: server(2), change: ClusterRequest::Activate { version: 2 } };
    let faults = [
        upgrade(1),
        upgrade(2),
        InjectedFault::FaultyUpgrade { target: server(3), down: DOWN },
        activate.clone(),
        activate.clone(),
        InjectedFault::Rollback { target: server(3), down: DOWN },
        upgrade(3),
        activate,
    ];
    let mut plan = faults.into_iter().zip(1..).fold(world(3), |plan, (fault, at)| plan.with(Time::secs(at), fault));
    plan.shape.limits.state_digest_every = Some(64);
    for application in ["jobs in memory", "jobs on disk"] {
        let observed = run_application(application, plan.clone());
        assert!(!observed.notices(NodeId(2), "activate version 2: Refused(UpgradeDiffers").is_empty());
        let activations: Vec<_> = (1..=3).flat_map(|id| observed.notices(NodeId(id), "activates version 2")).collect();
        assert!(matches!(activations[..], [(at, _)] if at > Time::secs(7)), "{activations:?}");
    }
}

#[test]
fn v5_a_failed_dry_run_halts_nothing_and_allows_a_rollback() {
    let upgrade = |id| InjectedFault::Upgrade { target: server(id), down: DOWN };
    let activate = InjectedFault::Request { target: server(2), change: ClusterRequest::Activate { version: 2 } };
    let faults = [
        upgrade(1),
        upgrade(2),
        upgrade(3),
        InjectedFault::FailedDryRun { target: server(2) },
        activate.clone(),
        InjectedFault::Rollback { target: server(2), down: DOWN },
        upgrade(2),
        activate,
    ];
    let plan = faults.into_iter().zip(1..).fold(world(3), |plan, (fault, at)| plan.with(Time::secs(at), fault));
    for application in ["jobs in memory", "jobs on disk"] {
        let observed = run_application(application, plan.clone());
        assert_eq!(observed.report.faults.values().sum::<u64>(), 8, "{:?}", observed.report.faults);
        let refusals = observed.notices(NodeId(2), "dry run: Blocked");
        assert!(matches!(refusals[..], [(_, words)] if words.contains("injected failure")), "{refusals:?}");
        let activations: Vec<_> = (1..=3).flat_map(|id| observed.notices(NodeId(id), "activates version 2")).collect();
        assert!(matches!(activations[..], [(at, _)] if at > Time::secs(7)), "{activations:?}");
    }
}

#[test]
fn s12_an_io_error_halts_one_server_which_then_continues_from_its_database() {
    let plan = compacting(world(3)).with(Time::secs(3), InjectedFault::FailedDatabase { target: server(2), calls: 1 });
    let observed = run_application("jobs on disk", plan);
    assert_eq!([1, 2, 3].map(|id| observed.when(halted(NodeId(id))).len()), [0, 1, 0]);
    assert!(observed.commits_between(NodeId(2), Time::secs(5), Time::secs(9)) > 0);
}

#[test]
fn p8_clients_that_hang_up_reach_the_quota_and_do_not_pass_it() {
    let mut plan = world(3);
    let shape = &mut plan.shape;
    shape.limits.max_state_bytes = Some(400_000);
    shape.hang_ups = Some(950);
    shape.machine_task = Time::millis(20);
    shape.think = Time::millis(10);
    shape.duration = Time::secs(7);
    let hang = |id| InjectedFault::HungMachine { target: server(id), lasts: Time::secs(3) };
    let observed = run_application("flood", (1..=3).fold(plan, |plan, id| plan.with(Time::secs(1), hang(id))));
    assert!(!observed.notices(NodeId(1), "GrowthRefused").is_empty());
}

#[test]
fn k4_p8_no_key_and_no_lease_ends_early_with_a_wrong_clock_under_a_bulk_load() {
    let plan = raft_kv_sim::draw_plan(18);
    assert_eq!(plan.shape.application.as_deref(), Some("expiry"));
    assert_eq!(raft_kv_sim::run_plan(plan, false).failure, None);
}
