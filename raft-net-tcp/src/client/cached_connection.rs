//! A connection that a client keeps from one request to the next.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::time::{Sleep, sleep};

use crate::client::connection::{ClientConnection, ConnectionError, too_large_response};
use crate::client::pool::SharedConnection;
use crate::wire::protocol::{RequestBody, ResponseBody};

#[derive(Debug)]
pub(super) struct CachedConnection {
    kind: ConnectionKind,
    timer: ReusableTimer,
    last_response: Instant,
}

#[derive(Debug)]
pub(super) enum ConnectionKind {
    Exclusive(ClientConnection),
    Shared(SharedConnection),
}

/// Moving a deadline back is cheap, because Tokio reschedules a timer only when the old deadline expires.
#[derive(Debug)]
struct ReusableTimer(Pin<Box<Sleep>>);

impl CachedConnection {
    pub(super) fn new(kind: ConnectionKind) -> Self {
        Self { kind, timer: ReusableTimer(Box::pin(sleep(Duration::ZERO))), last_response: Instant::now() }
    }

    pub(super) async fn is_open(&mut self, now: Instant) -> bool {
        match &mut self.kind {
            ConnectionKind::Exclusive(connection) => {
                now.saturating_duration_since(self.last_response) < OPEN_CHECK_INTERVAL || connection.is_open().await
            }
            ConnectionKind::Shared(connection) => connection.is_open(),
        }
    }

    /// After `None`, do not use the connection again: it is broken or hangs.
    pub(super) async fn request(
        &mut self,
        body: RequestBody<'_>,
        now: Instant,
        deadline: Instant,
    ) -> Option<ResponseBody> {
        let response = match &mut self.kind {
            ConnectionKind::Exclusive(connection) => {
                let Some(number) = connection.enqueue(body) else { return Some(too_large_response()) };
                self.timer.wait_until(deadline, exchange(connection, number)).await?.ok()
            }
            ConnectionKind::Shared(connection) => {
                let response = self.timer.wait_until(deadline, connection.request(body)).await;
                if response.is_none() {
                    connection.report_timeout(now);
                }
                response.flatten()
            }
        };
        if response.is_some() {
            self.last_response = Instant::now();
        }
        response
    }
}

async fn exchange(connection: &mut ClientConnection, number: u64) -> Result<ResponseBody, ConnectionError> {
    connection.flush().await?;
    loop {
        let response = connection.receive().await?;
        if response.number == number {
            return Ok(response.body);
        }
    }
}

impl ReusableTimer {
    async fn wait_until<F: Future>(&mut self, deadline: Instant, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        self.0.as_mut().reset(deadline.into());
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => self.0.as_mut().poll(context).map(|()| None),
        })
        .await
    }
}

/// For this long after a response, a connection counts as open, because a check is slow.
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
        assert_eq!(timer.wait_until(after(60_000), ready(1)).await, Some(1));
        let soon = after(20);
        assert_eq!(timer.wait_until(soon, pending::<()>()).await, None);
        assert!(Instant::now() >= soon);
        assert_eq!(timer.wait_until(after(60_000), yield_now()).await, Some(()));
        let past = timer.wait_until(soon, pending::<()>()).await;
        assert_eq!(past, None);
    }
}
