//! A fake simulator for tests of the command line. Seeds that end in 7 break a rule, seed 13 panics, and so does drawing the
//! plan of seed 1013.

use std::collections::BTreeMap;
use std::time::Duration;

use super::engine::SimEngine;
use raft_core::{NodeId, RoleName, Term};
use raft_sim::plan::{
    ClusterShape, DiskProfile, FaultTarget, InjectedFault, NetworkProfile, RunPlan, ScheduledFault, ServerLimits,
};
use raft_sim::{Failure, Report, Rng, Time, TraceEntry, TraceEvent, between, chance, rng};

/// These two faults together break a rule.
const HARMFUL: [InjectedFault; 2] = [InjectedFault::HandOver, InjectedFault::Transfer { to: 2 }];

fn draw(seed: u64) -> RunPlan {
    if seed == 1013 {
        let _ = [0].split_at(2);
    }
    let rng = &mut rng(seed, "toy");
    let mut faults: Vec<ScheduledFault> = (0..20)
        .map(|_| {
            let (target, lasts) =
                (FaultTarget::Server(number(rng, 5)), between(rng, Time::millis(10), Time::millis(900)));
            let fault = match number(rng, 4) {
                1 => InjectedFault::Crash { target, down: lasts },
                2 => InjectedFault::Pause { target, lasts },
                3 => InjectedFault::Partition { sides: vec![vec![1, 2], vec![3, 4, 5]], lasts },
                _ => InjectedFault::SlowDisk { target, factor: 10, lasts },
            };
            ScheduledFault { at: between(rng, Time::ZERO, Time::secs(5)), fault }
        })
        .collect();
    if seed % 10 == 7 {
        let harmful = HARMFUL.into_iter().map(|fault| ScheduledFault { at: Time::secs(5), fault });
        faults.extend(harmful);
    }
    faults.sort_by_key(|timed| timed.at);
    RunPlan { seed, shape: shape(), faults }
}

fn run(plan: RunPlan, with_trace: bool) -> Report {
    if plan.seed == 13 && !plan.faults.is_empty() {
        // Panics without a call that the lints forbid.
        let _ = [0].split_at(2);
    }
    let mut faults = BTreeMap::new();
    for timed in &plan.faults {
        *faults.entry(timed.fault.kind()).or_default() += 1;
    }
    let breaks = HARMFUL.iter().all(|harmful| plan.faults.iter().any(|timed| timed.fault == *harmful));
    let at = Time::secs(6);
    let failure =
        breaks.then(|| Failure { at, rule: "Election safety", details: "servers 1 and 2 lead term 3".into() });
    let mut trace = if with_trace { events(&plan) } else { Vec::new() };
    if let Some(failure) = failure.as_ref().filter(|_| with_trace) {
        trace.push(TraceEntry { at, event: TraceEvent::Violation { words: failure.details.clone() } });
    }
    let fingerprint = plan.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Report { plan, simulated: at, faults, steps: 100, operations: 10, committed: 5, fingerprint, failure, trace }
}

pub(crate) const ENGINE: SimEngine = SimEngine { draw, simulate: run, marks };

pub(crate) fn engine_with_bug(bug: Option<&str>) -> SimEngine {
    let clean: fn(RunPlan, bool) -> Report = |plan, with_trace| {
        let report = run(RunPlan { faults: Vec::new(), ..plan.clone() }, with_trace);
        Report { plan, ..report }
    };
    let simulate: fn(RunPlan, bool) -> Report = match bug {
        Some("Sevens") => |plan: RunPlan, with_trace| {
            // Later seeds end first.
            std::thread::sleep(Duration::from_millis(20_u64.saturating_sub(plan.seed % 20)));
            run(plan, with_trace)
        },
        Some("Panics") => |plan: RunPlan, _| {
            let _ = [0].split_at(usize::try_from(plan.seed).unwrap_or(0));
            run(RunPlan { faults: Vec::new(), ..plan }, false)
        },
        _ => clean,
    };
    SimEngine { simulate, ..ENGINE }
}

fn marks() -> Vec<(&'static str, u64)> {
    vec![("Often", 500), ("Seldom", 3), ("Never", 0)]
}

fn number(rng: &mut Rng, below: u64) -> u32 {
    u32::try_from(between(rng, Time(1), Time(below)).0).unwrap_or(1)
}

