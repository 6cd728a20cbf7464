//! The types that an application calls. They run on the caller's thread, and pass requests to the server's inbox.

pub(crate) mod builder;
pub(crate) mod leadership;
pub(crate) mod raft;
mod skip;
pub(crate) mod status;
pub(crate) mod watch;
