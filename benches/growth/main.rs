//! Cost of an entry as the log grows and as replicas are added, and the time to open a long log.
//!
//! Unit: nanoseconds per entry, seconds for opening. Run: `cargo run --release -p raft-benches --example growth`
//!
//! Writes the charts `docs/plots/growth-log.svg` and `docs/plots/growth-replicas.svg`. Other load on the machine
//! affects wall times, but hardly CPU times.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark fails by panicking")]

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};
use raft_benches::figures::{end, temporary_dir, write};
use tempfile::TempDir;

mod log;
mod plot;
mod replicas;
mod start;

/// Measure the cost of an entry as the log grows and as replicas are added, and the time to open a long log.
#[derive(Parser)]
#[command(name = "growth", version)]
struct GrowthArgs {
    /// Measurements to run
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',', default_value = "log,replicas,start")]
    only: Vec<GrowthPart>,
    /// Final number of entries in the log
    #[arg(long, value_name = "N", default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(10_000..))]
    entries: u64,
    /// Take a snapshot after each MIB MiB of log, and delete the log before it [default: no snapshots]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u16).range(1..))]
    snapshot_mib: Option<u16>,
    /// Measurements per number of replicas
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..))]
    passes: u16,
    /// Number of blocks in the log that is opened
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    blocks: u64,
    /// Number of times the log is opened
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    opens: u16,
    /// Directory for temporary files. It must be on a real disk
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    dir: PathBuf,
    /// Directory for the charts
    #[arg(long, value_name = "DIR", default_value = "docs/plots")]
    plots: PathBuf,
    /// Also write all figures to FILE, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum GrowthPart {
    /// The cost of an entry as the log grows
    Log,
    /// The cost of an entry as replicas are added
    Replicas,
    /// The time to open a log
    Start,
}

fn main() -> ExitCode {
    end("growth", run(&GrowthArgs::parse()))
}

/// Each part prints its results, and returns them as JSON.
fn run(args: &GrowthArgs) -> Result<()> {
    let mut figures = serde_json::Map::new();
    for part in &args.only {
        match part {
            GrowthPart::Log => figures.insert("log".into(), log::run(args)?),
            GrowthPart::Replicas => figures.insert("replicas".into(), replicas::run(args)?),
            GrowthPart::Start => figures.insert("start".into(), start::run(args)?),
        };
    }
    write(args.json.as_deref(), serde_json::Value::Object(figures))
}

/// Fails if there is no free space for `bytes` and two more segments.
fn log_directory(args: &GrowthArgs, bytes: u64) -> Result<TempDir> {
    const SEGMENTS: u64 = 128 << 20;
    let dir = temporary_dir(&args.dir)?;
    let space = rustix::fs::statvfs(dir.path())?;
    let [needed, free] = [bytes + SEGMENTS, space.f_bavail.saturating_mul(space.f_frsize)].map(|bytes| bytes >> 20);
    ensure!(free >= needed, "{free} MiB are free, but {needed} MiB are needed; choose another directory with --dir");
    Ok(dir)
}
