//! The callers that wait for a reply of the replica, and their timeouts.
//!
//! The replica identifies a request only by a `RequestId`. `inputs.rs` stores each caller here under a new id, and
//! `outputs.rs` takes it out when the reply arrives.
//!
//! A request has no timer. Instead, each tick looks for *overdue* callers (`TimeLimits`). Their error depends on how
//! far the request has got: a rejection if it can no longer take effect, and otherwise `OutcomeUnknown`.

use std::collections::VecDeque;
use std::mem::take;
use std::time::Instant;

use raft_core::error::{InitRefusal, Refusal};
use raft_core::machine::Position;
use raft_core::replica::RequestId;
use raft_core::{Bytes, LogIndex};
use slab::Slab;

use super::inits::UnbegunInit;
use crate::error::{Error, Rejection};
use crate::inbox::{ConfirmedState, Queues, STALL_MAX, Waiting};

/// The waiting callers of one run.
pub(super) struct Callers {
    /// The requests that the replica has, by [`RequestId`]. An id can be reused, because the replica replies exactly
    /// once.
    requests: Slab<Caller>,
    /// The reads that the replica does not have yet. They will share one request for a confirmation.
    pub(super) unconfirmed: Vec<Waiting<ConfirmedState>>,
    /// Reads whose confirmation has failed. They are repeated after the next tick.
    refused: Vec<Waiting<ConfirmedState>>,
    /// The callers of `Raft::snapshot`, each with the entry that its snapshot must cover.
    pub(super) snapshots: Vec<(LogIndex, Waiting<()>)>,
    /// The callers of `Raft::init` that wait for the reports of the other servers.
    pub(super) unbegun_inits: Vec<UnbegunInit>,
    /// The callers of `Raft::init` that wait until their cluster runs.
    pub(super) inits: Vec<Waiting<()>>,
    /// Whether the initial state was submitted. After a failure, the next tick resets this.
    has_submitted_initial_state: bool,
    /// When a write was last applied, or a large one was on its way. Reads do not count: they also succeed while no
    /// write can.
    pub(super) last_progress: Instant,
    /// `Some` while the server is unavailable. The requests of remote clients then end with this refusal, so that they
    /// try another server.
    pub(super) refusal: Option<Refusal>,
    /// `Some` while different initial states prevent the founding. Requests still wait, because the operator may be
    /// correcting that, but they then fail with this reason instead of a timeout.
    pub(super) initial_state_conflict: Option<InitRefusal>,
    /// The time of the last tick.
    now: Instant,
    /// Whether this server had a leader at the last tick.
    has_leader: bool,
}

/// The receiver of the reply to one request.
pub(super) enum Caller {
    Write(Waiting<(Position, Bytes)>),
    /// All reads that share one confirmation.
    Reads(Vec<Waiting<ConfirmedState>>),
    /// A request without a result value, such as a change of the members.
    Change(Waiting<()>),
    /// The write of the initial state, which the run submits by itself.
    InitialState,
    /// Nobody waits for the reply: the caller of a write has had its error, or the request never had a caller. This
    /// keeps the id in use until the replica replies.
    Gone,
}

