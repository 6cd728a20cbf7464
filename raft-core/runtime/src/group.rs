//! One group on a server. Begin with `supervisor.rs`, which opens the storage and starts a run (`run.rs`).

pub(crate) mod availability;
pub(crate) mod client_thread;
pub(crate) mod fair_queue;
pub(crate) mod inbox;
pub(crate) mod machine;
pub(crate) mod open_batch;
pub(crate) mod recovery;
pub(crate) mod run;
pub(crate) mod server_view;
mod starving_readers;
pub(crate) mod stop_guard;
pub(crate) mod supervisor;
pub(crate) mod unread_reply;
pub(crate) mod workers;
