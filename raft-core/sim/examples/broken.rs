//! An incorrect application, and how the simulator finds the error.
//!
//! The snapshot of this counter omits a field. A server that restores it gives other replies than the others.
//!
//! `cargo run --release -p raft-core-sim --example broken`

use raft_core_sim::plan::RunPlan;
use raft_core_sim::{Report, Simulation, minimize, trace};
use raft_typed::Application;
use rand::RngExt;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Broken {
    total: u64,
    #[serde(skip)]
    count: u64,
}

impl Application for Broken {
    type Command = u64;
    /// The average of all amounts.
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.total += amount;
        self.count += 1;
        self.total / self.count
    }
}

/// Runs a plan that fails, after it was minimized.
fn report() -> Report {
    let simulation = Simulation::typed(Broken::default, |rng| rng.random_range(1..100));
    let rule = |plan: &RunPlan| simulation.run_plan(plan.clone(), false).failure.map(|failure| failure.rule);
    let plan = RunPlan::calm(1, 3);
    let broken = rule(&plan);
    let small = minimize(plan, |smaller| rule(smaller) == broken, 30, |_| {});
    simulation.run_plan(small, true)
}

fn main() {
    print!("{}", trace::timeline(&report()));
}

#[test]
fn a_snapshot_that_omits_a_field_is_found() {
    let report = report();
    let failure = report.failure.as_ref().expect("it is wrong");
    assert!(failure.to_string().contains("omits a field"), "{failure}");
    let documented = include_str!("broken.txt");
    assert_eq!(trace::timeline(&report).to_string(), documented, "save the new output of the example as broken.txt");
}