impl Callers {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            requests: Slab::new(),
            unconfirmed: Vec::new(),
            refused: Vec::new(),
            snapshots: Vec::new(),
            unbegun_inits: Vec::new(),
            inits: Vec::new(),
            has_submitted_initial_state: false,
            last_progress: now,
            refusal: None,
            initial_state_conflict: None,
            now,
            has_leader: false,
        }
    }

    /// Whether the replica has replied to all its requests.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn has_reads_or_writes(&self) -> bool {
        self.requests.iter().any(|(_, caller)| matches!(caller, Caller::Write(_) | Caller::Reads(_)))
    }

    pub(super) fn insert(&mut self, caller: Caller) -> RequestId {
        RequestId(self.requests.insert(caller) as u64)
    }

    pub(super) fn remove(&mut self, request: RequestId) -> Option<Caller> {
        self.requests.try_remove(usize::try_from(request.0).ok()?)
    }

    /// Combines the unconfirmed reads into one request, and returns its id. `None` if no read waits.
    pub(super) fn begin_reads(&mut self) -> Option<RequestId> {
        let reads = take(&mut self.unconfirmed);
        if reads.is_empty() {
            return None;
        }
        Some(self.insert(Caller::Reads(reads)))
    }

    /// Returns an id for the write of the initial state. `None` if that was already submitted.
    pub(super) fn begin_initial_state(&mut self) -> Option<RequestId> {
        if self.has_submitted_initial_state {
            return None;
        }
        self.has_submitted_initial_state = true;
        Some(self.insert(Caller::InitialState))
    }

    /// Passes an error to a caller, or keeps its reads for another attempt.
    pub(super) fn fail(&mut self, caller: Caller, error: Error) {
        match caller {
            // The write was cancelled in time. If the server is unavailable, a remote client gets that reason instead.
            Caller::Write(caller) if matches!(error, Error::NotApplied(Rejection::Timeout)) => {
                self.limits().expire(caller)
            }
            Caller::Write(caller) => caller.finish(Err(error)),
            Caller::Change(caller) => caller.finish(Err(error)),
            // A read can be repeated without harm, so it outlasts a change of the leader. But a retry does not help if
            // the server has stopped or its state is disputed.
            Caller::Reads(callers) => {
                let is_final = matches!(
                    error,
                    Error::Stopped(_) | Error::NotApplied(Rejection::Refused(Refusal::StatesDiffer { .. }))
                );
                for caller in callers {
                    // A caller with `needs_leader` is a remote client, which repeats the read at another server.
                    if caller.needs_leader || is_final {
                        caller.finish(Err(error.clone()));
                    } else {
                        self.refused.push(caller);
                    }
                }
            }
            Caller::InitialState | Caller::Gone => {}
        }
    }

    pub(super) fn fail_snapshots(&mut self, error: &Error) {
        self.snapshots.drain(..).for_each(|(_, caller)| caller.finish(Err(error.clone())));
    }

    /// Fails all callers at the end of a run.
    pub(super) fn fail_all(&mut self, error: &Error) {
        self.fail_snapshots(error);
        self.unbegun_inits.drain(..).for_each(|init| init.caller.finish(Err(error.clone())));
        self.inits.drain(..).for_each(|caller| caller.finish(Err(Error::OutcomeUnknown)));
        for caller in take(&mut self.requests).drain() {
            // The replica has not replied, so a write or a change may still take effect.
            let is_read = matches!(caller, Caller::Reads(_));
            self.fail(caller, if is_read { error.clone() } else { Error::OutcomeUnknown });
        }
        // This comes last, because `fail` may have kept reads for another attempt.
        self.unconfirmed.drain(..).chain(self.refused.drain(..)).for_each(|caller| caller.finish(Err(error.clone())));
    }

    /// Records the time, ends the overdue reads, snapshots and inits, and lets failed requests be repeated.
    pub(super) fn tick(&mut self, now: Instant, has_leader: bool) {
        self.now = now;
        self.has_leader = has_leader;
        self.unconfirmed.append(&mut self.refused);

        // Reads that share a confirmation have their own timeouts, so they expire one by one.
        let limits = self.limits();
        let confirming = self.requests.iter_mut().filter_map(|(_, caller)| match caller {
            Caller::Reads(reads) => Some(reads),
            _ => None,
        });
        for reads in confirming.chain([&mut self.unconfirmed]) {
            reads.extract_if(.., |caller| limits.are_exceeded(caller)).for_each(|caller| limits.expire(caller));
        }

        // The snapshot continues without its caller.
        for (_, caller) in self.snapshots.extract_if(.., |(_, caller)| limits.are_exceeded(caller)) {
            caller.finish(Err(Error::OutcomeUnknown));
        }
        for caller in self.inits.extract_if(.., |caller| limits.are_exceeded(caller)) {
            caller.finish(Err(Error::OutcomeUnknown));
        }

        // Once the write of the initial state has its reply, it may be submitted again if the state is still missing.
        if self.has_submitted_initial_state {
            self.has_submitted_initial_state = self.requests.iter().any(|(_, it)| matches!(it, Caller::InitialState));
        }
    }

    /// Ends the overdue writes that are still in the inbox.
    pub(super) fn expire_queued(&self, queues: &mut Queues) {
        let limits = self.limits();
        for write in queues.deferred.remove_if(|write| limits.are_exceeded(&write.caller)) {
            limits.expire(write.caller);
        }

        // The partition allocates, so check first whether it is needed.
        if queues.writes.iter().any(|write| limits.are_exceeded(&write.caller)) {
            let (overdue, waiting): (VecDeque<_>, _) =
                take(&mut queues.writes).into_iter().partition(|write| limits.are_exceeded(&write.caller));
            queues.writes = waiting;
            overdue.into_iter().for_each(|write| limits.expire(write.caller));
        }
    }

    /// Whether the caller of this write or change is overdue, so that the replica should cancel the request.
    pub(super) fn has_given_up(&self, request: RequestId) -> bool {
        match usize::try_from(request.0).ok().and_then(|slot| self.requests.get(slot)) {
            Some(Caller::Write(caller)) => self.limits().are_exceeded(caller),
            Some(Caller::Change(caller)) => self.limits().are_exceeded(caller),
            _ => false,
        }
    }

    /// Fails the overdue writes that the replica could not cancel, because the state machine is applying them.
    pub(super) fn abandon_overdue_writes(&mut self) {
        let limits = self.limits();
        for (_, caller) in &mut self.requests {
            let is_overdue_write = matches!(caller, Caller::Write(write) if limits.are_exceeded(write));
            if !is_overdue_write {
                continue;
            }
            let abandoned = std::mem::replace(caller, Caller::Gone);
            if let Caller::Write(write) = abandoned {
                write.finish(Err(Error::OutcomeUnknown));
            }
        }
    }

    const fn limits(&self) -> TimeLimits {
        TimeLimits {
            now: self.now,
            last_progress: self.last_progress,
            has_leader: self.has_leader,
            refusal: self.refusal,
            initial_state_conflict: self.initial_state_conflict,
        }
    }
}

