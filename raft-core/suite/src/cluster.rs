//! A cluster in memory. The test decides when time passes, when messages arrive, and when writes become durable, so
//! each run is deterministic.
#![allow(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "tests fail by panicking, and only tests use this module"
)]

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_core::error::{Refusal, StorageError};
use raft_core::status::{RoleName, Status};
use raft_core::storage::{Incarnation, LineageId, Snapshot, SnapshotChunk, SnapshotMeta, WriteId};
use raft_core::{
    Action, Config, Configuration, Digest, Entry, Event, LogIndex, MemStorage, Message, Node, NodeId, Payload, Storage,
    Term,
};

use super::buffered::{BufferedStorage, short_hash};

mod inspect;

pub use inspect::{all_entries, entries_between};

/// Nodes with the ids 1, 2, 3, …, the network between them, and their state machines.
///
/// ```
/// use raft_suite::internals::Cluster;
///
/// let mut cluster: Cluster = Cluster::new(3);
/// cluster.elect(1);
/// cluster.isolate(3);
/// cluster.propose(1, "x");
/// cluster.settle();
/// assert_eq!(cluster.applied[0], ["x"], "two of three servers are a quorum");
/// ```
///
/// Every method panics if a node or a storage fails unexpectedly. `O` can check or measure each step.
#[derive(Debug)]
pub struct Cluster<S = BufferedStorage, O = ()> {
    /// The nodes. Node 1 is at position 0.
    pub nodes: Vec<Node<S>>,
    /// Messages that are not delivered yet, oldest first.
    pub network: Vec<Message>,
    /// Links that lose all messages: sender and receiver.
    pub cut: Vec<(u64, u64)>,
    /// Nodes that have crashed.
    pub down: BTreeSet<u64>,
    /// Whether writes become durable at the end of each step, without [`persist`](Self::persist).
    pub sync: bool,
    /// Nodes that always need [`persist`](Self::persist).
    pub hanging: BTreeSet<u64>,
    /// Whether the state machines work immediately.
    pub apply: bool,
    /// The commands that each node has applied.
    pub applied: Vec<Vec<Bytes>>,
    /// Reasons of refused proposals.
    pub refusals: Vec<Refusal>,
    /// All other actions, with their node.
    pub notices: Vec<(u64, Action)>,
    /// Every step since the test has last emptied this list. `None` records nothing.
    pub steps: Option<Vec<ClusterStep>>,
    /// Maximum number of steps. The cluster then panics, so that a test that waits in vain does not hang.
    pub steps_max: u32,
    /// Checks or measures the steps.
    pub observer: O,
    configs: Vec<Config>,
    persisted: Vec<WriteId>,
    step_count: u32,
}

/// One step of a node.
#[derive(Clone, Debug)]
pub struct ClusterStep {
    /// The node.
    pub id: u64,
    /// Its actions.
    pub actions: Vec<Action>,
    /// Its status after the step.
    pub after: Status,
}

/// A storage that a [`Cluster`] can use.
pub trait ClusterStorage: Storage {
    /// Makes the oldest `writes` writes durable.
    fn sync(&mut self, writes: usize) {
        let _ = writes;
    }
}

impl ClusterStorage for MemStorage {}

/// Checks or measures the steps of a [`Cluster`].
pub trait StepObserver<S: Storage> {
    /// Passes an event to a node.
    fn step(&mut self, nodes: &mut [Node<S>], position: usize, event: Event) -> Vec<Action> {
        nodes[position].step(event)
    }

    /// Called before the cluster performs an action.
    fn before_action(&mut self, node: &Node<S>, action: &Action) {
        let _ = (node, action);
    }

    /// Called after all actions of a step.
    fn after_step(&mut self, nodes: &[Node<S>]) {
        let _ = nodes;
    }

    /// Called before a restart with this storage.
    fn before_restart(&mut self, node: &Node<S>, storage: &S) {
        let _ = (node, storage);
    }
}

impl<S: Storage> StepObserver<S> for () {}

