//! One group on the event loop. Begin with `supervisor.rs`, which opens the storage and starts a run (`run.rs`).

pub(crate) mod new_lineage;
mod recovery;
mod run;
pub(crate) mod supervisor;
mod workers;
