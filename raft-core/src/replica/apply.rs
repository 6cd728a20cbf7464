//! Applies committed entries to the state machine. Begin with `machine_task.rs`, and continue with `applier.rs`.

pub(crate) mod applier;
pub(crate) mod comparison;
pub(crate) mod database;
pub(crate) mod decoding;
pub(crate) mod digests;
pub(crate) mod machine_task;
pub(crate) mod panics;
pub(crate) mod replay;
