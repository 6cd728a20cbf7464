//! A cluster of replicas, with a state machine and a storage that the test controls.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::{
    Action, Bytes, CommandNeeds, Config, DecodeError, Digest, Entry, Event, FrozenState, HardState, Limits, LogIndex,
    MemStorage, Message, NodeId, Notice, Outcome, Position, Replica, RequestId, RestoreError, RoleName, SnapshotMeta,
    SnapshotReader, StartError, StateMachine, Storage, StorageError, Term, Write, WriteId,
};

use crate::cluster::{digest, storage};

/// Adds up all commands. Each reply is the sum so far.
#[derive(Default)]
pub struct Sum {
    pub sum: u64,
    /// Number of queries.
    pub queries: Cell<u32>,
    /// Whether it adds one too much to each command.
    pub miscounts: Cell<bool>,
    /// Bytes that it wrongly appends to a snapshot.
    pub snapshot_padding: Cell<usize>,
    /// An amount that it wrongly adds to the sum in a snapshot.
    pub snapshot_excess: Cell<u64>,
    /// A part of the state that its digest covers, and that its snapshot wrongly omits.
    pub omitted: Cell<u64>,
    /// Whether it reports its sum as its size.
    pub has_size: Cell<bool>,
}

/// The only command that cannot grow a [`Sum`]. It sets the sum to 0.
pub const DELETE: &[u8] = b"delete";

/// The command that may cause the most work that is allowed.
pub const COSTLY: &[u8] = b"\x01costly";

/// A command that may cause more.
pub const TOO_COSTLY: &[u8] = b"\x01too costly";

/// The only command that [`Sum`] cannot decode.
pub const UNDECODABLE: &[u8] = b"of another version";

impl StateMachine for Sum {
    fn apply(&mut self, _at: &Position, command: &[u8]) -> Bytes {
        self.sum += u64::from(command[0]) + u64::from(self.miscounts.get());
        if command == DELETE {
            self.sum = 0;
        }
        Bytes::from(self.sum.to_string())
    }
    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        let work = match command {
            UNDECODABLE => return Err(DecodeError { what: "unknown".into() }),
            COSTLY => CommandNeeds::WORK_MAX,
            TOO_COSTLY => CommandNeeds::WORK_MAX + 1,
            _ => 0,
        };
        Ok(CommandNeeds { version: 1, work, may_grow: command != DELETE })
    }
    fn size(&self) -> Option<u64> {
        self.has_size.get().then_some(self.sum)
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        self.queries.set(self.queries.get() + 1);
        Bytes::from(self.sum.to_string())
    }
    fn snapshot(&self) -> FrozenState {
        [&(self.sum + self.snapshot_excess.get()).to_le_bytes()[..], &vec![0; self.snapshot_padding.get()]]
            .concat()
            .into()
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        let bytes = snapshot.remaining()?.try_into().map_err(|_| RestoreError { what: "not eight bytes".into() })?;
        self.sum = u64::from_le_bytes(bytes);
        Ok(())
    }
    fn digest(&self) -> Digest {
        digest((self.sum + self.omitted.get()).to_le_bytes())
    }
}

/// A storage whose writes become durable when the test decides. It can fail, and run out of space.
pub struct ControlledStorage {
    pub inner: MemStorage,
    /// Whether writes do not become durable.
    pub hangs: bool,
    /// Whether writes fail.
    pub fail: bool,
    /// Free space for snapshots, in bytes.
    pub free_bytes: u64,
    /// The size of the state from which the disk has no space for growth.
    pub growth_bytes: u64,
    /// Whether the disk has no space for commands.
    pub is_full: bool,
    /// Whether the sync of an earlier write has failed.
    pub poisoned: bool,
    /// The error of each read of a snapshot.
    pub snapshot_error: Option<StorageError>,
    /// The events and the actions of all steps of the node. `None` until a step has ended.
    pub steps: Vec<(Event, Option<Vec<Action>>)>,
    reported: WriteId,
}

