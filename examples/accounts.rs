//! A service that spreads accounts over 32 shards, each with three replicas. Copy it to begin a sharded service.
//!
//! One more group holds the *catalog*, which says where each group should run. An operator only changes the catalog. A loop
//! on each host then opens, adds, removes and deletes replicas until they match it. Any host serves any account.
//!
//! ```sh
//! cargo build --example accounts
//! for id in 1 2 3; do target/debug/examples/accounts $id create & done    # omit `create` at every later start
//! curl 127.0.0.1:7711/accounts/42 -H 'content-type: application/json' -d 100    # deposits 100
//! target/debug/examples/accounts 4 &
//! curl -X PUT 127.0.0.1:7711/hosts/4       # gives host 4 its share of the replicas
//! curl -X DELETE 127.0.0.1:7711/hosts/1    # moves all replicas away from host 1
//! curl 127.0.0.1:7714/accounts/42
//! ```
//!
//! Host N has its Raft port at 7700 + N, and its HTTP port at 7710 + N. Set `CERTS` to a directory from `raftkv server certs`
//! to use TLS. `raftkv client --cluster raft` shows the status of all groups and takes their backup. To restore that,
//! start the hosts 2 to 5 with empty directories, and then `accounts 1 restore DIR`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use axum::extract::{Json, Path, State};
use axum::http::{StatusCode, Uri};
use axum::routing::{Router, get, put};
use futures_util::future::join_all;
use raft_net_tcp::raft_core::NodeId;
use raft_net_tcp::{Application, BlockFiles, Cause, ClientError, Monitor, Options, Queries, Query, Routed, Tls, route};
use serde::{Deserialize, Serialize};

type Host = raft_net_tcp::Host<BlockFiles>;

/// The shards have the group ids 0 to 31, and the catalog has the next one.
const SHARDS: u64 = 32;
const CATALOG: u64 = SHARDS;
const REPLICAS: usize = 3;
const FOUNDERS: [u16; REPLICAS] = [1, 2, 3];
/// Every host lists all of these, even the ones that don't run yet.
const HOSTS: [u16; 5] = [1, 2, 3, 4, 5];

/// The state of one shard.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    balances: BTreeMap<u64, u64>,
}

#[derive(Serialize, Deserialize)]
struct Deposit {
    account: u64,
    amount: u64,
}

#[derive(Serialize, Deserialize)]
struct Balance(u64);

impl Application for Accounts {
    type Command = Deposit;
    type Reply = u64;

    const QUERIES: Queries<Self> = Queries::of::<Balance>();

    fn apply(&mut self, Deposit { account, amount }: Deposit) -> u64 {
        let balance = self.balances.entry(account).or_default();
        *balance = balance.saturating_add(amount);
        *balance
    }
}

impl Query<Accounts> for Balance {
    type Answer = u64;

    fn answer(self, accounts: &Accounts) -> u64 {
        accounts.balances.get(&self.0).copied().unwrap_or(0)
    }
}

/// The hosts that should have replicas, with their addresses.
#[derive(Clone, Serialize, Deserialize)]
struct Catalog {
    hosts: BTreeMap<NodeId, String>,
}

#[derive(Serialize, Deserialize)]
enum HostChange {
    Add(NodeId, String),
    Drain(NodeId),
}

#[derive(Serialize, Deserialize)]
struct WholeCatalog;

impl Catalog {
    fn initial() -> Self {
        Self { hosts: FOUNDERS.map(server).into() }
    }

    /// Ranks the hosts by a hash of both ids, so that a new or drained host changes at most one replica of a group. The
    /// first host is the preferred leader.
    fn members(&self, group: u64) -> Vec<(NodeId, String)> {
        let mut hosts: Vec<_> = self.hosts.clone().into_iter().collect();
        hosts.sort_by_key(|(id, _)| mix(mix(group) ^ id.0));
        hosts.truncate(REPLICAS);
        hosts
    }
}

impl Application for Catalog {
    type Command = HostChange;
    /// Whether the change was made.
    type Reply = bool;

    const QUERIES: Queries<Self> = Queries::of::<WholeCatalog>();

    fn apply(&mut self, change: HostChange) -> bool {
        match change {
            HostChange::Add(id, address) => drop(self.hosts.insert(id, address)),
            HostChange::Drain(id) if self.hosts.contains_key(&id) && self.hosts.len() <= REPLICAS => return false,
            HostChange::Drain(id) => drop(self.hosts.remove(&id)),
        }
        true
    }
}

impl Query<Catalog> for WholeCatalog {
    type Answer = Catalog;

    fn answer(self, catalog: &Catalog) -> Catalog {
        catalog.clone()
    }
}

#[tokio::main]
async fn main() -> Result<(), Cause> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((id, action)) = arguments.split_first() else { return Err(USAGE.into()) };
    let id = id.parse().ok().filter(|id| HOSTS.contains(id)).ok_or(USAGE)?;

    let mut options = Options::new(u32::from(id), HOSTS.map(server), format!("data/accounts-{id}"));
    if let Some(dir) = std::env::var_os("CERTS") {
        options.tcp.tls = Some(Tls::from_files(&PathBuf::from(dir).join(format!("server-{id}.pem")))?);
    }
    let host = raft_net_tcp::host(options).await?;
    for group in 0..SHARDS {
        start_group(&host, group, Accounts::default(), action).await?;
    }
    start_group(&host, CATALOG, Catalog::initial(), action).await?;

    let monitor = Monitor::of_host(&host);
    let routes = Router::new()
        .route("/accounts/{account}", get(balance).post(deposit))
        .route("/hosts/{id}", put(add_host).delete(drain_host))
        .fallback(async move |uri: Uri| monitor.respond(uri.path()).await)
        .with_state(host.clone());
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", base_port() + 10 + id)).await?;
    tokio::select! {
        result = axum::serve(listener, routes) => result?,
        result = tokio::signal::ctrl_c() => result?,
        () = follow_catalog(&host) => {}
    }
    Ok(host.shutdown().await?)
}

