//! A group of real replicas under an oracle, without the simulator's event loop. There is no clock: a test gives each
//! tick, message and sync to a server itself, so it can forge an input at an exact point.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::config::MembershipChange;
use raft_core::error::RestoreError;
use raft_core::machine::{FrozenState, Position, SnapshotReader};
use raft_core::replica::{ClusterRequest, Deadline, Input, Now, Operation, Output, RequestId};
use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_core::{Configuration, Digest, LogIndex, Message, NodeId, Replica, StateMachine};
use rand::RngExt;

use crate::oracle::{Oracle, WatchedMachine, WatchedStorage};
use crate::plan::ServerLimits;
use crate::report::Failure;
use crate::storage::{SimStorage, SimulatedDisk};
use crate::time::{Rng, chance, rng};

/// A server whose disk has at least this incarnation joins the cluster, and does not start as an initial member.
pub(super) const JOINING_INCARNATION_MIN: u64 = 1000;

pub(super) type TestReplica = Replica<WatchedStorage<SimStorage>, Vec<Message>, WatchedMachine<SumMachine>>;

/// A state machine whose state is a checksum of its commands. It can make one deliberate mistake.
#[derive(Clone, Debug, Default)]
pub(super) struct SumMachine {
    pub(super) sum: u64,
    /// The first command at or after this index corrupts the sum.
    pub(super) wrong_from: Option<u64>,
    /// Whether all replies are empty, so that a mistake shows only in the state.
    pub(super) silent: bool,
}

impl StateMachine for SumMachine {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        self.sum = self.sum.wrapping_mul(31).wrapping_add(u64::from(command[0]));
        let reply = Bytes::from(self.sum.to_string());
        if self.wrong_from.is_some_and(|from| from <= at.index.0) {
            self.wrong_from = None;
            self.sum += 1;
            return if self.silent { Bytes::new() } else { Bytes::from_static(b"wrong") };
        }
        if self.silent { Bytes::new() } else { reply }
    }
    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::from(self.sum.to_string())
    }
    fn snapshot(&self) -> FrozenState {
        FrozenState::from_bytes(self, self.sum.to_le_bytes())
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        self.sum =
            u64::from_le_bytes(snapshot.remaining()?.try_into().map_err(|_| RestoreError::new("not eight bytes"))?);
        Ok(())
    }
    fn digest(&self) -> Digest {
        let mut digest = Digest([0; 32]);
        digest.0[..8].copy_from_slice(&self.sum.to_le_bytes());
        digest
    }
}

/// The servers, their disks and their network. Server ids begin at 1.
pub(super) struct TestGroup {
    pub(super) oracle: Oracle,
    /// The running servers.
    pub(super) servers: BTreeMap<u64, TestReplica>,
    /// The disks of the crashed servers.
    pub(super) disks: BTreeMap<u64, SimStorage>,
    pub(super) incarnations: BTreeMap<u64, Incarnation>,
    /// The state machine that each start of a server copies.
    pub(super) machine: SumMachine,
    pub(super) state_digest_every: Option<u64>,
    /// The messages in flight, in no particular order.
    pub(super) network: Vec<Message>,
    pub(super) rng: Rng,
    initial_members: Configuration,
    /// The number of servers, including those that are not members.
    all: u64,
    /// The number of starts so far, which gives each process its seed and boot id.
    starts: u64,
    requests: u64,
}

/// Returns small limits, so that a short test has snapshots of several chunks, and comparisons of states.
pub(super) fn limits() -> ServerLimits {
    ServerLimits {
        max_append_bytes: 256,
        max_inflight: 4,
        max_inflight_bytes: 8 << 20,
        max_uncommitted_bytes: 2_000,
        max_apply_bytes: 300,
        cache_bytes: 500,
        max_chunk_bytes: 5,
        tail_entries: 8,
        max_command_bytes: None,
        max_batch_bytes: 64,
        snapshot_every_bytes: Some(3_000),
        state_digest_every: Some(16),
        max_state_bytes: None,
        lease_drift: None,
        segment_bytes: 2_000,
    }
}

impl TestGroup {
    /// Starts `voters` initial members, and `others` servers that can be added later.
    pub(super) fn new(seed: u64, voters: u64, others: u64) -> Self {
        let mut group = Self {
            oracle: Oracle::new(&limits()),
            servers: BTreeMap::new(),
            disks: BTreeMap::new(),
            incarnations: (1..=voters + others).map(|id| (id, Incarnation(id + 7))).collect(),
            machine: SumMachine::default(),
            state_digest_every: limits().state_digest_every,
            network: Vec::new(),
            rng: rng(seed, "group"),
            initial_members: Configuration::new((1..=voters).map(NodeId)),
            all: voters + others,
            starts: 0,
            requests: 0,
        };
        group.start_all();
        group
    }

