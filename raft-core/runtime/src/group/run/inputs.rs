//! Passes the inbox to the replica. Writes pass in the order of their arrival while the replica has room, and otherwise in that of
//! `policy/fair_queue.rs`.

use std::collections::VecDeque;
use std::mem::{swap, take};

use raft_core::{Message, Storage};
use raft_typed::Replicated;

use super::Run;
use super::callers::Caller;
use crate::inbox::{Job, Write};

pub(super) struct Inputs {
    /// Empty between iterations. They are swapped with the queues of the inbox, to reuse their memory.
    buffers: (Vec<Message>, VecDeque<Write>),
    /// Set while the inbox has deferred writes. New writes must not overtake those.
    has_deferred: bool,
    /// `Some` until the state machine has its initial state. Requests wait for that.
    initial_command: Option<Vec<u8>>,
}

impl Inputs {
    pub(super) fn new(initial_command: Option<Vec<u8>>) -> Self {
        Self { buffers: Default::default(), has_deferred: false, initial_command }
    }

    pub(super) const fn has_deferred(&self) -> bool {
        self.has_deferred
    }
}

impl<A: Replicated, S: Storage + 'static> Run<A, S> {
    /// Passes all that waits in the inbox to the replica.
    pub(super) fn take_inbox(&mut self) {
        let (mut messages, mut writes) = take(&mut self.inputs.buffers);
        let (jobs, inspection) = {
            let mut queues = self.shared.queues();
            swap(&mut queues.messages, &mut messages);
            if queues.handover.take() {
                swap(&mut queues.writes, &mut writes);
                self.callers.unconfirmed.append(&mut queues.reads);
            }
            self.clocks.offset = queues.clock_offset;
            (take(&mut queues.jobs), queues.inspections.pop_front())
        };
        // After the reads have begun: they must not use a leader lease that ended before.
        self.count_lease_ticks();
        messages.iter().for_each(|message| self.activity.receive(message));
        for task in messages.drain(..).filter_map(|message| self.replica.begin_receive(message)) {
            self.tasks.decode.run(task);
        }
        jobs.into_iter().for_each(|job| self.run_job(job));
        if let Some(look) = inspection {
            look(&mut self.replica);
            self.activity.record();
            self.shared.request_poll();
        }
        if self.replica.blocking_panic().is_some() || self.has_initial_state(!writes.is_empty()) {
            self.submit(&mut writes);
            if let Some(request) = self.callers.begin_reads() {
                self.replica.read(request);
            }
        }
        // These wait for the initial state, before the writes that have arrived meanwhile.
        if !writes.is_empty() {
            let mut queues = self.shared.queues();
            writes.append(&mut queues.writes);
            swap(&mut queues.writes, &mut writes);
        }
        self.inputs.buffers = (messages, writes);
    }

    /// Submits the initial state if it is missing and a request needs it.
    fn has_initial_state(&mut self, has_writes: bool) -> bool {
        let Some(command) = &self.inputs.initial_command else { return true };
        let lacks_state = self.state.machine.try_read(A::lacks_initial_state);
        if lacks_state == Some(false) || self.replica.is_halted() {
            self.inputs.initial_command = None;
            return true;
        }
        if lacks_state == Some(true)
            && (has_writes || !self.callers.unconfirmed.is_empty())
            && let Some(request) = self.callers.begin_initial_state()
        {
            self.replica.submit(request, command);
        }
        false
    }

    fn run_job(&mut self, job: Job) {
        self.activity.record();
        match job {
            Job::Unreachable(peer) => self.replica.unreachable(peer),
            Job::PeerCannotGreet => self.replica.peer_cannot_greet(),
            Job::Change(change, caller) => self.replica.request(self.callers.insert(Caller::Change(caller)), change),
            Job::CheckStoppable(server, caller) => {
                self.replica.check_stoppable(self.callers.insert(Caller::Change(caller)), server);
            }
            Job::Snapshot(caller) => {
                self.callers.snapshots.push((self.replica.node().last_applied(), caller));
                self.continue_snapshots();
            }
        }
    }

    /// Takes all `arrived` writes.
    fn submit(&mut self, arrived: &mut VecDeque<Write>) {
        while let Some(write) = arrived.pop_front_if(|write| !self.inputs.has_deferred && self.has_room_for(write)) {
            self.submit_one(write);
        }
        for write in arrived.drain(..) {
            let cost = write.needs.map_or(1, |needs| self.replica.cost_of(write.command.len(), &needs));
            self.shared.queues().deferred.push(write.lane, cost, write);
            self.inputs.has_deferred = true;
        }
        while self.inputs.has_deferred
            && let Some(write) = self.next_deferred()
        {
            self.submit_one(write);
        }
    }

    fn next_deferred(&mut self) -> Option<Write> {
        let deferred = &mut self.shared.queues().deferred;
        self.inputs.has_deferred = !deferred.is_empty();
        deferred.pop_if(|write| write.caller.sender.is_closed() || self.has_room_for(write))
    }

    /// A write that the replica refuses in any case needs no room.
    fn has_room_for(&self, write: &Write) -> bool {
        let replica = &self.replica;
        let fits = |needs| replica.has_room(write.command.len(), &needs) && self.shared.has_room_for_replies();
        write.needs.is_none_or(fits)
            || replica.is_halted()
            || replica.blocking_panic().is_some()
            || replica.dispute().is_some()
    }

    fn submit_one(&mut self, Write { command, needs, term, caller, .. }: Write) {
        if !caller.sender.is_closed() {
            let request = self.callers.insert(Caller::Write(caller));
            self.replica.submit_checked(request, &command, needs, term);
        }
    }
}
