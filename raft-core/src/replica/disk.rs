//! Keeps the disk usable: watches its free space, limits the growth of the state, and seals an idle log.

pub(crate) mod free_space;
pub(crate) mod growth;
pub(crate) mod seal_timer;
