//! Runs the hot paths for `benches/instructions`, which counts their instructions under callgrind.
//!
//! Unit: instructions per operation. Run: `benches/instructions`
//!
//! The cost of the operations is the difference between `run WORKLOAD` and `empty WORKLOAD`, which only prepares and
//! warms up. Without clock, randomness and threads, each run executes the same instructions.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark fails by panicking")]

use std::hint::black_box;

use clap::Parser;
use raft_benches::group::NodeGroup;
use raft_benches::material::{BenchMachine, PseudoRandom, block, get, key};
use raft_core::storage::{Incarnation, Write, WriteId, WriteOp};
use raft_core::{
    Bytes, Configuration, Digest, Entry, LogIndex, NodeId, Payload, StateMachine as _, Storage as _, Term,
};
use raft_kv::BlockLog;
use raft_kv::internals::{MemDisk, link};
use raft_kv::log::{ClusterId, Genesis, LogOptions};

mod wire;

use wire::WireMessage;

/// Run a hot path many times, so that benches/instructions can count its instructions.
#[derive(Parser)]
#[command(name = "instructions", version)]
enum InstructionsCommand {
    /// Print all workloads with their numbers of operations
    List,
    /// Run a workload
    Run {
        /// Name of the workload
        workload: String,
    },
    /// Run only the preparation and the warm-up of a workload
    Empty {
        /// Name of the workload
        workload: String,
    },
}

struct HotPath {
    name: &'static str,
    /// Measured iterations. The warm-up has a tenth as many.
    iterations: usize,
    operations: usize,
    /// Prepares for this many iterations, warm-up included, and returns the function that runs one.
    prepare: fn(usize) -> Box<dyn FnMut()>,
}

impl HotPath {
    const fn new(name: &'static str, iterations: usize, prepare: fn(usize) -> Box<dyn FnMut()>) -> Self {
        Self { name, iterations, operations: 1, prepare }
    }
}

const HOT_PATHS: [HotPath; 16] = [
    HotPath::new("commit-3-batch-1", 4000, |_| commit(3, 1)),
    HotPath { operations: 64, ..HotPath::new("commit-3-batch-64", 200, |_| commit(3, 64)) },
    HotPath::new("commit-7-batch-1", 2000, |_| commit(7, 1)),
    HotPath { operations: 64, ..HotPath::new("commit-7-batch-64", 100, |_| commit(7, 64)) },
    HotPath::new("append-encode-256", 4000, |_| WireMessage::append(1, 256).encoder()),
    HotPath::new("append-decode-256", 4000, |_| WireMessage::append(1, 256).decoder()),
    HotPath::new("append-encode-16k", 2000, |_| WireMessage::append(1, 16 << 10).encoder()),
    HotPath::new("append-decode-16k", 2000, |_| WireMessage::append(1, 16 << 10).decoder()),
    HotPath::new("request-encode", 4000, |_| WireMessage::put(256).encoder()),
    HotPath::new("request-decode", 4000, |_| WireMessage::put(256).decoder()),
    HotPath::new("response-encode", 4000, |_| WireMessage::put_response().encoder()),
    HotPath::new("link-256", 2000, |_| hash(256)),
    HotPath::new("link-16k", 100, |_| hash(16 << 10)),
    HotPath::new("kv-put", 4000, puts),
    HotPath::new("kv-get", 4000, gets),
    HotPath::new("block-log-append", 4000, appends),
];

fn main() -> Result<(), String> {
    run(&InstructionsCommand::parse())
}

fn run(command: &InstructionsCommand) -> Result<(), String> {
    let (name, is_measured) = match command {
        InstructionsCommand::List => {
            for HotPath { name, iterations, operations, .. } in &HOT_PATHS {
                println!("{name} {}", iterations * operations);
            }
            return Ok(());
        }
        InstructionsCommand::Run { workload } => (workload, true),
        InstructionsCommand::Empty { workload } => (workload, false),
    };
    let Some(workload) = HOT_PATHS.iter().find(|workload| workload.name == name) else {
        let names: Vec<_> = HOT_PATHS.iter().map(|workload| workload.name).collect();
        return Err(format!("unknown workload: {name}; the workloads are {}", names.join(" ")));
    };
    let before = workload.iterations / 10;
    let mut iteration = (workload.prepare)(before + workload.iterations);
    (0..if is_measured { before + workload.iterations } else { before }).for_each(|_| iteration());
    // Do not free the memory: the two runs may differ in how much is left.
    std::mem::forget(iteration);
    Ok(())
}

fn commit(nodes: u64, batch: usize) -> Box<dyn FnMut()> {
    let mut group = NodeGroup::new(nodes);
    Box::new(move || {
        group.propose(batch, 256);
        group.round();
    })
}

fn hash(bytes: usize) -> Box<dyn FnMut()> {
    let mut last = Digest([0; 32]);
    let entry = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Command(block(1, bytes)) };
    Box::new(move || last = link(&last, black_box(&entry)))
}

const KEYS: u64 = 1000;

fn puts(iterations: usize) -> Box<dyn FnMut()> {
    let mut machine = BenchMachine::new(KEYS, 256);
    let mut random = PseudoRandom::default();
    let commands: Vec<_> = (0..iterations).map(|_| machine.next_put(key(random.below(KEYS)), 256)).collect();
    let mut commands = commands.into_iter();
    Box::new(move || {
        let command = commands.next().unwrap();
        black_box(machine.apply(&command));
        // Freeing the command is not measured.
        std::mem::forget(command);
    })
}

fn gets(iterations: usize) -> Box<dyn FnMut()> {
    let machine = BenchMachine::new(KEYS, 256).machine;
    let mut random = PseudoRandom::default();
    let queries: Vec<_> = (0..iterations).map(|_| get(&key(random.below(KEYS)))).collect();
    let mut next = 0;
    Box::new(move || {
        black_box(machine.query(queries.get(next).unwrap()));
        next += 1;
    })
}

/// The hash of the block is already known.
fn appends(iterations: usize) -> Box<dyn FnMut()> {
    let disk = MemDisk::new().reserving();
    let members = Configuration::new([NodeId(1)]);
    let mut options = LogOptions::default();
    options.segment_bytes = 8 << 20;
    let mut log = BlockLog::create(disk, Genesis::new(ClusterId([1; 16]), members), Incarnation(1), options).unwrap();
    let mut hash = log.block(LogIndex(0)).unwrap().hash;
    let payload: Bytes = block(1, 256);
    let write = |index: u64| {
        let payload = Payload::Command(payload.clone());
        let entry = Entry { index: LogIndex(index), term: Term(1), payload };
        hash = link(&hash, &entry);
        let op = WriteOp::Append { entries: [entry].into(), digests: Some([hash].into()) };
        Write { id: WriteId(index), op }
    };
    let writes: Vec<_> = (1..=iterations as u64).map(write).collect();
    let mut writes = writes.into_iter();
    Box::new(move || {
        let write = writes.next().unwrap();
        let id = write.id;
        log.write(write).unwrap();
        log.disk_mut().sync();
        assert_eq!(log.persisted(), Ok(id));
    })
}
