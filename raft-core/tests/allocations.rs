//! Allocations of [`Node::step_into`] in a running cluster, for each kind of step.
//!
//! `cargo test --test allocations -- --nocapture` prints the table.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic, clippy::unwrap_used, reason = "these are tests")]

use std::alloc::System;
use std::collections::BTreeMap;

use alloc_tracker::{Allocator, Session};
use raft_core::error::RestoreError;
use raft_core::internals::Scheduler;
use raft_core::machine::{FrozenState, MachineUsage, Position, SnapshotReader};
use raft_core::message::ReadId;
use raft_core::replica::{Input, Limits, Now};
use raft_core::storage::Incarnation;
use raft_core::{
    Action, Bytes, Config, Configuration, Digest, Event, GroupId, MemStorage, Message, Node, NodeId, Replica,
    StateMachine, Storage,
};
use raft_suite::internals::{BufferedStorage, Cluster, ClusterStorage, StepObserver};

#[global_allocator]
static ALLOCATOR: Allocator<System> = Allocator::system();

const WARM_ROUNDS: u64 = 400;
const ROUNDS: u64 = 1000;

/// The name of all steps before the measurement.
const WARM_UP: &str = "warm-up";

/// Commands per batch.
const BATCH: usize = 8;

/// Each kind of step, with its number of allocations without and with a hash chain.
///
/// A proposal allocates the entries, which the log, the write and all messages share. With a hash chain, it also
/// allocates their digests and the `prev_log_hash` of the messages. An append to a follower allocates the digests.
const PATHS: [(&str, u64, u64); 12] = [
    ("leader: Propose", 1, 3),
    ("leader: Persisted", 0, 0),
    ("leader: AppendEntriesResponse", 0, 0),
    ("leader: Applied", 0, 0),
    ("leader: Tick", 0, 0),
    ("leader: HeartbeatResponse", 0, 0),
    ("leader: Read", 0, 0),
    ("follower: AppendEntries", 0, 1),
    ("follower: Persisted", 0, 0),
    ("follower: Heartbeat", 0, 0),
    ("follower: Applied", 0, 0),
    ("follower: Tick", 0, 0),
];

/// Counts the allocations of each step.
struct AllocationMeter {
    session: Session,
    is_active: bool,
    /// The buffer for actions, which keeps its capacity between steps.
    actions: Vec<Action>,
}

impl Default for AllocationMeter {
    fn default() -> Self {
        Self { session: Session::new().no_stdout().no_file(), is_active: false, actions: Vec::new() }
    }
}

impl<S: Storage> StepObserver<S> for AllocationMeter {
    fn step(&mut self, nodes: &mut [Node<S>], position: usize, event: Event) -> Vec<Action> {
        let name = if self.is_active { path(position, &event) } else { String::from(WARM_UP) };
        let operation = self.session.operation(name);
        let span = operation.measure_thread();
        nodes[position].step_into(event, &mut self.actions);
        drop(span.iterations(1));
        // Unlike `mem::take`, this keeps the capacity, so the next step allocates nothing.
        self.actions.split_off(0)
    }
}

type MeasuredCluster<S> = Cluster<S, AllocationMeter>;

/// Three nodes after some rounds, with node 1 as the leader.
fn warm_cluster<S: ClusterStorage + From<MemStorage>>() -> MeasuredCluster<S> {
    let mut cluster = MeasuredCluster::<S>::with_config(3, |config| {
        config.cache_bytes = 64 << 10;
        config.max_inflight = Config::new(NodeId(1)).max_inflight;
    });
    cluster.steps_max = u32::MAX;
    cluster.elect(1);
    (0..WARM_ROUNDS).for_each(|number| round(&mut cluster, number));
    cluster
}

fn propose<S: ClusterStorage>(cluster: &mut MeasuredCluster<S>, batches: u64) {
    for _ in 0..batches {
        let payloads = vec![Bytes::from_static(b"a payload that is some tens of bytes long"); BATCH];
        cluster.step(1, Event::Propose(payloads));
    }
    cluster.settle();
}

/// One to four batches, a read, and three ticks.
fn round<S: ClusterStorage>(cluster: &mut MeasuredCluster<S>, number: u64) {
    propose(cluster, 1 + number % 4);
    cluster.step(1, Event::Read(ReadId(number)));
    cluster.settle();
    cluster.run(3);
}

/// The role of the node and the kind of the event.
fn path(at: usize, event: &Event) -> String {
    let text = if let Event::Message(message) = event { message.body.to_string() } else { format!("{event:?}") };
    let what = text.split([' ', '(']).next().unwrap();
    format!("{}: {what}", if at == 0 { "leader" } else { "follower" })
}

