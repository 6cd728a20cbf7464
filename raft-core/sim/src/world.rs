//! The events of one group: servers, links, disks, clocks, clients and an operator. `hosts.rs` runs all groups in one thread.
//!
//! ```text
//!            queue: the next events, by simulated time
//!               │
//!   tick, message, call ──> Replica ──> outbox ──> Network ──> queue
//!               │              │ └────> replies ─> Network ──> queue ──> Workload
//!               │              └──────> disk ── sync ────────> queue
//!               │              └──────> Oracle: checks after every input
//!   fault ──────┴──> crashes, cuts, clocks, disks, the operator
//! ```
//!
//! A run is a function of its plan. Links, disks, clients and faults have a random generator each, so that a plan with
//! one fault less gives a similar run.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::error::Fault as NodeFault;
use raft_core::status::{Notice, RoleName};
use raft_core::{GroupId, Message, Node, NodeId, StateMachine, Storage};

use crate::network::wire_bytes;
use crate::oracle::{AppliedBatch, LogTimes, Oracle, Submissions, WatchedStorage, check};
use crate::plan::{FaultTarget, RunPlan};
use crate::queue::EventQueue;
use crate::report::Failure;
use crate::simulation::Simulation;
use crate::time::{Rng, Time, rng};
use crate::trace::{TraceEntry, TraceEvent};
use crate::workload::{Call, CallOutcome, Workload};

mod broken;
mod clients;
mod clocks;
mod damage;
mod faults;
mod group;
mod healing;
mod hosts;
mod hung;
mod leases;
mod machine;
mod maintenance;
mod operator;
mod process;
mod quota;
mod recovery;
mod releases;
mod requests;
mod server;
mod steady;

use clients::ClientSchedule;
use damage::DamagedServer;
use faults::FaultEnd;
use healing::RunPhase;
use hosts::Hosts;
pub(crate) use hosts::run;
use operator::Operator;
use recovery::Disaster;
use requests::MembershipRecord;
use server::{Caller, ServerInput, ServerProcess, Servers, SimServer};
use steady::SteadyRun;

struct World<'a, M, S, W> {
    simulation: &'a Simulation<M, S, W>,
    plan: RunPlan,
    now: Time,
    queue: EventQueue<WorldEvent>,
    servers: Servers<S, M>,
    hosts: &'a Hosts,
    group: GroupId,
    clogged: Vec<(u64, Box<Message>)>,
    disk_rng: Rng,
    fault_rng: Rng,
    timeout_rng: Rng,
    clock_rng: Rng,
    /// See `oracle/times.rs`.
    fastest_clock: Duration,
    log_times: LogTimes,
    /// Whether a log may have an entry of a version that the old release does not support.
    may_need_new_release: bool,
    clients: ClientSchedule,
    oracle: Oracle,
    submissions: Submissions,
    workload: W,
    operator: Operator,
    membership: MembershipRecord,
    damaged: Option<DamagedServer>,
    disaster: Option<Disaster>,
    phase: RunPhase,
    steady: SteadyRun,
    messages: u64,
    trace: Option<Vec<TraceEntry>>,
    faults: BTreeMap<&'static str, u64>,
    steps: u64,
    fingerprint: u64,
}

enum WorldEvent {
    /// Ignored unless the process with this boot id still runs.
    Process(NodeId, u64, ProcessEvent),
    Start(NodeId),
    /// With the boot id of the failed start.
    RepairTick(NodeId, u64),
    Message(u64, Box<Message>),
    /// A part of a message from the first server reaches the second.
    Receiving(NodeId, NodeId),
    WakeClient(u32),
    Call(NodeId, Caller, Call),
    Reply(NodeId, Caller, Box<CallOutcome>),
    Fault(usize),
    FaultEnd(FaultEnd),
    Operator,
    Recover,
    EraseOutsiders,
    Heal,
}

