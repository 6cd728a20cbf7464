//! Tells remote clients when their server is unavailable, so that they switch to another one.
//!
//! A client switches only after an error, so a server that cannot apply entries must not keep it waiting.
//! `policy/availability.rs` decides when that is the case. This file has the timer for that rule, and the methods with
//! which the connections of clients ask for its result.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLockWriteGuard;
use raft_core::error::Refusal;
use tokio::time::sleep;

use crate::error::Error;
use crate::inbox::host::HostShared;
use crate::inbox::{Inbox, Shared};
use crate::policy::availability::Availability;

#[doc(hidden)]
impl Inbox {
    /// Checks that this server can serve remote clients. Otherwise the writes and linearizable reads of [their
    /// tasks](Self::spawn) fail at once.
    ///
    /// # Errors
    /// The server has halted, is being repaired or has a dispute. Or it has not been
    /// [ready for reads](raft_core::status::Status::read_readiness) and has applied nothing for 3 s, or for 10 s if it
    /// has no leader. An election timeout above 500 ms extends both times.
    pub fn check_available(&self) -> Result<(), Error> {
        // Fails after a halt or a stop, and during a repair or a dispute. A server that is starting passes.
        self.shared.state.borrow().machine().transpose()?;
        self.shared.refusal().map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    /// Waits until [`check_available`](Self::check_available) fails. End the streams of remote clients with this error.
    pub async fn unavailable(&self) -> Error {
        let mut state = self.shared.state.subscribe();
        loop {
            // Subscribe before the check, so that no notification between the check and the wait is lost.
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

impl Shared {
    /// The reason for which the server refuses the requests of remote clients, if it does.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        self.availability.read().refusal()
    }

    pub(crate) fn availability_mut(&self) -> RwLockWriteGuard<'_, Availability> {
        self.availability.write()
    }
}

/// Counts the time for the availability of each group, and updates its gauges. It runs on the first client thread, so
/// it continues if the event loop hangs.
pub(crate) async fn check_periodically(host: Arc<HostShared>) {
    loop {
        sleep(host.options.election_timeout.max(CHECK_INTERVAL_MIN)).await;

        // The recorder of metrics is the application's code, so it must not run under the lock of the groups.
        let groups: Vec<_> = host.groups().iter_mut().map(|(_, shared)| shared.clone()).collect();
        for shared in groups {
            let refusal = shared.availability_mut().check();
            if refusal.is_some() {
                shared.refusing.notify_waiters();
            }
            shared.record_gauges();
        }
    }
}

/// The least time between two checks. The rule counts checks, so this gives the 3 s and the 10 s of `check_available`.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);
