//! Decides when a server refuses its remote clients. They switch to another server only after an error, so a server
//! that cannot serve them must not keep them waiting (fault K3).
//!
//! A server is *unavailable* once it has been [not ready](Readiness) for reads for some seconds, and has applied
//! nothing in that time. So neither an election nor a backlog under load counts.
//!
//! The event loop *reports* at each tick, but a client thread counts the time in periodic *checks*
//! (`inbox/availability.rs`). A server whose event loop hangs therefore becomes unavailable too, and one whose whole
//! process was paused does not.

use raft_core::error::Refusal;
use raft_core::status::Readiness;

/// Counts for how long one group has been unable to serve.
#[derive(Debug)]
pub(crate) struct Availability {
    /// As last reported.
    readiness: Readiness,
    /// The checks since the server was last ready, made progress, or changed its readiness.
    failed_checks: u32,
}

impl Availability {
    /// Records the read readiness of the server, and whether it has made progress since the last report.
    pub(crate) fn report(&mut self, readiness: Readiness, has_progress: bool) {
        // A change also restarts the count. Otherwise a long election would use up the shorter time for catching up.
        if has_progress || readiness == Readiness::Ready || readiness != self.readiness {
            *self = Self { readiness, failed_checks: 0 };
        }
    }

    /// Returns the reply to remote clients, if the server is unavailable.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        let (reason, checks_max) = match self.readiness {
            // The replica refuses all requests itself, and names the cause.
            Readiness::Halted | Readiness::StatesDiffer => return None,
            // These only concern writes, and reads must continue.
            Readiness::Rejoining | Readiness::DiskStalled | Readiness::CommitStalled => return None,
            Readiness::NoLeader => (self.readiness, LEADERLESS_CHECKS_MAX),
            // Each report of `Ready` resets the count. So it reaches the limit only if the event loop hangs.
            Readiness::Ready => (Readiness::CatchingUp, LEADERLESS_CHECKS_MAX),
            // This server lags or is no member, so another one may serve the client.
            _ => (self.readiness, CHECKS_MAX),
        };
        if self.failed_checks > checks_max { Some(Refusal::Unavailable(reason)) } else { None }
    }

    /// Counts one interval, and returns the [refusal](Self::refusal).
    pub(crate) fn check(&mut self) -> Option<Refusal> {
        self.failed_checks = self.failed_checks.saturating_add(1);
        self.refusal()
    }
}

impl Default for Availability {
    fn default() -> Self {
        Self { readiness: Readiness::NoLeader, failed_checks: 0 }
    }
}

/// The limit for a server that is catching up, or is no member: 3 s at the default interval of 500 ms. Another server
/// can probably serve its clients.
const CHECKS_MAX: u32 = 6;

/// The limit without a leader: 10 s at the default interval. It is higher, because the other servers often have no
/// leader either.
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
