//! The requests that wait for a reply: their deadlines, and the sharing and repeating of reads.
//!
//! This part owns the callers' ids and deadlines, and promises each request exactly one reply. The other parts know a
//! request by its *slot* in this file's table, and reply to that exactly once. So a request can end at its deadline
//! while its slot waits for the real outcome, and many reads can share one slot.
//!
//! A request has no timer. Instead, each tick looks for those that are overdue.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem::{replace, take};
use core::time::Duration;

use slab::Slab;

use super::request::{Deadline, Outcome, REMOVED, Reply, RequestId};
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::LogIndex;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::quorum::Configuration;

/// The clients that a replica can't see in its requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clients {
    /// Whether some wait for changes of this server's state, so that each commit must be
    /// [announced](crate::Event::SetWatched) and applied at once. That's assumed until the first report.
    pub are_watching: bool,
    /// Whether some writes wait until the replica [has room](crate::Replica::has_room).
    pub have_queued_writes: bool,
    /// Whether some connections have yet to complete their calls during a stop.
    pub are_connected: bool,
}

/// The requests that have no reply yet.
#[derive(Debug, Default)]
pub(super) struct Callers {
    slots: Slab<Slot>,
    /// The reads that will share the next confirmation.
    unconfirmed: Vec<Caller>,
    /// The reads whose confirmation has failed. They are repeated after the next tick, or under the next leader.
    refused: Vec<Caller>,
    /// The requests whose condition each tick checks.
    waiting: Vec<(Caller, Condition)>,
    /// The replies with the callers' own ids.
    answers: VecDeque<Reply>,
    /// When a write was last applied, or a large one was on its way. Reads do not count, because they also succeed while
    /// no write can. `None` until the first tick.
    last_progress: Option<Duration>,
    clients: Clients,
}

/// The sender of one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) id: RequestId,
    pub(super) deadline: Deadline,
}

/// The receiver of one reply from another part.
#[derive(Debug)]
enum Slot {
    Write(Caller),
    Reads(Vec<Caller>),
    /// A change, a dry run or a stop check.
    Operator(Caller),
    /// Nobody waits for the reply.
    Gone,
}

/// The event for which a request waits.
#[derive(Debug)]
pub(super) enum Condition {
    /// A durable snapshot covers this entry.
    Snapshot(LogIndex),
    /// These members, or else the listed ones, have reported that they can found a cluster.
    Reports(Option<Configuration>),
    /// The new cluster runs.
    Founded,
}

/// Selects the requests that end now.
pub(super) struct Expiry<'a> {
    uptime: Duration,
    time_without_progress: Duration,
    has_leader: bool,
    is_cancelled: &'a dyn Fn(RequestId) -> bool,
}

impl Expiry<'_> {
    fn is_over(&self, caller: &Caller) -> bool {
        caller.deadline.has_passed(self.uptime, self.time_without_progress, self.has_leader)
            || (self.is_cancelled)(caller.id)
    }
}

impl Callers {
    /// Assumes that clients are watching, until the first report.
    pub(super) fn new() -> Self {
        Self { clients: Clients { are_watching: true, ..Clients::default() }, ..Self::default() }
    }

    pub(super) const fn clients(&self) -> Clients {
        self.clients
    }

    pub(super) fn set_clients(&mut self, clients: Clients, effects: &mut Effects) {
        if clients.are_watching != self.clients.are_watching {
            effects.tell_node(Event::SetWatched(clients.are_watching));
        }
        self.clients = clients;
    }

    /// Returns the slot for a write.
    pub(super) fn add_write(&mut self, caller: Caller) -> RequestId {
        self.insert(Slot::Write(caller))
    }

    /// Returns the slot for a change, a dry run or a stop check. One that the server makes by itself has no caller.
    pub(super) fn add_operation(&mut self, caller: Option<Caller>) -> RequestId {
        self.insert(caller.map_or(Slot::Gone, Slot::Operator))
    }

    pub(super) fn add_read(&mut self, caller: Caller) {
        self.unconfirmed.push(caller);
    }

    /// Keeps a request until the next tick checks its condition again.
    pub(super) fn add_waiting(&mut self, caller: Caller, condition: Condition) {
        self.waiting.push((caller, condition));
    }