enum ProcessEvent {
    Tick,
    Poll,
    Synced,
    MachineTaskDone,
    SnapshotTaskDone,
    Resume,
    Stop { down: Time },
}

/// Servers have the network addresses up to this one, and clients those after it.
const CLIENTS: u32 = 1_000;

/// A run with more steps is considered endless.
const STEPS_MAX: u64 = 20_000_000;

impl<'a, M: StateMachine, S: Storage, W: Workload> World<'a, M, S, W> {
    fn new(
        simulation: &'a Simulation<M, S, W>,
        hosts: &'a Hosts,
        group: GroupId,
        plan: RunPlan,
        with_trace: bool,
    ) -> Self {
        let (seed, shape) = (plan.seed, plan.shape.clone());
        Self {
            simulation,
            now: Time::ZERO,
            queue: EventQueue::new(),
            servers: Servers(shape.servers().map(|id| SimServer::new(id, id.0 <= shape.voters, simulation)).collect()),
            hosts,
            group,
            clogged: Vec::new(),
            disk_rng: rng(seed, "disks"),
            fault_rng: rng(seed, "faults"),
            timeout_rng: rng(seed, "timeouts"),
            clock_rng: rng(seed, "clocks"),
            fastest_clock: Duration::ZERO,
            log_times: LogTimes::default(),
            may_need_new_release: false,
            submissions: Submissions::default(),
            clients: ClientSchedule { rng: rng(seed, "clients"), wakes: vec![None; shape.clients as usize] },
            oracle: Oracle::new(&shape.limits).typed(W::IS_TYPED),
            workload: (simulation.workload)(&plan),
            operator: Operator::default(),
            membership: MembershipRecord::default(),
            damaged: None,
            disaster: None,
            phase: RunPhase::Faults,
            steady: SteadyRun::default(),
            messages: 0,
            trace: with_trace.then(Vec::new),
            faults: BTreeMap::new(),
            steps: 0,
            fingerprint: 0,
            plan,
        }
    }

    fn begin(&mut self) -> Result<(), Failure> {
        for id in self.plan.shape.servers() {
            self.start(id)?;
        }
        for client in 1..=self.plan.shape.clients {
            self.wake_at(client, self.now);
        }
        for (number, timed) in self.plan.faults.iter().enumerate() {
            self.queue.push(timed.at, WorldEvent::Fault(number));
        }
        self.queue.push(self.plan.shape.duration, WorldEvent::Heal);
        Ok(())
    }

    fn run_event(&mut self) -> Result<(), Failure> {
        let Some((at, event)) = self.queue.pop() else { return Ok(()) };
        self.advance_clocks(at);
        self.handle(event)?;
        self.check_steady_leader()?;
        check(self.steps <= STEPS_MAX, "traffic", || format!("the run has not ended after {STEPS_MAX} steps"))
    }

