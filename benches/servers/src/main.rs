//! Throughput and latency of our servers, compared with etcd and Redis.
//!
//! Unit: requests per second, latency in microseconds, CPU time in microseconds per request. Run: `benches/servers/run`
//!
//! One load generator measures three of our servers, three members of etcd, and one Redis server, all with durable
//! writes.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Parser as _;
use raft_benches::figures::{end, median, temporary_dir, write};
use raft_benches::processes::{self, Processes};
use raft_examples::load_generator::{LoadGenerator, LoadRound, LoadSummary, LoadTarget};
use raft_net_kv::KvClient;
use raft_net_tcp::ClientOptions;
use serde_json::json;

mod etcd;
mod redis;

/// Compare our servers with etcd and Redis. Prints the medians of all repetitions, and the throughput of ours relative
/// to the others.
#[derive(clap::Parser)]
struct ServersArgs {
    /// Path of our server program
    #[arg(long, value_name = "FILE", default_value = "target/release/server")]
    server: PathBuf,
    /// Systems to measure
    #[arg(long = "who", value_delimiter = ',', default_value = "raft,shared,etcd,redis")]
    systems: Vec<System>,
    /// Number of concurrent clients; each number is measured in a round of its own
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256)]
    size: usize,
    /// Number of different keys
    #[arg(long, default_value_t = 10_000)]
    keys: u32,
    /// Fraction of requests that are reads, from 0 to 1
    #[arg(long, default_value_t = 0.0)]
    read_ratio: f64,
    /// Measured time per round, in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of repetitions
    #[arg(long, default_value_t = 3)]
    repeat: usize,
    /// Directory for the files of the servers. It must be on a real disk
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Also write the results of all rounds to FILE, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum System {
    /// Our servers, with one connection per client, like Redis
    Raft,
    /// Our servers, with shared connections, like etcd
    Shared,
    Etcd,
    Redis,
}

impl System {
    const fn name(self) -> &'static str {
        match self {
            Self::Raft => "ours, 3 servers",
            Self::Shared => "ours, 64 clients per connection",
            Self::Etcd => "etcd, 3 members",
            Self::Redis => "Redis, 1 server",
        }
    }

    const fn base_port(self) -> u16 {
        match self {
            Self::Raft | Self::Shared => 27_100,
            Self::Etcd => 27_200,
            Self::Redis => 27_300,
        }
    }

    fn commands(self, args: &ServersArgs, dir: &Path) -> Vec<Command> {
        match self {
            Self::Raft | Self::Shared => processes::commands(&args.server, 3, self.base_port(), dir),
            Self::Etcd => etcd::commands(dir, self.base_port()),
            Self::Redis => vec![redis::command(dir, self.base_port())],
        }
    }

    async fn round(self, load: &LoadGenerator, clients: usize, fills: bool) -> Result<LoadRound> {
        match self {
            Self::Raft | Self::Shared => measured(load, self.ours(clients), fills).await,
            Self::Etcd => measured(load, etcd::targets(self.base_port(), clients).await?, fills).await,
            Self::Redis => measured(load, redis::targets(self.base_port(), clients).await?, fills).await,
        }
    }

    fn ours(self, clients: usize) -> Vec<KvClient> {
        let new = || processes::client(3, self.base_port(), ClientOptions::default());
        let sharing = |mut first: raft_net_tcp::Client| (0..CLIENTS_PER_CONNECTION).map(move |_| first.share());
        let (own, shared) = (std::iter::repeat_with(new), std::iter::repeat_with(new).flat_map(sharing));
        if self == Self::Shared {
            shared.take(clients).map(KvClient::new).collect()
        } else {
            own.take(clients).map(KvClient::new).collect()
        }
    }

    /// Returns the variant of our servers whose clients connect in the same way.
    fn compared_with(self, args: &ServersArgs) -> Option<Self> {
        match self {
            Self::Etcd => [Self::Shared, Self::Raft].into_iter().find(|ours| args.systems.contains(ours)),
            Self::Redis => Some(Self::Raft),
            Self::Raft | Self::Shared => None,
        }
    }
}

/// With this number, the benchmark of etcd itself reaches its best throughput.
const CLIENTS_PER_CONNECTION: usize = 64;

async fn measured(load: &LoadGenerator, targets: Vec<impl LoadTarget>, fills: bool) -> Result<LoadRound> {
    let round = load.round(targets, fills).await.map_err(|error| anyhow!("{error}"))?;
    match &round.first_error {
        Some(error) => bail!("{} requests failed. The first error: {error}", round.failed),
        None => Ok(round),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    end("servers", run(&ServersArgs::parse()).await)
}

async fn run(args: &ServersArgs) -> Result<()> {
    let probe = LoadGenerator { value_bytes: 1, keys: 1, measured: Duration::from_millis(100), ..Default::default() };
    let mut rounds: Vec<(System, LoadRound)> = Vec::new();
    for repetition in 1..=args.repeat {
        for system in &args.systems {
            let dir = temporary_dir(&args.dir)?;
            let responds = async || system.round(&probe, 1, false).await.map(drop);
            let servers = Processes::start(system.commands(args, dir.path()), responds).await.context(system.name())?;
            let load = LoadGenerator {
                value_bytes: args.size,
                keys: args.keys,
                read_ratio: args.read_ratio,
                warm_up: Duration::from_secs(1),
                measured: Duration::from_secs(args.seconds),
                pids: servers.pids().collect(),
            };
            for (at, clients) in args.clients.iter().enumerate() {
                let round = system.round(&load, *clients, at == 0 && args.read_ratio > 0.0).await?;
                eprintln!("{}, repetition {repetition} of {}\n{}", system.name(), args.repeat, round.lines());
                rounds.push((*system, round));
            }
        }
    }
    print_table(args, &rounds);
    let all = rounds.iter().map(|(system, round)| json!({"who": system.name(), "round": round.json()}));
    write(args.json.as_deref(), format!("{:#}", all.collect::<serde_json::Value>()))
}

fn print_table(args: &ServersArgs, rounds: &[(System, LoadRound)]) {
    println!("medians of {} rounds of {} s, values of {} bytes\n", args.repeat, args.seconds, args.size);
    println!("| clients | system | per second | p50 us | p99 us | CPU us per request, all servers | ours / this |");
    println!("|---|---|---|---|---|---|---|");
    for (clients, kind) in args.clients.iter().flat_map(|clients| ["puts", "gets"].map(|kind| (*clients, kind))) {
        let figures = |(_, round): &(System, LoadRound)| {
            let (_, LoadSummary { per_second, p50_us, p99_us, .. }) = round.summaries().find(|it| it.0 == kind)?;
            Some([per_second, p50_us as f64, p99_us as f64, round.cpu_us.iter().sum()])
        };
        let medians = |system: System| {
            let repetitions = rounds.iter().filter(|(one, round)| *one == system && round.clients == clients);
            let rows: Vec<[f64; 4]> = repetitions.filter_map(figures).collect();
            let of_column = |column: usize| median(&rows.iter().map(|row| row[column]).collect::<Vec<_>>());
            (!rows.is_empty()).then(|| std::array::from_fn(of_column))
        };
        for system in &args.systems {
            let Some([per_second, p50, p99, cpu]) = medians(*system) else { continue };
            let (name, ours) = (system.name(), system.compared_with(args).and_then(medians));
            let ratio = ours.map(|ours| format!("{:.2}x", ours[0] / per_second)).unwrap_or_default();
            println!("| {clients} {kind} | {name} | {per_second:.0} | {p50:.0} | {p99:.0} | {cpu:.1} | {ratio} |");
        }
    }
}