// Construction.
impl<S: ClusterStorage + From<MemStorage>, O: StepObserver<S> + Default> Cluster<S, O> {
    /// A cluster of voters.
    #[must_use]
    pub fn new(voters: u64) -> Self {
        Self::with_config(voters, |_| ())
    }

    /// A cluster. `seed` determines the election timeouts.
    #[must_use]
    pub fn with_seed(voters: u64, seed: u64) -> Self {
        Self::with_spares(voters, voters, seed)
    }

    /// A cluster in which only the first nodes are members.
    #[must_use]
    pub fn with_spares(voters: u64, nodes: u64, seed: u64) -> Self {
        Self::build(voters, nodes, seed, |_| (), |_| Incarnation::UNKNOWN)
    }

    /// Like [`with_spares`](Self::with_spares). Each incarnation is ten times the node's id.
    #[must_use]
    pub fn with_incarnations(voters: u64, nodes: u64, seed: u64) -> Self {
        Self::build(voters, nodes, seed, |_| (), |id| Incarnation(id.saturating_mul(10)))
    }

    /// A cluster with a modified configuration.
    #[must_use]
    pub fn with_config(voters: u64, modify: impl Fn(&mut Config)) -> Self {
        Self::build(voters, voters, 0, modify, |_| Incarnation::UNKNOWN)
    }

    fn build(
        voters: u64,
        nodes: u64,
        seed: u64,
        modify: impl Fn(&mut Config),
        incarnation: impl Fn(u64) -> Incarnation,
    ) -> Self {
        let initial = Configuration::new((1..=voters).map(NodeId));
        let mut cluster = Self::empty();
        for id in 1..=nodes {
            let seed = seed.wrapping_mul(101).wrapping_add(id);
            let mut config = Config::new(NodeId(id));
            config.seed = seed;
            config.max_inflight = 4;
            config.boot_id = Some(1);
            config.discovery_ticks = 0;
            modify(&mut config);
            cluster.add(config, MemStorage::new(initial.clone(), incarnation(id)));
        }
        cluster
    }

    /// Replaces the disk of a node by an empty one.
    pub fn wipe(&mut self, id: u64, incarnation: u64) {
        let initial = self.node(id).storage().snapshot_meta().unwrap().configuration;
        self.restart(id, MemStorage::new(initial, Incarnation(incarnation)).into());
    }

    /// Like [`wipe`](Self::wipe), but the node waits until it is added to the cluster.
    pub fn wipe_to_join(&mut self, id: u64, incarnation: u64) {
        self.configs[position(id)].is_initial_member = false;
        self.wipe(id, incarnation);
    }
}

impl<O: StepObserver<BufferedStorage>> Cluster<BufferedStorage, O> {
    /// Crashes and restarts a node. The oldest `writes` of its pending writes survive.
    pub fn crash(&mut self, id: u64, writes: usize) {
        let storage = self.node(id).storage().clone().crash(writes);
        self.restart(id, storage);
    }
}

impl<S: ClusterStorage, O: StepObserver<S> + Default> Cluster<S, O> {
    /// A cluster without nodes.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            nodes: Vec::new(),
            network: Vec::new(),
            cut: Vec::new(),
            down: BTreeSet::new(),
            sync: true,
            hanging: BTreeSet::new(),
            apply: true,
            applied: Vec::new(),
            refusals: Vec::new(),
            notices: Vec::new(),
            steps: None,
            steps_max: 20_000,
            observer: O::default(),
            configs: Vec::new(),
            persisted: Vec::new(),
            step_count: 0,
        }
    }
}

// Events.
impl<S: ClusterStorage, O: StepObserver<S>> Cluster<S, O> {
    /// Adds the node with the next id.
    pub fn add(&mut self, config: Config, storage: impl Into<S>) {
        self.nodes.push(Node::new(config.clone(), storage.into()).unwrap());
        self.configs.push(config);
        self.persisted.push(WriteId(0));
        self.applied.push(Vec::new());
    }

