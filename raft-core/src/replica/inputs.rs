//! The inputs of a replica, and the router's side of them: it passes each request and each finished task to its part.

use alloc::boxed::Box;
use core::time::Duration;

use bytes::Bytes;

use super::ClusterRequest;
use super::callers::{Caller, Clients, Condition};
use super::chunks::SnapshotRequest;
use super::founding;
use super::request::{Deadline, Operation, RequestId};
use super::request::{Outcome, REMOVED, Reply};
use super::stop::StopKind;
use super::{Replica, Task};
use crate::traits::state_machine::CommandNeeds;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::Term;
use crate::types::error::{Refusal, StorageError};
use crate::types::event::Event;
use crate::types::founding::{InitRefusal, Proposal};
use crate::types::message::Message;
use crate::types::message::SnapshotChunk;

/// The clocks of a server. Read them after the inputs have arrived, or timers and leases may be judged too early.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The source of the [log time](crate::machine::LogTime). It may begin anywhere, but must not go back or jump.
    pub monotonic: Duration,
    /// Like `monotonic`, for [deadlines](Deadline) and leader leases. With leases, it must keep running while the
    /// machine is suspended.
    pub uptime: Duration,
    /// The wall clock, since 1970. The [dates in the log](crate::machine::LogTime::unix) follow the voters' median.
    pub unix: Duration,
}

