//! Decides whether a server may answer etcd's *serializable* reads, which use its own state without asking the leader.

use raft_core::error::Refusal;
use raft_core::status::Readiness;
use raft_net_tcp::{Error, Inbox, Rejection, StatusWatch};
use tokio::sync::watch;

/// Tracks whether this server's state is fit for local reads.
#[derive(Clone)]
pub(crate) struct LocalReads {
    inbox: Inbox,
    /// Whether this server has caught up with a leader since it started, or since it began to rebuild its state.
    was_ready: watch::Receiver<bool>,
}

impl LocalReads {
    /// Starts the task that follows the server's status.
    pub(crate) fn start(inbox: &Inbox) -> Self {
        let (sender, was_ready) = watch::channel(false);
        let readiness = follow_readiness(inbox.status(), sender);
        inbox.spawn(|| readiness);
        Self { inbox: inbox.clone(), was_ready }
    }

    /// Fails if the server is unavailable, and returns `false` if it has yet to catch up. The state of a restarted
    /// server may be far behind, so like etcd, it answers no local read until it has caught up once.
    pub(crate) fn are_allowed(&self) -> Result<bool, Error> {
        match self.inbox.check_available() {
            // As in etcd, local reads continue without a leader. A server that is unavailable for another reason
            // refuses them.
            Err(Error::NotApplied(Rejection::Refused(Refusal::Unavailable(Readiness::NoLeader)))) => {}
            checked => checked?,
        }
        Ok(*self.was_ready.borrow())
    }

    /// Waits until the server has caught up once. Returns `false` if it stops first.
    #[cfg(feature = "etcd")]
    pub(crate) async fn caught_up(&self) -> bool {
        self.was_ready.clone().wait_for(|it| *it).await.is_ok()
    }
}

/// Sets `was_ready` once this server is ready. A read cannot check that itself: the first one may arrive after the
/// leader is lost.
async fn follow_readiness(mut status: StatusWatch, was_ready: watch::Sender<bool>) {
    while status.wait_for(|it| it.as_ref().is_some_and(|it| it.read_readiness == Readiness::Ready)).await.is_ok() {
        was_ready.send_replace(true);
        // A server has no status during a repair or a reset. Afterwards, its state is as old as after a restart.
        if status.wait_for(Option::is_none).await.is_err() {
            return;
        }
        was_ready.send_replace(false);
    }
}
