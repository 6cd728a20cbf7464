//! A Raft server with a durable log and TCP, and clients that find the leader of its cluster.
//!
//! This is a complete server. Start it three times, with the arguments 1, 2 and 3, and type a number to add:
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
//! **The guide**, `docs/GUIDE.md` in the repository, continues with reads, timers, upgrades, backups and tests.
//! `examples/job_queue.rs` is a service to copy and deploy.
//!
//! * [`start`] replicates a Rust type within your program: an [`Application`] in memory, or a [`Database`] on disk.
//! * [`host`] runs many such groups with one port and one directory.
//! * [`Tcp`] and [`BlockFiles`] are their two parts. [`Raft::builder`] combines each of them with a part of your own.
//! * [`Monitor`] answers health probes and serves the metrics, within your HTTP server.
//! * [`RaftClient`] writes and reads from another process. [`Client`] sends encoded requests, and administers a
//!   cluster.
//!
//! This crate exports the handle of `raft-runtime`, and [`raft_core`] as a module, so it is the only one that a program
//! needs. To follow a request from `accept` to its reply, start with the comment at the top of `server.rs`.
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `docs/FAULTS.md` in the repository
//! explains each id.
//!
//! # Metrics
//!
//! Servers record these metrics through the crate `metrics`. Without a recorder, they are discarded. Several servers in
//! one process share them.
//!
//! * those of [`raft_runtime`](raft_runtime#metrics), such as `raft_server_has_leader`
//! * `raft_disk_wal_fsync_duration_seconds` and `raft_disk_snapshot_fsync_duration_seconds`: histograms
//! * `raft_network_peer_round_trip_time_seconds` and `raft_network_peer_sent_failures_total`: a histogram and a counter
//!   per peer
//! * `raft_network_peer_clock_offset_seconds`: a gauge per peer, which is positive if its wall clock is ahead
//! * `raft_network_client_connections`: a gauge
//! * `raft_tls_expiry_timestamp_seconds`: a gauge per certificate and per authority, also for clients
//!
//! # Features
//!
//! * `tls`: connections with certificates, see [`Tls`].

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
mod sync;
mod system;
mod time;
mod tls;
mod wire;

pub use client::{Client, ClientError, ClientOptions, ClientResponse, RaftClient};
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
    InitReport, Leadership, LogTime, MetadataRow, OnDisk, OpenStorage, Queries, Query, Raft, RaftOptions, Raw,
    Rejection, Replicated, ServerError, StatusWatch, StorageContext, StoredGroups, TestCluster, Watch,
};
pub use raft_typed::codec;
pub use server::{Tcp, TcpOptions};
pub use tls::Tls;
pub use wire::handshake::HandshakeRefusal;
pub use wire::status::{ServerDetails, ServerStatus};

/// The limits and the certificates of a server's ports.
pub mod port {
    pub use crate::identity::CertificateOwner;
    pub use crate::server::ConnectionLimits;
    pub use crate::tls::{PortSecurity, PortTls};
}
