//! The callers that wait for a reply of the replica, by the ids of their requests.
//!
//! The replica keeps their deadlines. This file adds the reasons to give up that only the runtime sees: a caller has
//! dropped its future, or serves a remote client while the server is unavailable.

use std::collections::VecDeque;
use std::mem::take;

use raft_core::error::{InitRefusal, Obstacle, Refusal};
use raft_core::machine::Position;
use raft_core::replica::{Deadline, Input, Operation, Outcome, Reply, RequestId};
use raft_core::status::Readiness;
use raft_core::{Bytes, Storage};
use slab::Slab;

use super::Run;
use crate::error::{Error, Rejection, ServerError};
use crate::inbox::client_thread::OutgoingReplies;
use crate::inbox::{ConfirmedState, Queues, Waiting, Write};

/// The waiting callers of one run.
#[derive(Default)]
pub(super) struct Callers {
    /// An id can be reused, because the replica replies exactly once.
    requests: Slab<Caller>,
    /// `Some` while the server is unavailable. The requests of remote clients then end with this refusal, so that they
    /// try another server.
    pub(super) refusal: Option<Refusal>,
    /// `Some` while different initial states prevent the founding. Requests still wait, because the operator may be
    /// correcting that, but they then fail with this reason instead of a timeout.
    initial_state_conflict: Option<InitRefusal>,
    /// Whether the replica [waits to join](raft_core::Replica::waits_to_join). Requests still wait, because it may be
    /// added at any moment, but their timeout must not blame the majority.
    waits_to_join: bool,
    /// The state for the last confirmed read. The reads that share its confirmation need no further lookup.
    pub(super) confirmed: Option<ConfirmedState>,
    /// The error for all unfinished requests, once the run is about to end.
    pub(super) end: Option<Error>,
}

/// The receiver of the reply to one request.
pub(super) enum Caller {
    Write(Waiting<(Position, Bytes)>),
    Read(Waiting<ConfirmedState>),
    /// A request without a result value, such as a change of the members.
    Operator(Waiting<()>),
    /// The write of the initial state, which the run submits by itself.
    InitialState,
}

impl Callers {
    fn has_left(&self, request: RequestId) -> bool {
        match usize::try_from(request.0).ok().and_then(|slot| self.requests.get(slot)) {
            Some(Caller::Write(caller)) => caller.has_left(self.refusal),
            Some(Caller::Read(caller)) => caller.has_left(self.refusal),
            Some(Caller::Operator(caller)) => caller.has_left(self.refusal),
            Some(Caller::InitialState) | None => false,
        }
    }

    /// Passes an error to the caller of a read or a write. A timeout is replaced by its cause, if that is known.
    fn fail<T>(&self, caller: Waiting<T>, error: Error) {
        let error = match (error, self.refusal, self.initial_state_conflict) {
            (Error::NotApplied(Rejection::Timeout), Some(refusal), _) if caller.is_remote() => refusal.into(),
            (Error::NotApplied(Rejection::Timeout), _, Some(conflict)) if !caller.is_remote() => {
                Rejection::Unfounded(conflict).into()
            }
            (error, ..) => self.explain_outsider(error),
        };
        caller.finish(Err(error));
    }

    /// Replaces an error that blames the cluster, if this server isn't a member of it.
    fn explain_outsider(&self, error: Error) -> Error {
        match error {
            Error::NotApplied(Rejection::Timeout | Rejection::Refused(Refusal::HealthUnknown))
                if self.waits_to_join =>
            {
                Refusal::Unavailable(Readiness::NoMember).into()
            }
            error => error,
        }
    }
}