    /// Ends a request that has no slot.
    pub(super) fn end(&mut self, caller: Caller, outcome: Outcome) {
        self.answers.push_back(caller.reply(outcome));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.unconfirmed.is_empty() && self.refused.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn has_reads_or_writes(&self) -> bool {
        self.slots.iter().any(|(_, slot)| matches!(slot, Slot::Write(_) | Slot::Reads(_)))
    }

    /// Ends the requests that wait for a snapshot, because it has failed.
    pub(super) fn fail_snapshots(&mut self, outcome: &Outcome) {
        let failed = self.waiting.extract_if(.., |(_, condition)| matches!(condition, Condition::Snapshot(_)));
        self.answers.extend(failed.map(|(caller, _)| caller.reply(outcome.clone())));
    }

    fn insert(&mut self, slot: Slot) -> RequestId {
        RequestId(self.slots.insert(slot) as u64)
    }
}

impl Caller {
    const fn reply(self, outcome: Outcome) -> Reply {
        Reply { request: self.id, outcome }
    }
}

impl Callers {
    /// Whether a request with this deadline would end now.
    pub(super) fn is_overdue(&self, node: &Node<impl Storage>, deadline: Deadline, uptime: Duration) -> bool {
        deadline.has_passed(uptime, self.time_without_progress(uptime), node.expects_leader())
    }

    /// Returns one slot for all reads that have arrived since the last call, which share a confirmation.
    pub(super) fn take_reads(&mut self) -> Option<RequestId> {
        if self.unconfirmed.is_empty() {
            return None;
        }
        let reads = take(&mut self.unconfirmed);
        Some(self.insert(Slot::Reads(reads)))
    }

    /// Repeats the refused reads, and returns the requests whose conditions must be checked.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>, uptime: Duration) -> Vec<(Caller, Condition)> {
        // A large entry on its way is progress, although no write completes.
        if self.last_progress.is_none() || node.is_transferring() {
            self.record_progress(uptime);
        }
        self.unconfirmed.append(&mut self.refused);
        take(&mut self.waiting)
    }

    /// Lets the next poll repeat the refused reads, because there's a new leader.
    pub(super) fn repeat_refused_reads(&mut self, uptime: Duration, effects: &mut Effects) {
        self.answer_all(uptime, effects);
        self.unconfirmed.append(&mut self.refused);
    }

