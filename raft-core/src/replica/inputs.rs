//! The inputs of a replica, and the clocks that come with each of them.

use core::time::Duration;

use super::ClusterRequest;
use super::request::{Deadline, Operation, RequestId};
use super::request::{Outcome, Reply};
use super::stop::StopKind;
use super::{Replica, Task};
use crate::traits::state_machine::CommandNeeds;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::NodeId;
use crate::types::Term;
use crate::types::event::Event;
use crate::types::message::Message;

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

/// The clients that a replica can't see in its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clients {
    /// Whether some wait for changes of this server's state, so that each commit must be [announced](Event::SetWatched)
    /// and applied at once. That's assumed until the first report.
    pub are_watching: bool,
    /// Whether some writes wait until the replica [has room](Replica::has_room).
    pub have_queued_writes: bool,
    /// Whether some connections have yet to complete their calls during a stop.
    pub are_connected: bool,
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
            Input::PeerCannotGreet => self.handle(Event::PeerCannotGreet),
            Input::Request(id, deadline, operation) => self.begin_request(id, deadline, operation),
            Input::Cancel(is_cancelled) => self.expire_requests(is_cancelled),
            Input::Finished(Task::Decode(task)) => {
                if let Some(message) = self.writes.finish_decoding(&self.node, task, &mut self.effects) {
                    self.handle_message(message);
                }
            }
            Input::Finished(Task::Machine(task)) => self.finish_task(task),
            Input::Finished(Task::Snapshot(task)) => self.snapshots.finish_task(task, &mut self.effects),
            Input::Applying if self.machine.has_task_seen_tick() => self.record_progress(),
            Input::Applying => {}
            Input::Clients(clients) => self.set_clients(clients),
            // A server that stops must not ask for the leadership.
            Input::Prefer(_) if self.stop.step.is_some() => {}
            Input::Prefer(after_ticks) => self.members.prefer_as_leader(after_ticks),
            Input::Campaign => self.handle(Event::Campaign),
            Input::Stop(kind) => self.begin_stop(kind),
        }
        self.settle();
    }

    /// Records the uptime. With leader leases, it also runs the ticks that are due.
    pub(super) fn set_uptime(&mut self, uptime: Duration) {
        for _ in 0..self.clocks.set_uptime(self.node.config(), uptime) {
            self.tick();
        }
    }

    fn unreachable(&mut self, peer: NodeId) {
        self.writes.on_unreachable(&self.node, peer);
        self.activity.record();
        self.upgrades.forget_older_release(peer);
        self.handle(Event::Unreachable(peer));
    }

    fn set_clients(&mut self, clients: Clients) {
        if clients.are_watching != self.clients.are_watching {
            self.handle(Event::SetWatched(clients.are_watching));
        }
        self.clients = clients;
    }

    /// Begins the confirmation of a read.
    pub(super) fn read(&mut self, request: RequestId) {
        // A server that is blocked after a panic cannot catch up, and a disputed state may be wrong. The node
        // itself refuses the read of a halted server.
        let refusal = self.machine.refusal(&self.node).filter(|_| !self.node.is_halted());
        if let Some(refusal) = refusal.or_else(|| self.reads.begin(request, &mut self.effects).err()) {
            self.end_read(Some(Reply { request, outcome: Outcome::Refused(refusal) }));
        }
        self.settle();
    }

    pub(super) fn request(&mut self, request: RequestId, change: ClusterRequest) {
        self.members.request(&self.node, request, change, &self.migration(), &mut self.effects);
    }

    pub(super) fn check_stoppable(&mut self, request: RequestId, server: NodeId) {
        self.members.check_stoppable(&self.node, request, server, &mut self.effects);
    }

    /// Queues a command. `needs` is the result of [`check_command`](StateMachine::check_command).
    pub(super) fn submit(
        &mut self,
        request: RequestId,
        command: &[u8],
        needs: Option<CommandNeeds>,
        term: Option<Term>,
    ) {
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

    pub(super) fn dry_run(&mut self, request: RequestId, version: u32) {
        if self.machine.begin_dry_run(&self.node, request, version, &mut self.effects) {
            self.read(request);
        }
    }
}
