//! Turns the calls of clients into requests to a replica, and draws how long each of them waits. As in the runtime, a
//! write passes the [`Intake`], and waits in front of the replica while that has no room.

use std::collections::{BTreeMap, VecDeque};

use raft_core::internals::{FairQueue, Intake, Lane, WaitingWrite};
use raft_core::machine::CommandNeeds;
use raft_core::replica::{Clients, Input, Operation, StopStep};
use raft_core::{Bytes, NodeId, Storage};

use super::World;
use super::liveness::{Patience, RequestKind};
use super::server::{Caller, SimServer};
use crate::oracle::check;
use crate::plan::number_of;
use crate::report::Failure;
use crate::time::{Time, between, chance};
use crate::workload::Call;

/// The writes that wait in front of one replica.
#[derive(Default)]
pub(super) struct Inbox {
    intake: Intake,
    deferred: FairQueue<InboxWrite>,
    /// The number of writes that have arrived.
    arrivals: u64,
    /// The number of the last write that has passed, in each lane.
    last_passed: BTreeMap<Lane, u64>,
}

/// A client's command that the replica doesn't have yet.
struct InboxWrite {
    caller: Caller,
    command: Bytes,
    /// The bytes that a steady run adds.
    padding: usize,
    needs: Option<CommandNeeds>,
    patience: Patience,
    /// Its place in the order of arrival.
    number: u64,
    /// The time at which its client gives up, if it's still here. It then gets no response.
    expires_at: Time,
}

impl WaitingWrite for InboxWrite {
    fn lane(&self) -> Lane {
        Lane { client: Some(self.caller.client.into()), is_urgent: self.needs.is_some_and(|needs| needs.is_urgent) }
    }

    fn bytes(&self) -> usize {
        self.command.len()
    }

    fn needs(&self) -> Option<CommandNeeds> {
        self.needs
    }

    /// Each tick removes the expired writes instead.
    fn is_abandoned(&self) -> bool {
        false
    }
}

