//! The front ends of the replicated key-value store, [`raft_kv::KvMachine`]. A front end translates one client protocol
//! into the operations and queries of the store: our own protocol (`native/`), that of Redis (`resp/`), or that of etcd
//! (`etcd/`). On a server, all three share the code in `local/`.
//!
//! * [`spawn`] starts a server with all of them.
//! * [`KvClient`] reads, writes and [watches](KeyWatch) keys, and holds [locks](Lock).
//! * [`FrontEnds::redis_port`] (feature `redis`) is a port for Redis clients. It records the gauge
//!   `raft_network_redis_connections` with `metrics`.
//! * [`FrontEnds::etcd_port`] (feature `etcd`) is a port for etcd clients. Its gauge is
//!   `raft_network_etcd_connections`.
//!
//! Comments cite known faults of consensus systems by an id, such as "fault N7". `docs/FAULTS.md` in the repository
//! explains each id.

#![cfg_attr(not(feature = "internals"), allow(unreachable_pub, reason = "that feature exports the wire formats"))]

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

pub use monitor::RecordedMetrics;
pub use native::client::{KeptLease, KeyHistory, KeyWatch, KvClient, Lock, TransactionOutcome};
pub use native::error::KvError;
pub use server::{FrontEnds, spawn};