fn events(plan: &RunPlan) -> Vec<TraceEntry> {
    let mut rng = rng(plan.seed, "story");
    let mut trace: Vec<TraceEntry> = Vec::new();
    let mut record = |at, what| trace.push(TraceEntry { at, event: what });
    for id in 1..=5 {
        record(Time::ZERO, TraceEvent::Started { server: NodeId(id), boot_id: 1 });
    }
    for ScheduledFault { at, fault } in &plan.faults {
        record(*at, TraceEvent::Fault { words: fault.to_string() });
        let lasts = fault.duration().unwrap_or_default();
        match fault {
            InjectedFault::Crash { target: FaultTarget::Server(id), .. } => {
                record(*at, TraceEvent::Crashed { server: NodeId(*id) });
                record(*at + lasts, TraceEvent::Started { server: NodeId(*id), boot_id: 2 });
            }
            InjectedFault::Pause { target: FaultTarget::Server(id), .. } => {
                record(*at, TraceEvent::Paused { server: NodeId(*id) });
                record(*at + lasts, TraceEvent::Resumed { server: NodeId(*id) });
            }
            _ => {}
        }
    }
    let mut message = 0;
    for round in 0..200_u64 {
        let at = Time::millis(150 + round * 30);
        let (leader, term) = (NodeId(1 + u32::try_from(round / 80).unwrap_or(0)), Term(1 + round / 80));
        let elects = round % 80 == 0;
        let words =
            if elects { "RequestVote last 9/1".to_owned() } else { format!("Heartbeat {round}, commit {round}") };
        if elects {
            record(at, TraceEvent::Role { server: leader, role: RoleName::Candidate, term });
        }
        for to in (1..=5).map(NodeId).filter(|to| *to != leader) {
            message += 2;
            record(at, TraceEvent::Sent { message, from: leader, to, term, words: words.clone() });
            let arrives = at + between(&mut rng, Time::millis(1), Time::millis(9));
            if chance(&mut rng, 100) {
                record(arrives, TraceEvent::Lost { message });
                continue;
            }
            record(arrives, TraceEvent::Delivered { message });
            if elects {
                record(arrives, TraceEvent::Role { server: to, role: RoleName::Follower, term });
            }
            let (answer, words) =
                (message + 1, format!("{}Response {round}", if elects { "RequestVote" } else { "Heartbeat" }));
            record(arrives, TraceEvent::Sent { message: answer, from: to, to: leader, term, words });
            record(arrives + Time::millis(3), TraceEvent::Delivered { message: answer });
        }
        if elects {
            record(at + Time::millis(12), TraceEvent::Role { server: leader, role: RoleName::Leader, term });
        }
        record(at + Time::millis(12), TraceEvent::Committed { server: leader, index: round });
        record(
            at + Time::millis(14),
            TraceEvent::Client { client: number(&mut rng, 3), words: "put \"x\" <- 1".into() },
        );
    }
    trace.sort_by_key(|entry| entry.at);
    trace
}

fn shape() -> ClusterShape {
    let ms = Time::millis(1);
    let (latency_min, latency_mean, late_max) = (ms, ms, Time::ZERO);
    let network = NetworkProfile {
        latency_min,
        latency_mean,
        loss: 100,
        duplication: 0,
        late: 0,
        late_max,
        in_order: true,
        capacity: None,
    };
    let limits = ServerLimits {
        max_append_bytes: 1,
        max_inflight: 1,
        max_uncommitted_bytes: 1,
        max_apply_bytes: 1,
        cache_bytes: 1,
        max_chunk_bytes: 1,
        tail_entries: 1,
        max_batch_bytes: 1,
        snapshot_every_bytes: None,
        state_digest_every: None,
        lease_drift: None,
        segment_bytes: 16 << 10,
    };
    ClusterShape {
        voters: 5,
        others: 0,
        duration: Time::secs(6),
        tick: Time::millis(10),
        election_ticks: 10,
        heartbeat_ticks: 3,
        batch_window: Time::ZERO,
        network,
        disk: DiskProfile { sync_min: ms, sync_mean: ms },
        machine_task: None,
        limits,
        clients: 3,
        think: ms,
    }
}
