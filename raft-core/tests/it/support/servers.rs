//! A cluster of replicas with any state machine. A [`Replica`] performs the actions of its node itself, so this cluster only
//! delivers messages and collects replies. Tests of a [`Node`](raft_core::Node) use `cluster.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_core::error::StartError;
use raft_core::internals::{Recovery, Supervision};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Limits, Outcome, RequestId};
use raft_core::status::{MemberRole, Notice, RoleName};
use raft_core::storage::{FormerMembership, Incarnation};
use raft_core::{Bytes, Config, Configuration, MemStorage, Message, NodeId, Replica, StateMachine, Storage, Transport};

use crate::support::cluster::storage;
use crate::support::controlled_storage::ControlledStorage;
use crate::support::outbox::Outbox;
pub use crate::support::server::Server;
use crate::support::sum::Sum;

pub const TICK: Duration = Duration::from_millis(10);

type Configure = dyn Fn(&mut Config, &mut Limits);

/// `servers[id]` is the running server with this id.
pub struct Servers<M = Sum> {
    /// Creates the state machine of the server with this id.
    pub machine: Box<dyn Fn(u64) -> M>,
    /// Changes the defaults at each start of a server.
    pub configure: Box<Configure>,
    /// Applies to the next start only.
    pub supervision: Supervision,
    /// Follows each poll of a server. By default, it runs all tasks at once.
    pub run_tasks: fn(&mut Server<M>),
    /// Whether the servers have addresses. Their transport then reaches only those in `Replica::peers`.
    pub has_addresses: bool,
    /// The real time. Each server's monotonic clock has another origin.
    pub now: Duration,
    /// The wall clock of a server at a real time.
    pub wall_clock: fn(u64, Duration) -> Duration,
    /// Selects the messages that are lost.
    pub is_lost: fn(&Message) -> bool,
    /// All messages from and to this server are lost.
    pub cut: Option<u64>,
    /// The messages that `is_lost` and `cut` have selected.
    pub undelivered: VecDeque<Message>,
    pub in_flight: VecDeque<Message>,
    pub running: BTreeMap<u64, Server<M>>,
    /// The servers that repair their storage instead of running.
    pub damaged: BTreeMap<u64, Recovery>,
    /// The notices of the damaged servers.
    pub recovery_notices: Vec<String>,
    /// These servers receive no responses to their requests.
    pub deaf: Vec<u64>,
    /// If set, each third `Body::Cluster` message is lost, and the others arrive twice.
    pub is_unreliable: bool,
    /// All `Body::Cluster` messages that were sent.
    pub sent: Vec<Message>,
    pub outcomes: BTreeMap<RequestId, Outcome>,
    /// The answer to an empty query, at the moment when a read was confirmed.
    pub answers: BTreeMap<RequestId, Bytes>,
    pub notices: Vec<(u64, Notice)>,
    pub counter: u64,
}

impl Servers {
    /// Three servers with addresses and incarnations. Server 1 leads.
    pub fn new() -> Self {
        Self::stopped(|_| Sum::default()).started()
    }

    /// Servers with low limits, and without addresses and incarnations. Server 1 leads, and its no-op is the only entry.
    pub fn plain(size: u64) -> Self {
        Self::plain_with(size, |_, _| ())
    }

    /// Like [`plain`](Self::plain), with modified configurations and limits.
    pub fn plain_with(size: u64, change: impl Fn(&mut Config, &mut Limits) + 'static) -> Self {
        let mut servers = Self { has_addresses: false, ..Self::stopped(|_| Sum::default()) };
        servers.configure = Box::new(move |config, limits| {
            limits.max_command_bytes = 100;
            limits.max_batch_bytes = 64;
            limits.max_queued_bytes = 500;
            change(config, limits);
        });
        (1..=size).for_each(|id| servers.start(id, Some(storage(size, &[], 0)), |_| ()));
        servers[1].campaign();
        servers.settle();
        assert_eq!(servers.leader(), 1);
        servers
    }

