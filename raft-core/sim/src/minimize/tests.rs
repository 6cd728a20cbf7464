//! Tests of the minimizer. A predicate on the plan stands in for a failing run.

use super::*;
use crate::plan::DiskProfile;

const BUDGET: usize = 2_000;

fn plan() -> RunPlan {
    let fault = |number: u32| {
        let target = FaultTarget::Server(number % 5 + 1);
        let lasts = Time::millis(800);
        match number % 3 {
            0 => InjectedFault::Pause { target, lasts },
            1 => InjectedFault::CrashAtWrite { target, writes: number, durable: true, down: lasts },
            _ => InjectedFault::OneWay { target, outgoing: true, lasts },
        }
    };
    let faults =
        (0..30).map(|number| ScheduledFault { at: Time::millis(100 * u64::from(number)), fault: fault(number) });
    let mut shape = ClusterShape { others: 2, clients: 8, duration: Time::secs(60), ..RunPlan::calm(1, 5).shape };
    shape.limits = ServerLimits { max_inflight: 4, tail_entries: 10, state_digest_every: None, ..shape.limits };
    let limits = &mut shape.limits;
    limits.max_append_bytes = 1024;
    limits.max_uncommitted_bytes = 1024;
    limits.max_apply_bytes = 1024;
    limits.cache_bytes = 1024;
    limits.max_chunk_bytes = 1024;
    limits.max_batch_bytes = 1024;
    shape.network.loss = 300;
    shape.network.duplication = 200;
    shape.network.capacity = Some(10);
    shape.disk = DiskProfile { sync_min: Time::millis(5), sync_mean: Time::millis(20), capacity: None };
    RunPlan { seed: 1, shape, faults: faults.collect() }
}

fn shrink(fails: impl Fn(&RunPlan) -> bool) -> (RunPlan, usize) {
    let mut runs = 0;
    let small = minimize(plan(), &fails, BUDGET, |progress| runs = progress.runs);
    assert!(fails(&small), "the result does not fail");
    assert!(runs < BUDGET, "{runs}");
    for left_out in 0..small.faults.len() {
        let mut smaller = small.clone();
        smaller.faults.remove(left_out);
        assert!(!fails(&smaller), "fault {left_out} is not necessary in {small:?}");
    }
    (small, runs)
}

fn pauses(plan: &RunPlan, server: u32) -> usize {
    let is_it = |timed: &&ScheduledFault| matches!(timed.fault, InjectedFault::Pause { target, .. } if target == FaultTarget::Server(server));
    plan.faults.iter().filter(is_it).count()
}

#[test]
fn only_the_two_necessary_faults_of_thirty_remain() {
    let (small, runs) = shrink(|plan| pauses(plan, 1) > 0 && pauses(plan, 4) > 0);
    assert_eq!(small.faults.len(), 2, "{small:?}");
    assert!(runs < 150, "{runs}");
    assert_eq!(
        small.faults.iter().filter_map(|timed| timed.fault.duration()).max(),
        Some(Time::ZERO),
        "not the shortest"
    );
    assert_eq!(small.faults.last().map(|timed| timed.at), Some(Time::ZERO), "not the earliest");
}

#[test]
fn a_fault_becomes_as_short_as_possible() {
    let lasts =
        |plan: &RunPlan| plan.faults.iter().filter_map(|timed| timed.fault.duration()).max().unwrap_or_default();
    let (small, _) = shrink(|plan| lasts(plan) >= Time::millis(300));
    assert_eq!(small.faults.len(), 1);
    assert!(lasts(&small) <= Time::millis(345), "{small:?}");
}

#[test]
fn irrelevant_settings_of_the_cluster_become_simple() {
    let (small, _) = shrink(|plan| plan.shape.network.loss > 0 && plan.shape.clients >= 3 && plan.shape.voters >= 3);
    let ClusterShape { voters, others, clients, duration, network, .. } = &small.shape;
    assert_eq!((*voters, *others, *clients, *duration), (3, 0, 3, Time::ZERO));
    assert_eq!((network.loss, network.duplication, network.capacity), (300, 0, None));
    assert_eq!(small.shape.limits, ServerLimits::default());
    assert!(small.faults.is_empty(), "{small:?}");
}

#[test]
fn servers_that_a_fault_refers_to_are_kept() {
    let (small, _) = shrink(|plan| pauses(plan, 4) > 0);
    assert_eq!((small.shape.voters, small.shape.others), (4, 0));
}

#[test]
fn a_server_with_an_altered_state_never_becomes_the_only_voter() {
    let original = plan().with(Time::secs(4), InjectedFault::AlteredState { target: FaultTarget::Leader });
    let alters = |plan: &RunPlan| plan.faults.iter().any(|timed| timed.fault.kind() == "altered state");
    let small = minimize(original, alters, BUDGET, |_| ());
    assert_eq!((small.shape.voters, small.faults.len()), (2, 1), "{small:?}");
}

#[test]
fn faults_are_replaced_by_simpler_ones() {
    let (small, _) = shrink(|plan| {
        let any = |is: fn(&InjectedFault) -> bool| plan.faults.iter().any(|timed| is(&timed.fault));
        any(|fault| matches!(fault, InjectedFault::Crash { .. } | InjectedFault::CrashAtWrite { .. }))
            && any(|fault| matches!(fault, InjectedFault::OneWay { .. }))
    });
    let kinds: Vec<_> = small.faults.iter().map(|timed| timed.fault.kind()).collect();
    assert!(kinds == ["crash", "one-way cut"] || kinds == ["one-way cut", "crash"], "{kinds:?}");
}

#[test]
fn non_monotonic_conditions_are_minimized_too() {
    // Removing a single fault never helps, because the number of faults must be odd.
    let (small, _) = shrink(|plan| plan.faults.len() % 2 == 1 && pauses(plan, 2) == 1);
    assert!(small.faults.len() <= 3, "{small:?}");
}

#[test]
fn the_budget_is_respected_and_the_result_still_fails() {
    for budget in [0, 1, 7, 40] {
        let mut runs = 0;
        let fails = |plan: &RunPlan| pauses(plan, 1) > 0 && pauses(plan, 4) > 0;
        let counted = |plan: &RunPlan| {
            runs += 1;
            fails(plan)
        };
        let small = minimize(plan(), counted, budget, |_| ());
        assert!(runs <= budget && fails(&small), "{runs} runs of {budget}");
    }
}

#[test]
fn a_plan_that_does_not_fail_is_returned_unchanged() {
    assert_eq!(minimize(plan(), |_| false, BUDGET, |_| ()), plan());
}