    /// Restarts a node with this storage.
    pub fn restart(&mut self, id: u64, storage: S) {
        let at = position(id);
        self.observer.before_restart(&self.nodes[at], &storage);
        let config = &mut self.configs[at];
        config.boot_id = config.boot_id.map(|boot_id| boot_id.saturating_add(1));
        let snapshot = storage.snapshot_meta().unwrap().last_included_index;
        self.applied[at] = if snapshot == LogIndex(0) {
            Vec::new()
        } else {
            commands_of(&storage.snapshot_chunk(snapshot, 0, usize::MAX).unwrap())
        };
        self.persisted[at] = WriteId(0);
        self.nodes[at] = Node::new(config.clone(), storage).unwrap();
    }

    /// Passes an event to a node, performs its actions, and returns them. A message from [`Message::new`] gets the
    /// lineage and the settings of the node.
    pub fn step(&mut self, id: u64, event: impl Into<Event>) -> Vec<Action> {
        self.step_count = self.step_count.saturating_add(1);
        assert!(self.step_count <= self.steps_max, "the cluster does not become idle: {:?}", self.statuses());
        if self.down.contains(&id) {
            return Vec::new();
        }
        let mut event = event.into();
        if let Event::Message(message) = &mut event
            && (message.lineage, message.settings) == (LineageId::UNKNOWN, 0)
        {
            message.lineage = self.node(id).lineage();
            message.settings = self.node(id).settings_digest();
        }
        let actions = self.observer.step(&mut self.nodes, position(id), event);
        if let Some(steps) = &mut self.steps {
            steps.push(ClusterStep { id, actions: actions.clone(), after: self.nodes[position(id)].status() });
        }
        for action in &actions {
            self.observer.before_action(&self.nodes[position(id)], action);
            self.perform(id, action.clone());
        }
        self.observer.after_step(&self.nodes);
        if self.sync && !self.hanging.contains(&id) {
            self.persist(id, usize::MAX);
        }
        actions
    }

    fn perform(&mut self, id: u64, action: Action) {
        match action {
            Action::Send(message) => self.network.push(message),
            Action::Persist(write) => match self.node_mut(id).storage_mut().write(write) {
                Ok(()) => {}
                // If an earlier write of this step has failed, the node has halted, and the next one cannot follow.
                Err(error @ StorageError::OutOfOrder { .. }) if self.node(id).status().fault.is_none() => {
                    panic!("node {id} writes out of order: {error}")
                }
                Err(error) => drop(self.step(id, Event::WriteFailed(error))),
            },
            Action::Apply { first, last } => match entries_between(self.node(id), first, last) {
                Ok(entries) => {
                    let commands = entries.into_iter().filter_map(|entry| {
                        if let Payload::Command(command) = entry.payload { Some(command) } else { None }
                    });
                    self.applied[position(id)].extend(commands);
                    if self.apply {
                        self.step(id, Event::Applied(last));
                    }
                }
                Err(error) => drop(self.step(id, Event::WriteFailed(error))),
            },
            Action::Restore(meta) if self.apply => self.restore(id, &meta),
            Action::ProposalRefused(refusal) => self.refusals.push(refusal),
            notice => self.notices.push((id, notice)),
        }
    }

    /// Makes the oldest `writes` writes of a node durable.
    pub fn persist(&mut self, id: u64, writes: usize) {
        let storage = self.node_mut(id).storage_mut();
        storage.sync(writes);
        match storage.persisted() {
            Ok(durable) if durable > self.persisted[position(id)] => {
                self.persisted[position(id)] = durable;
                self.step(id, Event::Persisted(durable));
            }
            Ok(_) => {}
            Err(error) => drop(self.step(id, Event::WriteFailed(error))),
        }
    }

    /// Delivers a message, unless its link is cut.
    pub fn deliver(&mut self, at: usize) {
        let message = self.network.remove(at);
        let link = (message.from.0, message.to.0);
        if !self.cut.contains(&link) && position(message.to.0) < self.nodes.len() {
            self.step(message.to.0, message);
        }
    }

