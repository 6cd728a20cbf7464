//! Replicas of any state machine that can be stopped and started, over a transport that only reaches the addresses in
//! `Replica::peers`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::recovery::FormerMembership;
use raft_core::{
    Body, ClusterRequest, Config, Configuration, Incarnation, Limits, MemStorage, MemberRole, Message, NodeId, Notice,
    Outcome, Replica, RequestId, RoleName, StartError, StateMachine,
};

use crate::replica_cluster::Sum;

pub const TICK: Duration = Duration::from_millis(10);

pub type Server<M> = Replica<MemStorage, Vec<Message>, M>;

/// Servers 1, 2 and 3 are the initial members.
pub struct Servers<M = Sum> {
    /// Creates the state machine of the server with this id.
    pub machine: Box<dyn Fn(u32) -> M>,
    pub limits: Limits,
    pub tail_entries: u64,
    /// The real time. Each server's monotonic clock has another origin.
    pub now: Duration,
    /// The wall clock of a server at a real time.
    pub wall_clock: fn(u32, Duration) -> Duration,
    /// Selects the messages that are lost.
    pub is_lost: fn(&Message) -> bool,
    pub running: BTreeMap<u32, Server<M>>,
    /// These servers receive no responses to their requests.
    pub deaf: Vec<u32>,
    /// If set, each third `Body::Cluster` message is lost, and the others arrive twice.
    pub is_unreliable: bool,
    /// All `Body::Cluster` messages that were sent.
    pub sent: Vec<Message>,
    pub outcomes: BTreeMap<RequestId, Outcome>,
    pub notices: Vec<(u32, Notice)>,
    pub counter: u64,
}

impl Servers {
    /// Server 1 leads.
    pub fn new() -> Self {
        Self::stopped(|_| Sum::default()).started()
    }
}

impl<M: StateMachine> Servers<M> {
    pub fn stopped(machine: impl Fn(u32) -> M + 'static) -> Self {
        Self {
            machine: Box::new(machine),
            limits: Limits::default(),
            tail_entries: Config::new(NodeId(1)).tail_entries,
            now: Duration::ZERO,
            wall_clock: |_, now| now,
            is_lost: |_| false,
            running: BTreeMap::new(),
            deaf: Vec::new(),
            is_unreliable: false,
            sent: Vec::new(),
            outcomes: BTreeMap::new(),
            notices: Vec::new(),
            counter: 0,
        }
    }

    /// Server 1 leads.
    pub fn started(mut self) -> Self {
        (1..=3).for_each(|id| self.start(id, None, |_| ()));
        self.run(2);
        self.server(1).campaign();
        self.run(6);
        assert_eq!(self.leader(), 1);
        self
    }

    pub fn start(&mut self, id: u32, storage: Option<MemStorage>, change: impl Fn(&mut Config)) {
        self.try_start(id, storage, (self.machine)(id), change).unwrap();
    }

    pub fn try_start(
        &mut self,
        id: u32,
        storage: Option<MemStorage>,
        machine: M,
        change: impl Fn(&mut Config),
    ) -> Result<(), StartError> {
        self.counter += 1;
        let (addresses, tail_entries) = ([1, 2, 3, id].map(|id| (NodeId(id), address(id))).into(), self.tail_entries);
        let mut config = Config { boot_id: Some(self.counter), addresses, tail_entries, ..Config::new(NodeId(id)) };
        change(&mut config);
        let storage = storage.unwrap_or_else(|| empty_storage(self.counter));
        self.running.insert(id, Replica::new(config, self.limits, storage, Vec::new(), machine)?);
        Ok(())
    }

    pub fn restart(&mut self, id: u32) {
        let storage = self.stop(id);
        self.start(id, Some(storage), |_| ());
    }

    pub fn submit(&mut self, on: u32, command: &[u8]) -> RequestId {
        let request = self.next_request();
        self.server(on).submit(request, command);
        request
    }

    pub fn write(&mut self, on: u32, command: &[u8]) -> Outcome {
        let request = self.submit(on, command);
        self.settle();
        self.outcome(request)
    }

    pub fn next_request(&mut self) -> RequestId {
        self.counter += 1;
        RequestId(self.counter)
    }

