//! The store in our own protocol: [`KvClient`](crate::KvClient), and the server's side of its logins and watches.
//!
//! `raft-net-tcp` already carries commands and queries to the state machine, so a put or a get needs only the client
//! (`client.rs`). Logins and watches are requests to one particular server. `request.rs` defines them, `extension.rs`
//! answers them, and `long_poll.rs` waits for the events of a watch. `served.rs` describes requests for the log.

pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod extension;
pub(crate) mod long_poll;
pub(crate) mod request;
mod served;
