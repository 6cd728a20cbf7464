//! Clusters, storages and state machines that the tests share.

use proptest::prelude::ProptestConfig;
pub use raft_script::cluster;

pub mod controlled_storage;
pub mod faulty_database;
pub mod faulty_storage;
pub mod founders;
pub mod messages;
pub mod outbox;
pub mod server;
pub mod servers;
pub mod single_node;
pub mod sum;

/// Divides the default of 256 cases, for tests with long cases. `PROPTEST_CASES` overrides the result, undivided.
pub fn fewer_cases(divisor: u32) -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig { cases: config.cases.div_ceil(divisor), ..config }
}