    /// Three plain servers. Each creates a snapshot after 700 bytes, and keeps two trailing entries.
    pub fn compacting() -> Self {
        Self::plain_with(3, |config, limits| {
            config.tail_entries = 2;
            config.max_chunk_bytes = 3;
            limits.snapshot_every_bytes = Some(700);
        })
    }

    /// Adds 1 this number of times, one after the other and without a tick. Returns the sum.
    pub fn increment(&mut self, on: u64, times: u64) -> u64 {
        for _ in 0..times {
            let request = self.submit(on, &[1]);
            self.settle();
            assert!(matches!(self.outcomes[&request], Outcome::Applied { .. }), "{:?}", self.outcomes[&request]);
        }
        self[on].machine().unwrap().sum
    }
}

impl<M: StateMachine> Servers<M> {
    pub fn stopped(machine: impl Fn(u64) -> M + 'static) -> Self {
        Self {
            machine: Box::new(machine),
            configure: Box::new(|_, _| ()),
            supervision: Supervision::new(M::check_command),
            run_tasks: Server::run_tasks,
            has_addresses: true,
            now: Duration::ZERO,
            wall_clock: |_, now| now,
            is_lost: |_| false,
            cut: None,
            undelivered: VecDeque::new(),
            in_flight: VecDeque::new(),
            running: BTreeMap::new(),
            damaged: BTreeMap::new(),
            recovery_notices: Vec::new(),
            deaf: Vec::new(),
            is_unreliable: false,
            sent: Vec::new(),
            outcomes: BTreeMap::new(),
            answers: BTreeMap::new(),
            notices: Vec::new(),
            counter: 0,
        }
    }

    /// Starts the initial members 1, 2 and 3. Server 1 leads.
    pub fn started(mut self) -> Self {
        (1..=3).for_each(|id| self.start(id, None, |_| ()));
        self.run(2);
        // The lineage id has picked the first leader.
        if self.leader() != 1 {
            assert_eq!(self.call(1, transfer(Some(1))), Outcome::Done);
        }
        self.run(6);
        assert_eq!(self.leader(), 1);
        self
    }

    pub fn start(&mut self, id: u64, storage: Option<MemStorage>, change: impl Fn(&mut Config)) {
        self.try_start(id, storage, (self.machine)(id), change).unwrap();
    }

    pub fn try_start(
        &mut self,
        id: u64,
        storage: Option<MemStorage>,
        machine: M,
        change: impl Fn(&mut Config),
    ) -> Result<(), StartError> {
        self.counter += 1;
        let mut config = Config::new(NodeId(id));
        config.boot_id = Some(self.counter);
        if self.has_addresses {
            config.addresses = [1, 2, 3, id].map(|id| (NodeId(id), address(id))).into();
        }
        let mut limits = Limits::default();
        (self.configure)(&mut config, &mut limits);
        change(&mut config);
        let storage = storage.unwrap_or_else(|| empty_storage(self.counter));
        let supervision = std::mem::replace(&mut self.supervision, Supervision::new(M::check_command));
        let storage = ControlledStorage::new(storage);
        let server = Replica::supervised(config, limits, storage, Outbox::default(), machine, supervision)?;
        let server = server.with_step_observer(ControlledStorage::record_event, ControlledStorage::record_actions);
        self.running.insert(id, Server::of(server));
        Ok(())
    }

    pub fn restart(&mut self, id: u64) {
        let storage = self.stop(id);
        self.start(id, Some(storage), |_| ());
    }

    pub fn submit(&mut self, on: u64, command: &[u8]) -> RequestId {
        let request = self.next_request();
        self[on].submit(request, command);
        request
    }

    pub fn write(&mut self, on: u64, command: &[u8]) -> Outcome {
        let request = self.submit(on, command);
        self.settle();
        self.outcome(request)
    }

    pub fn query(&mut self, on: u64) -> RequestId {
        let request = self.next_request();
        self[on].read(request);
        request
    }

    pub fn reply(&self, request: RequestId) -> String {
        match self.outcomes.get(&request) {
            Some(Outcome::Applied { reply, .. }) => String::from_utf8(reply.to_vec()).unwrap(),
            Some(Outcome::Readable { .. }) => String::from_utf8(self.answers[&request].to_vec()).unwrap(),
            other => format!("{other:?}"),
        }
    }