    /// Delivers all messages.
    pub fn settle(&mut self) {
        for _ in 0..self.steps_max {
            if self.network.is_empty() {
                return;
            }
            self.deliver(0);
        }
        panic!("the nodes never stop sending: {:?}", self.network.first());
    }

    /// Delivers all messages and makes all writes durable.
    pub fn settle_with_disks(&mut self) {
        for _ in 0..self.steps_max {
            self.ids().for_each(|id| self.persist(id, usize::MAX));
            if self.network.is_empty() {
                return;
            }
            self.settle();
        }
        panic!("the nodes never stop sending: {:?}", self.network.first());
    }

    /// Advances the time of one node.
    pub fn tick(&mut self, id: u64, times: u32) {
        for _ in 0..times {
            self.step(id, Event::Tick);
        }
    }

    /// Advances the time of all nodes, and delivers all messages after each tick.
    pub fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for id in self.ids() {
                self.tick(id, 1);
            }
            self.settle();
        }
    }

    /// Cuts all links of a node.
    pub fn isolate(&mut self, id: u64) {
        for other in self.ids().filter(|other| *other != id) {
            self.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Restores all links.
    pub fn reconnect(&mut self) {
        self.cut.clear();
    }

    /// Makes a node the leader.
    pub fn elect(&mut self, id: u64) {
        self.step(id, Event::Campaign);
        self.settle();
        assert_eq!(self.node(id).role(), RoleName::Leader, "node {id} is not elected: {:?}", self.node(id).status());
    }

    /// Proposes a command to a node.
    pub fn propose(&mut self, id: u64, command: &'static str) -> Vec<Action> {
        self.step(id, Event::Propose([Bytes::from_static(command.as_bytes())].into()))
    }

    /// Creates a snapshot of a node's state.
    pub fn create_snapshot(&mut self, id: u64) -> Vec<Action> {
        let state: Bytes = self.applied[position(id)].join(&b","[..]).into();
        let meta = self.node(id).describe_snapshot(state_digest(&state)).unwrap();
        let max_bytes = self.configs[position(id)].max_chunk_bytes;
        snapshot_chunks(Snapshot { meta, state }, max_bytes).flat_map(|chunk| self.step(id, chunk)).collect()
    }

    /// Restores the snapshot that a node has received.
    pub fn restore(&mut self, id: u64, meta: &SnapshotMeta) {
        let index = meta.last_included_index;
        let event = match self.node(id).storage().snapshot_chunk(index, 0, usize::MAX) {
            Ok(state) if meta.state == Some(state_digest(&state)) => {
                self.applied[position(id)] = commands_of(&state);
                Event::Restored(index)
            }
            Ok(_) => Event::RestoreFailed(index),
            Err(error) => Event::WriteFailed(error),
        };
        self.step(id, event);
    }
}

fn position(id: u64) -> usize {
    usize::try_from(id).unwrap().checked_sub(1).unwrap()
}

fn commands_of(state: &Bytes) -> Vec<Bytes> {
    if state.is_empty() { Vec::new() } else { state.split(|byte| *byte == b',').map(Bytes::copy_from_slice).collect() }
}

/// The digest of a state.
#[must_use]
pub fn state_digest(state: &Bytes) -> Digest {
    let entry = Entry { index: LogIndex(0), term: Term(0), payload: Payload::Command(state.clone()) };
    short_hash(&Digest([1; 32]), &entry)
}

/// The events that give a node this snapshot, in chunks.
pub fn snapshot_chunks(Snapshot { meta, state }: Snapshot, max_bytes: usize) -> impl Iterator<Item = Event> {
    (0..state.len().max(1)).step_by(max_bytes).map(move |start| {
        let end = state.len().min(start.saturating_add(max_bytes));
        let offset = u64::try_from(start).unwrap();
        let data = state.slice(start..end);
        let done = end == state.len();
        let chunk = Box::new(SnapshotChunk { meta: meta.clone(), offset, data, done });
        Event::SnapshotChunk { chunk, discards_tail: false }
    })
}
