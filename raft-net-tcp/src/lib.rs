//! A Raft server with a durable log and TCP, and clients that find the leader of its cluster.
//!
//! * [`start`] replicates a Rust type, an [`Application`], within your program. Start there.
//! * [`Tcp`] and [`BlockFiles`] are its two parts. [`Raft::builder`] combines each of them with a part of your own.
//! * [`Client`] and [`KvClient`] send requests from other processes.
//!
//! This crate exports all of `raft-runtime`, so it is the only one that a program needs. To follow a request from `accept`
//! to its reply, start with the comment at the top of `server.rs`. `docs/FAULTS.md` in the repository explains ids such as
//! "fault N7".
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `docs/FAULTS.md` in the repository
//! explains each id.
//!
//! # Metrics
//!
//! Servers record these metrics through the crate `metrics`. Without a recorder, they are discarded. Several servers in
//! one process share them.
//!
//! * `raft_server_commit_duration_seconds` and `raft_disk_wal_fsync_duration_seconds`: histograms
//! * `raft_network_client_connections` and `raft_network_redis_connections`: gauges
//!
//! # Features
//!
//! * `kv` (default): [`KvClient`], and the Redis port [`serve_redis`]. Without it, neither the key-value machine nor
//!   Python literals are compiled.
//! * `tls`: connections with certificates, see [`Tls`].

mod address;
mod backoff;
mod buffer_budget;
mod client;
mod client_connection;
mod files;
pub mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod handshake;
#[cfg(feature = "kv")]
mod kv_client;
mod message;
mod options;
mod pool;
pub mod protocol;
#[cfg(feature = "kv")]
mod resp;
mod server;
mod tls;

pub use address::{AddressError, ServerAddress};
pub use client::{
    Client, ClientError, ClientOptions, ClientResponse, HistoryError, MemberList, RequestError, RewrittenHistory,
    UnfinishedChange, VerifiedHead,
};
pub use client_connection::{ClientConnection, ConnectionError, Identity};
pub use files::BlockFiles;
#[cfg(feature = "kv")]
pub use kv_client::{KvClient, KvResponse, ScanPage};
pub use options::{Options, start};
pub use pool::ConnectionPool;
use raft_core::codec;
pub use raft_runtime::*;
#[cfg(feature = "kv")]
pub use resp::serve_redis;
pub use server::{ConnectionLimits, Link, LinkError, Tcp, TcpError, TcpOptions};
#[cfg(feature = "tls")]
pub use tls::TlsError;
pub use tls::{CertificateOwner, Tls};
