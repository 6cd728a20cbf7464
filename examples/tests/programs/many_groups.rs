//! A host with 64 groups, for the tests with kills, power cuts and upgrades. Each group stores a set of numbers, so a
//! write with an unknown outcome can't hide the loss of another one.
//!
//! ```text
//! many_groups ID DIR HTTP_ADDRESS RAFT_ADDRESS...    # the Raft addresses of the hosts 1, 2, ...
//!
//! PUT /groups/7/42    adds 42 to group 7; the body is padding for the log
//! GET /groups/7       returns the numbers of group 7
//! ```
//!
//! The HTTP port opens when all groups are open, and SIGINT stops the host cleanly. `.ci/upgrade` also compiles this
//! file with the last release, so it can't use a newer API.

use std::collections::BTreeSet;

use axum::extract::{Json, Path, State};
use axum::http::StatusCode;
use axum::routing::{Router, get, put};
use futures_util::future::join_all;
use raft_net_tcp::{Application, BlockFiles, Cause, Options};
use serde::{Deserialize, Serialize};

type Host = raft_net_tcp::Host<BlockFiles>;

/// The ids begin at 1.
const GROUPS: u64 = 64;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Numbers(BTreeSet<u64>);

#[derive(Serialize, Deserialize)]
struct Add {
    number: u64,
    padding: String,
}

impl Application for Numbers {
    type Command = Add;
    type Reply = ();

    fn apply(&mut self, add: Add) {
        self.0.insert(add.number);
    }
}

#[tokio::main]
async fn main() -> Result<(), Cause> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [id, dir, http_address, raft_addresses @ ..] = arguments.as_slice() else {
        return Err("usage: many_groups ID DIR HTTP_ADDRESS RAFT_ADDRESS...".into());
    };
    let members: Vec<(u32, String)> = (1..).zip(raft_addresses.iter().cloned()).collect();
    let mut options = Options::new(id.parse::<u32>()?, members.clone(), dir);
    // Each group gets a share of 256 KiB, so snapshots and log compaction are frequent.
    options.raft.limits.snapshot_every_bytes = Some(16 << 20);

    let host = raft_net_tcp::host(options).await?;
    let opened = join_all((1..=GROUPS).map(|group| open(&host, group, &members))).await;
    if opened.contains(&false) {
        return Err("not all groups could be opened".into());
    }

    let routes = Router::new()
        .route("/groups/{group}", get(numbers))
        .route("/groups/{group}/{number}", put(add))
        .with_state(host.clone());
    let listener = tokio::net::TcpListener::bind(http_address.as_str()).await?;
    tokio::select! {
        // This installs the signal handler before the first response.
        biased;
        result = tokio::signal::ctrl_c() => result?,
        result = axum::serve(listener, routes) => result?,
    }
    Ok(host.shutdown().await?)
}

/// Opens or creates a group, and returns whether that has succeeded.
async fn open(host: &Host, group: u64, members: &[(u32, String)]) -> bool {
    let opened = if host.groups().contains(&group.into()) {
        host.open(group, Numbers::default()).await
    } else {
        host.create(group, members.to_vec(), Numbers::default()).await
    };
    opened.inspect_err(|error| eprintln!("group {group} cannot be opened: {error}")).is_ok()
}

type Failure = (StatusCode, String);

async fn add(
    State(host): State<Host>,
    Path((group, number)): Path<(u64, u64)>,
    padding: String,
) -> Result<(), Failure> {
    let raft = host.get::<Numbers>(group).map_err(failure)?;
    raft.write(Add { number, padding }).await.map_err(failure)
}

async fn numbers(State(host): State<Host>, Path(group): Path<u64>) -> Result<Json<Numbers>, Failure> {
    let raft = host.get::<Numbers>(group).map_err(failure)?;
    raft.read(|numbers| numbers.clone()).await.map(Json).map_err(failure)
}

fn failure(error: impl ToString) -> Failure {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}
