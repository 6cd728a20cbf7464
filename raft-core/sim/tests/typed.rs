//! Simulations of typed applications.

use std::collections::HashSet;

use raft_core_sim::Simulation;
use raft_typed::Application;
use rand::RngExt;
use serde::{Deserialize, Serialize};

/// A command adds a job, or takes one: the smallest if `IS_ORDERED`, otherwise any.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs<const IS_ORDERED: bool>(HashSet<u8>);

impl<const IS_ORDERED: bool> Application for Jobs<IS_ORDERED> {
    type Command = Option<u8>;
    type Reply = Option<u8>;

    fn apply(&mut self, job: Option<u8>) -> Option<u8> {
        let Some(job) = job else {
            let next = *if IS_ORDERED { self.0.iter().min() } else { self.0.iter().next() }?;
            return self.0.take(&next);
        };
        self.0.replace(job)
    }
}

fn draw(rng: &mut raft_core_sim::Rng) -> Option<u8> {
    rng.random_ratio(2, 3).then(|| rng.random_range(0..100))
}

#[test]
fn a_correct_application_passes() {
    let simulation = Simulation::typed(Jobs::<true>::default, draw);
    for seed in (0..4).step_by(raft_suite::stride()) {
        let report = simulation.run(seed);
        assert_eq!(report.failure, None, "seed {seed}");
        assert!(report.operations > 0, "seed {seed}");
    }
}

#[test]
fn an_application_that_is_not_deterministic_fails() {
    let plan = raft_core_sim::plan::RunPlan::calm(1, 3);
    assert!(Simulation::typed(Jobs::<false>::default, draw).run_plan(plan, false).failure.is_some());
}
