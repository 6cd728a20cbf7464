//! `client bench`: measures the throughput and latency of a running cluster with [`LoadGenerator`].

use std::process::ExitCode;
use std::time::Duration;

use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::ClientOptions;

use crate::cli::origins::Origins;
use crate::client::execute::Exit;
use crate::client::load_generator::{HEADING, LoadError, LoadGenerator, LoadTarget};
use crate::client::login::UserArgs;
use crate::common::options::{CLIENT_MAX, SharedArgs, TlsArgs};
use crate::common::terminal::{print_error, print_line};
use crate::common::values::{List, list};

/// Measure the throughput and latency of a running cluster
///
/// Each client waits for a response before it sends its next request. The benchmark writes to byte-string keys that
/// start with b'bench-'.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "bench", version, args_override_self = true)]
pub struct BenchArgs {
    #[command(flatten)]
    shared: SharedArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    login: UserArgs,
    /// Number of concurrent clients in each round
    #[arg(long, value_name = "N,N", default_value = "1,16,64,256", value_parser = list(client_count))]
    clients: Vec<List<u16>>,
    /// Number of clients that share each connection
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    #[arg(hide_short_help = true)]
    share: u16,
    /// Make a new clone of one client for each request, as a web handler does
    #[arg(long, conflicts_with = "share", hide_short_help = true)]
    clone: bool,
    /// Size of each value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    size: u32,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Fraction of requests that are reads, from 0 to 1
    #[arg(long, value_name = "RATIO", default_value_t = 0.0, value_parser = ratio)]
    read_ratio: f64,
    /// How long to measure in each round, in seconds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=3600))]
    seconds: u16,
    /// How long to warm up before measuring each round, in seconds
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(0..=3600))]
    #[arg(hide_short_help = true)]
    warm_up: u16,
    /// Report CPU time per request for the local servers with these process ids
    #[arg(long, value_name = "PID,PID", value_parser = list(str::parse::<u32>), hide_short_help = true)]
    pids: Vec<List<u32>>,
    /// Print one JSON object per round
    #[arg(long)]
    json: bool,
}

fn client_count(text: &str) -> Result<u16, String> {
    let count = text.parse().ok().filter(|count| (1..=4096).contains(count));
    count.ok_or_else(|| format!("{text} is not a number from 1 to 4096"))
}

fn ratio(text: &str) -> Result<f64, String> {
    let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| String::from("expected a number from 0 to 1"))
}

struct BenchClient {
    client: KvClient,
    is_cloned_per_request: bool,
}

impl LoadTarget for BenchClient {
    type Error = KvError;

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        let mut clone = self.is_cloned_per_request.then(|| self.client.clone());
        clone.as_mut().unwrap_or(&mut self.client).put(key, value).await.map(drop)
    }

    async fn get(&mut self, key: &[u8]) -> Result<(), KvError> {
        let mut clone = self.is_cloned_per_request.then(|| self.client.clone());
        clone.as_mut().unwrap_or(&mut self.client).get(key).await.map(drop)
    }
}

/// Exits with code 1 if any request failed.
pub(crate) fn main(args: &BenchArgs, origins: &Origins) -> ExitCode {
    let exit = run(args).unwrap_or_else(|error| {
        print_error(&format!("client bench: {}", origins.annotate(&error.to_string())));
        match &error {
            LoadError::Request(error) => error.into(),
            LoadError::Setup(_) => Exit::Usage,
        }
    });
    exit.into()
}

fn run(args: &BenchArgs) -> Result<Exit, LoadError<KvError>> {
    let runtime = crate::runtime().map_err(LoadError::Setup)?;
    if !args.json {
        print_line(&heading(args));
    }
    let generator = LoadGenerator {
        value_bytes: usize::try_from(args.size).unwrap_or(usize::MAX),
        keys: args.keys,
        read_ratio: args.read_ratio,
        warm_up: Duration::from_secs(args.warm_up.into()),
        measured: Duration::from_secs(args.seconds.into()),
        pids: args.pids.concat(),
    };
    let mut options = ClientOptions::default();
    options.tls = args.tls.load().map_err(LoadError::Setup)?;
    let mut client = KvClient::new(args.shared.client(CLIENT_MAX, options.clone()).map_err(LoadError::Setup)?);
    let token = match args.login.read().map_err(LoadError::Setup)? {
        Some(login) => runtime.block_on(login.log_in(&mut client)).map_err(LoadError::Request)?,
        None => None,
    };
    let mut exit = Exit::Ok;
    for (round, clients) in args.clients.iter().flatten().enumerate() {
        let clients = create_clients(args, *clients, &options, token.as_deref()).map_err(LoadError::Setup)?;
        let fill_keys = round == 0 && args.read_ratio > 0.0;
        let round = runtime.block_on(generator.round(clients, fill_keys))?;
        if let Some(error) = &round.first_error {
            print_error(&format!("client bench: {} requests failed. The first error: {error}", round.failed));
            exit = Exit::Failed;
        }
        if !print_line(&if args.json { round.json().to_string() } else { round.lines() }) {
            break;
        }
    }
    Ok(exit)
}

/// The ids of the clients are above those that users give to `client`.
fn create_clients(
    args: &BenchArgs,
    count: u16,
    options: &ClientOptions,
    token: Option<&str>,
) -> Result<Vec<BenchClient>, String> {
    let group_size = if args.clone { count } else { args.share };
    let mut clients = Vec::new();
    for number in (0..count).step_by(group_size.into()) {
        let mut first = args.shared.client(CLIENT_MAX + 1 + number, options.clone())?;
        if let Some(token) = token {
            first = first.with_token(token.as_bytes());
        }
        let others = 1..group_size.min(count - number);
        clients.extend(others.map(|_| if args.clone { first.clone() } else { first.share() }));
        clients.push(first);
    }
    let target = |client| BenchClient { client: KvClient::new(client), is_cloned_per_request: args.clone };
    Ok(clients.into_iter().map(target).collect())
}

fn heading(args: &BenchArgs) -> String {
    let BenchArgs { shared, size, keys, seconds, warm_up, share, .. } = args;
    let addresses: Vec<String> =
        shared.addresses().unwrap_or_default().into_iter().map(|(_, address)| address).collect();
    let share = if *share == 1 { String::new() } else { format!(", {share} clients per connection") };
    format!(
        "cluster {}: {}; {keys} keys, values of {size} bytes{share}\n\
         {seconds} s per round after a warm-up of {warm_up} s; writes are durable on a majority, reads are linearizable\n\
         {HEADING}",
        shared.cluster,
        addresses.join(", ")
    )
}
