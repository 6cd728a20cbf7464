//! Checks that every request gets an outcome (invariant 30).
//!
//! Each process records the requests that its replica has accepted but not answered. Two rules apply to them:
//!
//! * A request that was cancelled, or whose server has halted, must be answered at once.
//! * Any other request must be answered within [`DEADLINE_TIMEOUTS`] election timeouts of a healthy cluster.
//!   `health.rs` decides which ticks count.
//!
//! A caller that gives up or retries can hide a lost request, because cancelling it produces an outcome, and new
//! traffic can get a stuck queue moving again. So once a request has waited for one election timeout, it is *late*. The
//! simulator doesn't cancel a late request, and it drops all new client calls while a client's request is late.

use std::collections::BTreeMap;
use std::fmt;

use raft_core::NodeId;
use raft_core::replica::{ClusterRequest, RequestId};

use crate::report::Failure;
use crate::time::Time;

/// The requests that one process has accepted but not answered yet.
#[derive(Debug)]
pub(super) struct OpenRequests {
    server: NodeId,
    election_ticks: u32,
    last_id: RequestId,
    open: BTreeMap<RequestId, OpenRequest>,
}

#[derive(Debug)]
struct OpenRequest {
    kind: RequestKind,
    accepted_at: Time,
    /// The ticks that count towards the deadline.
    waited_ticks: u32,
    is_cancelled: bool,
}

/// The kinds of requests that a replica accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Write,
    FencedWrite,
    Read,
    Change(ClusterRequest),
    DryRun,
    StopCheck,
    /// The replica reports the outcome in a notice instead of a reply.
    Snapshot,
}

/// How one tick affects the deadline of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Nothing justifies the wait, so the tick counts.
    Counts,
    /// The cluster is healthy but busy, so the tick doesn't count.
    Pauses,
    /// The request has a reason to wait, such as a fault, so the count starts over.
    Restarts,
}

impl OpenRequests {
    pub(super) const fn new(server: NodeId, election_ticks: u32) -> Self {
        Self { server, election_ticks, last_id: RequestId(0), open: BTreeMap::new() }
    }

    /// Records a new request and returns its id. This is the only source of ids, so no request escapes the check.
    pub(super) fn accept(&mut self, kind: RequestKind, now: Time) -> RequestId {
        self.last_id.0 += 1;
        self.open.insert(self.last_id, OpenRequest { kind, accepted_at: now, waited_ticks: 0, is_cancelled: false });
        self.last_id
    }

    pub(super) fn answered(&mut self, id: RequestId) {
        self.open.remove(&id);
    }

    /// Records the outcome of a snapshot, which answers all requests for one.
    pub(super) fn snapshot_ended(&mut self) {
        self.open.retain(|_, request| request.kind != RequestKind::Snapshot);
    }

    pub(super) fn may_await_snapshot(&self) -> bool {
        self.open.values().any(|request| matches!(request.kind, RequestKind::Snapshot | RequestKind::DryRun))
    }

    /// Marks the requests whose callers give up as cancelled, unless they are late.
    pub(super) fn cancel(&mut self, gives_up: impl Fn(RequestId) -> bool) {
        for (id, request) in &mut self.open {
            request.is_cancelled |= gives_up(*id) && request.waited_ticks < self.election_ticks;
        }
    }

    pub(super) fn is_cancelled(&self, id: RequestId) -> bool {
        self.open.get(&id).is_some_and(|request| request.is_cancelled)
    }

    /// Whether a client's read or write is late.
    pub(super) fn has_late_call(&self) -> bool {
        let mut late = self.open.values().filter(|request| request.waited_ticks >= self.election_ticks);
        late.any(|request| request.kind.is_write() || request.kind == RequestKind::Read)
    }

    /// Advances the deadlines by one tick, and fails if a request has missed its deadline.
    pub(super) fn tick(&mut self, wait: impl Fn(&RequestKind) -> Wait) -> Result<(), Failure> {
        for request in self.open.values_mut() {
            match wait(&request.kind) {
                Wait::Counts => request.waited_ticks += 1,
                Wait::Pauses => {}
                Wait::Restarts => request.waited_ticks = 0,
            }
        }
        let deadline = self.election_ticks.saturating_mul(DEADLINE_TIMEOUTS);
        let reason = format_args!("the cluster has been healthy for {DEADLINE_TIMEOUTS} election timeouts");
        self.check_none(|request| request.waited_ticks > deadline, reason)
    }

    /// Checks that a cancel or a halt has answered its requests. A running task of the state machine may hold writes,
    /// which are only answered when it ends.
    pub(super) fn check_aborted(&self, is_halted: bool, has_task: bool) -> Result<(), Failure> {
        let may_be_in_task = |request: &OpenRequest| has_task && request.kind.is_write();
        self.check_none(|request| is_halted && !may_be_in_task(request), "the server has halted")?;
        self.check_none(|request| request.is_cancelled && !may_be_in_task(request), "it was cancelled")
    }

