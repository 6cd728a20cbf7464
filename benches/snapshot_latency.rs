//! Latency of writes while a snapshot is created, compared with the latency without one.
//!
//! Unit: milliseconds from the submission of a put to its reply. Run:
//! `cargo run --release -p raft-benches --example snapshot_latency -- --state-mib 1024`
//!
//! A single server on a real disk is filled first. Then each client puts values of 256 bytes, one after the other.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a benchmark fails by panicking")]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use raft_benches::figures::{bar, quantile};
use raft_benches::material::{self, PseudoRandom};
use raft_benches::served::{DiskServer, TICK};
use raft_core::{Bytes, Config, Limits, NodeId, Notice, Outcome, RequestId};
use raft_kv::{KvCommand, Operation, Value};

/// Measure the latency of writes while a snapshot is created.
#[derive(Parser)]
struct SnapshotLatencyArgs {
    /// Size of the state in MiB
    #[arg(long, default_value_t = 1024)]
    state_mib: u64,
    /// Number of clients
    #[arg(long, default_value_t = 1)]
    clients: u64,
    /// Measured time without a snapshot, in seconds
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// Bytes of the snapshot that are written per tick of 20 ms, at most 64 KiB
    #[arg(long, default_value_t = 64 << 10)]
    chunk_bytes: usize,
    /// Directory for temporary files
    #[arg(long, default_value = "/tmp")]
    dir: PathBuf,
}

const VALUE_BYTES: u64 = 256;

struct SnapshotBench {
    served: DiskServer,
    keys: u64,
    clients: Vec<BenchClient>,
    random: PseudoRandom,
}

struct BenchClient {
    session: u64,
    number: u64,
    submitted: Instant,
}

impl SnapshotBench {
    fn new(args: &SnapshotLatencyArgs, dir: &std::path::Path) -> Self {
        let config = Config { max_chunk_bytes: args.chunk_bytes, ..Config::new(NodeId(1)) };
        let mut served = DiskServer::new(dir, config, Limits::default()).unwrap();
        let client =
            |client| BenchClient { session: served.open_session(client), number: 0, submitted: Instant::now() };
        let clients = (0..args.clients).map(client).collect();
        Self { served, keys: (args.state_mib << 20) / VALUE_BYTES, clients, random: PseudoRandom::default() }
    }

    fn write(&mut self, client: u64, operation: Operation) {
        let at = &mut self.clients[usize::try_from(client).unwrap()];
        at.number += 1;
        let request = raft_core::session::OperationId { client, session: at.session, number: at.number };
        let command = KvCommand::Write { request, acknowledged: at.number - 1, operation };
        at.submitted = Instant::now();
        self.served.replica.submit(RequestId(client), &command.encode());
    }

    fn put<L>(&mut self, key: u64) -> Operation<Bytes, L> {
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| self.random.next_number().to_le_bytes()).collect();
        Operation::Put { key: material::key(key), value: Value(value.into()) }
    }

    fn put_random_key(&mut self, client: u64) {
        let key = self.random.below(self.keys);
        let operation = self.put(key);
        self.write(client, operation);
    }

    fn fill(&mut self) {
        const PUTS_PER_WRITE: u64 = 128;
        const WRITES_IN_FLIGHT: usize = 16;
        let first_keys: Vec<u64> = (0..self.keys).step_by(PUTS_PER_WRITE as usize).collect();
        let rounds = first_keys.chunks(WRITES_IN_FLIGHT);
        for writes in bar("filling", rounds.len() as u64).wrap_iter(rounds) {
            for &first in writes {
                let operations = (first..self.keys.min(first + PUTS_PER_WRITE)).map(|key| self.put(key)).collect();
                self.write(0, Operation::Transaction { operations });
            }
            self.served.apply(writes.len());
        }
    }

    fn measure(&mut self, mut is_over: impl FnMut(&mut DiskServer) -> bool) -> Vec<Duration> {
        let mut latencies = Vec::new();
        let mut under_way = self.clients.len();
        (0..under_way as u64).for_each(|client| self.put_random_key(client));
        let mut over = false;
        while under_way > 0 {
            self.served.run_once();
            let mut replied = Vec::new();
            while let Some(reply) = self.served.replica.next_reply() {
                assert!(matches!(reply.outcome, Outcome::Applied { .. }), "{reply:?}");
                replied.push(reply.request.0);
            }
            over = over || is_over(&mut self.served);
            let now = Instant::now();
            for client in &replied {
                latencies.push(now - self.clients[usize::try_from(*client).unwrap()].submitted);
            }
            if over {
                under_way -= replied.len();
            } else {
                replied.iter().for_each(|client| self.put_random_key(*client));
            }
            self.served.replica.poll();
            if replied.is_empty() {
                self.served.wait();
            }
        }
        latencies
    }

    fn measure_for(&mut self, what: &'static str, time: Duration) -> Vec<Duration> {
        let (bar, began) = (bar(what, time.as_secs()), Instant::now());
        self.measure(|_| {
            bar.set_position(began.elapsed().as_secs());
            began.elapsed() >= time
        })
    }

    /// Also returns the duration of the snapshot.
    fn measure_snapshot(&mut self, chunks: u64) -> (Vec<Duration>, Duration) {
        while self.served.replica.next_notice().is_some() {}
        let (bar, began) = (bar("creating a snapshot", chunks), Instant::now());
        self.served.replica.create_snapshot();
        println!("starting the snapshot took {:?}", began.elapsed());
        let mut lasted = None;
        let latencies = self.measure(|served| {
            bar.set_position(u64::try_from(began.elapsed().as_millis() / TICK.as_millis()).unwrap());
            while let Some(notice) = served.replica.next_notice() {
                match notice {
                    Notice::SnapshotInstalled { .. } => lasted = Some(began.elapsed()),
                    Notice::SnapshotRefused(_) | Notice::Halted(_) => panic!("{notice:?}"),
                    _ => {}
                }
            }
            lasted.is_some()
        });
        (latencies, lasted.unwrap())
    }
}

/// Returns the 99th percentile in milliseconds.
fn report(what: &str, latencies: Vec<Duration>, lasted: Duration) -> f64 {
    let latencies_ms: Vec<f64> = latencies.iter().map(|latency| latency.as_secs_f64() * 1e3).collect();
    let [p50, p99, p99_9, max] = [500, 990, 999, 1000].map(|thousandths| quantile(&latencies_ms, thousandths));
    print!("{what:24} {:8} puts in {:6.1} s, ", latencies.len(), lasted.as_secs_f64());
    println!("p50 {p50:7.3} ms, p99 {p99:7.3} ms, p99.9 {p99_9:7.3} ms, max {max:7.3} ms");
    p99
}

fn main() {
    let args = SnapshotLatencyArgs::parse();
    let dir = tempfile::tempdir_in(&args.dir).unwrap();
    let mut bench = SnapshotBench::new(&args, dir.path());
    bench.fill();
    let time = Duration::from_secs(args.seconds);
    // Not counted: work that is left over from filling the state.
    bench.measure_for("warming up", Duration::from_secs(5));
    let before = report("without a snapshot", bench.measure_for("without a snapshot", time), time);
    let chunks = (args.state_mib << 20).div_ceil(u64::try_from(args.chunk_bytes).unwrap());
    let (latencies, lasted) = bench.measure_snapshot(chunks);
    let during = report("during a snapshot", latencies, lasted);
    println!("p99 during a snapshot / p99 without: {:.2}", during / before);
}
