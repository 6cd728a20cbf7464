//! The replicated key-value store for Rust programs: its client, and a server that you can embed.
//!
//! This is the only one of our crates that your program needs. With the servers of `raftkv` running, this is a complete
//! client:
//!
//! ```no_run
//! use raft_net_kv::KvClient;
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), raft_net_kv::KvError> {
//!     let mut store = KvClient::connect("127.0.0.1:8001");
//!     store.put("greeting", "hello").await?;
//!     let greeting = store.get("greeting").await?;
//!     println!("{:?}", greeting.value.and_then(|value| value.to_text()));
//!     Ok(())
//! }
//! ```
//!
//! **The manual** (`docs/store/rust.md` in the repository) continues from here. These are the main entry points:
//!
//! * [`KvClient`] reads, writes and [watches](KeyWatch) keys, and can hold [locks](Lock).
//! * [`start`] runs a server inside your program.
//! * [`FrontEnds::redis_port`] is a port for Redis clients and requires the `redis` feature. It records the
//!   `raft_network_redis_connections` gauge through the `metrics` crate.
//! * [`FrontEnds::etcd_port`] is a port for etcd clients and requires the `etcd` feature. It records the
//!   `raft_network_etcd_connections` gauge.
//!
//! The feature `tls` secures connections with certificates: see [`Tls`].
//!
//! Each *front end* translates one client protocol into the operations and queries of [`raft_kv::KvMachine`]. There is
//! one for our own protocol (`native/`), one for the Redis protocol (`resp/`) and one for the etcd protocol (`etcd/`).
//! On the server, all three share the code in `local/`.
//!
//! Some comments refer to known faults in consensus systems by an id such as "fault N7". You can look these ids up in
//! `raft-core/tests/faults.md` in the repository.

#![cfg_attr(not(feature = "internals"), allow(unreachable_pub, reason = "that feature exports the wire formats"))]

mod embedded;
#[cfg(feature = "etcd")]
mod etcd;
#[doc(hidden)]
pub mod internals;
mod local;
mod monitor;
mod native;
#[cfg(feature = "redis")]
mod resp;
mod server;

pub use bytes::Bytes;
pub use embedded::{KvServer, start};
pub use monitor::RecordedMetrics;
pub use native::client::{KeptLease, KeyHistory, KeyWatch, KvClient, Lock, TransactionOutcome};
pub use native::error::KvError;
pub use raft_kv::literal::{self, Literal};
pub use raft_kv::store::*;
pub use raft_kv::users;
pub use raft_net_tcp;
pub use raft_net_tcp::{Cause, Client, ClientError, ClientOptions, ClientResponse, Options, ServerError, Tls};
pub use server::{FrontEnds, spawn};
