//! One group on the event loop. Begin with `supervisor.rs`, which opens the storage and starts a run (`run.rs`).

mod recovery;
mod run;
pub(crate) mod supervisor;
mod workers;