/// Allocations and steps of each kind.
fn measure<S: ClusterStorage + From<MemStorage>>() -> BTreeMap<String, (u64, u64)> {
    let mut cluster = warm_cluster::<S>();
    cluster.observer.is_active = true;
    (0..ROUNDS).for_each(|number| round(&mut cluster, WARM_ROUNDS + number));
    assert!(cluster.refusals.is_empty());
    let report = cluster.observer.session.to_report();
    let paths = report.operations().filter(|(name, _)| *name != WARM_UP);
    paths.map(|(name, path)| (name.into(), (path.total_allocations_count(), path.total_iterations()))).collect()
}

#[test]
fn each_kind_of_step_has_its_expected_number_of_allocations() {
    for (is_chain, mut measured) in [(false, measure::<MemStorage>()), (true, measure::<BufferedStorage>())] {
        println!("allocations per step, {} hash chain:", if is_chain { "with" } else { "without" });
        for (name, plain, linked) in PATHS {
            let (allocations, steps) = measured.remove(name).unwrap_or_default();
            println!("{:6.3}  {name} ({steps} steps)", allocations as f64 / steps as f64);
            assert!(steps >= ROUNDS, "{name}: {steps} steps");
            let expected = steps * if is_chain { linked } else { plain };
            assert_eq!(allocations, expected, "{name}, {steps} steps, hash chain: {is_chain}");
        }
        assert!(measured.is_empty(), "steps without an expectation: {measured:?}");
    }
}

/// The leader sends several missed batches in one append. It collects them in a list, and copies the list into the
/// shared slice of the message (`Log::slice`).
#[test]
fn an_append_of_several_batches_needs_two_allocations() {
    let mut cluster = warm_cluster::<MemStorage>();
    cluster.cut = vec![(1, 3)];
    cluster.step(1, Event::Unreachable(NodeId(3)));
    (0..4).for_each(|_| propose(&mut cluster, 1));
    cluster.cut.clear();
    cluster.observer.is_active = true;
    round(&mut cluster, 0);
    let report = cluster.observer.session.to_report();
    let others = report.operations().filter(|(name, _)| ![WARM_UP, "leader: Propose"].contains(name));
    assert_eq!(others.map(|(_, path)| path.total_allocations_count()).sum::<u64>(), 2);
}

#[test]
fn an_idle_group_allocates_nothing_between_the_comparisons_of_its_clocks() {
    let ids = [1, 2, 3].map(NodeId);
    let mut hosts = ids.map(|id| {
        let addresses = ids.map(|id| (id, format!("host{id}"))).into();
        let mut config = Config::new(id);
        config.boot_id = Some(1);
        config.addresses = addresses;
        let storage = MemStorage::new(Configuration::new(ids), Incarnation::UNKNOWN);
        let mut replica = Replica::new(config, Limits::default(), storage, Vec::new(), Stateless).unwrap();
        replica.accept(Now::default(), Input::Prefer((id == NodeId(2)).then_some(20)));
        (Scheduler::default(), replica)
    });
    let mut messages = Vec::new();
    // Returns whether the servers compare their clocks.
    let mut tick = || {
        for (scheduler, replica) in &mut hosts {
            scheduler.tick(100);
            scheduler.poll(GroupId(1), replica);
            replica.accept(Now::default(), Input::Tick);
            replica.run_tasks(Now::default());
            messages.append(replica.transport_mut());
        }
        let compares_clocks = messages.iter().any(Message::compares_clocks);
        for message in messages.drain(..) {
            hosts[message.to.0 as usize - 1].1.accept(Now::default(), Input::Message(message));
        }
        compares_clocks
    };
    let session = Session::new().no_stdout().no_file();
    let allocations = || session.to_report().operations().map(|(_, it)| it.total_allocations_count()).sum::<u64>();
    let operation = session.operation("idle");
    let mut last_comparison = 0;
    let mut quiet_ticks = 0;
    for round in 0..WARM_ROUNDS + ROUNDS {
        let before = allocations();
        let span = operation.measure_thread();
        last_comparison = if tick() { round } else { last_comparison };
        drop(span.iterations(1));
        // The last response is handled in the next poll.
        if round >= WARM_ROUNDS && round > last_comparison + 1 {
            assert_eq!(allocations(), before, "in round {round}");
            quiet_ticks += 1;
        }
    }
    assert!(quiet_ticks > ROUNDS * 9 / 10);
    assert_eq!(hosts[0].1.node().leader(), Some(NodeId(2)));
}

#[derive(Default)]
struct Stateless;

impl StateMachine for Stateless {
    fn apply(&mut self, _: &Position, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn usage(&self) -> MachineUsage {
        let mut usage = MachineUsage::default();
        usage.size = Some(0);
        usage
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, [])
    }
    fn restore(&mut self, _: &mut SnapshotReader) -> Result<(), RestoreError> {
        Ok(())
    }
    fn digest(&self) -> Digest {
        Digest([0; 32])
    }
}