impl<S: Storage + 'static> Run<S> {
    /// Passes a request to the replica, and keeps its caller.
    pub(super) fn request(&mut self, caller: Caller, operation: Operation<'_>) {
        let deadline = match &caller {
            Caller::Write(caller) => caller.deadline,
            Caller::Read(caller) => caller.deadline,
            Caller::Operator(caller) => caller.deadline,
            Caller::InitialState => Deadline::NEVER,
        };
        let id = RequestId(self.callers.requests.insert(caller) as u64);
        self.accept(Input::Request(id, deadline, operation));
    }

    /// Cancels the requests whose callers have left, and ends the overdue ones that are still in the inbox.
    pub(super) fn tick_callers(&mut self) {
        self.callers.initial_state_conflict = self.inputs.initial_state.conflict(self.replica.node());
        self.callers.waits_to_join = self.replica.waits_to_join();
        let Self { shared, replica, callers, .. } = self;
        replica.accept(self.now, Input::Cancel(&|request| callers.has_left(request)));

        let Queues { writes, deferred, reads, .. } = &mut *shared.queues();
        let is_over =
            |write: &Write| replica.is_overdue(write.caller.deadline) || write.caller.has_left(callers.refusal);
        let mut overdue = deferred.remove_if(is_over);
        // The partition allocates, so check first whether it is needed.
        if writes.iter().any(is_over) {
            let (over, waiting): (VecDeque<_>, _) = take(writes).into_iter().partition(is_over);
            *writes = waiting;
            overdue.extend(over);
        }
        overdue.into_iter().for_each(|write| callers.fail(write.caller, Rejection::Timeout.into()));
        for read in reads.extract_if(.., |read| replica.is_overdue(read.deadline) || read.has_left(callers.refusal)) {
            callers.fail(read, Rejection::Timeout.into());
        }
    }

    /// Adds the reply to a successful read or write to `replies`, and passes any other one to its caller.
    pub(super) fn answer(&mut self, Reply { request, outcome }: Reply, replies: &mut OutgoingReplies) {
        let caller = usize::try_from(request.0).ok().and_then(|slot| self.callers.requests.try_remove(slot));
        let Some(caller) = caller else { return };
        match (caller, outcome) {
            (Caller::Write(caller), Outcome::Applied { position, reply }) => {
                // A large reply counts against a budget until its connection has taken it.
                let reply = if caller.is_remote() { self.shared.count_reply(reply) } else { reply };
                replies.push_write(caller, (position, reply));
            }
            (Caller::Read(caller), Outcome::Readable { index, .. }) => {
                self.callers.confirmed.take_if(|state| state.index != index);
                let state = self.callers.confirmed.get_or_insert_with(|| {
                    let digest = self.replica.node().digest(index).ok().flatten();
                    ConfirmedState { machine: self.state.readable.clone(), index, digest }
                });
                replies.push_read(caller, state.clone());
            }
            (Caller::Operator(caller), Outcome::Done) => {
                // The caller must find its change in the status as soon as the call returns.
                self.publish_status();
                caller.finish(Ok(()));
            }
            (Caller::Write(caller), outcome) => self.callers.fail(caller, self.error(outcome)),
            (Caller::Read(caller), outcome) => self.callers.fail(caller, self.error(outcome)),
            (Caller::Operator(caller), outcome) => {
                caller.finish(Err(self.callers.explain_outsider(self.error(outcome))))
            }
            // `inputs.rs` looks for the initial state in the state machine, and submits it again after the next tick.
            (Caller::InitialState, _) => self.inputs.initial_state.record_reply(),
        }
    }

    /// Converts the outcome of a failed request into the error for its caller.
    fn error(&self, outcome: Outcome) -> Error {
        match outcome {
            // These refusals don't name the cause.
            Outcome::Refused(refusal @ (Refusal::Halted | Refusal::Panicked { .. })) => {
                self.replica.status().fault.map_or(refusal.into(), |fault| ServerError::Halted(fault).into())
            }
            Outcome::Refused(Refusal::Cancelled) => self.callers.end.clone().unwrap_or(Rejection::Timeout.into()),
            Outcome::Refused(refusal) => refusal.into(),
            Outcome::ReplyLost => Error::ReplyLost,
            Outcome::Blocked(obstacle) => match *obstacle {
                // Unlike the other obstacles, this one arises before the change begins.
                Obstacle::DryRun { version, reason } => Rejection::DryRun { version, reason }.into(),
                obstacle => Error::Blocked(obstacle.into()),
            },
            Outcome::Discarded(what) => Rejection::Invalid { what }.into(),
            Outcome::Unfounded(refusal) => Rejection::Unfounded(refusal).into(),
            _ => Error::OutcomeUnknown,
        }
    }
}