impl ControlledStorage {
    pub fn new(inner: MemStorage) -> Self {
        let (free_bytes, steps, reported) = (u64::MAX, Vec::new(), WriteId(0));
        Self {
            inner,
            hangs: false,
            fail: false,
            free_bytes,
            growth_bytes: u64::MAX,
            is_full: false,
            poisoned: false,
            snapshot_error: None,
            steps,
            reported,
        }
    }

    /// Makes the writes so far durable, although the storage hangs.
    pub fn sync(&mut self) {
        self.reported = self.inner.persisted().unwrap();
    }
}

impl Storage for ControlledStorage {
    delegate::delegate! {
        to self.inner {
            fn hard_state(&self) -> Result<HardState, StorageError>;
            fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError>;
            fn incarnation(&self) -> raft_core::Incarnation;
            fn first_index(&self) -> LogIndex;
            fn last_index(&self) -> LogIndex;
            fn term(&self, index: LogIndex) -> Result<Term, StorageError>;
            fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError>;
            fn entries(&self, a: LogIndex, b: LogIndex, max: usize) -> Result<Vec<Entry>, StorageError>;
        }
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        self.snapshot_error.clone().map_or_else(|| self.inner.snapshot_chunk(index, offset, max_bytes), Err)
    }
    fn has_free_space(&self) -> bool {
        !self.is_full
    }
    fn has_space_for_snapshot(&self, bytes: u64) -> bool {
        bytes <= self.free_bytes
    }
    fn has_space_for_growth(&self, bytes: u64) -> bool {
        bytes < self.growth_bytes
    }
    fn step_begins(&mut self, event: &Event) {
        self.steps.push((event.clone(), None));
    }
    fn step_ends(&mut self, actions: &[Action]) {
        let (_, recorded) = self.steps.last_mut().expect("a step has begun");
        assert_eq!(recorded.replace(actions.to_vec()), None, "steps do not overlap");
    }
    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        if self.fail {
            return Err(StorageError::Io { what: "no space left".into() });
        }
        self.inner.write(write)
    }
    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        if self.poisoned {
            return Err(StorageError::Poisoned { what: "fdatasync".into() });
        }
        if !self.hangs {
            self.reported = self.inner.persisted()?;
        }
        Ok(self.reported)
    }
}

pub type TestReplica = Replica<ControlledStorage, Vec<Message>, Sum>;

/// The configuration with a new boot id.
pub fn booted(config: Config) -> Config {
    static STARTS: AtomicU64 = AtomicU64::new(1);
    Config { boot_id: Some(STARTS.fetch_add(1, Ordering::Relaxed)), ..config }
}

pub fn replica(config: Config, limits: Limits, storage: MemStorage) -> Result<TestReplica, StartError> {
    Replica::new(booted(config), limits, ControlledStorage::new(storage), Vec::new(), Sum::default())
}

/// Takes all notices of a replica.
pub fn notices(server: &mut TestReplica) -> Vec<Notice> {
    std::iter::from_fn(|| server.next_notice()).collect()
}

/// Replicas and the network between them. A [`Replica`] performs the actions of its node itself, so these tests only
/// deliver messages and collect replies. Tests of a [`Node`](raft_core::Node) use `raft_suite::Cluster`.
#[derive(Default)]
pub struct ReplicaCluster {
    pub servers: Vec<TestReplica>,
    pub cut: Option<u32>,
    /// The messages from and to the server that is cut off.
    pub undelivered: VecDeque<Message>,
    pub network: VecDeque<Message>,
    pub outcomes: BTreeMap<RequestId, Outcome>,
    /// Selects further messages that are not delivered.
    pub is_lost: Option<fn(&Message) -> bool>,
    pub next: u64,
}

impl ReplicaCluster {
    pub fn new(size: u32) -> Self {
        Self::with(size, |_, _| {})
    }

