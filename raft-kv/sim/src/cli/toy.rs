//! A fake simulator for tests of the command line. Seeds that end in 7 break a rule, seed 13 panics, and so does drawing the
//! plan of seed 1013.

use std::collections::BTreeMap;
use std::time::Duration;

use super::engine::SimEngine;
use raft_core::{NodeId, Term};
use raft_kv_sim::internals::{TraceEntry, TraceEvent};
use raft_kv_sim::plan::{FaultTarget, InjectedFault, RunPlan};
use raft_kv_sim::{Failure, Report, Time};

/// These two faults together break a rule.
const HARMFUL: [InjectedFault; 2] = [InjectedFault::HandOver, InjectedFault::Transfer { to: 2 }];

fn draw(seed: u64) -> RunPlan {
    assert_ne!(seed, 1013);
    let mut faults = vec![InjectedFault::Crash { target: FaultTarget::Leader, down: Time::millis(100) }; 20];
    if seed % 10 == 7 {
        faults.extend(HARMFUL);
    }
    faults.into_iter().fold(RunPlan::calm(seed, 5), |plan, fault| plan.with(Time::secs(5), fault))
}

fn run(plan: RunPlan, with_trace: bool) -> Report {
    assert!(plan.seed != 13 || plan.faults.is_empty());
    let mut faults = BTreeMap::new();
    for timed in &plan.faults {
        *faults.entry(timed.fault.kind()).or_default() += 1;
    }
    let breaks = HARMFUL.iter().all(|harmful| plan.faults.iter().any(|timed| timed.fault == *harmful));
    let at = Time::secs(6);
    let mut failure = Failure::new("Election safety", "servers 1 and 2 lead term 3".into());
    failure.at = at;
    let failure = if breaks { Some(failure) } else { None };
    let mut events = vec![
        TraceEvent::Sent {
            message: 1,
            from: NodeId(2),
            to: NodeId(1),
            term: Term(3),
            words: "HeartbeatResponse".into(),
        },
        TraceEvent::Client { client: 1, words: "put x = 1".into() },
    ];
    events.extend(plan.faults.iter().map(|timed| TraceEvent::Fault { words: format!("{timed:?}") }));
    events.extend(failure.iter().map(|failure| TraceEvent::Violation { words: failure.details.clone() }));
    let trace = events.into_iter().filter(|_| with_trace).map(|event| TraceEntry { at, event }).collect();
    let fingerprint = plan.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Report { plan, simulated: at, faults, steps: 100, operations: 10, committed: 5, fingerprint, failure, trace }
}

pub(crate) const ENGINE: SimEngine = SimEngine { draw, simulate: run, marks };

pub(crate) fn engine_with_bug(bug: Option<&str>) -> SimEngine {
    let simulate: fn(RunPlan, bool) -> Report = match bug {
        Some("Sevens") => |plan: RunPlan, with_trace| {
            // Later seeds end first.
            std::thread::sleep(Duration::from_millis(20_u64.saturating_sub(plan.seed % 20)));
            run(plan, with_trace)
        },
        Some("Panics") => |plan: RunPlan, _| {
            assert!(plan.seed < 2);
            run(RunPlan { faults: Vec::new(), ..plan }, false)
        },
        _ => |plan, with_trace| run(RunPlan { faults: Vec::new(), ..plan }, with_trace),
    };
    SimEngine { simulate, ..ENGINE }
}

fn marks() -> Vec<(&'static str, u64)> {
    vec![("Often", 500), ("Seldom", 3), ("Never", 0)]
}
