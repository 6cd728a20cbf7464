//! A server of the key-value store.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use raft_kv::KvMachine;
use raft_kv::users::Caller;
use raft_net_tcp::{ClientOptions, Inbox, Options, Raft, Raw, ServerError, Tcp};
use raft_typed::session::Sessions;

#[cfg(feature = "etcd")]
use crate::etcd::serve_etcd;
use crate::local::history_limit::{limit_history, requested_limits};
use crate::local::{LocalStore, StoreMachine};
use crate::monitor::{Monitor, RecordedMetrics};
use crate::native::extension;
#[cfg(feature = "redis")]
use crate::resp::listen_for_redis;

/// The ports for Redis and etcd clients, with [these certificates](raft_net_tcp::TcpOptions::port_security). By default there are
/// none.
/// Their clients also decide how long the [history](raft_kv::store::HistoryLimits) must be.
#[derive(Clone, Default)]
pub struct FrontEnds {
    /// The address of the ports. Default: the one on which the server listens.
    pub listen: Option<IpAddr>,
    /// The port for Redis clients. It needs the feature `redis`.
    pub redis_port: Option<u16>,
    /// The port for the clients of etcd v3, with gRPC and JSON. It needs the feature `etcd`.
    pub etcd_port: Option<u16>,
    /// The `clientURLs` of this server in the list of members. Default: the etcd port at [`listen`](Self::listen) if that is one
    /// address, and otherwise at the host of this server.
    pub etcd_urls: Vec<String>,
    /// The history keeps each change for this time, if it has the space. Default: ten minutes with the etcd port; otherwise only its size
    /// counts.
    pub history_age: Option<Duration>,
    /// The size of the history, within a quarter of the quota. Default: 4 MiB without an age; otherwise that quarter, or 1 GiB without a quota.
    pub history_bytes: Option<u64>,
    /// For the [`Monitor`] of the etcd port.
    pub recorded_metrics: Option<RecordedMetrics>,
}

/// Starts a server with the block log that [serves logins and watches](crate::serve_logins_and_watches), and returns at once, as
/// [`Builder::spawn`](raft_net_tcp::Builder::spawn) does.
#[allow(clippy::type_complexity, reason = "an alias would hide the state machine from the reader")]
pub fn spawn(options: Options, front_ends: FrontEnds) -> Result<(Raft<Raw<Sessions<KvMachine>>>, Tcp), ServerError> {
    let etcd_urls = etcd_urls(&options, &front_ends);
    let history = requested_limits(&front_ends, options.raft.limits.max_state_bytes);
    let FrontEnds { listen, redis_port, etcd_port, recorded_metrics, .. } = front_ends;
    let cluster = options.raft.cluster.clone();
    let tls = options.tcp.tls.clone();
    let tcp = Tcp::new(options.tcp);
    let opened = tcp.clone();
    let transport = move |inbox: Inbox| {
        let transport = opened.open(inbox.clone())?;
        let store = LocalStore::new(inbox.clone());
        extension::extend(&opened, &store, &etcd_urls);
        let limited = store.with_caller(Caller::Operator);
        inbox.spawn(move || limit_history(limited, history));
        let address = |port: Option<u16>| Some(SocketAddr::new(listen.unwrap_or(opened.local_address()?.ip()), port?));
        if let Some(address) = address(redis_port) {
            listen_for_redis(&opened, &store, address)?;
        }
        if let Some(address) = address(etcd_port) {
            serve_etcd(
                &opened,
                &store,
                Monitor::new(inbox.clone(), opened.clone(), recorded_metrics),
                address,
                etcd_urls,
                ClientOptions { cluster, tls, ..ClientOptions::default() },
            )?;
        }
        Ok(transport)
    };
    Ok((
        Raft::builder(options.raft).storage(options.files).transport(transport).spawn(Raw(StoreMachine::default()))?,
        tcp,
    ))
}

fn etcd_urls(options: &Options, front_ends: &FrontEnds) -> Vec<String> {
    let Some(port) = front_ends.etcd_port else { return Vec::new() };
    if !front_ends.etcd_urls.is_empty() {
        return front_ends.etcd_urls.clone();
    }
    let scheme = if options.tcp.ports_use_tls() { "https" } else { "http" };
    let at_ip = |ip| format!("{scheme}://{}", SocketAddr::new(ip, port));
    let separate = front_ends.listen.filter(|ip| !ip.is_unspecified()).map(at_ip);
    let own = options.raft.own_address().and_then(|own| Some(format!("{scheme}://{}:{port}", own.rsplit_once(':')?.0)));
    Vec::from_iter(separate.or(own).or(options.tcp.listen.map(|address| at_ip(address.ip()))))
}

#[cfg(not(feature = "redis"))]
fn listen_for_redis(_: &Tcp, _: &LocalStore, _: SocketAddr) -> Result<(), &'static str> {
    Err("this server was built without a port for Redis clients: enable the feature `redis` of raft-net-kv")
}

#[cfg(not(feature = "etcd"))]
fn serve_etcd(
    _: &Tcp,
    _: &LocalStore,
    _: Monitor,
    _: SocketAddr,
    _: Vec<String>,
    _: ClientOptions,
) -> Result<(), &'static str> {
    Err("this server was built without a port for etcd clients: enable the feature `etcd` of raft-net-kv")
}
