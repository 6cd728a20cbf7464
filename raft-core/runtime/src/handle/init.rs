//! Creates a cluster out of servers that all wait to join one, over any transport.
//!
//! The server that gets the request fetches a report from every other server in its own list. A caller therefore can't
//! leave a server out or pass in old reports. The replica then decides, and `node/extensions/init.rs` in `raft-core`
//! explains why that never creates a second cluster.

use raft_core::error::InitRefusal;
use raft_core::internals::EmptyServer;
use raft_core::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use crate::error::{Cause, Error};
use crate::handle::raft::{CHANGE_TIMEOUT, Raft};
use crate::inbox::{Inbox, Job};

/// A server's answer to [`Raft::init`]: who it is, and whether it can be part of a new cluster.
///
/// Get it from [`Inbox::init_report`] and send it with serde, for example with [`codec`](raft_typed::codec).
#[derive(Debug, Serialize, Deserialize)]
pub struct InitReport {
    id: NodeId,
    cluster: String,
    group: GroupId,
    state: Result<EmptyServer, InitRefusal>,
}

/// Why [`Raft::init`] has failed. It's safe to retry the call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitError {
    /// This server is missing from its own [list of servers](crate::RaftOptions::members).
    #[error("server {id} is not in its own list of servers")]
    NotListed {
        /// This server.
        id: NodeId,
    },
    /// A report couldn't be fetched, or it came from another server, cluster or group.
    #[error("all listed servers must respond and be empty; server {id} at {address} prevents that: {cause}")]
    NoReport {
        /// The listed server.
        id: NodeId,
        /// Its listed address.
        address: String,
        /// What went wrong, usually the error of your RPC.
        cause: Cause,
    },
    /// One of the servers can't be part of a new cluster.
    #[error(transparent)]
    Refused(#[from] InitRefusal),
    /// This server isn't running, or the servers didn't all get the first entries in time. In the second case the error
    /// is [`Error::OutcomeUnknown`], and the cluster starts by itself once its servers can reach each other.
    #[error(transparent)]
    Request(#[from] Error),
}

impl<A> Raft<A> {
    /// Creates a cluster out of the [listed servers](crate::RaftOptions::members), which must all be running with
    /// [`join`](crate::RaftOptions::join), and waits until the cluster is running. Call it on any one of them. If that
    /// server becomes the leader, as it normally does, the call also waits until every server has the first entries.
    ///
    /// Returns `false` and changes nothing if one of the listed servers already has a log, so it's safe to retry.
    /// If an earlier call on this server is still waiting for the first election, a retry waits for it too. Concurrent
    /// calls on several servers create the same cluster, and more than one of them may return `true`.
    ///
    /// **Leave this call to an operator, and don't make it automatically at startup.** It only asks the listed servers,
    /// so if all of those have lost their disks, it creates a second cluster next to any members that were added later.
    ///
    /// This method is for services with their own transport. Over our TCP transport, use `Client::init` from
    /// `raft-net-tcp` or `raftkv client init`, which run the same code on the server. On a
    /// [`Host`](crate::Host), use [`create`](crate::Host::create) instead, because a host's list often names only itself.
    ///
    /// # Fetching reports
    ///
    /// `fetch_report` is called with the id and the address of each of the other listed servers in turn. It should use
    /// your own RPC to call [`Inbox::init_report`] on that server. The RPC has to guarantee three things:
    ///
    /// * **The report is fresh.** Call `init_report` anew for each request, and never cache its result. If two of three
    ///   servers had lost their disks, an old report from the third would let them form an empty majority.
    /// * **The report comes from the right server, cluster and group.** Authenticate the server as you do for Raft's
    ///   messages. The report names all three and `init` checks them, but that only catches a wrong address.
    /// * **The call ends.** Give it a timeout, because the handle's timeout (60 s by default) only covers the wait
    ///   that follows.
    ///
    /// ```
    /// # use raft_runtime::{Cause, InitError, InitReport, Raft};
    /// # async fn call_report_rpc(_: raft_core::NodeId, _: String) -> Result<Vec<u8>, Cause> { unimplemented!() }
    /// # use raft_typed::codec;
    /// async fn create_cluster<A>(raft: &Raft<A>) -> Result<bool, InitError> {
    ///     raft.init(|id, address| async move {
    ///         // The other server responds with `codec::encode(&inbox.init_report().await?)`.
    ///         let response = call_report_rpc(id, address).await?;
    ///         Ok(codec::decode(&response)?)
    ///     })
    ///     .await
    /// }
    /// ```
    ///
    /// # Errors
    /// A listed server doesn't respond, wasn't started with `join` or has a different list. See [`InitError`].
    pub async fn init<F>(&self, fetch_report: impl FnMut(NodeId, String) -> F) -> Result<bool, InitError>
    where
        F: Future<Output = Result<InitReport, Cause>>,
    {
        match self.inbox.begin_init(fetch_report).await {
            Err(InitError::Refused(InitRefusal::NotEmpty(_))) => {
                // A retry mustn't report an existing cluster while the first call is still creating it.
                if !self.inbox.has_unfinished_init().await? {
                    return Ok(false);
                }
            }
            begun => begun?,
        }
        // The first entries are already written, so an error must not claim that nothing was done.
        self.inbox.request(CHANGE_TIMEOUT, Job::AwaitInit).await.map_err(|_| Error::OutcomeUnknown)?;
        Ok(true)
    }
}

impl Inbox {
    /// Returns this server's report for another server that runs [`Raft::init`]. Call it once per request, and only for
    /// authenticated peers.
    ///
    /// # Errors
    /// The server has stopped or is repairing its storage.
    pub async fn init_report(&self) -> Result<InitReport, Error> {
        let state = self.inspect(|server| server.report_empty()).await?;
        Ok(self.report_of(self.options().id, state))
    }

    /// The part of [`Raft::init`] that writes the first entries. It doesn't wait for the other servers to get them.
    #[doc(hidden)]
    pub async fn begin_init<F>(&self, mut fetch_report: impl FnMut(NodeId, String) -> F) -> Result<(), InitError>
    where
        F: Future<Output = Result<InitReport, Cause>>,
    {
        let options = self.options();
        // A server that waits for an `add` needs no list, and must not become a cluster of its own.
        if options.listed_address(options.id).is_none() {
            return Err(InitError::NotListed { id: options.id });
        }
        // A server that already has data can answer even while the others are down.
        self.init_report().await?.state?;

        let mut others = Vec::new();
        for (id, address) in options.members.iter().filter(|(id, _)| *id != options.id) {
            let fetched = fetch_report(*id, address.clone()).await.and_then(|report| self.check_origin(report, *id));
            let report = fetched.map_err(|cause| InitError::NoReport { id: *id, address: address.clone(), cause })?;
            others.push(report.state?);
        }
        Ok(self.inspect(move |server| server.init(others)).await??)
    }

    /// Whether an earlier `init` has written its two entries here, but no leader has followed yet.
    async fn has_unfinished_init(&self) -> Result<bool, Error> {
        let status = self.inspect(|server| server.status()).await?;
        // A leader's first entry makes the log longer than that.
        Ok(matches!(status.last_index.0, 1 | 2) && status.leader.is_none())
    }

    /// Builds the report of server `id` in this cluster and group. Our TCP protocol only sends `state`, because its
    /// handshake has already checked the rest.
    #[must_use]
    #[doc(hidden)]
    pub fn report_of(&self, id: NodeId, state: Result<EmptyServer, InitRefusal>) -> InitReport {
        InitReport { id, cluster: self.options().cluster.clone(), group: self.options().group, state }
    }

    /// Returns the report if it's from the `expected` server in this cluster and group.
    fn check_origin(&self, report: InitReport, expected: NodeId) -> Result<InitReport, Cause> {
        let InitReport { id, cluster, group, .. } = &report;
        if *id != expected || *cluster != self.options().cluster || *group != self.options().group {
            return Err(format!("the report is from server {id} of cluster {cluster:?}, group {group}").into());
        }
        Ok(report)
    }
}
