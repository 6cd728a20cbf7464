//! The gRPC client of `benches/compare`. It drives both etcd and our servers, and prints its figures as one line of JSON.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use clap::Parser as _;
use futures_util::future::try_join_all;
use raftkv::client::load_generator::{LoadGenerator, LoadTarget};
use serde_json::{Value, json};

use crate::changes::Changes;
use crate::client::Client;
use crate::leases::LeaseHolder;

mod arrivals;
mod changes;
mod client;
mod leases;
mod ranges;
mod watch_memory;
mod watchers;

/// Send requests to running servers through etcd's API.
#[derive(clap::Parser)]
struct LoadArgs {
    load: Load,
    /// Port of the server that gets all requests but watches
    #[arg(long)]
    port: u16,
    /// Ports of the servers that get the watchers
    #[arg(long, value_delimiter = ',', required = true)]
    ports: Vec<u16>,
    /// Processes whose CPU time is measured
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Number of concurrent clients or watchers
    #[arg(long, default_value_t = 1)]
    clients: usize,
    /// Number of different keys
    #[arg(long)]
    keys: u32,
    /// Size of a value
    #[arg(long)]
    value_bytes: usize,
    /// Keys per request of a fill
    #[arg(long, default_value_t = 1)]
    batch: usize,
    /// Number of watches of the load `watch-memory`
    #[arg(long, default_value_t = 1)]
    watches: usize,
    /// Whether those watches follow prefixes instead of single keys
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false)]
    prefixes: bool,
    /// Revision of a page or a count; 0 is the current one
    #[arg(long, default_value_t = 0)]
    revision: i64,
    /// Number of writes of the load `change`
    #[arg(long, default_value_t = 1)]
    changes: u32,
    /// Average rate of the load `arrivals`
    #[arg(long, default_value = "500")]
    per_second: NonZeroU32,
    /// Fraction of gets in the load `arrivals`; the other calls are puts
    #[arg(long, default_value_t = 1.0)]
    read_ratio: f64,
    /// Measured time, after a warm-up
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Time before the measurement
    #[arg(long, default_value_t = 0.3)]
    warm_up_seconds: f64,
    /// Log in as this user, whose password is its name
    #[arg(long)]
    user: Option<String>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Load {
    /// Write each key once
    Fill,
    /// Overwrite random keys
    Put,
    /// Read random keys, linearizably
    Get,
    /// Put and get at random times, without waiting for earlier calls
    Arrivals,
    /// Measure the time from a put to its events
    Watch,
    /// Measure the memory of many watches on the server at `--port`
    WatchMemory,
    /// Overwrite, delete and create keys, 1,000 times per second
    Change,
    /// Read all keys in pages of 500, during such changes
    List,
    /// Read the first page of the keys
    Page,
    /// Count the keys
    Count,
    /// Renew one lease per client
    Renew,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = LoadArgs::parse();
    let figures = match args.load {
        Load::Fill => fill(&args).await?,
        Load::Put => requests(&args, clients(&args).await?, 0.0).await?,
        Load::Get => requests(&args, clients(&args).await?, 1.0).await?,
        Load::Arrivals => arrivals::measure(&args).await?,
        Load::Watch => watchers::measure(&args).await?,
        Load::WatchMemory => watch_memory::measure(&args).await?,
        Load::Change => change(&args).await?,
        Load::List => ranges::lists(&args).await?,
        Load::Page => ranges::pages(&args).await?,
        Load::Count => ranges::counts(&args).await?,
        Load::Renew => renewals(&args).await?,
    };
    println!("{figures}");
    Ok(())
}

async fn fill(args: &LoadArgs) -> Result<Value> {
    let keys: &Vec<u64> = &(0..args.keys.into()).collect();
    let write_share = |(number, mut client): (usize, Client)| async move {
        for batch in keys.chunks(args.batch).skip(number).step_by(args.clients) {
            client.fill(batch, &vec![b'x'; args.value_bytes]).await?;
        }
        anyhow::Ok(())
    };
    let clients = clients(args).await?;
    let start = Instant::now();
    try_join_all(clients.into_iter().enumerate().map(write_share)).await?;
    Ok(json!({"seconds": start.elapsed().as_secs_f64()}))
}

async fn change(args: &LoadArgs) -> Result<Value> {
    Changes::write_while(args, |number| *number < args.changes).await?;
    Ok(json!({}))
}

async fn renewals(args: &LoadArgs) -> Result<Value> {
    let grants = clients(args).await?.into_iter().map(|client| LeaseHolder::grant(client.0));
    requests(args, try_join_all(grants).await?, 0.0).await
}

async fn requests(args: &LoadArgs, targets: Vec<impl LoadTarget>, read_ratio: f64) -> Result<Value> {
    let generator = LoadGenerator {
        value_bytes: args.value_bytes,
        keys: args.keys,
        read_ratio,
        warm_up: Duration::from_secs_f64(args.warm_up_seconds),
        measured: Duration::from_secs_f64(args.seconds),
        pids: args.pids.clone(),
    };
    let round = generator.round(targets, false).await.map_err(|error| anyhow!("{error}"))?;
    if let Some(error) = &round.first_error {
        eprintln!("{} requests have failed, and do not count. The first error: {error}", round.failed);
    }
    let (_, summary) = round.summaries().next().context("no request was answered")?;
    let cpu_us: f64 = round.cpu_us.iter().sum();
    Ok(json!({"per_second": summary.per_second, "p99_us": summary.p99_us, "cpu_us": cpu_us}))
}

async fn clients(args: &LoadArgs) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    while clients.len() < args.clients {
        let connection = Client::connect(args.port, args.user.as_deref()).await?;
        clients.resize(args.clients.min(clients.len() + CLIENTS_PER_CONNECTION), connection);
    }
    Ok(clients)
}

/// With this number, the benchmark of etcd itself reaches its best throughput.
const CLIENTS_PER_CONNECTION: usize = 64;
