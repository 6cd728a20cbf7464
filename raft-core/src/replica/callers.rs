//! The requests that wait for a reply: their deadlines, and the sharing and repeating of reads.
//!
//! The other modules know a request by its *slot* in this file's table, and reply to that exactly once. So a request
//! can end at its deadline while its slot waits for the real outcome, and many reads can share one slot.
//!
//! A request has no timer. Instead, each tick looks for those that are overdue.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem::{replace, take};
use core::time::Duration;

use slab::Slab;

use super::Replica;
use super::request::{Deadline, Operation, Outcome, Reply, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::LogIndex;
use crate::types::error::Refusal;
use crate::types::founding::InitRefusal;
use crate::types::message::cluster_request::ClusterRequest;
use crate::types::quorum::Configuration;

/// The requests that have no reply yet.
#[derive(Debug, Default)]
pub(super) struct Callers {
    slots: Slab<Slot>,
    /// The reads that will share the next confirmation.
    unconfirmed: Vec<Caller>,
    /// The reads whose confirmation has failed. They are repeated after the next tick.
    refused: Vec<Caller>,
    /// The requests whose condition each tick checks.
    waiting: Vec<(Caller, Condition)>,
    /// The replies with the callers' own ids.
    pub(super) answers: VecDeque<Reply>,
    /// When a write was last applied, or a large one was on its way. Reads do not count, because they also succeed while
    /// no write can. `None` until the first tick.
    last_progress: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Caller {
    id: RequestId,
    deadline: Deadline,
}

/// The receiver of one reply from another module.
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
enum Condition {
    /// A durable snapshot covers this entry.
    Snapshot(LogIndex),
    /// These members, or else the listed ones, have reported that they can found a cluster.
    Reports(Option<Configuration>),
    /// The new cluster runs.
    Founded,
}

impl Callers {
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

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether a request with this deadline would end now. Use it for the writes that wait for [room](Self::has_room).
    #[must_use]
    pub fn is_overdue(&self, deadline: Deadline) -> bool {
        deadline.has_passed(self.clocks.uptime(), self.time_without_progress(), self.node.leader().is_some())
    }

    pub(super) fn begin_request(&mut self, id: RequestId, deadline: Deadline, operation: Operation<'_>) {
        let caller = Caller { id, deadline };
        match operation {
            Operation::Write { command, term } => {
                let slot = self.callers.insert(Slot::Write(caller));
                self.submit(slot, command, (self.machine.facts().check_command)(command).ok(), term);
            }
            Operation::CheckedWrite { command, term, needs } => {
                let slot = self.callers.insert(Slot::Write(caller));
                self.submit(slot, command, needs, term);
            }
            Operation::Read => self.callers.unconfirmed.push(caller),
            Operation::Change(change) => self.for_operator(Slot::Operator(caller), change, Self::request),
            Operation::DryRun(version) => self.for_operator(Slot::Operator(caller), version, Self::dry_run),
            Operation::CheckStoppable(id) => self.for_operator(Slot::Operator(caller), id, Self::check_stoppable),
            Operation::Snapshot => self.wait_for(caller, Condition::Snapshot(self.node.last_applied())),
            Operation::Init(members) => self.wait_for(caller, Condition::Reports(members)),
            Operation::AwaitFounding => self.wait_for(caller, Condition::Founded),
        }
    }

    /// Makes a request that no caller waits for.
    pub(super) fn request_unattended(&mut self, change: ClusterRequest) {
        self.for_operator(Slot::Gone, change, Self::request);
    }

    /// Begins one confirmation for all reads that have arrived since the last poll.
    pub(super) fn confirm_reads(&mut self) {
        if !self.callers.unconfirmed.is_empty() {
            let reads = take(&mut self.callers.unconfirmed);
            let slot = self.callers.insert(Slot::Reads(reads));
            self.read(slot);
        }
    }

    /// Repeats the refused reads, checks the conditions, and ends the overdue requests.
    pub(super) fn tick_callers(&mut self) {
        // A large entry on its way is progress, although no write completes.
        if self.callers.last_progress.is_none() || self.node.is_transferring() {
            self.record_progress();
        }
        self.callers.unconfirmed.append(&mut self.callers.refused);
        for (caller, condition) in take(&mut self.callers.waiting) {
            self.wait_for(caller, condition);
        }
        self.expire_requests(&|_| false);
    }

    /// Ends the requests that are overdue or cancelled. Each is refused if it can no longer take effect.
    pub(super) fn expire_requests(&mut self, is_cancelled: &dyn Fn(RequestId) -> bool) {
        if self.callers.is_empty() {
            return;
        }
        let (now, stalled, has_leader) =
            (self.clocks.uptime(), self.time_without_progress(), self.node.leader().is_some());
        let is_over = |caller: &Caller| caller.deadline.has_passed(now, stalled, has_leader) || is_cancelled(caller.id);

        // The modules know how far a write or a change has got.
        let over = self.callers.slots.iter().filter_map(|(number, slot)| match slot {
            Slot::Write(caller) | Slot::Operator(caller) if is_over(caller) => Some(RequestId(number as u64)),
            _ => None,
        });
        let over: Vec<RequestId> = over.collect();
        if !over.is_empty() {
            let is_selected = |slot: RequestId| over.binary_search(&slot).is_ok();
            self.members.cancel(is_selected, &self.migration(), &mut self.effects);
            self.end_dry_runs(is_selected);
            self.writes.cancel(is_selected, &mut self.effects);
        }
        self.answer_all();

        let Callers { slots, unconfirmed, refused, waiting, answers, .. } = &mut self.callers;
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
            // At its deadline, `wait_for` names the server that is in the way.
            Condition::Reports(_) => is_cancelled(caller.id),
            Condition::Snapshot(_) | Condition::Founded => is_over(caller),
        };
        answers.extend(waiting.extract_if(.., has_ended).map(|waiting| match waiting {
            (caller, Condition::Reports(_)) => cancelled(caller),
            // A snapshot or a founding continues without its caller.
            (caller, Condition::Snapshot(_) | Condition::Founded) => caller.reply(Outcome::Unknown),
        }));
    }

    /// Ends all requests, because this server stops.
    pub(super) fn end_all_requests(&mut self) {
        self.callers.fail_snapshots(&Outcome::Refused(Refusal::Cancelled));
        self.answer_all();
        let answered = self.callers.answers.len();
        self.expire_requests(&|_| true);
        // An obstacle isn't final yet, because the change may continue with another leader.
        for Reply { outcome, .. } in self.callers.answers.iter_mut().skip(answered) {
            if matches!(outcome, Outcome::Blocked(_)) {
                *outcome = Outcome::Unknown;
            }
        }
        // A stop check can't be cancelled.
        for (_, slot) in &mut self.callers.slots {
            if let Slot::Operator(caller) = replace(slot, Slot::Gone) {
                self.callers.answers.push_back(caller.reply(Outcome::Unknown));
            }
        }
    }

    /// Returns the next reply for a caller.
    pub(super) fn next_answer(&mut self) -> Option<Reply> {
        while self.callers.answers.is_empty() {
            let reply = self.effects.replies.pop_front()?;
            self.answer(reply);
        }
        self.callers.answers.pop_front()
    }

    pub(super) const fn record_progress(&mut self) {
        self.callers.last_progress = Some(self.clocks.uptime());
    }

    pub(super) fn time_without_progress(&self) -> Duration {
        self.clocks.uptime().saturating_sub(self.callers.last_progress.unwrap_or(self.clocks.uptime()))
    }

    fn answer_all(&mut self) {
        while let Some(reply) = self.effects.replies.pop_front() {
            self.answer(reply);
        }
    }

    /// Frees the slot of a reply, and passes the outcome to its callers.
    fn answer(&mut self, Reply { request: slot, outcome }: Reply) {
        if matches!(outcome, Outcome::Applied { .. } | Outcome::ReplyLost) {
            self.record_progress();
        }
        let callers = &mut self.callers;
        match usize::try_from(slot.0).ok().and_then(|number| callers.slots.try_remove(number)) {
            Some(Slot::Write(caller) | Slot::Operator(caller)) => callers.answers.push_back(caller.reply(outcome)),
            Some(Slot::Reads(reads)) => {
                // A read can be repeated without harm, so it outlasts a change of the leader.
                let is_final = matches!(
                    outcome,
                    Outcome::Readable { .. }
                        | Outcome::Refused(Refusal::Halted | Refusal::Panicked { .. } | Refusal::StatesDiffer { .. })
                );
                for read in reads {
                    if is_final || read.deadline.needs_leader {
                        callers.answers.push_back(read.reply(outcome.clone()));
                    } else {
                        callers.refused.push(read);
                    }
                }
            }
            Some(Slot::Gone) | None => {}
        }
    }

    fn for_operator<A>(&mut self, slot: Slot, argument: A, begin: fn(&mut Self, RequestId, A)) {
        self.activity.record();
        let slot = self.callers.insert(slot);
        begin(self, slot, argument);
    }

    /// Replies to the caller if its condition holds, and otherwise keeps it for the next tick.
    fn wait_for(&mut self, caller: Caller, condition: Condition) {
        self.activity.record();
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
                self.callers.waiting.push((caller, condition));
                if needs_snapshot {
                    self.create_snapshot();
                }
                return;
            }
            Condition::Reports(members) => match self.init(members.as_ref()) {
                Ok(()) => Some(Outcome::Done),
                // A server may just have been restarted with the right initial state, and not have reported it yet.
                Err(InitRefusal::Silent(_) | InitRefusal::OtherInitialState(_) | InitRefusal::Unsettled(_))
                    if !self.is_overdue(caller.deadline) =>
                {
                    None
                }
                Err(refusal) => Some(Outcome::Unfounded(refusal)),
            },
            Condition::Founded => self.is_running_cluster().then_some(Outcome::Done),
        };
        match outcome {
            Some(outcome) => self.callers.answers.push_back(caller.reply(outcome)),
            None => self.callers.waiting.push((caller, condition)),
        }
    }
}