    fn start_all(&mut self) {
        let down: Vec<u64> = (1..=self.all).filter(|id| !self.servers.contains_key(id)).collect();
        down.into_iter().for_each(|id| self.start(id));
    }

    pub(super) fn start(&mut self, id: u64) {
        self.try_start(id).unwrap();
    }

    /// Starts a server on its disk, or on an empty one. Returns the violation that the oracle finds at the start.
    pub(super) fn try_start(&mut self, id: u64) -> Result<(), Failure> {
        self.starts += 1;
        let disk = self.disks.remove(&id).unwrap_or_else(|| SimStorage::new(format!("disk {id}")));
        let log = disk.open(self.initial_members.clone(), self.incarnations[&id]).unwrap();
        let limits = ServerLimits { state_digest_every: self.state_digest_every, ..limits() };
        let mut config = limits.node_config(NodeId(id));
        config.is_initial_member =
            self.incarnations[&id].0 < JOINING_INCARNATION_MIN && self.initial_members.is_member(NodeId(id));
        config.election_timeout_ticks = 10;
        config.heartbeat_ticks = 2;
        config.seed = self.starts;
        config.boot_id = Some(self.starts);
        let storage = self.oracle.watch(NodeId(id), log);
        let machine = self.oracle.watch_machine(NodeId(id), self.machine.clone());
        let replica = Replica::new(config, limits.replica_limits(), storage, Vec::new(), machine).unwrap();
        let replica = replica.with_step_observer(WatchedStorage::observe_event, WatchedStorage::check_actions);
        self.oracle.started(NodeId(id), &replica)?;
        self.servers.insert(id, replica);
        Ok(())
    }

    /// Crashes a server. The first `unsynced` of its unsynced writes survive.
    pub(super) fn crash(&mut self, id: u64, unsynced: usize) {
        if let Some(mut server) = self.servers.remove(&id) {
            let disk = server.storage_mut().inner().clone();
            disk.crash_keeping(unsynced);
            self.disks.insert(id, disk);
            self.oracle.crashed(NodeId(id));
        }
    }

    /// Restarts a server with an empty disk.
    pub(super) fn wipe(&mut self, id: u64, incarnation: Incarnation) {
        self.crash(id, 0);
        self.disks.remove(&id);
        self.oracle.wiped(NodeId(id));
        self.incarnations.insert(id, incarnation);
        self.start(id);
    }