    pub fn next_request(&mut self) -> RequestId {
        self.counter += 1;
        RequestId(self.counter)
    }

    /// Runs until there is one leader, and all running servers have applied its log.
    #[track_caller]
    pub fn converge(&mut self) {
        self.run_until(|servers| {
            let mut nodes = servers.running.values().map(|server| server.node());
            let leader = nodes.clone().find(|node| node.role() == RoleName::Leader).map(|node| node.status());
            leader
                .is_some_and(|it| nodes.all(|node| (node.leader(), node.last_applied()) == (it.leader, it.last_index)))
        });
    }

    pub fn join(&mut self, id: u64) {
        self.start(id, None, |config| config.is_initial_member = false);
    }

    pub fn reset(&mut self, id: u64, was_voter: bool) {
        let lineage = self[id].status().lineage;
        let disk = self[id].storage_mut().incarnation();
        self.start(id, None, |config| {
            config.rejoin = Some(FormerMembership { lineage, was_voter, disk, was_reset: true })
        });
    }

    pub fn stop(&mut self, id: u64) -> MemStorage {
        self.running.remove(&id).unwrap().storage_mut().inner.clone().reopen()
    }

    pub fn leader(&self) -> u64 {
        *self.running.iter().find(|(_, server)| server.node().role() == RoleName::Leader).unwrap().0
    }

    pub fn members(&self, id: u64) -> String {
        self[id].node().configuration().to_string()
    }

    pub fn role(&self, on: u64, id: u64) -> Option<MemberRole> {
        self[on].status().members.iter().find(|member| member.id.0 == id).map(|member| member.role)
    }

    pub fn request(&mut self, on: u64, change: ClusterRequest) -> RequestId {
        let request = self.next_request();
        self[on].request(request, change);
        request
    }

    pub fn outcome(&mut self, request: RequestId) -> Outcome {
        self.run_until(|servers| servers.outcomes.contains_key(&request));
        self.outcomes[&request].clone()
    }

    pub fn call(&mut self, on: u64, change: ClusterRequest) -> Outcome {
        let request = self.request(on, change);
        self.outcome(request)
    }

