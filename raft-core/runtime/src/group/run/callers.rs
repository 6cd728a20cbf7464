//! The callers that wait for the replica, and their timeouts.

use std::collections::VecDeque;
use std::mem::take;
use std::time::Instant;

use raft_core::error::Refusal;
use raft_core::machine::Position;
use raft_core::replica::RequestId;
use raft_core::{Bytes, LogIndex};
use slab::Slab;

use crate::error::{Error, Rejection};
use crate::inbox::{ConfirmedState, Queues, STALL_MAX, Waiting};

pub(super) struct Callers {
    /// By [`RequestId`]. An id can be reused, because the replica replies exactly once.
    requests: Slab<Caller>,
    /// Reads for the next confirmation.
    pub(super) unconfirmed: Vec<Waiting<ConfirmedState>>,
    /// Reads whose confirmation has failed. They are repeated after the next tick.
    refused: Vec<Waiting<ConfirmedState>>,
    /// Each with the entry that its snapshot must cover.
    pub(super) snapshots: Vec<(LogIndex, Waiting<()>)>,
    /// Whether the initial state was submitted. After a failure, the next tick resets this.
    has_submitted_initial_state: bool,
    /// When a write was last applied, or a large one was on its way. Reads do not count: they also succeed while no write can.
    pub(super) last_progress: Instant,
    /// Ends the requests of remote clients while the server is unavailable.
    pub(super) refusal: Option<Refusal>,
    /// The time and the situation at the last tick.
    now: Instant,
    has_leader: bool,
}

pub(super) enum Caller {
    Write(Waiting<(Position, Bytes)>),
    Reads(Vec<Waiting<ConfirmedState>>),
    Change(Waiting<()>),
    InitialState,
    /// The caller of a write has had its error, or the request has no caller.
    Gone,
}

impl Callers {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            requests: Slab::new(),
            unconfirmed: Vec::new(),
            refused: Vec::new(),
            snapshots: Vec::new(),
            has_submitted_initial_state: false,
            last_progress: now,
            refusal: None,
            now,
            has_leader: false,
        }
    }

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

    pub(super) fn begin_reads(&mut self) -> Option<RequestId> {
        let reads = Some(take(&mut self.unconfirmed)).filter(|reads| !reads.is_empty())?;
        Some(self.insert(Caller::Reads(reads)))
    }

    pub(super) fn begin_initial_state(&mut self) -> Option<RequestId> {
        (!std::mem::replace(&mut self.has_submitted_initial_state, true)).then(|| self.insert(Caller::InitialState))
    }

    pub(super) fn fail(&mut self, caller: Caller, error: Error) {
        match caller {
            Caller::Write(caller) if matches!(error, Error::NotApplied(Rejection::Timeout)) => {
                self.limits().expire(caller)
            }
            Caller::Write(caller) => caller.finish(Err(error)),
            Caller::Change(caller) => caller.finish(Err(error)),
            // A read can be repeated without harm. Remote clients repeat it at another server.
            Caller::Reads(callers) => {
                let is_final = matches!(
                    error,
                    Error::Stopped(_) | Error::NotApplied(Rejection::Refused(Refusal::StatesDiffer { .. }))
                );
                for caller in callers {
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

    /// At the end of a run. The replica has not replied to these writes and changes, so they may still take effect.
    pub(super) fn fail_all(&mut self, error: &Error) {
        self.fail_snapshots(error);
        for caller in take(&mut self.requests).drain() {
            let is_read = matches!(caller, Caller::Reads(_));
            self.fail(caller, if is_read { error.clone() } else { Error::OutcomeUnknown });
        }
        self.unconfirmed.drain(..).chain(self.refused.drain(..)).for_each(|caller| caller.finish(Err(error.clone())));
    }

    /// Ends the reads and snapshots that are overdue.
    pub(super) fn tick(&mut self, now: Instant, has_leader: bool) {
        self.now = now;
        self.has_leader = has_leader;
        self.unconfirmed.append(&mut self.refused);
        let limits = self.limits();
        let confirming = self.requests.iter_mut().filter_map(|(_, caller)| match caller {
            Caller::Reads(reads) => Some(reads),
            _ => None,
        });
        for reads in confirming.chain([&mut self.unconfirmed]) {
            reads.extract_if(.., |caller| limits.are_exceeded(caller)).for_each(|caller| limits.expire(caller));
        }
        for (_, caller) in self.snapshots.extract_if(.., |(_, caller)| limits.are_exceeded(caller)) {
            caller.finish(Err(Error::OutcomeUnknown));
        }
        if self.has_submitted_initial_state {
            self.has_submitted_initial_state = self.requests.iter().any(|(_, it)| matches!(it, Caller::InitialState));
        }
    }

    /// Ends the overdue writes that the replica has not got yet.
    pub(super) fn expire_queued(&self, queues: &mut Queues) {
        let limits = self.limits();
        for write in queues.deferred.remove_if(|write| limits.are_exceeded(&write.caller)) {
            limits.expire(write.caller);
        }
        if queues.writes.iter().any(|write| limits.are_exceeded(&write.caller)) {
            let (overdue, waiting): (VecDeque<_>, _) =
                take(&mut queues.writes).into_iter().partition(|write| limits.are_exceeded(&write.caller));
            queues.writes = waiting;
            overdue.into_iter().for_each(|write| limits.expire(write.caller));
        }
    }

    /// Whether the replica should cancel this request.
    pub(super) fn has_given_up(&self, request: RequestId) -> bool {
        match usize::try_from(request.0).ok().and_then(|slot| self.requests.get(slot)) {
            Some(Caller::Write(caller)) => self.limits().are_exceeded(caller),
            Some(Caller::Change(caller)) => self.limits().are_exceeded(caller),
            _ => false,
        }
    }

    /// The replica cannot cancel the writes that the state machine is applying.
    pub(super) fn abandon_overdue_writes(&mut self) {
        let limits = self.limits();
        for (_, caller) in &mut self.requests {
            if matches!(caller, Caller::Write(write) if limits.are_exceeded(write))
                && let Caller::Write(write) = std::mem::replace(caller, Caller::Gone)
            {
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
        }
    }
}

#[derive(Clone, Copy)]
struct TimeLimits {
    now: Instant,
    last_progress: Instant,
    has_leader: bool,
    refusal: Option<Refusal>,
}

impl TimeLimits {
    fn are_exceeded<T>(self, caller: &Waiting<T>) -> bool {
        let (since, timeout) = match caller.timeout {
            Some(timeout) => (caller.since, timeout),
            None => (caller.since.max(self.last_progress), STALL_MAX),
        };
        self.now.saturating_duration_since(since) >= timeout
            || (caller.needs_leader && !self.has_leader)
            || (caller.is_remote && self.refusal.is_some())
            || caller.sender.is_closed()
    }

    /// For a request that has had no effect.
    fn expire<T>(self, caller: Waiting<T>) {
        let rejection = self.refusal.filter(|_| caller.is_remote).map_or(Rejection::Timeout, Rejection::Refused);
        caller.finish(Err(rejection.into()));
    }
}
