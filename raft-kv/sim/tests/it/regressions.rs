//! Plans that once failed, and new seeds.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use raft_kv_sim::plan::{InjectedFault, RunPlan};
use raft_kv_sim::{Time, draw_plan, run_plan, trace};

const REGRESSIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/regressions");

const DRAWN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/drawn.txt");

#[test]
fn plans_that_once_failed_pass() {
    let mut broken = String::new();
    for file in plans() {
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let plan: RunPlan = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        if let Some(failure) = run_plan(plan, false).failure {
            let name = file.display();
            let command = "cargo run --release -p raft-kv-sim -- replay --plan";
            let _ = writeln!(broken, "{name} fails again: {failure}\n  to replay it: {command} {name}");
        }
    }
    assert!(broken.is_empty(), "{broken}");
}

fn plans() -> Vec<PathBuf> {
    let entries = fs::read_dir(REGRESSIONS).unwrap_or_else(|error| panic!("{REGRESSIONS}: {error}"));
    let paths = entries.map(|entry| entry.unwrap_or_else(|error| panic!("{REGRESSIONS}: {error}")).path());
    let mut files: Vec<PathBuf> = paths.filter(|path| path.file_name() != Some("README.md".as_ref())).collect();
    files.sort();
    for file in &files {
        assert_eq!(file.extension().and_then(|end| end.to_str()), Some("json"), "{} is not a plan", file.display());
    }
    files
}

#[test]
fn equal_plans_give_equal_runs() {
    for seed in [1, 2, 4, 9].into_iter().step_by(raft_suite::internals::stride()) {
        let plan = short(seed);
        let first = run_plan(plan.clone(), true);
        let second = run_plan(plan, false);
        assert_eq!(first.fingerprint, second.fingerprint, "seed {seed}: recording a trace changes the run");
        assert_eq!(
            (first.steps, first.operations, first.committed),
            (second.steps, second.operations, second.committed)
        );
        let third = run_plan(first.plan.clone(), true);
        assert_eq!(trace::timeline(&first).to_string(), trace::timeline(&third).to_string(), "seed {seed}");
        assert_ne!(first.fingerprint, run_plan(short(seed + 1), false).fingerprint);
    }
}

/// Bug reports refer to seeds. A change of the random choices gives each seed another plan, so it must be intended.
#[test]
fn a_seed_always_has_the_same_plan() {
    let mut drawn = String::new();
    for seed in 0..100 {
        let text = serde_json::to_string(&draw_plan(seed)).unwrap();
        assert_eq!(serde_json::from_str::<RunPlan>(&text).unwrap(), draw_plan(seed), "saving changes the plan");
        let _ = writeln!(drawn, "{seed} {:016x}", fnv(text.as_bytes()));
    }
    super::golden(Path::new(DRAWN), &drawn);
}

#[test]
fn some_seeds_restart_a_single_voter_on_a_slow_disk() {
    let is_such_plan = |RunPlan { shape, faults, .. }: &RunPlan| {
        let election = shape.tick.times(shape.election_ticks.into());
        let has_crash = faults.iter().any(|timed| matches!(timed.fault, InjectedFault::Crash { .. }));
        shape.voters == 1 && shape.disk.sync_min.times(4) >= election && has_crash
    };
    let count = (0..1000).map(draw_plan).filter(is_such_plan).count();
    assert!(count >= 10, "only {count} of 1000 seeds");
}

#[test]
fn some_seeds_have_large_ids() {
    let count = (0..1000).map(draw_plan).filter(|plan| plan.shape.has_large_ids).count();
    assert!((100..300).contains(&count), "{count} of 1000 seeds");
}

fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// In a debug build, `raft-core` also checks its own invariants after each step.
#[test]
fn new_seeds_pass() {
    let mut faults = 0;
    for seed in (1_000..1_010).step_by(raft_suite::internals::stride()) {
        let report = run_plan(short(seed), false);
        assert_eq!(report.failure, None, "seed {seed}, shortened");
        faults += report.faults.values().sum::<u64>();
    }
    assert!(faults > 0, "no fault was injected");
}

fn short(seed: u64) -> RunPlan {
    let mut plan = draw_plan(seed);
    plan.shape.duration = plan.shape.duration.min(Time::secs(4));
    plan
}
