//! Records the calls of a run, and checks their results against the final journal.
//!
//! Each call has a number, which a write appends to the journal. So the journal shows which writes were applied, and in
//! which order. Both a write and a read return the length of the journal.

use std::collections::BTreeMap;

use raft_core::NodeId;
use raft_core_sim::Time;
use raft_core_sim::internals::linearizability::{self, ClientOperation, SequentialModel};
use raft_runtime::{Error, Rejection, ServerError};
use tokio::time::Instant;

pub(super) struct History {
    /// The index is the number of the call.
    calls: Vec<Call>,
    start: Instant,
    last_event: Time,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Request {
    Write,
    Read,
}

#[derive(Debug)]
struct Call {
    server: NodeId,
    request: Request,
    invoked: Time,
    /// `None` if the caller has dropped the call.
    returned: Option<(Time, Result<usize, Error>)>,
}

/// The sequential specification of the journal's length.
struct Length;

impl History {
    pub(super) fn new() -> Self {
        Self { calls: Vec::new(), start: Instant::now(), last_event: Time(0) }
    }

    /// Records a new call, and returns its number.
    pub(super) fn begin(&mut self, server: NodeId, request: Request) -> u64 {
        let invoked = self.next_time();
        self.calls.push(Call { server, request, invoked, returned: None });
        self.calls.len() as u64 - 1
    }

    pub(super) fn end(&mut self, number: u64, result: Result<usize, Error>) {
        self.calls[number as usize].returned = Some((self.next_time(), result));
    }

    pub(super) fn successes(&self) -> usize {
        self.calls.iter().filter(|call| matches!(call.returned, Some((_, Ok(_))))).count()
    }

    pub(super) fn check(&self, journal: &[u64]) {
        // The length of the journal after each applied write.
        let lengths: BTreeMap<u64, usize> = journal.iter().copied().zip(1..).collect();
        assert_eq!(lengths.len(), journal.len(), "a write was applied twice");

        let mut last_through = BTreeMap::new();
        for number in journal {
            let previous = last_through.insert(self.calls[*number as usize].server, number);
            assert!(previous < Some(number), "write {number} was applied after a later one through the same server");
        }

        let mut operations = Vec::new();
        for (number, call) in (0..).zip(&self.calls) {
            let applied = lengths.get(&number).copied();
            assert!(call.is_true(applied), "call {number} has a wrong result: {call:?}, applied as {applied:?}");
            let returned = match (&call.returned, applied) {
                (Some((time, Ok(length))), _) => (*time, *length),
                (Some((time, Err(Error::ReplyLost))), Some(length)) => (*time, length),
                // The outcome was unknown, so the write may have taken effect at any later time.
                (_, Some(length)) => (self.last_event, length),
                (_, None) => continue,
            };
            let Call { server, request, invoked, .. } = *call;
            operations.push(ClientOperation {
                client: server.0 as u32,
                input: request,
                invoked,
                returned: Some(returned),
            });
        }
        if let Err(error) = linearizability::check(&Length, &operations) {
            panic!("{error}");
        }
    }

    /// Returns the time of an event. No two are equal, because the checker would allow both orders for them.
    fn next_time(&mut self) -> Time {
        let now = Time::micros(self.start.elapsed().as_micros() as u64);
        self.last_event = now.max(self.last_event + Time::micros(1));
        self.last_event
    }
}

/// Leaves out the start, which is a reading of the real clock.
impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.calls.fmt(f)
    }
}

impl Call {
    /// Whether the result agrees with the journal. `applied` is its length after this call, if it has the call.
    fn is_true(&self, applied: Option<usize>) -> bool {
        let Some((_, result)) = &self.returned else { return true };
        match result {
            Ok(length) => self.request == Request::Read || applied == Some(*length),
            Err(Error::NotApplied(Rejection::Timeout | Rejection::Refused(_))) => applied.is_none(),
            Err(Error::Stopped(ServerError::ShutDown | ServerError::Removed)) => applied.is_none(),
            Err(Error::ReplyLost) => applied.is_some(),
            Err(Error::OutcomeUnknown) => self.request == Request::Write,
            // No fault of this test justifies a halt, a repair or a panic.
            Err(_) => false,
        }
    }
}

impl SequentialModel for Length {
    type State = usize;
    type Input = Request;
    type Output = usize;

    fn initial(&self) -> usize {
        0
    }

    fn step(&self, length: &usize, request: &Request, output: Option<&usize>) -> Option<usize> {
        let next = length + usize::from(*request == Request::Write);
        if output.is_none_or(|output| *output == next) { Some(next) } else { None }
    }

    fn only_reads(&self, request: &Request, _: Option<&usize>) -> bool {
        *request == Request::Read
    }
}