    /// A cluster with modified configurations and limits. The first replica is the leader.
    pub fn with(size: u32, change: impl Fn(&mut Config, &mut Limits)) -> Self {
        let server = |id| {
            let mut limits =
                Limits { max_command_bytes: 100, max_batch_bytes: 64, max_queued_bytes: 500, ..Limits::default() };
            let mut config = Config::new(NodeId(id));
            change(&mut config, &mut limits);
            replica(config, limits, storage(size, &[], 0)).unwrap()
        };
        let mut cluster = Self { servers: (1..=size).map(server).collect(), ..Self::default() };
        cluster.servers[0].campaign();
        cluster.settle();
        assert_eq!(cluster.servers[0].status().role, RoleName::Leader);
        cluster
    }

    pub fn submit(&mut self, id: u32, command: &[u8]) -> RequestId {
        self.next += 1;
        self.servers[id as usize - 1].submit(RequestId(self.next), command);
        RequestId(self.next)
    }

    pub fn query(&mut self, id: u32) -> RequestId {
        self.next += 1;
        self.servers[id as usize - 1].query(RequestId(self.next), Bytes::new());
        RequestId(self.next)
    }

    /// Restarts a replica with the default configuration and a new state machine.
    pub fn restart(&mut self, id: u32, limits: Limits) -> &TestReplica {
        let server = &mut self.servers[id as usize - 1];
        *server = replica(Config::new(NodeId(id)), limits, server.storage_mut().inner.clone().reopen()).unwrap();
        server
    }

    pub fn deliver(&mut self, message: Message) {
        self.servers[message.to.0 as usize - 1].receive(message);
    }

    /// Collects the messages and replies of a replica.
    pub fn collect(&mut self, id: u32) {
        let server = &mut self.servers[id as usize - 1];
        self.network.extend(server.transport_mut().drain(..));
        while let Some(reply) = server.next_reply() {
            let twice = self.outcomes.insert(reply.request, reply.outcome);
            assert_eq!(twice, None, "{:?} is answered twice", reply.request);
        }
    }

    pub fn settle(&mut self) {
        loop {
            self.servers.iter_mut().for_each(Replica::poll);
            (1..=self.servers.len() as u32).for_each(|id| self.collect(id));
            let Some(message) = self.network.pop_front() else { return };
            let is_lost = self.is_lost.is_some_and(|is_lost| is_lost(&message));
            if !is_lost && self.cut.is_none_or(|cut| message.from.0 != cut && message.to.0 != cut) {
                self.deliver(message);
            } else {
                self.undelivered.push_back(message);
            }
        }
    }

    pub fn ticks(&mut self, ids: &[u32], times: u32) {
        for _ in 0..times {
            for id in ids {
                self.servers[*id as usize - 1].tick();
            }
            self.settle();
        }
    }

    pub fn reply(&self, request: RequestId) -> String {
        match self.outcomes.get(&request) {
            Some(Outcome::Applied { reply, .. } | Outcome::Answered { reply, .. }) => {
                String::from_utf8(reply.to_vec()).unwrap()
            }
            other => format!("{other:?}"),
        }
    }
}

/// Every replica creates a snapshot after 700 bytes, and keeps two trailing entries.
pub fn compacting_cluster() -> ReplicaCluster {
    ReplicaCluster::with(3, |config, limits| {
        (config.tail_entries, config.max_chunk_bytes) = (2, 3);
        limits.snapshot_every_bytes = Some(700);
    })
}

/// Submits this number of commands to the leader, one after the other, and returns the sum.
pub fn add(cluster: &mut ReplicaCluster, leader: u32, count: u64) -> u64 {
    for _ in 0..count {
        let request = cluster.submit(leader, &[1]);
        cluster.settle();
        assert!(matches!(cluster.outcomes[&request], Outcome::Applied { .. }), "{:?}", cluster.outcomes[&request]);
    }
    cluster.servers[leader as usize - 1].machine().sum
}