    fn handle(&mut self, event: WorldEvent) -> Result<(), Failure> {
        match event {
            WorldEvent::Process(id, boot_id, _) if !self.is_running(id, boot_id) => {}
            WorldEvent::Process(id, _, ProcessEvent::Tick) => self.tick(id)?,
            WorldEvent::Process(id, _, ProcessEvent::Poll) => self.poll(id)?,
            WorldEvent::Process(id, _, ProcessEvent::Synced) => self.synced(id),
            WorldEvent::Process(id, _, ProcessEvent::MachineTaskDone) => self.end_machine_task(id)?,
            WorldEvent::Process(id, _, ProcessEvent::SnapshotTaskDone) => {
                self.give(id, ServerInput::SnapshotTaskDone)?
            }
            WorldEvent::Process(id, _, ProcessEvent::Resume) => self.resume(id)?,
            WorldEvent::Process(id, _, ProcessEvent::Stop { down }) => self.stop(id, down),
            WorldEvent::Start(id) => self.start(id)?,
            WorldEvent::RepairTick(id, boot_id) => self.tick_repair(id, boot_id)?,
            WorldEvent::Message(number, message) => {
                self.record(|| TraceEvent::Delivered { message: number });
                self.route(message)?;
            }
            WorldEvent::Receiving(from, to) if self.is_repairing(to) => self.step_repair(|it| it.receiving(from))?,
            WorldEvent::Receiving(from, to) => self.give(to, ServerInput::Receiving(from))?,
            WorldEvent::WakeClient(client) => self.wake(client),
            WorldEvent::Call(id, caller, call) => {
                let id = self.disaster.as_ref().map_or(id, |disaster| disaster.survivor);
                self.give(id, ServerInput::Call(caller, call))?;
            }
            WorldEvent::Reply(server, Caller { client, call }, outcome) => {
                self.with_client(client, |workload, io| workload.receive_response(client, server, call, *outcome, io));
            }
            WorldEvent::Fault(number) => self.begin_fault(number)?,
            WorldEvent::FaultEnd(end) => self.end_fault(end),
            WorldEvent::Operator => self.operate()?,
            WorldEvent::Recover => self.recover(false, Time::millis(200))?,
            WorldEvent::EraseOutsiders => self.erase_outsiders(),
            WorldEvent::Heal => self.heal()?,
        }
        Ok(())
    }

    /// Schedules an event for the current process of a server.
    fn schedule(&mut self, id: NodeId, after: Time, event: ProcessEvent) {
        let Some(server) = self.servers.get(id) else { return };
        self.queue.push(self.now + after, WorldEvent::Process(id, server.boot_id, event));
    }

    fn record(&mut self, what: impl FnOnce() -> TraceEvent) {
        if let Some(trace) = &mut self.trace {
            trace.push(TraceEntry { at: self.now, event: what() });
        }
    }

    fn is_running(&self, id: NodeId, boot_id: u64) -> bool {
        self.servers.get(id).is_some_and(|server| server.boot_id == boot_id && server.process.is_some())
    }

    fn leader(&self) -> Option<NodeId> {
        let leads = |server: &SimServer<S, M>| {
            let node = server.replica()?.node();
            (node.role() == RoleName::Leader && !node.is_halted()).then(|| (node.current_term(), server.id))
        };
        self.servers.iter().filter(|server| !self.is_outsider(server.id)).filter_map(leads).max().map(|(_, id)| id)
    }

    fn leader_node(&self) -> Option<&Node<WatchedStorage<S>>> {
        Some(self.servers.get(self.leader()?)?.replica()?.node())
    }

    fn resolve(&self, target: FaultTarget) -> Option<NodeId> {
        match target {
            FaultTarget::Server(id) => self.servers.get(NodeId(id)).map(|server| server.id),
            FaultTarget::Leader => self.leader(),
        }
    }
}

