//! Runs a Raft server over TCP, and provides clients that find the leader of its cluster.
//!
//! * [`Raft`] replicates a Rust type within your application. Start there.
//! * [`Engine`] does the same with any state machine: it runs a server, and repairs its files after faults.
//! * [`Server`] connects one `raft_core::Replica` to sockets, a clock and a storage of your choice.
//! * [`Client`] and [`KvClient`] send requests from other processes.
//!
//! One event loop on one thread does all the work of a server. To follow a request from `accept` to its reply, start with
//! the comment at the top of `server.rs`.
//!
//! The wire format is in [`frame`], [`handshake`] and [`protocol`]. [`repair`] restores a damaged log before a server
//! starts. `resp.rs` serves Redis clients.
//!
//! Every wait has a deadline, and every queue has a budget: see [`ConnectionLimits`].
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
//! * `kv` (default): [`KvClient`], and the Redis port [`Server::with_redis`]. Without it, neither the key-value machine nor
//!   Python literals are compiled.
//! * `tls`: connections with certificates, see [`Tls`].

mod address;
mod backup;
mod buffer_budget;
mod client;
mod client_connection;
mod clients;
mod config;
mod connecting;
mod connection;
mod control;
mod engine;
mod files;
pub mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod handshake;
mod hub;
#[cfg(feature = "kv")]
mod kv_client;
mod lease_clock;
mod links;
mod local_client;
mod message;
mod notice;
mod output;
mod panic_alarm;
mod peers;
mod pool;
pub mod protocol;
mod raft;
pub mod repair;
#[cfg(feature = "kv")]
mod resp;
mod server;
mod tls;
mod waker;

pub use address::{AddressError, ServerAddress};
pub use client::{
    Client, ClientError, ClientOptions, ClientResponse, HistoryError, MemberList, RequestError, RewrittenHistory,
    UnfinishedChange, VerifiedHead,
};
pub use client_connection::{ClientConnection, ConnectionError, Identity};
pub use config::{CommandOwner, ConnectionLimits, Password, ServerConfig, draw_incarnation};
pub use control::{Control, ServerHandle, ServerStopped};
pub use engine::{Engine, EngineError, EngineHandle, EngineLog, RaftOptions};
pub use files::BlockFiles;
#[cfg(feature = "kv")]
pub use kv_client::{KvClient, KvResponse, ScanPage};
pub use links::{Link, LinkError, LinkFaults};
pub use notice::{Notice, NoticeSink};
pub use peers::Peers;
pub use pool::ConnectionPool;
pub use raft::Raft;
pub use raft_kv::CodecError;
use raft_kv::codec;
pub use raft_runtime::BackupError;
pub use server::{BindError, Server};
#[cfg(feature = "tls")]
pub use tls::TlsError;
pub use tls::{CertificateOwner, Tls};
pub use waker::Waker;