    /// Runs until there is one leader, and all running servers have applied its log.
    #[track_caller]
    pub fn converge(&mut self) {
        self.run_until(|servers| {
            let mut nodes = servers.running.values().map(Replica::node);
            let leader = nodes.clone().find(|node| node.role() == RoleName::Leader).map(|node| node.status());
            leader
                .is_some_and(|it| nodes.all(|node| (node.leader(), node.last_applied()) == (it.leader, it.last_index)))
        });
    }

    pub fn join(&mut self, id: u32) {
        self.start(id, None, |config| config.is_initial_member = false);
    }

    pub fn reset(&mut self, id: u32, was_voter: bool) {
        let history = self.server(id).status().history;
        self.start(id, None, |config| config.rejoin = Some(FormerMembership { history, was_voter }));
    }

    pub fn stop(&mut self, id: u32) -> MemStorage {
        self.running.remove(&id).unwrap().storage_mut().clone().reopen()
    }

    pub fn server(&mut self, id: u32) -> &mut Server<M> {
        self.running.get_mut(&id).unwrap()
    }

    pub fn leader(&self) -> u32 {
        *self.running.iter().find(|(_, server)| server.node().role() == RoleName::Leader).unwrap().0
    }

    pub fn members(&self, id: u32) -> String {
        self.running[&id].node().configuration().to_string()
    }

    pub fn role(&self, on: u32, id: u32) -> Option<MemberRole> {
        self.running[&on].status().members.iter().find(|member| member.id.0 == id).map(|member| member.role)
    }

    pub fn request(&mut self, on: u32, change: ClusterRequest) -> RequestId {
        let request = self.next_request();
        self.server(on).request(request, change);
        request
    }

    pub fn outcome(&mut self, request: RequestId) -> Outcome {
        self.run_until(|servers| servers.outcomes.contains_key(&request));
        self.outcomes[&request].clone()
    }

    pub fn call(&mut self, on: u32, change: ClusterRequest) -> Outcome {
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
        for _ in 0..ticks {
            self.now += TICK;
            self.running.values_mut().for_each(Replica::tick);
            self.settle();
        }
    }

    pub fn settle(&mut self) {
        let mut network = VecDeque::new();
        loop {
            for (id, server) in &mut self.running {
                server.set_time(self.now + Duration::from_secs(1000) * *id, (self.wall_clock)(*id, self.now));
                server.poll();
                let sent = std::mem::take(server.transport_mut());
                network
                    .extend(sent.into_iter().filter(|sent| server.peers().get(&sent.to) == Some(&address(sent.to.0))));
                self.notices.extend(std::iter::from_fn(|| server.next_notice()).map(|notice| (*id, notice)));
                while let Some(reply) = server.next_reply() {
                    assert_eq!(self.outcomes.insert(reply.request, reply.outcome), None, "a second reply");
                }
            }
            let Some(message) = network.pop_front() else { return };
            let mut copies = 1;
            if let Body::Cluster(_) = message.body {
                self.sent.push(message.clone());
                let is_lost = self.is_unreliable && self.sent.len().is_multiple_of(3);
                copies =
                    if is_lost || self.deaf.contains(&message.to.0) { 0 } else { 1 + usize::from(self.is_unreliable) };
            }
            (0..copies).for_each(|_| self.deliver(message.clone()));
        }
    }

    pub fn deliver(&mut self, message: Message) {
        if let Some(server) = self.running.get_mut(&message.to.0).filter(|_| !(self.is_lost)(&message)) {
            server.receive(message);
        }
    }

    pub fn count(&self, id: u32, notice: &Notice) -> usize {
        self.notices.iter().filter(|(by, seen)| *by == id && seen == notice).count()
    }
}

pub fn empty_storage(incarnation: u64) -> MemStorage {
    MemStorage::new(Configuration::new([1, 2, 3].map(NodeId))).with_incarnation(Incarnation(incarnation))
}

pub fn address(id: u32) -> String {
    format!("host{id}:1")
}

pub fn add(id: u32) -> ClusterRequest {
    ClusterRequest::AddVoter { id: NodeId(id), address: address(id) }
}