/// Only an operator asks to create the groups. A host that decided this by itself would do it again after losing its disk.
async fn start_group<A: Application + Sync>(
    host: &Host,
    group: u64,
    initial: A,
    action: &[String],
) -> Result<(), Cause> {
    let is_stored = host.groups().contains(&group.into());
    // No group begins without a founder that has missed its creation, so that founder can't wait for the catalog.
    let is_founder = FOUNDERS.map(server).iter().any(|(id, _)| *id == host.id());
    match action {
        [action] if action == "create" => drop(host.create(group, FOUNDERS.map(server), initial).await?),
        [action, dir] if action == "restore" && !is_stored => {
            host.restore(group, format!("{dir}/group-{group}.backup"), initial, &[]).await?;
        }
        // An interrupted restore has got this far, unless the replica is empty.
        [action, _] if action == "restore" => {
            host.open(group, initial).await?.read_local(|_| ()).await.map_err(|_| "restore into an empty directory")?;
        }
        [] if is_stored || is_founder => drop(host.open(group, initial).await?),
        [] => {}
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

/// Moves this host's replicas towards the catalog, for as long as it runs. It keeps no state, so it can crash at any step.
async fn follow_catalog(host: &Host) {
    loop {
        // This read is linearizable. A replica that has lost its disk or its leader could report an old catalog.
        match catalog(host).read(&WholeCatalog).await {
            Ok(catalog) => {
                let shards = (0..SHARDS).map(|group| follow(host, &catalog, group, Accounts::default()));
                tokio::join!(join_all(shards), follow(host, &catalog, CATALOG, Catalog::initial()));
            }
            Err(error) => tracing::warn!("the catalog cannot be read: {error}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Takes the next step for one group. After a failure, the next round tries again.
async fn follow<A: Application + Sync>(host: &Host, catalog: &Catalog, group: u64, initial: A) {
    let members = catalog.members(group);
    let is_wanted = members.iter().any(|(id, _)| *id == host.id());
    // This only succeeds once the group's leader has confirmed that this host isn't a member.
    if !is_wanted && host.delete(group).await.is_ok() {
        return;
    }
    let result: Result<(), Cause> = match host.get::<A>(group) {
        // An empty replica waits until the leader adds it. After the loss of a disk, it rejoins by itself.
        Err(_) if is_wanted => host.open(group, initial).await.map(drop).map_err(Into::into),
        Err(_) => return,
        Ok(raft) => {
            raft.set_preferred_leader(members.first().map(|(id, _)| *id));
            let must_move = raft.status().borrow().as_ref().is_some_and(|status| {
                let has_all = members.iter().all(|(id, _)| status.configuration.is_voter(*id));
                status.leader == Some(host.id()) && (!has_all || status.members.len() > members.len())
            });
            if !must_move {
                return;
            }
            raft.with_timeout(Duration::from_secs(5)).set_members(members, vec![]).await.map_err(Into::into)
        }
    };
    if let Err(error) = result {
        tracing::info!("group {group} does not match the catalog yet: {error}");
    }
}

type Response<T> = Result<Json<T>, (StatusCode, String)>;

async fn deposit(State(host): State<Host>, Path(account): Path<u64>, Json(amount): Json<u64>) -> Response<u64> {
    respond(shard(&host, account).write(&Deposit { account, amount }).await)
}

async fn balance(State(host): State<Host>, Path(account): Path<u64>) -> Response<u64> {
    respond(shard(&host, account).read(&Balance(account)).await)
}

async fn add_host(State(host): State<Host>, Path(id): Path<u16>) -> Response<bool> {
    if !HOSTS.contains(&id) {
        return Err((StatusCode::NOT_FOUND, format!("the hosts are {HOSTS:?}")));
    }
    let (id, address) = server(id);
    respond(catalog(&host).write(&HostChange::Add(id, address)).await)
}

async fn drain_host(State(host): State<Host>, Path(id): Path<u32>) -> Response<bool> {
    respond(catalog(&host).write(&HostChange::Drain(id.into())).await)
}

/// Status 503 means that nothing was done. After 504, a deposit may still be applied.
fn respond<T>(result: Result<T, ClientError>) -> Response<T> {
    result.map(Json).map_err(|error| {
        let status = if error.is_unknown() { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, error.to_string())
    })
}

fn shard(host: &Host, account: u64) -> Routed<Accounts> {
    route(host, mix(account) % SHARDS, &[])
}

fn catalog(host: &Host) -> Routed<Catalog> {
    route(host, CATALOG, &[])
}

/// A hash that must never change, because it decides where the data is.
const fn mix(number: u64) -> u64 {
    number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)
}

fn server(id: u16) -> (NodeId, String) {
    (u32::from(id).into(), format!("127.0.0.1:{}", base_port() + id))
}

fn base_port() -> u16 {
    std::env::var("BASE_PORT").ok().and_then(|port| port.parse().ok()).unwrap_or(7700)
}

const USAGE: &str = "usage: accounts ID [create | restore DIR], with an ID from 1 to 5";
