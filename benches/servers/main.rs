//! Throughput and latency of our servers, compared with etcd and Redis.
//!
//! Unit: requests per second, latency in microseconds, CPU time in microseconds per request. Run: `benches/servers/run`
//!
//! One load generator measures three of our servers, three members of etcd, and one Redis server, all with durable
//! writes. The same gRPC client drives etcd and our etcd port, and also measures the delay of watches.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Parser as _;
use raft_benches::figures::{end, median, temporary_dir, write};
use raft_benches::processes::{self, Processes};
use raft_examples::client::load_generator::{LoadGenerator, LoadRound, LoadSummary, LoadTarget};
use raft_net_kv::KvClient;
use raft_net_tcp::ClientOptions;
use serde_json::json;

mod etcd;
mod redis;
mod users;
mod watchers;

use watchers::{Keys, WatchRound};

/// Compare our servers with etcd and Redis. Prints the medians of all repetitions, and the throughput of ours relative
/// to the others.
#[derive(clap::Parser)]
struct ServersArgs {
    /// Path of our server program
    #[arg(long, value_name = "FILE", default_value = "target/release/server")]
    server: PathBuf,
    /// Systems to measure
    #[arg(long = "who", value_delimiter = ',', default_value = "raft,shared,grpc,etcd,redis")]
    systems: Vec<System>,
    /// Also measure our systems with users on, and compare that with users off
    #[arg(long)]
    users: bool,
    /// Number of concurrent clients; each number is measured in a round of its own
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256)]
    size: usize,
    /// Number of different keys
    #[arg(long, default_value_t = 10_000)]
    keys: u32,
    /// Fraction of requests that are linearizable reads, from 0 to 1; each fraction is measured in a round of its own
    #[arg(long, value_name = "R,R", value_delimiter = ',', default_value = "0,1")]
    read_ratio: Vec<f64>,
    /// Number of watchers, for the systems with gRPC; 0 omits these rounds
    #[arg(long, default_value_t = 1000)]
    watchers: usize,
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
    /// Our servers, through their port for etcd clients
    Grpc,
    /// Our servers, through their port for Redis clients
    Resp,
    Etcd,
    Redis,
}

/// A system, and whether users are on.
type Setup = (System, bool);

impl ServersArgs {
    fn setups(&self) -> impl Iterator<Item = Setup> {
        let all = self.systems.iter().flat_map(|system| [(*system, false), (*system, true)]);
        all.filter(|(system, has_users)| !has_users || self.users && !matches!(system, System::Etcd | System::Redis))
    }
}

impl System {
    const fn name(self) -> &'static str {
        match self {
            Self::Raft => "ours, 3 servers",
            Self::Shared => "ours, 64 clients per connection",
            Self::Grpc => "ours, gRPC",
            Self::Resp => "ours, Redis port",
            Self::Etcd => "etcd, 3 members",
            Self::Redis => "Redis, 1 server",
        }
    }

    const fn base_port(self) -> u16 {
        match self {
            Self::Raft | Self::Shared => 27_100,
            Self::Grpc | Self::Resp => 27_150,
            Self::Etcd => 27_200,
            Self::Redis => 27_300,
        }
    }

    fn commands(self, args: &ServersArgs, dir: &Path) -> Vec<Command> {
        match self {
            Self::Raft | Self::Shared => processes::commands(&args.server, 3, self.base_port(), dir),
            Self::Grpc | Self::Resp => {
                let option = if self == Self::Grpc { "--etcd-port" } else { "--resp-port" };
                let mut commands = Self::Raft.commands(args, dir);
                for (command, port) in commands.iter_mut().zip(self.base_port() + 1..) {
                    command.arg(format!("{option}={port}"));
                }
                commands
            }
            Self::Etcd => etcd::commands(dir, self.base_port()),
            Self::Redis => vec![redis::command(dir, self.base_port())],
        }
    }

    async fn round(self, load: &LoadGenerator, clients: usize, fills: bool, has_users: bool) -> Result<LoadRound> {
        let port = self.base_port();
        match self {
            Self::Raft | Self::Shared => measured(load, self.ours(clients, has_users).await?, fills).await,
            Self::Grpc | Self::Etcd => measured(load, etcd::targets(port, clients, has_users).await?, fills).await,
            Self::Resp => {
                let leader = own_client().status(raft_core::NodeId(1)).await?.leader.context("there is no leader")?;
                measured(load, redis::targets(port + u16::try_from(leader.0)?, clients, has_users).await?, fills).await
            }
            Self::Redis => measured(load, redis::targets(port, clients, has_users).await?, fills).await,
        }
    }

    async fn ours(self, clients: usize, has_users: bool) -> Result<Vec<KvClient>> {
        let token = if has_users {
            Some(KvClient::new(own_client()).log_in(users::NAME, users::PASSWORD.as_bytes()).await?)
        } else {
            None
        };
        let new = || token.as_ref().map_or_else(own_client, |token| own_client().with_token(token.as_bytes()));
        let sharing = |mut first: raft_net_tcp::Client| (0..CLIENTS_PER_CONNECTION).map(move |_| first.share());
        let (own, shared) = (std::iter::repeat_with(new), std::iter::repeat_with(new).flat_map(sharing));
        if self == Self::Shared {
            Ok(shared.take(clients).map(KvClient::new).collect())
        } else {
            Ok(own.take(clients).map(KvClient::new).collect())
        }
    }

    /// Returns the variant of our servers whose clients connect in the same way.
    fn compared_with(self, args: &ServersArgs) -> Option<Self> {
        match self {
            Self::Etcd => [Self::Grpc, Self::Shared, Self::Raft].into_iter().find(|ours| args.systems.contains(ours)),
            Self::Redis => Some(Self::Raft),
            Self::Raft | Self::Shared | Self::Grpc | Self::Resp => None,
        }
    }
}

