//! Rules of the runtime, each as a type without threads, locks or a clock. The time is an argument, or is counted in ticks.

pub(crate) mod availability;
pub(crate) mod commit_timer;
pub(crate) mod fair_queue;
pub(crate) mod handover;
pub(crate) mod open_batch;
pub(crate) mod read_scheduler;
pub(crate) mod task_pace;
