//! Time of single parts: the protocol, the codec, the hash of a block, the key-value machine and its snapshots.
//!
//! Unit: time per operation, and entries or bytes per second. Run: `cargo bench -p raft-benches [FILTER]`
#![allow(missing_docs, reason = "criterion generates items without documentation")]
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raft_benches::group::NodeGroup;
use raft_benches::material::{BenchMachine, PseudoRandom, get, key, position, put};
use raft_core::{Bytes, Digest, Entry, LogIndex, Payload, StateMachine as _, Term};
use raft_kv::KvMachine;
use raft_typed::session::Sessions;
use std::hint::black_box;

mod wire;

use wire::WireMessage;

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 256;

/// Three nodes in memory. An entry counts when all of them have applied it.
fn protocol(criterion: &mut Criterion) {
    /// Entries per measurement: enough to make the time to fill and drain the pipeline negligible.
    const ENTRIES: usize = 4096;
    let mut group = criterion.benchmark_group("three nodes");
    group.throughput(Throughput::Elements(ENTRIES as u64));
    for bytes in [16, 256] {
        for batch in [1, 16, 256] {
            group.bench_function(BenchmarkId::new(format!("{bytes} B payload, batch"), batch), |bencher| {
                let mut nodes = NodeGroup::new(3);
                bencher.iter(|| nodes.commit(ENTRIES, batch, bytes));
            });
        }
    }
}

/// Includes frames and checksums.
fn codec(criterion: &mut Criterion) {
    for (name, sent) in [
        ("append, 1 block of 256 B", WireMessage::append(1, 256)),
        ("append, 1 block of 16 KiB", WireMessage::append(1, 16 << 10)),
        ("append, 64 blocks of 256 B", WireMessage::append(64, 256)),
        ("request, a put of 256 B", WireMessage::put(256)),
        ("response to a put", WireMessage::put_response()),
    ] {
        let mut group = criterion.benchmark_group(name);
        group.throughput(Throughput::Bytes(sent.bytes().len() as u64));
        let mut decode = sent.decoder();
        let mut encode = sent.encoder();
        group.bench_function("encode", |bencher| bencher.iter(&mut encode));
        group.bench_function("decode", |bencher| bencher.iter(&mut decode));
    }
}

/// SHA-256 uses the instructions of the processor if it has them.
fn link(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("link");
    for bytes in [256_usize, 16 << 10] {
        let payload = Payload::Command(Bytes::from(vec![7; bytes]));
        let entry = Entry { index: LogIndex(1), term: Term(1), payload };
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(BenchmarkId::from_parameter(format!("{bytes} B")), |bencher| {
            bencher.iter(|| raft_kv::log::link(black_box(&Digest([1; 32])), black_box(&entry)));
        });
    }
}

fn machine(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("machine of 100,000 keys");
    let BenchMachine { mut machine, session, mut writes } = BenchMachine::new(KEYS, VALUE_BYTES);
    let mut random = PseudoRandom::default();
    group.bench_function("apply a put", |bencher| {
        bencher.iter_batched(
            || {
                writes += 1;
                put(session, writes, key(random.below(KEYS)), VALUE_BYTES)
            },
            |command| machine.apply(&position(1), &command),
            BatchSize::PerIteration,
        );
    });
    group.bench_function("a get", |bencher| {
        let queries: Vec<Vec<u8>> = (0..1024).map(|_| get(&key(random.below(KEYS)))).collect();
        let mut queries = queries.iter().cycle();
        bencher.iter(|| machine.query(queries.next().unwrap()));
    });
}

fn snapshot(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("snapshot of 100,000 keys");
    let machine = BenchMachine::new(KEYS, VALUE_BYTES).machine;
    let snapshot = machine.snapshot().into_bytes().unwrap();
    group.sample_size(10).throughput(Throughput::Bytes(snapshot.len() as u64));
    group.bench_function("create", |bencher| bencher.iter(|| machine.snapshot().into_bytes().unwrap()));
    group.bench_function("restore", |bencher| {
        bencher.iter_batched_ref(
            Sessions::<KvMachine>::default,
            |machine| machine.restore(&mut black_box(&snapshot[..]).into()).unwrap(),
            BatchSize::PerIteration,
        );
    });
}

criterion_group!(benches, protocol, codec, link, machine, snapshot);
criterion_main!(benches);