    #[track_caller]
    pub fn run_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..1000 {
            if is_reached(self) {
                return;
            }
            self.run(1);
        }
        panic!("not reached: {:#?}", self.notices);
    }

    pub fn run(&mut self, ticks: u32) {
        self.run_only(&Vec::from_iter(self.running.keys().copied()), ticks);
    }

    /// Only these servers and the damaged ones get the ticks. The others still handle messages.
    pub fn run_only(&mut self, ids: &[u64], ticks: u32) {
        for _ in 0..ticks {
            self.now += TICK;
            ids.iter().for_each(|id| self[*id].tick());
            self.damaged.values_mut().for_each(Recovery::tick);
            self.settle();
        }
    }

    /// Delivers messages until there are none.
    pub fn settle(&mut self) {
        self.withhold(|_| false);
    }

    /// Like [`settle`](Self::settle), but returns these messages instead of delivering them.
    pub fn withhold(&mut self, is_withheld: impl Fn(&Message) -> bool) -> Vec<Message> {
        let mut withheld = Vec::new();
        loop {
            self.poll();
            self.collect();
            match self.in_flight.pop_front() {
                Some(message) if is_withheld(&message) => withheld.push(message),
                Some(message) => self.transmit(message),
                None => return withheld,
            }
        }
    }

    fn poll(&mut self) {
        for (id, server) in &mut self.running {
            server.set_time(self.now + Duration::from_secs(1000 * (id % 1000)), (self.wall_clock)(*id, self.now));
            server.poll();
            (self.run_tasks)(server);
        }
    }

    /// Collects the messages, notices and replies of all servers.
    pub fn collect(&mut self) {
        for (id, server) in &mut self.running {
            let mut sent = server.transport_mut().split_off(0);
            sent.retain(|sent| {
                !self.has_addresses
                    || server.peers().get(&sent.to).is_some_and(|peer| peer.address == address(sent.to.0))
            });
            self.in_flight.extend(sent);
            self.notices.extend(std::iter::from_fn(|| server.next_notice()).map(|notice| (*id, notice)));
            while let Some(reply) = server.next_reply() {
                if let Outcome::Readable { .. } = reply.outcome {
                    self.answers.insert(reply.request, server.machine().unwrap().query(&[]));
                }
                assert_eq!(self.outcomes.insert(reply.request, reply.outcome), None, "a second reply");
            }
        }
        for recovery in self.damaged.values_mut() {
            self.in_flight.extend(std::iter::from_fn(|| recovery.next_message()));
            self.recovery_notices.extend(std::iter::from_fn(|| recovery.next_notice()));
        }
    }

    /// Applies the faults of the network to a message.
    fn transmit(&mut self, message: Message) {
        let mut copies = 1;
        if let Body::Cluster(_) = message.body {
            self.sent.push(message.clone());
            let is_lost = self.is_unreliable && self.sent.len().is_multiple_of(3);
            copies = if is_lost || self.deaf.contains(&message.to.0) { 0 } else { 1 + usize::from(self.is_unreliable) };
        }
        if (self.is_lost)(&message) || self.cut.is_some_and(|cut| message.from.0 == cut || message.to.0 == cut) {
            self.undelivered.push_back(message);
        } else {
            (0..copies).for_each(|_| self.deliver(message.clone()));
        }
    }

    pub fn deliver(&mut self, message: Message) {
        if let Some(server) = self.running.get_mut(&message.to.0) {
            server.receive(message);
        } else if let Some(recovery) = self.damaged.get_mut(&message.to.0) {
            recovery.receive(message);
        }
    }

    /// Removes and returns all notices of a server.
    pub fn take_notices(&mut self, id: u64) -> Vec<Notice> {
        let mut notices: Vec<_> = self.notices.extract_if(.., |(by, _)| *by == id).map(|(_, notice)| notice).collect();
        notices.extend(std::iter::from_fn(|| self[id].next_notice()));
        notices
    }

    pub fn count(&self, id: u64, notice: &Notice) -> usize {
        self.notices.iter().filter(|(by, seen)| *by == id && seen == notice).count()
    }
}

impl<M> Index<u64> for Servers<M> {
    type Output = Server<M>;

    fn index(&self, id: u64) -> &Server<M> {
        self.running.get(&id).unwrap()
    }
}

impl<M> IndexMut<u64> for Servers<M> {
    fn index_mut(&mut self, id: u64) -> &mut Server<M> {
        self.running.get_mut(&id).unwrap()
    }
}

/// Polls a server, and runs all its tasks.
pub fn poll_and_run(server: &mut Server<impl StateMachine, impl Storage, impl Transport>) {
    server.poll();
    server.run_tasks();
}

/// Polls a server, and runs the tasks of its state machine, but not those that write or verify a snapshot.
pub fn poll_and_apply(server: &mut Server<impl StateMachine, impl Storage, impl Transport>) {
    server.poll();
    while let Some(task) = server.take_task() {
        server.run_task(task);
        server.poll();
    }
}

/// The configuration with a new boot id.
pub fn booted(mut config: Config) -> Config {
    static STARTS: AtomicU64 = AtomicU64::new(1);
    config.boot_id = Some(STARTS.fetch_add(1, Ordering::Relaxed));
    config
}

/// A server outside a cluster.
pub fn replica(config: Config, limits: Limits, storage: MemStorage) -> Result<Server, StartError> {
    Replica::new(booted(config), limits, ControlledStorage::new(storage), Outbox::default(), Sum::default())
        .map(Server::of)
}

pub fn empty_storage(incarnation: u64) -> MemStorage {
    MemStorage::new(Configuration::new([1, 2, 3].map(NodeId)), Incarnation(incarnation))
}

pub fn address(id: u64) -> String {
    format!("host{id}:1")
}

pub fn transfer(target: Option<u64>) -> ClusterRequest {
    ClusterRequest::TransferLeadership { target: target.map(NodeId) }
}

pub fn add(id: u64) -> ClusterRequest {
    ClusterRequest::AddVoter { id: NodeId(id), address: address(id) }
}
