//! The port for etcd clients. The ignored tests need the programs that `.ci/run` installs.

use std::time::Duration;

use raft_net_kv::internals::etcd::*;
use tokio::time::timeout;

use crate::support::{Cluster, free_ports};

mod differential;
mod gateway;
mod grpc;
mod haproxy;
mod history;
mod http2;
mod import;
mod keys;
mod large_results;
mod leases;
mod log;
mod maintenance;
mod members;
pub(crate) mod monitoring;
mod pressure;
mod programs;
mod real_etcd;
mod reconnects;
mod recoveries;
mod stops;
mod users;
mod watches;

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
const BACKUP: &str = "/etcdserverpb.Maintenance/Snapshot";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

struct EtcdCluster {
    servers: Cluster,
    last_port: u16,
}

/// A connection whose calls must succeed.
#[derive(Clone)]
struct Etcd(EtcdClient);

impl EtcdCluster {
    fn start(count: u16, options: &[&'static str]) -> Self {
        let mut cluster = Self::new(count);
        cluster.servers.options = options.into();
        cluster.servers.start_all();
        cluster
    }

    fn new(count: u16) -> Self {
        let mut cluster = Self { servers: Cluster::new(count), last_port: free_ports(count) + count };
        cluster.servers.own_options =
            (1..=count).map(|id| (id, vec![format!("--etcd-port={}", cluster.port(id))])).collect();
        cluster
    }

    /// The ports descend, so that a server cannot derive those of the others from its own.
    fn port(&self, id: u16) -> u16 {
        self.last_port + 1 - id
    }

    async fn connect(&self, id: u16) -> Etcd {
        Etcd(EtcdClient::connect(self.port(id)).await.unwrap())
    }

    /// The leader, and then the followers.
    fn roles(&self) -> [u16; 3] {
        let leader = self.servers.leader();
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }
}

impl Etcd {
    /// Returns the revision.
    async fn put(&self, key: &str, value: &str) -> i64 {
        self.0.call::<PutResponse>(PUT, &put(key, value)).await.unwrap().header.unwrap().revision
    }

    async fn range(&self, request: RangeRequest) -> RangeResponse {
        self.0.call(RANGE, &request).await.unwrap()
    }

    async fn grant(&self, ttl: i64) -> i64 {
        self.0.call::<LeaseResponse>(GRANT, &LeaseGrantRequest { ttl, id: 0 }).await.unwrap().id
    }

    /// Watches the keys with this prefix, and waits for the confirmation.
    async fn watch(&self, prefix: &str, start_revision: i64) -> EtcdCall {
        let mut call = self.0.open(WATCH).await.unwrap();
        create_watch(&mut call, watch_of(prefix, start_revision)).await;
        call
    }
}

/// The method of the service Auth with this name.
fn auth(name: &str) -> &'static str {
    ROUTES.iter().find(|route| route.method.strip_prefix("/etcdserverpb.Auth/") == Some(name)).unwrap().method
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn prefix(prefix: &str) -> RangeRequest {
    RangeRequest { key: prefix.to_owned().into(), range_end: format!("{prefix}~").into(), ..Default::default() }
}

fn watch_of(keys: &str, start_revision: i64) -> WatchCreateRequest {
    let RangeRequest { key, range_end, .. } = prefix(keys);
    WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() }
}

/// Returns its id.
async fn create_watch(call: &mut EtcdCall, request: WatchCreateRequest) -> i64 {
    call.send(&WatchRequest { create_request: Some(request), ..Default::default() }).unwrap();
    let response = next_response(call).await;
    assert!(response.created && !response.canceled && response.events.is_empty(), "{response:?}");
    response.watch_id
}

async fn next_response(call: &mut EtcdCall) -> WatchResponse {
    in_time(call.next()).await.unwrap().unwrap()
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(60), future).await.expect("no response in time")
}

fn failure<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    let error = result.unwrap_err();
    format!("{:?}: {}", error.code(), error.message())
}
