//! Latency of writes to the block log, from the call until the write is durable, compared with that of the disk itself.
//!
//! Unit: microseconds per write. Run: `cargo run --release -p raft-benches --example block_log`
//!
//! A write to the log includes hashing, syncing on the writer thread, and waking the caller. Each round runs every kind
//! of write once, so that other load on the machine affects all of them.

use std::cell::RefCell;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use raft_benches::figures::{bar, end, median, quantile, temporary_dir, write};
use raft_benches::material::block;
use raft_benches::served::{append, create_log};
use serde_json::json;

/// Measure the latency of durable writes to the block log, and of the disk itself.
#[derive(Parser)]
#[command(name = "block_log", version)]
struct BlockLogArgs {
    /// Commands per block
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,16,64",
          value_parser = clap::value_parser!(u16).range(1..=4096))]
    commands: Vec<u16>,
    /// Blocks per write
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,8",
          value_parser = clap::value_parser!(u16).range(1..=256))]
    blocks: Vec<u16>,
    /// Size of a command in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=65536))]
    size: u32,
    /// Number of rounds
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Directory for temporary files. It must be on a real disk
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    dir: PathBuf,
    /// Also write all figures to FILE, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// One kind of write, and its latencies.
struct WriteKind<'a> {
    name: String,
    bytes: usize,
    write: Box<dyn FnMut() -> Result<Duration> + 'a>,
    times_us: Vec<f64>,
}

impl WriteKind<'_> {
    /// Zeros fill the file, so that writes do not change its size.
    fn zero_filled(name: &str, dir: &Path, bytes: usize) -> Result<Self> {
        let (file, len) = (tempfile::NamedTempFile::new_in(dir)?.keep()?.0, (64 << 20) / bytes * bytes);
        file.write_all_at(&vec![0; len], 0)?;
        file.sync_all()?;
        Ok(Self::plain(name, file, len as u64, bytes))
    }

    /// Consecutive writes to a file. At `len`, they begin at the start again.
    fn plain(name: &str, file: File, len: u64, bytes: usize) -> Self {
        let (data, mut at) = (vec![7; bytes], 0);
        let write = Box::new(move || {
            let began = Instant::now();
            file.write_all_at(&data, at)?;
            file.sync_data()?;
            at = (at + bytes as u64) % len;
            Ok(began.elapsed())
        });
        Self { name: name.into(), bytes, write, times_us: Vec::new() }
    }
}

fn main() -> ExitCode {
    end("block_log", run(&BlockLogArgs::parse()))
}

fn run(args: &BlockLogArgs) -> Result<()> {
    const PAGE: usize = 4096;
    let dir = temporary_dir(&args.dir)?;
    let log = &RefCell::new(create_log(&dir.path().join("log"))?);
    let mut pages = [
        WriteKind::zero_filled("disk, zero-filled file", dir.path(), PAGE)?,
        WriteKind::plain("disk, growing file", File::create(dir.path().join("growing"))?, u64::MAX, PAGE),
    ];
    let (mut same_size, mut logged) = (Vec::new(), Vec::new());
    for &blocks in &args.blocks {
        for &commands in &args.commands {
            let payload = block(commands.into(), args.size as usize);
            let (name, bytes) = (format!("log, {blocks} x {commands} commands"), payload.len() * usize::from(blocks));
            let write = Box::new(move || append(&mut log.borrow_mut(), blocks.into(), &payload));
            logged.push(WriteKind { name, bytes, write, times_us: Vec::new() });
            same_size.push(WriteKind::zero_filled("disk, same size", dir.path(), bytes)?);
        }
    }
    let warm_up = args.rounds / 10;
    for round in bar("writing", (warm_up + args.rounds).into()).wrap_iter(0..warm_up + args.rounds) {
        for kind in pages.iter_mut().chain(&mut same_size).chain(&mut logged) {
            let took = (kind.write)()?;
            if round >= warm_up {
                kind.times_us.push(took.as_secs_f64() * 1e6);
            }
        }
    }
    print_table(args, &pages, &same_size, &logged);
    let figures = pages.into_iter().chain(same_size).chain(logged).map(|mut kind| {
        kind.times_us.sort_by(f64::total_cmp);
        json!({"write": kind.name, "bytes": kind.bytes, "microseconds": kind.times_us})
    });
    write(args.json.as_deref(), figures.collect::<serde_json::Value>())
}

fn print_table(args: &BlockLogArgs, pages: &[WriteKind; 2], same_size: &[WriteKind], logged: &[WriteKind]) {
    println!(
        "{} rounds, commands of {} bytes; writes to the log include hashing and waking the caller\n\n\
         | durable write | bytes | p50 us | p99 us | p50 / 4 KiB zero-filled | / 4 KiB growing | / same size \
         zero-filled |\n|---|---|---|---|---|---|---|",
        args.rounds, args.size
    );
    let print_row = |WriteKind { name, bytes, times_us, .. }: &WriteKind, same_size: Option<&WriteKind>| {
        let (p50, p99) = (median(times_us), quantile(times_us, 990));
        let ratio = |other: &WriteKind| format!("{:.2}", p50 / median(&other.times_us));
        let ratios = [ratio(&pages[0]), ratio(&pages[1]), same_size.map(ratio).unwrap_or_default()].join(" | ");
        println!("| {name} | {bytes} | {p50:.0} | {p99:.0} | {ratios} |");
    };
    pages.iter().for_each(|kind| print_row(kind, None));
    logged.iter().zip(same_size).for_each(|(kind, same_size)| print_row(kind, Some(same_size)));
}