/// An argument of [`Replica::accept`].
#[non_exhaustive]
#[expect(clippy::large_enum_variant, reason = "an input is never stored, and a box would cost an allocation")]
pub enum Input<'a, M> {
    /// [`Config::tick`](crate::Config::tick) has passed. With leader leases, the ticks follow [`Now::uptime`] instead.
    Tick,
    /// The next tick is late: see [`Event::TicksSkipped`].
    TicksSkipped(u32),
    /// A message from another server. It is dropped if it needs more free space than the disk has.
    Message(Message),
    /// A part of a message from this peer has arrived: see [`Event::Receiving`].
    Receiving(NodeId),
    /// The transport has lost messages to this peer.
    Unreachable(NodeId),
    /// This peer's process has ended: see [`Event::PeerStopped`].
    PeerStopped(NodeId),
    /// A member may have data but cannot respond: see [`Event::PeerCannotGreet`].
    PeerCannotGreet,
    /// A request, which gets exactly one [reply](super::Output::Reply) with this id.
    Request(RequestId, Deadline, Operation<'a>),
    /// Ends the selected requests as if their [deadline](Deadline) had passed. It scans all requests.
    Cancel(&'a dyn Fn(RequestId) -> bool),
    /// A task that has run.
    Finished(Task<M>),
    /// The state machine has applied commands since the last tick. In a slow task, that counts as progress.
    Applying,
    /// The current demands of the clients.
    Clients(Clients),
    /// With `Some`, this server asks for the leadership once it has been a ready voter for that number of ticks, unless
    /// its disk is low. The wait doubles after a failure or a short leadership. Prefer one server only.
    Prefer(Option<u32>),
    /// Starts an election now, unless this server is the leader.
    Campaign,
    /// Begins to stop. Keep the loop running until [`StopStep::Done`](super::StopStep::Done).
    Stop(StopKind),
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Handles an input. Call [`poll`](Self::poll) after all inputs that have arrived.
    #[inline]
    pub fn accept(&mut self, now: Now, input: Input<'_, M>) {
        self.set_uptime(now.uptime);
        match input {
            Input::Tick if self.node.config().lease.is_some() => {}
            Input::Tick => self.tick(),
            Input::TicksSkipped(count) => self.handle(Event::TicksSkipped(count)),
            Input::Message(message) => self.receive(message),
            // Data that will be dropped must not count as progress, or the leader would keep its log for this server.
            Input::Receiving(_) if self.snapshots.is_dropping_data() => {}
            Input::Receiving(peer) => self.handle(Event::Receiving(peer)),
            Input::Unreachable(peer) => self.unreachable(peer),
            Input::PeerStopped(peer) => {
                self.hosting.record_activity();
                self.handle(Event::PeerStopped(peer));
            }
            Input::PeerCannotGreet => self.handle(Event::PeerCannotGreet),
            Input::Request(id, deadline, operation) => self.begin_request(Caller { id, deadline }, operation),
            Input::Cancel(is_cancelled) => self.expire_requests(is_cancelled),
            Input::Finished(Task::Decode(task)) => {
                if let Some(message) = self.writes.finish_decoding(&self.node, task, &mut self.effects) {
                    self.handle_message(message);
                }
            }
            Input::Finished(Task::Machine(task)) => self.after_machine_task(task),
            Input::Finished(Task::Snapshot(task)) => self.snapshots.finish_task(task, &mut self.effects),
            Input::Applying if self.machine.has_task_seen_tick() => self.callers.record_progress(now.uptime),
            Input::Applying => {}
            Input::Clients(clients) => self.callers.set_clients(clients, &mut self.effects),
            // A server that stops must not ask for the leadership.
            Input::Prefer(_) if self.stop.has_begun() => {}
            Input::Prefer(after_ticks) => self.members.prefer_as_leader(after_ticks),
            Input::Campaign => self.handle(Event::Campaign),
            Input::Stop(kind) => {
                self.members.prefer_as_leader(None);
                let step = self.stop.begin(kind, now.uptime);
                self.after_stop_step(step);
            }
        }
        self.settle();
    }

    fn unreachable(&mut self, peer: NodeId) {
        self.writes.on_unreachable(&self.node, peer);
        self.hosting.record_activity();
        self.upgrades.forget_older_release(peer);
        self.handle(Event::Unreachable(peer));
    }

    /// Reports the promises that the caller has made for absent servers: see [`Event::StandIn`].
    #[doc(hidden)]
    pub fn stand_in(&mut self, proposal: Proposal) {
        self.handle(Event::StandIn(Box::new(proposal)));
    }

    /// Begins a snapshot of the current state, which then compacts the log except for
    /// [`Config::tail_bytes`](crate::Config::tail_bytes). [`poll`](Self::poll) writes its chunks, and a
    /// [notice](super::Output::Notice) reports the result.
    pub fn create_snapshot(&mut self) {
        self.snapshots.create(&self.node, &self.machine_state(), self.machine.apply_state(), &mut self.effects);
        self.settle();
    }

    /// Returns a chunk of the installed snapshot, for a backup; `None` if there is no snapshot. Compaction waits while
    /// a backup makes progress.
    ///
    /// If the state is in a database, this may first begin a snapshot. Until that is installed, the chunk is empty and
    /// not `done`: ask again later.
    ///
    /// # Errors
    /// The storage cannot be read, the snapshot is shorter than `offset`, or it cannot be written.
    pub fn snapshot_chunk(&mut self, offset: u64, max_bytes: usize) -> Result<Option<SnapshotChunk>, StorageError> {
        let chunk = self.snapshots.installed_chunk(&self.node, offset, max_bytes, self.stepper.durable())?;
        // The request may have made a snapshot due.
        if chunk.as_ref().is_some_and(|chunk| chunk.data.is_empty() && !chunk.done) {
            self.run();
        }
        Ok(chunk)
    }

    /// Whether a request should be served now. Otherwise let its task wait, and ask again after the next
    /// [`poll`](Self::poll). This limits the memory of a snapshot, and the delay that it causes for clients.
    #[must_use]
    pub fn is_ready_for(&self, request: &SnapshotRequest) -> bool {
        self.snapshots.is_ready_for(&self.node, request, &self.machine_state())
    }

    /// Serves the request of a [`SnapshotTask`](super::SnapshotTask) or a [`MachineTask`](crate::replica::MachineTask),
    /// whether the replica [is ready](Self::is_ready_for) or not. Call [`poll`](Self::poll) afterwards.
    ///
    /// # Errors
    /// The snapshot was cancelled, or the storage cannot be read. The task handles the error.
    pub fn serve(&mut self, request: SnapshotRequest) -> Result<Bytes, StorageError> {
        self.snapshots.serve(&self.node, request)
    }
}

// The requests.
impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    fn begin_request(&mut self, caller: Caller, operation: Operation<'_>) {
        match operation {
            Operation::Write { command, term } => {
                self.submit(caller, command, (self.machine.facts().check_command)(command).ok(), term);
            }
            Operation::CheckedWrite { command, term, needs } => self.submit(caller, command, needs, term),
            Operation::Read => self.callers.add_read(caller),
            Operation::Change(change) => self.request_change(Some(caller), change),
            Operation::DryRun(version) => {
                let slot = self.add_operation(Some(caller));
                if self.machine.begin_dry_run(&self.node, slot, version, &mut self.effects) {
                    self.read(slot);
                }
            }
            Operation::CheckStoppable(server) => {
                let slot = self.add_operation(Some(caller));
                self.members.check_stoppable(&self.node, slot, server, &mut self.effects);
            }
            Operation::Snapshot => self.wait_for(caller, Condition::Snapshot(self.node.last_applied())),
            Operation::Init(members) => self.wait_for(caller, Condition::Reports(members)),
            Operation::AwaitFounding => self.wait_for(caller, Condition::Founded),
        }
    }

    /// Queues a command. `needs` is the result of [`check_command`](StateMachine::check_command).
    fn submit(&mut self, caller: Caller, command: &[u8], needs: Option<CommandNeeds>, term: Option<Term>) {
        let request = self.callers.add_write(caller);
        let state = self.target_state();
        let queued = self
            .writes
            .check(&self.node, command.len(), needs, term, state, self.members.has_left(&self.node))
            .and_then(|needs| {
                // The quota does not apply to other commands, so that clients can still delete data from a full state.
                if needs.may_grow {
                    let usage = &self.machine.facts().usage;
                    self.snapshots.check_growth(
                        &self.node,
                        command.len(),
                        &needs,
                        usage,
                        self.writes.pending_bytes(),
                    )?;
                }
                self.writes.push(request, command, &needs, term, state)
            });
        if let Err(refusal) = queued {
            self.effects.reply(request, Outcome::Refused(refusal));
        }
    }

    /// Begins the confirmation of a read.
    pub(super) fn read(&mut self, request: RequestId) {
        // A server that is blocked after a panic cannot catch up, and a disputed state may be wrong. The node
        // itself refuses the read of a halted server.
        let has_left = self.members.has_left(&self.node);
        let refusal = self.machine.refusal(&self.node).or(has_left.then_some(REMOVED));
        let refusal = refusal.filter(|_| !self.node.is_halted());
        if let Some(refusal) = refusal.or_else(|| self.reads.begin(request, &mut self.effects).err()) {
            self.end_read(Some(Reply { request, outcome: Outcome::Refused(refusal) }));
        }
        self.settle();
    }

    /// Begins a change of the members, the leader or the version.
    pub(super) fn request_change(&mut self, caller: Option<Caller>, change: ClusterRequest) {
        let slot = self.add_operation(caller);
        self.members.request(&self.node, slot, change, &self.migration(), &mut self.effects);
    }

    fn add_operation(&mut self, caller: Option<Caller>) -> RequestId {
        self.hosting.record_activity();
        self.callers.add_operation(caller)
    }

    /// Replies to the caller if its condition holds, and otherwise keeps it for the next tick.
    pub(super) fn wait_for(&mut self, caller: Caller, condition: Condition) {
        self.hosting.record_activity();
        let outcome = match &condition {
            Condition::Snapshot(index)
                if *index <= self.node.log().snapshot_index()
                    && self.snapshots.is_snapshot_durable(&self.node, self.stepper.durable()) =>
            {
                Some(Outcome::Done)
            }
            Condition::Snapshot(_) if self.node.is_halted() => Some(Outcome::Refused(Refusal::Halted)),
            Condition::Snapshot(index) => {
                // A snapshot that was already in progress may lack the entry, so another one follows it.
                let needs_snapshot = *index > self.node.log().snapshot_index() && !self.snapshots.is_creating();
                // The caller must be waiting by the time that the snapshot fails.
                self.callers.add_waiting(caller, condition);
                if needs_snapshot {
                    self.create_snapshot();
                }
                return;
            }
            Condition::Reports(members) => match founding::init(&self.node, members.as_ref(), &mut self.effects) {
                Ok(()) => Some(Outcome::Done),
                // A server may just have been restarted with the right initial state, and not have reported it yet.
                Err(InitRefusal::Silent(_) | InitRefusal::OtherInitialState(_) | InitRefusal::Unsettled(_))
                    if !self.is_overdue(caller.deadline) =>
                {
                    None
                }
                Err(refusal) => Some(Outcome::Unfounded(refusal)),
            },
            Condition::Founded => founding::is_running_cluster(&self.node).then_some(Outcome::Done),
        };
        self.settle();
        match outcome {
            Some(outcome) => self.callers.end(caller, outcome),
            None => self.callers.add_waiting(caller, condition),
        }
    }

    /// Ends the requests that are overdue or cancelled.
    pub(super) fn expire_requests(&mut self, is_cancelled: &dyn Fn(RequestId) -> bool) {
        if self.callers.is_empty() {
            return;
        }
        let expiry = self.callers.expiry(&self.node, is_cancelled, self.clocks.uptime());
        let slots = self.callers.expired_slots(&expiry);
        if !slots.is_empty() {
            let is_selected = |slot: RequestId| slots.binary_search(&slot).is_ok();
            self.members.cancel(is_selected, &self.migration(), &mut self.effects);
            self.end_dry_runs(is_selected);
            self.writes.cancel(is_selected, &mut self.effects);
        }
        self.callers.expire(&expiry, &mut self.effects);
    }
}
