//! Decides when a server lets its remote clients go (fault K3). They turn to another server only after an error.
//!
//! A server is *unavailable* once it has been [not ready](Readiness) for some seconds, and has applied nothing in that time. So neither
//! an election nor a backlog under load counts. The event loop reports at each tick, but the client thread counts the time. A server
//! whose event loop hangs therefore becomes unavailable too, and one whose whole process was paused does not.

use std::sync::Arc;
use std::time::Duration;

use raft_core::error::Refusal;
use raft_core::status::Readiness;
use tokio::time::sleep;

use crate::error::Error;
use crate::host::inbox::HostShared;
use crate::server::inbox::Inbox;

#[derive(Debug)]
pub(crate) struct Availability {
    /// As last reported.
    readiness: Readiness,
    /// The checks since the server was last ready, made progress, or changed its readiness.
    failed_checks: u32,
}

impl Inbox {
    /// Checks that this server can serve remote clients. Otherwise the writes and linearizable reads of [their tasks](Self::spawn) fail
    /// at once.
    ///
    /// # Errors
    /// The server has halted, is being repaired or has a dispute. Or it has not been [ready](Readiness) and has applied nothing for 3 s,
    /// or for 10 s if it has no leader. An election timeout above 500 ms extends both times.
    pub fn check_available(&self) -> Result<(), Error> {
        self.shared.state.borrow().machine().transpose()?;
        self.shared.queues().availability.refusal().map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    /// Waits until [`check_available`](Self::check_available) fails. End the streams of remote clients with this error.
    pub async fn unavailable(&self) -> Error {
        let mut state = self.shared.state.subscribe();
        loop {
            let refusing = self.shared.refusing.notified();
            if let Err(error) = self.check_available() {
                return error;
            }
            // `self` keeps the sender alive, so `changed` does not fail.
            tokio::select! {
                () = refusing => {}
                _ = state.changed() => {}
            }
        }
    }
}

impl Availability {
    pub(crate) fn report(&mut self, readiness: Readiness, has_progress: bool) {
        if has_progress || readiness == Readiness::Ready || readiness != self.readiness {
            *self = Self { readiness, failed_checks: 0 };
        }
    }

    /// The reply to remote clients, if the server is unavailable.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        let (reason, checks_max) = match self.readiness {
            // The replica refuses all requests itself, and names the cause.
            Readiness::Halted | Readiness::StatesDiffer => return None,
            Readiness::CatchingUp | Readiness::NoMember => (self.readiness, CHECKS_MAX),
            Readiness::NoLeader => (self.readiness, LEADERLESS_CHECKS_MAX),
            // The event loop no longer reports.
            Readiness::Ready => (Readiness::CatchingUp, LEADERLESS_CHECKS_MAX),
        };
        (self.failed_checks > checks_max).then_some(Refusal::Unavailable(reason))
    }

    fn check(&mut self) -> Option<Refusal> {
        self.failed_checks = self.failed_checks.saturating_add(1);
        self.refusal()
    }
}

impl Default for Availability {
    fn default() -> Self {
        Self { readiness: Readiness::NoLeader, failed_checks: 0 }
    }
}

pub(crate) async fn check_periodically(host: Arc<HostShared>) {
    loop {
        sleep(host.options.election_timeout.max(CHECK_INTERVAL_MIN)).await;
        for (_, shared) in host.groups().iter_mut() {
            if shared.queues().availability.check().is_some() {
                shared.refusing.notify_waiters();
            }
        }
    }
}

const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);

const CHECKS_MAX: u32 = 6;

/// Higher, because the other servers often have no leader either.
const LEADERLESS_CHECKS_MAX: u32 = 20;

#[cfg(test)]
mod tests {
    use Readiness::{CatchingUp, NoLeader, NoMember, Ready};

    use super::*;

    fn first_refusal(
        server: &mut Availability,
        checks: u32,
        readiness: Readiness,
        has_progress: bool,
    ) -> Option<Refusal> {
        (0..checks).find_map(|_| {
            server.report(readiness, has_progress);
            server.check()
        })
    }

    #[test]
    fn k3_idleness_an_election_and_a_backlog_are_no_outage() {
        let mut server = Availability::default();
        for (checks, readiness, has_progress) in
            [(99, Ready, false), (15, NoLeader, false), (3, CatchingUp, false), (99, CatchingUp, true)]
        {
            assert_eq!(first_refusal(&mut server, checks, readiness, has_progress), None);
        }
    }

    #[test]
    fn k3_a_server_that_is_not_ready_is_unavailable_until_it_applies_again() {
        for readiness in [CatchingUp, NoLeader, NoMember] {
            let mut server = Availability::default();
            assert_eq!(first_refusal(&mut server, 99, readiness, false), Some(Refusal::Unavailable(readiness)));
            server.report(readiness, true);
            assert_eq!(server.refusal(), None);
        }
    }

    #[test]
    fn k3_a_server_whose_event_loop_hangs_is_unavailable() {
        let mut server = Availability::default();
        server.report(Ready, true);
        assert!((0..99).any(|_| server.check().is_some()));
    }
}