impl<M: StateMachine, S: Storage, W: Workload> World<'_, M, S, W> {
    fn after_input(&mut self, id: NodeId) -> Result<(), Failure> {
        self.steps = self.steps.saturating_add(1);
        if let Some(process) = self.servers.process_mut(id)
            && process.snapshot_beyond.take_if(|beyond| process.replica.node().last_applied() > *beyond).is_some()
        {
            self.oracle.snapshot_requested(id);
            process.replica.create_snapshot();
        }
        self.spend_command_time(id);
        self.begin_tasks(id);
        let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
        self.oracle.stepped(id, &process.replica)?;
        self.check_applied(id)?;
        let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
        let mut outbox = std::mem::take(process.replica.transport_mut().messages_mut());
        let node = process.replica.node();
        let seen = [self.now.0, u64::from(id.0), node.current_term().0, node.commit_index().0, outbox.len() as u64];
        for word in seen {
            self.fingerprint = (self.fingerprint ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        }
        for message in outbox.drain(..) {
            self.oracle.sent(&message)?;
            self.send(message);
        }
        // The outbox keeps its memory.
        if let Some(process) = self.servers.process_mut(id) {
            *process.replica.transport_mut().messages_mut() = outbox;
        }
        self.check_leases()?;
        self.check_quota(id)?;
        self.record_membership(id);
        self.send_replies(id)?;
        self.handle_notices(id)?;
        self.begin_sync(id);
        self.crash_at_write(id, false);
        self.stop_if_removed(id);
        Ok(())
    }

    /// Passes the batches and commands that a server has applied to the checks, in the order of the log.
    fn check_applied(&mut self, id: NodeId) -> Result<(), Failure> {
        let (batches, commands) = (self.oracle.take_batches(id), self.oracle.take_applied(id));
        if self.is_outsider(id) {
            return Ok(());
        }
        let mut commands = commands.into_iter().peekable();
        for batch @ AppliedBatch { index, time, migrated_to } in batches {
            if self.log_times.record(id, batch, self.fastest_clock)? {
                self.workload.advanced(index, time, migrated_to);
            }
            while let Some(applied) = commands.next_if(|applied| applied.position.index == index) {
                if let Some((tag, submitted)) =
                    applied.tag.zip(applied.tag.and_then(|tag| self.submissions.submitted(tag)))
                {
                    self.submissions.applied(tag, &applied.position)?;
                    self.log_times.record_command(index, submitted);
                }
                self.workload
                    .applied(id, &applied.position, &applied.command, &applied.reply)
                    .map_err(|what| Failure::new("exactly once", what))?;
            }
        }
        commands.next().map_or(Ok(()), |applied| {
            Err(Failure::new(
                "log time",
                format!("server {id} applies entry {} without its time", applied.position.index),
            ))
        })
    }

    fn send_replies(&mut self, id: NodeId) -> Result<(), Failure> {
        loop {
            let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
            let Some(reply) = process.replica.next_reply() else { return Ok(()) };
            if let Some(open) = process.changes.remove(&reply.request) {
                self.check_change(id, &open, &reply.outcome)?;
                continue;
            }
            if let Some(down) = process.stop_checks.remove(&reply.request) {
                self.end_stop_check(id, &reply.outcome, down)?;
                continue;
            }
            let Some(caller) = process.requests.remove(&reply.request) else {
                let what = format!("server {id} replies to {:?}, which is not pending", reply.request);
                return Err(Failure::new("answered once", what));
            };
            if let Some((tag, _)) = process.commands.remove(&reply.request) {
                self.submissions.replied(tag, &reply.outcome)?;
            }
            self.oracle.replied(id, &reply.outcome)?;
            let misfit =
                || Failure::new("answered once", format!("server {id} sends the reply to another kind of request"));
            let answer = |query: &_, machine: &_| self.workload.answer(id, caller.client, query, machine);
            let outcome = process.respond(reply, answer).ok_or_else(misfit)?;
            for at in self.hosts.network().transmit(self.now, id.0, CLIENTS.saturating_add(caller.client), 100) {
                self.queue.push(at, WorldEvent::Reply(id, caller, Box::new(outcome.clone())));
            }
        }
    }

    fn handle_notices(&mut self, id: NodeId) -> Result<(), Failure> {
        loop {
            let Some(server) = self.servers.get_mut(id) else { return Ok(()) };
            let (may_halt, is_altered) = (server.may_halt, server.is_altered);
            let Some(process) = &mut server.process else { return Ok(()) };
            let Some(notice) = process.replica.next_notice() else { break };
            match &notice {
                Notice::Removed => self.check_removed(id)?,
                Notice::Rejoined => self.end_rejoin(id)?,
                Notice::Activating { version } => {
                    self.record(|| TraceEvent::Server { server: id, words: format!("activates version {version}") });
                    self.check_activation(id)?;
                }
                Notice::Halted(fault) => {
                    process.halted = true;
                    let is_expected = match fault {
                        NodeFault::Storage(_) => may_halt,
                        NodeFault::Diverged { .. } | NodeFault::CommittedEntryLost { .. } => false,
                        NodeFault::StateDiverged { .. } | NodeFault::StateCorrupted { .. } => is_altered,
                        NodeFault::ReplayDiffers { .. } => is_altered || self.oracle.has_changed_apply(id),
                        NodeFault::Database(_) => process.has_failing_database,
                        NodeFault::Version(_) => self.upgrade_if_too_old(id),
                        NodeFault::Unreadable(_) | NodeFault::SnapshotDigest { .. } => false,
                        NodeFault::Panicked(_)
                        | NodeFault::PanickedOnApplied(_)
                        | NodeFault::SkipMissed { .. }
                        | NodeFault::InspectionPanicked { .. } => false,
                    };
                    if !is_expected {
                        let what = format!("server {id} halts: {fault}");
                        return Err(Failure::new("halts only where its disk fails", what));
                    }
                    self.record(|| TraceEvent::Halted { server: id, why: fault.to_string() });
                    self.queue.push(self.now + Time::millis(300), WorldEvent::FaultEnd(FaultEnd::Restart(id)));
                }
                Notice::PeerDiverged { peer, index } => {
                    let what = format!("server {id} reports that the log of server {peer} differs at {index}");
                    return Err(Failure::new("log matching", what));
                }
                // After an altered state, such a notice may also come from a server that has restarted since.
                Notice::StateDiffers { peer, index } if !self.faults.contains_key("altered state") => {
                    let what = format!("server {id} reports that the state of server {peer} differs after {index}");
                    return Err(Failure::new("equal states", what));
                }
                Notice::Dispute { index } if !self.faults.contains_key("altered state") => {
                    return Err(Failure::new("equal states", format!("server {id} has a dispute about entry {index}")));
                }
                Notice::RoleChanged { .. } => {}
                notice => self.record(|| TraceEvent::Server { server: id, words: format!("{notice:?}") }),
            }
        }
        self.record_state(id);
        Ok(())
    }

    fn record_state(&mut self, id: NodeId) {
        let (Some(_), Some(process)) = (&self.trace, self.servers.process_mut(id)) else { return };
        let node = process.replica.node();
        let (role, term, committed) = (node.role(), node.current_term(), node.commit_index().0);
        let role_changed = std::mem::replace(&mut process.role, (role, term)) != (role, term);
        let has_committed = std::mem::replace(&mut process.committed, committed) < committed;
        if role_changed {
            self.record(|| TraceEvent::Role { server: id, role, term });
        }
        if has_committed {
            self.record(|| TraceEvent::Committed { server: id, index: committed });
        }
    }

    fn send(&mut self, message: Message) {
        self.messages = self.messages.saturating_add(1);
        let (number, from, to, term) = (self.messages, message.from, message.to, message.term);
        self.record(|| TraceEvent::Sent { message: number, from, to, term, words: message.body.to_string() });
        self.transmit(number, Box::new(message));
    }

    fn transmit(&mut self, number: u64, message: Box<Message>) {
        let (from, to) = (message.from.0, message.to.0);
        if self.hosts.network().is_clogged(from, to) {
            self.clogged.push((number, message));
            return;
        }
        let arrivals = self.hosts.network().transmit_message(self.now, &message);
        if let Some(end) = arrivals.first().filter(|_| self.plan.shape.network.is_stream) {
            let tick = self.plan.shape.tick;
            for before in 1..=self.hosts.network().time_for(wire_bytes(&message)).0 / tick.0.max(1) {
                self.queue.push(*end - tick.times(before), WorldEvent::Receiving(message.from, message.to));
            }
        }
        match arrivals.as_slice() {
            [] => self.record(|| TraceEvent::Lost { message: number }),
            [at] => self.queue.push(*at, WorldEvent::Message(number, message)),
            times => times.iter().for_each(|at| self.queue.push(*at, WorldEvent::Message(number, message.clone()))),
        }
    }
}