    /// Checks that no request is left at the end of the run. A snapshot may still be waiting for other groups.
    pub(super) fn check_all_answered(&self) -> Result<(), Failure> {
        self.check_none(|request| request.kind != RequestKind::Snapshot, "the faults ended long ago")
    }

    /// Fails for the oldest request that `is_due`. `reason` says why it should have an outcome by now.
    fn check_none(&self, is_due: impl Fn(&OpenRequest) -> bool, reason: impl fmt::Display) -> Result<(), Failure> {
        let Some((id, OpenRequest { kind, accepted_at, .. })) = self.open.iter().find(|(_, open)| is_due(open)) else {
            return Ok(());
        };
        let details = format!(
            "server {} accepted request {} ({kind}) at {accepted_at} s and has not answered it, although {reason}",
            self.server, id.0
        );
        Err(Failure::new("requests end", details))
    }
}

impl RequestKind {
    const fn is_write(&self) -> bool {
        matches!(self, Self::Write | Self::FencedWrite)
    }
}

impl fmt::Display for RequestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write => f.write_str("write"),
            Self::FencedWrite => f.write_str("fenced write"),
            Self::Read => f.write_str("read"),
            Self::Change(change) => change.fmt(f),
            Self::DryRun => f.write_str("dry run"),
            Self::StopCheck => f.write_str("stop check"),
            Self::Snapshot => f.write_str("snapshot"),
        }
    }
}

/// How many election timeouts a request may wait in a healthy cluster. The longest legitimate wait is that of a
/// follower that resends large batches after a fault, because its backoff can reach 16 election timeouts.
const DEADLINE_TIMEOUTS: u32 = 24;

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_TICKS: u32 = 5;
    const DEADLINE_TICKS: u32 = ELECTION_TICKS * DEADLINE_TIMEOUTS;

    fn with_request(kind: RequestKind) -> (OpenRequests, RequestId) {
        let mut requests = OpenRequests::new(NodeId(2), ELECTION_TICKS);
        let id = requests.accept(kind, Time::millis(1_500));
        (requests, id)
    }

    fn wait(requests: &mut OpenRequests, ticks: u32, wait: Wait) -> Result<(), Failure> {
        (0..ticks).try_for_each(|_| requests.tick(|_| wait))
    }

    #[test]
    fn an_answered_retry_does_not_hide_a_lost_request() {
        let (mut requests, _) = with_request(RequestKind::Read);
        let retry = requests.accept(RequestKind::Read, Time::secs(2));
        requests.answered(retry);
        wait(&mut requests, DEADLINE_TICKS, Wait::Counts).unwrap();
        assert_eq!(
            wait(&mut requests, 1, Wait::Counts).unwrap_err().details,
            "server 2 accepted request 1 (read) at 1.500000 s and has not answered it, \
             although the cluster has been healthy for 24 election timeouts"
        );
    }

    #[test]
    fn a_fault_restarts_the_count_and_a_busy_cluster_pauses_it() {
        let (mut requests, _) = with_request(RequestKind::Write);
        wait(&mut requests, DEADLINE_TICKS, Wait::Counts).unwrap();
        wait(&mut requests, 1, Wait::Restarts).unwrap();
        wait(&mut requests, DEADLINE_TICKS, Wait::Counts).unwrap();
        wait(&mut requests, DEADLINE_TICKS, Wait::Pauses).unwrap();
        assert!(wait(&mut requests, 1, Wait::Counts).is_err());
    }

    #[test]
    fn a_late_call_is_not_cancelled_until_the_next_fault() {
        let (mut requests, id) = with_request(RequestKind::Write);
        wait(&mut requests, ELECTION_TICKS, Wait::Counts).unwrap();
        requests.cancel(|_| true);
        assert!(requests.has_late_call() && !requests.is_cancelled(id));

        wait(&mut requests, 1, Wait::Restarts).unwrap();
        requests.cancel(|_| true);
        assert!(!requests.has_late_call() && requests.is_cancelled(id));
    }

    #[test]
    fn a_cancel_must_answer_its_request() {
        let (mut requests, id) = with_request(RequestKind::DryRun);
        assert_eq!(requests.check_aborted(false, false), Ok(()));
        requests.cancel(|open| open == id);
        assert!(requests.check_aborted(false, true).is_err());
        requests.answered(id);
        assert_eq!(requests.check_aborted(false, false), Ok(()));
    }

    #[test]
    fn only_writes_may_wait_for_a_task_after_a_halt() {
        let (mut requests, _) = with_request(RequestKind::FencedWrite);
        assert_eq!(requests.check_aborted(true, true), Ok(()));
        assert!(requests.check_aborted(true, false).is_err());
        requests.accept(RequestKind::StopCheck, Time::secs(2));
        assert!(requests.check_aborted(true, true).is_err());
    }
}
