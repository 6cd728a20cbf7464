//! Memory of a server, when it is idle and with a million keys.
//!
//! Unit: MiB, and the ratio to the size of the stored keys and values. Run:
//! `cargo build --release --bin server && cargo run --release -p raft-benches --example memory`
//!
//! The servers are real processes, in clusters of one and of three. Keys have 16 bytes, such as `b'key-000000000001'`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use raft_benches::figures::{bar, end, temporary_dir, write};
use raft_benches::processes::{self, Processes};
use raft_kv::literal::Literal;
use raft_kv::store::{Key, Operation, Value};
use raft_net_kv::KvClient;
use raft_net_tcp::ClientOptions;
use serde_json::json;

/// Measure the memory of servers when they are idle, and when they store many keys.
#[derive(Parser)]
#[command(name = "memory", version)]
struct MemoryArgs {
    /// Path of the server program
    #[arg(long, value_name = "FILE", default_value = "target/release/server")]
    server: PathBuf,
    /// Number of servers; each number is measured with a cluster of its own
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,3",
          value_parser = clap::value_parser!(u16).range(1..=9))]
    servers: Vec<u16>,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Size of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1 << 14))]
    size: u32,
    /// Puts per transaction
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=64))]
    transaction: u64,
    /// Number of clients that write at the same time
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=256))]
    clients: u64,
    /// Idle time before each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    idle: u64,
    /// Maximum time to write all keys
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    at_most: u64,
    /// Server N listens on this port plus N
    #[arg(long, value_name = "PORT", default_value_t = 27_400, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    base_port: u16,
    /// Directory for temporary files
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    dir: PathBuf,
    /// Also write all figures to FILE, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

const KEY_BYTES: u64 = 16;
const MIB: f64 = 1_048_576.0;

#[derive(serde::Serialize)]
struct ProcessMemory {
    rss_mib: f64,
    /// Resident memory without mapped files: heap and stacks.
    anonymous_mib: f64,
    peak_mib: f64,
}

impl ProcessMemory {
    fn of(process: u32) -> Result<Self> {
        let file = format!("/proc/{process}/status");
        let status = std::fs::read_to_string(&file).with_context(|| format!("this benchmark needs Linux: {file}"))?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<f64>().ok());
            kib.map(|kib| kib * 1024.0 / MIB).with_context(|| format!("{file} has no {name}: has the server ended?"))
        };
        Ok(Self { rss_mib: field("VmRSS")?, anonymous_mib: field("RssAnon")?, peak_mib: field("VmHWM")? })
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    end("memory", run(&MemoryArgs::parse()).await)
}

async fn run(args: &MemoryArgs) -> Result<()> {
    let stored = args.keys * (KEY_BYTES + u64::from(args.size));
    println!(
        "{} keys of {KEY_BYTES} B with values of {} B: {:.1} MiB of data. Goals: at most 20 MiB idle, at most 2.5x the data when full\n\n\
         | servers | server | idle MiB | full MiB | thereof anonymous | peak MiB | full / data | (full - idle) / data |\n\
         |---|---|---|---|---|---|---|---|",
        args.keys,
        args.size,
        stored as f64 / MIB
    );
    let mut figures = Vec::new();
    for count in &args.servers {
        let (idle, full) = measure(args, *count).await?;
        for ((idle, full), server) in idle.iter().zip(&full).zip(1..) {
            let sizes = [idle.rss_mib, full.rss_mib, full.anonymous_mib, full.peak_mib].map(|mib| format!("{mib:.1}"));
            let [ratio, growth] = [full.rss_mib, full.rss_mib - idle.rss_mib].map(|mib| mib * MIB / stored as f64);
            println!("| {count} | {server} | {} | {ratio:.2}x | {growth:.2}x |", sizes.join(" | "));
            figures.push(json!({"servers": count, "server": server, "stored_bytes": stored,
                                "idle": idle, "full": full, "ratio": ratio}));
        }
    }
    write(args.json.as_deref(), json!(figures))
}

/// Returns the memory of each server before and after the keys are written.
async fn measure(args: &MemoryArgs, count: u16) -> Result<(Vec<ProcessMemory>, Vec<ProcessMemory>)> {
    let options = ClientOptions { deadline: Duration::from_secs(30), ..ClientOptions::default() };
    let client = || KvClient::new(processes::client(count, args.base_port, options.clone()));
    let memory = async |servers: &Processes| {
        tokio::time::sleep(Duration::from_secs(args.idle)).await;
        servers.pids().map(ProcessMemory::of).collect::<Result<Vec<_>>>()
    };
    let dir = temporary_dir(&args.dir)?;
    let commands = processes::commands(&args.server, count, args.base_port, dir.path());
    let mut servers = Processes::start(commands, || check_idle(client())).await?;
    let idle = memory(&servers).await?;

    let bar = bar("writing keys", args.keys);
    let writers = try_join_all((0..args.clients).map(|number| put_share(args, client(), number, &bar)));
    let written = tokio::time::timeout(Duration::from_secs(args.at_most), writers).await;
    written.context("the keys were not written in time: increase --at-most, or reduce --keys")??;
    servers.wait_until(|| check_idle(client())).await?;
    Ok((idle, memory(&servers).await?))
}

async fn check_idle(mut client: KvClient) -> Result<()> {
    let statuses =
        client.cluster().statuses().await.into_iter().map(|(_, status)| status).collect::<Result<Vec<_>, _>>()?;
    let last = statuses.iter().map(|status| status.last_index).max();
    ensure!(statuses.iter().any(|status| status.leader.is_some()), "there is no leader");
    ensure!(statuses.iter().all(|status| Some(status.last_applied) == last), "entries are not applied: {statuses:?}");
    Ok(())
}

/// Writes the keys of client `number`. The clients take turns with one transaction each.
async fn put_share(args: &MemoryArgs, mut client: KvClient, number: u64, bar: &ProgressBar) -> Result<()> {
    let value = Value::from(&Literal::Bytes(vec![b'x'; args.size as usize]));
    let key = |number: u64| Key::from(&Literal::Bytes(format!("key-{number:012}").into_bytes()));
    for first in (number * args.transaction..args.keys).step_by((args.transaction * args.clients) as usize) {
        let end = args.keys.min(first + args.transaction);
        let operations = (first..end).map(|number| Operation::put(key(number), value.clone())).collect();
        let outcome = client.write_all(operations).await?.value;
        ensure!(outcome.is_committed(), "a write failed: {outcome}");
        bar.inc(end - first);
    }
    Ok(())
}