/// With this number, the benchmark of etcd itself reaches its best throughput.
const CLIENTS_PER_CONNECTION: usize = 64;

fn setup_name((system, has_users): Setup) -> String {
    format!("{}{}", system.name(), if has_users { ", users on" } else { "" })
}

fn own_client() -> raft_net_tcp::Client {
    processes::client(3, System::Raft.base_port(), ClientOptions::default())
}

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
    let (mut rounds, mut watch_rounds) = (Vec::new(), Vec::new());
    for repetition in 1..=args.repeat {
        for setup @ (system, has_users) in args.setups() {
            let dir = temporary_dir(&args.dir)?;
            let responds = async || system.round(&probe, 1, false, false).await.map(drop);
            let servers = Processes::start(system.commands(args, dir.path()), responds).await.context(system.name())?;
            if has_users {
                users::enable(KvClient::new(own_client())).await?;
            }
            let measured = Duration::from_secs(args.seconds);
            for read_ratio in args.read_ratio.iter().copied() {
                let (warm_up, pids) = (Duration::from_secs(1), servers.pids().collect());
                let load =
                    LoadGenerator { value_bytes: args.size, keys: args.keys, read_ratio, warm_up, measured, pids };
                for (at, clients) in args.clients.iter().enumerate() {
                    let round = system.round(&load, *clients, at == 0 && read_ratio > 0.0, has_users).await?;
                    eprintln!("{}, repetition {repetition} of {}\n{}", setup_name(setup), args.repeat, round.lines());
                    rounds.push((setup, read_ratio, round));
                }
            }
            for keys in Keys::ALL
                .into_iter()
                .filter(|_| matches!(system, System::Grpc | System::Etcd) && args.watchers > 0 && !has_users)
            {
                let round =
                    watchers::round(system.base_port(), args.watchers, keys, &vec![7; args.size], measured).await?;
                eprintln!("{}: {round:?}", system.name());
                watch_rounds.push((system, round));
            }
        }
    }
    for read_ratio in &args.read_ratio {
        print_table(args, *read_ratio, &rounds);
    }
    print_watches(args, &watch_rounds);
    let loads = rounds
        .iter()
        .map(|(setup, ratio, round)| json!({"who": setup_name(*setup), "read_ratio": ratio, "round": round.json()}));
    let watches = watch_rounds.iter().map(|(system, WatchRound { keys, p50_us, p99_us })| {
        json!({"who": system.name(), "watchers": args.watchers, "keys": keys.name(), "p50_us": p50_us, "p99_us": p99_us})
    });
    write(args.json.as_deref(), format!("{:#}", loads.chain(watches).collect::<serde_json::Value>()))
}

fn print_watches(args: &ServersArgs, rounds: &[(System, WatchRound)]) {
    if !rounds.is_empty() {
        println!("| {} watchers | system | put to event, p50 us | p99 us |\n|---|---|---|---|", args.watchers);
    }
    for (keys, system) in Keys::ALL.into_iter().flat_map(|keys| args.systems.iter().map(move |system| (keys, system))) {
        let repetitions = rounds.iter().filter(|(one, round)| one == system && round.keys == keys);
        let (p50, p99): (Vec<f64>, Vec<f64>) = repetitions.map(|(_, round)| (round.p50_us, round.p99_us)).unzip();
        if !p50.is_empty() {
            println!("| {} | {} | {:.0} | {:.0} |", keys.name(), system.name(), median(&p50), median(&p99));
        }
    }
}

fn print_table(args: &ServersArgs, read_ratio: f64, rounds: &[(Setup, f64, LoadRound)]) {
    println!(
        "medians of {} rounds of {} s, values of {} bytes, read ratio {read_ratio}\n",
        args.repeat, args.seconds, args.size
    );
    println!("| clients | system | per second | p50 us | p99 us | CPU us per request, all servers | ours / this |");
    println!("|---|---|---|---|---|---|---|");
    for (clients, kind) in args.clients.iter().flat_map(|clients| ["puts", "gets"].map(|kind| (*clients, kind))) {
        let figures = |(.., round): &(Setup, f64, LoadRound)| {
            let (_, LoadSummary { per_second, p50_us, p99_us, .. }) = round.summaries().find(|it| it.0 == kind)?;
            Some([per_second, p50_us as f64, p99_us as f64, round.cpu_us.iter().sum()])
        };
        let medians = |setup: Setup| {
            let repetitions = rounds
                .iter()
                .filter(|(one, ratio, round)| (*one, *ratio, round.clients) == (setup, read_ratio, clients));
            let rows: Vec<[f64; 4]> = repetitions.filter_map(figures).collect();
            let of_column =
                |column: usize| median(&rows.iter().filter_map(|row| row.get(column).copied()).collect::<Vec<_>>());
            (!rows.is_empty()).then(|| std::array::from_fn(of_column))
        };
        for setup @ (system, has_users) in args.setups() {
            let Some([per_second, p50, p99, cpu]) = medians(setup) else { continue };
            let name = setup_name(setup);
            let ours =
                has_users.then_some(system).or(system.compared_with(args)).and_then(|ours| medians((ours, false)));
            let ratio = ours.map(|ours| format!("{:.2}x", ours[0] / per_second)).unwrap_or_default();
            println!("| {clients} {kind} | {name} | {per_second:.0} | {p50:.0} | {p99:.0} | {cpu:.1} | {ratio} |");
        }
    }
    println!();
}