    /// Gives an input to a server if it runs, and passes its outputs to the oracle. Panics at a violation.
    pub(super) fn input(&mut self, id: u64, give: impl FnOnce(&mut TestReplica)) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        let fail = |failure: Failure| panic!("{failure}");
        give(server);
        server.run_tasks(Now::default());
        self.oracle.stepped(NodeId(id), server).unwrap_or_else(fail);
        self.oracle.take_applied(NodeId(id));
        for message in std::mem::take(server.transport_mut()) {
            self.oracle.sent(&message).unwrap_or_else(fail);
            self.network.push(message);
        }
        while let Some(output) = server.next_output() {
            if let Output::Reply(reply) = output {
                self.oracle.replied(NodeId(id), &reply).unwrap_or_else(fail);
            }
        }
    }

    pub(super) fn accept(&mut self, id: u64, input: Input<'_, WatchedMachine<SumMachine>>) {
        self.input(id, |server| server.accept(Now::default(), input));
    }

    /// Makes the writes of a server durable.
    pub(super) fn sync(&mut self, id: u64) {
        self.input(id, |server| {
            let disk = server.storage_mut().inner();
            disk.begin_sync();
            disk.end_sync();
        });
    }

    /// Delivers the message at this position of `network`.
    pub(super) fn deliver(&mut self, at: usize) {
        let message = self.network.swap_remove(at);
        self.accept(message.to.0, Input::Message(message));
    }

    pub(super) fn submit(&mut self, id: u64) {
        self.requests += 1;
        let command = [u8::try_from(self.requests % 251).unwrap()];
        let request = RequestId(self.requests);
        self.accept(id, Input::Request(request, Deadline::NEVER, Operation::Write { command: &command, term: None }));
    }

    pub(super) fn read(&mut self, id: u64) {
        self.requests += 1;
        let request = RequestId(self.requests);
        self.oracle.read_arrived(NodeId(id), request);
        self.accept(id, Input::Request(request, Deadline::NEVER, Operation::Read));
    }

    /// Returns the leader with the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let leading = self.servers.iter().filter(|(_, server)| server.node().role() == RoleName::Leader);
        leading.max_by_key(|(_, server)| server.node().current_term()).map(|(id, _)| *id)
    }

    pub(super) fn set_voters(&mut self, voters: impl Iterator<Item = u64>, catch_up: bool) {
        let voters = voters.map(NodeId).collect();
        self.change(MembershipChange { voters, learners: vec![], catch_up, addresses: vec![] });
        self.settle();
    }

    /// Asks the leader, if there is one, for a membership change.
    fn change(&mut self, change: MembershipChange) {
        if let Some(id) = self.leader() {
            self.request(id, ClusterRequest::SetMembers(change));
        }
    }

    /// Makes a request, and does not wait for the reply.
    pub(super) fn request(&mut self, id: u64, change: ClusterRequest) {
        let request = RequestId(u64::MAX);
        self.input(id, |server| {
            server.accept(Now::default(), Input::Request(request, Deadline::NEVER, Operation::Change(change)));
            server.accept(Now::default(), Input::Cancel(&|open| open == request));
        });
    }

    /// Causes one random input or fault. The ranges and chances are in thousandths.
    pub(super) fn random_step(&mut self) {
        let id = self.rng.random_range(1..=self.all);
        match self.rng.random_range(0..1_000) {
            0..300 => self.accept(id, Input::Tick),
            300..700 => {
                if self.network.is_empty() {
                    return;
                }
                let at = self.rng.random_range(0..self.network.len());
                // The network duplicates some messages, and loses some.
                if chance(&mut self.rng, 100) {
                    self.network.push(self.network[at].clone());
                }
                if chance(&mut self.rng, 50) {
                    self.network.swap_remove(at);
                } else {
                    self.deliver(at);
                }
            }
            700..850 => self.sync(id),
            850..870 => self.read(id),
            870..960 => {
                let to = self.leader().unwrap_or(id);
                self.submit(to);
            }
            960..975 => {
                let unsynced = self.rng.random_range(0..8);
                self.crash(id, unsynced);
            }
            975..990 => self.start_all(),
            990..993 => {
                self.oracle.snapshot_requested(NodeId(id));
                self.input(id, TestReplica::create_snapshot);
            }
            993..995 => self.accept(id, Input::Campaign),
            995..997 => self.request(id, ClusterRequest::TransferLeadership { target: None }),
            _ => self.change_at_random(),
        }
    }

    fn change_at_random(&mut self) {
        let mut voters: Vec<NodeId> = (1..=self.all).filter(|_| chance(&mut self.rng, 700)).map(NodeId).collect();
        // A configuration needs at least one voter.
        voters.push(NodeId(1));
        let learners = (1..=self.all).filter(|_| chance(&mut self.rng, 300)).map(NodeId).collect();
        let catch_up = chance(&mut self.rng, 500);
        self.change(MembershipChange { voters, learners, catch_up, addresses: Vec::new() });
    }

    /// Runs the group without faults for 40 election timeouts, with a few commands.
    pub(super) fn settle(&mut self) {
        for round in 0..400 {
            for id in 1..=self.all {
                self.accept(id, Input::Tick);
                self.sync(id);
                // The last rounds have no commands, so that the servers end idle.
                if round % 40 == 0 && round < 300 {
                    self.submit(id);
                }
            }
            while !self.network.is_empty() {
                self.deliver(0);
                (1..=self.all).for_each(|id| self.sync(id));
            }
        }
    }

    /// Starts all servers, makes them voters, and asserts that they become equal and idle.
    pub(super) fn heal(&mut self) {
        self.network.clear();
        self.start_all();
        self.settle();
        self.set_voters(1..=self.all, false);
        self.settled().unwrap();
        assert!(self.oracle.committed() > LogIndex(0));
    }

    /// Runs the oracle's checks for the end of a run.
    pub(super) fn settled(&mut self) -> Result<(), Failure> {
        let ids: Vec<NodeId> = self.servers.keys().map(|id| NodeId(*id)).collect();
        self.oracle.settled(ids.iter().zip(self.servers.values()))
    }
}
