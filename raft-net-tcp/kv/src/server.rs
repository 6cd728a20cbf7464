//! A server of the key-value store.

use std::net::SocketAddr;
use std::time::Duration;

use raft_kv::KvMachine;
use raft_kv::users::Caller;
use raft_net_tcp::{ClientOptions, Inbox, Options, Raft, Raw, ServerError, Tcp};
use raft_typed::session::Sessions;

#[cfg(feature = "etcd")]
use crate::etcd::serve_etcd;
use crate::local::history_limit::{limit_history, requested_limits};
use crate::local::{LocalStore, StoreMachine};
use crate::native::extension;
#[cfg(feature = "redis")]
use crate::serve_redis;

/// The ports for foreign protocols, on the IP address of the server. By default there are none. Their clients also decide how long
/// the [history](raft_kv::store::HistoryLimits) must be.
#[derive(Clone, Default)]
pub struct FrontEnds {
    /// The port for Redis clients. It needs the feature `redis`.
    pub redis_port: Option<u16>,
    /// Redis clients must send this with `AUTH`.
    pub redis_password: Option<String>,
    /// The port for the clients of etcd v3, with gRPC and JSON. It needs the feature `etcd`. Open it on all servers: a leader without
    /// it does not [announce commits](raft_net_tcp::RaftOptions::announce_commits), which delays the watches on its followers.
    pub etcd_port: Option<u16>,
    /// The history keeps each change for this time, if it has the space. Default: ten minutes with the etcd port; otherwise only its size
    /// counts.
    pub history_age: Option<Duration>,
    /// The size of the history, within a quarter of the quota. Default: 4 MiB without an age; otherwise that quarter, or 1 GiB without a quota.
    pub history_bytes: Option<u64>,
}

/// Starts a server with the block log that [serves watches and proofs](crate::serve_watches_and_proofs), and returns at once, as
/// [`Builder::spawn`](raft_net_tcp::Builder::spawn) does.
#[allow(clippy::type_complexity, reason = "an alias would hide the state machine from the reader")]
pub fn spawn(
    mut options: Options,
    front_ends: FrontEnds,
) -> Result<(Raft<Raw<Sessions<KvMachine>>>, Tcp), ServerError> {
    let history = requested_limits(&front_ends, options.raft.limits.max_state_bytes);
    let FrontEnds { redis_port, redis_password, etcd_port, .. } = front_ends;
    options.raft.announce_commits |= etcd_port.is_some();
    let (cluster, tls) = (options.raft.cluster.clone(), options.tcp.tls.clone());
    let tcp = Tcp::new(options.tcp);
    let opened = tcp.clone();
    let transport = move |inbox: Inbox| {
        let transport = opened.open(inbox.clone())?;
        let store = LocalStore::new(inbox.clone());
        extension::extend(&opened, &store, etcd_port);
        let limited = store.with_caller(Caller::Operator);
        inbox.spawn(move || limit_history(limited, history));
        let address = |port: Option<u16>| Some(SocketAddr::new(opened.local_address()?.ip(), port?));
        if let Some(address) = address(redis_port) {
            serve_redis(&opened, &inbox, address, redis_password.as_deref())?;
        }
        if let Some(address) = address(etcd_port) {
            serve_etcd(&opened, &store, address, ClientOptions { cluster, tls, ..ClientOptions::default() })?;
        }
        Ok(transport)
    };
    Ok((
        Raft::builder(options.raft).storage(options.files).transport(transport).spawn(Raw(StoreMachine::default()))?,
        tcp,
    ))
}

#[cfg(not(feature = "redis"))]
fn serve_redis(_: &Tcp, _: &Inbox, _: SocketAddr, _: Option<&str>) -> Result<(), &'static str> {
    Err("this server was built without a port for Redis clients: enable the feature `redis` of raft-net-kv")
}

#[cfg(not(feature = "etcd"))]
fn serve_etcd(_: &Tcp, _: &LocalStore, _: SocketAddr, _: ClientOptions) -> Result<(), &'static str> {
    Err("this server was built without a port for etcd clients: enable the feature `etcd` of raft-net-kv")
}
