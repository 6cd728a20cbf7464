//! Lets the connections of remote clients end before their server does (fault K3).

use tokio::sync::watch;

use crate::inbox::Inbox;
use crate::inbox::host::HostInbox;

/// Delays a [shutdown](crate::Raft::shutdown) until it is dropped, for at most 5 s. The server serves requests meanwhile, so a connection
/// can complete those that it has accepted.
#[derive(Clone, Debug)]
pub struct StopGuard(watch::Receiver<bool>);

impl Inbox {
    /// Returns a guard for one connection or task.
    #[must_use]
    pub fn stop_guard(&self) -> StopGuard {
        self.host().stop_guard()
    }
}

impl HostInbox {
    /// Returns a guard for one connection or task. It delays the shutdown of the host, but not that of one group among many.
    #[must_use]
    pub fn stop_guard(&self) -> StopGuard {
        StopGuard(self.0.draining.subscribe())
    }
}

impl StopGuard {
    /// Completes once the server is asked to stop.
    pub async fn requested(&mut self) {
        drop(self.0.wait_for(|is_draining| *is_draining).await);
    }
}
