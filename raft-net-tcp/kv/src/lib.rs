//! The front ends of the replicated key-value store, [`raft_kv::KvMachine`]. A front end translates one client protocol
//! into the operations and queries of the store: our own protocol (`native/`), that of Redis (`resp/`), or that of etcd
//! (`etcd/`). On a server, all three share the code in `local/`.
//!
//! They use only the public API of `raft-net-tcp`, so they also show how to add a client or a protocol to a server.
//!
//! * [`spawn`] starts a server with all of them.
//! * [`KvClient`] reads, writes and [watches](KeyWatch) keys, and holds [locks](Lock).
//! * [`serve_logins_and_watches`] lets a server answer the logins and watches of that client.
//! * [`Monitor`] answers health probes, and requests for the metrics.
//! * `serve_redis` (feature `redis`) opens a port for Redis clients. It records the gauge
//!   `raft_network_redis_connections` with `metrics`.
//! * [`FrontEnds::etcd_port`] (feature `etcd`) is a port for etcd clients. Its gauge is
//!   `raft_network_etcd_connections`.
//!
//! Comments cite known faults of consensus systems by an id, such as "fault N7". `docs/FAULTS.md` in the repository
//! explains each id.

#![cfg_attr(not(feature = "internals"), allow(unreachable_pub, reason = "that feature exports the wire formats"))]

#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internals;
mod local;
mod monitor;
mod native;
#[cfg(feature = "redis")]
mod resp;
mod server;

pub use monitor::{Monitor, MonitorResponse, RecordedMetrics};
pub use native::client::{KeptLease, KeyHistory, KeyWatch, KvClient, Lock, TransactionOutcome};
pub use native::error::KvError;
pub use native::extension::serve_logins_and_watches;
#[cfg(feature = "redis")]
pub use resp::serve_redis;
pub use server::{FrontEnds, spawn};
