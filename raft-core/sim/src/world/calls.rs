//! Turns the calls of clients into requests to a replica, and draws how long each of them waits.

use raft_core::replica::{Operation, StopStep};
use raft_core::{NodeId, Storage};

use super::World;
use super::liveness::{Patience, RequestKind};
use super::server::{Caller, SimServer};
use crate::time::{Time, between, chance};
use crate::workload::Call;

impl<S: Storage> World<'_, S> {
    /// Submits a client's command or query to the replica.
    pub(super) fn call(&mut self, id: NodeId, caller: Caller, call: Call) {
        // A retry, or any other call, could get a stuck request moving again (`liveness.rs`).
        if self.servers.iter().filter_map(|server| server.process.as_ref()).any(|it| it.open.has_late_call()) {
            return;
        }
        let stop = self.servers.process_mut(id).and_then(|process| process.stop);
        if stop.is_some_and(|stop| stop.step >= StopStep::Requests) {
            return;
        }
        match call {
            Call::Command(command) => self.write(id, caller, &command, RequestKind::Write),
            Call::FencedCommand(command) => self.write(id, caller, &command, RequestKind::FencedWrite),
            Call::Query(query) => {
                let (kind, patience) = self.draw_read();
                let Some(process) = self.servers.process_mut(id) else { return };
                let request = process.request(kind, patience, Operation::Read);
                process.requests.insert(request, caller);
                process.queries.insert(request, query);
                self.oracle.read_arrived(id, request);
            }
        }
    }

    fn write(&mut self, id: NodeId, caller: Caller, command: &[u8], kind: RequestKind) {
        // A steady run drops the commands that would overload its links.
        let Some(padding) = self.padding_for(command.len()) else { return };
        let patience = self.draw_write_patience();
        let Some(SimServer { boot_id, process: Some(process), .. }) = self.servers.get_mut(id) else { return };
        // The inbox would keep this command until there's room. A simulated client sends another one instead.
        let needs = (self.simulation.command_checks.plain)(command);
        if kind == RequestKind::Write && needs.is_ok_and(|needs| !process.replica.has_room(command.len(), &needs)) {
            return;
        }
        // A fenced command may only be applied in the term in which it is submitted.
        let term = (kind == RequestKind::FencedWrite).then(|| process.replica.node().current_term());
        // The tag identifies this submission when a server applies the command or replies to it.
        let (tag, mut command) = self.submissions.submit((id, *boot_id), self.fastest_clock, term, command);
        command.resize(command.len().saturating_add(padding), 0);
        let request = process.request(kind, patience, Operation::Write { command: &command, term });
        process.requests.insert(request, caller);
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
