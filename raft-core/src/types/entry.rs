//! The contents of the entries that a `Replica` proposes, and the state that the library derives from them.

pub(crate) mod apply_state;
pub(crate) mod batch;
pub(crate) mod origins;
pub(crate) mod skip;
