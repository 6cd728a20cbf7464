//! Cost of a committed entry in raft-core and in other consensus libraries: in memory, on one thread, without disk and
//! network.
//!
//! Unit: nanoseconds of CPU time per entry, summed over all replicas; also messages, allocations and page faults
//! per entry. Run: `cargo run --release --manifest-path benches/peers/Cargo.toml`
//!
//! An entry counts when all replicas have applied it. Elections and ticks are not measured, log compaction is: each
//! cluster warms up through two compactions, and a measurement runs from one compaction to a later one. The
//! measurements of all libraries are interleaved, and the median counts.
//!
//! With `--encoded`, each library uses its usual codec: protobuf for raft-rs, that of `raft-net-tcp` for ours, bincode
//! for the others. Every message travels in a frame with a CRC-32C.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a benchmark fails by panicking")]

use std::path::PathBuf;
use std::time::Duration;

use alloc_tracker::Allocator;
use clap::Parser;
use clap::builder::RangedU64ValueParser;
use indicatif::{ProgressBar, ProgressStyle};
use itertools::iproduct;
use mimalloc::MiMalloc;

use crate::cluster::{BenchCluster, Cell};
use crate::drive::Driven;
use crate::table::{Row, median};

mod cluster;
mod codec;
mod drive;
mod floor;
mod frame;
mod network;
mod omni;
mod open;
mod ours;
mod raft_rs;
mod table;

/// Counts allocations. This costs about 2 ns per allocation, for all libraries.
///
/// All libraries run on mimalloc, as our servers do.
#[global_allocator]
static ALLOCATOR: Allocator<MiMalloc> = Allocator::new(MiMalloc);

/// Compare consensus libraries.
#[derive(Parser)]
struct PeersArgs {
    /// Number of replicas
    #[arg(long, value_delimiter = ',', default_value = "3,5", value_parser = at_least(2))]
    replicas: Vec<usize>,
    /// Entries per batch
    #[arg(long, value_delimiter = ',', default_value = "1,16,256", value_parser = at_least(1))]
    batch: Vec<usize>,
    /// Size of a payload in bytes, at least 16
    #[arg(long, value_delimiter = ',', default_value = "16,256,4096", value_parser = at_least(16))]
    payload: Vec<usize>,
    /// Number of measurements per library and table cell
    #[arg(long, default_value_t = 9, value_parser = at_least(1))]
    rounds: usize,
    /// Minimum length of a measurement
    #[arg(long, default_value_t = 20)]
    milliseconds: u64,
    /// Measure only these libraries
    #[arg(long, value_delimiter = ',', value_parser = IMPLEMENTATIONS.map(|peer| peer.name))]
    only: Vec<String>,
    /// Measure only with encoded messages, or with --encoded=false only without [default: both]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encoded: Option<bool>,
    /// Also write all figures to this file, as JSON
    #[arg(long)]
    json: Option<PathBuf>,
}

fn at_least(min: u64) -> RangedU64ValueParser<usize> {
    (min..).into()
}

struct Implementation {
    name: &'static str,
    /// Whether this is another library, not a variant of ours.
    is_library: bool,
    cluster: fn(Cell) -> Box<dyn BenchCluster>,
}

const IMPLEMENTATIONS: [Implementation; 7] = [
    Implementation { name: "ours", is_library: false, cluster: |cell| Box::new(ours::cluster(cell, false)) },
    Implementation { name: "ours-chained", is_library: false, cluster: |cell| Box::new(ours::cluster(cell, true)) },
    Implementation { name: "raft-rs", is_library: true, cluster: |cell| Box::new(raft_rs::cluster(cell, false)) },
    Implementation { name: "raft-rs-tuned", is_library: true, cluster: |cell| Box::new(raft_rs::cluster(cell, true)) },
    Implementation { name: "omnipaxos", is_library: true, cluster: |cell| Box::new(omni::cluster(cell)) },
    Implementation { name: "openraft", is_library: true, cluster: |cell| Box::new(open::Openraft::new(cell)) },
    Implementation { name: "floor", is_library: false, cluster: |cell| Box::new(floor::cluster(cell)) },
];

