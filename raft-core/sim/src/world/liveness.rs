//! Checks that every request gets an outcome (invariant 30).
//!
//! Each process records the requests that its replica has accepted but not answered. Three rules apply to them:
//!
//! * A request that was cancelled, or whose server has halted, must be answered at once.
//! * Any other request must be answered within [`DEADLINE_TIMEOUTS`] election timeouts of a healthy cluster.
//!   `health.rs` decides which ticks count.
//! * In a run without faults, every request has a deadline, and only one that had a reason to wait may reach it.
//!
//! A caller that gives up or retries can hide a lost request, because cancelling it produces an outcome, and new
//! traffic can get a stuck queue moving again. So once a request has waited for one election timeout, it is *late*. The
//! simulator doesn't cancel a late request, and it drops all new client calls while a client's request is late.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use raft_core::NodeId;
use raft_core::replica::{ClusterRequest, Deadline, Outcome, Reply, RequestId, StopStep};

use crate::report::Failure;
use crate::time::Time;

/// The requests that one process has accepted but not answered yet.
#[derive(Debug)]
pub(super) struct OpenRequests {
    server: NodeId,
    election_ticks: u32,
    is_faultless: bool,
    last_id: RequestId,
    open: BTreeMap<RequestId, OpenRequest>,
}

#[derive(Debug)]
struct OpenRequest {
    kind: RequestKind,
    patience: Patience,
    deadline: Deadline,
    /// The uptime of the server.
    accepted_at: Duration,
    /// The ticks that count towards the limit.
    waited_ticks: u32,
    had_reason_to_wait: bool,
    is_cancelled: bool,
}

/// How long the caller of a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    /// The request has a deadline after this time.
    Deadline(Time),
    /// The request has the runtime's default deadline.
    UntilStall,
    /// The caller cancels it after this time, unless it's late. A client only does so during the faults, and an operator
    /// at their end at the latest, because a change may wait forever for a new voter.
    CancelAfter(Time),
    Endless,
}

/// The circumstances of a reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ended {
    /// Whether the request was cancelled, or had reached its deadline.
    pub(super) was_given_up: bool,
}

