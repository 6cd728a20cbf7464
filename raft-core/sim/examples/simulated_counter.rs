//! How to test an application with the simulator.
//!
//! `cargo run --release -p raft-core-sim --example simulated_counter`

use raft_core_sim::Simulation;
use raft_typed::Application;
use rand::RngExt;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter {
    total: u64,
}

impl Application for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.total += amount;
        self.total
    }
}

fn main() {
    let simulation = Simulation::typed(Counter::default, |rng| rng.random_range(1..100));
    for seed in 0..3 {
        let report = simulation.run(seed);
        assert_eq!(report.failure, None, "seed {seed}");
        println!("seed {seed}: {} operations in {} simulated seconds", report.operations, report.simulated);
    }
}

#[test]
fn the_counter_survives_all_faults() {
    main();
}
