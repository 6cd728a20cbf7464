//! The types that an application calls. They run on the caller's thread, and pass requests to the server's inbox.
//!
//! Begin with `raft.rs`, the handle of one group. `watch.rs`, `leadership.rs`, `init.rs`, `skip.rs` and `backup.rs` add
//! methods to it. `builder.rs` starts a server with one group, and `host.rs` one with many. `restore.rs` prepares the
//! storage of a server that does not run.

mod backup;
pub(crate) mod builder;
pub(crate) mod host;
pub(crate) mod init;
pub(crate) mod leadership;
pub(crate) mod raft;
mod restore;
mod skip;
pub(crate) mod watch;
