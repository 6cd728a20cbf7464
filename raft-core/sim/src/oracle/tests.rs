//! Tests of the oracle, with small groups of real servers (`tests/group.rs`). Those in this file show that it accepts
//! correct servers; those in `tests/wrong.rs` show that it reports violations.

mod group;
mod wrong;

use raft_core::storage::Incarnation;
use rand::RngExt;

use group::{JOINING_INCARNATION_MIN, TestGroup};

#[test]
fn correct_servers_are_accepted() {
    for seed in (0..12).step_by(raft_suite::internals::stride()) {
        let mut group = TestGroup::new(seed, 3 + seed % 3, 1);
        for _ in 0..6_000 {
            group.random_step();
        }
        group.heal();
        assert!(group.oracle.committed().0 > 20, "seed {seed}: only {} committed", group.oracle.committed());
    }
}

#[test]
fn a_server_that_lost_its_disk_is_accepted() {
    for seed in (100..106).step_by(raft_suite::internals::stride()) {
        let mut group = TestGroup::new(seed, 5, 0);
        group.settle();
        for round in 0..3_u64 {
            for _ in 0..800 {
                group.random_step();
            }
            group.heal();
            let lost = 1 + group.rng.random_range(0..5_u64);
            group.wipe(lost, Incarnation(JOINING_INCARNATION_MIN * (round + 1) + lost));
            group.settle();
            // A server with a new disk gets its vote back only by being removed and added again.
            group.set_voters((1..=5).filter(|id| *id != lost), false);
            group.set_voters(1..=5, true);
        }
        group.heal();
    }
}
