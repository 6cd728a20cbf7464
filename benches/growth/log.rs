//! Cost of an entry in nanoseconds as the log of a single server grows.
//!
//! Each write and sync has 256 entries. They replace the values of 1000 keys: the log grows, but not the state.

use std::time::Instant;

use anyhow::Result;
use plotters::prelude::IntoLogRange as _;
use raft_benches::figures::{bar, median, thread_time};
use raft_benches::material::{CLIENT, PseudoRandom, key, put};
use raft_benches::served::DiskServer;
use raft_core::{Config, Limits, NodeId, RequestId};
use serde_json::json;

use crate::plot::Chart;
use crate::{GrowthArgs, log_directory};

/// Maximum size on disk.
const BYTES_PER_ENTRY: u64 = 200;

const BATCH: u64 = 256;
const KEYS: u64 = 1000;
const VALUE_BYTES: usize = 32;

/// Average cost of the entries since the previous point.
#[derive(serde::Serialize)]
struct GrowthPoint {
    entries: u64,
    cpu_ns: f64,
    wall_ns: f64,
    /// Wall time per entry in the median batch, without rare events.
    median_wall_ns: f64,
}

pub(crate) fn run(args: &GrowthArgs) -> Result<serde_json::Value> {
    let points = measure(args)?;
    let snapshots = args.snapshot_mib.map_or("without snapshots".into(), |mib| format!("a snapshot per {mib} MiB"));
    println!("Cost of an entry as the log grows; {BATCH} entries per write, {snapshots}\n");
    println!("| entries | CPU ns of the server's thread | wall ns | wall ns, median batch |\n|---|---|---|---|");
    for GrowthPoint { entries, cpu_ns, wall_ns, median_wall_ns } in &points {
        println!("| {entries} | {cpu_ns:.0} | {wall_ns:.0} | {median_wall_ns:.0} |");
    }
    let (first, last) = (points.first().unwrap(), points.last().unwrap());
    let (cpu, wall) = (last.cpu_ns / first.cpu_ns, last.median_wall_ns / first.median_wall_ns);
    println!("\nlast row compared with the first: CPU {cpu:.2}x, wall {wall:.2}x (median batches)\n");

    let line = |y: fn(&GrowthPoint) -> f64| points.iter().map(|point| (point.entries, y(point))).collect();
    let lines = vec![
        ("CPU of the server's thread".into(), line(|point| point.cpu_ns)),
        ("wall, median batch".into(), line(|point| point.median_wall_ns)),
    ];
    let title = &format!("Cost of an entry as the log grows ({snapshots})");
    let chart = Chart { title, x_label: "entries in the log", y_label: "ns per entry", lines };
    chart.draw((first.entries..last.entries + 1).log_scale(), &args.plots.join("growth-log.svg"))?;
    Ok(json!(points))
}

/// Log lengths at which to measure: four per power of ten, from 10,000. The first one only ends the warm-up.
fn lengths(entries: u64) -> Vec<u64> {
    const PER_POWER_OF_TEN: f64 = 4.0;
    let length = |step: i32| (1e4 * 10_f64.powf(f64::from(step) / PER_POWER_OF_TEN)).round() as u64;
    (-1..).map(length).take_while(|length| *length < entries).chain([entries]).collect()
}

fn measure(args: &GrowthArgs) -> Result<Vec<GrowthPoint>> {
    let dir = log_directory(args, args.entries * BYTES_PER_ENTRY)?;
    let snapshot_every_bytes = args.snapshot_mib.map(|mib| usize::from(mib) << 20);
    let limits = Limits { max_batch_bytes: 1, snapshot_every_bytes, ..Limits::default() };
    let mut served = DiskServer::new(dir.path(), Config::new(NodeId(1)), limits)?;
    let session = served.open_session(CLIENT);
    let (mut random, mut number) = (PseudoRandom::default(), 0);
    let bar = bar("the log grows", args.entries);
    let mut points = Vec::new();
    for length in lengths(args.entries) {
        let (mut cpu_ns, mut walls) = (0.0, Vec::new());
        while served.replica.status().last_index.0 < length {
            let command = |number| put(session, number, key(random.below(KEYS)), VALUE_BYTES);
            let commands: Vec<Vec<u8>> = (number + 1..=number + BATCH).map(command).collect();
            number += BATCH;
            let (began, cpu) = (Instant::now(), thread_time());
            commands.iter().for_each(|command| served.replica.submit(RequestId(0), command));
            served.apply(commands.len());
            cpu_ns += (thread_time() - cpu).as_nanos() as f64;
            walls.push(began.elapsed().as_nanos() as f64 / BATCH as f64);
            bar.inc(BATCH);
        }
        let batches = walls.len() as f64;
        let wall_ns = walls.iter().sum::<f64>() / batches;
        let cpu_ns = cpu_ns / batches / BATCH as f64;
        points.push(GrowthPoint { entries: length, cpu_ns, wall_ns, median_wall_ns: median(&walls) });
    }
    Ok(points.split_off(1))
}