impl PeersArgs {
    fn cells(&self) -> Vec<Cell> {
        let encoded = [false, true].into_iter().filter(|encoded| self.encoded.is_none_or(|only| only == *encoded));
        let cells = iproduct!(&self.replicas, encoded, &self.payload, &self.batch);
        cells.map(|(&replicas, encoded, &payload, &batch)| Cell { replicas, batch, payload, encoded }).collect()
    }

    fn peers(&self) -> Vec<&'static Implementation> {
        let is_selected = |name: &str| self.only.is_empty() || self.only.iter().any(|only| only == name);
        IMPLEMENTATIONS.iter().filter(|peer| is_selected(peer.name)).collect()
    }
}

fn measure(args: &PeersArgs, cell: Cell, progress: &ProgressBar) -> Vec<Row> {
    let peers = args.peers();
    let mut driven: Vec<Driven> = peers.iter().map(|peer| Driven::warmed_up(cell, (peer.cluster)(cell))).collect();
    let mut passes = vec![Vec::new(); peers.len()];
    for _ in 0..args.rounds {
        for ((peer, driven), passes) in peers.iter().zip(&mut driven).zip(&mut passes) {
            progress.set_message(peer.name);
            passes.push(driven.pass(Duration::from_millis(args.milliseconds)));
            progress.inc(1);
        }
    }
    driven.into_iter().for_each(Driven::finish);
    let row = |(peer, passes): (&&Implementation, &Vec<drive::Pass>)| Row {
        cell,
        peer: peer.name,
        is_library: peer.is_library,
        nanoseconds: median(passes.iter().map(|pass| pass.nanoseconds)),
        passes: passes.iter().map(|pass| pass.nanoseconds).collect(),
        messages: median(passes.iter().map(|pass| pass.messages)),
        allocations: median(passes.iter().map(|pass| pass.allocations)),
        faults: median(passes.iter().map(|pass| pass.faults)),
        ratio: None,
    };
    let mut rows: Vec<Row> = peers.iter().zip(&passes).map(row).collect();
    table::compare(&mut rows);
    rows
}

fn main() {
    let args = PeersArgs::parse();
    let cells = args.cells();
    let passes = cells.len() * args.peers().len() * args.rounds;
    let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} passes, {eta} left: {msg}").unwrap();
    let progress = ProgressBar::new(passes as u64).with_style(style);
    let rows: Vec<Row> = cells.into_iter().flat_map(|cell| measure(&args, cell, &progress)).collect();
    progress.finish_and_clear();
    print!("{}", table::text(&rows));
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_vec_pretty(&rows).unwrap()).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The driver panics if a replica misses an entry, or does not compact its log.
    #[test]
    fn each_implementation_applies_every_entry() {
        let sizes = [(3, 16, 256), (5, 1, 16)];
        for (peer, (replicas, batch, payload)) in iproduct!(&IMPLEMENTATIONS, sizes) {
            for encoded in [false, true] {
                let cell = Cell { replicas, batch, payload, encoded };
                println!("{}: {cell:?}", peer.name);
                let mut driven = Driven::warmed_up(cell, (peer.cluster)(cell));
                let pass = driven.pass(Duration::from_millis(1));
                assert!(pass.messages > 0.0 && pass.nanoseconds > 0.0 && pass.allocations > 1.0, "{pass:?}");
                driven.finish();
            }
        }
    }

    #[test]
    fn the_arguments_are_valid() {
        use clap::CommandFactory;
        PeersArgs::command().debug_assert();
        let cells = |args: &[&str]| PeersArgs::parse_from(args).cells().len();
        assert_eq!(cells(&["peers"]), 36);
        assert_eq!(cells(&["peers", "--encoded", "--replicas", "3"]), 9);
        assert_eq!(cells(&["peers", "--encoded=false", "--batch", "16,256", "--payload", "16"]), 4);
    }
}