/// Decides which callers are overdue. It is a copy of some fields of `Callers`, so that the lists of callers can change
/// while it is in use.
#[derive(Clone, Copy)]
struct TimeLimits {
    now: Instant,
    last_progress: Instant,
    has_leader: bool,
    refusal: Option<Refusal>,
    initial_state_conflict: Option<InitRefusal>,
}

impl TimeLimits {
    /// Whether this caller is overdue, for any reason.
    fn are_exceeded<T>(self, caller: &Waiting<T>) -> bool {
        let (since, timeout) = match caller.timeout {
            Some(timeout) => (caller.since, timeout),
            // Without a timeout of its own, a caller waits as long as the server makes progress.
            None => (caller.since.max(self.last_progress), STALL_MAX),
        };
        let has_timed_out = self.now.saturating_duration_since(since) >= timeout;
        let lacks_leader = caller.needs_leader && !self.has_leader;
        let is_refused = caller.is_remote() && self.refusal.is_some();
        // A closed channel means that the caller has dropped its future.
        has_timed_out || lacks_leader || is_refused || caller.sender.is_closed()
    }

    /// Rejects an overdue request. The request must have had no effect, because the caller may then repeat it.
    fn expire<T>(self, caller: Waiting<T>) {
        let rejection = match (self.refusal, self.initial_state_conflict) {
            (Some(refusal), _) if caller.is_remote() => Rejection::Refused(refusal),
            (_, Some(conflict)) if !caller.is_remote() => Rejection::Unfounded(conflict),
            _ => Rejection::Timeout,
        };
        caller.finish(Err(rejection.into()));
    }
}
