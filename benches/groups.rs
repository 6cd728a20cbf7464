//! One host of `benches/compare group-costs` and `group-failures`: a replicated map per group, and callers in the same process.
//!
//! Arguments: the id of the server, the base port, and a directory. Each line of the input is a [`Request`] in JSON, and gets one line
//! of JSON as its response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use raft_core::Bytes;
use raft_net_tcp::{Application, BlockFiles, Group, Host, Options, Raft};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, Bytes>);

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String, Bytes),
    Hang,
    Panic,
}

impl Application for Map {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        match command {
            Command::Put(key, value) => drop(self.0.insert(key, value)),
            Command::Hang => std::thread::sleep(Duration::MAX),
            Command::Panic => std::panic::resume_unwind(Box::new("the benchmark has asked for a panic")),
        }
    }
}

#[derive(Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
enum Request {
    /// Opens each group with its preferred leader. A server that is not among the members joins.
    Open {
        groups: Vec<(u64, u32)>,
        members: Vec<u32>,
    },
    Close {
        group: u64,
    },
    /// The term and the leader of each group.
    Leaders {
        groups: Vec<u64>,
    },
    /// The seconds until each group has accepted a write.
    Write {
        groups: Vec<u64>,
    },
    /// Replaces the load. The numbers of callers and keys are per group.
    Load {
        groups: Vec<u64>,
        callers: u64,
        keys: u64,
    },
    /// The completed and failed writes of all loads, and the syncs.
    Counts,
    /// Writes a command that never completes, and waits until the host has had to deal with it.
    Fail {
        group: u64,
        command: Command,
    },
    /// Writes this much data, and sends it to a new member as a snapshot.
    Transfer {
        group: u64,
        megabytes: u32,
        to: u32,
    },
}

struct Server {
    id: u32,
    base_port: u32,
    host: Host<BlockFiles>,
    groups: BTreeMap<u64, Raft<Map>>,
    callers: JoinSet<()>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, id, base_port, dir] = &std::env::args().collect::<Vec<_>>()[..] else { bail!("run benches/compare") };
    let id = id.parse()?;
    let base_port = base_port.parse()?;
    metrics::set_global_recorder(SyncCounter)?;
    let host = raft_net_tcp::host(Options::new(id, (1..=3).map(|id| (id, address(base_port, id))), dir)).await?;
    let mut server = Server { id, base_port, host, groups: BTreeMap::new(), callers: JoinSet::new() };
    for line in std::io::stdin().lines() {
        println!("{}", server.respond(serde_json::from_str(&line?)?).await?);
    }
    Ok(())
}

impl Server {
    async fn respond(&mut self, request: Request) -> Result<Value> {
        match request {
            Request::Open { groups, members } => {
                let opened = try_join_all(groups.iter().map(|(id, leader)| self.open(*id, *leader, &members))).await?;
                self.groups.extend(opened);
            }
            Request::Close { group } => self.group(group)?.shutdown().await?,
            Request::Leaders { groups } => return Ok(self.each(&groups)?.into_iter().map(term_and_leader).collect()),
            Request::Write { groups } => {
                return Ok(join_all(self.each(&groups)?.into_iter().map(first_write)).await.into());
            }
            Request::Load { groups, callers, keys } => {
                let callers_of = |raft| (0..callers).map(move |number| write_for_ever(Raft::clone(raft), number, keys));
                self.callers = self.each(&groups)?.into_iter().flat_map(callers_of).collect();
            }
            Request::Counts => {
                let [completed, failed, syncs] = [&COMPLETED, &FAILED, &SYNCS].map(|count| count.load(Relaxed));
                return Ok(json!({ "completed": completed, "failed": failed, "syncs": syncs }));
            }
            Request::Fail { group, command } => {
                let (written, ()) =
                    tokio::join!(timeout(FAULT_TIME, self.group(group)?.write(command)), sleep(FAULT_TIME));
                anyhow::ensure!(!matches!(written, Ok(Ok(()))), "the command has completed");
            }
            Request::Transfer { group, megabytes, to } => {
                let raft = self.group(group)?.with_timeout(TRANSFER_TIME_MAX);
                let write = |key: u32| raft.write(Command::Put(key.to_string(), vec![7; 1_000_000].into()));
                stream::iter(0..megabytes).map(Ok).try_for_each_concurrent(TRANSFER_CALLERS, write).await?;
                raft.snapshot().await?;
                raft.add_member(to, &address(self.base_port, to)).await?;
            }
        }
        Ok(Value::Null)
    }

    async fn open(&self, id: u64, leader: u32, members: &[u32]) -> Result<(u64, Raft<Map>)> {
        let group = Group::new(id).prefer_leader(leader);
        if members.contains(&self.id) && !self.host.inbox().is_stored(id.into()) {
            let members = members.iter().map(|member| (*member, address(self.base_port, *member)));
            return Ok((id, self.host.create(group, members, Map::default()).await?));
        }
        Ok((id, self.host.open(group, Map::default()).await?))
    }

    fn group(&self, id: u64) -> Result<&Raft<Map>> {
        self.groups.get(&id).context("the group is not open")
    }

    fn each(&self, ids: &[u64]) -> Result<Vec<&Raft<Map>>> {
        ids.iter().map(|id| self.group(*id)).collect()
    }
}

fn address(base_port: u32, id: u32) -> String {
    format!("127.0.0.1:{}", base_port + id)
}

fn term_and_leader(raft: &Raft<Map>) -> Value {
    raft.status().borrow().as_ref().map_or(json!([0, null]), |it| json!([it.term.0, it.leader.map(|id| id.0)]))
}

async fn first_write(raft: &Raft<Map>) -> f64 {
    let start = Instant::now();
    while raft.write(put(0)).await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
    start.elapsed().as_secs_f64()
}

/// Begins the next write when the previous one is complete.
async fn write_for_ever(raft: Raft<Map>, mut key: u64, keys: u64) {
    loop {
        key = (key + KEY_STEP) % keys;
        if raft.write(put(key)).await.is_ok() {
            COMPLETED.fetch_add(1, Relaxed);
        } else {
            FAILED.fetch_add(1, Relaxed);
            sleep(RETRY_PAUSE).await;
        }
    }
}

fn put(key: u64) -> Command {
    Command::Put(format!("key-{key:012}"), Bytes::from_static(&[7; 256]))
}

/// Counts the samples of the histograms of syncs, and discards all other metrics.
struct SyncCounter;

impl Recorder for SyncCounter {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        if key.name().contains("fsync") { Histogram::from_arc(Arc::new(Self)) } else { Histogram::noop() }
    }
}

impl metrics::HistogramFn for SyncCounter {
    fn record(&self, _: f64) {
        SYNCS.fetch_add(1, Relaxed);
    }
}

static COMPLETED: AtomicU64 = AtomicU64::new(0);
static FAILED: AtomicU64 = AtomicU64::new(0);
static SYNCS: AtomicU64 = AtomicU64::new(0);

/// A prime, so that each caller uses all keys.
const KEY_STEP: u64 = 4099;

const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Longer than the timeout of a write in another group.
const FAULT_TIME: Duration = Duration::from_secs(6);

/// Each batch waits for those of all other groups, so a single caller would need minutes.
const TRANSFER_CALLERS: usize = 8;

const TRANSFER_TIME_MAX: Duration = Duration::from_secs(120);
