//! The algorithm of the paper, with one file per section.

pub(crate) mod election;
pub(crate) mod heartbeat;
pub(crate) mod install_snapshot;
#[cfg(debug_assertions)]
pub(crate) mod invariants;
pub(crate) mod membership;
pub(crate) mod read_index;
pub(crate) mod replication;
pub(crate) mod snapshot;
pub(crate) mod term;
