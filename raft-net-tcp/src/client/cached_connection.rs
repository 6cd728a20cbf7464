//! A connection that a client keeps from one request to the next, and the time limits of a request on it.
//!
//! The connection belongs to this client alone, or is shared with others (`pool.rs`). `attempt.rs` uses both in the
//! same way.
//!
//! A fixed timeout would make a large request on a narrow link fail each time (fault N12). So the timeout measures the
//! time without *progress*: a ping of the server about the request, or a part of a response. `connection.rs` notes when
//! that last happened.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::runtime::{self, Handle};
use tokio::time::{Sleep, sleep};

use crate::client::connection::{ClientConnection, ConnectionError, ConnectionInfo, too_large_response};
use crate::client::pool::SharedConnection;
use crate::wire::protocol::{RequestBody, ResponseBody};

/// An open connection of one client, for one request at a time.
#[derive(Debug)]
pub(super) struct CachedConnection {
    kind: ConnectionKind,
    timer: ReusableTimer,
    /// When this client last got a response here, or else when it got the connection.
    pub(super) last_response: Instant,
    /// Whether the requests that begin a connection are complete (`attempt.rs`).
    pub(super) is_set_up: bool,
    /// The requests whose responses this client hasn't received, including those that it has given up.
    unanswered: usize,
    /// The runtime that drives the timer, and the socket unless that is shared.
    pub(super) runtime: runtime::Id,
    pub(super) info: Arc<ConnectionInfo>,
}

#[derive(Debug)]
enum ConnectionKind {
    Exclusive(ClientConnection),
    Shared(SharedConnection),
}

/// One timer for all requests of a connection. That is cheaper than a new timer per request: if a deadline is
/// postponed, Tokio reschedules the timer only when the old deadline expires.
#[derive(Debug)]
struct ReusableTimer(Pin<Box<Sleep>>);

impl CachedConnection {
    pub(super) fn exclusive(connection: ClientConnection) -> Self {
        Self::new(connection.info.clone(), ConnectionKind::Exclusive(connection))
    }

    pub(super) fn shared(connection: SharedConnection) -> Self {
        Self::new(connection.info(), ConnectionKind::Shared(connection))
    }

    fn new(info: Arc<ConnectionInfo>, kind: ConnectionKind) -> Self {
        Self {
            kind,
            timer: ReusableTimer(Box::pin(sleep(Duration::ZERO))),
            last_response: Instant::now(),
            is_set_up: false,
            unanswered: 0,
            runtime: Handle::current().id(),
            info,
        }
    }

    /// Whether the server has nothing left to do for this client.
    pub(super) const fn is_idle(&self) -> bool {
        self.unanswered == 0
    }

    /// Returns whether the connection seems to be open. If a command were sent on a connection that the server has
    /// closed meanwhile, its outcome would be unknown for no reason.
    pub(super) async fn is_open(&mut self, now: Instant) -> bool {
        match &mut self.kind {
            ConnectionKind::Exclusive(connection) => {
                now.saturating_duration_since(self.last_response) < OPEN_CHECK_INTERVAL || connection.is_open().await
            }
            ConnectionKind::Shared(connection) => connection.is_open(),
        }
    }

    /// Sends a request at the time `now`, and returns its response. Waits while the request makes progress at least
    /// once per `timeout`, but not beyond `deadline`. The time in which bytes are transferred postpones the deadline.
    ///
    /// After `None`, do not use the connection again: it is broken or hangs.
    pub(super) async fn request(
        &mut self,
        body: RequestBody<'_>,
        now: Instant,
        timeout: Duration,
        deadline: &mut Instant,
    ) -> Option<ResponseBody> {
        let info = &self.info;
        let first_deadline = *deadline;
        // No response can arrive before a round trip has passed, however long that is.
        let timeout = timeout.saturating_add(info.round_trip);
        let limit =
            |since: Instant, deadline: Instant| since.checked_add(timeout).map_or(deadline, |it| it.min(deadline));
        let until = limit(now, first_deadline);
        // Called whenever the timer expires. Progress from before this request does not count.
        let postponed = || {
            let activity = *info.activity.lock();
            let transfer_time = activity.last_transfer.saturating_duration_since(now);
            *deadline = first_deadline + transfer_time;
            let last_progress = now.max(activity.last_sign);
            limit(last_progress, *deadline)
        };
        self.unanswered = self.unanswered.saturating_add(1);
        let response = match &mut self.kind {
            ConnectionKind::Exclusive(connection) => match connection.enqueue(body) {
                Some(number) => self.timer.wait_until(until, postponed, exchange(connection, number)).await?.ok(),
                None => Some(too_large_response()),
            },
            ConnectionKind::Shared(connection) => {
                let response = self.timer.wait_until(until, postponed, connection.request(body)).await;
                // The caller drops only its own handle, so the pool must decide whether the connection hangs.
                if response.is_none() {
                    connection.report_timeout(now);
                }
                response.flatten()
            }
        };
        if response.is_some() {
            self.last_response = Instant::now();
            self.unanswered = self.unanswered.saturating_sub(1);
        }
        response
    }
}

/// Sends the enqueued request `number`, and waits for its response. Skips the responses to earlier requests, whose
/// callers have cancelled them.
async fn exchange(connection: &mut ClientConnection, number: u64) -> Result<ResponseBody, ConnectionError> {
    loop {
        let response = connection.receive().await?;
        if response.number == number {
            return Ok(response.body);
        }
    }
}

impl ReusableTimer {
    /// Returns the output of `future`, or `None` if `deadline` comes first. Whenever the deadline expires, `postponed`
    /// may return a later one.
    async fn wait_until<F: Future>(
        &mut self,
        deadline: Instant,
        mut postponed: impl FnMut() -> Instant,
        future: F,
    ) -> Option<F::Output> {
        let mut future = pin!(future);
        self.0.as_mut().reset(deadline.into());
        poll_fn(|context| {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(Some(output));
            }

            // After a reset, the timer must be polled again, so that it wakes this task.
            while self.0.as_mut().poll(context).is_ready() {
                let later = postponed().into();
                if later <= self.0.deadline() {
                    return Poll::Ready(None);
                }
                self.0.as_mut().reset(later);
            }
            Poll::Pending
        })
        .await
    }
}

/// For this long after a response, a connection counts as open without a check. The check yields to the runtime, which
/// would slow down a client that sends one request after another.
const OPEN_CHECK_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_timer_can_be_used_for_several_deadlines() {
        let mut timer = ReusableTimer(Box::pin(sleep(Duration::ZERO)));
        let after = |millis| Instant::now() + Duration::from_millis(millis);
        let soon = after(20);
        let later = after(40);
        assert_eq!(timer.wait_until(after(60_000), || soon, ready(1)).await, Some(1));
        assert_eq!(timer.wait_until(soon, || later, pending::<()>()).await, None);
        assert!(Instant::now() >= later);
        assert_eq!(timer.wait_until(after(60_000), || soon, yield_now()).await, Some(()));
        let past = timer.wait_until(soon, || soon, pending::<()>()).await;
        assert_eq!(past, None);
    }
}