impl<S: Storage> World<'_, S> {
    /// Passes a client's command or query on towards the replica.
    pub(super) fn call(&mut self, id: NodeId, caller: Caller, call: Call) -> Result<(), Failure> {
        let stop = self.servers.process_mut(id).and_then(|process| process.stop);
        if self.has_late_call() || stop.is_some_and(|stop| stop.step >= StopStep::Requests) {
            return Ok(());
        }
        match call {
            Call::Command(command) => {
                let write = self.new_write(id, caller, command);
                return self.pass_writes(id, write.into_iter().collect());
            }
            // These skip the intake, so that the replica's own limits are reached too.
            Call::FencedCommand(command) => {
                if let Some(write) = self.new_write(id, caller, command) {
                    self.submit(id, &write, RequestKind::FencedWrite);
                }
            }
            Call::Query(query) => {
                let (kind, patience) = self.draw_read();
                let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
                let request = process.request(kind, patience, Operation::Read);
                process.requests.insert(request, caller);
                process.queries.insert(request, query);
                self.oracle.read_arrived(id, request);
            }
        }
        Ok(())
    }

    /// A retry, or any other call, could get a stuck request moving again (`liveness.rs`).
    fn has_late_call(&self) -> bool {
        self.servers.iter().filter_map(|server| server.process.as_ref()).any(|it| it.open.has_late_call())
    }

    /// Returns `None` if the server is down, or if a steady run drops the command because it would overload the links.
    fn new_write(&mut self, id: NodeId, caller: Caller, command: Bytes) -> Option<InboxWrite> {
        let padding = self.padding_for(command.len())?;
        let patience = self.draw_write_patience();
        let needs = (self.simulation.command_checks.plain)(&command).ok();
        let shape = &self.plan.shape;
        let expires_at = self.now + shape.tick.times(shape.election_ticks.into());
        let inbox = &mut self.servers.process_mut(id)?.inbox;
        inbox.arrivals += 1;
        Some(InboxWrite { caller, command, padding, needs, patience, number: inbox.arrivals, expires_at })
    }

    /// Passes the writes for which there is room to the replica, and checks that each lane keeps its order.
    fn pass_writes(&mut self, id: NodeId, mut arrived: VecDeque<InboxWrite>) -> Result<(), Failure> {
        while let Some(process) = self.servers.process_mut(id)
            && let Inbox { intake, deferred, last_passed, .. } = &mut process.inbox
            && let Some(write) = intake.next(&process.replica, &mut arrived, move || deferred, true)
        {
            let previous = last_passed.insert(write.lane(), write.number);
            check(previous < Some(write.number), "order of writes", || {
                format!("server {id} passes a write of client {} after a later one", write.caller.client)
            })?;
            self.submit(id, &write, RequestKind::Write);
        }
        Ok(())
    }

    /// Passes the deferred writes for which the replica has room now, and ends the portion. Call it before each poll.
    pub(super) fn pass_deferred_writes(&mut self, id: NodeId) -> Result<(), Failure> {
        let is_deferring = self.servers.process_mut(id).is_some_and(|process| process.inbox.intake.has_deferred());
        if is_deferring && !self.has_late_call() {
            self.pass_writes(id, VecDeque::new())?;
        }
        let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
        process.accept(Input::Clients(Clients {
            // Followers with and without watchers occur in one cluster.
            are_watching: number_of(id) % 2 == 1,
            have_queued_writes: !process.inbox.deferred.is_empty(),
            are_connected: false,
        }));
        let is_full = process.inbox.intake.end_portion();
        if is_full {
            self.schedule_poll(id);
        }
        Ok(())
    }

    /// Drops the deferred writes whose clients have given up, and all of them once a stop has come that far.
    pub(super) fn expire_writes(&mut self, id: NodeId) {
        let Some(process) = self.servers.process_mut(id) else { return };
        let is_closed = process.stop.is_some_and(|stop| stop.step >= StopStep::Transfer);
        process.inbox.deferred.remove_if(|write| is_closed || write.expires_at <= self.now);
    }

    fn submit(&mut self, id: NodeId, write: &InboxWrite, kind: RequestKind) {
        let Some(SimServer { boot_id, process: Some(process), .. }) = self.servers.get_mut(id) else { return };
        // A fenced command may only be applied in the term in which it is submitted.
        let term = (kind == RequestKind::FencedWrite).then(|| process.replica.node().current_term());
        // The tag identifies this submission when a server applies the command or replies to it.
        let (tag, mut command) = self.submissions.submit((id, *boot_id), self.fastest_clock, term, &write.command);
        command.resize(command.len().saturating_add(write.padding), 0);
        let request = process.request(kind, write.patience, Operation::Write { command: &command, term });
        process.requests.insert(request, write.caller);
        process.commands.insert(request, tag);
    }

    /// Half of the reads are those of remote clients. The replica repeats the others.
    fn draw_read(&mut self) -> (RequestKind, Patience) {
        let kind = if chance(&mut self.timeout_rng, 500) { RequestKind::RemoteRead } else { RequestKind::Read };
        let has_deadline = self.plan.is_faultless() || self.draws_deadline();
        (kind, if has_deadline { Patience::UntilStall } else { Patience::Endless })
    }

    /// Most callers wait for one to six election timeouts. Some give up so early that their commands are still in
    /// transit.
    fn draw_write_patience(&mut self) -> Patience {
        if self.plan.is_faultless() {
            return Patience::UntilStall;
        }
        let (shape, rng) = (&self.plan.shape, &mut self.timeout_rng);
        let election = shape.tick.times(u64::from(shape.election_ticks));
        let timeout = if shape.hang_ups.is_some_and(|thousandths| chance(rng, thousandths)) {
            Time::ZERO
        } else if chance(rng, 200) {
            between(rng, Time::ZERO, election)
        } else {
            between(rng, election, election.times(6))
        };
        if self.draws_deadline() { Patience::Deadline(timeout) } else { Patience::CancelAfter(timeout) }
    }

    /// Whether a request gets a deadline. That hides a lost reply, so most have none, and neither has any after the
    /// faults.
    pub(super) fn draws_deadline(&mut self) -> bool {
        self.phase.has_faults() && chance(&mut self.timeout_rng, 300)
    }
}
