//! Checks whether a server or a whole host may be stopped now.
//!
//! The replica asks the other members about the quorum. The transport adds checks of its own, because a server that
//! can't connect again would not return from a restart.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use raft_core::replica::Operation;
use raft_core::{GroupId, NodeId};

use crate::error::{Error, Rejection, ServerError};
use crate::inbox::Inbox;
use crate::inbox::host::HostInbox;

/// Why a [`Host`](crate::Host) must not be stopped now.
#[derive(Clone, Debug, thiserror::Error)]
#[error("group {group}: {reason}")]
#[non_exhaustive]
pub struct NotStoppable {
    /// The first group that needs the host.
    pub group: GroupId,
    /// The result of its [check](crate::Raft::check_stoppable).
    pub reason: Error,
}

impl NotStoppable {
    /// See [`Error::redacted_message`].
    #[must_use]
    #[doc(hidden)]
    pub fn redacted_message(&self) -> String {
        format!("group {}: {}", self.group, self.reason.redacted_message())
    }
}

#[doc(hidden)]
impl Inbox {
    /// Like [`Raft::check_stoppable`](crate::Raft::check_stoppable), for any member.
    pub async fn check_stoppable(&self, server: NodeId) -> Result<(), Error> {
        // This also holds after the removed replica has stopped by itself.
        if server == self.options().id && self.shared.has_left.load(Relaxed) {
            return Ok(());
        }
        let refusal = |reason| Rejection::Invalid { what: format!("server {server} must not be stopped: {reason}") };
        let host = &self.shared.host;
        if let Some(check) = host.restart_check.get()
            && server == self.options().id
        {
            check().map_err(refusal)?;
        }

        // This check runs on another thread, while the replica asks the members.
        let reconnected = host.reconnect_check.get().map(|check| check(self.clone(), server));
        let checked = self.check_quorum_without(server).await;
        let Some(reconnected) = reconnected else { return checked };
        match reconnected.await {
            Ok(result) => result.map_err(|reason| refusal(reason).into()).and(checked),
            Err(_) => checked.and(Err(ServerError::ShutDown.into())),
        }
    }

    async fn check_quorum_without(&self, server: NodeId) -> Result<(), Error> {
        self.request(Duration::MAX, Operation::CheckStoppable(server)).await
    }
}

#[doc(hidden)]
impl HostInbox {
    /// See [`Host::check_stoppable`](crate::Host::check_stoppable).
    pub async fn check_stoppable(&self) -> Result<(), NotStoppable> {
        let id = self.options().id;
        let mut checked_voters = BTreeSet::new();
        let mut checks = Vec::new();
        for inbox in self.groups() {
            let group = inbox.options().group;
            // A request to a group that opens its storage would wait until that is complete.
            let published = inbox.shared.status.borrow().clone();
            let Some(status) = &*published else {
                return Err(NotStoppable { group, reason: Rejection::Recovering.into() });
            };
            // No quorum depends on these replicas.
            if inbox.shared.is_empty.load(Relaxed) || inbox.shared.has_left.load(Relaxed) {
                continue;
            }

            // The transport connects to each voter, which need not be repeated for every group.
            let has_new_voter = !status.configuration.voters().iter().all(|voter| checked_voters.contains(voter));
            checked_voters.extend(status.configuration.voters().iter().copied());
            checks.push(async move {
                let checked =
                    if has_new_voter { inbox.check_stoppable(id).await } else { inbox.check_quorum_without(id).await };
                checked.map_err(|reason| NotStoppable { group, reason })
            });
        }
        join_all(checks).await.into_iter().collect()
    }
}