    /// Selects the requests that are overdue or cancelled.
    pub(super) fn expiry<'a>(
        &self,
        node: &Node<impl Storage>,
        is_cancelled: &'a dyn Fn(RequestId) -> bool,
        uptime: Duration,
    ) -> Expiry<'a> {
        let time_without_progress = self.time_without_progress(uptime);
        Expiry { uptime, time_without_progress, has_leader: node.expects_leader(), is_cancelled }
    }

    /// Returns the slots of the selected writes and operations, in order. Only their parts know how far they have got.
    pub(super) fn expired_slots(&self, expiry: &Expiry<'_>) -> Vec<RequestId> {
        let over = self.slots.iter().filter_map(|(number, slot)| match slot {
            Slot::Write(caller) | Slot::Operator(caller) if expiry.is_over(caller) => Some(RequestId(number as u64)),
            _ => None,
        });
        over.collect()
    }

    /// Ends the selected requests, after their parts have had the chance to. Each is refused if it can no longer take
    /// effect.
    pub(super) fn expire(&mut self, expiry: &Expiry<'_>, effects: &mut Effects) {
        self.answer_all(expiry.uptime, effects);

        let is_over = |caller: &Caller| expiry.is_over(caller);
        let Self { slots, unconfirmed, refused, waiting, answers, .. } = self;
        let cancelled = |caller: Caller| caller.reply(Outcome::Refused(Refusal::Cancelled));
        for (_, slot) in slots {
            match slot {
                // The state machine is applying this write, so it could not be cancelled.
                Slot::Write(caller) if is_over(caller) => {
                    answers.push_back(caller.reply(Outcome::Unknown));
                    *slot = Slot::Gone;
                }
                Slot::Reads(reads) => answers.extend(reads.extract_if(.., |read| is_over(read)).map(cancelled)),
                _ => {}
            }
        }
        for reads in [unconfirmed, refused] {
            answers.extend(reads.extract_if(.., |read| is_over(read)).map(cancelled));
        }
        let has_ended = |(caller, condition): &mut (Caller, Condition)| match condition {
            // At its deadline, the router names the server that is in the way.
            Condition::Reports(_) => (expiry.is_cancelled)(caller.id),
            Condition::Snapshot(_) | Condition::Founded => is_over(caller),
        };
        answers.extend(waiting.extract_if(.., has_ended).map(|waiting| match waiting {
            (caller, Condition::Reports(_)) => cancelled(caller),
            // A snapshot or a founding continues without its caller.
            (caller, Condition::Snapshot(_) | Condition::Founded) => caller.reply(Outcome::Unknown),
        }));
    }

    /// Begins to end all requests, because this server stops. Returns the number of replies that are final.
    pub(super) fn begin_abort(&mut self, uptime: Duration, effects: &mut Effects) -> usize {
        self.fail_snapshots(&Outcome::Refused(Refusal::Cancelled));
        self.answer_all(uptime, effects);
        self.answers.len()
    }

    /// Ends the remaining requests, after all have been cancelled. `answered` is the result of `begin_abort`.
    pub(super) fn finish_abort(&mut self, answered: usize) {
        // An obstacle isn't final yet, because the change may continue with another leader.
        for Reply { outcome, .. } in self.answers.iter_mut().skip(answered) {
            if matches!(outcome, Outcome::Blocked(_)) {
                *outcome = Outcome::Unknown;
            }
        }
        // A stop check can't be cancelled.
        for (_, slot) in &mut self.slots {
            if let Slot::Operator(caller) = replace(slot, Slot::Gone) {
                self.answers.push_back(caller.reply(Outcome::Unknown));
            }
        }
    }

    /// Returns the next reply for a caller.
    pub(super) fn next_answer(&mut self, uptime: Duration, effects: &mut Effects) -> Option<Reply> {
        while self.answers.is_empty() {
            let reply = effects.replies.pop_front()?;
            self.answer(reply, uptime);
        }
        self.answers.pop_front()
    }

    /// Turns the confirmations that the callers have not taken yet into refusals. Call it when the state may be wrong:
    /// a caller reads the state only after it has taken the reply.
    pub(super) fn revoke_reads(&mut self, refusal: Refusal, effects: &mut Effects) {
        for reply in effects.replies.iter_mut().chain(&mut self.answers) {
            if matches!(reply.outcome, Outcome::Readable { .. }) {
                reply.outcome = Outcome::Refused(refusal);
            }
        }
    }

    /// Withdraws the results of writes in the same way. Their commands are committed, so they cannot be refused.
    pub(super) fn revoke_writes(&mut self, effects: &mut Effects) {
        for reply in effects.replies.iter_mut().chain(&mut self.answers) {
            if matches!(reply.outcome, Outcome::Applied { .. }) {
                reply.outcome = Outcome::Unknown;
            }
        }
    }

    pub(super) const fn record_progress(&mut self, uptime: Duration) {
        self.last_progress = Some(uptime);
    }

    pub(super) fn time_without_progress(&self, uptime: Duration) -> Duration {
        uptime.saturating_sub(self.last_progress.unwrap_or(uptime))
    }

    fn answer_all(&mut self, uptime: Duration, effects: &mut Effects) {
        while let Some(reply) = effects.replies.pop_front() {
            self.answer(reply, uptime);
        }
    }

    /// Frees the slot of a reply, and passes the outcome to its callers.
    fn answer(&mut self, Reply { request: slot, outcome }: Reply, uptime: Duration) {
        if matches!(outcome, Outcome::Applied { .. } | Outcome::ReplyLost) {
            self.record_progress(uptime);
        }
        match usize::try_from(slot.0).ok().and_then(|number| self.slots.try_remove(number)) {
            Some(Slot::Write(caller) | Slot::Operator(caller)) => self.answers.push_back(caller.reply(outcome)),
            Some(Slot::Reads(reads)) => {
                // A read can be repeated without harm, so it outlasts a change of the leader.
                let is_final = matches!(
                    outcome,
                    Outcome::Readable { .. }
                        | Outcome::Refused(Refusal::Halted | Refusal::Panicked { .. } | Refusal::StatesDiffer { .. })
                        | Outcome::Refused(REMOVED)
                );
                for read in reads {
                    if is_final || read.deadline.needs_leader {
                        self.answers.push_back(read.reply(outcome.clone()));
                    } else {
                        self.refused.push(read);
                    }
                }
            }
            Some(Slot::Gone) | None => {}
        }
    }
}
