//! The contents of the entries that a `Replica` proposes, and the state that the library derives from them.
//!
//! For a `Node`, the payload of a command entry is opaque. A `Replica` gives it a structure:
//!
//! * `batch.rs` packs many commands into one entry, a *batch*.
//! * `origins.rs` recognizes copies of a batch, so that each write applies once.
//! * `skip.rs` encodes an operator's decision to skip a command that has panicked.
//! * `apply_state.rs` combines these, and derives the active version and the time from the log.

pub(crate) mod apply_state;
pub(crate) mod batch;
pub(crate) mod origins;
pub(crate) mod skip;
