//! A Raft server with a durable log and a TCP transport, plus clients that find the cluster's leader automatically.
//!
//! The following program is a complete server. Start three copies of it with the arguments 1, 2 and 3, and then type a
//! number to add it to the counter:
//!
//! ```no_run
//! use raft_net_tcp::{Application, Cause, Options};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter {
//!     count: i64,
//! }
//!
//! impl Application for Counter {
//!     type Command = i64;
//!     type Reply = i64;
//!
//!     fn apply(&mut self, amount: i64) -> i64 {
//!         self.count = self.count.saturating_add(amount);
//!         self.count
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Cause> {
//!     let id: u32 = std::env::args().nth(1).ok_or("which server? 1, 2 or 3")?.parse()?;
//!     let members = [(1, "127.0.0.1:7101"), (2, "127.0.0.1:7102"), (3, "127.0.0.1:7103")];
//!     let options = Options::new(id, members, format!("data/counter-{id}"));
//!     let raft = raft_net_tcp::start(options, Counter::default()).await?;
//!     for line in std::io::stdin().lines() {
//!         match raft.write(line?.trim().parse().unwrap_or(0)).await {
//!             Ok(count) => println!("the counter is {count}"),
//!             Err(error) => println!("{error}"),
//!         }
//!     }
//!     Ok(raft.shutdown().await?)
//! }
//! ```
//!
//! **The manual** (`docs/library` in the repository) picks up from here and covers reads, timers, upgrades,
//! backups and testing. For a service that you can copy and deploy, see `examples/job_queue.rs`.
//!
//! These are the main entry points:
//!
//! * [`start`] replicates a Rust type inside your program, either an in-memory [`Application`] or an on-disk
//!   [`Database`].
//! * [`host`] runs many independent Raft groups of this kind, which share one port and one directory.
//!   [`route`] reaches each of them from any host.
//! * [`Tcp`] and [`BlockFiles`] are the transport and the storage that both functions use. With [`Raft::builder`], you
//!   can combine either one with a storage or transport of your own.
//! * [`Streams`] runs servers and clients on your service's own connections, so that they need no port of their own.
//! * [`Monitor`] answers health probes and serves metrics from inside your own HTTP server.
//! * [`RaftClient`] lets another process write and read. [`Client`] sends encoded requests and administers a cluster.
//!
//! This is the only one of our crates that your program needs, because it re-exports the handle from `raft-runtime` and
//! makes [`raft_core`] available as a module. To follow a request through the code from `accept` to the reply, start
//! with the comment at the top of `server.rs`.
//!
//! Some comments refer to known faults in consensus systems by an id such as "fault E11". You can look these ids up in
//! `raft-core/tests/faults.md` in the repository.
//!
//! # Metrics
//!
//! Servers record the following metrics through the `metrics` crate, which discards them unless you install a recorder.
//! If you run several servers in one process, they share the same metrics.
//!
//! * All the metrics from [`raft_runtime`](raft_runtime#metrics), such as `raft_server_has_leader`.
//! * `raft_disk_wal_fsync_duration_seconds` and `raft_disk_snapshot_fsync_duration_seconds`: Two histograms.
//! * `raft_network_peer_round_trip_time_seconds`: One histogram per peer.
//! * `raft_network_peer_sent_failures_total`: One counter per peer.
//! * `raft_network_peer_clock_offset_seconds`: One gauge per peer, which is positive if the peer's wall clock is ahead.
//! * `raft_network_client_connections`: A gauge.
//! * `raft_tls_expiry_timestamp_seconds`: One gauge per certificate and one per CA. Clients record this metric too.
//!
//! # Features
//!
//! * `tls`: Secures connections with certificates. See [`Tls`].

#![cfg_attr(not(feature = "internals"), allow(unreachable_pub, reason = "that feature exports the wire formats"))]

mod address;
mod buffer_budget;
mod client;
mod error;
mod files;
mod identity;
#[doc(hidden)]
pub mod internals;
mod link;
mod monitor;
mod options;
mod server;
mod streams;
mod system;
mod time;
mod tls;
mod wire;

pub use client::{Client, ClientError, ClientOptions, ClientResponse, RaftClient, Routed, route};
pub use error::TcpError;
pub use files::BlockFiles;
pub use link::Link;
pub use monitor::Monitor;
pub use options::{Options, host, spawn, start};
pub use raft_core;
pub use raft_core::machine::ApplyStep;
pub use raft_core::status::{Readiness, Status};
pub use raft_runtime::{
    Application, BackendChange, BackupError, BackupInfo, BlockingBackend, BlockingStorage, Builder, Cause, Database,
    Error, Group, GroupError, GroupId, Host, HostInbox, HostStatus, HostStorage, HostTransport, Inbox, InitError,
    Leadership, LogPosition, LogTime, MetadataRow, NotStoppable, OnDisk, OpenStorage, Queries, Query, Raft,
    RaftOptions, Raw, Rejection, Replicated, ServerError, StatusWatch, StorageContext, StoredGroups, TestCluster,
    TestDisk, TestHosts, TestInbox, Watch,
};
pub use raft_typed::codec;
pub use server::{Tcp, TcpOptions};
pub use streams::{OtherSide, Streams};
pub use tls::Tls;
pub use wire::handshake::HandshakeRefusal;
pub use wire::status::{ServerDetails, ServerStatus};

/// The limits and the certificates of a server's ports.
pub mod port {
    pub use crate::identity::CertificateOwner;
    pub use crate::server::ConnectionLimits;
    pub use crate::tls::{PortSecurity, PortTls};
}
