//! Creates a cluster out of servers that all wait to join one, over any transport.
//!
//! The server that gets the call asks every listed server whether it's empty, with ordinary Raft messages.
//! `node/extensions/founding.rs` in `raft-core` explains why that never creates a second cluster out of the same disks.

use raft_core::error::InitRefusal;
use raft_core::replica::Operation;
use raft_core::{Configuration, NodeId};

use crate::error::{Error, Rejection};
use crate::handle::raft::{CHANGE_TIMEOUT, Raft};
use crate::inbox::Inbox;
use crate::options::RaftOptions;

/// Why [`Raft::init`] has failed. It's safe to retry the call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitError {
    /// This server is missing from the list of servers.
    #[error("server {id} is not in its own list of servers")]
    NotListed {
        /// This server.
        id: NodeId,
    },
    /// One of the servers doesn't respond, or can't be part of a new cluster.
    #[error(transparent)]
    Refused(#[from] InitRefusal),
    /// This server isn't running, the list is invalid, or the servers didn't all get the first entry in time. In the
    /// last case the error is [`Error::OutcomeUnknown`], and the cluster may still start, so retry with the same list.
    #[error(transparent)]
    Request(#[from] Error),
}

impl<A> Raft<A> {
    /// Creates a cluster out of the [listed servers](crate::RaftOptions::members), which must all be running with the
    /// same list, and waits until the cluster is running. Call it on any one of them. You only need it for servers that
    /// were started with [`join`](crate::RaftOptions::join), because the others create their cluster by themselves.
    ///
    /// Returns `false` and changes nothing if one of the listed servers already has a log, so it's safe to retry.
    /// If an earlier call on this server is still waiting for the first election, a retry waits for it too. Concurrent
    /// calls on several servers create the same cluster, and more than one of them may return `true`.
    ///
    /// The call only asks the listed servers. If every one of them has lost its disk, it creates a second cluster next
    /// to any members that were added later and haven't contacted them yet.
    ///
    /// A remote operator can use `Client::init` from `raft-net-tcp` or `raftkv client init`, which run the same code on
    /// the server. On a [`Host`](crate::Host), use [`create`](crate::Host::create) instead.
    ///
    /// # Errors
    /// A listed server doesn't respond within about three seconds, or has a different list or initial state. See
    /// [`InitError`].
    pub async fn init(&self) -> Result<bool, InitError> {
        self.finish_init(self.inbox.begin_init(None).await).await
    }

    /// Like [`init`](Self::init), for servers that only learn their members at run time. Start each of them with
    /// [`join`](crate::RaftOptions::join) and a list that names no other server, and then call this on one of them with
    /// the ids and addresses of all. A server whose own list does name others only takes part if the ids are the same.
    ///
    /// ```
    /// # use raft_runtime::{InitError, Raft};
    /// async fn create_cluster<A>(raft: &Raft<A>) -> Result<bool, InitError> {
    ///     raft.init_with_members([(1, "10.0.0.1:7100"), (2, "10.0.0.2:7100"), (3, "10.0.0.3:7100")]).await
    /// }
    /// ```
    ///
    /// # Errors
    /// Those of `init`, an id is 0 or is listed twice, or an address for TCP isn't `HOST:PORT`.
    pub async fn init_with_members(
        &self,
        members: impl IntoIterator<Item = (impl Into<NodeId>, impl ToString)>,
    ) -> Result<bool, InitError> {
        let members = RaftOptions::configuration_of(members);
        let members = members.map_err(|error| Error::from(Rejection::Invalid { what: error.to_string() }))?;
        self.inbox.shared.host.check_members(&members).map_err(|what| Error::from(Rejection::Invalid { what }))?;
        self.finish_init(self.inbox.begin_init(Some(members)).await).await
    }

    /// Waits until the cluster runs, if its founding has `begun`.
    async fn finish_init(&self, begun: Result<(), InitError>) -> Result<bool, InitError> {
        match begun {
            Err(InitError::Refused(InitRefusal::NotEmpty(_))) => return Ok(false),
            begun => begun?,
        }
        // The founding continues by itself, so an error must not claim that nothing was done.
        self.inbox.request(CHANGE_TIMEOUT, Operation::AwaitFounding).await.map_err(|_| Error::OutcomeUnknown)?;
        Ok(true)
    }
}

impl Inbox {
    /// The part of [`Raft::init`] that proposes a cluster of `members`, or else of the listed servers. It doesn't wait
    /// for their promises.
    #[doc(hidden)]
    pub async fn begin_init(&self, members: Option<Configuration>) -> Result<(), InitError> {
        let id = self.options().id;
        // A server that waits for an `add` needs no list, and must not become a cluster of its own.
        let is_listed = match &members {
            Some(members) => members.is_voter(id),
            None => self.options().listed_address(id).is_some(),
        };
        if !is_listed {
            return Err(InitError::NotListed { id });
        }
        let patience = self.options().report_timeout();
        let mut inbox = self.clone();
        inbox.timeout = self.timeout.map(|own| own.min(patience));
        match inbox.request(patience, Operation::Init(members)).await {
            Err(Error::NotApplied(Rejection::Unfounded(refusal))) => Err(refusal.into()),
            result => Ok(result?),
        }
    }
}
