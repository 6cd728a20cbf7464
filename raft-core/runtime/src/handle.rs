//! The types that an application calls. They run on the caller's thread, and pass requests to the server's inbox.

mod backup;
pub(crate) mod builder;
pub(crate) mod host;
pub(crate) mod leadership;
pub(crate) mod raft;
mod restore;
mod skip;
pub(crate) mod watch;
