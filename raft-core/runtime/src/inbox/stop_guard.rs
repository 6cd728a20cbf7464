//! Lets the connections of remote clients end before their server does.
//!
//! A server that stopped at once would leave its clients without the results of accepted requests (fault K3). So each
//! connection holds a guard, which is a receiver of a watch channel. A shutdown sends `true` on that channel, and keeps
//! serving until all receivers are dropped (`StopStep::Connections`).

use tokio::sync::watch;

use crate::inbox::Inbox;
use crate::inbox::client_thread::ClientThread;
use crate::inbox::host::HostInbox;

/// Delays a [shutdown](crate::Raft::shutdown) until it is dropped, for at most 5 s. The server serves requests
/// meanwhile, so a connection can complete those that it has accepted.
#[derive(Clone, Debug)]
pub struct StopGuard(watch::Receiver<bool>);

/// The senders of the guards of a host. A waiting guard takes a lock of its channel whenever its connection is polled,
/// so each client thread has a channel of its own.
pub(crate) struct StopGuards {
    of_client_threads: Vec<watch::Sender<bool>>,
    of_other_threads: watch::Sender<bool>,
}

impl Inbox {
    /// Returns a guard for one connection or task.
    #[must_use]
    #[doc(hidden)]
    pub fn stop_guard(&self) -> StopGuard {
        self.host().stop_guard()
    }
}

impl HostInbox {
    /// Returns a guard for one connection or task. It delays the shutdown of the host, but not that of one group among
    /// many.
    #[must_use]
    #[doc(hidden)]
    pub fn stop_guard(&self) -> StopGuard {
        let guards = &self.0.stop_guards;
        let own = ClientThread::current(&self.0).and_then(|thread| guards.of_client_threads.get(thread));
        StopGuard(own.unwrap_or(&guards.of_other_threads).subscribe())
    }
}

impl StopGuard {
    /// Completes once the server is asked to stop.
    pub async fn requested(&mut self) {
        // An error means that the host is gone, which also ends the wait.
        drop(self.0.wait_for(|is_draining| *is_draining).await);
    }
}

impl StopGuards {
    pub(super) fn new(client_threads: usize) -> Self {
        let of_client_threads = (0..client_threads).map(|_| watch::Sender::new(false)).collect();
        Self { of_client_threads, of_other_threads: watch::Sender::new(false) }
    }

    /// Asks the holders of all guards to finish, also those of later ones.
    pub(crate) fn request_stop(&self) {
        for channel in self.channels() {
            channel.send_if_modified(|is_draining| !std::mem::replace(is_draining, true));
        }
    }

    pub(crate) fn are_all_dropped(&self) -> bool {
        self.channels().all(watch::Sender::is_closed)
    }

    pub(crate) async fn all_dropped(&self) {
        while let Some(channel) = self.channels().find(|channel| !channel.is_closed()) {
            channel.closed().await;
        }
    }

    fn channels(&self) -> impl Iterator<Item = &watch::Sender<bool>> {
        self.of_client_threads.iter().chain([&self.of_other_threads])
    }
}