/// The kinds of requests that a replica accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Write,
    FencedWrite,
    /// A read that the replica repeats if its confirmation fails.
    Read,
    /// A read that needs a leader, and isn't repeated.
    RemoteRead,
    Change(ClusterRequest),
    DryRun,
    StopCheck,
    Snapshot,
    Init,
    /// One step of a planned stop, which the next one ends.
    Stop,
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
    pub(super) const fn new(server: NodeId, election_ticks: u32, is_faultless: bool) -> Self {
        Self { server, election_ticks, is_faultless, last_id: RequestId(0), open: BTreeMap::new() }
    }

    /// Records a new request and returns its id. This is the only source of ids, so no request escapes the check.
    pub(super) fn accept(
        &mut self,
        kind: RequestKind,
        patience: Patience,
        deadline: Deadline,
        now: Duration,
    ) -> RequestId {
        self.last_id.0 += 1;
        let (waited_ticks, had_reason_to_wait, is_cancelled) = (0, false, false);
        let request =
            OpenRequest { kind, patience, deadline, accepted_at: now, waited_ticks, had_reason_to_wait, is_cancelled };
        self.open.insert(self.last_id, request);
        self.last_id
    }

    /// Records a reply. Fails if it's the second one, or if only the deadline has ended a request without any fault.
    pub(super) fn answered(&mut self, reply: &Reply, is_overdue: impl Fn(Deadline) -> bool) -> Result<Ended, Failure> {
        let Some(mut request) = self.open.remove(&reply.request) else {
            let what = format!("server {} replies to {:?}, which is not pending", self.server, reply.request);
            return Err(Failure::new("answered once", what));
        };
        // The loss of the leader is no timeout.
        request.deadline.needs_leader = false;
        let has_timed_out = is_overdue(request.deadline)
            && matches!(reply.outcome, Outcome::Refused(_) | Outcome::Unknown | Outcome::Blocked(_));
        if has_timed_out && self.is_faultless && !request.had_reason_to_wait {
            let what = format!("without any fault, a request to server {} times out: {}", self.server, request.kind);
            return Err(Failure::new("requests end", what));
        }
        Ok(Ended { was_given_up: has_timed_out || request.is_cancelled })
    }

    /// Begins the wait for the next step of a stop. After the last one, all requests must have had their replies.
    pub(super) fn follow_stop(&mut self, step: StopStep, now: Duration) -> Result<(), Failure> {
        self.open.retain(|_, request| request.kind != RequestKind::Stop);
        if step == StopStep::Done {
            return self.check_none(|_| true, "it has stopped");
        }
        self.accept(RequestKind::Stop, Patience::Endless, Deadline::NEVER, now);
        Ok(())
    }

    pub(super) fn may_await_snapshot(&self) -> bool {
        self.open.values().any(|request| matches!(request.kind, RequestKind::Snapshot | RequestKind::DryRun))
    }

    /// Marks the requests whose callers give up as cancelled, unless they are late.
    pub(super) fn cancel(&mut self, now: Duration, has_faults: bool) {
        for request in self.open.values_mut().filter(|request| request.waited_ticks < self.election_ticks) {
            let is_operator = matches!(request.kind, RequestKind::Change(_) | RequestKind::DryRun);
            request.is_cancelled |= match request.patience {
                Patience::Endless => false,
                _ if !has_faults => is_operator,
                Patience::CancelAfter(time) => request.accepted_at + time.as_duration() <= now,
                _ => false,
            };
        }
    }

    pub(super) fn cancel_now(&mut self, id: RequestId) {
        self.open.entry(id).and_modify(|request| request.is_cancelled = true);
    }

    pub(super) fn is_cancelled(&self, id: RequestId) -> bool {
        self.open.get(&id).is_some_and(|request| request.is_cancelled)
    }

    /// Whether a client's read or write is late.
    pub(super) fn has_late_call(&self) -> bool {
        let mut late = self.open.values().filter(|request| request.waited_ticks >= self.election_ticks);
        late.any(|request| {
            request.kind.is_write() || matches!(request.kind, RequestKind::Read | RequestKind::RemoteRead)
        })
    }

    /// Advances the deadlines by one tick, and fails if a request has missed its deadline.
    pub(super) fn tick(&mut self, wait: impl Fn(&RequestKind) -> Wait) -> Result<(), Failure> {
        for request in self.open.values_mut() {
            match wait(&request.kind) {
                Wait::Counts => request.waited_ticks += 1,
                Wait::Pauses => {}
                Wait::Restarts => (request.waited_ticks, request.had_reason_to_wait) = (0, true),
            }
        }
        let deadline = self.election_ticks.saturating_mul(DEADLINE_TIMEOUTS);
        let reason = format_args!("the cluster has been healthy for {DEADLINE_TIMEOUTS} election timeouts");
        self.check_none(|request| request.waited_ticks > deadline, reason)
    }

    /// Checks that a cancel or a halt has answered its requests. After a halt, a running task of the state machine may
    /// hold writes until it ends, and the requests that are repeated end with the next tick.
    pub(super) fn check_aborted(&self, is_halted: bool, has_task: bool) -> Result<(), Failure> {
        let may_wait = |request: &OpenRequest| {
            (has_task && request.kind.is_write())
                || matches!(request.kind, RequestKind::Read | RequestKind::Init | RequestKind::Stop)
        };
        self.check_none(|request| is_halted && !may_wait(request), "the server has halted")?;
        self.check_none(|request| request.is_cancelled, "it was cancelled")
    }

    /// Checks that no request is left at the end of the run. A snapshot may still be waiting for other groups.
    pub(super) fn check_all_answered(&self) -> Result<(), Failure> {
        self.check_none(|request| request.kind != RequestKind::Snapshot, "the faults ended long ago")
    }

    /// Fails for the oldest request that `is_due`. `reason` says why it should have an outcome by now.
    fn check_none(&self, is_due: impl Fn(&OpenRequest) -> bool, reason: impl fmt::Display) -> Result<(), Failure> {
        let Some((id, OpenRequest { kind, .. })) = self.open.iter().find(|(_, open)| is_due(open)) else {
            return Ok(());
        };
        let details = format!("server {} has not answered request {} ({kind}), although {reason}", self.server, id.0);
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
            Self::RemoteRead => f.write_str("remote read"),
            Self::Init => f.write_str("init"),
            Self::Stop => f.write_str("step of a stop"),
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
        let mut requests = OpenRequests::new(NodeId(2), ELECTION_TICKS, true);
        let id = accept(&mut requests, kind);
        (requests, id)
    }

    fn accept(requests: &mut OpenRequests, kind: RequestKind) -> RequestId {
        requests.accept(kind, Patience::CancelAfter(Time::ZERO), Deadline::NEVER, Duration::ZERO)
    }

    fn answer(requests: &mut OpenRequests, request: RequestId, is_overdue: bool) -> Result<Ended, Failure> {
        requests.answered(&Reply { request, outcome: Outcome::Unknown }, |_| is_overdue)
    }

    fn wait(requests: &mut OpenRequests, ticks: u32, wait: Wait) -> Result<(), Failure> {
        (0..ticks).try_for_each(|_| requests.tick(|_| wait))
    }

    #[test]
    fn an_answered_retry_does_not_hide_a_lost_request() {
        let (mut requests, _) = with_request(RequestKind::Read);
        let retry = accept(&mut requests, RequestKind::Read);
        answer(&mut requests, retry, false).unwrap();
        wait(&mut requests, DEADLINE_TICKS, Wait::Counts).unwrap();
        assert_eq!(
            wait(&mut requests, 1, Wait::Counts).unwrap_err().details,
            "server 2 has not answered request 1 (read), although the cluster has been healthy for 24 election timeouts"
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
        requests.cancel(Duration::ZERO, true);
        assert!(requests.has_late_call() && !requests.is_cancelled(id));

        wait(&mut requests, 1, Wait::Restarts).unwrap();
        requests.cancel(Duration::ZERO, true);
        assert!(!requests.has_late_call() && requests.is_cancelled(id));
    }

    #[test]
    fn without_faults_only_a_request_with_a_reason_to_wait_may_time_out() {
        let passes = [Wait::Counts, Wait::Pauses, Wait::Restarts].map(|tick| {
            let (mut requests, id) = with_request(RequestKind::Change(ClusterRequest::ResumeTimers));
            wait(&mut requests, 1, tick).unwrap();
            answer(&mut requests, id, true).is_ok()
        });
        assert_eq!(passes, [false, false, true]);
    }

    #[test]
    fn a_cancel_must_answer_its_request() {
        let (mut requests, id) = with_request(RequestKind::DryRun);
        assert_eq!(requests.check_aborted(false, false), Ok(()));
        requests.cancel_now(id);
        assert!(requests.check_aborted(false, true).is_err());
        answer(&mut requests, id, false).unwrap();
        assert_eq!(requests.check_aborted(false, false), Ok(()));
    }

    #[test]
    fn only_writes_may_wait_for_a_task_after_a_halt() {
        let (mut requests, _) = with_request(RequestKind::FencedWrite);
        assert_eq!(requests.check_aborted(true, true), Ok(()));
        assert!(requests.check_aborted(true, false).is_err());
        accept(&mut requests, RequestKind::StopCheck);
        assert!(requests.check_aborted(true, true).is_err());
    }
}
