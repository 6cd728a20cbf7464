//! Lets the connections of remote clients end before their server does.
//!
//! A server that stopped at once would leave its clients without the results of accepted requests (fault K3). So each
//! connection holds a guard, which is a receiver of a watch channel. A shutdown sends `true` on that channel, and keeps
//! serving until all receivers are dropped (`group/run/shutdown.rs`).

use tokio::sync::watch;

use crate::inbox::Inbox;
use crate::inbox::host::HostInbox;

/// Delays a [shutdown](crate::Raft::shutdown) until it is dropped, for at most 5 s. The server serves requests
/// meanwhile, so a connection can complete those that it has accepted.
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
    /// Returns a guard for one connection or task. It delays the shutdown of the host, but not that of one group among
    /// many.
    #[must_use]
    pub fn stop_guard(&self) -> StopGuard {
        StopGuard(self.0.draining.subscribe())
    }
}

impl StopGuard {
    /// Completes once the server is asked to stop.
    pub async fn requested(&mut self) {
        // An error means that the host is gone, which also ends the wait.
        drop(self.0.wait_for(|is_draining| *is_draining).await);
    }
}
